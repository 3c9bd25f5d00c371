"""Test real-world lists: variant spellings, encodings, segments past the end of a file, and unrelated files."""

import csv
import io
import json
import re
import subprocess
import unicodedata
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from pipeline_lib.config.data import DatasetConfig, Filter
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.datasets.annotation_files import read_lines, read_listing
from pipeline_lib.datasets.matching import FileIndex, apply_filter
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.findings import one_sided_classes
from pipeline_lib.manifest.summarize import check_table, read_findings
from pipeline_lib.video.ffmpeg import ffmpeg_executable

ENCODINGS = {
    "plain": lambda text: text.encode(),
    "mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16 be": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
    "windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "old mac": lambda text: text.replace("\n", "\r").encode(),
    "blanks": lambda text: "".join(f"{line} \t \n" for line in text.splitlines()).encode() + b"\n \n",
    "decomposed": lambda text: unicodedata.normalize("NFD", text).encode(),
}
CLASSES = ["Abseiling", "Ça va", "naïve run"]


def _write(path: Path, text: str, encoding: str) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(ENCODINGS[encoding](text))
    return str(path)


def _csv(rows: list[list[str]], delimiter: str = ",") -> str:
    buffer = io.StringIO()
    csv.writer(buffer, delimiter=delimiter, lineterminator="\n").writerows(rows)
    return buffer.getvalue()


def _lists(folder: Path, encoding: str) -> dict[str, DatasetConfig]:
    """Create a dataset for every format with text lists, all written in the given encoding."""
    youtube = ["aaaaaaaaaaa", "bbbbbbbbbbb", "ccccccccccc"]

    def write(name: str, text: str) -> str:
        return _write(folder / name, text, encoding)

    def pair(text: str, name: str) -> dict[str, str | None]:
        return {"train": write(f"train_{name}", text), "validation": write(f"validation_{name}", text)}

    kinetics = [["label", "youtube_id", "time_start", "time_end", "split"]]
    kinetics += [[label, id, "1", "11", "train"] for label, id in zip(CLASSES, youtube, strict=True)]
    table = _csv([["path", "label"], *([f"{id}.mp4", label] for label, id in zip(CLASSES, youtube, strict=True))])
    crawler = {
        id: {"annotations": {"label": label, "segment": [1, 11]}, "subset": "training"}
        for label, id in zip(CLASSES, youtube, strict=True)
    }
    second = [{"id": index, "template": label} for index, label in enumerate(CLASSES)]
    first = "\n".join(f"{index};{label}" for index, label in enumerate(CLASSES)) + "\n"
    sports = "\n".join(f"http://www.youtube.com/watch?v={id} {index}" for index, id in enumerate(youtube)) + "\n"
    names = "\n".join(CLASSES) + "\n"
    splits = folder / "splits"
    write("splits/classInd.txt", "1 Abseiling\n2 Ça\n")
    write("splits/trainlist01.txt", "Abseiling/v_Abseiling_g01_c01.avi 1\nÇa/v_Ca_g01_c01.avi 2\n")
    write("splits/testlist01.txt", "Abseiling/v_Abseiling_g02_c01.avi\n")
    write("hmdb/Ça_test_split1.txt", "a.avi 1\nb.avi 2\n")
    write("actions.pbtxt", 'item {\n name: "Ça va"\n id: 1\n}\n')
    box = "aaaaaaaaaaa,902.0,0.1,0.1,0.5,0.5,1,0\n"
    return {
        "kinetics": DatasetConfig(format="kinetics", annotations=pair(_csv(kinetics), "k.csv")),
        "crawler": DatasetConfig(
            format="kinetics", annotations=pair(json.dumps(crawler, ensure_ascii=False, indent=1), "k.json")
        ),
        "table": DatasetConfig(
            format="table", annotations=pair(table, "t.csv") | {"labels": write("labels.txt", names)}
        ),
        "something_v1": DatasetConfig(
            format="something_v1", annotations=pair(first, "s.csv") | {"labels": write("labels.csv", names)}
        ),
        "something_v2": DatasetConfig(
            format="something_v2",
            annotations=pair(json.dumps(second, ensure_ascii=False, indent=1), "s.json")
            | {"labels": write("labels.json", json.dumps(CLASSES, ensure_ascii=False))},
        ),
        "sports1m": DatasetConfig(
            format="sports1m", annotations=pair(sports, "p.txt") | {"labels": write("sports.txt", names)}
        ),
        "ucf101": DatasetConfig(format="ucf101", annotations={"splits": str(splits)}),
        "hmdb51": DatasetConfig(format="hmdb51", annotations={"splits": str(folder / "hmdb")}),
        "ava": DatasetConfig(format="ava", annotations=pair(box, "a.csv") | {"actions": str(folder / "actions.pbtxt")}),
    }


