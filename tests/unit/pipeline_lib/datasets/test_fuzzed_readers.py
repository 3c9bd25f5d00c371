"""Fuzz the readers of user files, which must return rows or raise a ``UserError`` on any input."""

import json
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest

from pipeline_lib.artifacts.checksums import with_checksum
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import read_metadata, read_record
from pipeline_lib.config.data import DatasetConfig, Filter
from pipeline_lib.config.download import Download
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.datasets.matching import FileIndex, apply_filter, match
from pipeline_lib.datasets.schema import ListedVideo, manifest_schema
from pipeline_lib.download.session import read_items
from pipeline_lib.download.stage import _text_of
from pipeline_lib.manifest.build import list_videos
from pipeline_lib.manifest.steps import manifest_columns, rows_digest
from pipeline_lib.models.pretrained.importer import read_checkpoint
from pipeline_lib.orchestration.estimate import Limits
from pipeline_lib.report.collect import read_log
from pipeline_lib.tasks.files import read_metrics
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.probe import Probe

pytestmark = pytest.mark.slow

CASES = [1000, pytest.param(100_000, marks=[pytest.mark.soak, pytest.mark.timeout(7200)])]
YOUTUBE = "aaaaaaaaaaa"

# Tokens that have broken readers: invalid or huge numbers, partial characters, deep nesting and format delimiters.
TOKENS = [
    *("nan", "inf", "-inf", "1e999", "-1", "1e-400", "9" * 5_000, "0x10", "1_000", "١٢", "NaN", "Infinity", "None"),
    *(
        "\\ud800",
        "\\u0000",
        "\ud800".encode("utf-8", "surrogatepass"),
        "\0",
        "\x85",
        "\u2028",
        "\ufeff",
        "é",
        "e\u0301",
    ),
    *("[" * 3_000, "{" * 200, '{"a":' * 3_000, "(" * 3_000, "- " * 2_000, "{}", "[]", "null", "true", '""', '"x"', "0"),
    *(
        ",",
        ";",
        "|",
        ":",
        "=",
        '"',
        "'",
        "\n",
        "\r",
        "\t",
        "\\",
        "/",
        "../",
        "-",
        "#",
        "%",
        "*",
        "&a ",
        "*a",
        "!!python/",
    ),
    *("*b, *b, *b", "? [a]\n: 1", "<<: *a", "---\n", b"\xff", b"\xfe\xff", b"\xff\xfe", b"\x00\x00\xfe\xff", b"\xe9"),
]
_TOKENS = [token.encode() if isinstance(token, str) else token for token in TOKENS]


def damaged(whole: tuple[bytes, ...], seed: int) -> bytes:
    """Corrupt one of the valid files by deleting, repeating or replacing a few spans with tokens or random bytes."""
    random = Random(seed)
    if random.random() < 0.05:
        return random.randbytes(random.randrange(41))
    content = random.choice(whole)
    for _ in range(random.randint(1, 4)):
        first, length = random.randrange(len(content) + 1), random.randrange(31)
        repeated = content[first : first + length] * 2
        piece = random.choice((repeated, random.choice(_TOKENS), random.randbytes(random.randrange(7))))
        content = content[:first] + piece + content[first + length :]
    return content


def fuzz(num_cases: int, whole: tuple[bytes, ...], read: Callable[[bytes], object]) -> None:
    """Call ``read`` on valid and corrupted files. Only corrupted files may raise, and only a short ``UserError``.

    This is a plain loop because Hypothesis would take longer to generate a case than the reader takes to parse it.
    """
    for content in whole:
        read(content)
    for seed in range(num_cases):
        content = damaged(whole, seed)
        try:
            read(content)
        except UserError as error:
            assert len(str(error)) < 20_000, content
            # The message must be safe to print in a terminal.
            str(error).encode("utf-8", "backslashreplace")
        except Exception as error:
            raise AssertionError(f"seed {seed}: {content!r}") from error


def write(path: Path, content: bytes) -> None:
    """Write a new file. Overwriting the old one would make ext4 flush to disk, which takes longer than the reader."""
    path.unlink(missing_ok=True)
    path.write_bytes(content)


def lines(*rows: str) -> bytes:
    return ("\n".join(rows) + "\n").encode()


