"""Specifications: everything that determines a job's artifact, as the job gets it in JSON.

A rule passes ``specification.model_dump_json()`` on the command line, so that a job needs no configuration file.
Nothing that only people read (descriptions, the paper's numbers) is part of one.
"""

from typing import Any

from pydantic import Field, model_validator

from pipeline_lib.config.base import Section, non_default
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Generated, Motion
from pipeline_lib.config.experiments import Averaged, EvalConfig
from pipeline_lib.config.objective_base import ModelConfig
from pipeline_lib.config.objectives import Objective
from pipeline_lib.config.root import Hardware
from pipeline_lib.config.tasks import streams
from pipeline_lib.config.training import Recipe, motion_problems
from pipeline_lib.data.download.config import Download
from pipeline_lib.report.paper_tables.config import PaperTable
from pipeline_lib.tasks.detection.proposals_config import Proposals
from pipeline_lib.utils.errors import UserError


class ManifestSpec(Section):
    """What the manifest stage gets.

    A generated dataset reaches ``manifest build`` in the format ``table`` or ``boxes``, with the lists and the folder
    that ``generate`` wrote (``media/{dataset}/train.csv``, ``validation.csv``) as its annotations and videos.
    """

    name: str
    dataset: DatasetConfig


class DownloadSpec(Section):
    """What the download stage gets."""

    name: str
    download: Download


class FramesSpec(Section):
    """What the frames stage gets, per shard."""

    dataset: str
    frame_format: str
    frames: FrameFormat
    on_decode_error: str


class MotionSpec(Section):
    """What the motion stage gets, per shard."""

    dataset: str
    frame_format: str
    motion: str
    motion_kind: Motion
    device: str


class ProposalsSpec(Section):
    """What ``propose`` gets, per shard."""

    dataset: str
    frame_format: str
    name: str
    proposals: Proposals
    device: str


class TrainingSpec(Section):
    """What the trainer gets. ``teacher`` and ``init_from`` name runs whose weights are inputs of the job.

    ``init_from`` is ``{experiment}/{split}-{seed}`` (below ``experiments/``), or ``imported/{name}`` for weights
    that were imported, or ``random``; ``flow_init_from`` is a run too, whose weights the second network of ``rgb+flow``
    starts from. The recipe holds the experiment's changes and the trial factor already.
    """

    experiment: str
    stage: str
    split: int
    seed: int
    dataset: str
    horizontal_flip: str
    train_fraction: float = 1.0
    num_shards: int
    frame_format: str
    modality: str
    motion: str | None
    motion_kind: Motion | None
    model: ModelConfig
    recipe: Recipe
    objective: Objective
    teacher: "TrainingSpec | None"
    init_from: str
    flow_init_from: str | None = None
    hardware: Hardware

    @property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the weights. Changing any other neither repeats nor restarts the training."""
        # Hardware changes only the rounding, and the motion settings count through the content of the shards.
        values = non_default(self, {"stage", "hardware", "motion_kind", "teacher"})
        # Checkpoints matter only where the best of them becomes the result.
        logging = {"source", "log_every", *["save_every"] * (self.recipe.final_weights == "last")}
        teacher = {} if self.teacher is None else {"teacher": self.teacher.identity}
        return values | {"recipe": non_default(self.recipe, logging)} | teacher

    @property
    def subset(self) -> str:
        """The list whose videos its training reads.

        Without steps the list only says the classes, and a dataset may have no videos to train on.
        """
        return "validation" if self.recipe.steps == 0 else "train"

    @model_validator(mode="after")
    def _objective_fits(self) -> "TrainingSpec":
        """The same checks as of a configuration, because a specification may be written by hand."""
        if self.objective.needs_teacher and self.teacher is None:
            raise UserError(f"experiment {self.experiment}: the objective {self.objective.name} needs a teacher")
        taught_by_flow = self.teacher is not None and "flow" in streams(self.teacher.modality)
        beside = self.objective.reads_motion or taught_by_flow
        for key, text in (
            *self.objective.recipe_problems(self.recipe),
            *motion_problems(self.recipe, self.modality, beside),
        ):
            raise UserError(f"experiment {self.experiment}: recipe.{key}: {text}")
        return self


class EvaluationSpec(Section):
    """What the evaluation gets: the run whose weights are judged, the protocol, and the task that it is judged by."""

    task: str = "classification"

    training: TrainingSpec
    protocol_name: str
    protocol: EvalConfig
    generated: Generated | None = None
    """How the dataset's videos were drawn, if they are generated and the task asks for it."""

    @property
    def place(self) -> tuple[str, int, int, str]:
        """Experiment, split, seed and protocol, as ``Layout`` takes them."""
        return self.training.experiment, self.training.split, self.training.seed, self.protocol_name


