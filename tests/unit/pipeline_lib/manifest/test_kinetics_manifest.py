"""Test the manifest of a Kinetics folder with official lists, both layouts and every kind of broken file."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.steps import shard_index
from pipeline_lib.manifest.summarize import check_table
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video import probe_pool
from pipeline_lib.video.ffmpeg import ffmpeg_executable

pytestmark = pytest.mark.media


def _spec(root: Path, **changes: Any) -> ManifestSpec:
    settings: dict[str, Any] = {
        "format": "kinetics",
        "annotations": {"train": str(root / "train.csv"), "validation": str(root / "val.csv")},
        "videos": [str(root / "videos")],
        "num_shards": 5,
    }
    return ManifestSpec(name="kinetics400", dataset=DatasetConfig(**(settings | changes)))


@pytest.fixture(scope="module")
def sample(media: Path) -> Path:
    return media / "kinetics_sample"


@pytest.fixture(scope="module")
def built(sample: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("manifests") / "kinetics400"
    build_manifest(_spec(sample), folder, 2)
    return folder


def test_counts_and_reasons(built: Path) -> None:
    rows = {row["id"]: row for row in pq.read_table(built / "manifest.parquet").to_pylist()}
    summary = json.loads((built / "summary.json").read_text())
    assert len(rows) == 20
    assert summary["status"] == {"accepted": 12, "missing": 2, "rejected": 6}
    expected = {
        "CoRrUpTeD04_000003_000013": "damaged packet: ",
        "ZeRoBytes05_000000_000010": "empty: ",
        "hTmLpAgE_06_000020_000030": "not a video: ",
        "tRuNcAtEd07_000010_000020": "truncated: ",
        "aUdIoOnLy08_000000_000010": "no video stream: ",
        "oNeFrAmE_09_000000_000010": "too short: 1 frame, ",
        "nOtOnDiSk10_000005_000015": "missing: ",
        "nOtOnDiSk11_000005_000015": "missing: ",
    }
    assert {id for id, row in rows.items() if row["status"] != "accepted"} == set(expected)
    for id, reason in expected.items():
        assert rows[id]["reason"].startswith(reason)
        assert rows[id]["status"] == ("missing" if reason.startswith("missing") else "rejected")
    assert summary["reasons"]["missing"] == 2 and all(summary["reasons"][r.split(":")[0]] for r in expected.values())
    assert summary["classes"] == ["abseiling", "air drumming", "flipping pancake"]
    assert summary["subsets"]["subset_1"]["train"] == {"accepted": 9, "rejected": 6, "missing": 1}
    assert summary["subsets"]["subset_1"]["validation"] == {"accepted": 3, "rejected": 0, "missing": 1}


def test_rows_of_accepted_videos(built: Path) -> None:
    rows = {row["id"]: row for row in pq.read_table(built / "manifest.parquet").to_pylist()}
    drum = rows["-AirDrum_02_000030_000040"]
    assert drum["path"].endswith("val/air drumming/-AirDrum_02_000030_000040.mp4")
    assert (drum["labels"], drum["subset_1"], drum["start"], drum["end"]) == (
        ["air drumming"],
        "validation",
        30.0,
        40.0,
    )
    assert (drum["num_frames"], drum["fps"], drum["height"], drum["width"]) == (37, 30.0, 360, 204)
    assert (
        len({rows[f"aBsEiLiNg01_0000{a}_0000{b}"]["path"] for a, b in (("00", "10"), ("10", "20"), ("20", "30"))}) == 3
    )


def test_shard_lists_contain_the_accepted_videos_without_labels(built: Path) -> None:
    rows = {row["id"]: row for row in pq.read_table(built / "manifest.parquet").to_pylist()}
    sharded_ids = []
    for index in range(5):
        text = (built / "shards" / f"{index:03d}.json").read_text()
        content = json.loads(text)
        ids = [video["id"] for video in content["videos"]]
        assert ids == sorted(ids)
        assert all(shard_index(id, 5) == index and rows[id]["shard"] == f"{index:03d}" for id in ids)
        assert all("label" not in key and "subset" not in key for video in content["videos"] for key in video)
        sharded_ids += ids
    assert sorted(sharded_ids) == sorted(id for id, row in rows.items() if row["status"] == "accepted")


def test_an_unchanged_dataset_gives_identical_bytes_without_probing_again(
    sample: Path, built: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = {path: path.read_bytes() for path in built.rglob("*") if path.suffix in (".json", ".parquet")}
    before = {path: content for path, content in before.items() if not path.name.endswith(".run.json")}

    def probe_nothing(*_: object) -> None:
        raise AssertionError("probed again")

    monkeypatch.setattr(probe_pool, "probe_each", probe_nothing)
    build_manifest(_spec(sample), built, 2)
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.slow
def test_moved_tree_has_the_same_digest_and_a_changed_file_is_probed_again(
    sample: Path, built: Path, tmp_path: Path
) -> None:
    moved = tmp_path / "elsewhere"
    for source in sample.rglob("*"):
        if source.is_file():
            target = moved / source.relative_to(sample)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
    (moved / "videos/train/._aBsEiLiNg01_000000_000010.mp4").write_bytes(b"\0\5\26\7 left by macOS")
    (moved / "videos/val/air drumming").rename(moved / "videos/val/air_drumming")
    folder = tmp_path / "manifests" / "kinetics400"
    summary = build_manifest(_spec(moved), folder, 2)
    assert summary["digest"] == json.loads((built / "summary.json").read_text())["digest"]
    (moved / "videos/train/-AirDrum_02_000000_000010.mp4").write_bytes(b"")
    again = build_manifest(_spec(moved), folder, 2)
    stats = json.loads((folder / "summary.json.run.json").read_text())["figures"]
    assert (stats["probed"], stats["cached"]) == (1, 17)
    assert again["status"] == {"accepted": 11, "missing": 2, "rejected": 7} and again["digest"] != summary["digest"]


def test_keep_accepts_the_decodable_frames_of_a_damaged_video(sample: Path, tmp_path: Path) -> None:
    build_manifest(_spec(sample, on_decode_error="keep"), tmp_path / "m", 2)
    rows = {row["id"]: row for row in pq.read_table(tmp_path / "m" / "manifest.parquet").to_pylist()}
    assert rows["CoRrUpTeD04_000003_000013"]["status"] == "accepted"
    assert rows["CoRrUpTeD04_000003_000013"]["num_frames"] == 49
    assert rows["tRuNcAtEd07_000010_000020"]["status"] == "rejected"


@pytest.mark.slow
def test_a_small_sample_can_prefer_usable_videos(sample: Path, tmp_path: Path, built: Path) -> None:
    settings = {"per_class": {"train": 1, "validation": 1}, "prefer_usable": True}
    build_manifest(_spec(sample, filter=settings), tmp_path, 1)

    def accepted(folder: Path) -> list[tuple[str, str]]:
        rows = pq.read_table(folder / "manifest.parquet").to_pylist()
        return sorted((row["subset_1"], row["labels"][0]) for row in rows if row["status"] == "accepted")

    assert accepted(tmp_path) == sorted(set(accepted(built)))


def test_header_probing_finds_the_problems_that_need_no_decoding(sample: Path, tmp_path: Path) -> None:
    summary = build_manifest(_spec(sample, probe="headers"), tmp_path / "m", 2)
    assert summary["reasons"] == {
        "empty": 1,
        "missing": 2,
        "no video stream": 1,
        "not a video": 1,
        "truncated": 1,
    }


@pytest.mark.slow
def test_a_subset_without_any_video_is_refused(sample: Path, tmp_path: Path) -> None:
    only_train = [str(sample / "videos" / "train")]
    with pytest.raises(UserError, match="`validation`"):
        build_manifest(_spec(sample, videos=only_train), tmp_path / "m", 2)
    meant = _spec(sample, videos=only_train, max_reject_fraction=1.0)
    assert build_manifest(meant, tmp_path / "m", 2)["status"]["accepted"] > 0


def test_files_named_by_youtube_id_may_be_trimmed_clips_or_whole_videos(media: Path, tmp_path: Path) -> None:
    clip = media / "kinetics_sample" / "videos" / "val" / "air drumming" / "-AirDrum_02_000030_000040.mp4"
    videos = tmp_path / "videos"
    videos.mkdir()
    shutil.copy(clip, videos / "-CutAlready.mp4")
    # Loop the 1.2 s clip 30 times.
    source = ["-stream_loop", "29", "-i", str(clip), "-c", "copy"]
    subprocess.run([ffmpeg_executable(), "-v", "error", *source, str(videos / "WholeVideo1.mp4")], check=True)
    rows = [("-CutAlready", 30), ("-CutAlready", 60), ("WholeVideo1", 3), ("WholeVideo1", 20), ("WholeVideo1", 90)]
    listed = [f"air drumming,{source},{start},{start + 10},train" for source, start in rows]
    (tmp_path / "list.csv").write_text("\n".join(["label,youtube_id,time_start,time_end,split", *listed]))
    lists = {"train": str(tmp_path / "list.csv"), "validation": str(tmp_path / "list.csv")}
    spec = _spec(tmp_path, annotations=lists, num_shards=1, max_reject_fraction=0.9)
    build_manifest(spec, tmp_path / "manifest", 1)
    actual = {row["id"]: row for row in pq.read_table(tmp_path / "manifest" / "manifest.parquet").to_pylist()}
    assert actual["-CutAlready_000060_000070"]["reason"].startswith("duplicate video: ")
    assert actual["WholeVideo1_000090_000100"]["reason"].startswith("too short: ")
    shard = json.loads((tmp_path / "manifest" / "shards" / "000.json").read_text())
    assert [(video["id"], video.get("start"), video.get("end")) for video in shard["videos"]] == [
        ("-CutAlready_000030_000040", None, None),
        ("WholeVideo1_000003_000013", 3.0, 13.0),
        ("WholeVideo1_000020_000030", 20.0, 30.0),
    ]


def test_too_many_unusable_videos_fail_with_the_counts(sample: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"8 of 20.*40%.*max_reject_fraction.*20%") as caught:
        build_manifest(_spec(sample, max_reject_fraction=0.2), tmp_path / "m", 2)
    assert "2 × missing" in str(caught.value) and "1 × damaged packet" in str(caught.value)
    assert not (tmp_path / "m" / "manifest.parquet").exists()


def test_if_no_video_is_found_the_error_describes_the_folder(sample: Path, tmp_path: Path) -> None:
    videos = tmp_path / "videos"
    videos.mkdir()
    (videos / "part_0.tar.gz").touch()
    with pytest.raises(UserError, match=r"20 × missing.*\n.*videos: "):
        build_manifest(_spec(sample, videos=[str(videos)]), tmp_path / "m", 2)
    (videos / "aBsEiLiNg01.mp4").touch()
    with pytest.raises(UserError, match=r"/videos/aBsEiLiNg01\.mp4"):
        build_manifest(_spec(sample, videos=[str(videos)]), tmp_path / "m", 2)


@pytest.mark.slow
def test_command_line_and_table(sample: Path, tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "pipeline_lib",
        "job",
        "manifest",
        "--output",
        str(tmp_path / "m"),
        "--threads",
        "2",
    ]
    done = subprocess.run([*command, "--spec", _spec(sample).model_dump_json()], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "12 accepted, 2 missing, 6 rejected" in done.stdout
    table = check_table(tmp_path / "m")
    assert "subset_1 train" in table and "nOtOnDiSk10_000005_000015: missing" in table
    assert check_table(tmp_path / "m", reason="truncated").startswith("tRuNcAtEd07_000010_000020\t")
    with pytest.raises(UserError, match="damaged packet, empty"):
        check_table(tmp_path / "m", reason="boring")
    with pytest.raises(UserError, match=r"/m\b"):
        check_table(tmp_path)


@pytest.mark.slow
def test_an_unconfigured_dataset_gives_an_error_without_a_traceback(tmp_path: Path) -> None:
    dataset = DatasetConfig(
        format="kinetics", annotations={"train": None, "validation": "/nowhere/val.csv"}, videos=["/nowhere"]
    )
    spec = ManifestSpec(name="kinetics400", dataset=dataset).model_dump_json()
    command = [sys.executable, "-m", "pipeline_lib", "job", "manifest", "--spec", spec]
    done = subprocess.run([*command, "--output", str(tmp_path / "m")], capture_output=True, text=True)
    assert done.returncode == 2 and "Traceback" not in done.stderr
    for part in (
        "datasets.kinetics400.annotations.validation",
        "/nowhere/val.csv",
        "'/nowhere'",
        "docs/manifests.md",
    ):
        assert part in done.stderr
