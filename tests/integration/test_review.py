"""Test `flowdistill review` in Chromium, from an unlabeled folder to a model, including its safety guarantees."""

import http.client
import io
import json
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import av
import numpy as np
import pandas as pd
import psutil
import pytest
from playwright.sync_api import Browser, Page
from review_page import answer, fill_dialog, name_class, open_page, press, retrain, served
from scipy.io import wavfile
from small_fit import CLASSES, flowdistill, square_frames, write_video
from study_files import write_recording

from flowdistill import fit, load_results
from flowdistill.__main__ import main
from flowdistill.api.runs import open_run
from flowdistill.fitting.evaluation import read_results
from flowdistill.labels.listing import listed_recordings
from flowdistill.study.codings.edits import VideoKey
from flowdistill.study.codings.file_format import ClipRecord, CodedVideo
from flowdistill.study.review.server import create_app
from flowdistill.study.review.session import Session
from flowdistill.study.review.videos import (
    SAMPLE_RATE,
    Piece,
    ReviewVideo,
    _read_samples,
    audio_preview,
    preview,
    read_or_recall,
)
from flowdistill.temporal.events import Event
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.decode import DecodingOptions
from pipeline_lib.video.ffmpeg import ffmpeg_executable

# These datasets are tiny on purpose.
pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")

HOSTILE = '<img src=x onerror="window.attacked=1">'
FIT = ("-o", "run", "--backbone", "none")


@pytest.fixture(scope="module")
def embedded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a run on 12 unlabeled videos, whose names begin with the class and contain HTML."""
    folder = tmp_path_factory.mktemp("review")
    for label in CLASSES:
        for seed in range(6):
            write_video(folder / "videos" / f"{label}{seed}{HOSTILE}.mp4", square_frames(label, seed))
    assert "flowdistill review run" in flowdistill(folder, "fit", "videos", *FIT)
    return folder


@pytest.fixture
def folder(embedded: Path, tmp_path: Path) -> Path:
    shutil.copytree(embedded, tmp_path, dirs_exist_ok=True, symlinks=True)
    return tmp_path


@pytest.fixture(scope="module")
def shared_session(embedded: Path, tmp_path_factory: pytest.TempPathFactory) -> Session:
    return Session(shutil.copytree(embedded, tmp_path_factory.mktemp("session") / "copy", symlinks=True) / "run")


@pytest.fixture
def session(shared_session: Session) -> Session:
    """Return a session on the 12 clips, without any edits."""
    shutil.rmtree(shared_session.store.folder, ignore_errors=True)
    return shared_session


def history(run: Path) -> pd.DataFrame:
    """Read the audit trails of all sessions."""
    return pd.concat(pd.read_json(path, lines=True) for path in run.glob("codings/history/*.jsonl"))


def label_clips(session: Session, labels: dict[str, str], **fields: str) -> None:
    """Label clips, which are given by the start of their name, such as ``fall0``."""
    handles = {Path(video.file).name[:5]: handle for handle, video in session.labels.videos.items()}
    session.save([{"action": "label", "video": handles[name], "label": labels[name]} | fields for name in labels])


def fetch(url: str, body: object = None, **headers: str) -> tuple[int, bytes]:
    """Send a request without normalizing its path, and return the status and the content."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc)
    path = url.partition(parts.netloc)[2]
    if body is None:
        connection.request("GET", path, headers=headers)
    else:
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"} | headers)
    response = connection.getresponse()
    return response.status, response.read()


def test_keys_label_skip_and_undo_and_foreign_requests_are_refused(browser: Browser, folder: Path) -> None:
    with served(folder) as url:
        page = open_page(browser, url)
        names = page.locator(".file").all_inner_texts()
        name_class(page, HOSTILE)
        press(page, "s", "1", "1", "u")
        page.wait_for_selector(".current video[src]")
        assert page.inner_text(".current .file") == names[3]
        assert page.inner_text("#classes .name") == HOSTILE
        assert page.locator("main img:not(#plot-image, #scatter-image), aside img").count() == 0
        assert page.evaluate("window.attacked") is None
        press(page, "v")
        assert sorted(page.locator("td:last-child").all_inner_texts()) == ["hand"] * 2 + ["unknown"] * 10
        page.close()

        address = urlsplit(url)
        video = json.loads(fetch(f"{url}batch")[1])[0]
        edit = [{"action": "label", "video": video["video"], "label": "intruder"}]
        for path in ("/", "/state", f"/{'x' * 32}/state", "/static/app.js", f"/videos/{video['video']}"):
            assert fetch(f"http://{address.netloc}{path}")[0] == 403
        assert fetch(f"{url}state", Host=f"evil.example:{address.port}")[0] == 403
        assert fetch(f"{url}state", Host="localhost:9999")[0] == 200
        for origin in ("http://evil.example", "http://127.0.0.1:1", "null"):
            assert fetch(f"{url}edits", edit, Origin=origin)[0] == 403
        for path in ("videos/../../config.yaml", "videos/%2Fetc%2Fpasswd", "static/../server.py", "previews/x"):
            assert fetch(url + path)[0] == 404
        listeners = [one for one in psutil.net_connections("tcp") if one.laddr.port == address.port]
        assert {one.laddr.ip for one in listeners if one.status == psutil.CONN_LISTEN} == {"127.0.0.1"}
        part = fetch(f"{url}videos/{video['video']}", Range="bytes=100-199")
        assert part == (206, Path(video["path"]).read_bytes()[100:200])

    log = history(folder / "run")
    assert list(log["action"]) == ["label", "skip", "label", "label", "undo"]
    assert list(log["video"][:4]) == names[:4]
    assert log["of_step"][4] == log["step"][3]


