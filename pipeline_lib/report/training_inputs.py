"""Describe how each model of a report was trained: by which method, on which videos and for how many steps.

A student is often trained in several experiments and depends on a teacher, which a comparison with a baseline has to
disclose. The descriptions come from the metadata of the weights, so they reflect what actually ran. A teacher or
an earlier phase is identified by the digest in that metadata, because its experiment may have been trained again since.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.layout import TRAINING_LOG, Layout
from pipeline_lib.artifacts.ledger import has_same_parts
from pipeline_lib.artifacts.provenance import Record, artifact_digest, read_metadata
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.experiments import IMPORTED, RANDOM
from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.loading.index import kept_fraction
from pipeline_lib.report.collect import Report, builtin_start, input_version, read_log
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.errors import counted

_METHODS = {
    "classification": "supervised training",
    "stem_distillation": "stem distillation",
    "flow_regression": "flow regression",
    "flow_histograms": "regression of flow histograms",
    "detection": "supervised detection",
    "joint_detection": "supervised detection",
}
_SELF_SUPERVISED = ("stem_distillation", "modist", "flow_histograms")
# On JHMDB, a stem with an error of 0.89 still gave a clear gain.
_MAX_STEM_ERROR = 0.97


@dataclass(frozen=True)
class Phase:
    """A finished training: its weights file and the spec and provenance stored in it, which are not validated.

    A teacher whose weights are gone has only its spec, of which the student keeps a copy.
    """

    weights: Path | None
    spec: Mapping[str, Any]
    record: Record = field(default_factory=dict)

    @property
    def objective(self) -> Mapping[str, Any]:
        """The settings of the loss."""
        return dict(self.spec.get("objective") or {"name": "classification"})

    @property
    def steps(self) -> int:
        """The number of optimizer steps."""
        return int(self.spec.get("recipe", {}).get("steps") or 0)

    @property
    def method(self) -> str:
        """The name of the training method."""
        objective = self.objective
        name = objective["name"]
        if name == "distillation":
            is_d3d = objective.get("distance") in ("mse", "mse_literal") and not objective.get("pooled")
            return f"{'D3D' if is_d3d else 'joint'} distillation at {objective.get('endpoint')}"
        if name == "modist":
            return "RGB-only contrastive pretraining" if objective.get("losses") == ["visual"] else "MoDist pretraining"
        if objective.get("freeze_backbone"):
            return "linear probing"
        if name == "classification" and self.spec.get("init_from", RANDOM) != RANDOM:
            return "fine-tuning"
        return _METHODS.get(name, f"training with the loss `{name}`")


def _sources(layout: Layout, phase: Phase) -> dict[str, Path | None]:
    """Map the replicates from which a training started to the versions of their weights that it read."""
    sources = {}
    for source in (phase.spec.get("init_from"), phase.spec.get("flow_init_from")):
        if source and source != RANDOM and not source.startswith(IMPORTED):
            sources[source] = input_version(layout, phase.record, layout.start(source))
    return sources


def read_phases(layout: Layout, weights: Path | None) -> list[Phase]:
    """Return the training phases that produced a weights file, oldest first, by following ``init_from``."""
    metadata = read_metadata(weights) if weights and weights.is_file() else {}
    if not metadata.get("specification"):
        return []
    last = Phase(weights, metadata["specification"], metadata.get("provenance", {}))
    earlier = [phase for source in _sources(layout, last).values() for phase in read_phases(layout, source)]
    return [*earlier, last]


def teacher_phases(layout: Layout, phases: list[Phase]) -> list[Phase]:
    """Return the distinct training phases of all teachers of ``phases``, excluding ``phases`` themselves."""
    teachers: list[Phase] = []
    for phase in phases:
        spec = phase.spec.get("teacher")
        if not spec:
            continue
        weights = input_version(layout, phase.record, layout.weights(spec["experiment"], spec["split"], spec["seed"]))
        direct = read_phases(layout, weights) or [Phase(None, spec)]
        indirect = teacher_phases(layout, direct) if weights else []
        teachers += [teacher for teacher in indirect + direct if teacher not in teachers + phases]
    return teachers


def stem_failure(report: Report, experiment: ReportedExperiment) -> str:
    """Return a warning if phase 1 of any of an experiment's runs has not learned its teacher's features, or ""."""
    final_errors = []
    for split, seed in product(experiment.splits, experiment.seeds):
        for phase in read_phases(report.layout, report.weights(experiment.name, split, seed)):
            log = phase.weights.with_name(TRAINING_LOG) if phase.weights else None
            if phase.objective["name"] != "stem_distillation" or log is None or not log.is_file():
                continue
            curves = read_log(log)
            for name in phase.objective["endpoints"]:
                if f"{name}_trivial" in curves:
                    count = math.ceil(len(curves[name]) / 10)
                    trivial_error = max(curves[f"{name}_trivial"].tail(count).mean(), 1e-6)
                    final_errors.append(curves[name].tail(count).mean() / trivial_error)

    error = max(final_errors, default=0.0)
    if error < _MAX_STEM_ERROR:
        return ""
    return (
        f"Two-phase distillation has failed: phase 1 ended with a relative error of {error:.2f}, and predicting the "
        "mean gives 1. Train longer, and check that the flow shows the action."
    )


class VideoCounts(NamedTuple):
    """The numbers of videos that a training used with and without their labels."""

    labeled: int
    unlabeled: int

    def describe(self, unit: str) -> str:
        """Format the counts, such as ``40 labeled and 160 unlabeled videos`` for the unit ``video``."""
        parts = [f"{count:,} {kind}" for kind, count in self._asdict().items() if count]
        return f"{' and '.join(parts) or 'no'} {unit}s"


def _has_same_videos(layout: Layout, phase: Phase) -> bool:
    """Return whether the manifest still lists the videos and labels that a phase was trained on."""
    summary = layout.summary(phase.spec["dataset"])
    is_unchanged = manifest_hash(phase.record) in ("", artifact_digest(summary))
    # A change may concern only other subsets.
    return is_unchanged or has_same_parts(layout, str(layout.key(summary)), phase.record)


def count_videos(report: Report, phase: Phase) -> VideoCounts | None:
    """Count the videos of a training in its dataset's manifest, or return None if that has changed or is gone."""
    dataset = phase.spec["dataset"]
    manifest = report.layout.manifest(dataset)
    if not manifest.is_file() or not _has_same_videos(report.layout, phase):
        return None
    subset = f"subset_{phase.spec['split']}"
    videos = read_table(manifest, ["id", "labels", "status", subset]).to_pandas()
    if subset not in videos:
        return None

    objective = phase.objective
    subsets = ["train", "unlabeled"] if objective.get("unlabeled") else ["train"]
    rejected = [id for id, *_ in report.datasets[dataset].rejects] if dataset in report.datasets else []
    videos = videos[(videos["status"] == "accepted") & videos[subset].isin(subsets) & ~videos["id"].isin(rejected)]
    kept = videos
    fraction = phase.spec.get("train_fraction", 1.0)
    if fraction < 1:
        kept = videos[videos["id"].isin(kept_fraction(videos["id"].tolist(), videos["labels"].tolist(), fraction))]

    uses_labels = objective["name"] not in _SELF_SUPERVISED and objective.get("ce_weight") != 0
    num_labeled = int((kept[subset] == "train").sum()) if uses_labels else 0
    is_semi_supervised = objective["name"] == "distillation" and objective.get("unlabeled")
    return VideoCounts(num_labeled, len(videos if is_semi_supervised else kept) - num_labeled)


