"""Load a report's data from the small artifacts of its experiments, and compare the experiments."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import product
from operator import attrgetter
from pathlib import Path
from typing import Any, TypeAlias

import pandas as pd

from pipeline_lib.artifacts.checksums import corruption_named
from pipeline_lib.artifacts.layout import TRAINING_LOG, WEIGHTS, Layout
from pipeline_lib.artifacts.ledger import find_content
from pipeline_lib.artifacts.manifest_summary import read_summary, shard_owner
from pipeline_lib.artifacts.provenance import Record, check_companion, read_metadata
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.experiments import IMAGENET, IMPORTED, RANDOM
from pipeline_lib.config.job_specs import ReportedExperiment, ReportSpec
from pipeline_lib.config.models import builtin_weights
from pipeline_lib.datasets.schema import Finding
from pipeline_lib.manifest.summarize import read_findings
from pipeline_lib.metrics.intervals import MIN_REPLICATES, Difference
from pipeline_lib.report.results import (
    EvaluatedReplicate,
    MetricColumn,
    Result,
    group_by,
    load_presentation,
    replicates_by_split,
)
from pipeline_lib.tasks.files import read_metrics
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json
from pipeline_lib.utils.suggestions import suggest
from pipeline_lib.video.shards import Shard

TrainingLog: TypeAlias = dict[str, pd.Series]
"""Logged quantity → its finite values, indexed by step."""


@dataclass
class DatasetSummary:
    """Dataset statistics from the manifest, including videos rejected by frame or motion extraction."""

    name: str
    digest: str
    classes: list[str]
    counts: dict[Hashable, dict[Hashable, int]]
    """Subset of ``split`` → numbers of accepted, rejected and missing videos."""
    reasons: list[tuple[str, str, int]]
    """(status, reason, count) of the unusable videos."""
    rejects: list[tuple[str, str, str, str]]
    """(id, subset, status, reason) of each unusable video."""
    split: int
    groups: dict[str, str]
    """Video id → group, for the videos that have one."""
    findings: list[Finding]
    has_segments: bool = False
    """Whether the samples are segments of longer videos, rather than whole files."""


def primary_column(result: Result) -> MetricColumn:
    """Return the metric by which a result is ranked and compared."""
    return load_presentation(result.task).columns[0]


@dataclass(frozen=True)
class Comparison:
    """The difference first − second on the common videos, or the reason why it cannot be computed."""

    first: Result
    second: Result
    difference: Difference | None
    problem: str = ""

    @property
    def label(self) -> str:
        """``first − second``."""
        return f"{self.first.name} − {self.second.name}"

    @property
    def column(self) -> MetricColumn:
        """The compared metric."""
        return primary_column(self.first)

    @property
    def verdict(self) -> str:
        """Whether the difference is significant, and in which direction."""
        if self.difference is None:
            return "not comparable"
        if self.difference.num_videos == 1:
            return "too few videos"
        # An interval whose end is displayed as 0.0 does not exclude 0.
        low, high = (
            round(self.column.factor * end, self.column.decimals) for end in (self.difference.low, self.difference.high)
        )
        if not (low > 0 or high < 0):
            return "not significant"
        direction = "better" if (low > 0) == self.column.higher_is_better else "worse"
        # With too few replicates the CI omits run-to-run variance, so it says nothing about the methods in general.
        has_few_replicates = min(self.difference.num_first, self.difference.num_second) < MIN_REPLICATES
        return f"{direction} in these runs" if has_few_replicates else direction


def input_version(layout: Layout, record: Record, path: Path) -> Path | None:
    """Find the version of an input that a result's provenance names, which may have been superseded or deleted."""
    content = record.get("inputs", {}).get(layout.key(path))
    if content is None:
        return path if path.is_file() else None
    return find_content(path, content)