@pytest.mark.slow
def test_labeling_from_scratch_gives_a_model_and_the_labels_survive_moved_videos(
    browser: Browser, folder: Path
) -> None:
    with served(folder) as url:
        page = open_page(browser, url)
        keys = {}
        for _ in range(12):
            label = page.inner_text(".current .file")[:4]
            if label in keys:
                press(page, keys[label])
            else:
                keys[label] = str(len(keys) + 1)
                name_class(page, label)
        retrain(page)
        assert re.search("Classes: .*fall.*rise", page.text_content("#log pre"))
        assert page.inner_text("#accuracy b") == "100%"
        press(page, "c")
        page.wait_for_selector("#filters")
        page.select_option("#class-filter", "rise")
        press(page)
        assert [name[:4] for name in page.locator(".file").all_inner_texts()] == ["rise"] * 6
        page.close()

    (folder / "moved").mkdir()
    for number, video in enumerate(sorted((folder / "videos").iterdir())):
        shutil.copy(video, folder / "moved" / f"{video.name[:4]}{number}x.mp4")
    flowdistill(folder, "fit", "moved", *FIT, "--force")
    flowdistill(folder, "gc", "run", "--yes")
    flowdistill(folder, "review", "run", "-o", "merged.csv")
    for file, column in (("run/held_out.csv", "video"), ("merged.csv", "path")):
        table = pd.read_csv(folder / file)
        assert len(table) == 12
        assert [f"moved/{label}" for label in table["label"]] == [
            path[path.index("moved/") :][:10] for path in table[column]
        ]


@pytest.mark.slow
def test_two_servers_with_many_tabs_lose_no_edit(folder: Path) -> None:
    with served(folder) as first, served(folder) as second, ThreadPoolExecutor(6) as pool:
        video = json.loads(fetch(f"{first}batch")[1])[0]["video"]

        def save(number: int) -> int:
            edit = {"action": "label", "video": video, "label": f"class {number}"}
            return fetch(f"{(first, second)[number % 2]}edits", [edit])[0]

        assert set(pool.map(save, range(30))) == {200}
    assert set(Session(folder / "run").state()["classes"]) == {f"class {number}" for number in range(30)}
    assert history(folder / "run")["step"].nunique() == 30


@pytest.mark.slow
def test_test_clips_are_never_offered_and_accepted_clips_are_never_evaluated(folder: Path) -> None:
    videos = [path.as_posix() for path in sorted((folder / "videos").iterdir())]
    table = pd.DataFrame({"path": videos, "label": [Path(video).name[:4] for video in videos], "subset": "train"})
    table["group"] = [f"rat{number}" for number in range(12)]
    table.loc[[0, 6], "subset"] = "test"
    table.loc[1, "label"] = "rise"
    table.loc[[2, 8], ["label", "subset"]] = ""
    # This unlabeled clip shows a subject of the test set.
    table.loc[8, "group"] = "rat6"
    table.to_csv(folder / "labels.csv", index=False)
    fit(folder / "labels.csv", folder / "run", cores=1, force=True)

    session = Session(folder / "run")
    doubtful = pd.read_csv(io.BytesIO(session.selection(None, 12)))
    assert set(doubtful["path"]) == set(table.query("subset == 'train'")["path"])
    assert doubtful["path"][0] == videos[1]
    [offered] = session.batch(12)
    assert offered["path"] == videos[2]
    assert not session.state()["is_stale"]
    assert session.state()["num_unlabeled"] == 1
    assert list(session.results().query("source == 'predicted'")["label"]) == ["fall", "rise"]
    exported = pd.read_csv(io.BytesIO(session.merged_labels())).fillna("")
    assert exported[table.columns].to_dict() == table.replace({"subset": {"": "unlabeled"}}).to_dict()

    step = session.save([{"action": "rename", "label": "fall", "name": "drop"}, {"action": "rename", "label": "rise"}])
    assert session.results().loc[[2, 8], ["label", "source"]].to_numpy().tolist() == [
        ["drop", "predicted"],
        ["", "unknown"],
    ]
    assert session.state()["is_stale"]
    session.undo(step)
    label_clips(session, {"fall1": "rise", "rise3": "rise", "rise4": "rise"}, reason="random")

    session.save([{"action": "label", "video": offered["video"], "label": "fall", "source": "accepted"}])
    result = fit(folder / "run", cores=1)
    assert read_results(result.weights).num_train == 9
    predictions = pd.read_parquet(result.weights.with_name("predictions.parquet"))
    evaluated = {Path(video).name for video in predictions["video"]}
    assert evaluated == {Path(video).name for video in table.query("label != ''")["path"]}

    session.refresh()
    curve = session.state()["curve"]
    counts = pd.DataFrame(curve)[["num_labels", "num_chosen", "num_random", "num_random_correct"]]
    assert counts.to_numpy().tolist() == [[8, 0, 0, 0], [9, 1, 3, 2]]
    assert Session(folder / "run").state()["curve"] == curve


