"""The settings that `fit` chooses."""

from pathlib import Path

import yaml
from small_fit import square_frames, write_video

from pipeline_lib.fit.autoconfig import FitOptions, write_config


def test_the_first_labels_change_the_window_only_if_asked(tmp_path: Path) -> None:
    def window(run: str, labels: str, **options: object) -> float:
        write_config(tmp_path / run, FitOptions(labels=str(tmp_path / labels), backbone="none", **options), 1)
        return yaml.safe_load((tmp_path / run / "config.yaml").read_text())["datasets"]["videos"]["window"]

    write_video(tmp_path / "videos/a.mp4", square_frames("fall", 0))
    assert window("run", "videos", kind="recordings") == 2

    (tmp_path / "events.csv").write_text("path,label,start,end\nvideos/a.mp4,fall,0.1,0.4\n")
    assert window("fresh", "events.csv") == 0.5
    assert window("run", "events.csv") == 2
    assert window("run", "events.csv", window=1) == 1
