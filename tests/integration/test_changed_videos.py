"""Test that labels follow identical content, and that any other replacement waits for the user's decision."""

import json
import shutil
from pathlib import Path

import pandas as pd
import pytest
from study_files import code, coded_bouts, refit, write_labels, write_recording

from flowdistill import UserError, load_results
from flowdistill.__main__ import main
from flowdistill.study.review.session import Session

BOUTS = {"a": [("walk", 1, 3)], "b": [("walk", 5, 7)]}
SHEET = "file,subject\nvideos/a.mp4,s1\nvideos/b.mp4,s2\n"
SOURCES = [
    "page",
    "events.csv",
    *(pytest.param(name, marks=pytest.mark.slow) for name in ("page without a sheet", "study.boris", "export.csv")),
]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(BOUTS):
        write_recording(f"videos/{name}.mp4", seed)


def start(source: str, **options: object) -> None:
    """Create a run whose labels come from the page or from a file."""
    if source != "page without a sheet":
        Path("sheet.csv").write_text(SHEET)
        options["sheet"] = "sheet.csv"
    if source in ("events.csv", "study.boris"):
        refit(write_labels(Path(source), {f"videos/{name}.mp4": BOUTS[name] for name in BOUTS}), **options)
        return
    refit("videos", kind="recordings", **options)
    session = Session(Path("run"), "Ann")
    for name, bouts in BOUTS.items():
        code(session, f"{name}.mp4", bouts)
    if source == "export.csv":
        Path(source).write_bytes(session.merged_labels())
        shutil.rmtree("run/codings")
        refit(more_labels=[source])


def user_files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().glob("*.*")}


@pytest.mark.parametrize("source", SOURCES)
def test_a_video_is_followed_through_several_moves(source: str) -> None:
    start(source)
    before = user_files()
    Path("videos/a.mp4").rename("videos/x.mp4")
    assert coded_bouts("run") == {"x": BOUTS["a"], "b": BOUTS["b"]}
    refit()
    Path("videos/x.mp4").rename("videos/y.mp4")
    Path("videos").rename("disk")
    refit(videos="disk")
    refit()
    assert coded_bouts("run") == {"y": BOUTS["a"], "b": BOUTS["b"]}
    assert user_files() == before


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("name", ["a.mp4", pytest.param("a.mov", marks=pytest.mark.slow), "a.small.mov"])
def test_a_replacement_stops_only_the_fit_until_it_is_accepted(source: str, name: str) -> None:
    start(source)
    before = user_files()
    write_recording(f"videos/{name}", 0, width=96)
    if name == "a.small.mov":
        refit()
    if name != "a.mp4":
        Path("videos/a.mp4").unlink()

    with pytest.raises(UserError, match=r"(?s)a\.mp4.*12.00 s, 48x32, 4 fps.*12.00 s, 96x64, 4 fps"):
        refit()
    assert main(["review", "run", "-o", "run/labels.csv"]) == 0
    assert sorted(pd.read_csv("run/labels.csv").query("label == 'walk'")["start"]) == [1, 5]
    latencies = list(load_results("run").table()["latency_seconds"].dropna())
    assert latencies == ([5] if name == "a.mp4" else [1, 5])

    refit(accept=["all"])
    refit()
    assert coded_bouts("run") == {Path(name).stem: BOUTS["a"], "b": BOUTS["b"]}
    assert user_files() == before


def test_each_video_can_be_decided_separately_and_no_coding_is_lost() -> None:
    start("page")
    with pytest.raises(UserError, match=r"a\.mp4"):
        refit(archive=["a.mp4"])
    Path("videos/a.mp4").unlink()
    write_recording("videos/unrelated.mp4", 0, seconds=2)
    write_recording("videos/b.mp4", 7)

    with pytest.raises(UserError, match="missing"):
        refit(archive=["b.mp4"])
    with pytest.raises(UserError, match="missing"):
        refit(accept=["all"])
    refit(accept=["a.mp4=unrelated.mp4"])

    assert coded_bouts("run") == {"unrelated": [("walk", 1, 2)], "b": []}
    marks = [json.loads(path.read_text())["marks"][0] for path in Path("run/codings/history").glob("*.json")]
    assert sorted(marks) == [["bout", "walk", 1, 3], ["bout", "walk", 5, 7]]


def test_archiving_does_not_pass_the_rows_of_a_label_file_to_the_new_video() -> None:
    start("events.csv")
    write_recording("videos/b.mp4", 7)
    with pytest.raises(UserError, match=r"b\.mp4"):
        refit(archive=["all"])
    write_labels(Path("events.csv"), {"videos/a.mp4": BOUTS["a"]})
    refit()
    assert coded_bouts("run") == BOUTS | {"b": []}


