"""Loading of a report's data from the small artifacts of its experiments."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.artifacts.layout import WEIGHTS, Layout
from pipeline_lib.artifacts.manifest_summary import read_summary, shard_owner
from pipeline_lib.artifacts.records import check_beside, read_metadata
from pipeline_lib.artifacts.sealing import corruption_named
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.job_specs import ReportedExperiment, ReportSpec
from pipeline_lib.data.manifest.findings import Finding, read_findings
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.tasks.files import read_metrics
from pipeline_lib.tasks.results import EvaluatedRun, Result, load_presentation
from pipeline_lib.utils.safe_load import parse_json

NUM_REJECTS_LISTED = 60


@dataclass(frozen=True)
class Curve:
    """The training log of one run: steps, and each logged quantity per step (NaN where not logged)."""

    steps: np.ndarray
    values: dict[str, np.ndarray]
    split: int = 1
    seed: int = 0

    def logged(self, name: str) -> dict[int, float]:
        """Return step → value for the steps at which ``name`` was logged."""
        if name not in self.values:
            return {}
        finite = np.isfinite(self.values[name])
        return dict(zip(self.steps[finite].tolist(), self.values[name][finite].tolist(), strict=True))


@dataclass(frozen=True)
class Retrieval:
    """Nearest-neighbor retrieval metrics of an experiment, one entry per run."""

    experiment: ReportedExperiment
    records: list[Mapping[str, Any]]

    def mean(self, figure: str) -> float:
        """Return the mean of a metric over runs."""
        return float(np.mean([run["metrics"][figure] for run in self.records]))


@dataclass
class DatasetSummary:
    """Dataset statistics from the manifest, including videos rejected by frame or motion extraction."""

    name: str
    digest: str
    classes: list[str]
    counts: dict[str, dict[str, int]]
    """Subset of ``split`` → numbers of accepted, rejected and missing videos."""
    reasons: list[tuple[str, str, int]]
    """(status, reason, count) of the unusable videos."""
    rejects: list[tuple[str, str, str, str]]
    """(id, subset, status, reason) of up to ``NUM_REJECTS_LISTED`` unusable videos."""
    num_rejects: int
    split: int = 1
    groups: dict[str, str] = field(default_factory=dict)
    """Video id → group, for the videos that have one."""
    findings: list[Finding] = field(default_factory=list)


@dataclass
class Report:
    """The data of a report, before rendering."""

    specification: ReportSpec
    layout: Layout
    results: list[Result]
    curves: dict[str, list[Curve]]
    datasets: list[DatasetSummary]
    trainings: dict[str, dict[str, Any]]
    """``experiment/split-seed`` → metadata of the weights file."""
    retrievals: list[Retrieval] = field(default_factory=list)
    inputs: list[Path] = field(default_factory=list)
    """The files that were read."""

    def result(self, name: str, protocol: str | None = None) -> Result | None:
        """Return an experiment's result under ``protocol`` (default: its first), or None."""
        for result in self.results:
            if result.name == name and protocol in (None, result.protocol):
                return result
        return None

    def groups(self, result: Result) -> dict[str, str]:
        """Return video id → group for a result's dataset."""
        return next((dataset.groups for dataset in self.datasets if dataset.name == result.experiment.dataset), {})


def read_curve(path: Path, split: int, seed: int) -> Curve | None:
    """Read a training log, or return None if it is missing or empty."""
    if not path.is_file():
        return None
    with corruption_named(path, "the training that writes it has not run"):
        content = path.read_bytes()
        check_beside(path.with_name(WEIGHTS), path, content)
        lines = [entry for entry in map(parse_json, content.decode().splitlines()) if "step" in entry]
        names = sorted({name for entry in lines for name, value in entry.items() if isinstance(value, int | float)})
        values = {name: np.array([float(entry.get(name, np.nan)) for entry in lines]) for name in names}
        steps = np.array([entry["step"] for entry in lines], dtype=np.int64)
    values.pop("step", None)
    return Curve(steps, values, split, seed) if lines else None


def _plain_reason(reason: str) -> str:
    """Strip the details from a rejection reason, so that equal causes are counted together."""
    return reason.split(":")[0].strip() or "no reason recorded"


def _rejected_later(folders: Iterable[Path]) -> dict[str, str]:
    """Return id → reason for the videos that were rejected after the manifest accepted them."""
    rejected: dict[str, str] = {}
    for folder in folders:
        for path in sorted(folder.glob("*.h5")):
            shard = Shard(path)
            rejected = shard.rejected | rejected
            shard.close()
    return rejected