def plain(value: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False).encode()


SEGMENT = {"annotations": {"label": "run", "segment": [1, 11]}, "subset": "training"}
# Maps each format to its annotations (key → file) and to valid contents for the first file, which gets corrupted.
LISTS: dict[str, tuple[str, dict[str, str], tuple[bytes, ...]]] = {
    "kinetics": (
        "kinetics",
        {"train": "f.csv", "validation": "good.csv"},
        (lines("label,youtube_id,time_start,time_end,split", f"run,{YOUTUBE},1,11,train", f'"a,b",{YOUTUBE},2,12,x'),),
    ),
    "kinetics JSON": (
        "kinetics",
        {"train": "f.json", "validation": "good.csv"},
        (plain({YOUTUBE: SEGMENT, "b": SEGMENT}),),
    ),
    "kinetics classes": (
        "kinetics",
        {"labels": "f.txt", "train": "good.csv", "validation": "good.csv"},
        (lines("run", "sit still"),),
    ),
    "table": (
        "table",
        {"all": "f.csv"},
        (
            lines("path,label,start,end,subset,group", "a.mp4,run,0,1.5,train,x", "b/c.mp4,sit|run,,,validation,"),
            lines("path,label", "a.mp4,run", '"b.mp4",sit'),
        ),
    ),
    "something_v1": ("something_v1", {"train": "f.csv", "validation": "good1.csv"}, (lines("1;run", "2;sit still"),)),
    "something_v2": (
        "something_v2",
        {"train": "f.json", "validation": "good2.json"},
        (plain([{"id": "1", "template": "Moving [something]"}, {"id": 2, "template": "x", "placeholders": ["y"]}]),),
    ),
    "sports1m": (
        "sports1m",
        {"train": "f.txt", "validation": "good3.txt"},
        (lines(f"http://www.youtube.com/watch?v={YOUTUBE} 1,2", f"https://youtu.be/{YOUTUBE} 0"),),
    ),
    "ava": (
        "ava",
        {"train": "f.csv", "validation": "good4.csv", "actions": "actions.pbtxt"},
        (lines(f"{YOUTUBE},0902,0.1,0.2,0.5,0.6,1,0", f"{YOUTUBE},903.5,0,0,1,1,2,"),),
    ),
    "ava actions": (
        "ava",
        {"actions": "f.pbtxt", "train": "good4.csv", "validation": "good4.csv"},
        (b'item {\n  name: "run"\n  id: 1\n}\nlabel { name: "sit" label_id: 2 }\n',),
    ),
    "rawframes": ("rawframes", {"train": "f.txt", "validation": "good5.txt"}, (lines("a/b c 12 0", "d 300 1 2"),)),
    "ucf101": ("ucf101", {"splits": "ucf101"}, (lines("Run/v_Run_g01_c01.avi 1", "Sit/v_Sit_g02_c01.avi 2"),)),
    "hmdb51": ("hmdb51", {"splits": "hmdb51"}, (lines("a b.avi 1", "c.avi 2", "d.avi 0"),)),
}
GOOD = {
    "good.csv": lines("label,youtube_id,time_start,time_end,split", f"run,{YOUTUBE},1,11,train"),
    "good1.csv": lines("3;run"),
    "good2.json": plain([{"id": "3", "template": "x"}]),
    "good3.txt": lines("http://www.youtube.com/watch?v=bbbbbbbbbbb 1"),
    "good5.txt": lines("e 9 1"),
    "good4.csv": lines("bbbbbbbbbbb,0902,0.1,0.2,0.5,0.6,1,0"),
    "actions.pbtxt": b'item {\n  name: "run"\n  id: 1\n}\n',
    "ucf101/classInd.txt": lines("1 Run", "2 Sit"),
    "ucf101/testlist01.txt": lines("Run/v_Run_g03_c01.avi"),
}
DAMAGED_IN_FOLDER = {"ucf101": "trainlist01.txt", "hmdb51": "run_test_split1.txt"}


