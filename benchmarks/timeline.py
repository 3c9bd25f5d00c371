"""Measure the timelines of `fit`: accuracy beside a frozen ResNet with a TCN, CPU time, and the speed of `predict`.

    python benchmarks/timeline.py --media FOLDER --output RUNS [egogestar] [rodents] [sparse]
    python benchmarks/timeline.py --media FOLDER --output RUNS thermal_ceiling ceiling_falls --backbone none xclip
    python benchmarks/timeline.py --output RUNS --tcn --groups EGH,DFI jigsaws.csv

A CSV holds the events of real recordings, with their source as `group`. `thermal_ceiling`, `ceiling_falls`,
`blinks` and `mouse_freezing` name such files in FOLDER. For the other sets, the clips of accuracy.py's folds are
joined in random order, so they have cuts, which real recordings lack. In `sparse`, one behavior of the rodents is the
only event, and the rest is background.

For each class, `bias` is the relative error of its total duration. `--learning-curve` also fits on the cached features
with other limits on the number of training steps.

The same command resumes, and the CPU time of `fit` counts only this call. Speed is that of `predict --timeline` on 480p
video, beside decoding it with ffmpeg.
"""

import argparse
import os
import subprocess
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import av
import imageio_ffmpeg
import numpy as np
import pandas as pd
from accuracy import FLOWDISTILL, MEDIA, folds_table
from common import emit, log
from tcn import predict_held_out

from flowdistill.encoders.base import limited_threads
from flowdistill.events import sampling
from flowdistill.events.labels import read_recordings
from flowdistill.events.metrics import OVERLAPS, edit_score, segmental_f1
from flowdistill.events.recording import active
from flowdistill.events.train import FittedEvents, fit_timelines
from flowdistill.fitting.run_folder import open_run
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.inference.events import Event, Span, merge_spans, subtract_spans
from flowdistill.inference.timeline import Timeline, segments
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import read_options
from pipeline_lib.datasets.reserved_labels import ANNOTATED, BACKGROUND

RECORDINGS = {
    "thermal_ceiling": "thermal_ceiling/events.csv",
    "ceiling_falls": "ceiling_falls/events_sparse.csv",
    "blinks": "blinks/events.csv",
    "mouse_freezing": "mouse_freezing/events_both.csv",
}
MAX_FOLDS = 5
FPS = 25
CLIPS_PER_RECORDING = 30
RARE_CLASS = "grooming"
RARE_FRACTION = 0.045
DISTILLED_F1 = {"egogestar": 84.6, "rodents": 56.9}
"""F1@0.5 of a student that was distilled on each fold, which the frozen encoder has to match."""
FFMPEG = [imageio_ffmpeg.get_ffmpeg_exe(), "-v", "error", "-y"]


