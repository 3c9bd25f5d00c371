"""Fuse appearance and motion over whole recordings, fit the temporal model, and evaluate the timelines."""

import math
import shutil
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import torch

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import EVENTS, Layout
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.fusions import FusionSpec
from pipeline_lib.data.labels.events import BACKGROUND, Event, active
from pipeline_lib.data.labels.listing import check_single_label
from pipeline_lib.data.loading.index import ClipIndex, OpenShards
from pipeline_lib.data.video.in_memory import JpegVideo
from pipeline_lib.fit.fuse import Branches, Fused, Probe
from pipeline_lib.fit.stacking import bootstrap_interval, choose_thresholds, per_class
from pipeline_lib.inference.timeline import centers, decide, fit_bias, interpolate, posterior, smooth, time_step
from pipeline_lib.inference.windows import Scan, Source, Track
from pipeline_lib.metrics.segmentation import match_segments, segmentation_metrics, segments
from pipeline_lib.report.parts import MAX_MISTAKES, Mistake
from pipeline_lib.report.timelines import ethogram

SMOOTHING_WIDTHS = (1, 3, 5, 9, 13, 17)
"""The moving averages, in steps, among which the sliding-window baseline chooses on the training folds."""
PENALTIES = (0, 2, 4, 6, 8, 12, 16)
"""The same for the temporal model: the cost of changing the class, in nats."""
MAX_ETHOGRAMS = 4


class Decoder(NamedTuple):
    """Turns a recording's logits into probabilities, as ``function(logits + bias, setting, multi_label)``."""

    function: Callable[[np.ndarray, int, bool], np.ndarray]
    bias: np.ndarray
    setting: int
    thresholds: tuple[float, ...] | None


@dataclass
class Stored:
    """A recording in the shards. ``chunks`` are its manifest rows in order, with their ``row`` in ``index``."""

    chunks: pd.DataFrame
    index: ClipIndex
    events: list[Event]

    def __post_init__(self) -> None:
        self._rows, self._shards = self.chunks["row"].to_numpy(), OpenShards()
        self._starts, self.start = self.chunks["start"].to_numpy(), float(self.chunks["start"].iloc[0])
        self.name, self.fps = str(self.chunks.index[0]).rpartition("_")[0], float(self.index.fps[self._rows].max())
        last = self.index.video(self._rows[-1])
        self.num_frames = round((self._starts[-1] + last.num_frames / last.fps - self.start) * self.fps)

    def frames(self, first: int) -> Generator[bytes, None, None]:
        """Yield the JPEGs from a frame on. They are found by time, so that rounding in the chunks cannot add up."""
        for frame in range(first, self.num_frames):
            second = self.start + frame / self.fps
            chunk = np.searchsorted(self._starts, second + 1e-6) - 1
            video = self.index.video(self._rows[chunk])
            position = min(int((second - self._starts[chunk]) * video.fps + 1e-3), video.num_frames - 1)
            shard = self._shards[self.index.frames_paths[self.index.shards[video.row]]]
            yield bytes(shard.read_frames([int(self.index.frames_first[video.row]) + position])[0])

    def times(self, step: float) -> np.ndarray:
        """Return the center of each step, in seconds of the video file."""
        return self.start + centers(math.ceil(self.num_frames / self.fps / step - 1e-6), step)


