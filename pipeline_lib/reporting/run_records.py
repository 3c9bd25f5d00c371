"""Each run of a report as plain data: small enough to publish, and enough to compute its differences again."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from pipeline_lib.reporting.collect import Report
from pipeline_lib.tasks.results import load_presentation


def run_records(report: Report) -> Iterator[dict[str, Any]]:
    """A record for each experiment, protocol, split and seed, in the order of the report.

    Beside these four it has ``manifest`` (digest), ``num_videos``, ``metrics`` (the task's columns; shares are in
    [0, 1]), ``curves`` (each validation figure of the training's log: step → value), and of a classifier ``mistaken``
    (the sorted ids of the videos that it does not recognize) and, if the dataset has groups, ``groups`` (name → how
    many of its videos are recognized, and how many mistaken).
    """
    for result in report.results:
        presentation, groups = load_presentation(result.task), report.groups(result)
        logs = {(curve.split, curve.seed): curve for curve in report.curves.get(result.name, [])}
        for run in result.runs:
            log, num_videos = logs.get((run.split, run.seed)), int(run.metrics["num_videos"])
            columns = [column.name for column in presentation.columns if column.says_something(run.metrics)]
            record = {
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
                record["curves"] = {name: log.logged(name) for name in log.values if name.startswith("validation_")}
            mistakes = presentation.mistakes(run.predictions, num_videos)
            if mistakes.num_videos:
                record["mistaken"] = sorted(mistake.id for mistake in mistakes.most_confident)
                if groups:
                    right, wrong = (
                        Counter(groups[id] for id in ids if id in groups)
                        for ids in (presentation.recognized(run.predictions, list(groups)), record["mistaken"])
                    )
                    record["groups"] = {name: [right[name], wrong[name]] for name in sorted(right | wrong)}
            yield record
