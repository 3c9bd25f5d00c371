"""Check the verdicts and the intervals of measures on subjects that neither the rater nor the estimate has seen.

    python benchmarks/calibration.py [RUN...] [--coded 0.1 0.3 1] [--raters EVENTS.csv] [--output FOLDER]

Each RUN is an output folder of `fit` on fully labeled recordings with at least four groups, such as those that
timeline.py writes. Its features are reused. The groups are divided into outer folds. The labels of each fold are hidden
in turn, a simulated user codes a fraction of the other groups' time in randomly chosen stretches, and `fit` runs as
usual. Coverage is the fraction of 90% intervals that contain the true value, per recording and per subject. If the
benchmark is interrupted, run it again to resume. Delete the output folder after changing the model.

EVENTS.csv holds several people's codings of the same videos, and needs no video. See raters.py for what is measured.
"""

import argparse
import pickle
import shutil
import warnings
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from random import Random

import numpy as np
import pandas as pd
from common import emit, log
from raters import calibrate_raters

from flowdistill import StudyResults, fit, load_results
from flowdistill.api.runs import open_run
from flowdistill.labels.listing import listed_recordings
from flowdistill.runs.spec import FitSpec
from flowdistill.study.measures.bouts import MEASURES
from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.temporal.events import Recording, Span, merge_spans
from pipeline_lib.datasets.reserved_labels import ANNOTATED

STRETCH_SECONDS = 30
NUM_OUTER_FOLDS = 4


def choose_stretches(recordings: Sequence[Recording], fraction: float, seed: int) -> dict[str, list[Span]]:
    """Choose random stretches that make up a fraction of the time, and return them by the title of their recording."""
    stretches = []
    for recording in recordings:
        count = max(1, round(recording.seconds / STRETCH_SECONDS))
        for start, end in pairwise(np.linspace(0, recording.seconds, count + 1).tolist()):
            stretches.append((recording.title, Span(start, end)))

    chosen: dict[str, list[Span]] = {}
    for title, span in Random(seed).sample(stretches, round(fraction * len(stretches))):
        chosen.setdefault(title, []).append(span)
    return chosen


def simulated_labels(recordings: Sequence[Recording], stretches: dict[str, list[Span]]) -> pd.DataFrame:
    """List the labels of a user who codes the given stretches, including the whole of every bout that they touch."""
    rows = []
    for recording in recordings:
        spans = stretches.get(recording.title, [])
        row = {"path": recording.file, "group": recording.group, "subset": "train" if spans else "unlabeled"}
        if not spans:
            rows.append(row)

        bouts = []
        for label, start, end, _ in recording.events:
            if any(start < span.end and span.start < end for span in spans):
                bouts.append(Span(start, end))
                rows.append(row | {"label": label, "start": start, "end": end})
        rows += [row | {"label": ANNOTATED, **span._asdict()} for span in merge_spans([*spans, *bouts])]
    return pd.DataFrame(rows)


def fit_study(spec: FitSpec, labels: pd.DataFrame, folder: Path) -> StudyResults:
    """Fit a model on the simulated labels in a new folder, starting from the run's cache."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(spec.layout.root, folder / "run" / spec.layout.root.name)
    labels.to_csv(folder / "events.csv", index=False)
    with warnings.catch_warnings(action="ignore"):
        fit(folder / "events.csv", folder / "run", kind="recordings", window=spec.window, cores=1, verbose=False)
    return load_results(folder / "run")


def check(results: StudyResults, hidden: Sequence[Recording]) -> list[dict]:
    """Compare the results for the hidden recordings with their labels, and return a row per class and measure."""
    by_file = {Path(ethogram.observation.files[0]).resolve(): ethogram for ethogram in results.ethograms}
    predicted = StudyResults([by_file[Path(recording.file).resolve()] for recording in hidden], results.comparisons)
    truth = StudyResults([Ethogram.from_recording(recording, results.classes) for recording in hidden])
    tables = {
        "recordings": (predicted.table(), truth.table()),
        "subjects": (predicted.table(by_subject=True), truth.table(by_subject=True)),
    }

    rows = []
    for error in results.agreements("predicted"):
        column = MEASURES[error.measure]
        row = {"label": error.label, "measure": error.measure}
        for unit, pair in tables.items():
            ours, theirs = (table[table["label"] == error.label] for table in pair)
            low = ours[f"{error.measure}_low"]
            row[unit] = low.notna().sum()
            row[f"covered_{unit}"] = theirs[column].astype(float).between(low, ours[f"{error.measure}_high"]).sum()
        rows.append(row)
    return rows


def calibrate(run: Path, fraction: float, output: Path) -> list[dict]:
    """Hide each outer fold of a run in turn, and check the results for it."""
    spec = open_run(run)
    recordings = list(listed_recordings(spec.manifest).values())
    groups = sorted({recording.group for recording in recordings})
    if len(groups) < NUM_OUTER_FOLDS:
        raise SystemExit(f"{run} needs at least {NUM_OUTER_FOLDS} groups.")

    rows = []
    for fold in range(NUM_OUTER_FOLDS):
        hidden_groups = groups[fold::NUM_OUTER_FOLDS]
        hidden = [recording for recording in recordings if recording.group in hidden_groups]
        visible = [recording for recording in recordings if recording.group not in hidden_groups]
        saved = output / f"{fraction:g}-{fold}.pickle"
        if not saved.exists():
            labels = simulated_labels(recordings, choose_stretches(visible, fraction, seed=fold))
            saved.write_bytes(pickle.dumps(fit_study(spec, labels, output / "fit")))
        rows += check(pickle.loads(saved.read_bytes()), hidden)
        log(f"{run}, {fraction:.0%} coded: fold {fold + 1} of {NUM_OUTER_FOLDS}")
    return rows


def summarize(rows: pd.DataFrame, by: str) -> pd.DataFrame:
    """Count the intervals by one column, and compute the coverage in percent."""
    sums = rows.groupby(by, sort=False).sum(numeric_only=True)
    for unit in ("recordings", "subjects"):
        sums[f"{unit}_coverage"] = (100 * sums.pop(f"covered_{unit}") / sums[unit]).round(1)
    return sums


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", type=Path)
    parser.add_argument("--raters", type=Path, help="a CSV with the columns video, rater, label, start and end")
    parser.add_argument("--coded", nargs="+", type=float, default=[0.1, 0.3, 1], help="the fractions of time to code")
    parser.add_argument("--output", type=Path, default=Path("output/calibration"))
    arguments = parser.parse_args()
    if not arguments.runs and not arguments.raters:
        parser.error("give at least one RUN, or --raters")
    if arguments.raters:
        calibrate_raters(arguments.raters)
    if not arguments.runs:
        return

    rows = []
    for run in arguments.runs:
        name = "-".join(run.resolve().parts[-2:])
        for fraction in arguments.coded:
            for row in calibrate(run, fraction, arguments.output / name):
                rows.append(row | {"run": name, "coded": f"{fraction:.0%}", "total": "all"})

    table = pd.concat([summarize(pd.DataFrame(rows), by) for by in ("run", "coded", "measure", "total")])
    log(table.to_string())
    conditions = table.astype(object).where(table.notna(), None).to_dict("index")
    emit("calibration", table.loc["all", "recordings_coverage"], "% coverage", 90, conditions=conditions)


if __name__ == "__main__":
    main()
