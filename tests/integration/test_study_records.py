"""Test that all sources of labels are equivalent, and that they lead to the right videos."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from pympi.Elan import Eaf
from safetensors.numpy import load_file
from small_fit import square_frames, write_clips, write_video
from study_files import code, scan_dataset, write_labels, write_recording

from flowdistill import StudyResults, UserError, fit, load_results, read_observations
from flowdistill.__main__ import main
from flowdistill.api.runs import open_run
from flowdistill.labels.file_order import natural_order, order_doubt
from flowdistill.study.measures.rater_comparison import compare_raters, pair_coders
from flowdistill.study.review.session import Session
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table

pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")

BOUTS = {"videos/a.mp4": [("walk", 1, 3)], "videos/b.mp4": [("walk", 5, 7)], "videos/c.mp4": None}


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
    assert run("fit run --cores 1 --accept-replacement all") == run("fit run --cores 1") == 0
    assert list(Session(Path("run")).results()["label"]) == [*"baabbb"]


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
    assert run("fit run --videos archive --cores 1") == 0
    assert coded_titles() == ["c.mp4"]


@pytest.mark.slow
def test_the_results_notice_that_a_video_of_the_label_file_has_been_replaced(caplog) -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    caplog.clear()
    load_results("run")
    assert "a.mp4" not in caplog.text

    write_recording("videos/a.mp4", 7)
    load_results("run")
    assert "a.mp4" in caplog.text


def test_the_results_report_the_labels_of_a_coder_who_was_overruled(caplog) -> None:
    check(write_labels(Path("events.csv"), BOUTS))
    code(Session(Path("run"), "Cy"), "a.mp4", [("walk", 4, 5)], done=None)
    load_results("run")
    assert "Cy" in caplog.text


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
