"""Time-stamped labels, the metrics of timelines, and sliding windows over long videos."""

import itertools
import subprocess
from pathlib import Path

import av
import numpy as np
import pytest
import simplejpeg
import torch
from sklearn.metrics import f1_score

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.data.datasets.annotation_files import read_listing
from pipeline_lib.data.labels.events import Event
from pipeline_lib.data.labels.formats import read_rows
from pipeline_lib.data.labels.scan import scan_dataset
from pipeline_lib.data.manifest.build import build_manifest
from pipeline_lib.data.manifest.data_checks import check_table
from pipeline_lib.data.manifest.schema import LabelNotes
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
from pipeline_lib.fit.autoconfig import config_text
from pipeline_lib.inference import features
from pipeline_lib.inference import windows as scan
from pipeline_lib.inference.features import whole_frames
from pipeline_lib.inference.timeline import Timeline, fit_bias, posterior
from pipeline_lib.metrics.segmentation import segmentation_metrics
from pipeline_lib.report import timelines as write
from pipeline_lib.utils.errors import UserError


def runs(labels: np.ndarray) -> list[tuple[int, set[int]]]:
    """List the class and the frames of each segment. Class 0 is background."""
    groups = itertools.groupby(range(len(labels)), key=labels.__getitem__)
    return [(label, set(frames)) for label, frames in groups if label]


def levenshtein(first: list[int], second: list[int]) -> int:
    table = np.add.outer(np.arange(len(first) + 1), np.arange(len(second) + 1))
    for i, j in itertools.product(range(len(first)), range(len(second))):
        table[i + 1, j + 1] = min(table[i, j + 1] + 1, table[i + 1, j] + 1, table[i, j] + (first[i] != second[j]))
    return int(table[-1, -1])


def test_the_metrics_follow_the_definitions_of_ms_tcn() -> None:
    rng, recordings = np.random.default_rng(0), []
    for _ in range(6):
        truth = np.repeat(rng.integers(4, size=30), rng.integers(1, 20, size=30))
        noise = np.repeat(rng.integers(4, size=len(truth)), 4)[: len(truth)]
        recordings.append((np.where(np.repeat(rng.random(len(truth)) < 0.3, 4)[: len(truth)], noise, truth), truth))
    ours = segmentation_metrics(
        *([labels[:, None] == [1, 2, 3] for labels in side] for side in zip(*recordings, strict=True))
    )
    pairs = [(runs(predicted), runs(truth)) for predicted, truth in recordings]
    for key, overlap in (("f1_10", 0.1), ("f1_25", 0.25), ("f1_50", 0.5)):
        hits = 0
        for predicted, truth in pairs:
            ious = np.array([[(a == b) * len(x & y) / len(x | y) for b, y in truth] for a, x in predicted])
            hits += len({row.argmax() for row in ious if row.max() >= overlap})
        precision, recall = (hits / sum(map(len, side)) for side in zip(*pairs, strict=True))
        assert ours[key] == pytest.approx(2 * precision * recall / (precision + recall))
    edits = [1 - levenshtein(*([label for label, _ in side] for side in pair)) / max(map(len, pair)) for pair in pairs]
    predicted, truth = map(np.concatenate, zip(*recordings, strict=True))
    assert ours["edit"] == pytest.approx(np.mean(edits))
    assert ours["accuracy"] == pytest.approx((predicted == truth).mean())
    assert ours["macro_f1"] == pytest.approx(f1_score(truth, predicted, average="macro"))


def counter(path: Path, seconds: int, rate: str = "10") -> Path:
    """Write a video whose gray level is twice the time in seconds."""
    source = f"color=s=32x32:r={rate}:d={seconds},format=gray,geq=lum=2*T,format=yuv420p"
    command = [ffmpeg_executable(), "-v", "error", "-f", "lavfi", "-i", source, "-crf", "5", "-g", "50", path]
    subprocess.run(command, check=True)
    return path


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("recordings")
    counter(folder / "long.mp4", 125), counter(folder / "short.mp4", 10)
    return folder


def listed(folder: Path, *rows: str) -> Path:
    (folder / "events.csv").write_text("\n".join(["path,label,start,end", *rows]))
    return folder / "events.csv"