@dataclass
class Report:
    """The data of a report, before rendering."""

    spec: ReportSpec
    layout: Layout
    results: list[Result] = field(default_factory=list)
    datasets: dict[str, DatasetSummary] = field(default_factory=dict)
    logs: dict[str, list[TrainingLog]] = field(default_factory=dict)
    """Experiment → the training log of each replicate."""
    trainings: dict[str, dict[str, Any]] = field(default_factory=dict)
    """``experiment/split-seed`` → metadata of the weights file."""
    retrievals: list[Result] = field(default_factory=list)
    """Nearest-neighbor retrieval metrics."""
    inputs: list[Path] = field(default_factory=list)
    """The files that were read."""

    @property
    def unit(self) -> str:
        """What the report calls a sample: ``segment`` if they are cut from longer videos, and otherwise ``video``."""
        has_segments = {dataset.has_segments for dataset in self.datasets.values()}
        return "segment" if has_segments == {True} else "video"

    def result(self, name: str, protocol: str | None = None) -> Result | None:
        """Return an experiment's result under ``protocol`` (default: its first), or None."""
        return next((item for item in self.results if item.name == name and protocol in (None, item.protocol)), None)

    def weights(self, name: str, split: int, seed: int) -> Path | None:
        """Return the version of a replicate's weights that was evaluated, or None if it has been deleted."""
        path = self.layout.weights(name, split, seed)
        for result in self.results + self.retrievals:
            for replicate in result.replicates:
                if (result.name, replicate.split, replicate.seed) == (name, split, seed):
                    return input_version(self.layout, replicate.metrics.get("provenance", {}), path)
        return input_version(self.layout, {}, path)

    def first_replicate(self, name: str) -> str | None:
        """Return the key in ``trainings`` of an experiment's first replicate, or None if it has no weights."""
        return next((replicate for replicate in self.trainings if replicate.startswith(f"{name}/")), None)

    @cached_property
    def comparisons(self) -> list[Comparison]:
        """The specification's pairs of experiments, each compared under all protocols that they share."""
        protocols = dict.fromkeys(result.protocol for result in self.results)
        comparisons = []
        for names, protocol in product(self.spec.pairs, protocols):
            first, second = (self.result(name, protocol) for name in names)
            if first is not None and second is not None:
                comparisons.append(_compare(first, second, self.datasets[first.dataset].groups))
        return comparisons

    @property
    def pairs(self) -> list[tuple[Result, Result]]:
        """The pairs of results that were compared successfully."""
        return [(entry.first, entry.second) for entry in self.comparisons if entry.difference is not None]

    @property
    def headlines(self) -> list[Result]:
        """One result per dataset: the first one compared, or else the best.

        A sweep is represented by its first value, because picking its best would be tuning on the evaluated videos.
        """
        by_dataset: dict[str, Result] = {}
        for first, _ in self.pairs:
            by_dataset.setdefault(first.dataset, first)
        for results in self.groups:
            by_dataset.setdefault(results[0].dataset, _best(results))
        return [self.sweep_of(result)[0] for result in by_dataset.values()]

    def sweep_of(self, result: Result) -> list[Result]:
        """Return the results of all values of a result's sweep, or only the result itself if it has no sweep."""
        key = attrgetter("family", "task", "dataset", "protocol")
        return [other for other in self.results if key(other) == key(result)]

    @property
    def groups(self) -> list[list[Result]]:
        """The results, grouped by task, dataset and protocol."""
        return list(group_by(self.results, attrgetter("task", "dataset", "protocol")).values())


def _best(results: list[Result]) -> Result:
    """Return the result with the best primary metric."""
    column = primary_column(results[0])
    return (max if column.higher_is_better else min)(results, key=lambda result: result.mean(column.name))


def _compare(first: Result, second: Result, groups: dict[str, str]) -> Comparison:
    if first.task != second.task:
        return Comparison(first, second, None, f"{first.name} and {second.name} are evaluated with different tasks.")
    presentation = load_presentation(first.task)
    try:
        per_split = [presentation.difference(split, groups) for split in replicates_by_split(first, second)]
        return Comparison(first, second, Difference.of_splits(per_split))
    except UserError as error:
        return Comparison(first, second, None, str(error))


def read_log(path: Path) -> TrainingLog:
    """Read and verify a training log."""
    logged: dict[str, dict[int, float]] = defaultdict(dict)
    with corruption_named(path, "the training that writes it has not run"):
        content = path.read_bytes()
        check_companion(path.with_name(WEIGHTS), path, content)
        for entry in map(parse_json, content.decode().splitlines()):
            for name, value in entry.items():
                if "step" in entry and name != "step" and isinstance(value, int | float) and math.isfinite(value):
                    logged[name][int(entry["step"])] = value
        return {name: pd.Series(values, dtype=float) for name, values in logged.items()}


