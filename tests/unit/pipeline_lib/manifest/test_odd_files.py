"""Test that odd names, links and pipes reject at most one row, and that transient failures are not cached."""

import json
import os
import shutil
import stat
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import forkserver
import pyarrow.parquet as pq
import pytest
from hostile_decoder import hostile_probe

from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec
from pipeline_lib.datasets.matching import videos_fingerprint
from pipeline_lib.datasets.schema import ListedVideo, reject_unusable
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.summarize import check_table
from pipeline_lib.video import probe_pool
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import probe_each
from pipeline_lib.video.shards import Shard


def _clip(path: Path, *filters: str, seconds: float = 1.0, codec: str = "libx264") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    source = ["-f", "lavfi", "-i", f"testsrc2=size=64x48:rate=25:duration={seconds}", *filters]
    command = [ffmpeg_executable(), "-nostdin", "-v", "error", "-y", *source, "-c:v", codec, "-pix_fmt", "yuv420p"]
    subprocess.run([*command, f"file:{path}"], check=True)
    return path


def _cut_without_decoding(path: Path) -> None:
    """Trim a movie by stream copy, so that its audio starts at 3 s and its video at the next keyframe, at 5 s."""
    movie = _clip(path.parents[1] / "whole.mkv", "-f", "lavfi", "-i", "sine=duration=12", "-g", "125", seconds=12.0)
    path.parent.mkdir(parents=True, exist_ok=True)
    cut = [ffmpeg_executable(), "-nostdin", "-v", "error", "-i", str(movie), "-ss", "3", "-t", "8", "-c", "copy"]
    subprocess.run([*cut, str(path)], check=True)


def _dataset(folder: Path, **changes: Any) -> DatasetConfig:
    settings = {"format": "folder", "videos": [str(folder)], "num_shards": 1, "max_reject_fraction": 1.0}
    return DatasetConfig(**(settings | changes))


def _build(dataset: DatasetConfig, output: Path) -> dict[str, dict[str, Any]]:
    build_manifest(ManifestSpec(name="few", dataset=dataset), output, 2)
    rows = pq.read_table(output / "manifest.parquet").to_pylist()
    rows_by_id = {row["id"]: row for row in rows}
    assert len(rows_by_id) == len(rows), "an id occurs twice"
    return rows_by_id


ODD_NAMES = [
    "{a}",
    "{a",
    "}",
    "#",
    "x#2",
    "x",
    "%03d",
    "a b",
    "-x",
    "a:b",
    "'",
    '"',
    "a\\nb",
    "a\nb",
    "*?[",
    "$HOME",
    "é",
]


