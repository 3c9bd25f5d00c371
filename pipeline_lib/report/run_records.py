"""Per-run results as plain data, small enough to publish and sufficient to recompute the comparisons."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from pipeline_lib.report.collect import Report
from pipeline_lib.tasks.results import load_presentation


def run_records(report: Report) -> Iterator[dict[str, Any]]:
    """Yield one dict per experiment, protocol, split and seed, in report order.

    Besides these four keys it has ``manifest`` (digest), ``num_videos``, ``metrics`` (the task's columns, with
    fractions in [0, 1]) and ``curves`` (validation metric → step → value). Classifiers add ``mistaken`` (sorted ids of
    misclassified videos) and, if the dataset has groups, ``groups`` (name → [correct, wrong] counts).
    """
    for result in report.results:
        presentation, groups = load_presentation(result.task), report.groups(result)
        logs = {(curve.split, curve.seed): curve for curve in report.curves.get(result.name, [])}
        for run in result.runs:
            log, num_videos = logs.get((run.split, run.seed)), int(run.metrics["num_videos"])
            columns = [column.name for column in presentation.columns if column.is_informative(run.metrics)]
            row = {
                "experiment": result.name,
                "protocol": result.protocol,
                "split": run.split,
                "seed": run.seed,
                "manifest": run.metrics["manifest"],
                "num_videos": num_videos,
                "metrics": {name: run.figure(name) for name in columns},
                "curves": {},
            }
            if log is not None:
                row["curves"] = {name: log.logged(name) for name in log.values if name.startswith("validation_")}
            mistakes = presentation.mistakes(run.predictions, num_videos)
            if mistakes.num_videos:
                row["mistaken"] = sorted(mistake.id for mistake in mistakes.most_confident)
                if groups:
                    correct, wrong = (
                        Counter(groups[id] for id in ids if id in groups)
                        for ids in (presentation.recognized(run.predictions, list(groups)), row["mistaken"])
                    )
                    row["groups"] = {name: [correct[name], wrong[name]] for name in sorted(correct | wrong)}
            yield row