def _shards(folder: Path) -> list[Shard]:
    """Open the shards in a folder. The owner of a shared store may have deleted the target of a link."""
    return [Shard(path) for path in sorted(folder.glob("*.h5")) if path.is_file()]


def _frame_options(folder: Path) -> set[str]:
    """Return the keys that are set in the frame format of the shards in a folder."""
    for shard in _shards(folder):
        return {key for key, value in shard.frame_format.items() if value}
    return set()


def read_dataset(
    layout: Layout, name: str, formats: Collection[tuple[str, str | None]] = (), split: int = 1
) -> DatasetSummary:
    """Count a dataset's usable videos, and list why the others were rejected.

    Args:
        layout: The output root.
        name: The dataset.
        formats: Pairs of a frame format and a motion or None. Videos that their existing shards rejected count too.
        split: The split whose subsets are counted.
    """
    summary = read_summary(layout.summary(name))
    hint = f"the manifest of {name} has to be built first"
    columns = ["id", f"subset_{split}", "group", "status", "reason"]
    table = read_table(layout.manifest(name), columns, hint).to_pandas()
    table = table.rename(columns={f"subset_{split}": "subset"}).sort_values("id")

    owner = shard_owner(layout, name)
    folders = [layout.frames(owner, frames, "x").parent for frames, _ in formats]
    folders += [layout.motion(owner, frames, motion, "x").parent for frames, motion in formats if motion]
    findings = read_findings(layout.manifest_folder(name))
    options_in_use = [_frame_options(folder) for folder in folders[: len(formats)]]
    if options_in_use:
        findings = [finding.given(set.intersection(*options_in_use)) for finding in findings]

    rejected: dict[str, str] = {}
    for folder in dict.fromkeys(folders):
        for shard in _shards(folder):
            rejected = shard.rejected | rejected
    is_rejected_later = table["id"].isin(list(rejected)) & (table["status"] == "accepted")
    table["status"] = table["status"].mask(is_rejected_later, "rejected")
    table["reason"] = table["reason"].mask(is_rejected_later, table["id"].map(rejected))

    subsets = list(dict.fromkeys(["train", "validation", *sorted(set(table["subset"]) - {""})]))
    counts = pd.crosstab(table["subset"], table["status"])
    counts = counts.reindex(index=subsets, columns=["accepted", "rejected", "missing"], fill_value=0)
    unusable = table.loc[table["status"] != "accepted", ["id", "subset", "status", "reason"]]
    rejects = list(unusable.itertuples(index=False, name=None))
    # The details of a reason follow a colon.
    causes = Counter((status, reason.split(":")[0].strip() or "no reason recorded") for _, _, status, reason in rejects)
    return DatasetSummary(
        name,
        summary.digest,
        summary.classes,
        counts=counts.to_dict("index"),
        reasons=[(*cause, count) for cause, count in causes.most_common()],
        rejects=rejects,
        split=split,
        groups={id: group for id, group in zip(table["id"], table["group"], strict=True) if group},
        findings=findings,
        has_segments=summary.unit == "segment",
    )


def collect(spec: ReportSpec, root: Path) -> Report:
    """Load a report's data from the output root. Raise ``UserError`` if an evaluation is missing."""
    layout = Layout(root)
    _check_finished(spec, layout)
    experiments = [_as_evaluated(layout, experiment) for experiment in spec.experiments]
    spec = spec.model_copy(update={"experiments": experiments})
    report = Report(spec, layout)
    if spec.models and layout.timings(spec.name).is_file():
        report.inputs.append(layout.timings(spec.name))
    for experiment in spec.experiments:
        dataset = experiment.dataset
        if dataset not in report.datasets:
            report.inputs += [layout.summary(dataset), layout.manifest(dataset)]
            users = [other for other in spec.experiments if other.dataset == dataset]
            formats = [(other.frame_format, other.motion) for other in users if other.frame_format]
            summary = read_dataset(layout, dataset, formats, experiment.splits[0])
            if {other.objective.task for other in users if other.objective} - {None} == {"multi_label"}:
                summary.findings = [finding.given(["multi_label"]) for finding in summary.findings]
            report.datasets[dataset] = summary
        _add_experiment(report, experiment)
    return report


