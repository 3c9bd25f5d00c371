"""Test that a label map gives each number its own name, whatever its format and order, or is refused."""

import json
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.datasets.label_maps import read_label_map
from pipeline_lib.utils.errors import UserError

NAMES = [
    "Archery",
    "high jump",
    "bend/bow (at the waist)",
    "Back+15som+05Twis+FREE",
    "3 point shot",
    "formula 1 racing",
]
LINES = ["{0} {1}", "{0}: {1}", "{0}. {1}", "{0}\t{1}", "{0},{1}", '{0},"{1}"', "{1}\t{0}", "{1},{0}", "{1} {0}"]
LINES += ['item {{\n  name: "{1}"\n  id: {0}\n}}']


def read(text: str) -> dict[str, str]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "map").write_text(text, encoding="utf-8")
        return read_label_map(Path(folder, "map"))


@settings(max_examples=25)
@given(st.lists(st.integers(0, 120), min_size=6, max_size=6, unique=True))
def test_every_format_gives_each_number_its_name(numbers: list[int]) -> None:
    pairs = list(zip(numbers, NAMES, strict=True))
    texts = ["\n".join(line.format(*pair) for pair in pairs) for line in LINES]
    texts += [f"id,name\n{texts[4]}", f"label\tindex\n{texts[6]}"]
    texts += [json.dumps(dict(pairs)), json.dumps({name: number for number, name in pairs})]
    for text in texts:
        assert list(read(text).items()) == [(str(number), name) for number, name in sorted(pairs)], text


@pytest.mark.parametrize("names", [NAMES, ["level 1", "level 2"], ["7", "3"], ["(VT) round-off, flic-flac", "tuck"]])
def test_names_that_contain_numbers_or_commas_stay_as_they_are(names: list[str]) -> None:
    assert list(read("\n".join(names)).values()) == list(read(json.dumps(names)).values()) == names


@pytest.mark.parametrize(
    "text",
    [
        "",
        "0 walk\n1 run\njump",
        "0 walk\n0 run",
        "name\nwalk\nrun",
        "walk,run,jump",
        "0,walk,120\n1,run,80",
        "walk\tslow\nrun",
        "- walk\n- run",
        "['walk', 'run']",
        '{"walk": 0, "run": 1',
        '{"action": ["walk"], "scene": ["beach"]}',
        '[{"id": 0, "name": "walk"}]',
    ],
)
def test_other_formats_are_refused(text: str) -> None:
    with pytest.raises(UserError, match="map"):
        read(text)


def labels_of(folder: Path, listed: str, label_map: str, **settings: object) -> list[tuple[str, ...]]:
    (folder / "list.txt").write_text(listed)
    (folder / "map.txt").write_text(label_map)
    annotations = {"train": str(folder / "list.txt"), "labels": str(folder / "map.txt")}
    dataset = DatasetConfig(**{"format": "table", "annotations": annotations} | settings)
    return [video.labels for video in read_listing(dataset).videos if not video.reason]


@pytest.mark.parametrize(("format", "line"), [("table", "{}.avi {}"), ("rawframes", "{} 30 {}")])
def test_lists_use_the_numbers_of_the_map(tmp_path: Path, format: str, line: str) -> None:
    def labels(numbers: str, label_map: str) -> list[tuple[str, ...]]:
        listed = "\n".join(line.format(f"v{index}", number) for index, number in enumerate(numbers))
        return labels_of(tmp_path, listed, label_map, format=format)

    assert labels("1329", "3 Yoga\n1 Archery\n2 Golf") == [("Archery",), ("Yoga",), ("Golf",)]
    for numbers, label_map in [("01", "1 Archery\n2 Golf"), ("12", "Archery\nGolf"), ("012", "leap\nleap\nturn")]:
        with pytest.raises(UserError, match=r"map\.txt"):
            labels(numbers, label_map)


def test_charades_is_multi_label(tmp_path: Path) -> None:
    listed = "id,subject,actions,length\n46GP8,HR43,c092 11.90 21.20;c147 0.00 12.60;c092 22.00 24.00,24.83"
    label_map = "c092 Watching/Looking outside of a window\nc147 Someone is cooking something"
    labels = labels_of(tmp_path, listed, label_map, columns={"path": "id", "label": "actions"})
    assert labels == [("Watching/Looking outside of a window", "Someone is cooking something")]