def test_windows_have_the_labels_at_their_centers_and_a_recording_is_one_group(folder: Path) -> None:
    found = scan_dataset(
        listed(folder, "long.mp4,walk,1:00,1:04", "long.mp4,talk,63,65", "long.mp4,talk,0,2", "short.mp4,,,")
    )
    listing = read_listing(found.dataset)
    assert (found.multi_label, found.dataset.window) == (True, 2.0)
    assert [(video.group, video.start, video.end) for video in listing.videos] == [
        ("long", 0, 62),
        ("long", 62, 125),
        ("short", 0, 10),
    ]
    starts, windows = {video.id: video.start for video in listing.videos}, listing.tables["windows.parquet"].to_pylist()
    for window in windows:
        second = starts[window["id"]] + (window["start"] + window["end"]) / 2
        events = {"talk": 63 <= second < 65 or second < 2, "walk": 60 <= second < 64}
        expected = [name for name, is_on in events.items() if is_on and window["id"].startswith("long")]
        assert window["labels"] == (expected or ["background"])
    assert sum(window["labels"] != ["background"] for window in windows) == (5 + 2) / 0.5
    assert not scan_dataset(listed(folder, "long.mp4,walk,0,4", "long.mp4,talk,4,6", "short.mp4,talk,1,2")).multi_label


def test_the_data_checks_tell_chunks_from_videos(folder: Path, tmp_path: Path) -> None:
    dataset = scan_dataset(listed(folder, "long.mp4,walk,0,4", "short.mp4,walk,1,2")).dataset
    build_manifest(ManifestSpec(name="a", dataset=dataset), tmp_path / "manifests" / "a", 1)
    text = " ".join(check_table(tmp_path / "manifests" / "a").split())
    assert "3 chunks of 2 classes" in text and "3 chunks in 2 groups" in text and "3 videos" not in text