def _check_finished(spec: ReportSpec, layout: Layout) -> None:
    """Raise ``UserError`` with the command that finishes a target, if one of its evaluations is missing."""
    for experiment in spec.experiments:
        for split, seed, protocol in product(experiment.splits, experiment.seeds, experiment.protocols):
            path = layout.metrics(experiment.name, split, seed, protocol)
            if not path.exists():
                raise UserError(f"{path} is missing. To compute it, run `{suggest('run', spec.target)}`.")


def _as_evaluated(layout: Layout, experiment: ReportedExperiment) -> ReportedExperiment:
    """Replace the settings that the tables show with those of the evaluated model, which may predate an edit."""
    if not experiment.protocols:
        return experiment
    replicate_id = (experiment.name, experiment.splits[0], experiment.seeds[0])
    metrics = read_metrics(layout.metrics(*replicate_id, experiment.protocols[0]))
    record = metrics.get("provenance", {})
    parameters = record.get("parameters", {})
    changes = {key: parameters[key] for key in ("dataset", "frame_format", "modality") if key in parameters}

    weights = input_version(layout, record, layout.weights(*replicate_id))
    trained = read_metadata(weights).get("specification") if weights else None
    if trained and experiment.init_from:
        # The table names an experiment without its split and seed, and ImageNet weights as `imagenet (SOURCE)`.
        source = trained["init_from"]
        source = source if source.startswith(IMPORTED) else source.partition("/")[0]
        source = builtin_start(trained) or source
        if experiment.init_from not in (source, f"{IMAGENET} ({source.removeprefix(IMPORTED)})"):
            changes["init_from"] = source
    return experiment.model_copy(update=changes)


def builtin_start(spec: Mapping[str, Any]) -> str | None:
    """Name the pretrained weights that came with a training's model, unless ``init_from`` has replaced them."""
    if spec.get("init_from", RANDOM) != RANDOM:
        return None
    model = spec.get("model", {})
    return builtin_weights(model.get("name", ""), model.get("options", {}))


def _add_experiment(report: Report, experiment: ReportedExperiment) -> None:
    """Read the evaluations, training logs and weights metadata of an experiment's replicates into a report."""
    layout = report.layout
    name = experiment.name
    replicate_ids = list(product(experiment.splits, experiment.seeds))
    for protocol in experiment.protocols:
        replicates = []
        for replicate_id in replicate_ids:
            scores = layout.scores(name, *replicate_id, protocol)
            metrics = layout.metrics(name, *replicate_id, protocol)
            replicates.append(EvaluatedReplicate(*replicate_id, read_metrics(metrics), scores))
            report.inputs += [scores, metrics]
        # Unlabeled subsets have no metrics.
        if all(replicate.metrics["metrics"] for replicate in replicates):
            report.results.append(Result(experiment, protocol, replicates, report.datasets[experiment.dataset].groups))
    if experiment.retrieval is not None:
        paths = {
            replicate_id: layout.retrieval(name, *replicate_id, experiment.retrieval) for replicate_id in replicate_ids
        }
        replicates = [
            EvaluatedReplicate(*replicate_id, read_metrics(path), path) for replicate_id, path in paths.items()
        ]
        report.retrievals.append(Result(experiment, experiment.retrieval, replicates))
        report.inputs += paths.values()
    if experiment.features is not None:
        report.inputs.append(layout.features(name, *replicate_ids[0], experiment.features))

    if experiment.members:
        return
    for split, seed in replicate_ids:
        weights = report.weights(name, split, seed)
        log = weights.with_name(TRAINING_LOG) if weights else layout.training_log(name, split, seed)
        if log.is_file():
            report.logs.setdefault(name, []).append(read_log(log))
            report.inputs.append(log)
        if weights:
            report.trainings[f"{name}/{split}-{seed}"] = read_metadata(weights)
            report.inputs.append(weights)