@pytest.mark.slow
def test_odd_names_links_and_pipes_reject_at_most_one_row(tmp_path: Path) -> None:
    videos = tmp_path / "videos"
    clip = _clip(tmp_path / "clip.mp4")
    for index, name in enumerate(ODD_NAMES):
        path = videos / "run" / f"{name}.mp4"
        path.parent.mkdir(parents=True, exist_ok=True)
        # Give each file different bytes.
        path.write_bytes(clip.read_bytes() + bytes(8 * index))
    shutil.copyfile(clip, videos / "run/x.avi")
    (videos / "run/itself.mp4").symlink_to("itself.mp4")
    (videos / "run/one.mp4").symlink_to("other.mp4")
    (videos / "run/other.mp4").symlink_to("one.mp4")
    (videos / "loop").symlink_to("loop")
    os.mkfifo(videos / "run/pipe.mp4")
    (videos / "run/device.mp4").symlink_to("/dev/zero")
    latin1 = os.fsdecode(os.fsencode(str(videos / "run")) + b"/caf\xe9.mp4")
    shutil.copyfile(clip, latin1)
    latin1_class = os.fsdecode(os.fsencode(str(videos)) + b"/na\xefve/v.mp4")
    Path(latin1_class).parent.mkdir()
    shutil.copyfile(clip, latin1_class)
    actual = _build(_dataset(videos), tmp_path / "manifest")
    reasons = {id: row["reason"] for id, row in actual.items()}
    for name in ODD_NAMES:
        assert reasons.pop(f"run/{name}") == "", name
    # x.avi sorts before x.mp4, so it gets the ID without an extension.
    assert reasons.pop("run/x.mp4") == ""
    assert {id: reason.partition(":")[0] for id, reason in reasons.items()} == {
        "run/itself": "unreadable",
        "run/one": "unreadable",
        "run/other": "unreadable",
        "run/pipe": "not a video",
        "run/device": "not a video",
        "run/caf\\xe9": "unusable name",
        "na\\xefve/v": "unusable name",
    }
    assert "pipe" in reasons["run/pipe"] and "device" in reasons["run/device"] and "UTF-8" in reasons["run/caf\\xe9"]
    assert actual["na\\xefve/v"]["labels"] == ["na\\xefve"]
    assert "na\\xefve/v: unusable name" in check_table(tmp_path / "manifest")
    listing = json.loads((tmp_path / "manifest/shards/000.json").read_text())["videos"]
    assert len(listing) == len(ODD_NAMES) + 1
    frames = FramesSpec(dataset="few", frame_format="f", frames=FrameFormat(short_side=48), on_decode_error="reject")
    extract_frames(frames, tmp_path / "manifest/shards/000.json", tmp_path / "000.h5", 2)
    shard = Shard(tmp_path / "000.h5")
    assert [video.num_frames for video in shard.videos] == [25] * len(listing) and not shard.rejected


@pytest.mark.slow
def test_a_movie_trimmed_by_stream_copy_is_not_mistaken_for_a_still_image(tmp_path: Path) -> None:
    _cut_without_decoding(tmp_path / "videos/run/cut.mp4")
    assert _build(_dataset(tmp_path / "videos"), tmp_path / "manifest")["run/cut"]["num_frames"] == 152
    frames = FramesSpec(
        dataset="few",
        frame_format="f",
        frames=FrameFormat(short_side=48, fps=25.0),
        on_decode_error="reject",
    )
    extract_frames(frames, tmp_path / "manifest/shards/000.json", tmp_path / "000.h5", 1)
    shard = Shard(tmp_path / "000.h5")
    assert abs(shard.videos[0].num_frames - 152) <= 3
    assert len(set(map(bytes, shard.read(0, 0, 50)))) >= 47


def test_boxes_are_aligned_by_the_movies_timestamps(tmp_path: Path) -> None:
    """Times are relative to the audio, which starts two seconds before the video here."""
    _cut_without_decoding(tmp_path / "videos/cut.mp4")
    (tmp_path / "boxes.csv").write_text("path,time,x1,y1,x2,y2,label\ncut.mp4,3.0,0.1,0.1,0.9,0.9,run\n")
    lists = {"train": str(tmp_path / "boxes.csv")}
    _build(_dataset(tmp_path / "videos", format="boxes", annotations=lists), tmp_path / "manifest")
    (seconds,) = pq.read_table(tmp_path / "manifest/keyframes.parquet")["seconds"].to_pylist()
    assert seconds == pytest.approx(1.0, abs=0.1)


def test_trailing_camera_data_in_an_mp4_is_not_mistaken_for_truncation(tmp_path: Path) -> None:
    path = _clip(tmp_path / "videos/run/a.mp4")
    whole = path.read_bytes()
    path.write_bytes(whole + b"\x7f" * 4000 + b"8db42d694ccc418790edff439fe026bf")
    (tmp_path / "videos/run/b.mp4").write_bytes(whole[:-100])
    actual = _build(_dataset(tmp_path / "videos"), tmp_path / "manifest")
    assert actual["run/a"]["reason"] == "" and actual["run/b"]["reason"]


