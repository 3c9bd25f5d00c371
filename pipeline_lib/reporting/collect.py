"""Reads everything that a report shows from the small artifacts of its experiments."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.artifacts.layout import WEIGHTS, Layout
from pipeline_lib.artifacts.manifest_summary import read_summary, shards_below
from pipeline_lib.artifacts.records import check_beside, read_metadata
from pipeline_lib.artifacts.sealing import damage_named
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.configuration.specification import ReportedExperiment, ReportSpecification
from pipeline_lib.evaluation.results import read_metrics
from pipeline_lib.media.shards import Shard
from pipeline_lib.plain_data import parse_json
from pipeline_lib.tasks.results import EvaluatedRun, Result

NUM_REJECTS_LISTED = 60


@dataclass(frozen=True)
class Curve:
    """The log of one training run: steps, and a value per step of each named quantity (NaN where not logged)."""

    steps: np.ndarray
    values: dict[str, np.ndarray]
    split: int = 1
    seed: int = 0

    def logged(self, name: str) -> dict[int, float]:
        """Step → value, of the steps at which a quantity was logged; empty if it never was."""
        if name not in self.values:
            return {}
        there = np.isfinite(self.values[name])
        return dict(zip(self.steps[there].tolist(), self.values[name][there].tolist(), strict=True))


@dataclass(frozen=True)
class Retrieval:
    """The nearest-neighbor figures of an experiment's features, over its runs."""

    experiment: ReportedExperiment
    records: list[Mapping[str, Any]]

    def mean(self, figure: str) -> float:
        """Mean of a figure over the runs."""
        return float(np.mean([record["metrics"][figure] for record in self.records]))


@dataclass
class DatasetSummary:
    """A dataset as its manifest has it, less what the frames and motion stages could not use."""

    name: str
    digest: str
    classes: list[str]
    counts: dict[str, dict[str, int]]
    """Per list (``train``, ``validation``) of ``split``: accepted, rejected, missing."""
    reasons: list[tuple[str, str, int]]
    """Status, reason and count of every kind of unusable video."""
    rejects: list[tuple[str, str, str, str]]
    """Id, list, status and reason of the unusable videos, at most ``NUM_REJECTS_LISTED`` of them."""
    num_rejects: int
    split: int = 1
    groups: dict[str, str] = field(default_factory=dict)
    """Id → group, of the videos that have one."""


@dataclass
class Report:
    """A report's content before it becomes a page."""

    specification: ReportSpecification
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
        """An experiment's result under a protocol (its first one when None)."""
        for result in self.results:
            if result.name == name and protocol in (None, result.protocol):
                return result
        return None

    def groups(self, result: Result) -> dict[str, str]:
        """Id → group, of the videos of a result's dataset that have one."""
        return next((one.groups for one in self.datasets if one.name == result.experiment.dataset), {})


def read_curve(path: Path, split: int, seed: int) -> Curve | None:
    """A training log, or None if there is none.

    Raises:
        DamageError: it is not the log that the weights beside it were written with.
    """
    if not path.is_file():
        return None
    with damage_named(path, "the training that writes it has not run"):
        content = path.read_bytes()
        check_beside(path.with_name(WEIGHTS), path, content)
        lines = [entry for entry in map(parse_json, content.decode().splitlines()) if "step" in entry]
        names = sorted({name for entry in lines for name, value in entry.items() if isinstance(value, int | float)})
        figures = {name: np.array([float(entry.get(name, np.nan)) for entry in lines]) for name in names}
        steps = np.array([entry["step"] for entry in lines], dtype=np.int64)
    figures.pop("step", None)
    return Curve(steps, figures, split, seed) if lines else None


def _plain_reason(reason: str) -> str:
    """The part of a reason before its details, by which equal causes are counted together."""
    return reason.split(":")[0].strip() or "no reason recorded"


def _rejected_later(folders: Iterable[Path]) -> dict[str, str]:
    """Videos that the manifest accepted and a later stage rejected, with its reason, by id."""
    found: dict[str, str] = {}
    for folder in folders:
        for path in sorted(folder.glob("*.h5")):
            shard = Shard(path)
            found = shard.rejected | found
            shard.close()
    return found


