"""Test that all commands read the same labels as the same videos and classes, or refuse them with the same remedy."""

import os
import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pandas as pd
import pytest
import yaml
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st
from small_fit import square_frames, write_video

from flowdistill.__main__ import main
from flowdistill.cli.batch import expand_clips
from flowdistill.cli.distill import check_labels
from flowdistill.fitting.clip_scorer import ClipScorer
from flowdistill.fitting.labels.reading import Labels, read_labels
from flowdistill.runs.distill_folder import DATASET, DistillFolder
from flowdistill.runs.options import FitOptions
from flowdistill.workflow.distill_config import updated_config
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.table_paths import file_index
from pipeline_lib.manifest.build import list_videos
from pipeline_lib.manifest.steps import match_files
from pipeline_lib.utils.errors import UserError

CLASSES = ("jump", "squat", "jump squat")
SUBSETS = ("train", "train", "val", "val")
LIST_NAMES = ("{}", "k400_{}_list_videos", "{}list01")
SPELLINGS = ("relative", "absolute", "windows", "without root", "bare")
NAMESAKES = ("discarded/{label}/{name}", "videos/{label}/old/{name}", "videos/{name}", "videos/{label}/{stem}.avi")


@dataclass(frozen=True)
class Layout:
    """A way to list four videos of each class, which lie in ``videos/CLASS``.

    Attributes:
        form: ``table``, ``numbered`` as in MMAction2, or ``kinetics``.
        list_name: The name of one list per subset, or None for a single list.
        spelling: How the paths are written.
        table_folder: Where the lists are.
        suffix: The suffix of the lists.
    """

    form: str = "table"
    list_name: str | None = None
    spelling: str = "relative"
    table_folder: str = "."
    suffix: str = ".csv"

    def videos(self, root: Path) -> dict[Path, tuple[str, str]]:
        """Return the class and the subset of each file."""
        videos = {}
        for number, label in enumerate(CLASSES):
            for take, subset in enumerate(SUBSETS):
                stem = f"abcdefghi{number}{take}_000020_000021" if self.form == "kinetics" else f"{number}{take}x"
                videos[root / "videos" / label / f"{stem}.mp4"] = (label, subset if self.list_name else "train")
        return videos

    def spell(self, file: Path, root: Path) -> str:
        return {
            "relative": os.path.relpath(file, root / self.table_folder),
            "absolute": str(file),
            "windows": "D:\\study\\" + "\\".join(file.relative_to(root).parts),
            "without root": f"{file.parent.name}/{file.name}",
            "bare": file.name,
        }[self.spelling]

    def write(self, root: Path) -> list[Path]:
        """Write empty videos and their lists, and return the lists."""
        header = {"table": ["path,label"], "numbered": [], "kinetics": ["label,youtube_id,time_start,time_end,split"]}
        lists: dict[Path, list[str]] = {}
        for file, (label, subset) in self.videos(root).items():
            touch(file)
            rows = {
                "table": f"{self.spell(file, root)},{label}",
                "numbered": f"{self.spell(file, root)} {CLASSES.index(label)}",
                "kinetics": f"{label},{file.name[:11]},20,21,{subset}",
            }
            path = root / self.table_folder / ((self.list_name or "labels").format(subset) + self.suffix)
            lists.setdefault(path, list(header[self.form])).append(rows[self.form])

        for path, lines in lists.items():
            touch(path).write_text("\n".join(lines) + "\n")
        return list(lists)


@st.composite
def layouts(draw: st.DrawFn) -> Layout:
    form = draw(st.sampled_from(["table", "table", "numbered", "kinetics"]))
    # A class number does not say which folder a bare name is in.
    spelling = draw(st.sampled_from(SPELLINGS[:-1] if form == "numbered" else SPELLINGS))
    is_searched = form == "kinetics" or spelling not in ("relative", "absolute")
    folder = draw(st.sampled_from(["."] if is_searched else [".", "lists"]))
    list_name = draw(st.sampled_from([None, *LIST_NAMES]))
    return Layout(form, list_name, spelling, folder, draw(st.sampled_from([".csv", ".txt"])))