@dataclass(frozen=True)
class TrainingInputs:
    """What the first replicate of an experiment was given.

    Attributes:
        method: The name of the whole procedure, such as ``two-phase distillation``.
        details: One sentence for each phase and teacher.
        num_videos: The largest number of videos that a phase was trained on.
        is_distilled: Whether any phase had a teacher.
    """

    method: str
    details: list[str]
    num_videos: int
    is_distilled: bool


def _sentences(report: Report, phase: Phase, counts: VideoCounts | None) -> Iterator[str]:
    spec = phase.spec
    init_from = spec.get("init_from", RANDOM)
    pretrained = init_from.removeprefix(IMPORTED) if init_from.startswith(IMPORTED) else builtin_start(spec)
    if pretrained:
        yield f"Initialized from the pretrained weights {pretrained}."
    for source, weights in _sources(report.layout, phase).items():
        if weights is None:
            yield f"Initialized from a version of {source} that has been deleted, so its training is not described."
    if phase.steps:
        samples = counts.describe(report.unit) if counts else f"{report.unit}s"
        yield f"{counted(phase.steps, 'step')} of {phase.method} on {samples} of {spec['dataset']}."
    for teacher in teacher_phases(report.layout, [phase]):
        modality = teacher.spec["modality"].replace("rgb", "RGB").replace("flow", "optical flow")
        teacher_counts = count_videos(report, teacher) if teacher.weights else None
        budget = counted(teacher.steps, "step") + (
            f" on {teacher_counts.describe(report.unit)}" if teacher_counts else ""
        )
        yield f"The teacher was {teacher.spec['experiment']} ({modality}, {budget})."


