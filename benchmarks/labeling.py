"""Simulate a user of `flowdistill review`, with the page's own selection code.

    python benchmarks/labeling.py RUN [RUN ...]

Each RUN is a finished `fit` on clips with a test set, such as benchmarks/accuracy.py leaves, or on fully
annotated recordings, as from benchmarks/timeline.py. No video is decoded.

- Label: the training labels are hidden, and revealed for the clips that are chosen, in batches as on the page. The
  heads and the fusion of `fit` are trained on them and scored on the test set. The reference labels random clips.
- Check: some training labels are changed at random. Counted are those in the first tenth of the list.
- Recordings: one fold is held out. The user codes 30% of the other time in three rounds, in the spans that `J` offers,
  and retrains after each. The references code the same time from the start of the first recording, and everything.
"""

import argparse
from dataclasses import replace
from pathlib import Path

import numpy as np
from common import emit, log
from scipy.stats import sem

from flowdistill.api.runs import open_run
from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.classifiers.cross_validation import cross_validate
from flowdistill.fitting.clips import LabeledVideos, predict_held_out
from flowdistill.fitting.recordings.steps import Steps, split_steps
from flowdistill.fitting.recordings.timelines import predict_held_out as predict_timelines
from flowdistill.runs.spec import FitSpec
from flowdistill.study.review.recordings_view import rank_spans
from flowdistill.study.review.selection import choose_batch, label_margins, leave_one_out, project
from flowdistill.temporal.events import Span, active, is_within, merge_spans
from flowdistill.temporal.segmentation import segmental_f1
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.artifacts.tables import read_table

BATCH_SIZE = 12
WRONG_FRACTION = 0.05
WATCHED_FRACTIONS = (0.1, 0.2, 0.3)


class Simulation:
    """The videos and features of the run in the current folder."""

    def __init__(self, spec: FitSpec) -> None:
        self.spec = spec
        self.store = FeatureStore(self.spec)
        manifest = read_table(spec.manifest / "manifest.parquet").to_pandas()
        self.videos = LabeledVideos.from_manifest(manifest[manifest["id"].isin(self.store.ids)])
        ids = list(self.videos.table["id"])
        self.train = self.videos.rows(self.spec.final_split, "train")
        self.test = self.videos.rows(self.spec.final_split, "validation")
        if not len(self.test) or self.videos.multi_label:
            raise SystemExit(f"{Path.cwd()} needs a test set, and one label per clip.")
        self.points = project(self.store, [ids[row] for row in self.train])

    def accuracy(self, train: np.ndarray) -> float:
        """Train on some rows as `fit` does, and return the test accuracy in percent."""
        split = self.videos.split(train, self.test, self.spec.class_weights)
        predictions = predict_held_out(self.videos, cross_validate(self.videos.targets, [split], self.store)[split])
        return 100 * float(np.mean(predictions.decisions == self.videos.labels[self.test]))

    def choose(self, order: np.ndarray, count: int) -> np.ndarray:
        """Return the rows that a user labels first. A class is unknown until one of its clips is shown."""
        rows = self.train[order]
        labeled = np.array([], int)
        while len(labeled) < count:
            labels = self.videos.labels[rows[labeled]]
            targets = labels[:, None] == np.unique(labels)
            pool = np.setdiff1d(np.arange(len(rows)), labeled)
            choices = choose_batch(self.points[order], labeled, targets, pool, BATCH_SIZE)
            labeled = np.append(labeled, [choice.row for choice in choices])
        return rows[labeled[:count]]

    def find_wrong_labels(self, rng: np.random.Generator) -> float:
        """Plant wrong labels, and return the percentage of them in the first tenth of Check."""
        num_classes = len(self.videos.classes)
        labels = self.videos.labels[self.train]
        wrong = rng.choice(len(labels), round(WRONG_FRACTION * len(labels)), replace=False)
        labels[wrong] = (labels[wrong] + rng.integers(1, num_classes, len(wrong))) % num_classes
        targets = labels[:, None] == np.arange(num_classes)
        scores = leave_one_out(self.points, targets, multi_label=False)
        ranked = np.argsort(label_margins(scores, targets, multi_label=False))
        return 100 * float(np.isin(wrong, ranked[: round(len(ranked) / 10)]).mean())


def measure(simulation: Simulation, per_class: int, num_draws: int, num_plantings: int) -> dict[str, float]:
    """Average the accuracies, and the fraction of wrong labels that are found, over random draws."""
    rng = np.random.default_rng(0)
    count = per_class * len(simulation.videos.classes)
    chosen = []
    random = []
    for _ in range(num_draws):
        order = rng.permutation(len(simulation.train))
        chosen.append(simulation.accuracy(simulation.choose(order, count)))
        random.append(simulation.accuracy(simulation.train[order[:count]]))
    recalls = [simulation.find_wrong_labels(rng) for _ in range(num_plantings)]
    stats = {"chosen": chosen, "random": random, "wrong_labels_found": recalls}
    means = {name: round(float(np.mean(values)), 1) for name, values in stats.items()}
    return means | {"standard_error_of_gain": round(float(sem(np.subtract(chosen, random))), 1)}