def touch(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def as_labels(videos) -> dict[Path, tuple[str, str]]:
    return {Path(video.path): (*video.labels, video.subsets[0]) for video in videos if video.path}


def fit_labels(paths: Sequence[Path]) -> Labels:
    return read_labels(FitOptions(labels=str(paths[0]), more_labels=list(map(str, paths[1:])), kind="clips"))


def read_as_evaluate(lists: list[Path]) -> dict[Path, tuple[str, str]]:
    options = FitOptions(labels=str(lists[0]), more_labels=list(map(str, lists[1:])))
    return as_labels(ClipScorer.read_labels(options).videos)


def read_as_fit(lists: list[Path]) -> dict[Path, tuple[str, str]]:
    return as_labels(fit_labels(lists).videos)


def read_as_distill(lists: list[Path]) -> dict[Path, tuple[str, str]]:
    config = yaml.safe_load(updated_config(DistillFolder(lists[0].parent / "d3d"), lists, None))
    dataset = DatasetConfig(**config["datasets"][DATASET], validation_fraction=0.0)
    check_labels(dataset)
    return as_labels(match_files(list_videos(DATASET, dataset)[1], file_index(dataset), dataset))


def read_as_predict(lists: list[Path]) -> set[Path]:
    """Return the existing files that `predict` and `features` would read. They report all others as missing."""
    paths = (Path(os.path.normpath(clip)) for clip in expand_clips(map(str, lists)))
    return set(filter(Path.exists, paths))


def expected_labels(layout: Layout, root: Path) -> dict[Path, tuple[str, str]]:
    videos = layout.videos(root)
    return {file: (label, subset.replace("val", "validation")) for file, (label, subset) in videos.items()}


@settings(max_examples=40, deadline=None, phases=[Phase.generate])
@given(layouts())
def test_all_commands_read_the_listed_videos_and_labels(layout: Layout) -> None:
    with tempfile.TemporaryDirectory() as name:
        root = Path(name).resolve() / "project"
        lists = layout.write(root)
        expected = expected_labels(layout, root)
        assert read_as_fit(lists) == read_as_distill(lists) == read_as_evaluate(lists) == expected
        assert read_as_predict(lists) == expected.keys()


@settings(max_examples=60, deadline=None, phases=[Phase.generate])
@given(layouts(), st.integers(0, 11), st.sampled_from([None, *NAMESAKES, "{name}"]))
def test_no_command_takes_a_namesake_for_a_missing_video(layout: Layout, row: int, namesake: str | None) -> None:
    # A file that lies exactly where its row says is the video itself.
    assume((layout.spelling, namesake) != ("bare", "{name}"))
    with tempfile.TemporaryDirectory() as name:
        root = Path(name).resolve() / "project"
        lists = layout.write(root)
        expected = expected_labels(layout, root)
        lost = list(expected)[row]
        label, _ = expected.pop(lost)
        lost.unlink()

        if layout.form == "kinetics":
            # No copy of Kinetics is complete, so the data checks only warn.
            assert read_as_fit(lists) == read_as_distill(lists) == read_as_evaluate(lists) == expected
            assert read_as_predict(lists) == expected.keys()
            return

        if namesake:
            touch(root / namesake.format(label=label, name=lost.name, stem=lost.stem))
        errors = []
        for read in (read_as_fit, read_as_evaluate, read_as_distill):
            with pytest.raises(UserError, match=lost.name) as error:
                read(lists)
            errors.append(str(error.value))
        assert len(set(errors)) == 1
        assert not any(file.name in errors[0] for file in expected)
        assert read_as_predict(lists) == expected.keys()


def test_a_bare_name_may_be_in_the_folder_of_its_former_class(tmp_path: Path) -> None:
    (table,) = Layout(spelling="bare").write(tmp_path)
    table.write_text(table.read_text().replace("00x.mp4,jump", "00x.mp4,squat"))
    assert read_as_fit([table])[tmp_path / "videos/jump/00x.mp4"] == ("squat", "train")


@pytest.mark.parametrize(
    "lines",
    [
        ["take,label", "videos/jump/00x.mp4,jump"],
        ["path,label,onset,offset", "videos/jump/00x.mp4,jump,0,1"],
        ["path,label,frame", "videos/jump/00x.mp4,jump,0", "videos/jump/00x.mp4,squat,1"],
        ["path,label,start,end", "videos/jump/00x.mp4,jump,2,1"],
        ["path,label", ",jump"],
        ["path,label", "twice.mp4,jump"],
        ["label,youtube_id,time_start,time_end", "jump,abcdefghijk,soon,21"],
    ],
    ids=lambda lines: lines[-1],
)
def test_all_commands_refuse_a_faulty_table_with_the_same_message(lines: list[str], tmp_path: Path) -> None:
    (table,) = Layout().write(tmp_path)
    table.write_text("\n".join(lines))
    for day in ("monday", "tuesday"):
        touch(tmp_path / day / "twice.mp4")

    errors = set()
    for read in (read_as_fit, read_as_evaluate, read_as_distill, read_as_predict):
        with pytest.raises(UserError) as error:
            read([table])
        # `distill` adds a line that translates the options of `fit` into its keys.
        errors.add(str(error.value).splitlines()[0])
    assert len(errors) == 1


@pytest.mark.parametrize("names", [("a.csv", "b.csv"), ("train.csv", "training.csv"), ("train.csv", "x/val.csv")])
def test_several_lists_must_say_which_subset_they_are(names: tuple[str, str], tmp_path: Path) -> None:
    (table,) = Layout().write(tmp_path)
    lists = [Path(shutil.copy(table, touch(tmp_path / name))) for name in names]
    for read in (read_as_fit, read_as_evaluate, read_as_distill):
        with pytest.raises(UserError, match="one list per subset"):
            read(lists)


@pytest.mark.parametrize("form", ["table", "numbered"])
@pytest.mark.parametrize("suffix", [".csv", ".txt"])
@pytest.mark.parametrize("list_name", LIST_NAMES)
def test_unused_lists_of_a_split_are_named(form: str, suffix: str, list_name: str, tmp_path: Path) -> None:
    train, validation = Layout(form, list_name, "relative", "videos", suffix).write(tmp_path)

    def warnings(*labels: Path) -> str:
        return " ".join(fit_labels(labels).listing.notes.messages())

    assert str(train) in warnings(train.parent) and str(validation) in warnings(train.parent)
    assert str(validation) in warnings(train) and str(train) not in warnings(train)
    assert str(tmp_path) not in warnings(train, validation)


@pytest.mark.slow
@pytest.mark.parametrize("layout", [Layout("numbered", "{}", "relative", "lists", ".txt"), Layout("kinetics", "{}")])
def test_the_real_commands_agree(layout: Layout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    train, validation = map(str, layout.write(tmp_path))
    expected = expected_labels(layout, tmp_path)
    for seed, file in enumerate(expected):
        write_video(file, square_frames("fall", seed))
    held_out = {file: label for file, (label, subset) in expected.items() if subset == "validation"}

    def videos(table: pd.DataFrame, start: str = ".") -> list[Path]:
        return [Path(start, video).resolve() for video in table["video"]]

    assert main(["fit", train, validation, "-o", "run", "--backbone", "none", "--cores", "1"]) == 0
    table = pd.read_csv("run/held_out.csv")
    assert dict(zip(videos(table, "run"), table["label"], strict=True)) == held_out

    for command in ("predict", "features"):
        assert main([command, "run", validation, "-o", f"{command}.csv"]) == 0
        assert set(videos(pd.read_csv(f"{command}.csv"))) == held_out.keys()

    for number, lists in enumerate([[train, validation], [validation]]):
        assert main(["evaluate", "run", *lists, "-o", f"scores{number}"]) == 0
        table = pd.read_csv(f"scores{number}/evaluation.csv")
        assert dict(zip(videos(table, f"scores{number}"), table["label"], strict=True)) == held_out

    assert main(["distill", train, validation, "-o", "d3d", "--cores", "1", "--until", "manifest"]) == 0
    rows = pd.read_parquet("d3d/output/manifests/mine/manifest.parquet").itertuples()
    assert {Path(row.path).resolve(): (*row.labels, row.subset_1) for row in rows} == expected