class TimelineBranches(Branches):
    """``Branches`` in which each time step of a recording takes the place of a video."""

    # Neighboring steps share their frames, so only longer stretches count as independent evidence.
    rows_per_sample = 32

    def __init__(self, spec: FusionSpec, layout: Layout, key: str) -> None:
        super().__init__(spec, layout, key)
        assert spec.window is not None
        if not self.multi_label:
            check_single_label(layout, spec.dataset)
        self.window, self.step = spec.window, time_step(spec.window)
        self.cache = layout.fusion(spec.name).with_name(".windows")
        events = read_table(layout.manifest_folder(spec.dataset) / EVENTS).to_pandas()
        chunks = self.videos.assign(row=self.videos.index.map(self.rows["student"])).sort_values(["path", "start"])
        # Time that is not annotated or cannot be decoded divides a recording.
        is_first = (chunks["path"] != chunks["path"].shift()) | (chunks["start"] != chunks["end"].shift())
        self.recordings = []
        for _, rows in chunks.groupby(is_first.cumsum()):
            inside = events[events["id"].isin(rows.index)][["label", "start", "end"]].drop_duplicates()
            self.recordings.append(Stored(rows, self.indexes["student"], [Event(*row) for row in inside.to_numpy()]))
        self.targets = [active(one.events, self.classes, one.times(self.step)) for one in self.recordings]
        self.firsts = pd.concat([one.chunks.iloc[:1] for one in self.recordings]).filter(regex="^(subset_|group)")
        self.videos = self.firsts.iloc[np.repeat(range(len(self.targets)), list(map(len, self.targets)))]
        targets = np.concatenate(self.targets)
        self.labels = targets if self.multi_label else targets.argmax(axis=1)
        self.is_event = np.array(self.classes) != BACKGROUND

    def held_out(self, splits: Sequence[int], subset: str = "validation") -> list[int]:
        """Return the positions in ``recordings`` of the splits' subsets."""
        return [row for split in splits for row in np.flatnonzero(self.firsts[f"subset_{split}"] == subset).tolist()]

    def _appearance(self, recording: Stored) -> tuple[np.ndarray, np.ndarray]:
        """Return the frozen features (N, D) of a recording's windows, and their centers in seconds."""
        parts = [np.stack(self.features[[id]].tolist()) for id in recording.chunks.index]
        starts = recording.chunks["start"]
        times = [start + centers(len(part), self.window) for start, part in zip(starts, parts, strict=True)]
        return np.concatenate(parts).astype(np.float64), np.concatenate(times)

    def _training_set(self, split: int) -> tuple[np.ndarray, np.ndarray]:
        recordings = [self.recordings[row] for row in self.held_out([split], "train")]
        features, times = zip(*map(self._appearance, recordings), strict=True)
        targets = np.concatenate(
            [active(one.events, self.classes, t) for one, t in zip(recordings, times, strict=True)]
        )
        return np.concatenate(features), targets if self.multi_label else targets.argmax(axis=1)

    def _logits(self, branch: str | Probe, split: int) -> np.ndarray:
        recordings, parts = [self.recordings[row] for row in self.held_out([split])], []
        if not isinstance(branch, str):
            weight, bias = self.classifier(split, branch)
            for one in recordings:
                features, times = self._appearance(one)
                parts.append(interpolate(features @ weight.T + bias, times, one.times(self.step)))
            return np.concatenate(parts)
        trained = self.model(branch, split)
        frame_format, forward = (
            trained.config.frame_format or FrameFormat(),
            lambda batch: trained.network(batch["rgb"]),
        )
        track = Track(self.window, self.step, frame_format, trained.sampling, forward, trained.device)
        for one in recordings:
            source = Source(one.name, one.frames, frame_format, one.fps, one.num_frames / one.fps, one.fps)
            parts.append(Scan(source, [track], self.cache, digest([self.key, split, one.chunks.index[0]])).read(0))
        return np.concatenate(parts)

    def by_recording(self, roles: tuple[str, ...], folds: tuple[int, ...], splits: Sequence[int]) -> list[np.ndarray]:
        """Return the fused logits of each recording that ``splits`` hold out, with weights from ``folds``."""
        weights, sizes = self.select(roles, folds), [len(self.targets[row]) for row in self.held_out(splits)]
        return np.split(np.concatenate([self.fused(weights, split) for split in splits]), np.cumsum(sizes)[:-1])

    def decoder(self, roles: tuple[str, ...], folds: tuple[int, ...], is_temporal: bool) -> Decoder:
        """Choose the decoder with the best F1@0.5 on the folds."""
        logits, targets = self.by_recording(roles, folds, folds), [self.targets[row] for row in self.held_out(folds)]
        bias = fit_bias(
            np.concatenate(logits), np.concatenate(targets), self.classes.index(BACKGROUND), self.multi_label
        )
        function, scored = posterior if is_temporal else smooth, []
        for setting in PENALTIES if is_temporal else SMOOTHING_WIDTHS:
            probabilities, thresholds = [function(values + bias, setting, self.multi_label) for values in logits], None
            if self.multi_label:
                thresholds = choose_thresholds(np.concatenate(probabilities), np.concatenate(targets))
            predicted = [decide(values, thresholds)[:, self.is_event] for values in probabilities]
            score = segmentation_metrics(predicted, [values[:, self.is_event] for values in targets])["f1_50"]
            scored.append((score, Decoder(function, bias, setting, thresholds)))
        return max(scored, key=lambda entry: entry[0])[1]

    def _predict(self, roles: tuple[str, ...], splits: list[int], is_temporal: bool) -> list[tuple[np.ndarray, ...]]:
        """Return the probabilities and the decisions of each held-out recording, without background."""
        outputs = []
        for split in splits:
            folds = self.folds(but=split)
            function, bias, setting, thresholds = self.decoder(roles, folds, is_temporal)
            logits = self.by_recording(roles, folds, [split])
            probabilities = (function(values + bias, setting, self.multi_label) for values in logits)
            outputs += [(one[:, self.is_event], decide(one, thresholds)[:, self.is_event]) for one in probabilities]
        return list(zip(*outputs, strict=True))

    def evaluate(self, splits: list[int]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Compare the temporal model with sliding windows and with each branch alone."""
        final, rows = " + ".join(self.roles), self.held_out(splits)
        variants = {role: ((role,), True) for role in self.roles} | {final: (self.roles, True)}
        variants["sliding windows"] = (self.roles, False)
        outputs = {}
        with Progress("evaluating", len(variants), "models") as progress:
            for name, (roles, is_temporal) in variants.items():
                outputs[name] = self._predict(roles, splits, is_temporal)
                progress.advance()
        truth = [self.targets[row][:, self.is_event] for row in rows]
        # The bootstrap resamples groups, and stretches of about ten events.
        stretch = round(10 * self.window / self.step)
        sizes = [math.ceil(len(labels) / stretch) for labels in truth]
        groups, f1s, models = np.repeat(self.firsts["group"].to_numpy()[rows], sizes), {}, {}
        for name, (_, decisions) in outputs.items():
            counts = []
            for predicted, labels, size in zip(decisions, truth, sizes, strict=True):
                starts, matched = match_segments(segments(predicted), segments(labels), 0.5)
                counts.append([np.bincount(starts // stretch, values, size) for values in (matched, None)])
            hits, totals = np.concatenate(counts, axis=1)
            f1s[name] = lambda weights, hits=hits, totals=totals: weights @ hits / max(weights @ totals, 1)
            models[name] = segmentation_metrics(decisions, truth) | {"interval": bootstrap_interval(f1s[name], groups)}
        classes = [name for name in self.classes if name != BACKGROUND]
        probabilities, decisions = outputs[final]
        results = {
            "metric": "f1_50",
            "models": models,
            "final": final,
            "gain": self.gain(f1s, final, "appearance" if len(self.roles) > 1 else "sliding windows", groups),
            "per_class": per_class(classes, *map(np.concatenate, (probabilities, decisions, truth))),
            "num_evaluated": len({self.recordings[row].name for row in rows}),
            "num_train": len({self.recordings[row].name for row in self.held_out([self.spec.final_split], "train")}),
        }
        shown = list(zip([self.recordings[row] for row in rows], decisions, truth, strict=True))
        ethograms = []
        for one, *pair in shown[:MAX_ETHOGRAMS]:
            layers = [self._events(classes, labels) for labels in pair]
            ethograms.append((Path(one.name).name, ethogram(classes, layers, len(pair[0]) * self.step, one.start)))
        return results, {"mistakes": self._mistakes(classes, shown), "ethograms": ethograms}

    def _events(self, classes: Sequence[str], labels: np.ndarray) -> list[Event]:
        return [Event(classes[label], first * self.step, last * self.step) for first, last, label in segments(labels)]

    def _mistakes(self, classes: list[str], shown: Sequence[tuple[Stored, np.ndarray, np.ndarray]]) -> list[Mistake]:
        """Return the window in the middle of each of the longest wrong stretches."""
        wrong = [
            (last - first, (first + last) // 2, one, predicted, truth)
            for one, predicted, truth in shown
            for first, last, _ in segments((predicted != truth).any(axis=1, keepdims=True)).tolist()
        ]
        mistakes = []
        for _, step, one, *pair in sorted(wrong, key=lambda entry: -entry[0])[:MAX_MISTAKES]:
            predicted, label = (" | ".join(np.array(classes)[labels[step]]) or BACKGROUND for labels in pair)
            frames = one.frames(max(0, round(((step + 0.5) * self.step - self.window / 2) * one.fps)))
            jpegs = [jpeg for jpeg, _ in zip(frames, range(math.ceil(self.window * one.fps)), strict=False)]
            note = f"{Path(one.name).name} at {one.start + step * self.step:.0f} s"
            mistakes.append(Mistake(label, predicted, note, self.clip(JpegVideo.from_jpegs(jpegs, one.fps))))
        return mistakes

    def final_model(self) -> Fused:
        """Add the temporal model, fitted on all out-of-fold logits, and its thresholds."""
        config, tensors, weights = super().final_model()
        _, bias, penalty, thresholds = self.decoder(self.roles, self.folds(), is_temporal=True)
        tensors |= {"temporal.bias": torch.from_numpy(bias), "temporal.penalty": torch.tensor([float(penalty)])}
        return config.model_copy(update={"window": self.window, "thresholds": thresholds}), tensors, weights

    def finish(self) -> dict[str, float]:
        """Delete the logits that an interrupted job would resume from. Times per video do not apply."""
        shutil.rmtree(self.cache, ignore_errors=True)
        return {}