class Coding:
    """The recordings and features of the run in the current folder. Masks have one entry per step."""

    def __init__(self, spec: FitSpec) -> None:
        self.spec = spec
        self.store = FeatureStore(self.spec)
        self.steps = Steps(self.spec, self.store)
        splits, is_split_by_time = split_steps(self.spec, self.steps)
        if is_split_by_time:
            raise SystemExit(f"{Path.cwd()} needs events in several groups.")
        self.folds = splits.folds

    def ids(self, mask: np.ndarray) -> list[str]:
        """Return the recordings that have a step in a mask."""
        return [id for id, rows in self.steps.rows.items() if mask[rows].any()]

    def predict(self, train: np.ndarray, shown: np.ndarray) -> dict[str, Timeline]:
        """Train on a mask as `fit` does, and predict the recordings in another."""
        steps = self.steps
        ids = self.ids(shown)
        is_predicted = np.isin(steps.targets.ids, ids)[steps.targets.videos] & ~train
        split = steps.split(train, is_predicted, self.spec.class_weights)
        timelines = predict_timelines(steps, [split], self.store).timelines
        return {id: timelines[id] for id in ids}

    def choose(self, pool: np.ndarray) -> np.ndarray:
        """Return the steps of a mask that the user codes by following the page."""
        steps = self.steps
        ids = self.ids(pool)
        recordings = [
            replace(steps.recordings[id], seconds=steps.timings[id].duration, events=[], annotated=[]) for id in ids
        ]
        reviewed: list[list[Span]] = [[] for _ in ids]
        watched = np.zeros_like(pool)

        for fraction in WATCHED_FRACTIONS:
            timelines = self.predict(watched, pool) if steps.has_event[watched].any() else {}
            for index, span in rank_spans(recordings, list(map(timelines.get, ids)), reviewed, self.spec.window):
                if watched.sum() >= fraction * pool.sum():
                    break
                reviewed[index] = merge_spans([*reviewed[index], span])
                rows = steps.rows[ids[index]]
                watched[rows] = is_within(reviewed[index], (np.arange(rows.stop - rows.start) + 0.5) / steps.fps)
        return watched

    def f1(self, train: np.ndarray, test: np.ndarray) -> float:
        """Train on a mask, and return the F1@0.5 of the recordings in another, in percent."""
        predicted = []
        truth = []
        for id, timeline in self.predict(train, test).items():
            timing = self.steps.timings[id]
            recording = self.steps.recordings[id]
            frames = timeline.resample(timing.fps, timing.duration)
            predicted.append(frames.active & is_within(recording.annotated, frames.times)[:, None])
            truth.append(active(recording.events, frames.classes, frames.times)[:, 1:])
        return 100 * segmental_f1(predicted, truth, 0.5)

    def measure(self, num_folds: int) -> dict[str, float]:
        """Average the F1@0.5 of each way to code over the first folds."""
        scores = []
        for fold in self.folds[:num_folds]:
            chosen = self.choose(fold.train)
            first = fold.train & (fold.train.cumsum() <= chosen.sum())
            scores.append([self.f1(train, fold.held_out) for train in (chosen, first, fold.train)])
            log(f"fold {len(scores)}: chosen, from the start, all: {np.round(scores[-1], 1)}")
        return dict(zip(("chosen", "from_start", "all"), np.mean(scores, axis=0).round(1).tolist(), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="+", type=Path)
    parser.add_argument("--per-class", type=int, default=5, help="labels per class, on average")
    parser.add_argument("--draws", type=int, default=10, help="simulated users; for recordings, at most one per fold")
    parser.add_argument("--plantings", type=int, default=20, help="sets of wrong labels")
    arguments = parser.parse_args()
    results = {}
    for run in arguments.runs:
        spec = open_run(run)
        if spec.window:
            scores = Coding(spec).measure(arguments.draws)
            conditions = {"run": run.name, "draws": arguments.draws, **scores}
            emit("labeling_f1", scores["chosen"], "%", scores["all"], conditions=conditions)
            continue
        results[run.name] = measure(Simulation(spec), arguments.per_class, arguments.draws, arguments.plantings)
        log(f"{run.name}: {results[run.name]}")
    if not results:
        return

    chosen = np.mean([result["chosen"] for result in results.values()])
    random = np.mean([result["random"] for result in results.values()])
    conditions = {"labels_per_class": arguments.per_class, "draws": arguments.draws, "runs": results}
    emit("labeling_top1", round(float(chosen), 1), "%", round(float(random), 1), conditions=conditions)


if __name__ == "__main__":
    main()