@pytest.mark.parametrize("encoding", [name for name in ENCODINGS if name != "plain"])
def test_every_list_is_read_in_every_encoding(tmp_path: Path, encoding: str) -> None:
    plain, other = (_lists(tmp_path / name, name) for name in ("plain", encoding))
    for name in plain:
        wanted, actual = read_listing(plain[name]), read_listing(other[name])
        assert actual.videos == wanted.videos, name
        assert actual.classes == wanted.classes and actual.boxes == wanted.boxes, name
    videos = [ListedVideo(str(index), (label,), ("train",), (str(index),)) for index, label in enumerate(CLASSES)]
    path = _write(tmp_path / "filter.txt", "# wanted\nÇa va\nAbseiling\n", encoding)
    assert [video.id for video in apply_filter(videos, Filter(classes=path))] == ["0", "1"]
    assert read_lines(Path(path)) == ["# wanted", "Ça va", "Abseiling"]


def test_a_file_is_found_in_either_unicode_normalization_form(tmp_path: Path) -> None:
    for form in ("NFC", "NFD"):
        (tmp_path / form / unicodedata.normalize(form, "é")).mkdir(parents=True)
        path = tmp_path / form / unicodedata.normalize(form, "é/naïve.mp4")
        path.touch()
        for listed in ("NFC", "NFD"):
            index = FileIndex([str(tmp_path / form)])
            for name in ("é/naïve.mp4", "naïve", "é/naïve"):
                assert index.find(unicodedata.normalize(listed, name)) == str(path)


def test_classes_missing_from_one_list_are_reported() -> None:
    rows = [("train", (label,)) for label in ("abseiling", "run", "sit")]
    rows += [("validation", (label,)) for label in ("Abseiling", "run")]
    assert one_sided_classes(rows) == {"train": {"Abseiling"}, "validation": {"abseiling", "sit"}}
    assert one_sided_classes(rows[:3]) == {}
    assert not any(one_sided_classes([("train", ("a",)), ("validation", ("a",)), ("", ("b",))]).values())


def _clip(path: Path, seconds: float = 2.0, container: str = "mp4") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    source = ["-f", "lavfi", "-i", f"testsrc2=size=64x48:rate=25:duration={seconds}"]
    coding = ["-c:v", "libx264", "-pix_fmt", "yuv420p", "-f", container]
    subprocess.run([ffmpeg_executable(), "-nostdin", "-v", "error", "-y", *source, *coding, str(path)], check=True)
    return path


def _rows(dataset: DatasetConfig, output: Path) -> dict[str, dict[str, Any]]:
    build_manifest(ManifestSpec(name="few", dataset=dataset), output, 2)
    return {row["id"]: row for row in pq.read_table(output / "manifest.parquet").to_pylist()}


