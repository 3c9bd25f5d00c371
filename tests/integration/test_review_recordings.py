"""Code recordings through the API of `flowdistill review`, without a browser or a model."""

import getpass
import io
import queue
import re
import shutil
import socket
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import av
import numpy as np
import pandas as pd
import pytest

from flowdistill import fit
from flowdistill.fitting.status import write_fit_status
from flowdistill.runs.layout import RunLayout
from flowdistill.study.review.server import create_app, serve
from flowdistill.study.review.session import Session
from pipeline_lib.utils.errors import FileInUseError, UserError

SECONDS = {"a": 120, "b": 270, "held_out": 20, "same_rat": 20, "unlisted": 20}
EVENTS = """path,label,start,end,subset,coder
b.mp4,,,,unlabeled,
a.mp4,walk,4,10,train,Kim
a.mp4,rear,14,17,train,Kim
a.mp4,annotated,0,30,train,Kim
held_out.mp4,walk,2,5,test,Kim
same_rat.mp4,,,,unlabeled,
"""
SHEET = """file,subject,start,dose
../a.mp4,rat1,,low
../b.mp4,rat3,30,high
../held_out.mp4,rat2,,low
../same_rat.mp4,rat2,,low
"""


class Client:
    """Sends the requests of one coder's page. Recordings are named by the stem of their file."""

    def __init__(self, run: Path, coder: str | None = None, is_blind: bool = False) -> None:
        self.session = Session(run, coder, is_blind)
        self.http = create_app(self.session, "token").test_client()
        self.handles = {Path(video.file).stem: handle for handle, video in self.session.labels.videos.items()}

    def get(self, path: str, status: int = 200) -> Any:
        response = self.http.get(f"/token/{path.format(**self.handles)}", buffered=True)
        assert response.status_code == status, response.text
        return response.json if response.is_json else response.data

    def post(self, path: str, body: object = None, status: int = 200) -> Any:
        response = self.http.post(f"/token/{path.format(**self.handles)}", json=body)
        assert response.status_code == status, response.text
        return response.json if response.is_json else response.text

    def edit(
        self, action: str, video: str, label: str, start: float, end: float, status: int = 200, **fields: object
    ) -> Any:
        edit = {"action": action, "video": self.handles.get(video), "label": label, "start": start, "end": end}
        return self.post("edits", [edit | fields], status)

    def table(self, path: str) -> list[dict[str, Any]]:
        return pd.read_csv(io.BytesIO(self.get(path))).astype(object).fillna("").to_dict("records")


