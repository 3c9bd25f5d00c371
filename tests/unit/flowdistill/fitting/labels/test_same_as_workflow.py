"""Test that a table of clips means the same in the workflow and in `fit`, and what docs/labels.md says it means."""

import csv
import tempfile
from pathlib import Path

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from flowdistill.fitting.labels import manifest as fit_manifest
from flowdistill.fitting.labels.reading import read_labels
from flowdistill.runs.options import FitOptions
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.utils.errors import UserError

FILES = [f"videos/day{day}/clip{number}.mp4" for day in (1, 2) for number in range(3)]
# Each cell, and its labels. None is an unlabeled video.
CELLS = {
    "walk": ["walk"],
    "talk": ["talk"],
    "walk|talk": ["talk", "walk"],
    "talk; walk": ["talk", "walk"],
    "['walk', 'talk']": ["talk", "walk"],
    "c001 0.5 2.0;c002 1.0 3.5": ["c001", "c002"],
    "-": [],
    "": None,
}
PATHS = ["{}", "./{}", "/home/anna/project/{}", "C:\\project\\{}"]
Rows = dict[str, tuple[list[str], str]]


def read_both(rows: list[dict[str, str]], delimiter: str = ",") -> tuple[Rows | None, Rows | None]:
    """Return each file's labels and subset in the workflow and in `fit`, or None for a refusal."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name).resolve()
        # The workflow also searches another project with the same file names.
        for file in [*(root / "project" / file for file in FILES), *(root / file for file in FILES)]:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
        table = root / "project/labels.csv"
        with table.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]), delimiter=delimiter)
            writer.writeheader()
            writer.writerows(rows)
        roots = [str(root)]

        def workflow(output: Path) -> str:
            options = {"probe": "none", "num_shards": 1, "infer_groups": False}
            dataset = DatasetConfig(format="table", annotations={"train": str(table)}, videos=roots, **options)
            build_manifest(ManifestSpec(name="mine", dataset=dataset), output, 1)
            return "subset_1"

        def fit(output: Path) -> str:
            options = FitOptions(labels=str(table), kind="clips", dataset={"probe": "none", "infer_groups": False})
            fit_manifest.build_manifest(read_labels(options), 2, output, root / "probes", 1)
            return "subset_3"

        results = []
        for build in (workflow, fit):
            try:
                column = build(root / build.__name__)
            except UserError:
                results.append(None)
                continue
            accepted = [row for row in read_table(root / build.__name__ / MANIFEST).to_pylist() if not row["reason"]]
            prefix = f"{root.as_posix()}/project/"
            results.append({row["path"].removeprefix(prefix): (sorted(row["labels"]), row[column]) for row in accepted})
    return results[0], results[1]


@pytest.mark.slow
@settings(max_examples=40, phases=[Phase.generate])
@given(
    st.lists(
        st.tuples(st.sampled_from(list(CELLS)), st.sampled_from(["", "train", "val", "test"])), min_size=4, max_size=4
    ),
    st.sampled_from(PATHS),
    st.sampled_from(["path label subset", "Video Behavior Split", "filename class subset"]),
    st.sampled_from(",;\t"),
)
def test_generated_tables_mean_what_they_say(
    cells: list[tuple[str, str]], path: str, header: str, delimiter: str
) -> None:
    cells = [("walk", ""), ("talk", "val"), *cells]
    rows = []
    expected = {}
    for file, (label, subset) in zip(FILES, cells, strict=True):
        rows.append(dict(zip(header.split(), (path.format(file), label, subset), strict=True)))
        subset = {"": "train", "val": "validation"}.get(subset, subset)
        expected[file] = ([], "unlabeled") if CELLS[label] is None else (CELLS[label], subset)
    assert read_both(rows, delimiter) == (expected, expected)


def test_negatives_and_a_partly_filled_subset_column_mean_the_same() -> None:
    cells = [("walk", ""), ("walk", ""), ("walk", ""), ("-", ""), ("talk", ""), ("walk", "validation")]
    rows = [
        {"path": file, "label": label, "subset": subset} for file, (label, subset) in zip(FILES, cells, strict=True)
    ]
    expected = {row["path"]: (CELLS[row["label"]], row["subset"] or "train") for row in rows}
    assert read_both(rows) == (expected, expected)


@pytest.mark.parametrize(
    "changes",
    [
        {"label": "annotated", "start": "0", "end": "5"},
        {"path": "clip2.mp4"},
        {"onset": "1", "offset": "2"},
        {"lead_time": "2.5"},
        {"path": FILES[0], "label": "talk", "frame": "7"},
    ],
    ids=str,
)
def test_both_refuse_a_table_that_could_be_misread(changes: dict[str, str]) -> None:
    empty = dict.fromkeys(changes, "")
    rows = [
        empty | {"path": file, "label": label} for file, label in zip(FILES, ["walk", "talk", "walk"], strict=False)
    ]
    rows[-1] |= changes
    assert read_both(rows) == (None, None)