@pytest.mark.slow
def test_a_canceled_retraining_hides_neither_the_old_model_nor_a_later_one(folder: Path) -> None:
    session = Session(folder / "run")
    client = create_app(session, "token").test_client()
    clips = session.labels.videos
    session.save([{"action": "label", "video": key, "label": clip.name[:4]} for key, clip in clips.items()])
    fit(folder / "run", cores=1)
    assert not client.get("/token/state").json["is_stale"]

    session.save([{"action": "unlabel", "video": next(iter(clips))}])
    client.post("/token/retrain")
    training = client.post("/token/cancel").json
    while training["is_running"]:
        time.sleep(0.1)
        training = client.get("/token/retrain").json
    assert training["phase"] == "interrupted"
    assert client.get("/token/state").json["is_stale"]

    fit(folder / "run", cores=1)
    state = client.get("/token/state").json
    assert not state["is_stale"]
    assert [point["num_labels"] for point in state["curve"]] == [12, 11]


@pytest.mark.parametrize(
    ("name", "codec", "pixels"),
    [("a.avi", "mpeg4", "yuv420p"), ("a.wmv", "wmv2", "yuv420p"), ("a.mkv", "ffv1", "gray16le")],
)
def test_a_preview_shows_the_frames_of_its_part(tmp_path: Path, name: str, codec: str, pixels: str) -> None:
    # The position of a bar encodes the time. The 16-bit video is too faint without contrast adjustment, and its frames
    # exceed the buffer of a pipe.
    low, high = (7000, 7400) if pixels == "gray16le" else (5000, 60000)
    with av.open(tmp_path / name, "w") as video:
        stream = video.add_stream(codec, 10, width=256, height=480, pix_fmt=pixels)
        for index in range(40):
            image = np.full((480, 256), low, np.uint16)
            image[:, 3 * index : 3 * index + 3] = high
            video.mux(stream.encode(av.VideoFrame.from_ndarray(image, format="gray16le")))
        video.mux(stream.encode())
    content = preview(
        [Piece(str(tmp_path / name), DecodingOptions(64, start=1.5, end=3.0, source_fps=10.0))], offset=0.5
    )
    with av.open(io.BytesIO(content)) as video:
        assert video.streams.video[0].codec.name == "h264"
        frames = [frame.to_ndarray(format="gray") for frame in video.decode(video=0)]
    assert [frame.mean(axis=0).argmax() // 3 for frame in frames] == list(range(20, 30))
    assert np.ptp(frames[0]) > 100


def write_beeping_video(path: Path, *options: str) -> None:
    """Write 9 s at 10 fps with a bar at the column of each frame's number, and a beep from 7 to 7.5 s."""
    inputs = ["-f", "lavfi", "-i", "color=s=96x72:r=10:d=9,geq='if(eq(X,N),235,16)':128:128"]
    inputs += ["-f", "lavfi", "-i", "aevalsrc='0.5*sin(4000*t)*between(t,7,7.5)':d=8"]
    subprocess.run([ffmpeg_executable(), "-nostdin", "-v", "error", *inputs, *options, path], check=True)


@pytest.mark.parametrize("name", ["a.avi", "a.wmv", "a.mov"])
def test_transcoded_audio_keeps_its_time_and_is_padded(tmp_path: Path, name: str) -> None:
    write_beeping_video(tmp_path / name)
    content = audio_preview([Piece(str(tmp_path / name), DecodingOptions(64))], offset=6, seconds=3)
    with av.open(io.BytesIO(content)) as audio:
        samples = np.hstack([frame.to_ndarray()[0] for frame in audio.decode(audio=0)])
    assert len(samples) == 3 * SAMPLE_RATE
    assert np.flatnonzero(samples > 8000)[[0, -1]] / SAMPLE_RATE == pytest.approx([1, 1.5], abs=0.06)


@pytest.mark.slow
def test_an_event_is_corrected_in_a_recording_that_browsers_cannot_decode(browser: Browser, tmp_path: Path) -> None:
    rows = []
    for number in range(3):
        labels = [CLASSES[index % 2] for index in range(12)]
        frames = np.concatenate([square_frames(label, number) for label in labels])
        write_video(tmp_path / f"{number}.avi", frames)
        rows += [(f"{number}.avi", label, 0.8 * index, 0.8 * (index + 1)) for index, label in enumerate(labels[:10])]
    pd.DataFrame(rows, columns=["path", "label", "start", "end"]).round(3).to_csv(tmp_path / "events.csv", index=False)
    original = (tmp_path / "events.csv").read_bytes()
    flowdistill(tmp_path, "fit", "events.csv", *FIT)

    with served(tmp_path) as url:
        page = open_page(browser, url)
        name = page.inner_text("#recording option:checked").partition(" · ")[2]
        page.wait_for_function("() => document.querySelector('#player').videoWidth === 96")
        # Relabel the first event, and delete the third.
        press(page, "Shift+ArrowDown")
        answer(page, "e", "rise")
        press(page, "Shift+ArrowDown", "Shift+ArrowDown", "x", "f")
        page.close()
    flowdistill(tmp_path, "fit", "events.csv", *FIT)
    recordings = listed_recordings(open_run(tmp_path / "run").manifest)
    events = recordings[Path(name).stem].events
    for second, expected in ((0.4, ["rise"]), (2.0, []), (3.6, ["fall"])):
        assert [event.label for event in events if event.start < second < event.end] == expected
    assert (tmp_path / "events.csv").read_bytes() == original

    # The export needs no log of edits to give the same events.
    flowdistill(tmp_path, "review", "run", "-o", "merged.csv")
    flowdistill(tmp_path, "fit", "merged.csv", "-o", "other", "--backbone", "none", "--dry-run")
    exported = listed_recordings(open_run(tmp_path / "other").manifest)
    assert [one.coding for one in exported.values()] == [one.coding for one in recordings.values()]


def code_bouts(page: Page, bouts: list[tuple[int, int]]) -> None:
    """Code bouts of the first class from their first frame to the one after their last."""
    for frame in np.ravel(bouts):
        answer(page, "g", str(frame + 1))
        press(page, "ArrowLeft", "1")


def page_table(url: str, name: str) -> pd.DataFrame:
    return pd.read_csv(io.BytesIO(fetch(url + name)[1]))


def shown_frame(page: Page) -> int:
    """Read the number of the displayed frame from the position of its bar."""
    page.wait_for_function("() => !player.seeking && player.readyState > 1")
    return page.evaluate("""async () => {
        await new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)));
        const context = new OffscreenCanvas(96, 72).getContext("2d");
        context.drawImage(player, 0, 0);
        return context.getImageData(0, 0, 96, 1).data.findIndex((value, index) => index % 4 === 0 && value > 200) / 4;
    }""")


@pytest.fixture
def uncoded(tmp_path: Path) -> Path:
    """Create a run on two recordings of 60 frames at 15 fps, without labels or features."""
    for seed, name in enumerate(["=a.mp4", "b.avi"]):
        frames = np.concatenate([square_frames("fall", seed)] * 5)
        frames[np.arange(60), :8, np.arange(60)] = 255
        write_video(tmp_path / "videos" / name, frames)
    fit(tmp_path / "videos", tmp_path / "run", kind="recordings", dry_run=True, cores=1)
    return tmp_path


@pytest.mark.slow
@pytest.mark.usefixtures("uncoded")
def test_unlabeled_recordings_are_coded_frame_accurately_and_tabulated(browser: Browser, tmp_path: Path) -> None:
    bouts = [(4, 11), (20, 22), (31, 52)]

    with served(tmp_path) as url:
        page = open_page(browser, url)
        name_class(page, "groom")
        code_bouts(page, bouts)
        press(page, "Control+z", "Control+z", "Control+Shift+z")
        assert page.locator("#events tbody tr").count() == 2
        press(page, "Control+y")
        assert shown_frame(page) == 52
        # No background is marked, so the page asks before it trains.
        page.keyboard.press("t")
        page.wait_for_selector("#question[open]")
        press(page, "Escape")
        assert not page.is_visible("#training")
        answer(page, "s", "rat")
        press(page, "f")
        code_bouts(page, [(15, 30)])
        assert shown_frame(page) == 30
        answer(page, "s", "rat")
        press(page, "d", "v")
        # A key belongs to the view that is shown when it is pressed.
        page.wait_for_selector("#table td")
        press(page, "s")
        cells = page.locator("#table .value").all_inner_texts()
        assert cells == ["4", "3.00", "0.63"]
        assert page.inner_text("#table td:last-child") == "75% hand-coded, 25% unknown"
        page.close()

        assert list(page_table(url, "results/tidy.csv")["observation"]) == ["=a.mp4", "b.avi"]
        video = json.loads(fetch(f"{url}batch")[1])[0]
        edit = {"action": "add", "video": video["video"], "label": "groom", "start": 3, "end": 4}
        for refused in ({"revision": video["revision"] - 1}, {"label": "groom; face"}, {"label": "=1+1"}):
            assert fetch(f"{url}edits", [edit | refused])[0] == 400

    shutil.rmtree(tmp_path / "videos")
    events = pd.read_csv(io.BytesIO(Session(tmp_path / "run").merged_labels())).query("label == 'groom'")
    np.testing.assert_allclose(15 * events[["start", "end"]], [*bouts, (15, 30)], atol=0.01)


def test_a_blind_coder_sees_no_name_and_no_other_labels(uncoded: Path) -> None:
    run = uncoded / "run"
    (run / "sheet.csv").write_text("file,subject,dose\n../videos/=a.mp4,rat7,saline\n../videos/b.avi,rat8,saline\n")
    ann = Session(run, "Ann")
    video = next(iter(ann.labels.videos))
    bout = {"action": "add", "video": video, "label": "groom"}
    ann.save([bout | {"start": 1.234, "end": 2}])

    app = create_app(Session(run, "Bob", is_blind=True), "token")
    client = app.test_client()
    saved = client.post("/token/edits", json=[bout | {"start": 1.5, "end": 3, "coder": "Ann"}])
    assert saved.json["state"]["counts"] == {"groom": 1}
    assert client.post("/token/undo/1").status_code == 400

    # Every route is tried, so that a new one cannot leak unnoticed.
    responses = [client.get(re.sub("<.*>", video, rule.rule)) for rule in app.url_map.iter_rules()]
    for response in [saved, *responses]:
        if response.mimetype != "video/mp4":
            assert not re.search(r"=a\b|b\.avi|rat7|saline|\bAnn\b|1\.234", response.text), response.request.path
        response.close()

    def training_events() -> list[Event]:
        return ann.codings.recording(ann.labels.target(ann.labels.videos[video])).events

    assert training_events() == [Event("groom", 1.234, 2)]
    assert main(["review", str(run), "--train-on", "Eve"]) == 2
    assert main(["review", str(run), "--train-on", "bob"]) == 0
    assert training_events() == [Event("groom", 1.5, 3)]


@pytest.mark.slow
def test_keys_can_be_chosen_and_none_is_lost_while_the_server_is_busy(browser: Browser, uncoded: Path) -> None:
    with served(uncoded) as url:
        page = open_page(browser, url)
        for name in ("walk", "rear", "freeze"):
            name_class(page, name)
        page.get_by_label("Edit walk").click()
        page.get_by_text("Delete class").click()
        press(page)
        page.get_by_label("Edit freeze").click()
        page.locator("#question input").last.fill("f")
        press(page, "Enter")

        # All of these keys are pressed before the first bout is saved. Shift+F finishes the first recording.
        held = []
        page.route("**/edits", lambda route: held.append(route) if not held else route.continue_())
        for key in ("f", "ArrowRight", "f", "ArrowRight", "2", "ArrowRight", "2", "Shift+F", "f", "ArrowRight", "f"):
            page.keyboard.press(key)
        held[0].fulfill(status=423, body="The file is open in Excel.")
        fill_dialog(page)
        page.close()
        events = page_table(url, "labels.csv").query("label != 'annotated'")

    assert list(events["label"]) == ["freeze", "rear", "freeze"]
    assert [Path(path).name for path in events["path"]] == ["=a.mp4", "=a.mp4", "b.avi"]
    np.testing.assert_allclose(15 * events[["start", "end"]], [(0, 1), (2, 3), (0, 1)], atol=0.01)


@pytest.mark.slow
def test_a_pasted_cell_with_a_line_break_does_not_shift_the_rows(browser: Browser, uncoded: Path) -> None:
    paste = """(input, text) => {
        const clipboardData = new DataTransfer();
        clipboardData.setData("text", text);
        input.dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
    }"""
    with served(uncoded) as url:
        page = open_page(browser, f"{url}#sheet")
        page.get_by_label("subject, line 2").evaluate(paste, '"rat\n""one"""\t1\r\nrat 2"\t2\r\n')
        labels = [f"{column}, line {line}" for line in (2, 3) for column in ("subject", "start")]
        assert [page.get_by_label(label).input_value() for label in labels] == ['rat "one"', "1", 'rat 2"', "2"]
        page.close()


@pytest.mark.slow
def test_the_sheet_limits_the_trial_and_a_late_class_stays_unknown(browser: Browser, uncoded: Path) -> None:
    with served(uncoded) as url:
        page = open_page(browser, f"{url}#sheet")
        page.click("#sheet-column")
        fill_dialog(page, "dose")
        for column, cell in {"dose": "5", "start": "1", "end": "0.5"}.items():
            page.get_by_label(f"{column}, line 2").fill(cell)
        page.click("#sheet-save")
        page.wait_for_selector("#error:has-text('sheet.csv:2')")
        assert not (uncoded / "run/sheet.csv").exists()
        page.get_by_label("end, line 2").fill("3")
        page.click("#sheet-save")
        press(page, "l", "ArrowLeft")
        assert shown_frame(page) == 15

        name_class(page, "groom")
        answer(page, "g", "30")
        press(page, "d")
        name_class(page, "rear")
        press(page, "1")
        page.click("#play")
        page.wait_for_selector("#events tbody tr")
        answer(page, "f")

        def spans() -> list[list]:
            return page_table(url, "labels.csv")[["label", "start", "end"]].dropna().to_numpy().tolist()

        assert spans() == [["groom", 2, 3], ["annotated", 1, 3], ["unscored:rear", 1, 2]]
        page.click("#notices button")
        fill_dialog(page)
        assert spans() == [["groom", 2, 3], ["annotated", 1, 3]]
        page.close()
    assert pd.read_csv(uncoded / "run/sheet.csv")["dose"][0] == 5


@pytest.mark.slow
def test_variable_frame_rates_points_speeds_and_transcoded_sound(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "videos").mkdir()
    # After 3 s, every other frame is dropped.
    write_beeping_video(tmp_path / "videos/a.mp4", "-vf", "select='lt(n,30)+mod(n,2)'", "-fps_mode", "vfr", "-bf", "0")
    write_beeping_video(tmp_path / "videos/b.avi", "-c:a", "pcm_s16le", "-q:v", "1")
    flowdistill(tmp_path, "fit", "videos", *FIT, "--kind", "recordings", "--dry-run")

    with served(tmp_path) as url:
        page = open_page(browser, url)
        name_class(page, "groom")
        name_class(page, "bite")
        code_bouts(page, [(20, 40)])
        assert shown_frame(page) == 51
        press(page, "ArrowRight", "2", "p", "ArrowRight", "2", "PageDown")

        # The end of a recording stops the running bout.
        answer(page, "g", "50")
        press(page, "1", ".", ".", " ")
        page.wait_for_selector("#status:has-text('groom')", timeout=60_000)
        assert page.evaluate("[player.playbackRate, player.webkitAudioDecodedByteCount > 0]") == [2, True]
        answer(page, "g", "7")
        assert shown_frame(page) == 7
        page.close()

        events = page_table(url, "labels.csv").query("label != 'annotated'")
    assert list(events["label"]) == ["groom", "bite", "bite", "groom"]
    np.testing.assert_allclose(events[["start", "end"]], [(2, 5.1), (5.3, 5.3), (5.5, 5.5), (5, 9)])


@pytest.mark.slow
def test_redrawing_regions_does_not_swap_their_names_unnoticed(browser: Browser, tmp_path: Path) -> None:
    write_recording(tmp_path / "videos/a.mp4", 0, width=96)
    fit(tmp_path / "videos", tmp_path / "run", kind="recordings", dry_run=True, cores=1)
    regions = tmp_path / "run/regions.csv"
    regions.write_text("region,left,top,width,height\narena 1,0,0,48,64\narena 2,48,0,48,64\n")

    def draw(page: Page, left: float) -> None:
        frame = page.locator("#regions").bounding_box()
        start = {"x": (left + 0.02) * frame["width"], "y": 0.15 * frame["height"]}
        end = {"x": (left + 0.48) * frame["width"], "y": 0.98 * frame["height"]}
        page.drag_and_drop("#regions", "#regions", source_position=start, target_position=end)
        fill_dialog(page)

    with served(tmp_path) as url:
        page = open_page(browser, url)
        press(page, "b")
        page.click("#regions span:has-text('arena 1')")
        draw(page, 0)
        assert page.locator("#regions span").count() == 2

        for _ in range(2):
            page.click("#regions span")
        draw(page, 0.5)
        draw(page, 0)
        page.click("#regions-all")
        page.wait_for_selector("#question[open]")
        press(page, "Escape")
        page.close()
    assert list(pd.read_csv(regions)["left"]) == [0, 48]


@pytest.mark.slow
@pytest.mark.media
def test_four_real_recordings_are_coded_and_predicted_by_keyboard(
    browser: Browser, media: Path, tmp_path: Path
) -> None:
    paths = [f"videos/202006{name}.mp4" for name in ("26_154313", "28_144536", "28_145326", "28_183032")]
    truth = pd.read_csv(media / "ceiling_falls/events_sparse.csv").query("label == 'get_up'")
    # The third recording is left to the model.
    truth = truth[truth["path"].isin({*paths} - {paths[2]})].sort_values(["path", "start"])
    frames = (25 * truth[["start", "end"]]).round().astype(int)
    (tmp_path / "videos").mkdir()
    for path in paths:
        shutil.copy(media / "ceiling_falls" / path, tmp_path / path)
    flowdistill(tmp_path, "fit", "videos", *FIT, "--dry-run")

    with served(tmp_path) as url:
        page = open_page(browser, url)
        name_class(page, "get_up")
        for path in paths:
            bouts = frames[truth["path"] == path].to_numpy()
            code_bouts(page, bouts)
            press(page, "f" if len(bouts) else "PageDown")
        events = page_table(url, "labels.csv").query("label == 'get_up'")
        np.testing.assert_allclose(25 * events[["start", "end"]], frames, atol=0.02)

        retrain(page)
        press(page, "PageUp")
        num_suggestions = int(page.inner_text("#hint").partition(" suggestion")[0])
        press(page, "ArrowDown", "Enter")
        press(page, "v")
        counts = truth.groupby("path").size().reindex(paths, fill_value=num_suggestions)
        assert page.locator("#table .value").all_inner_texts()[::3] == list(map(str, counts))
        results = page_table(url, "results/tidy.csv")
        coded = results["hand_fraction"] + results["accepted_fraction"]
        assert list(coded.between(0, 1, inclusive="neither")) == [False, False, True, False]
        np.testing.assert_allclose(coded + results["predicted_fraction"], 1, atol=0.002)

        # A new region is a recording of its own, to which the bouts of the whole frame do not apply.
        press(page, "l")
        press(page, "b")
        page.drag_and_drop("#regions", "#regions", source_position={"x": 0.5, "y": 0.5})
        fill_dialog(page, "bed")
        page.click("#regions-one")
        fill_dialog(page)
        assert page.is_visible("#notices")
        size = page.evaluate("[player.videoWidth, player.videoHeight]")
        page.close()
    np.testing.assert_allclose(2 * pd.read_csv(tmp_path / "run/regions.csv")[["width", "height"]], [size], atol=3)
    flowdistill(tmp_path, "review", "run", "--results", "-o", "bouts.csv")
    assert list(pd.read_csv(tmp_path / "bouts.csv")["region"].fillna("")) == ["", "", "bed", ""]


@pytest.mark.slow
def test_consecutive_files_are_coded_as_one_recording(browser: Browser, tmp_path: Path) -> None:
    frames = np.concatenate([square_frames("fall", 0)] * 5)
    frames[np.arange(60), :8, np.arange(60)] = 255
    for number, piece in enumerate(np.split(frames, [20, 41])):
        write_video(tmp_path / "videos" / f"{number}.mp4", piece)
    (tmp_path / "sheet.csv").write_text("file,subject,start\nvideos,rat,0.4\n")
    command = ["fit", tmp_path / "videos", "-o", tmp_path / "run", "--sheet", tmp_path / "sheet.csv", "--dry-run"]
    assert main(list(map(str, command))) == 0

    with served(tmp_path) as url:
        page = open_page(browser, url)
        name_class(page, "walk")
        assert shown_frame(page) == 6
        for frame in (19, 20, 41, 59):
            answer(page, "g", str(frame))
            assert shown_frame(page) == frame
        code_bouts(page, [(15, 45)])

    # Without the sheet's row, each file keeps its part of the bout.
    (tmp_path / "sheet.csv").write_text("file\n")
    events = pd.read_csv(io.BytesIO(Session(tmp_path / "run").merged_labels())).query("label == 'walk'")
    np.testing.assert_allclose(15 * events[["start", "end"]], [(15, 20), (0, 21), (0, 4)], atol=0.02)


def test_labels_are_suggested_for_all_clips_but_the_random_sample(session: Session) -> None:
    clips = session.batch(12)
    assert not any(clip["prediction"] for clip in clips)

    typical = [clip for clip in clips if clip["reason"] != "random"][:8]
    session.save(
        [{"action": "label", "video": clip["video"], "label": Path(clip["path"]).name[:4]} for clip in typical]
    )
    clips = session.batch(12)
    assert {clip["reason"] for clip in clips} == {"typical", "random"}
    for clip in clips:
        expected = [] if clip["reason"] == "random" else [Path(clip["path"]).name[:4]]
        assert list(clip["prediction"] or []) == expected


def test_a_part_of_the_audio_is_read_without_what_precedes_or_follows_it(tmp_path: Path) -> None:
    class CountingFile(io.FileIO):
        num_bytes = 0

        def read(self, size: int = -1) -> bytes:
            self.num_bytes += size
            return super().read(size)

    samples = np.arange(100, dtype=np.int16).repeat(SAMPLE_RATE)
    wavfile.write(tmp_path / "a.wav", SAMPLE_RATE, samples)
    with CountingFile(str(tmp_path / "a.wav")) as file, av.open(file) as container:
        assert set(_read_samples(container, start=50, seconds=1)) == {50}
    assert file.num_bytes < samples.nbytes / 3


def test_skipped_clips_return_only_when_nothing_else_is_left(session: Session) -> None:
    first, second, *others = session.labels.videos
    session.save([{"action": "skip", "video": first}])
    session.save([{"action": "label", "video": video, "label": "background"} for video in others])
    for video in (second, first):
        assert [clip["video"] for clip in session.batch(5)] == [video]
        session.save([{"action": "label", "video": video, "label": "background"}])

    # Nothing is left to label, and the labels of a single class cannot contradict each other.
    for counts in [(5, None), (None, 5)]:
        with pytest.raises(UserError):
            session.selection(*counts)


def test_a_wrong_label_is_listed_first_until_it_is_checked(session: Session) -> None:
    labels = {f"{label}{seed}": label for label in CLASSES for seed in range(5)}
    label_clips(session, labels | {"fall2": "rise"}, reason="typical")
    table = pd.read_csv(io.BytesIO(session.selection(None, 1)))
    assert table.drop(columns="path").to_dict("records") == [{"label": "rise", "suggestion": "fall", "reason": "check"}]

    label_clips(session, {"fall2": "rise"}, reason="check")
    label_clips(session, {"fall5": "jump"})
    clips = create_app(session, "token").test_client().get("/token/check").json
    assert [clip["done"] for clip in clips] == [False] * 10 + [True]
    assert clips[-1]["path"] == table["path"][0]


@pytest.mark.parametrize(("label", "multi_label"), [("rise", False), ("fall|rise", True), (NO_CLASS, True)])
def test_labels_of_clips_are_counted_and_exported(session: Session, label: str, multi_label: bool) -> None:
    label_clips(session, {"fall0": label})
    label_clips(session, {"fall1": "fall"}, source="accepted")
    state = session.state()
    assert (state["multi_label"], state["num_unlabeled"], state["warnings"]) == (multi_label, 10, [])

    client = create_app(session, "token").test_client()
    rows = client.get("/token/results").json["rows"]
    assert [(row["label"], row["source"]) for row in rows[:3]] == [
        (label, "hand"),
        ("fall", "accepted"),
        ("", "unknown"),
    ]
    assert (
        pd.read_csv(io.BytesIO(client.get("/token/results/tidy.csv").data)).astype(object).fillna("").to_dict("records")
        == rows
    )

    exported = pd.read_csv(io.BytesIO(session.merged_labels()))
    assert list(exported["label"].dropna()) == [label, "fall"]
    assert list(exported["subset"]) == ["train"] * 2 + ["unlabeled"] * 10
    assert not {"start", "region", "coder"} & set(exported)


def test_an_edit_of_a_missing_clip_gives_a_warning(session: Session) -> None:
    with session.store.transaction("Ann"):
        session.store.put(ClipRecord(video=CodedVideo(name="gone.mp4", content="gone"), labels=(), copied=(None,)))
    [warning] = session.warnings()
    assert "gone.mp4" in warning


def test_features_for_recordings_are_refused_on_clips(session: Session) -> None:
    client = create_app(session, "token").test_client()
    for path, status in {
        "sheet": 400,
        "unscored?label=a": 400,
        "results/wide.csv": 404,
        "results/events.csv": 404,
    }.items():
        assert client.get(f"/token/{path}").status_code == status
    with pytest.raises(UserError, match="--results"):
        load_results(session.run)


def test_reopening_a_complete_run_reads_no_features_and_gives_no_warning(
    session: Session, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delattr("flowdistill.study.review.clips_view.project")
    assert Session(session.run).batch(5) == session.batch(5)
    assert not caplog.records


@pytest.mark.parametrize("error", [UserError, OSError])
def test_the_saved_copy_of_the_labels_is_used_only_if_videos_are_missing(
    tmp_path: Path, error: type[Exception]
) -> None:
    def fail() -> list[str]:
        raise error("unreadable")

    videos = [ReviewVideo("a", "a", str(tmp_path / "a.mp4"), VideoKey("a"), DecodingOptions(64))]
    with pytest.raises(error, match="unreadable"):
        read_or_recall(tmp_path, fail, list[str], videos)

    read_or_recall(tmp_path, lambda: ["fall"], list[str], videos)
    assert read_or_recall(tmp_path, fail, list[str], videos) == ["fall"]

    (tmp_path / "a.mp4").touch()
    with pytest.raises(error, match="unreadable"):
        read_or_recall(tmp_path, fail, list[str], videos)


def test_saved_paths_are_relative_and_follow_a_renamed_video(uncoded: Path) -> None:
    session = Session(uncoded / "run")
    videos = list(session.labels.videos.values())
    session.save([{"action": "reviewed", "video": video.handle, "end": 2} for video in videos])
    assert sorted(record.video.name for record in session.store.video_records) == ["=a.mp4", "b.avi"]

    session.set_regions(videos[1], {"nest": [1, 2, 20, 24]}, for_all=False)
    assert list(pd.read_csv(uncoded / "run/regions.csv")["path"]) == ["b.avi"]

    (uncoded / "videos/b.avi").rename(uncoded / "videos/c.avi")
    session.refresh()
    _, renamed = session.labels.videos.values()
    assert [region.name for region in session.regions(renamed)] == ["nest"]
    session.set_regions(renamed, {"cage": [1, 2, 20, 24]}, for_all=False)
    assert list(pd.read_csv(uncoded / "run/regions.csv")["region"]) == ["cage"]
    assert [region.name for region in session.regions(renamed)] == ["cage"]