def read_dataset(
    layout: Layout, name: str, places: Collection[tuple[str, str | None]] = (), split: int = 1
) -> DatasetSummary:
    """A dataset's counts and its rejected videos, from its manifest and its shards.

    Args:
        layout: of the output root.
        name: of the dataset.
        places: frame formats, each with a motion kind or None, in which somebody reads it; what is no longer there
            counts as sound.
        split: official split.

    Raises:
        UserError: manifest or summary are missing.
    """
    summary = read_summary(layout.summary(name))
    maker = f"the manifest of {name} has to be built first"
    table = read_table(layout.manifest(name), ["id", f"subset_{split}", "group", "status", "reason"], maker).to_pandas()
    below = shards_below(layout, name)
    folders = {layout.frames(below, frame_format, "x").parent: None for frame_format, _ in places}
    folders |= {layout.motion(below, frames, motion, "x").parent: None for frames, motion in places if motion}
    later = table["id"].map(_rejected_later(folders))
    is_late = later.notna() & (table["status"] == "accepted")
    table["status"] = table["status"].mask(is_late, "rejected")
    table["reason"] = table["reason"].mask(is_late, later)
    subset = table[f"subset_{split}"]
    counts = {
        list_name: {
            status: int(((subset == list_name) & (table["status"] == status)).sum())
            for status in ("accepted", "rejected", "missing")
        }
        for list_name in dict.fromkeys(["train", "validation", *sorted(set(subset) - {""})])
    }
    unusable = table[table["status"] != "accepted"].sort_values("id")
    kinds = Counter(
        (str(status), _plain_reason(str(reason)))
        for status, reason in zip(unusable["status"], unusable["reason"], strict=True)
    )
    columns = (unusable["id"], subset[unusable.index], unusable["status"], unusable["reason"])
    rejects = [
        (str(id), str(where), str(status), str(reason)) for id, where, status, reason in zip(*columns, strict=True)
    ]
    grouped = table[table["group"] != ""]
    return DatasetSummary(
        name,
        summary.digest,
        summary.classes,
        counts,
        sorted(((status, reason, count) for (status, reason), count in kinds.items()), key=lambda row: (-row[2], row)),
        rejects[:NUM_REJECTS_LISTED],
        len(rejects),
        split,
        dict(zip(grouped["id"], grouped["group"], strict=True)),
    )


def collect(specification: ReportSpecification, root: Path) -> Report:
    """Read what a report shows.

    Args:
        specification: which experiments.
        root: output root.

    Raises:
        UserError: an evaluation that the report needs is missing; the message says which.
    """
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
                    place = (experiment.name, split, seed, protocol)
                    inputs += [layout.scores(*place), layout.metrics(*place)]
                    runs.append(EvaluatedRun(split, seed, read_metrics(layout.metrics(*place)), layout.scores(*place)))
            # Predictions of a list without labels have no figures.
            if all(run.metrics["metrics"] for run in runs):
                results.append(Result(experiment, protocol, runs))
        if experiment.retrieval is not None:
            places = [
                layout.retrieval(experiment.name, split, seed, experiment.retrieval)
                for split in experiment.splits
                for seed in experiment.seeds
            ]
            inputs += places
            retrievals.append(Retrieval(experiment, [read_metrics(place, "recall_at_1") for place in places]))
        first = (experiment.name, experiment.splits[0], experiment.seeds[0])
        if experiment.features is not None:
            inputs.append(layout.features(*first, experiment.features))
        if experiment.gradcam is not None and experiment.name in specification.explained:
            inputs.append(layout.gradcam(*first, experiment.gradcam))
        if experiment.dataset not in datasets:
            inputs += [layout.summary(experiment.dataset), layout.manifest(experiment.dataset)]
            read = {
                (one.frame_format, one.motion): None
                for one in specification.experiments
                if one.dataset == experiment.dataset and one.frame_format is not None
            }
            datasets[experiment.dataset] = read_dataset(layout, experiment.dataset, read, experiment.splits[0])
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