@pytest.mark.parametrize("levels", [15, 255])
def test_a_flat_recording_gets_a_warning(levels: int, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    frames, image = FrameFormat(short_side=32), np.zeros((32, 32, 3), np.uint8)
    image[:16] = levels
    track = scan.Track(
        1.0, 1.0, frames, whole_frames(4, 16), lambda batch: batch["rgb"][:, 0, 0, 0], torch.device("cpu")
    )
    source = scan.Source("a", lambda _: (simplejpeg.encode_jpeg(image) for _ in range(20)), frames, 10.0, 2.0, 10.0)
    scan.Scan(source, [track], tmp_path, "key")
    assert ("normalize_contrast" in caplog.text) == (levels == 15)


def test_a_video_that_does_not_decode_leaves_no_part_folder(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames = FrameFormat(short_side=32)
    track = scan.Track(1.0, 1.0, frames, whole_frames(4, 16), lambda batch: batch["rgb"], torch.device("cpu"))
    source = scan.Source("a", lambda _: (jpeg for jpeg in ()), frames, 10.0, 10.0, 10.0)
    monkeypatch.setattr(features, "open_file", lambda *_: source)
    monkeypatch.setattr(features.Extractor, "_track", lambda *_: track)
    with pytest.raises(UserError, match="no frame decodes"):
        features.Extractor([None], 4, None, 1.0, False, "cpu", 1).write(folder / "short.mp4", tmp_path / "a.npy")
    assert not list(tmp_path.iterdir())


def test_fewer_recordings_than_folds_are_refused(folder: Path) -> None:
    with pytest.raises(UserError, match="--folds"):
        config_text(listed(folder, "long.mp4,walk,0,4", "short.mp4,walk,1,2"), None, None, False, False)


def test_an_ethogram_shows_the_times_of_the_file() -> None:
    html = write.ethogram(["walk"], [[Event("walk", 0, 2)]], 8.0, 3598.0)
    assert "00:59:58.0 to 01:00:00.0" in html and "01:00:06" in html


def test_the_outputs_hold_the_merged_events(tmp_path: Path) -> None:
    probabilities = np.zeros((40, 3), np.float32)
    probabilities[5:20, 1], probabilities[15:40, 2] = 0.8, 0.4
    timeline = Timeline("a.mp4", ("background", "<a>", "b"), probabilities, 10.0, thresholds=(0.0, 0.5, 0.3))
    assert [event[:3] for event in timeline.events] == [("<a>", 0.5, 2.0), ("b", 1.5, 4.0)]
    for suffix in write.WRITERS:
        write.write(tmp_path / f"out{suffix}", [timeline])
    rows = read_rows(tmp_path / "out.boris", {}, LabelNotes())
    assert [(row.label, *row.span) for row in rows if row.label != "annotated"] == [
        event[:3] for event in timeline.events
    ]
    assert (tmp_path / "out.csv").read_text().splitlines()[1:] == ["a.mp4,<a>,0.5,2.0,0.8000", "a.mp4,b,1.5,4.0,0.4000"]
    with av.open(tmp_path / "out.vtt") as subtitles:
        cues = [(packet.pts, packet.duration) for packet in subtitles.demux() if packet.size]
    assert cues == [(500, 1500), (1500, 2500)]
    assert "<a>" not in (tmp_path / "out.html").read_text()


class KilledError(Exception):
    pass


@pytest.mark.parametrize(("rate", "fps"), [("10", None), ("30000/1001", 12.0)])
def test_windows_lie_at_their_times_and_a_killed_scan_resumes(tmp_path: Path, rate: str, fps: float | None) -> None:
    frames, calls = FrameFormat(short_side=32, fps=fps, jpeg_quality=100), []
    source = scan.open_file(counter(tmp_path / "a.mp4", 100, rate), lambda _: [frames], 1)

    def outputs(folder: str, limit: int | None = None) -> np.ndarray:
        def level(batch: dict[str, torch.Tensor]) -> torch.Tensor:
            calls.append(len(batch["rgb"]))
            if len(calls) == limit:
                raise KilledError
            return 127.5 * (batch["rgb"].mean(dim=(1, 3, 4)) + 1)

        calls.clear()
        small = frames.model_copy(update={"short_side": 16})
        track = scan.Track(4.0, 0.5, small, whole_frames(4, 16), level, torch.device("cpu"))
        return scan.Scan(source, [track], tmp_path / folder, "key").read(0)

    whole = outputs("whole")
    assert len(whole) in (200, 201)
    expected = (np.arange(200)[:, None] + 0.5) * 0.5 + [-1.5, -0.5, 0.5, 1.5]
    np.testing.assert_allclose(whole[4:196] / 2, expected[4:196], atol=1.1)
    with pytest.raises(KilledError):
        outputs("killed", limit=20)
    finished = sum(calls[:-1])
    assert np.array_equal(outputs("killed"), whole) and sum(calls) == len(whole) - finished


@pytest.mark.slow
@pytest.mark.parametrize("multi_label", [False, True])
def test_the_temporal_model_removes_flicker(multi_label: bool) -> None:
    rng = np.random.default_rng(0)
    targets = [np.repeat(rng.integers(3, size=80), 12)[:, None] == np.arange(3) for _ in range(2)]
    logits = [2 * labels - 1 + rng.normal(size=labels.shape) for labels in targets]
    probabilities = posterior(logits[1], 4, multi_label)
    before, after = (
        segmentation_metrics([scores.argmax(axis=1)[:, None] == np.arange(3)], targets[1:])["f1_50"]
        for scores in (logits[1], probabilities)
    )
    assert before < 0.5 and after > 0.9


def test_the_posterior_is_the_sum_over_all_paths() -> None:
    logits, expected = np.random.default_rng(0).normal(size=(5, 3)), np.zeros((5, 3))
    transitions = np.eye(3) + np.exp(-2.0)
    for path in itertools.product(range(3), repeat=5):
        expected[range(5), path] += np.exp(logits[range(5), path].sum()) * transitions[path[:-1], path[1:]].prod()
    np.testing.assert_allclose(posterior(logits, 2, False), expected / expected.sum(axis=1, keepdims=True), rtol=1e-5)
    binary = posterior(logits[:, :2] * [1, 0], 2, False)[:, 0]
    np.testing.assert_allclose(posterior(logits, 2, True)[:, 0], binary, rtol=1e-5)


def test_the_bias_restores_the_prior() -> None:
    targets = np.repeat(np.eye(2, dtype=bool), [9000, 1000], axis=0)
    bias = fit_bias(np.zeros(targets.shape, np.float32), targets, 0, False)
    assert bias[0] - bias[1] == pytest.approx(np.log(9), abs=0.01)