def test_ids_stay_unique_if_a_listed_id_looks_like_a_duplicates_id() -> None:
    ids = ["a", "a#2", "a", "a#2", "a", "a#3"]
    videos = [ListedVideo(id, ("run",), ("train",), (id,)) for id in ids]
    actual = [video.id for video in reject_unusable(videos, 1, None)]
    assert len(set(actual)) == len(ids) and actual[:2] == ["a", "a#2"]
    assert [video.reason == "" for video in reject_unusable(videos, 1, None)] == [True, True, False, False, False, True]


@pytest.mark.slow
def test_braces_in_the_output_root_give_a_clear_error(tmp_path: Path, repository: Path) -> None:
    clip = _clip(tmp_path / "{v}/a.mp4")
    (tmp_path / "{v}/list.csv").write_text(f"path,label\n{clip.name},run\n")
    name, output = "{v}/list.csv", "{out}"
    (tmp_path / "my.yaml").write_text(
        f"output: '{tmp_path}/{output}'\ndatasets:\n  few: {{format: table, videos: ['{tmp_path}/{{v}}'], "
        f"annotations: {{train: '{tmp_path}/{name}'}}, num_shards: 1, validation_fraction: 0.0}}\n"
    )
    command = [forkserver.python(), "-m", "snakemake", "-n", "-s", str(repository / "Snakefile"), "--cores", "1"]
    target = f"{tmp_path}/{output}/manifests/few/summary.json"
    command += ["--configfile", str(tmp_path / "my.yaml"), "--", target]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    message = done.stdout + done.stderr
    assert done.returncode != 0 and "braces" in message and "Traceback" not in message, message
    # Lists and video folders may have any name.
    (tmp_path / "my.yaml").write_text((tmp_path / "my.yaml").read_text().replace("{out}", "out"))
    command[-1] = f"{tmp_path}/out/manifests/few/summary.json"
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_videos_with_transient_failures_are_probed_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a permission error, a server outage, a killed worker or low memory, the next run accepts the video."""
    for name in ("a", "b"):
        _clip(tmp_path / f"videos/run/{name}.mp4", seconds=1.0 if name == "a" else 1.2)
    output = tmp_path / "manifest"
    real = probe_pool.probe_each
    problems = [
        "unreadable: Permission denied",
        "unreadable: Stale file handle",
        "undecodable: MemoryError",
        "undecodable: the decoder crashed (signal 9)",
    ]
    for problem in problems:

        def away(paths: Any, *_: Any, problem: str = problem) -> Any:
            return iter([(path, Probe(problem=problem, transient=True)) for path in paths])

        monkeypatch.setattr(probe_pool, "probe_each", away)
        (output / "summary.json").unlink(missing_ok=True)
        with pytest.raises(Exception, match="2 of 2"):
            _build(_dataset(tmp_path / "videos"), output)
    monkeypatch.setattr(probe_pool, "probe_each", real)
    rows = _build(_dataset(tmp_path / "videos"), output)
    assert Counter(row["status"] for row in rows.values()) == {"accepted": 2}


def test_a_video_on_an_unavailable_disk_is_searched_for_again(tmp_path: Path) -> None:
    for name in ("a", "b"):
        _clip(tmp_path / f"videos/run/{name}.mp4", seconds=1.0 if name == "a" else 1.2)
    video, disk = tmp_path / "videos/run/b.mp4", tmp_path / "disk"
    video.rename(tmp_path / "b.mp4")
    video.symlink_to(disk / "b.mp4")
    rows = _build(_dataset(tmp_path / "videos"), tmp_path / "manifest")
    assert sorted(row["reason"] for row in rows.values()) == ["", "unreadable: No such file or directory"]
    before = videos_fingerprint([str(tmp_path / "videos")])
    disk.mkdir()
    (tmp_path / "b.mp4").rename(disk / "b.mp4")
    assert videos_fingerprint([str(tmp_path / "videos")]) != before


def test_worker_crashes_and_permission_errors_are_transient(tmp_path: Path) -> None:
    names = ["crash1", "exit1"]
    for _, probe in probe_each(names, 1, True, 5.0, hostile_probe):
        assert probe.transient and probe.problem.startswith("undecodable: ")
    (_, probe), *_ = probe_each([str(tmp_path / "gone.mp4")], 1, True, 5.0)
    assert probe.transient and probe.problem.startswith("missing")
    for text in (b"", b"text" * 9, bytes(range(256)) * 9):
        (tmp_path / "a.mp4").write_bytes(text)
        (_, probe), *_ = probe_each([str(tmp_path / "a.mp4")], 1, True, 5.0)
        assert probe.problem and not probe.transient
    if os.geteuid() != 0:
        (tmp_path / "a.mp4").chmod(stat.S_IWUSR)
        (_, probe), *_ = probe_each([str(tmp_path / "a.mp4")], 1, True, 5.0)
        assert probe.transient and probe.problem == "unreadable: Permission denied"


@pytest.mark.slow
def test_an_address_space_limit_does_not_change_the_result(tmp_path: Path) -> None:
    videos = [_clip(tmp_path / f"{name}.mp4") for name in ("a", "b")]
    script = (
        "import sys; from pipeline_lib.video.probe_pool import probe_each\n"
        "print(sorted((p.num_frames, p.problem) for _, p in probe_each(sys.argv[1:], 2, True, 30.0)))\n"
    )
    for gigabytes in (20, 4):
        command = f'ulimit -v {gigabytes << 20}; exec "$@"'
        words = ["bash", "-c", command, "x", sys.executable, "-c", script, *map(str, videos)]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.stdout.strip() == "[(25, ''), (25, '')]", done.stderr


@pytest.mark.slow
def test_the_digest_of_corrupt_files_does_not_depend_on_their_location(tmp_path: Path) -> None:
    one = tmp_path / "one/run"
    good = _clip(one / "good.mp4").read_bytes()
    table = good.index(b"stsz")
    # The sample size table claims 2^31 samples. Other variants truncate, flip or zero parts of the file.
    claims = bytearray(good)
    claims[table + 12 : table + 16] = (2**31).to_bytes(4, "big")
    (one / "claims.mp4").write_bytes(claims)
    for number in range(40):
        damaged = bytearray(good)
        offset = (number * 7919) % (len(good) - 64)
        damaged[offset : offset + 8] = bytes((byte * 31 + number) % 256 for byte in damaged[offset : offset + 8])
        (one / f"flip{number:02d}.mp4").write_bytes(damaged)
        (one / f"cut{number:02d}.mp4").write_bytes(good[: len(good) * number // 40])
    (one / "page.mp4").write_bytes(b"<!DOCTYPE html><title>gone</title>")
    (one / "playlist.mp4").write_text("ffconcat version 1.0\nfile good.mp4\n")
    (one / "link.mp4").symlink_to("link.mp4")
    os.mkfifo(one / "pipe.mp4")
    two = tmp_path / "somewhere else/far/two"
    shutil.copytree(
        tmp_path / "one", two, symlinks=True, copy_function=shutil.copy2, ignore=shutil.ignore_patterns("pipe*")
    )
    os.mkfifo(two / "run/pipe.mp4")
    manifests = [tmp_path / "m1", tmp_path / "m2"]
    rows = [_build(_dataset(tree), output) for tree, output in zip((tmp_path / "one", two), manifests, strict=True)]
    for row in rows[0].values():
        assert str(tmp_path) not in row["reason"], row["reason"]
    assert {id: row["reason"] for id, row in rows[0].items()} == {id: row["reason"] for id, row in rows[1].items()}
    summaries = [(output / "summary.json").read_text() for output in manifests]
    assert summaries[0] == summaries[1] and str(tmp_path) not in summaries[0]
    frames = FramesSpec(dataset="few", frame_format="f", frames=FrameFormat(short_side=48), on_decode_error="reject")
    for output in manifests:
        extract_frames(frames, output / "shards/000.json", output / "000.h5", 2)
    shards = [(output / "000.h5").read_bytes() for output in manifests]
    assert shards[0] == shards[1] and str(tmp_path).encode() not in shards[0]
