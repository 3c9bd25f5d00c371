"""Check that the page, the command line, `predict --summary`, the report and Python agree on a small study."""

import html
import io
import re
import shutil
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
from small_fit import write_video

import flowdistill
from flowdistill.__main__ import main
from flowdistill.fitting.history import restore_model
from flowdistill.study.measures.notes import OUTDATED_WARNING
from flowdistill.study.review.server import create_app
from flowdistill.study.review.session import Session

ONSETS = {"a": [2, 8, 13, 19, 25], "b": [3, 8, 14, 19, 25], "c": [2, 7, 14, 20, 25], "new": [7, 17]}
BOUT_SECONDS = 3
SHEET = """file,subject,start,dose
a.mp4,ann,,low
b.mp4,bob,,high
c.mp4,cat,,low
new.mp4,dan,2,high
"""


@pytest.fixture(scope="module")
def fitted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Fit on three recordings of a texture that moves after each of the ``ONSETS``. A fourth has no labels."""
    folder = tmp_path_factory.mktemp("study")
    texture = cv2.resize(np.random.default_rng(0).integers(0, 255, (6, 8, 3), dtype=np.uint8), (64, 48))
    rows = [{"path": "new.mp4", "subset": "unlabeled"}]
    for name, onsets in ONSETS.items():
        speeds = np.zeros(15 * (25 if name == "new" else 30), int)
        for onset in onsets:
            speeds[15 * onset : 15 * (onset + BOUT_SECONDS)] = 2
            if name != "new":
                event = {"label": "run", "start": onset, "end": onset + BOUT_SECONDS}
                rows.append({"path": f"{name}.mp4", "subset": "train", **event})
        frames = np.stack([texture] * len(speeds))
        for frame, shift in zip(frames, speeds.cumsum(), strict=True):
            frame[:, 20:40] = np.roll(texture[:, 20:40], shift, axis=0)
        write_video(folder / f"{name}.mp4", frames)

    pd.DataFrame(rows).to_csv(folder / "events.csv", index=False)
    (folder / "sheet.csv").write_text(SHEET)
    flowdistill.fit(folder / "events.csv", folder / "run", sheet=folder / "sheet.csv", cores=1)
    return folder


@pytest.fixture(autouse=True)
def in_a_copy(fitted: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(fitted, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def written(command: str) -> pd.DataFrame:
    assert not main(command.split())
    return pd.read_csv(command.split()[-1])


def test_every_interface_gives_the_true_measures_with_the_same_errors() -> None:
    table = written("review run --results --bin 12 -o results.csv")
    new = table.query("subject == 'dan'").reset_index(drop=True)
    np.testing.assert_allclose(new[["bouts", "total_seconds", "latency_seconds"]], [[1, 3, 5], [1, 3, 3]], atol=0.6)
    assert list(table["bouts_verdict"]) == ["hand-coded"] * 9 + ["too similar"] * 2
    assert set(new["latency_verdict"]) == {"not validated"}
    assert (new["duration_low"] <= new["duration_high"]).all()

    summary = written("predict run new.mp4 --timeline --bin 12 --summary summary.csv")
    pd.testing.assert_frame_equal(summary, new)

    client = create_app(Session(Path("run")), "token").test_client()
    pd.testing.assert_frame_equal(pd.read_csv(io.BytesIO(client.get("/token/results/tidy.csv?bin=12").data)), table)
    page = client.get("/token/results?bin=12").json
    results = flowdistill.load_results("run")
    numbers = table.select_dtypes("number").drop(columns="region")
    for other in (pd.DataFrame(page["rows"]), results.table(bin_seconds=12)):
        np.testing.assert_allclose(other[numbers.columns].astype(float), numbers)

    assert f"{90 / 113:.1%} was coded by hand" in page["methods"]
    assert page["methods"] == results.methods()
    assert page["methods"] in html.unescape(Path("run/report.html").read_text("utf-8"))


def test_the_error_follows_a_renamed_class_but_not_a_different_threshold() -> None:
    summary = written("predict run new.mp4 --timeline --threshold 0.1 --summary summary.csv")
    assert list(summary["bouts_verdict"]) == ["not validated"]
    assert summary["bouts_low"].isna().all()

    Session(Path("run")).save([{"action": "rename", "label": "run", "name": "walk"}])
    wide = written("review run --results --show wide --measure bouts --group-by dose -o wide.csv")
    assert list(wide.loc[3, ["label", "subject", "high", "verdict"]]) == ["walk", "dan", 2, "too similar"]


def test_every_interface_warns_while_the_labels_differ_from_the_trained_ones(capsys, caplog) -> None:
    def warned() -> list[bool]:
        capsys.readouterr()
        assert main(["review", "run", "--results", "--show", "methods"]) == 0
        printed = capsys.readouterr().err
        page = create_app(Session(Path("run")), "token").test_client().get("/token/results").json
        caplog.clear()
        flowdistill.load_results("run")
        return [OUTDATED_WARNING in messages for messages in (printed, page["warnings"], caplog.text)]

    # Copying the project must not trigger the warning.
    assert warned() == [False] * 3

    original = Path("events.csv").read_bytes()
    pd.read_csv("events.csv").iloc[:-1].to_csv("events.csv", index=False)
    assert warned() == [True] * 3

    Path("events.csv").write_bytes(original)
    assert warned() == [False] * 3


def test_an_open_page_shows_the_validation_of_a_model_that_arrives_later() -> None:
    Path("run/model.safetensors").unlink()
    client = create_app(Session(Path("run")), "token").test_client()
    assert not client.get("/token/results").json["agreement"]

    restore_model(Path("run"), 1)
    assert len(client.get("/token/state").json["curve"]) == 1
    assert client.get("/token/results").json["agreement"]


def test_a_model_that_saw_none_of_the_trials_does_not_validate_them() -> None:
    Path("sheet.csv").write_text(SHEET.replace(",,", ",1,").replace(",2,", ",1,"))
    assert flowdistill.load_results("run").agreement().empty


def test_a_rejected_suggestion_is_hidden_only_from_its_coder_even_after_a_rename() -> None:
    session = Session(Path("run"), "Ann")
    *others, video = session.labels.videos.values()

    def suggestions(coder: str) -> list[tuple[str, int]]:
        events = session.recordings.recording(video, coder)["suggestions"]
        return [(event["label"], round(event["start"])) for event in events]

    first, second = session.recording(video)["suggestions"]
    assert 15 * first["start"] == pytest.approx(round(15 * first["start"]), abs=0.02)
    session.save([first | {"action": "reject", "video": video.handle}])
    session.save([second | {"action": "reject", "video": other.handle} for other in others])
    session.save([{"action": "rename", "label": label, "name": "other"} for label in ("amble", "trot")])
    session.save([{"action": "rename", "label": "run", "name": "walk"}])
    assert suggestions("Ann") == [("walk", 17)]
    assert suggestions("Bob") == [("walk", 7), ("walk", 17)]

    session.save([{"action": "rename", "label": "walk", "name": ""}])
    assert suggestions("Bob") == []
    assert session.results().agreement().empty


def test_time_counts_as_checked_after_the_last_decision_and_survives_an_export() -> None:
    Path("sheet.csv").write_text(SHEET.replace(",high", ",secret"))
    client = create_app(Session(Path("run"), "Ann"), "token").test_client()

    def decide(suggestion: dict, action: str) -> int:
        edit = suggestion | {"action": action, "reason": "suggestion"}
        response = client.post("/token/edits", json=[edit, {"action": "checked", "video": suggestion["video"]}])
        return response.json["id"]

    def last_row() -> list:
        table = flowdistill.load_results("run").table()
        return list(table[["bouts", "bouts_source", "checked_fraction"]].iloc[-1])

    response = client.get("/token/checking")
    assert not re.search("secret|dan|new.mp4", response.text)
    assert response.json["recalls"] == [{"label": "run", "num_found": 15, "num_bouts": 15}]
    suggestions = response.json["recordings"][0]["suggestions"]
    first = next(one for one in suggestions if one["start"] == pytest.approx(ONSETS["new"][0], abs=1))
    decide(first, "add")
    others = client.get("/token/checking").json["recordings"][0]["suggestions"]
    assert [(one["start"], one["order"]) for one in others] == [
        (one["start"], one["order"]) for one in suggestions if one != first
    ]
    assert {one["limits"]["start"] for one in others if one["start"] > first["start"]} == {first["end"]}
    assert last_row() == [2, "predicted", 0]

    *_, last_step = [decide(other, "reject") for other in others]
    assert (client.get("/token/checking").json["recordings"], last_row()) == ([], [1, "checked", 1])
    client.post(f"/token/undo/{last_step}")
    assert last_row()[1] == "predicted"

    # Without the accepted bout, the mark is all that is left of this recording.
    client.post(f"/token/redo/{last_step}")
    decide(first, "delete")
    assert not main(["review", "run", "-o", "merged.csv"])
    flowdistill.fit("merged.csv", "copy", sheet="sheet.csv", dry_run=True, cores=1)
    table = flowdistill.load_results("copy").table()
    assert list(table["checked_fraction"]) == [0, 0, 0, 1]
