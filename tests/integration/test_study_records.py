"""Test merging, relinking and the equivalence of all label sources through the command line."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from pympi.Elan import Eaf
from safetensors.numpy import load_file
from small_fit import square_frames, write_clips, write_video
from study_files import code, coded_bouts, scan_dataset, write_labels, write_recording

from flowdistill import StudyResults, UserError, fit, load_results, read_observations
from flowdistill.__main__ import main
from flowdistill.api.runs import open_run
from flowdistill.labels.file_order import natural_order, order_doubt
from flowdistill.labels.listing import listed_recordings
from flowdistill.study.label_files.rewrite import rewrite_paths
from flowdistill.study.measures.rater_comparison import compare_raters, pair_coders
from flowdistill.study.review.session import Session
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table

pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")

BOUTS = {"videos/a.mp4": [("walk", 1, 3)], "videos/b.mp4": [("walk", 5, 7)], "videos/c.mp4": None}
REGIONS_HEADER = "region,left,top,width,height\n"
EXPECTED = {"a": [("walk", 1, 3)], "b": [("walk", 5, 7)], "c": []}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for seed, path in enumerate(BOUTS):
        write_recording(path, seed)


def check(labels: str | Path | pd.DataFrame = "run", **options: object) -> None:
    fit(labels, "run", dry_run=True, cores=1, **options)


def run(command: str) -> int:
    return main(command.split())


def test_the_subjects_of_a_boris_project_become_groups_and_are_compared_with_the_sheet() -> None:
    project = write_labels(Path("study.boris"), BOUTS, dict.fromkeys(BOUTS, "alpha"))
    for columns, subject in [({}, "alpha"), ({"group": "subject"}, "alpha"), ({"subject": ""}, "")]:
        recordings = scan_dataset(project, columns=columns).recordings
        assert [(one.observation.subject, one.group) for one in recordings] == [(subject, subject)] * 2 + [("", "")]

    Path("sheet.csv").write_text("file,subject\nvideos/a.mp4,beta\n")
    scan = scan_dataset(project, sheet=Path("sheet.csv"))
    assert [one.group for one in scan.recordings] == ["beta", "alpha", ""]
    assert any("beta" in message and "alpha" in message for message in scan.notes.messages())


@pytest.mark.parametrize("source", ["events.csv", "sheet.csv"])
def test_a_video_that_only_shares_the_name_of_a_foreign_path_has_to_be_confirmed(source: str) -> None:
    Path("events.csv").write_text("path,label,start,end\nC:/videos/a.mp4,walk,1,3\n")
    Path("sheet.csv").write_text("file,subject\nC:/videos/a.mp4,rat1\n")
    assert scan_dataset(Path("events.csv"), sheet=Path("sheet.csv")).recordings

    Path(source).write_text(Path(source).read_text().replace("videos", "monday"))
    with pytest.raises(UserError, match=f"{source}:2.*--videos"):
        scan_dataset(Path("events.csv"), sheet=Path("sheet.csv"))
    folder = Path("videos").absolute().as_posix()
    [recording] = scan_dataset(Path("events.csv"), sheet=Path("sheet.csv"), videos=folder).recordings
    assert (recording.subject, len(recording.events)) == ("rat1", 1)


def test_a_boris_project_is_refused_if_a_video_has_a_different_length() -> None:
    write_recording("videos/b.mp4", 1, seconds=9)
    with pytest.raises(UserError, match=r"12 s.*b\.mp4"):
        scan_dataset(write_labels(Path("study.boris"), BOUTS))


@pytest.mark.parametrize(
    ("names", "is_doubtful"),
    [
        ("part2 part10", False),
        ("video video_1 video_2", False),
        ("GH010007 GH020007", False),
        ("GOPR0007 GP010007", False),
        ("cam1_20241231_235500 cam1_20250101_000000", False),
        ("2024-01-31_09-59-30 2024-02-01_08-00-00", False),
        ("09-59-30 10-04-10", False),
        ("1_0900 2_0930", False),
        ("GH010007 GH020007 GH010008", True),
        ("part1_rec7 part2_rec7 part1_rec8", True),
        ("31-01-2024 01-02-2024", True),
        ("MVI_9998 MVI_9999 MVI_0001", True),
        ("235500 000000 000500", True),
        ("start middle end", True),
        ("11am 1pm", True),
    ],
)
def test_names_that_do_not_determine_the_order_are_flagged_as_ambiguous(names: str, is_doubtful: bool) -> None:
    files = [f"{name}.mp4" for name in names.split()]
    ordered = sorted(files, key=natural_order)
    assert bool(order_doubt(ordered)) == is_doubtful == (ordered != files)


def test_an_ambiguous_order_is_refused_until_the_sheet_states_it() -> None:
    files = [f"session/{name}.MP4" for name in ("GH010007", "GH020007", "GH010008")]
    for seed, file in enumerate(files):
        write_recording(file, seed)
    Path("sheet.csv").write_text("file\nsession\n")
    with pytest.raises(UserError, match="order"):
        read_observations("sheet.csv")
    Path("sheet.csv").write_text(f"file\n{'|'.join(files)}\n")
    assert read_observations("sheet.csv")[0].files == tuple(Path(file).absolute().as_posix() for file in files)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", 'Video;subject;label\r\nOLD;rat.mp4;"a;b"\r\n'),
        ("a.tsv", "Observation id\tSource\nrat\tplayer #1:x.mp4;OLD|player #2:y.mp4\n"),
        ("a.txt", "OLD 3\nother.mp4 1\n"),
        ("a.boris", '{"observations": {"rat.mp4": {"events": [], "file": ["OLD"], "length": {"OLD": 1.5}}}}'),
        ("a.eaf", '<MEDIA_DESCRIPTOR RELATIVE_MEDIA_URL="OLD"/><VALUE>rat.mp4</VALUE>'),
    ],
)
def test_only_the_paths_in_a_label_file_are_rewritten(name: str, text: str) -> None:
    Path(name).write_bytes(text.replace("OLD", "rat.mp4").encode())
    content = rewrite_paths(Path(name), lambda path: path.replace("rat", "new/mouse"), {})
    assert content.decode() == text.replace("OLD", "new/mouse.mp4")


@pytest.mark.slow
def test_paths_are_taken_literally_after_names_were_swapped() -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    Path("videos").rename("archive")
    write_recording("archive/a.mp4", 1)
    write_recording("archive/b.mp4", 0)
    write_labels(Path("events.csv"), {"videos/a.mp4": BOUTS["videos/b.mp4"], "videos/b.mp4": BOUTS["videos/a.mp4"]})

    assert run("relink run archive --yes") == 2
    assert run("relink run archive --yes --match a.mp4=a.mp4 --match b.mp4=b.mp4") == 0
    assert coded_bouts("run") == {"a": EXPECTED["b"], "b": EXPECTED["a"]}


@pytest.mark.slow
@pytest.mark.parametrize("is_coded_on_page", [False, True])
def test_a_change_of_length_is_an_error_until_it_is_accepted(is_coded_on_page: bool, capsys) -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    name = "c" if is_coded_on_page else "b"
    code(Session(Path("run"), "Ann"), "c.mp4", [("walk", 2, 4)])
    write_recording(f"videos/{name}.mp4", "abc".index(name), seconds=9)

    assert run("fit run --dry-run") == run("relink run --yes") == 2
    assert capsys.readouterr().err.count("9.00 s") == 2
    assert run(f"relink run --yes --accept-length {name}.mp4") == run("fit run --dry-run") == 0
    assert coded_bouts("run") == EXPECTED | {"c": [("walk", 2, 4)]}


@pytest.mark.slow
def test_regions_joined_files_and_codings_follow_smaller_copies_with_new_names() -> None:
    Path("sheet.csv").write_text("file,region,subject\nvideos,left,rat1\n")
    Path("events.csv").write_text("path,label,start,end\nvideos,walk,13,15\n")
    check("events.csv", sheet="sheet.csv", regions="left=0,0,24,32")
    code(Session(Path("run")), "left", [("walk", 23, 26)], done=None)

    for seed, name in enumerate("abc"):
        write_recording(f"large/{name}_new.mov", seed, width=96)
    shutil.rmtree("videos")
    assert run("relink run large --yes") == run("fit run --dry-run") == 0

    [recording] = listed_recordings(open_run("run").manifest).values()
    assert [event[:3] for event in recording.events] == [("walk", 13, 15), ("walk", 23, 26)]
    assert recording.region.box == (0, 0, 48, 64)


@pytest.mark.slow
def test_the_labels_of_clips_follow_converted_copies_and_a_conflict_with_a_dataframe_can_be_resolved() -> None:
    write_clips(Path("clips"), range(3))
    table = pd.DataFrame({"path": sorted(Path("clips").glob("*/*")), "label": [*"aaabbb"]})
    fit(table, "run", backbone="none", cores=1)
    session = Session(Path("run"))
    [first] = [handle for handle, video in session.labels.videos.items() if "fall00" in video.name]
    session.save([{"action": "label", "video": first, "label": "b"}])

    table.loc[0, "label"] = "c"
    with pytest.raises(UserError, match="resolve"):
        fit(table, "run", cores=1)
    assert run("resolve run --page 1") == 0

    write_video(table["path"][0], square_frames("fall", 0, color=(220, 230, 230)))
    assert run("fit run --cores 1") == 2
    assert run("relink run --yes") == run("fit run --cores 1") == 0
    assert list(Session(Path("run")).results()["label"]) == [*"baabbb"]

    fit("videos", "other", kind="recordings", dry_run=True, cores=1)
    assert run("merge other run") == 2


@pytest.mark.slow
def test_a_merge_imports_classes_and_subjects_and_waits_for_conflicts_to_be_resolved(capsys) -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    ann, ben = Session(Path("run")), Session(shutil.copytree(Path("run"), Path("ben")))
    ann.save([{"action": "rename", "label": "walk", "name": "amble"}])
    code(ann, "a.mp4", [("amble", 5, 6)], done=None)
    code(ben, "a.mp4", [("walk", 5.5, 7)], done=None)
    code(ben, "c.mp4", [("walk", 1, 2), ("rear", 3, 4)])
    ben.set_subject(next(iter(ben.labels.videos.values())), "rat1")

    before = coded_bouts("run")
    assert run("merge run ben") == 2
    assert "5.5" in capsys.readouterr().err
    assert coded_bouts("run") == before and not Path("run/sheet.csv").exists()

    assert run("merge run ben --theirs 1") == run("merge ben run") == 0
    expected = {
        "a": [("amble", 1, 3), ("amble", 5.5, 7)],
        "b": [("amble", 5, 7)],
        "c": [("amble", 1, 2), ("rear", 3, 4)],
    }
    assert coded_bouts("run") == coded_bouts("ben") == expected
    assert load_results("run").table()["subject"][0] == "rat1"
    [discarded] = Path("run/codings/history").glob("*.json")
    assert ["bout", "amble", 5, 6] in json.loads(discarded.read_text())["marks"]


@pytest.mark.slow
def test_a_csv_a_boris_project_and_the_page_give_the_same_folds_model_and_results() -> None:
    shutil.rmtree("videos")
    bouts = {}
    for seed in range(5):
        labels = ["rise" if (index + seed) % 3 == 0 else "fall" for index in range(9)]
        write_video(Path(f"videos/{seed}x.mp4"), np.concatenate([square_frames(label, seed) for label in labels]))
        starts = [index for index, label in enumerate(labels) if label == "rise"]
        bouts[f"videos/{seed}x.mp4"] = [
            ("rise", round(0.8 * index, 1), round(0.8 * index + 0.8, 1)) for index in starts
        ]
    subjects = dict(zip(bouts, ["ann", "ann", "bea", "cy", "di"], strict=True))
    sheet = pd.DataFrame({"file": list(bouts), "subset": ["train"] * 4 + ["test"]})
    sheet.to_csv("sheet.csv", index=False)
    sheet.assign(subject=subjects.values()).to_csv("page_sheet.csv", index=False)

    fit("videos", "page", sheet="page_sheet.csv", kind="recordings", dry_run=True, cores=1)
    session = Session(Path("page"))
    for path in bouts:
        code(session, Path(path).name, bouts[path], done=(0, 7.2))
    results = [fit("page", cores=1)]
    for name in ("events.csv", "study.boris"):
        shutil.copytree("page/cache/features", f"{name}.run/cache/features")
        results.append(
            fit(
                write_labels(Path(name), bouts, subjects, dict.fromkeys(bouts, 7.2)),
                f"{name}.run",
                sheet="sheet.csv",
                cores=1,
            )
        )

    def outcome(run: Path) -> dict[str, object]:
        manifest = read_table(open_run(run).manifest / MANIFEST).to_pandas()
        return {
            "folds": manifest.filter(regex="^(path|group|subset_)").to_dict(),
            "model": load_file(run / "model.safetensors"),
            "results": load_results(run).table(by_subject=True).astype(str).to_dict(),
            "agreement": load_results(run).agreement().astype(str).to_dict(),
        }

    assert open_run("page").window == 1
    assert list(outcome(results[0].run)["folds"]["subset_4"].values()) == ["train"] * 4 + ["validation"]
    for result in results[1:]:
        np.testing.assert_equal(outcome(result.run), outcome(results[0].run))


def copy_project(name: str) -> Path:
    """Copy the videos, labels and run to a second laptop, and return its run."""
    shutil.copytree(".", name, ignore=shutil.ignore_patterns(name))
    return Path(name, "run").absolute()


@pytest.mark.slow
def test_a_replaced_video_is_discarded_although_a_backup_of_it_exists() -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    code(Session(Path("run")), "c.mp4", [("walk", 2, 4)])
    assert run("relink run --yes --discard c.mp4") == 2

    shutil.copy("videos/c.mp4", "backup.mp4")
    write_recording("videos/c.mp4", 7)
    assert run("relink run --yes --discard c.mp4") == run("fit run --dry-run --cores 1") == 0
    assert coded_bouts("run") == EXPECTED


@pytest.mark.slow
def test_relinking_does_not_give_the_labels_of_a_new_video_to_its_namesake() -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    write_recording("later/a.mp4", 7)
    write_recording("archive/latest/a.mp4", 8)
    write_labels(Path("events.csv"), BOUTS | {"later/a.mp4": [("walk", 8, 9)], "latest/a.mp4": [("walk", 10, 11)]})
    Path("videos").rename("archive/videos")

    assert run("relink run archive --yes") == 0
    paths = ["archive/videos/a.mp4", "archive/videos/b.mp4", "archive/videos/c.mp4", "later/a.mp4", "latest/a.mp4"]
    assert list(pd.read_csv("events.csv")["path"]) == paths


@pytest.mark.slow
def test_a_shortened_video_keeps_its_cut_bouts_in_the_history_and_conflicts_in_a_merge() -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    ben = copy_project("ben")
    code(Session(Path("run"), "Ann"), "c.mp4", [("walk", 10, 11)], done=None)
    code(Session(ben, "Ben"), "c.mp4", [("walk", 2, 4)])

    write_recording("videos/c.mp4", 2, seconds=9)
    assert run("relink run --yes --accept-length c.mp4") == 0
    [archived] = Path("run/codings/history").glob("*.json")
    assert ["bout", "walk", 10, 11] in json.loads(archived.read_text())["marks"]

    assert run("merge run ben/run") == 2
    assert run("merge run ben/run --theirs 1") == run("merge run ben/run") == 0
    assert coded_bouts("run")["c"] == [("walk", 2, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("relinked", ["run", "ben/run"])
def test_subjects_and_regions_are_merged_across_copies_with_other_names_and_sizes(relinked: str) -> None:
    check("videos", kind="recordings")
    ben = copy_project("ben")
    folder = Path(relinked).parent / "large"
    for seed, name in enumerate("abc"):
        write_recording(folder / f"{name}_new.mp4", seed, width=96)
    assert run(f"relink {relinked} {folder} --yes") == 0

    session = Session(ben)
    our_side, their_side = (48, 24) if relinked == "run" else (24, 48)
    session.set_regions(next(iter(session.labels.videos.values())), {"left": (0, 0, their_side, their_side)}, False)
    session.set_subject(next(iter(session.labels.videos.values())), "rat1")
    code(session, "left", [("walk", 2, 4)])

    assert run("merge run ben/run") == run("merge run ben/run") == 0
    first, *others = Session(Path("run")).codings.recordings()
    assert (first.subject, first.region.box, len(others)) == ("rat1", (0, 0, our_side, our_side), 2)
    assert [event[:3] for event in first.events] == [("walk", 2, 4)]


@pytest.mark.slow
def test_a_merge_does_not_apply_the_row_of_joined_files_to_one_of_them_and_reports_an_absent_sheet(capsys) -> None:
    Path("sheet.csv").write_text("file,start\nvideos/a.mp4,\nvideos/b.mp4,\n")
    check("videos", kind="recordings", sheet="sheet.csv")
    copy_project("ben")
    Path("ben/sheet.csv").write_text("file,start\nvideos/a.mp4|videos/b.mp4,5\n")
    assert run("merge run ben/run") == 2
    assert "5" not in Path("sheet.csv").read_text()

    Path("ben/run").rename("run_from_ben")
    capsys.readouterr()
    assert run("merge run run_from_ben") == 0
    assert "sheet.csv" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "template"),
    [("sheet.csv", "file,subject\n../videos/a.mp4,rat{}\n"), ("regions.csv", f"{REGIONS_HEADER}left,0,0,2{{}},32\n")],
)
def test_a_corrected_row_is_no_conflict_and_a_choice_holds_in_later_merges(name: str, template: str) -> None:
    check("videos", kind="recordings")
    Path("run", name).write_text(template.format(0))
    Session(Path("run"))
    shutil.copytree("run", "ben")

    def correct(**values: int) -> None:
        for copy, value in values.items():
            Path(copy, name).write_text(template.format(value))

    def merge_both_ways(expected: int) -> None:
        assert run("merge run ben") == run("merge ben run") == run("merge run ben") == 0
        for copy in ("run", "ben"):
            [recording, *_] = Session(Path(copy)).codings.recordings()
            assert recording.subject == f"rat{expected}" or recording.region.width == 20 + expected

    correct(run=2)
    merge_both_ways(2)
    correct(ben=0)
    merge_both_ways(0)
    correct(run=4, ben=6)
    assert run("merge run ben") == 2
    assert run("merge run ben --ours 1") == 0
    [discarded] = Path("run/codings/history").glob(f"*{name}")
    assert "6" in discarded.read_text()
    merge_both_ways(4)


@pytest.mark.slow
def test_the_regions_are_not_merged_if_the_sheet_cannot_be() -> None:
    Path("sheet.csv").write_text("file,start\nvideos/a.mp4,\n")
    check("videos", kind="recordings", sheet="sheet.csv")
    ben = copy_project("ben")
    Path("ben/sheet.csv").write_text("file,start\nvideos/a.mp4|videos/b.mp4,5\n")
    (ben / "regions.csv").write_text(f"{REGIONS_HEADER}left,0,0,24,32\n")

    assert run("merge run ben/run") == 2
    assert not Path("run/regions.csv").exists()


@pytest.mark.slow
def test_a_merge_refuses_a_name_that_stands_for_different_classes() -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    ann, ben = Session(Path("run")), Session(shutil.copytree(Path("run"), Path("ben")))
    ann.save([{"action": "rename", "label": "walk", "name": "amble"}])
    code(ann, "a.mp4", [("walk", 5, 6)], done=None)
    code(ben, "c.mp4", [("walk", 1, 2)])
    assert run("merge run ben") == run("merge ben run") == 2

    code(ben, "b.mp4", [("walk", 8, 9)], done=None)
    ben.save([{"action": "rename", "label": "walk", "name": "amble"}])
    assert run("merge run ben") == run("merge ben run") == 0
    assert coded_bouts("run") == coded_bouts("ben")
    assert coded_bouts("run")["a"] == [("amble", 1, 3), ("walk", 5, 6)]
    assert coded_bouts("run")["b"] == [("amble", 5, 7), ("amble", 8, 9)]
    assert coded_bouts("run")["c"] == [("amble", 1, 2)]


@pytest.mark.slow
def test_a_coding_is_merged_as_a_whole_and_an_undo_reaches_the_other_copy() -> None:
    check(write_labels(Path("study.boris"), BOUTS))
    ann, ben = Session(Path("run")), Session(copy_project("ben"))
    code(ann, "a.mp4", [("walk", 5, 6)], done=None)
    code(ben, "a.mp4", [("walk", 8, 9)], done=None)
    assert run("merge run ben/run") == 2
    assert run("merge run ben/run --ours 1") == run("merge ben/run run") == 0
    assert coded_bouts("run")["a"] == coded_bouts("ben/run")["a"] == [("walk", 1, 3), ("walk", 5, 6)]
    [discarded] = Path("run/codings/history").glob("*.json")
    assert ["bout", "walk", 8, 9] in json.loads(discarded.read_text())["marks"]

    step = code(ben, "a.mp4", [("walk", 11, 11.5)], done=None)
    assert run("merge run ben/run") == 0
    ben.undo(step)
    ann.save([{"action": "rename", "label": "walk", "name": "amble"}])
    write_recording("videos/a.mp4", 0, quality=5)
    assert run("relink run --yes") == run("merge run ben/run") == 0
    assert coded_bouts("run")["a"] == [("amble", 1, 3), ("amble", 5, 6)]


@pytest.mark.slow
def test_the_trials_of_one_file_are_merged_separately() -> None:
    Path("sheet.csv").write_text("file,observation,start,end\nvideos/a.mp4,first,0,6\nvideos/a.mp4,second,6,12\n")
    check("videos", kind="recordings", sheet="sheet.csv")
    ann, ben = Session(Path("run")), Session(copy_project("ben"))

    def bouts() -> list[tuple]:
        return [event[1:3] for one in ann.codings.recordings() for event in one.events]

    code(ann, "first", [("walk", 1, 2)], done=(0, 6))
    code(ben, "second", [("walk", 7, 8)], done=(6, 12))
    assert run("merge run ben/run") == run("merge ben/run run") == 0
    assert bouts() == [(1, 2), (7, 8)]

    code(ann, "first", [("walk", 3, 4)], done=None)
    code(ben, "second", [("walk", 9, 10)], done=None)
    assert run("merge run ben/run --ours 1 --theirs 2") == 0
    assert bouts() == [(1, 2), (3, 4), (7, 8), (9, 10)]


@pytest.mark.slow
def test_a_merge_imports_the_absence_of_a_new_class_and_the_results_report_unused_labels(caplog) -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    code(Session(Path("run")), "c.mp4", [("walk", 1, 2)])
    ann, ben = Session(Path("run")), Session(copy_project("ben"))
    code(ann, "b.mp4", [("walk", 9, 10)], done=None)
    ben.save([{"action": "define", "label": "rear"}])
    code(ben, "c.mp4", [], done=(0, 6))

    assert run("merge run ben/run") == 0
    [recording] = [one for one in ann.codings.recordings() if one.file.endswith("c.mp4")]
    assert recording.unscored == {"rear": [(6, 12)]}
    assert coded_bouts("run")["c"] == [("walk", 1, 2)]

    code(Session(Path("run"), "Cy"), "c.mp4", [("walk", 4, 5)], done=None)
    caplog.clear()
    load_results("run")
    assert "Cy" in caplog.text


def arena_bouts(folder: str) -> dict[tuple[str, bool], tuple[str, list]]:
    """Return the subject and the bouts of each coded arena, by its video and by whether it is on the left."""
    recordings = [one for one in Session(Path(folder)).codings.recordings() if one.events]
    return {
        (Path(one.file).stem, one.region.left < 12): (one.subject, [event[1:3] for event in one.events])
        for one in recordings
    }


@pytest.mark.slow
@pytest.mark.parametrize(("margin", "choice"), [(0, ""), (2, "--ours 1"), (2, "--theirs 1")])
def test_arenas_are_merged_by_their_boxes_although_the_coders_named_them_differently(margin: int, choice: str) -> None:
    check("videos", kind="recordings")
    ann, ben = Session(Path("run"), "Ann"), Session(shutil.copytree(Path("run"), Path("ben")), "Ben")
    drawings = [[(0, 0, 24, 32), (24, 0, 24, 32)], [(24 + margin, 0, 24 - margin, 32), (0, margin, 24, 32 - margin)]]
    for session, boxes, video in zip((ann, ben), drawings, "ab", strict=True):
        session.set_regions(next(iter(session.labels.videos.values())), {"1st": boxes[0], "2nd": boxes[1]}, True)
        for number, name in enumerate(("1st", "2nd"), 1):
            code(session, f"{video}.mp4 ({name})", [("walk", number, number + 1)])
            [recording] = [one for one in session.labels.videos.values() if one.name == f"{video}.mp4 ({name})"]
            session.set_subject(recording, f"{video}{number}")

    assert run(f"merge run ben {choice}") == run("merge ben run") == 0
    expected = {
        ("a", True): ("a1", [(1, 2)]),
        ("a", False): ("a2", [(2, 3)]),
        ("b", False): ("b1", [(1, 2)]),
        ("b", True): ("b2", [(2, 3)]),
    }
    assert arena_bouts("run") == arena_bouts("ben") == expected


@pytest.mark.slow
def test_a_coding_is_not_relinked_to_another_trial_of_the_same_name_and_length(capsys) -> None:
    Path("sheet.csv").write_text("file,subject\nvideos/a.mp4,rat1\nvideos/b.mp4,rat2\n")
    check("videos", kind="recordings", sheet="sheet.csv")
    for name in "ab":
        code(Session(Path("run")), f"{name}.mp4", EXPECTED[name])
    write_recording("archive/cohort1/renamed.mp4", 1, quality=5)
    write_recording("archive/cohort2/a.mp4", 7)
    write_recording("archive/cohort2/b.mp4", 8)
    Path("videos/b.mp4").unlink()

    assert run("relink run archive --yes") == 0
    assert "cohort2/a.mp4" in capsys.readouterr().out
    assert run("relink run archive --yes --match videos/a.mp4=cohort2/a.mp4") == 2
    assert list(pd.read_csv("sheet.csv")["file"]) == ["videos/a.mp4", "archive/cohort1/renamed.mp4"]
    coded = {one.subject: one.events[0][:3] for one in Session(Path("run")).codings.recordings() if one.events}
    assert coded == {"rat1": EXPECTED["a"][0], "rat2": EXPECTED["b"][0]}
    # The old folder is no longer part of the study, except for the video that the sheet still lists there.
    assert "c" not in coded_bouts("run")


@pytest.mark.parametrize("is_one_table", [False, True])
def test_a_partial_relink_does_not_lead_a_label_file_to_another_trial_of_the_same_name(is_one_table: bool) -> None:
    if is_one_table:
        write_labels(Path("events.csv"), BOUTS)
    else:
        Path("videos/a.csv").write_text("label,start,end\nwalk,1,3\n")
        Path("videos/b.csv").write_text("label,start,end\nwalk,5,7\n")
    check("videos")
    shutil.copytree("videos", "archive", ignore=shutil.ignore_patterns("*.csv"))
    Path("videos/b.mp4").rename("b.bak")
    write_recording("archive/b.mp4", 7)
    config = Path("run/config.yaml").read_text()

    assert run("relink run archive --yes") == 2
    assert Path("run/config.yaml").read_text() == config

    Path("b.bak").replace("archive/b.mp4")
    assert run("relink run archive --yes") == 0
    assert coded_bouts("run")["b"] == EXPECTED["b"]


def test_a_partial_relink_of_class_folders_says_that_the_other_clips_are_left_out(capsys) -> None:
    write_clips(Path("clips"), range(3))
    check("clips")
    shutil.copytree("clips", "archive")
    next(Path("archive").glob("*/*")).unlink()

    assert run("relink run archive --yes") == 0
    assert "left out" in capsys.readouterr().out


@pytest.mark.slow
def test_a_coding_stays_with_its_path_when_a_backup_of_the_video_is_added() -> None:
    check("videos", kind="recordings")
    code(Session(Path("run")), "c.mp4", [("walk", 2, 4)])
    write_recording("videos/backup/c.mp4", 2)

    def coded_titles() -> list[str]:
        return [one.title for one in Session(Path("run")).codings.recordings() if one.events]

    assert coded_titles() == ["c.mp4"]
    assert run("fit run --backbone none --cores 1") == 0
    Path("videos").rename("archive")
    assert run("relink run archive --yes") == 0
    assert coded_titles() == ["c.mp4"]


@pytest.mark.slow
def test_a_coded_video_that_was_replaced_in_place_keeps_its_coding_from_the_new_images() -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    code(Session(Path("run")), "c.mp4", [("walk", 2, 4)])
    write_recording("videos/c.mp4", 7)
    write_recording("videos/a.mp4", 0, quality=5)
    assert run("relink run --yes") == run("relink run --yes --accept-length c.mp4") == run("fit run --dry-run") == 2

    write_recording("videos/c.mp4", 2, quality=5)
    assert run("relink run --yes") == 0
    assert coded_bouts("run")["c"] == [("walk", 2, 4)]


@pytest.mark.slow
def test_the_results_notice_that_a_video_of_the_label_file_has_been_replaced(caplog) -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    caplog.clear()
    load_results("run")
    assert "a.mp4" not in caplog.text

    write_recording("videos/a.mp4", 7)
    load_results("run")
    assert "a.mp4" in caplog.text


@pytest.mark.slow
def test_videos_on_two_drives_are_relinked_one_drive_at_a_time() -> None:
    bouts = {}
    for drive, name in [("d", "a"), ("e", "b")]:
        Path(drive).mkdir()
        bouts[Path(f"videos/{name}.mp4").rename(f"{drive}/{name}.mp4").absolute().as_posix()] = EXPECTED[name]
    Path("project").mkdir()
    check(write_labels(Path("project/events.csv"), bouts))
    Path("d").rename("f")
    Path("e").rename("g")

    assert run("relink run f --yes") == run("relink run g --yes") == run("fit run --dry-run") == 0
    assert coded_bouts("run") == {name: EXPECTED[name] for name in "ab"}


@pytest.mark.slow
@pytest.mark.parametrize("seed_here", [1, 7, None])
def test_a_merge_adds_the_row_and_coding_of_a_namesake_only_if_its_images_are_here(
    seed_here: int | None, capsys
) -> None:
    write_recording("days/1/cam.mp4", 0)
    Path("sheet.csv").write_text("file,subject\ndays/1/cam.mp4,rat1\n")
    check("days", kind="recordings", sheet="sheet.csv")
    ben = copy_project("ben")
    write_recording("ben/days/2/cam.mp4", 1)
    Path("ben/sheet.csv").write_text("file,subject\ndays/1/cam.mp4,rat1\ndays/2/cam.mp4,rat2\n")
    code(Session(ben), "2/cam", [("walk", 2, 4)])
    if seed_here:
        write_recording("days/2/cam.mp4", seed_here, quality=5)

    assert run("merge run ben/run") == run("fit run --dry-run") == 0
    coded = {
        one.subject: len(one.events) for one in Session(Path("run")).codings.recordings() if one.subject or one.events
    }
    assert coded == ({"rat1": 0, "rat2": 1} if seed_here == 1 else {"rat1": 0})
    assert ("not merged" in capsys.readouterr().out) == (seed_here != 1)


def test_a_path_that_exists_wins_over_its_namesake_in_the_folder_of_videos() -> None:
    write_recording("cohort2/a.mp4", 7)
    Path("sheet.csv").write_text("file,subject\ncohort2/a.mp4,new\nmoved/a.mp4,old\n")
    labels = write_labels(Path("events.csv"), {"cohort2/a.mp4": [("walk", 8, 9)], "moved/a.mp4": [("walk", 1, 3)]})

    scan = scan_dataset(labels, sheet=Path("sheet.csv"), videos=Path("videos").absolute().as_posix())
    recordings = {Path(one.file).parent.name: (one.subject, one.events[0].start) for one in scan.recordings}
    assert recordings == {"cohort2": ("new", 8), "videos": ("old", 1)}
    assert any("cohort2" in message for message in scan.notes.messages())


@pytest.mark.slow
def test_the_results_use_label_files_that_arrive_or_change_after_the_fit() -> None:
    Path("videos/a.csv").write_text("label,start,end\nwalk,1,3\n")
    check("videos")
    session = Session(Path("run"))

    def durations(results: StudyResults) -> list[float]:
        return list(results.table()["total_seconds"].dropna())

    Path("videos/b.csv").write_text("label,start,end\nwalk,5,8\n")
    assert durations(load_results("run")) == durations(session.results()) == [2, 3]
    Path("videos/a.csv").write_text("label,start,end\nwalk,1,2.5\n")
    assert durations(session.results()) == [1.5, 3]
    Path("videos/a.csv").unlink()
    assert durations(load_results("run")) == durations(session.results()) == [3]


def write_double_coding(source: str, bouts: dict[tuple[str, str], list[tuple[float, float]]]) -> Path:
    """Write the bouts of each video and coder as a label file, and return what to pass to `fit`."""
    if source == "csv":
        rows = []
        for (video, coder), spans in bouts.items():
            events = [f"walk,{start},{end}" for start, end in spans]
            rows += [f"videos/{video}.mp4,{coder},{event}" for event in events or [",,"]]
        Path("events.csv").write_text("\n".join(["path,coder,label,start,end", *rows]))
        return Path("events.csv")

    if source.startswith("boris"):
        observations = {}
        for (video, coder), spans in bouts.items():
            observations[f"{video} {coder}"] = {
                "type": "MEDIA",
                "file": {"1": [f"videos/{video}.mp4"]},
                "media_info": {"length": {f"videos/{video}.mp4": 12}},
                "events": [[time, "", "walk", "", ""] for span in spans for time in span],
                "independent_variables": {"coder": coder} if source == "boris" else {},
            }
        behaviors = {"0": {"code": "walk", "type": "State event"}}
        Path("study.boris").write_text(json.dumps({"behaviors_conf": behaviors, "observations": observations}))
        return Path("study.boris")

    documents = {}
    for (video, coder), spans in bouts.items():
        name = video if source == "elan tiers" else f"{video}_{coder}"
        if name not in documents:
            documents[name] = Eaf()
            documents[name].add_linked_file(f"{video}.mp4", f"./{video}.mp4", "video/mp4")
        documents[name].add_tier(f"behavior_{coder}", ann=coder)
        for start, end in spans:
            documents[name].add_annotation(f"behavior_{coder}", 1000 * start, 1000 * end, "walk")
    for name, document in documents.items():
        document.to_file(f"videos/{name}.eaf")
    return Path("videos")


@pytest.mark.parametrize("source", ["csv", "boris", "boris without coders", "elan files", "elan tiers"])
def test_an_observation_in_which_the_second_coder_saw_nothing_counts_in_the_agreement(source: str) -> None:
    seen = {"a": [(1, 2)], "b": [(1, 2), (4, 6)], "c": [(1, 2), (4, 6), (8, 11)]}
    bouts = {(video, coder): spans for video, spans in seen.items() for coder in ("Ann", "Ben")}
    recordings = scan_dataset(write_double_coding(source, bouts | {("c", "Ben"): []})).recordings
    assert sorted(len(one.events) for one in recordings) == [1, 2, 3]

    [raters] = pair_coders(recordings, ["walk"])
    agreements = {one.measure: one for one in compare_raters(raters, ["walk"]).agreements}
    assert {one.num_observations for one in agreements.values()} == {3}
    assert agreements["bouts"].bias == pytest.approx(-1) and agreements["bouts"].icc < 0.5
