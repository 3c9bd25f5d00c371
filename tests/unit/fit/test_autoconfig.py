"""The settings that `fit` chooses."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from pipeline_lib.fit.autoconfig import FitOptions, check_output, read_options, write_config
from small_fit import square_frames, write_clips, write_video

from flowdistill import fit
from pipeline_lib.data.datasets.events import listed_recordings
from pipeline_lib.data.video.regions import parse_regions, read_regions, write_regions
from pipeline_lib.utils.errors import UserError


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


@pytest.fixture
def clips(tmp_path: Path) -> FitOptions:
    write_clips(tmp_path / "clips", range(1))
    return FitOptions(labels=str(tmp_path / "clips"), backbone="none")


@pytest.mark.parametrize(
    ("num_clips", "num_cores", "subset", "expected"),
    [(4, 16, "train", (1, 4, 3)), (60, 2, "test", (2, 1, 2)), (60, 7, "validation", (3, 2, 2))],
)
def test_shards_threads_and_folds_follow_the_data_and_the_cores(num_clips, num_cores, subset, expected, tmp_path):
    content = write_video(tmp_path / "0.mp4", square_frames("fall", 0)).read_bytes()
    rows = ["path,label,subset"]
    for number in range(num_clips):
        (tmp_path / f"{number}.mp4").write_bytes(content)
        rows.append(f"{number}.mp4,{'ab'[number % 2]},{'train' if number else subset}")
    (tmp_path / "labels.csv").write_text("\n".join(rows))

    write_config(tmp_path / "run", FitOptions(labels=str(tmp_path / "labels.csv"), backbone="none"), num_cores)
    config = yaml.safe_load((tmp_path / "run/config.yaml").read_text())
    dataset = config["datasets"]["videos"]
    assert (dataset["num_shards"], config["hardware"]["num_threads"], dataset["cross_validation"]) == expected


def test_other_options_need_force_and_keep_the_previous_config(clips: FitOptions, tmp_path: Path) -> None:
    run = tmp_path / "run"
    check_output(run, clips, force=False)
    write_config(run, clips, 1)
    write_config(run, clips, 1)
    (run / "report.html").touch()
    check_output(run, clips, force=False)

    other = FitOptions.parse(clips.model_dump() | {"folds": 2})
    with pytest.raises(UserError, match=r"\(folds: default\)"):
        check_output(run, other, force=False)
    check_output(run, other, force=True)

    before = (run / "config.yaml").read_text()
    write_config(run, other, 1)
    assert {path.name: path.read_text() for path in run.glob("config.*.yaml")} == {"config.1.yaml": before}
    assert read_options(run) == other
    (run / "config.yaml").unlink()
    assert read_options(run) is None


@pytest.mark.parametrize("name", ["config.yaml", "report.html", "model.safetensors"])
def test_not_even_force_replaces_foreign_files(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("mine")
    for output in (tmp_path, tmp_path / name):
        with pytest.raises(UserError, match="--output"):
            check_output(output, FitOptions(labels="clips"), force=True)


@pytest.mark.parametrize(
    ("name", "value"), [("folds", 1), ("folds", 21), ("window", 0), ("window", 2), ("encoders", ["unknown"])]
)
def test_an_option_that_cannot_apply_is_named(name: str, value: object, clips: FitOptions, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=name.removesuffix("s")):
        write_config(tmp_path / "run", FitOptions.parse(clips.model_dump() | {name: value}), 1)


def test_regions_that_were_drawn_stay_until_the_option_changes(clips: FitOptions, tmp_path: Path) -> None:
    options = FitOptions(labels=f"{clips.labels}/fall", backbone="none", kind="recordings")
    path = tmp_path / "run/regions.csv"
    write_config(path.parent, options, 1)
    assert not path.exists()

    drawn = parse_regions(["left=0,0,48,72"])
    write_regions(path, drawn)
    write_config(path.parent, options, 1)
    assert read_regions(path) == drawn

    for given in (parse_regions(["right=48,0,48,72"]), {}):
        write_config(path.parent, options.model_copy(update={"regions": given}), 1)
        assert read_regions(path) == given


def test_a_moved_run_reads_the_types_of_its_dataframe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, level in (("a", 50), ("empty", 150)):
        write_video(tmp_path / f"{name}.mp4", np.full((150, 32, 32, 3), level, np.uint8))
    starts = pd.to_timedelta([1.5, 6, None], unit="s")
    labels = pd.DataFrame({"path": ["~/a.mp4", "~/a.mp4", "~/empty.mp4"], "label": [1, 2, None], "start": starts})
    labels["end"] = starts + pd.Timedelta(seconds=2)
    fit(labels, tmp_path / "run", backbone="none", dry_run=True)

    moved = (tmp_path / "run").rename(tmp_path / "moved")
    shutil.rmtree(moved / "output")
    fit(moved, dry_run=True)
    events = listed_recordings(moved / "output/manifests/videos")["a"].events
    assert [event[:3] for event in events] == [("1", 1.5, 3.5), ("2", 6, 8)]