def columns(rows: list[dict[str, Any]], *names: str) -> list[tuple]:
    return [tuple(row[name] for name in names) for row in rows]


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a run without features on recordings at 2 fps. `same_rat` is hidden, because its subject is held out."""
    folder = tmp_path_factory.mktemp("recordings")
    rng = np.random.default_rng(0)
    for name, seconds in SECONDS.items():
        with av.open(folder / f"{name}.mp4", "w") as video:
            stream = video.add_stream("mpeg4", 2, width=48, height=32)
            for image in rng.integers(0, 255, (2 * seconds, 48, 48), np.uint8):
                video.mux(stream.encode(av.VideoFrame.from_ndarray(image, format="yuv420p")))
            video.mux(stream.encode())

    (folder / "events.csv").write_text(EVENTS)
    with warnings.catch_warnings(action="ignore"):
        fit(folder / "events.csv", folder / "run", window=6, dry_run=True, cores=1)
    (folder / "run/sheet.csv").write_text(SHEET)
    return folder


@pytest.fixture
def run(study: Path) -> Iterator[Path]:
    """Copy the run next to the original, so that the videos need not be probed again."""
    yield shutil.copytree(study / "run", study / "copy")
    shutil.rmtree(study / "copy")


@pytest.fixture(scope="module")
def shared_client(study: Path) -> Client:
    return Client(study / "run")


@pytest.fixture
def client(shared_client: Client) -> Iterator[Client]:
    """Return a client for tests that change only the codings. Other tests open their own copy of the ``run``."""
    yield shared_client
    shutil.rmtree(shared_client.session.store.folder, ignore_errors=True)


def test_progress_covers_the_trials_that_may_be_coded(client: Client) -> None:
    assert not client.get("state")["is_stale"]
    state = client.edit("reviewed", "b", "", 30, 240)["state"]

    rows = columns(state["recordings"], "subject", "duration", "done", "num_events")
    assert rows == [("rat1", 120, 0.25, 2), ("rat3", 240, 0.875, 0), ("rat2", 20, 1, 1)]
    assert re.findall(r"[\d.]+", state["progress"]) == ["4.3", "6.3"]
    assert state["background_seconds"] == 260 - 12
    assert state["counts"] == {"walk": 2, "rear": 1}
    assert state["is_stale"]
    assert not client.session.warnings()


def test_background_is_lacking_if_it_is_short_compared_with_both_events_and_uncoded_time(client: Client) -> None:
    # The label file has 38 s of background, which suffices for 152 s, and 12 s of events.
    for end, is_lacking in [(40, False), (170, False), (170.5, True), (270, False)]:
        assert client.edit("add", "b", "walk", 30, end)["state"]["lacks_background"] == is_lacking


def test_the_editor_gets_the_events_in_order_and_knows_which_were_accepted(client: Client) -> None:
    client.edit("add", "b", "rear", 50.2, 50.6, source="accepted")
    client.edit("add", "b", "walk", 41, 44)
    client.edit("add", "b", "rear", 60, 63)

    recording = client.get("recordings/{b}")
    events = columns(recording["events"], "label", "start", "end", "is_accepted")
    assert events == [("walk", 41, 44, False), ("rear", 50.2, 50.6, True), ("rear", 60, 63, False)]
    assert columns([recording], "start", "seconds", "fps", "size") == [(30, 270, 2, [48, 32])]


def test_a_new_class_is_skipped_in_finished_time_but_not_during_unfinished_bouts(client: Client) -> None:
    client.edit("add", "b", "walk", 40, 45, multi_label=True)
    client.edit("reviewed", "b", "", 60, 72)
    client.edit("add", "b", "walk", 80, 85, multi_label=True)
    client.edit("add", "b", "walk", 90, 95, multi_label=True)
    state = client.edit("add", "b", "sniff", 100, 103)["state"]

    assert state["unscored_seconds"] == {"sniff": 30 + 12 + 20}
    assert [recording["done"] for recording in state["recordings"]] == [0, 3 / 240, 0]
    assert columns(client.get("unscored?label=sniff"), "start", "end") == [(0, 30), (60, 72), (0, 20)]
    assert client.get("unscored?label=rear") == client.get("unscored?label=walk") == []

    client.edit("add", "a", "walk", 50, 55)
    assert columns(client.get("recordings/{a}")["skipped"], "label", "start", "end") == [("sniff", 0, 30)]


def test_each_coder_has_separate_labels_progress_and_revisions(client: Client) -> None:
    ann = Client(client.session.run, " Ann ")
    kims_step = client.edit("reviewed", "a", "", 30, 60, revision=0, reason="uncertain")["id"]
    anns_step = ann.edit("reviewed", "a", "walk", 60, 90, revision=0)["id"]
    ann.edit("add", "a", "walk", 100, 115)
    authors = {record.coder: record.authors for record in ann.session.store.video_records}
    assert authors == {"Kim": (getpass.getuser(),), "Ann": ("Ann",)}

    for coder, starts, open_starts, skipped in [(client, [4, 14], [0, 90], []), (ann, [100], [0, 30, 90], [60])]:
        recording = coder.get("recordings/{a}")
        assert [event["start"] for event in recording["events"]] == starts
        assert columns(recording["coders"], "name", "done", "trains") == [("Kim", 0.5, True), ("Ann", 0.125, False)]
        assert [span["start"] for span in coder.get("unscored?label=rear")] == skipped
        spans = [span for span in coder.get("batch") if span["video"] == coder.handles["a"]]
        assert sorted(span["start"] for span in spans) == open_starts
    assert ann.get("state")["counts"] == {"walk": 1}
    assert ann.session.labels.curve_point() == {"num_labels": 3, "num_chosen": 1}

    client.post(f"undo/{anns_step}", status=400)
    ann.post(f"undo/{kims_step}", status=400)
    client.session.train_on("ann")
    assert columns(client.get("recordings/{a}")["coders"], "name", "trains") == [("Kim", False), ("Ann", True)]
    with pytest.raises(UserError, match="Ann, Kim"):
        client.session.train_on("Eve")


def test_an_export_lists_the_training_coder_first_and_keeps_uncoded_recordings(client: Client) -> None:
    def exported() -> list[tuple]:
        rows = [row for row in client.table("labels.csv") if row["label"] != "annotated"]
        assert "region" not in rows[0]
        return columns(rows, "coder", "label", "start", "end", "group", "subset")

    uncoded = ("", "", "", "", "", "unlabeled")
    by_kim = [("Kim", "walk", 4, 10, "rat1", "train"), ("Kim", "rear", 14, 17, "rat1", "train")]
    assert sorted(exported()) == sorted([uncoded, uncoded, *by_kim, ("Kim", "walk", 2, 5, "rat2", "test")])

    client.edit("add", "b", "walk", 40, 45)
    Client(client.session.run, "Zoe").edit("add", "a", "rear", 3, 8)
    by_zoe = ("Zoe", "rear", 3, 8, "rat1", "train")
    for name, first in [("Zoe", [by_zoe, *by_kim]), ("(unnamed)", [("", "walk", 40, 45, "rat3", "train")])]:
        client.session.train_on(name)
        assert exported()[: len(first)] == first


def test_selected_spans_are_exported_with_their_times(client: Client) -> None:
    table = pd.read_csv(io.BytesIO(client.session.selection(3, None)))
    assert list(table["end"] - table["start"]) == [30] * 3
    client.get("check", status=400)


def test_an_edit_from_an_outdated_tab_is_refused_and_steps_can_be_undone(client: Client) -> None:
    revision = client.get("recordings/{a}")["revision"]
    step = client.edit("add", "a", "walk", 40, 45, revision=revision)["id"]
    client.edit("add", "a", "walk", 50, 55, revision=revision, status=400)
    assert client.get("recordings/{a}")["revision"] == step
    revisions = dict(columns(client.get("batch"), "video", "revision"))
    assert revisions == {client.handles["a"]: step, client.handles["b"]: revision}

    later = client.edit("add", "a", "rear", 50, 55, revision=step)["id"]
    client.post(f"undo/{step}", status=400)
    assert client.post(f"undo/{later}")["counts"] == {"walk": 3, "rear": 1}
    assert client.get("recordings/{a}")["revision"] == step
    assert client.post(f"undo/{step}")["counts"] == {"walk": 2, "rear": 1}
    assert client.post(f"redo/{step}")["counts"] == {"walk": 3, "rear": 1}
    client.post("undo/3", status=400)


def test_invalid_edits_leave_no_trace(client: Client) -> None:
    for label in ("Background", "annotated", "unscored:walk", "walk; fast", "[walk]"):
        client.edit("add", "a", label, 40, 45, status=400)
    assert "@" in client.edit("add", "a", "@SUM(A1)", 40, 45, status=400)
    client.edit("label", "a", "walk", 40, 45, status=400)
    client.edit("add", "same_rat", "walk", 7, 9, status=400)
    client.edit("add", "b", "walk", 7, 9, status=400)
    assert not client.session.store.folder.exists()
    assert client.get("state")["classes"] == ["rear", "walk"]


def test_a_locked_file_has_its_own_status_so_that_the_page_can_retry(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path, _content: bytes) -> None:
        raise FileInUseError(path)

    monkeypatch.setattr("flowdistill.study.codings.store.write_bytes", refuse)
    assert "codings" in client.edit("add", "a", "walk", 40, 45, status=423)
    assert not client.session.store.records


def test_a_blind_coder_gets_numbered_recordings_and_unnamed_regions(run: Path) -> None:
    client = Client(run)
    boxes = {"drug": [1, 2, 20, 24], "saline": [25, 3, 18, 22]}
    client.post("regions/{b}", {"boxes": boxes, "for_all": False})
    blind = Client(run, "Ann", is_blind=True)

    summaries = blind.get("state")["recordings"]
    assert [summary["name"].split()[-1] for summary in summaries] == ["1", "2", "3", "4"]
    regions = [blind.get(f"recordings/{handle}")["regions"] for handle in blind.session.labels.videos]
    assert regions == [[], [["", *boxes["drug"]]], [["", *boxes["saline"]]], []]

    response = blind.http.get(f"/token/videos/{blind.handles['a']}", buffered=True)
    assert not {"Last-Modified", "ETag"} & set(response.headers.keys())

    blind.get("sheet", status=403)
    blind.post("edits", [{"action": "rename", "label": "walk", "name": "run"}], status=400)
    blind.edit("add", "a", "walk", 3, 5)
    assert [record.is_blind for record in blind.session.store.video_records] == [True]


@pytest.mark.parametrize("coder", [None, " "])
def test_blind_coding_needs_a_name(run: Path, coder: str | None) -> None:
    with pytest.raises(UserError, match="coder"):
        Session(run, coder, is_blind=True)


@pytest.mark.parametrize("is_blind", [False, True])
def test_errors_give_their_reason_unless_it_could_unblind_the_coder(run: Path, is_blind: bool) -> None:
    client = Client(run, "Ann", is_blind)
    assert "123" in client.post("undo/123", status=400)
    assert b"404" in client.get("videos/unknown", status=404)

    videos = client.session.labels.videos
    videos[client.handles["a"]] = videos[client.handles["a"]]._replace(file=str(run / "saline.mp4"))
    assert (b"saline" in client.get("videos/{a}", status=400)) != is_blind
    client.get("previews/{a}", status=400)


def test_a_valid_sheet_applies_immediately_and_an_invalid_one_leaves_the_file_unchanged(run: Path) -> None:
    client = Client(run)
    sheet = client.get("sheet")
    header = ["file", "subject", "start", "end"]
    client.post("sheet", sheet | {"columns": header, "rows": [["../a.mp4", "rat1", "9", "3"]]}, status=400)
    for version in ("0", "z"):
        client.post("sheet", sheet | {"version": version}, status=400)
    client.post("subject/{a}", {"subject": "=rat"}, status=400)
    assert (run / "sheet.csv").read_text() == SHEET

    state = client.post("subject/{a}", {"subject": "rat9"})
    assert [recording["subject"] for recording in state["recordings"]] == ["rat9", "rat3", "rat2"]

    rows = [["../b.mp4", "x", "5", "50"], ["../b.mp4", "y", "50", "70"], ["../unlisted.mp4", "z", "2", ""]]
    state = client.post("sheet", client.get("sheet") | {"columns": header, "rows": rows})
    assert set(columns(state["recordings"], "subject", "duration")) >= {("x", 45), ("y", 20), ("z", 18)}


def test_per_video_regions_take_precedence_over_global_regions(run: Path) -> None:
    client = Client(run)

    def draw(name: str, region: str, for_all: bool) -> list[str]:
        videos = {Path(video.file).stem: video for video in client.session.labels.videos.values()}
        state = client.post(f"regions/{videos[name].handle}", {"boxes": {region: [1, 2, 20, 24]}, "for_all": for_all})
        return [recording["region"] for recording in state["recordings"]]

    client.post("regions/{b}", {"boxes": {"outside": [40, 2, 20, 24]}, "for_all": False}, status=400)
    assert not (run / "regions.csv").exists()

    assert draw("b", "nest", for_all=False) == ["", "nest", ""]
    assert {row["region"] for row in client.table("labels.csv")} == {"", "nest"}
    assert draw("a", "cage", for_all=True) == ["cage", "nest", "cage"]
    assert draw("b", "arena", for_all=True) == ["arena"] * 3


def test_only_the_page_itself_can_reach_the_server(client: Client) -> None:
    for path in ("/", "/state", "/other/state", "/static/app.js"):
        assert client.http.get(path).status_code == 403
    for headers in ({"Host": "evil.example:80"}, {"Origin": "http://localhost:81"}, {"Origin": "null"}):
        assert client.http.get("/token/state", headers=headers).status_code == 403

    page = client.http.get("/token/", headers={"Host": "localhost:81", "Origin": "http://localhost:81"}, buffered=True)
    assert (page.status_code, page.mimetype) == (200, "text/html")
    assert "frame-ancestors 'none'" in page.headers["Content-Security-Policy"]


def test_the_server_sends_videos_frame_times_and_the_report(run: Path, study: Path) -> None:
    client = Client(run)
    response = client.http.get(f"/token/videos/{client.handles['b']}", headers={"Range": "bytes=10-99"}, buffered=True)
    assert response.data == (study / "b.mp4").read_bytes()[10:100]
    assert client.get("frames/{a}") == list(np.arange(240) / 2)
    assert client.get("audio/{a}") == b""
    with av.open(io.BytesIO(client.get("previews/{a}?seconds=120"))) as preview:
        assert len(list(preview.decode(video=0))) == 240

    (run / "report.html").write_text("results")
    assert client.get("state")["has_report"]
    report = client.http.get("/token/report.html")
    assert report.text == "results"
    assert "sandbox" in report.headers["Content-Security-Policy"]


def test_results_are_grouped_by_the_first_factor_unless_the_page_chooses(client: Client) -> None:
    by_trial = client.get("results?by=trial")
    by_subject = client.get("results?by=subject&group_by=")
    assert (by_trial["group_by"], by_trial["num_rows"]) == ("dose", 2 * 4)
    assert (by_subject["group_by"], by_subject["num_rows"]) == ("", 2 * 3)

    wide = client.table("results/wide.csv?measure=latency_seconds&group_by=dose")
    assert ("rear", "rat1", 14) in columns(wide, "label", "subject", "low")
    client.get("results/tidy.png", status=404)


@pytest.mark.skipif(sys.platform == "win32", reason="a shell script stands in for a long fit")
def test_only_one_retraining_runs_at_a_time_and_its_outcome_is_reported(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(run)

    def status(training: dict[str, Any]) -> tuple[bool, str]:
        return training["is_running"], training["phase"]

    script = run / "python"
    script.write_text("#!/bin/sh\nexec sleep 60\n")
    script.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(script))
    assert status(client.post("cancel")) == (False, "idle")

    assert status(client.post("retrain")) == (True, "checking")
    write_fit_status(run, "features")
    assert status(client.post("retrain")) == (True, "features")
    client.post("subject/{a}", {"subject": "rat9"}, status=400)

    # The run is loaded again only after the fit has ended.
    (run / "sheet.csv").write_text(SHEET.replace("rat1", "rat7"))
    RunLayout(run).state().touch()
    assert client.get("state")["recordings"][0]["subject"] == "rat1"
    assert status(client.post("cancel")) == (False, "interrupted")
    assert client.get("state")["recordings"][0]["subject"] == "rat7"

    assert status(client.post("retrain")) == (True, "checking")
    client.session._fit.kill()
    client.session._fit.wait()
    assert status(client.post("cancel")) == (False, "failed")
    write_fit_status(run, "finished")
    assert status(client.get("retrain")) == (False, "finished")
    client.post("subject/{a}", {"subject": "rat9"})


def test_the_browser_gets_the_printed_address_through_a_private_file(
    client: Client, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    session = client.session
    opened = queue.Queue()

    def visit(server: Any) -> None:
        url = re.search(r"http\S+", capsys.readouterr().out)[0]
        assert (urlsplit(url).hostname, urlsplit(url).port) == server.socket.getsockname()
        [redirect] = session.run.glob("review/*/*.html")
        assert opened.get(timeout=10) == redirect.as_uri()
        assert url in redirect.read_text()
        assert server.multithread
        server.server_close()

    monkeypatch.setenv("BROWSER", "any")
    monkeypatch.setattr("webbrowser.open", opened.put)
    monkeypatch.setattr("werkzeug.serving.BaseWSGIServer.serve_forever", visit)
    serve(session, 0, open_browser=True)

    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(UserError, match="--port"):
        serve(session, taken.getsockname()[1], open_browser=False)