@pytest.mark.parametrize("num_cases", CASES)
@pytest.mark.parametrize("name", LISTS)
def test_a_corrupt_list_gives_rows_or_a_user_error(tmp_path: Path, name: str, num_cases: int) -> None:
    format, files, whole = LISTS[name]
    for file, content in GOOD.items():
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_bytes(content)
    first = tmp_path / next(iter(files.values()))
    if format in DAMAGED_IN_FOLDER:
        first.mkdir(exist_ok=True)
        first /= DAMAGED_IN_FOLDER[format]
    dataset = DatasetConfig(
        format=format, annotations={key: str(tmp_path / file) for key, file in files.items()}, videos=[str(tmp_path)]
    )
    index = FileIndex(dataset.videos, folders=False)

    def read(content: bytes) -> None:
        write(first, content)
        _, videos = list_videos("few", dataset)
        # Process the rows as the manifest does.
        videos = [video._replace(path=path) for video, path in zip(videos, match(videos, index), strict=True)]
        columns = manifest_columns(videos, {video.path: Probe() for video in videos}, {}, dataset)
        pa.table(columns, schema=manifest_schema(1))
        rows_digest(columns, 1, {})
        json.dumps(columns["id"], ensure_ascii=False).encode()

    fuzz(num_cases, whole, read)


def weights(metadata: dict[str, str]) -> bytes:
    header = json.dumps(
        {"a": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}, "__metadata__": metadata}
    ).encode()
    return len(header).to_bytes(8, "little") + header + bytes(8)


def _items(path: Path, key: str) -> object:
    source = {"urls": str(path)} if key == "urls" else {"annotations": [str(path)], "template": "http://h/{id}"}
    return read_items(
        Download(kind="files", destination=str(path.parent), **source), lambda _: _text_of(str(path), None, path)
    )


SOUND = lines("url,path,size", "http://h/a.mp4,a.mp4,12", "http://h/b.mp4,,")
ANCHORS = b"a: &a [1, 2]\nb: &b {x: *a, y: [*a, *a]}\nc: {<<: *b, 400: t}\n"
FILES: dict[str, tuple[str, Callable[[Path], object], tuple[bytes, ...]]] = {
    "YAML": ("f.yaml", read_yaml, (ANCHORS,)),
    "profile": (
        "f.yaml",
        Limits.of_profile,
        (b"jobs: 4\nset-threads: {train: 2}\nset-resources: {train: {gpu: 1}}\n",),
    ),
    "shard list": (
        "000.json",
        read_shard_list,
        (plain(with_checksum({"videos": [{"id": "a", "path": "a.mp4", "digest": "d"}]})),),
    ),
    "summary": (
        "summary.json",
        read_summary,
        (plain(with_checksum({"digest": "d", "classes": ["a"], "provenance": {}})),),
    ),
    "metrics": (
        "metrics.json",
        read_metrics,
        (plain(with_checksum({"metrics": {"video_top1": 1.0}, "experiment": "e"})),),
    ),
    "training log": (
        "metrics.jsonl",
        read_log,
        (lines('{"step": 1, "total": 2.5}', '{"step": 2, "total": 2.0, "rate": 0.1}'),),
    ),
    "record": ("a.json", read_record, (plain({"provenance": {"content": "c", "inputs": {}}}),)),
    "header of weights": ("a.safetensors", read_metadata, (weights({"y": '{"a": 1}', "x": "text"}),)),
    "imported weights": ("a.safetensors", read_checkpoint, (weights({"a": "b"}),)),
    "addresses": ("urls.txt", lambda path: _items(path, "urls"), (SOUND, b"http://h/a.mp4\nhttp://h/b.mp4\n")),
    "fetched annotations": (
        "a.csv",
        lambda path: _items(path, "annotations"),
        (lines("label,youtube_id,time_start,time_end", f"run,{YOUTUBE},1,11"),),
    ),
    "filter": (
        "ids.txt",
        lambda path: apply_filter([ListedVideo("a", ("run",), ("train",), ("a",))], Filter(ids=str(path))),
        (lines("# some", "a", "b.mp4"),),
    ),
}


@pytest.mark.parametrize("num_cases", CASES)
@pytest.mark.parametrize("name", FILES)
def test_a_corrupt_file_gives_its_content_or_a_user_error(tmp_path: Path, name: str, num_cases: int) -> None:
    file, read, whole = FILES[name]
    path = tmp_path / file

    def read_content(content: bytes) -> None:
        write(path, content)
        read(path)

    fuzz(num_cases, whole, read_content)