def read_dataset(
    layout: Layout, name: str, places: Collection[tuple[str, str | None]] = (), split: int = 1
) -> DatasetSummary:
    """Summarize a dataset's counts and rejected videos from its manifest and shards.

    Args:
        layout: layout of the output root.
        name: dataset name.
        places: (frame format, motion or None) pairs in use. Deleted shards contribute no rejections.
        split: official split.
    """
    summary = read_summary(layout.summary(name))
    hint = f"the manifest of {name} has to be built first"
    table = read_table(layout.manifest(name), ["id", f"subset_{split}", "group", "status", "reason"], hint).to_pandas()
    shard_dataset = shard_owner(layout, name)
    folders = {layout.frames(shard_dataset, frame_format, "x").parent: None for frame_format, _ in places}
    folders |= {layout.motion(shard_dataset, frames, motion, "x").parent: None for frames, motion in places if motion}
    late_reasons = table["id"].map(_rejected_later(folders))
    is_late = late_reasons.notna() & (table["status"] == "accepted")
    table["status"] = table["status"].mask(is_late, "rejected")
    table["reason"] = table["reason"].mask(is_late, late_reasons)
    subset = table[f"subset_{split}"]
    counts = {
        subset_name: {
            status: int(((subset == subset_name) & (table["status"] == status)).sum())
            for status in ("accepted", "rejected", "missing")
        }
        for subset_name in dict.fromkeys(["train", "validation", *sorted(set(subset) - {""})])
    }
    unusable = table[table["status"] != "accepted"].sort_values("id")
    reason_counts = Counter(
        (str(status), _plain_reason(str(reason)))
        for status, reason in zip(unusable["status"], unusable["reason"], strict=True)
    )
    columns = (unusable["id"], subset[unusable.index], unusable["status"], unusable["reason"])
    rejects = [
        (str(id), str(subset_name), str(status), str(reason))
        for id, subset_name, status, reason in zip(*columns, strict=True)
    ]
    grouped = table[table["group"] != ""]
    return DatasetSummary(
        name,
        summary.digest,
        summary.classes,
        counts,
        sorted(
            ((status, reason, count) for (status, reason), count in reason_counts.items()),
            key=lambda row: (-row[2], row),
        ),
        rejects[:NUM_REJECTS_LISTED],
        len(rejects),
        split,
        dict(zip(grouped["id"], grouped["group"], strict=True)),
        read_findings(layout.manifest_folder(name)),
    )


def collect(specification: ReportSpec, root: Path) -> Report:
    """Load a report's data from the output root. Raise ``UserError`` if an evaluation is missing."""
    layout = Layout(root)
    results: list[Result] = []
    curves: dict[str, list[Curve]] = {}
    trainings: dict[str, dict[str, Any]] = {}
    datasets: dict[str, DatasetSummary] = {}
    retrievals: list[Retrieval] = []
    inputs: list[Path] = []
    for experiment in specification.experiments:
        for protocol in experiment.protocols:
            runs = []
            for split in experiment.splits:
                for seed in experiment.seeds:
                    run_id = (experiment.name, split, seed, protocol)
                    inputs += [layout.scores(*run_id), layout.metrics(*run_id)]
                    runs.append(
                        EvaluatedRun(split, seed, read_metrics(layout.metrics(*run_id)), layout.scores(*run_id))
                    )
            # Unlabeled subsets have no metrics.
            if all(run.metrics["metrics"] for run in runs):
                results.append(Result(experiment, protocol, runs))
        if experiment.retrieval is not None:
            paths = [
                layout.retrieval(experiment.name, split, seed, experiment.retrieval)
                for split in experiment.splits
                for seed in experiment.seeds
            ]
            inputs += paths
            retrievals.append(Retrieval(experiment, [read_metrics(path, "recall_at_1") for path in paths]))
        first_run = (experiment.name, experiment.splits[0], experiment.seeds[0])
        if experiment.features is not None:
            inputs.append(layout.features(*first_run, experiment.features))
        if experiment.dataset not in datasets:
            inputs += [layout.summary(experiment.dataset), layout.manifest(experiment.dataset)]
            formats = {
                (other.frame_format, other.motion): None
                for other in specification.experiments
                if other.dataset == experiment.dataset and other.frame_format is not None
            }
            datasets[experiment.dataset] = read_dataset(layout, experiment.dataset, formats, experiment.splits[0])
        if experiment.members:
            continue
        for split in experiment.splits:
            for seed in experiment.seeds:
                training = (experiment.name, split, seed)
                log, weights = layout.training_log(*training), layout.weights(*training)
                curve = read_curve(log, split, seed)
                if curve is not None:
                    inputs.append(log)
                    curves.setdefault(experiment.name, []).append(curve)
                if weights.is_file():
                    inputs.append(weights)
                    trainings[f"{experiment.name}/{split}-{seed}"] = read_metadata(weights)
    return Report(specification, layout, results, curves, list(datasets.values()), trainings, retrievals, inputs)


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