def _resumed_runs(report: Report, experiment: ReportedExperiment) -> Iterator[str]:
    """Yield a sentence for each training behind any of an experiment's replicates that had an entry in ``resume``."""
    for split, seed in product(experiment.splits, experiment.seeds):
        phases = read_phases(report.layout, report.weights(experiment.name, split, seed))
        for phase in phases + teacher_phases(report.layout, phases):
            resume = phase.spec.get("resume")
            if resume:
                inputs = phase.record.get("job", {}).get("description", {}).get("inputs", {})
                has_same_videos = resume["videos"] and resume["videos"].items() <= inputs.items()
                yield (
                    f"{phase.spec['experiment']}/{phase.spec['split']}-{phase.spec['seed']} was resumed from step "
                    f"{resume['step']} at {resume['lr_scale']:g} times the learning rate. The earlier steps may have "
                    f"had other settings{'' if has_same_videos else ', and training videos that are now held out'}."
                )


def _describe(report: Report, experiment: ReportedExperiment) -> TrainingInputs | None:
    weights = report.weights(experiment.name, experiment.splits[0], experiment.seeds[0])
    phases = read_phases(report.layout, weights)
    methods = [phase.method for phase in phases if phase.steps]
    if not methods:
        return None

    details: list[str] = []
    num_videos = 0
    for phase in phases:
        counts = count_videos(report, phase)
        details += _sentences(report, phase, counts)
        num_videos = max(num_videos, sum(counts or ()))
    details += dict.fromkeys(_resumed_runs(report, experiment))

    method = "two-phase distillation" if methods == ["stem distillation", "fine-tuning"] else ", then ".join(methods)
    return TrainingInputs(method, details, num_videos, any(phase.spec.get("teacher") for phase in phases))


def training_inputs(report: Report) -> dict[str, TrainingInputs]:
    """Describe each trained experiment of a report by name. Ensembles and untrained models are left out."""
    described = {entry.name: _describe(report, entry) for entry in report.spec.experiments if not entry.members}
    return {name: inputs for name, inputs in described.items() if inputs is not None}


def training_inputs_text(report: Report) -> str:
    """Format the methods, videos and steps of all models for the terminal, followed by the target's notes."""
    lines = []
    for name, inputs in training_inputs(report).items():
        lines.append(f"{name}: {inputs.method}")
        lines += [f"  {sentence}" for sentence in inputs.details]
    heading = ["What each model was given"] if lines else []
    return "\n".join([*heading, *lines, *report.spec.notes])