class FeaturesSpec(EvaluationSpec):
    """What ``features`` gets: the endpoints too."""

    endpoints: list[str] = Field(min_length=1)


class EnsembleSpec(Section):
    """What an ensemble's evaluation gets: its inputs are score files, not networks.

    ``members`` are runs, ``{experiment}/{split}-{seed}``, in the order of the score files.
    """

    task: str = "classification"
    experiment: str
    split: int
    seed: int
    members: list[str]
    average: Averaged = "scores"
    protocol_name: str
    protocol: EvalConfig


class PrintedNumbers(Section):
    """What one row of a paper's table prints for an experiment under one protocol."""

    source: str
    """``D3D, Table 2``."""
    protocol: str
    figures: dict[str, float]
    """Figure (``pipeline_lib.report.paper_tables.config.METRICS``) → number as printed."""
    differs: str | None = None
    """Where our experiment is known not to be the paper's."""


class ReportedExperiment(Section):
    """What the report gets about one experiment or ensemble: which runs it has, and what people read about it."""

    name: str
    description: str
    stage: str
    dataset: str
    """The dataset that it (or an ensemble's members) is evaluated on."""
    modality: str
    """``rgb``, ``flow``, or of an ensemble the members' joined by ``+``."""
    frame_format: str | None = None
    motion: str | None = None
    model: str | None = None
    teacher: str | None = None
    init_from: str | None = None
    """The weights that its training starts from: an experiment, public weights, or ``random``."""
    flow_init_from: str | None = None
    """The experiment that its second network, on flow, starts from."""
    members: list[str] = []
    splits: list[int]
    seeds: list[int]
    protocols: list[str]
    retrieval: str | None = None
    objective: Objective | None = None
    """What its training minimizes; None for an ensemble."""
    features: str | None = None
    """The protocol under which pooled features of its first run are stored."""
    gradcam: str | None = None
    """The protocol under which it lies where the network of its first run looks; null: it knows no classes."""
    network: ModelConfig | None = None
    """With all its options."""
    clip: tuple[int, int] | None = None
    """Frames and side (pixels) of the clips that it is trained on."""
    reported: list[PrintedNumbers] = []
    """What the papers print for it; the first of a protocol is the one that is compared."""
    differs: list[str] = []
    """What it differs in from the paper's experiment."""

    @property
    def is_baseline(self) -> bool:
        """Whether it is an RGB network without a teacher."""
        return self.stage in ("train_baseline", "pretrain") and self.modality == "rgb" and self.teacher is None


class ReportSpec(Section):
    """What the report gets; score files, metrics, training logs, summaries and a shard of each kind are its inputs."""

    name: str
    title: str
    experiments: list[ReportedExperiment]
    protocols: dict[str, EvalConfig] = {}
    """Those that the experiments are evaluated under."""
    tables: dict[str, PaperTable] = {}
    """Tables of papers that are shown as printed, ours beside them."""
    class_groups: dict[str, dict[str, list[str]]] = {}
    """Dataset → its groups of classes, if it has any."""
    compare: list[tuple[str, str]] = []
    """Pairs of experiments whose difference is shown; empty takes each student against its baselines."""
    notes: list[str] = []
    """Sentences under the title: what kind of run this is (a trial, a generated dataset)."""

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """``compare``, or else each student, and each ensemble, with the RGB baselines on the same dataset."""
        return self.compare or [
            (first.name, second.name)
            for first in self.experiments
            if first.stage in ("distill", "ensemble")
            for second in self.experiments
            if first.dataset == second.dataset and first.name != second.name and second.is_baseline
        ]

    @property
    def explained(self) -> list[str]:
        """The experiments whose Grad-CAM is shown: the first two that are compared and have one, or else the first."""
        able = [one.name for one in self.experiments if one.gradcam is not None]
        pair = next((pair for pair in self.pairs if set(pair) <= set(able)), None)
        return able[:1] if pair is None else list(pair)
