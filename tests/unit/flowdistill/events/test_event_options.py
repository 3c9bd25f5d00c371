"""Test the options and labels that a run of recordings stores."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from small_fit import start_fit, write_clips, write_video

from flowdistill import UserError, fit
from flowdistill.events.labels import read_recordings
from flowdistill.fitting.run_folder import open_run
from flowdistill.runs.options import read_options

# These datasets are tiny on purpose.
pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_the_window_is_inferred_from_the_labels_unless_it_was_set_explicitly() -> None:
    def window(labels: str = "run", **options: object) -> float:
        return open_run(start_fit(labels, "run", **options)).encoder_options.window

    write_clips(Path("clips"), range(1))
    Path("events.csv").write_text("path,label,start,end\nclips/fall/fall00x.mp4,fall,0.1,0.4\n")
    assert window("events.csv") == 0.5
    assert window(window=2) == window() == 2
    assert window(reset="window") == window() == 0.5
    Path("events.csv").write_text("path,label,start,end\nclips/fall/fall00x.mp4,fall,0,0.8\n")
    assert window() == 1


def test_a_moved_run_keeps_the_column_types_of_its_dataframe() -> None:
    for name, level in (("a", 50), ("empty", 150)):
        write_video(Path(f"{name}.mp4"), np.full((150, 32, 32, 3), level, np.uint8))
    starts = pd.to_timedelta([1.5, 6, None], unit="s")
    labels = pd.DataFrame({"path": ["a.mp4", "a.mp4", "empty.mp4"], "label": [1, 2, None], "start": starts})
    labels["end"] = starts + pd.Timedelta(seconds=2)
    start_fit(labels, "run")

    with pytest.raises(UserError):
        fit(labels.assign(path="missing.mp4"), "run")

    moved = Path("run").rename("moved")
    shutil.rmtree(moved / "cache")
    start_fit(moved)
    assert len(list(moved.glob(".dataframe*"))) == 1
    events = read_recordings(read_options(moved)).recordings[0].events
    assert [event[:3] for event in events] == [("1", 1.5, 3.5), ("2", 6, 8)]
