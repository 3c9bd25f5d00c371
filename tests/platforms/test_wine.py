"""Test that projects can move between Linux and Windows and give the same results. `make test-windows` runs this."""

import os
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from desktop import feature_files, in_terminal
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
    (project / "Käfig 鼠/rise").rename(project / "Käfig 鼠/上がる")
    linux_features = feature_files(project / "run")

    project = project.rename(tmp_path / "on Windows")
    write_clips(project / "Käfig 鼠", range(4, 5))
    (project / "Käfig 鼠/rise/rise04x.mp4").rename(project / "Käfig 鼠/上がる/rise04x.mp4")
    on_windows(project, "flowdistill fit run --cores 1")
    windows = flowdistill.FitResult.load(project / "run").predictions
    assert windows["label"].value_counts().to_dict() == {"上がる": 5, "fall": 5}
    features = feature_files(project / "run")
    assert linux_features.items() < features.items() and len(features) / len(linux_features) == 10 / 8

    project = project.rename(tmp_path / "on Linux again")
    linux = flowdistill.fit(project / "run", cores=1).predictions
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


@pytest.mark.media
@pytest.mark.events
def test_windows_finds_the_same_events_as_linux(media: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    predict = "predict run videos/*.mp4 --timeline -o predicted.csv"

    on_windows(windows, "flowdistill fit events.csv -o run")
    on_windows(windows, f"flowdistill {predict}")

    monkeypatch.chdir(linux)
    flowdistill.fit("events.csv", "run")
    assert main(predict.split()) == 0

    predicted = pd.read_csv(linux / "predicted.csv")
    assert (predicted["label"] != "background").sum() > len(events) / 2
    pd.testing.assert_frame_equal(pd.read_csv(windows / "predicted.csv"), predicted, atol=0.01)

    features = feature_files(windows / "run")
    assert features.keys() == feature_files(linux / "run").keys()
    flowdistill.fit(windows / "run")
    assert feature_files(windows / "run") == features
