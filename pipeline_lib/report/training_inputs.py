"""Describe how each model of a report was trained: by which method, on which videos and for how many steps.

A student is often trained in several experiments and depends on a teacher, which a comparison with a baseline has to
disclose. The descriptions come from the metadata of the weights, so they reflect what actually ran.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.experiments import IMPORTED, RANDOM
from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.loading.index import kept_fraction
from pipeline_lib.report.collect import Report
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


@dataclass(frozen=True)
class Phase:
    """A finished training: its weights file and the spec stored in it. The spec is not validated."""

    weights: Path
    spec: Mapping[str, Any]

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


def read_phases(layout: Layout, weights: Path) -> list[Phase]:
    """Return the training phases that produced a weights file, oldest first, by following ``init_from``."""
    spec = read_metadata(weights).get("specification") if weights.is_file() else None
    if not spec:
        return []
    phases = []
    for source in (spec.get("init_from"), spec.get("flow_init_from")):
        if source and source != RANDOM and not source.startswith(IMPORTED):
            phases += read_phases(layout, layout.start(source))
    return [*phases, Phase(weights, spec)]


def teacher_phases(layout: Layout, phases: list[Phase]) -> list[Phase]:
    """Return the distinct training phases of all teachers of ``phases``, excluding ``phases`` themselves."""
    by_path: dict[Path, Phase] = {}
    for phase in phases:
        teacher = phase.spec.get("teacher")
        if teacher:
            direct = read_phases(layout, layout.weights(teacher["experiment"], teacher["split"], teacher["seed"]))
            by_path |= {source.weights: source for source in [*teacher_phases(layout, direct), *direct]}
    return [phase for phase in by_path.values() if phase not in phases]


class VideoCounts(NamedTuple):
    """The numbers of videos that a training used with and without their labels."""

    labeled: int
    unlabeled: int

    def __str__(self) -> str:
        parts = [f"{count:,} {kind}" for kind, count in self._asdict().items() if count]
        return f"{' and '.join(parts) or 'no'} videos"


def count_videos(report: Report, phase: Phase) -> VideoCounts | None:
    """Count the videos of a training in its dataset's manifest, or return None if the manifest has been deleted."""
    dataset = phase.spec["dataset"]
    manifest = report.layout.manifest(dataset)
    if not manifest.is_file():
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
    if spec.get("init_from", "").startswith(IMPORTED):
        yield f"Initialized from the pretrained weights {spec['init_from'].removeprefix(IMPORTED)}."
    if phase.steps:
        yield f"{counted(phase.steps, 'step')} of {phase.method} on {counts or 'videos'} of {spec['dataset']}."
    for teacher in teacher_phases(report.layout, [phase]):
        modality = teacher.spec["modality"].replace("rgb", "RGB").replace("flow", "optical flow")
        budget = f"{counted(teacher.steps, 'step')} on {count_videos(report, teacher) or 'videos'}"
        yield f"The teacher was {teacher.spec['experiment']} ({modality}, {budget})."


def _describe(report: Report, experiment: ReportedExperiment) -> TrainingInputs | None:
    weights = report.layout.weights(experiment.name, experiment.splits[0], experiment.seeds[0])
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
