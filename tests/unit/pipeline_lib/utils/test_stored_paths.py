"""Where the stored paths of a run lead after the run or its project has been moved or copied."""

import shutil
from pathlib import Path

import pytest

from pipeline_lib.utils.paths import AmbiguousMoveError, base_folder, resolver

LABELS, VIDEO, OUTSIDE = "../labels.csv", "../videos/a.mp4", "../../disk/b.mp4"
STORED = [LABELS, VIDEO, OUTSIDE, "./notes.csv"]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("study/run", "study/videos", "study/old", "disk", "other"):
        Path(folder).mkdir(parents=True)
    for path in STORED:
        Path("study/run", path).touch()


def located(folder: str, stored: list[str]) -> list[str]:
    run, former = Path(folder).absolute(), Path("study/run").absolute()
    resolve = resolver(run, former, base_folder(run, former, stored))
    return [Path(resolve(path)).relative_to(Path.cwd()).as_posix() for path in stored]


@pytest.mark.parametrize("run", ["study/renamed", "study/old/run", "other/run", "run"])
def test_a_run_that_moves_alone_keeps_its_files(run: str) -> None:
    shutil.move("study/run", run)
    assert located(run, STORED) == ["study/labels.csv", "study/videos/a.mp4", "disk/b.mp4", f"{run}/notes.csv"]
    assert located(run, [".."]) == ["study"]


@pytest.mark.parametrize("run", ["study/old/run", "other/first_try"])
def test_a_run_that_made_way_for_a_new_one_keeps_its_files(run: str) -> None:
    shutil.copytree("study/run", run)
    assert located(run, [LABELS, ".."]) == ["study/labels.csv", "study"]


@pytest.mark.parametrize("copy", ["copy", "other/study"])
@pytest.mark.parametrize("others", [[], [".."], [VIDEO], [OUTSIDE]])
def test_a_copy_does_not_read_a_file_that_it_lacks_from_the_original(copy: str, others: list[str]) -> None:
    shutil.copytree("study", copy)
    Path(copy, "labels.csv").unlink()
    assert located(f"{copy}/run", [LABELS, *others])[0] == f"{copy}/labels.csv"


def test_a_project_that_moves_to_another_depth_keeps_the_files_outside_it() -> None:
    shutil.move("study", "other/study")
    assert located("other/study/run", [LABELS, OUTSIDE]) == ["other/study/labels.csv", "disk/b.mp4"]


def test_a_run_that_moves_next_to_a_namesake_does_not_guess() -> None:
    shutil.move("study/run", "other/run")
    Path("other/labels.csv").touch()
    with pytest.raises(AmbiguousMoveError, match=r"study/labels\.csv.*other/labels\.csv"):
        located("other/run", STORED)


def test_a_link_to_the_same_file_is_no_namesake() -> None:
    shutil.move("study/run", "other/run")
    Path("other/videos").symlink_to("../study/videos")
    assert located("other/run", [LABELS, VIDEO]) == ["study/labels.csv", "study/videos/a.mp4"]
