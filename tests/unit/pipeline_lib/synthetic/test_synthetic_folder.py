"""Test the videos, lists and completion marker of a synthetic dataset."""

import csv
import json
from pathlib import Path

import av
import numpy as np
import pytest

from flowdistill.__main__ import main
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import DatasetConfig, SyntheticConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.synthetic.stage import encode, generate
from pipeline_lib.synthetic.videos import render, sample_scene
from pipeline_lib.utils.errors import UserError

SMALL = SyntheticConfig(num_train=24, num_validation=8, num_frames=6, seed=3)


def _files(folder: Path) -> dict[str, str]:
    return {
        path.relative_to(folder).as_posix(): file_digest(path)
        for path in sorted(folder.rglob("*"))
        if path.is_file() and not path.name.endswith((".lock", ".run.json"))
    }


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("synthetic") / "small"
    generate("small", SMALL, output, num_threads=2)
    return output


@pytest.mark.slow
def test_lists_name_every_video_and_balance_the_classes(folder: Path) -> None:
    for subset, size in (("train", 24), ("validation", 8)):
        rows = _rows(folder / f"{subset}.csv")
        assert len(rows) == size
        assert all((folder / row["path"]).is_file() for row in rows)
        labels = [row["label"] for row in rows]
        assert len(set(labels)) == 8 and all(labels.count(label) == size // 8 for label in labels)
        assert labels == [sample_scene(SMALL, subset, index).label for index in range(size)]


@pytest.mark.slow
def test_videos_decode_to_the_rendered_frames(folder: Path) -> None:
    sizes, rates, num_rotated = set(), set(), 0
    for index in range(SMALL.num_train):
        scene = sample_scene(SMALL, "train", index)
        with av.open(str(folder / f"train/train_{index:06d}.mp4")) as container:
            stream = container.streams.video[0]
            assert stream.codec_context.name == "h264" and stream.average_rate == scene.fps
            decoded = list(container.decode(stream))
        images = np.stack([frame.to_ndarray(format="rgb24") for frame in decoded])
        # PyAV gives the angle of the display matrix counter-clockwise: −90 is a clockwise quarter turn.
        assert {frame.rotation for frame in decoded} == {-90 if scene.rotated else 0}
        if scene.rotated:
            images = np.rot90(images, -1, axes=(1, 2))
            num_rotated += 1
        expected = render(scene)
        assert images.shape == expected.shape == (6, scene.height, scene.width, 3)
        assert np.abs(images.astype(int) - expected).mean() < 8  # 4:2:0 chroma of saturated colors
        sizes.add((scene.height, scene.width))
        rates.add(scene.fps)
    assert num_rotated > 0 and len(rates) >= 4
    assert any(height > width for height, width in sizes) and any(height < width for height, width in sizes)


@pytest.mark.slow
def test_bytes_depend_on_the_seed_and_not_on_threads(folder: Path, tmp_path: Path) -> None:
    generate("again", SMALL, tmp_path / "again", num_threads=1)
    assert _files(tmp_path / "again") == _files(folder)
    generate("other", SMALL.model_copy(update={"seed": 4}), tmp_path / "other", num_threads=2)
    mine, other = _files(folder), _files(tmp_path / "other")
    assert all(mine[path] != other[path] for path in mine if path.endswith(".mp4"))


@pytest.mark.slow
def test_the_marker_lists_every_file_and_is_written_last(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    marker = json.loads((folder / "synthetic.json").read_text())
    files = _files(folder)
    del files["synthetic.json"]
    assert marker["files"] == files
    assert marker["provenance"]["parameters"]["seed"] == 3 and marker["provenance"]["versions"]["av"]

    # An interrupted run leaves no stale list or marker. The next run completes the dataset and cleans up.
    output = tmp_path / "interrupted"
    generate("first", SMALL.model_copy(update={"num_train": 40}), output)
    calls = []

    def failing(*arguments: object) -> None:
        calls.append(arguments)
        if len(calls) > 5:
            raise KeyboardInterrupt
        encode(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr("pipeline_lib.synthetic.stage.encode", failing)
    with pytest.raises(KeyboardInterrupt):
        generate("second", SMALL, output)
    assert not (output / "synthetic.json").exists() and not list(output.glob("*.csv"))
    monkeypatch.undo()
    generate("second", SMALL, output)
    assert _files(output) == _files(folder)


@pytest.mark.slow
def test_command_writes_videos(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tiny = SyntheticConfig(family="trajectories", num_train=2, num_validation=1, num_frames=4)
    spec = ManifestSpec(name="tiny", dataset=DatasetConfig(format="synthetic", synthetic=tiny))
    arguments = ["job", "generate", "--output", str(tmp_path / "tiny"), "--threads", "2", "--spec"]
    assert main([*arguments, spec.model_dump_json()]) == 0
    assert "train/train_000001.mp4" in json.loads((tmp_path / "tiny/synthetic.json").read_text())["files"]

    assert main([*arguments, "{}"]) == 2
    assert "spec.dataset" in capsys.readouterr().err


def test_a_folder_with_user_videos_is_not_modified(tmp_path: Path) -> None:
    mine = tmp_path / "train" / "run" / "mine.mp4"
    mine.parent.mkdir(parents=True)
    mine.write_bytes(b"mine")
    (tmp_path / "train.csv").write_text("path,label\nrun/mine.mp4,run\n")
    with pytest.raises(UserError, match=r"train, train\.csv"):
        generate("tiny", SMALL, tmp_path)
    assert mine.read_bytes() == b"mine" and len(list(tmp_path.rglob("*"))) == 4


def test_an_encoder_failure_leaves_no_file(tmp_path: Path) -> None:
    with pytest.raises(av.FFmpegError):
        encode(np.zeros((2, 31, 31, 3), np.uint8), 25, False, tmp_path / "video.mp4")
    assert not list(tmp_path.iterdir())
