"""Test that projects can move between Linux and Windows and give the same results. `make test-windows` runs this."""

import os
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from desktop import feature_files, in_terminal, printed_url
from flowdistill.fitting.history import saved_models
from flowdistill.study.review.session import Session
from playwright.sync_api import sync_playwright
from small_fit import write_clips

import flowdistill
from flowdistill.__main__ import main

# This is the path of the launcher that wine.sh creates.
WINE = os.environ.get("PIPELINE_WINE", "")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not WINE, reason="runs in `make test-windows`"),
    pytest.mark.filterwarnings("ignore::flowdistill.DataWarning"),
]


def on_windows(folder: Path, command: str) -> None:
    with in_terminal([WINE, *command.split()], folder) as process:
        output = process.communicate()[0]
    assert process.returncode == 0, output


def test_a_project_of_clips_moves_to_windows_and_back(tmp_path: Path) -> None:
    project = tmp_path / "on Linux"
    write_clips(project / "Käfig 鼠", range(4))
    flowdistill.fit(project / "Käfig 鼠", project / "run", backbone="none", cores=1)
    session = Session(project / "run")
    session.save([{"action": "rename", "label": "rise", "name": "上がる"}])
    key = next(key for key, video in session.labels.videos.items() if "fall00" in video.name)
    session.save([{"action": "label", "video": key, "label": "上がる"}])
    linux_features = feature_files(project / "run")

    project = project.rename(tmp_path / "on Windows")
    write_clips(project / "Käfig 鼠", range(4, 5))
    # The new clips are in the folder of a class that the page has renamed, which needs a choice.
    on_windows(project, "flowdistill resolve run --page all")
    on_windows(project, "flowdistill fit run --cores 1")
    windows = flowdistill.FitResult.load(project / "run").predictions
    assert windows["label"].value_counts().to_dict() == {"上がる": 6, "fall": 4}
    features = feature_files(project / "run")
    assert linux_features.items() < features.items() and len(features) / len(linux_features) == 10 / 8

    project = project.rename(tmp_path / "on Linux again")
    assert not Session(project / "run").warnings()
    linux = flowdistill.fit(project / "run", force=True, cores=1).predictions
    assert feature_files(project / "run") == features
    pd.testing.assert_frame_equal(linux.drop(columns="video"), windows.drop(columns="video"), atol=1e-3)


def test_flow_gives_the_same_result_on_windows_and_keeps_the_videos_that_linux_has_finished(tmp_path: Path) -> None:
    project = tmp_path / "Käfig 鼠"
    write_clips(project / "videos", range(1))
    assert main(["flow", str(project / "videos"), "-o", str(project / "flow"), "--format", "npy"]) == 0
    finished = project / "flow/rise/rise00x/flow.npy"
    modified = finished.stat().st_mtime_ns
    expected = np.load(project / "flow/fall/fall00x/flow.npy")
    shutil.rmtree(project / "flow/fall/fall00x")

    on_windows(project, "flowdistill flow videos -o flow --format npy")

    assert finished.stat().st_mtime_ns == modified
    endpoint_errors = np.linalg.norm(np.load(project / "flow/fall/fall00x/flow.npy") - expected, axis=1)
    assert endpoint_errors.mean() < 0.03


def delete_an_event_and_retrain(url: str, run: Path) -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
        page = browser.new_page(viewport={"width": 1366, "height": 768})
        page.set_default_timeout(600_000)
        page.goto(url + "#recordings")
        page.wait_for_function("() => player.readyState > 1")
        page.locator("#events td").first.click()
        with page.expect_response("**/edits") as saved:
            page.keyboard.press("Delete")
        assert saved.value.ok

        page.wait_for_selector("#stale")
        page.click("#retrain")
        page.wait_for_selector("#retrain:disabled")
        page.wait_for_selector("#retrain:enabled", timeout=1_800_000)
        assert list(saved_models(run)) == [1, 2], page.text_content("#log pre")
        page.wait_for_selector("#stale", state="hidden", timeout=120_000)
        assert page.is_hidden("#error")


@pytest.mark.media
@pytest.mark.skipif(not shutil.which("chromium"), reason="needs `chromium` on PATH")
def test_windows_finds_the_same_bouts_as_linux(media: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Train on two recordings from each of the four days, and also predict on two recordings that are held out.
    events = pd.read_csv(media / "thermal_ceiling/events.csv")
    events = events[events["path"].str.contains("p5_dark[24]")]
    unseen = sorted(media.glob("thermal_ceiling/videos/*p5_dark[35].mp4"))[:2]
    assert events["path"].nunique() == 8
    windows, linux = tmp_path / "Wärme 鼠", tmp_path / "linux"
    (windows / "videos").mkdir(parents=True)
    events.to_csv(windows / "events.csv", index=False)
    for path in [*events["path"].unique(), *unseen]:
        shutil.copy(media / "thermal_ceiling" / path, windows / "videos")
    shutil.copytree(windows, linux)
    predict = "predict run videos/*.mp4 --timeline -o bouts.csv"

    on_windows(windows, "flowdistill fit events.csv -o run")
    with in_terminal([WINE, "flowdistill", "review", "run", "--no-browser"], windows) as server:
        delete_an_event_and_retrain(printed_url(server), windows / "run")
    on_windows(windows, f"flowdistill {predict}")

    # On Linux, only the edit is copied. Everything else is computed from scratch.
    monkeypatch.chdir(linux)
    flowdistill.fit("events.csv", "run", dry_run=True)
    shutil.copytree(windows / "run/codings", "run/codings", dirs_exist_ok=True)
    flowdistill.fit("run")
    assert not Session(linux / "run").warnings()
    assert main(predict.split()) == 0

    bouts = pd.read_csv(linux / "bouts.csv")
    assert (bouts["label"] != "background").sum() > len(events) / 2
    pd.testing.assert_frame_equal(pd.read_csv(windows / "bouts.csv"), bouts, atol=0.01)

    features = feature_files(windows / "run")
    assert features.keys() == feature_files(linux / "run").keys()
    flowdistill.fit(windows / "run")
    assert feature_files(windows / "run") == features