def test_variant_spellings_and_skipped_files_are_reported_by_the_manifest_and_its_check(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    videos = tmp_path / "videos"
    for index, name in enumerate(
        ("train/abseiling/1.mp4", "train/run/2.mp4", "validation/Abseiling/3.mp4", "validation/run/4.mp4")
    ):
        _clip(videos / name, 1 + index / 5)
    _clip(videos / "train/run/person01/5.mp4")
    _clip(videos / "train/run/6.dat", container="mpegts")
    (videos / "readme.txt").write_text("hello")
    (videos / "train/list").write_text("hello")
    (videos / "train/run/.hidden.mp4").write_text("hello")
    _clip(videos / "7.mp4")
    output = tmp_path / "manifest"
    rows = _rows(DatasetConfig(format="folder", videos=[str(videos)], num_shards=1), output)
    assert len(rows) == 5 and {row["status"] for row in rows.values()} == {"accepted"}
    assert rows["7"]["subset_1"] == "unlabeled"
    findings = {finding.check: finding for finding in read_findings(output)}
    assert findings["classes_without_train"].examples == "Abseiling"
    assert findings["classes_without_validation"].examples == "abseiling"
    for text in (capsys.readouterr().err, check_table(output)):
        assert "'Abseiling' and 'abseiling'" in " ".join(text.split())
    assert all(name in check_table(output) for name in ("person01/5.mp4", "run/6.dat", "train/list"))


def test_a_video_with_segments_in_both_subsets_is_reported(tmp_path: Path) -> None:
    for index, name in enumerate("abc"):
        _clip(tmp_path / f"videos/{name}.mp4", seconds=4 + index / 5)
    rows = ["path,label,start,end,subset", "a.mp4,x,0,2,train", "a.mp4,x,2,4,validation", "b.mp4,x,0,2,train"]
    (tmp_path / "list.csv").write_text("\n".join([*rows, "b.mp4,x,2,4,train", "c.mp4,x,0,2,validation"]))
    dataset = DatasetConfig(
        format="table", annotations={"all": str(tmp_path / "list.csv")}, videos=[str(tmp_path / "videos")], num_shards=1
    )
    _rows(dataset, tmp_path / "manifest")
    split = read_findings(tmp_path / "manifest")[0]
    assert (split.check, split.level, split.num_videos, split.examples) == ("split", "warning", 1, "a")


def test_segments_that_are_too_short_or_past_the_end(tmp_path: Path) -> None:
    _clip(tmp_path / "videos/a.mp4", seconds=4)
    parts = {
        "a_0.00_0.20": r"too short: .*\b0\.2\b.*\b5 frames.*\b8\b.*",
        "a_0.00_0.32": "",
        "a_1.00_1.04": r"too short: .*\b1\.04\b.*\b1 frame.*\b8\b.*",
        "a_3.80_9.00": r"too short: .*\b3\.8\b.*\b5 frames.*\b8\b.*",
        "a_3.00_9.00": "",
        "a_4.00_9.00": r"too short: .*\b4\.0\b.*\b4\b.*",
        "a_7.00_9.00": r"too short: .*\b4\.0\b.*\b7\b.*",
    }
    rows = ["path,label,start,end"]
    rows += [f"a.mp4,run,{part.split('_')[1]},{part.split('_')[2]}" for part in parts]
    (tmp_path / "list.csv").write_text("\n".join(rows) + "\n")
    dataset = DatasetConfig(
        format="table",
        annotations={"train": str(tmp_path / "list.csv")},
        videos=[str(tmp_path / "videos")],
        num_shards=1,
        max_reject_fraction=1.0,
        validation_fraction=0.0,
    )
    manifest = _rows(dataset, tmp_path / "manifest")
    assert set(manifest) == set(parts)
    for id, pattern in parts.items():
        assert re.fullmatch(pattern, manifest[id]["reason"]), id
    # Without a frame count, only the segment's own length can be checked.
    headers = _rows(dataset.model_copy(update={"probe": "headers"}), tmp_path / "headers")
    assert {id for id, row in headers.items() if row["reason"]} == {"a_0.00_0.20", "a_1.00_1.04"}