def join(clips: pd.DataFrame, path: Path) -> list[dict]:
    """Write the clips one after the other at `FPS`, and return their events."""
    events, count = [], 0
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", FPS, options={"crf": "20", "preset": "veryfast"})
        for clip in clips.itertuples():
            with av.open(clip.path) as source:
                frames = list(source.decode(video=0))
            if not count:
                stream.width, stream.height = frames[0].width, frames[0].height
            length = round((frames[-1].time - frames[0].time) * len(frames) / (len(frames) - 1) * FPS)
            for position in range(length):
                frame = av.VideoFrame.from_ndarray(frames[position * len(frames) // length].to_ndarray(format="rgb24"))
                container.mux(stream.encode(frame))
            times = {"start": count / FPS, "end": (count + length) / FPS}
            events.append({"path": path.name, "label": clip.label, **times, "group": clip.fold})
            count += length
        container.mux(stream.encode())
    return events


def make_sparse(table: pd.DataFrame) -> pd.DataFrame:
    """Keep few clips of `RARE_CLASS` in each fold, and make the other classes background, with each clip twice."""
    parts = []
    for _, clips in table.groupby("fold"):
        is_rare = clips["label"] == RARE_CLASS
        background = clips[~is_rare].assign(label="background")
        parts += [background, background, clips[is_rare][: int(2 * RARE_FRACTION * len(background))]]
    return pd.concat(parts)


def join_dataset(media: Path, dataset: str, folder: Path) -> Path:
    """Write recordings and their events into a folder, unless they are there, and return the path of the events."""
    listing = folder / "events.csv"
    if not listing.exists():
        folder.mkdir(parents=True, exist_ok=True)
        table = make_sparse(folds_table(media, "rodents")) if dataset == "sparse" else folds_table(media, dataset)
        events = []
        for fold, clips in table.sample(frac=1, random_state=0).groupby("fold"):
            count = -(-len(clips) // CLIPS_PER_RECORDING)
            for number in range(count):
                events += join(clips[number::count], folder / f"group{fold}_{number}.mp4")
        pd.DataFrame(events).to_csv(listing, index=False)
    return listing


def read_labels(table: pd.DataFrame) -> dict[str, Timeline]:
    """Return the labels of each video, with one row per frame. Time that is not annotated is `missing`."""
    classes = (BACKGROUND, *sorted(set(table["label"].dropna()) - {BACKGROUND, ANNOTATED}))
    labels = {}
    for path, rows in table.groupby("path"):
        video = VideoReader(Path(path), num_threads=1)
        times = video.start + (np.arange(round(video.duration * video.fps)) + 0.5) / video.fps
        events = [Event(row.label, row.start, row.end) for row in rows.dropna(subset="label").itertuples()]
        targets = active([event for event in events if event.label != ANNOTATED], classes, times)
        timeline = Timeline(path, classes, targets, np.zeros(len(times), bool), video.fps, video.start)

        if annotated := [Span(event.start, event.end) for event in events if event.label == ANNOTATED]:
            unknown = subtract_spans([Span(0, timeline.seconds)], merge_spans(annotated))
            timeline = replace(timeline, missing=tuple(unknown))
        labels[path] = timeline
    return labels


def totals(predicted: np.ndarray, truth: np.ndarray, classes: Sequence[str]) -> dict:
    """Compare the predicted and the true seconds (recordings, classes) of each class."""
    biases = 100 * (predicted.sum(axis=0) / truth.sum(axis=0) - 1)
    results = {
        "bias": dict(zip(classes, biases.round(1).tolist(), strict=True)),
        "mean_absolute_bias": round(float(np.abs(biases).mean()), 1),
    }
    if tuple(classes) == ("explore_left", "explore_right"):
        indices = [(left - right) / np.maximum(left + right, 1e-9) for left, right in (predicted.T, truth.T)]
        results["discrimination_index_correlation"] = round(float(np.corrcoef(*indices)[0, 1]), 2)
    return results


def score(timelines: list[Timeline], labels: dict[str, Timeline], videos: set[str]) -> dict:
    """Score the timelines of some videos frame by frame, in percent."""
    predicted = []
    truth = []
    rates = []
    for timeline in timelines:
        path = str(Path(timeline.video).resolve())
        if path in videos:
            expected = labels[path]
            frames = timeline.resample(expected.fps, expected.seconds - expected.start)
            predicted.append(frames.active[~expected.is_missing])
            truth.append(expected.active[~expected.is_missing])
            rates.append([expected.fps])

    metrics = {name: segmental_f1(predicted, truth, overlap) for name, overlap in OVERLAPS.items()}
    pairs = zip(predicted, truth, strict=True)
    metrics["edit"] = float(np.mean([edit_score(segments(ours)[:, 2], segments(true)[:, 2]) for ours, true in pairs]))
    metrics["accuracy"] = float((np.concatenate(predicted) == np.concatenate(truth)).all(axis=1).mean())
    results = {name: round(100 * value, 1) for name, value in metrics.items()}

    seconds = [np.array([frames.sum(axis=0) for frames in masks]) / rates for masks in (predicted, truth)]
    return results | totals(*seconds, expected.classes[1:])


def train_again(run: Path) -> FittedEvents:
    """Train the model of a finished run on its cached features."""
    with limited_threads(1):
        return fit_timelines(open_run(run), read_recordings(read_options(run)))


def learning_curve(run: Path, limits: Sequence[int]) -> dict[int, float]:
    """Return the held-out F1@0.5 of a finished run for other limits on the number of training steps."""
    scores = {}
    for limit in limits:
        with patch.object(sampling, "DEFAULT_STEPS", limit):
            scores[limit] = round(100 * train_again(run).results.score, 1)
    return scores


def run_folder(folder: Path, backbone: str) -> Path:
    """Return the output folder of `fit` with a backbone."""
    return folder / f"run-{Path(backbone).name}"


def accuracy(listing: Path, folder: Path, backbone: str, arguments: argparse.Namespace) -> dict:
    """Run `fit` with folds of whole groups, and score each model on all groups and on `--groups`."""
    table = pd.read_csv(listing, dtype={"group": str})
    table["path"] = [str((listing.parent / path).resolve()) for path in table["path"]]
    labels = read_labels(table)

    run = run_folder(folder, backbone)
    options = ["--backbone", backbone]
    if table["group"].nunique() > 1:
        options += ["--folds", str(min(table["group"].nunique(), MAX_FOLDS))]
    cost = timed([*FLOWDISTILL, "fit", listing, "-o", run, *options])
    feature_bytes = sum(path.stat().st_size for path in RunLayout(run).root.rglob("*.npz"))

    # A run keeps only the predicted events, so the model is trained again for their probabilities.
    fitted = train_again(run)
    evaluation = fitted.results
    held_out = fitted.predictions
    models = {"fit": held_out}
    if arguments.tcn:
        groups = dict(zip(table["path"], table["group"], strict=True))
        models["tcn"] = predict_held_out(labels, groups, cache=folder / "resnet")

    minutes = sum(timeline.seconds for timeline in labels.values()) / 60
    results = {
        "minutes": round(minutes, 1),
        "event_fraction": round(float(np.concatenate([one.active.any(axis=1) for one in labels.values()]).mean()), 3),
        "cpu_seconds_per_minute": round(cost["cpu"] / minutes, 1),
        "peak_memory_mib": cost["memory"],
        "feature_mb_per_hour": round(feature_bytes / 1e6 / (minutes / 60), 1),
        "thresholds": evaluation.thresholds,
        "table": evaluation.models,
        "unfamiliar_fraction": round(float(np.concatenate([one.unfamiliar for one in held_out]).mean()), 3),
    }
    if arguments.learning_curve:
        results["learning_curve"] = learning_curve(run, arguments.learning_curve)
    for name, timelines in models.items():
        results[name] = score(timelines, labels, set(labels))
        if arguments.groups:
            videos = table["path"][table["group"].isin(arguments.groups.split(","))]
            results[f"{name} on {arguments.groups}"] = score(timelines, labels, set(videos))
    return results


def timed(command: list) -> dict:
    """Return the wall time and CPU time of a command in seconds, and its peak memory in MiB."""
    start = time.perf_counter()
    _, status, usage = os.wait4(subprocess.Popen(command, stdout=subprocess.DEVNULL).pid, 0)
    assert status == 0, command
    wall, cpu = time.perf_counter() - start, usage.ru_utime + usage.ru_stime
    return {"wall": round(wall, 1), "cpu": round(cpu, 1), "memory": usage.ru_maxrss // 1024}


def speed(folder: Path, run: Path, minutes: int) -> dict:
    minute, video = folder / "minute.mkv", folder / "long.mkv"
    source = ["-stream_loop", "-1", "-i", folder / "group1_0.mp4", "-t", "60", "-vf", "scale=854:480,fps=30"]
    subprocess.run([*FFMPEG, *source, "-preset", "veryfast", minute], check=True)
    subprocess.run([*FFMPEG, "-stream_loop", str(minutes - 1), "-i", minute, "-c", "copy", video], check=True)
    return {
        "seconds": 60 * minutes,
        "predict": timed([*FLOWDISTILL, "predict", run, video, "--timeline", "-o", folder / "long.csv"]),
        "decode": timed([*FFMPEG, "-i", video, "-f", "null", "-"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("datasets", nargs="*", default=["egogestar", "rodents", "sparse"])
    parser.add_argument("--media", type=Path, default=MEDIA)
    parser.add_argument("--output", type=Path, default=Path("output/timeline"))
    parser.add_argument("--backbone", nargs="+", default=["none"], help="each gets a run")
    parser.add_argument("--tcn", action="store_true", help="also train the reference of tcn.py")
    parser.add_argument("--learning-curve", type=int, nargs="+", metavar="STEPS", help="limits on the training steps")
    parser.add_argument("--groups", help="also score only these groups, separated by commas")
    parser.add_argument(
        "--minutes", type=int, default=10, help="length of the video that is timed on a joined set; 0 skips it"
    )
    arguments = parser.parse_args()

    results = {}
    for dataset in arguments.datasets:
        folder = arguments.output / Path(dataset).stem
        if dataset in RECORDINGS:
            listing = arguments.media / RECORDINGS[dataset]
        elif dataset.endswith(".csv"):
            listing = Path(dataset)
        else:
            listing = join_dataset(arguments.media.absolute(), dataset, folder)

        results[dataset] = {}
        for backbone in arguments.backbone:
            results[dataset][backbone] = accuracy(listing, folder, backbone, arguments)
            log(f"{dataset}, backbone {backbone}: {results[dataset][backbone]}")

    dataset, backbone = arguments.datasets[0], arguments.backbone[0]
    if arguments.minutes and dataset not in RECORDINGS and not dataset.endswith(".csv"):
        folder = arguments.output / dataset
        results["speed"] = speed(folder, run_folder(folder, backbone), arguments.minutes)
    first = results[dataset][backbone]
    reference = first["tcn"]["f1_50"] if arguments.tcn else DISTILLED_F1.get(dataset)
    emit("timeline", first["fit"]["f1_50"], "F1@0.5", reference, conditions=results)


if __name__ == "__main__":
    main()
