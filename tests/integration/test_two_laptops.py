"""Two coders continue a BORIS project in Chromium on two laptops, exchange labels, compress the videos and retrain."""

import shutil
import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from playwright.sync_api import Browser, Page
from review_page import answer, open_page, press, retrain, served
from small_fit import flowdistill
from study_files import write_labels

from flowdistill.frames.durations import probe_duration
from pipeline_lib.video.ffmpeg import ffmpeg_executable

pytestmark = [pytest.mark.slow, pytest.mark.media, pytest.mark.timeout(3600)]

CLASSES = ["fall", "sit_down", "stand_up"]
FPS = 9


def choose_recordings(source: Path) -> pd.DataFrame:
    """Return the events of the five shortest recordings that have several, with times on frames."""
    events = pd.read_csv(source / "events.csv").dropna(subset="label")
    counts = events["path"].value_counts()
    paths = sorted(counts.index[counts > 1], key=lambda path: (source / path).stat().st_size)[:5]
    events = events[events["path"].isin(paths)].sort_values(["path", "start"], ignore_index=True)
    events[["start", "end"]] = ((events[["start", "end"]] * FPS).round() / FPS).round(3)
    return events


def open_recording(page: Page, path: str) -> None:
    page.get_by_role("link", name="Overview").click()
    page.get_by_role("link", name=path).click()
    page.wait_for_selector("#overview-view", state="hidden")
    press(page)


def go_to(page: Page, second: float) -> None:
    answer(page, "g", str(round(second * FPS)))


def code_bouts(page: Page, events: pd.DataFrame) -> None:
    for event in events.itertuples():
        for second in (event.start, event.end):
            go_to(page, second)
            press(page, str(CLASSES.index(event.label) + 1))


def test_every_hand_coded_bout_is_in_the_results_exactly_once(browser: Browser, media: Path, tmp_path: Path) -> None:
    source = media / "thermal_ceiling"
    truth = choose_recordings(source)
    events = dict(list(truth.groupby("path")))
    corrected, complete, anns, bens, shared = events
    ann = tmp_path / "ann"
    (ann / "videos").mkdir(parents=True)
    for path in events:
        shutil.copyfile(source / path, ann / path)

    def write_project(num_missed: int) -> None:
        bouts = dict.fromkeys(events)
        for path, rows in [(corrected, events[corrected][num_missed:]), (complete, events[complete])]:
            bouts[path] = rows[["label", "start", "end"]].to_numpy().tolist()
        seconds = {path: probe_duration(str(source / path)).seconds for path in events}
        write_labels(ann / "study.boris", bouts, {corrected: "p1", complete: "p2"}, seconds)

    assert set(pd.concat([events[corrected][1:], events[complete]])["label"]) == set(CLASSES)
    write_project(num_missed=1)
    flowdistill(ann, "fit", "study.boris", "-o", "run", "--dry-run")
    ben = shutil.copytree(ann, tmp_path / "ben")
    # The handover falls into a bout, which both of them code.
    handover = events[shared].iloc[0][["start", "end"]].mean()

    with served(ann, "--coder", "Ann") as url, open_page(browser, url) as page:
        open_recording(page, anns)
        code_bouts(page, events[anns])
        press(page, "f")
        open_recording(page, shared)
        code_bouts(page, events[shared][:1].assign(end=handover))
        press(page, "d")
    with served(ben, "--coder", "Ben") as url, open_page(browser, url) as page:
        open_recording(page, bens)
        code_bouts(page, events[bens][:1].assign(start=0, end=1))
        press(page, "Control+z")
        code_bouts(page, events[bens])
        press(page, "f")
        open_recording(page, shared)
        code_bouts(page, events[shared])
    with served(ann) as url, open_page(browser, url) as page:
        open_recording(page, corrected)
        code_bouts(page, events[corrected][:1])

    flowdistill(ben, "review", "run", "--coder", "Ben", "-o", "../ann/ben.csv")
    shutil.rmtree(ben)

    # Ann has also added the missed bout in BORIS, and has moved the ends of that recording's bouts.
    events[corrected] = events[corrected].assign(end=events[corrected]["end"] - 0.2)
    write_project(num_missed=0)
    with served(ann) as url, open_page(browser, url) as page:
        page.get_by_role("button", name="Choose").click()
        page.screenshot(path=tmp_path / "conflict.png")
        page.get_by_role("button", name="Keep page").click()
        press(page)
    label_files = {name: (ann / name).read_bytes() for name in ("study.boris", "ben.csv")}

    (ann / "small").mkdir()
    for path in events:
        options = ["-vf", "scale=96:96", "-crf", "28", "-threads", "1", f"small/{Path(path).stem}.mkv"]
        subprocess.run([ffmpeg_executable(), "-v", "error", "-i", path, *options], cwd=ann, check=True)
    shutil.rmtree(ann / "videos")
    flowdistill(ann, "fit", "run", "ben.csv", "--accept-replacement", "all")

    with served(ann) as url, open_page(browser, url) as page:
        retrain(page)
        press(page, "v")
        page.wait_for_selector("#table td")
        page.screenshot(path=tmp_path / "results.png")
        (tmp_path / "events.csv").write_bytes(page.request.get(f"{url}results/events.csv").body())

    assert (ann / "run/model.safetensors").is_file()
    assert label_files == {name: (ann / name).read_bytes() for name in label_files}
    coded = pd.read_csv(tmp_path / "events.csv").query("source == 'hand'").sort_values(["observation", "start"])
    assert [Path(name).stem for name in coded["observation"]] == [Path(path).stem for path in truth["path"]]
    assert list(coded["label"]) == list(truth["label"])
    np.testing.assert_allclose(coded[["start", "end"]], truth[["start", "end"]], atol=0.01)
    assert {"p1", "p2"} < set(coded["subject"])