@pytest.mark.parametrize("source", SOURCES)
def test_regions_have_to_be_given_again_for_another_size(source: str) -> None:
    for seed, name in enumerate(BOUTS):
        write_recording(f"videos/{name}.mp4", seed, width=96)
    start(source, regions=["right=48,0,48,64"])
    shutil.copytree("videos", "backup")
    for seed, name in enumerate(BOUTS):
        write_recording(f"videos/{name}.mp4", seed)
    assert coded_bouts("run") == BOUTS

    for regions in (None, ["right=48,0,48,64"]):
        with pytest.raises(UserError, match="region"):
            refit(accept=["all"], regions=regions)
    refit(accept=["all"], regions=["right=24,0,24,32"])
    assert coded_bouts("run") == BOUTS


def test_the_boxes_for_one_resized_video_do_not_displace_those_of_the_others() -> None:
    start("page", regions=["left=0,0,24,32"])
    write_recording("videos/a.mp4", 0, width=96)
    with pytest.raises(UserError, match=r"b\.mp4.*CSV"):
        refit(accept=["all"], regions=["left=0,0,48,32"])

    Path("boxes.csv").write_text("path,region,left,top,width,height\na.mp4,left,0,0,48,64\nb.mp4,left,0,0,24,32\n")
    refit(accept=["all"], regions=["boxes.csv"])
    assert coded_bouts("run") == BOUTS


def test_codings_stay_with_their_content_when_names_are_swapped() -> None:
    start("page")
    write_recording("videos/a.mp4", 1)
    write_recording("videos/b.mp4", 0)
    with pytest.raises(UserError, match=r"a\.mp4"):
        refit()
    refit(accept=["all"])
    assert coded_bouts("run") == {"a": BOUTS["b"], "b": BOUTS["a"]}


def test_a_new_video_does_not_inherit_the_labels_of_a_former_name() -> None:
    start("events.csv")
    Path("videos/a.mp4").rename("videos/x.mp4")
    refit()
    write_recording("videos/a.mp4", 7)
    with pytest.raises(UserError, match=r"a\.mp4"):
        refit()


def test_joined_files_keep_their_order_and_their_coding_under_new_names() -> None:
    Path("sheet.csv").write_text("file,subject\nvideos,s1\n")
    refit("videos", sheet="sheet.csv")
    code(Session(Path("run")), "", [("walk", 11, 14)], done=(0, 24))
    Path("videos/a.mp4").rename("videos/z.mp4")
    Path("videos/b.mp4").unlink()
    write_recording("videos/b_small.mov", 1, quality=5)
    refit(accept=["all"])
    assert coded_bouts("run") == {"z": [("walk", 11, 14)]}


def test_a_video_that_was_coded_before_any_fit_saw_it_is_protected_too() -> None:
    refit("videos", kind="recordings")
    write_recording("videos/c.mp4", 2)
    code(Session(Path("run")), "c.mp4", BOUTS["a"])
    write_recording("videos/c.mp4", 2, quality=5)
    with pytest.raises(UserError, match=r"c\.mp4"):
        refit()
    refit(accept=["c.mp4"])
    assert coded_bouts("run")["c"] == BOUTS["a"]


def test_a_damaged_file_cannot_take_over_a_coding() -> None:
    start("page without a sheet")
    Path("videos/a.mp4").write_text("An interrupted conversion")
    for accept in ([], ["all"]):
        with pytest.raises(UserError, match=r"a\.mp4"):
            refit(accept=accept)
    write_recording("videos/a.mp4", 0)
    refit()
    assert coded_bouts("run") == BOUTS


def test_a_copy_of_the_project_does_not_look_for_its_videos_in_the_original(monkeypatch: pytest.MonkeyPatch) -> None:
    start("page")
    monkeypatch.chdir(shutil.copytree(".", "copy"))
    Path("videos/a.mp4").rename("videos/x.mp4")
    refit()
    assert coded_bouts("run") == {"x": BOUTS["a"], "b": BOUTS["b"]}


def test_a_table_that_is_named_after_a_converted_video_is_not_dropped() -> None:
    for name in BOUTS:
        Path(f"videos/{name}.csv").write_text("label,start,end\nwalk,1,3\n")
    refit("videos")
    Path("videos/a.mp4").unlink()
    write_recording("videos/a_small.mp4", 0, quality=5)
    with pytest.raises(UserError, match="a_small"):
        refit()
    refit(accept=["all"])
    assert coded_bouts("run")["a_small"] == BOUTS["a"]


@pytest.mark.parametrize("name", ["a.mp4", pytest.param("a.mov", marks=pytest.mark.slow)])
def test_a_clip_that_a_table_labels_is_protected_too(name: str) -> None:
    write_recording("videos/c.mp4", 2)
    Path("clips.csv").write_text("path,label\nvideos/a.mp4,x\nvideos/b.mp4,y\nvideos/c.mp4,\n")
    refit("clips.csv")
    Path("videos/a.mp4").unlink()
    write_recording(f"videos/{name}", 7, width=96)
    write_recording("videos/c.mp4", 8)

    with pytest.raises(UserError, match=r"(?s)a\.mp4.*48x32.*96x64"):
        refit()
    refit(accept=["a.mp4"])
    assert len(refit().footage) == 3
