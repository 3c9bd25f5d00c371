"""Job specs: everything that determines a job's artifact.

A rule passes ``spec.model_dump_json()`` on the command line, so jobs read no configuration file. Descriptions
and the papers' results appear only in the report's spec.
"""

from typing import Any

from pydantic import Field

from pipeline_lib.config.base import Section, non_default
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Motion
from pipeline_lib.config.download import Download
from pipeline_lib.config.experiments import Averaged, EvalConfig
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objective_registry import Objective
from pipeline_lib.config.paper_tables import PaperTable
from pipeline_lib.config.proposals import Proposals
from pipeline_lib.config.root import SELECTED, Hardware
from pipeline_lib.config.training import Recipe


class ManifestSpec(Section):
    """Spec of a manifest job.

    A synthetic dataset is passed in the ``table`` or ``boxes`` format, with the generated files in ``media/{dataset}/``
    as its annotations and videos.
    """

    name: str
    dataset: DatasetConfig


class DownloadSpec(Section):
    """Spec of a download job."""

    name: str
    download: Download


class FramesSpec(Section):
    """Spec of a frame extraction job, which handles one shard."""

    dataset: str
    frame_format: str
    frames: FrameFormat
    on_decode_error: str


class MotionSpec(Section):
    """Spec of a motion extraction job, which handles one shard."""

    dataset: str
    frame_format: str
    motion: str
    motion_kind: Motion
    device: str


class ProposalsSpec(Section):
    """Spec of a person proposal job, which handles one shard."""

    dataset: str
    frame_format: str
    name: str
    proposals: Proposals
    device: str


class ResumeSpec(Section):
    """The checkpoint that a training continues from, and the factor that its recipe's learning rate includes."""

    sha256: str
    step: int
    videos: dict[str, str | None]
    """The digests of the checkpoint's training videos, by their labels among the inputs of a job."""
    lr_scale: float
    attempt: int = 1


class TrainingSpec(Section):
    """Spec of a training job.

    ``teacher``, ``init_from`` and ``flow_init_from`` name weights that are inputs of the job. ``init_from`` is
    ``{experiment}/{split}-{seed}``, ``imported/{name}`` or ``random``. ``flow_init_from`` initializes the flow stream
    of an ``rgb+flow`` model. The recipe already includes the experiment's overrides and ``debug_scale``.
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
    resume: ResumeSpec | None = Field(default=None, exclude_if=lambda resume: resume is None)
    hardware: Hardware
    protocol: EvalConfig | None = None
    """The experiment's first protocol. It is saved with the weights for inference, and does not affect them."""

    @property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the weights. Changing any other neither repeats nor restarts the training."""
        # Hardware changes only the rounding, and the motion settings count through the content of the shards.
        values = non_default(self, {"stage", "hardware", "motion_kind", "teacher", "protocol"})
        ignored = {"source", "log_every"}
        # Checkpoints matter only where the best of them becomes the result.
        if self.recipe.final_weights == "last":
            ignored.add("save_every")
        values["recipe"] = non_default(self.recipe, ignored)
        if self.teacher is not None:
            values["teacher"] = self.teacher.identity
        return values

    @property
    def run(self) -> str:
        """The name of the replicate, ``{experiment}/{split}-{seed}``."""
        return f"{self.experiment}/{self.split}-{self.seed}"

    @property
    def structure(self) -> dict[str, Any]:
        """The settings that determine what a checkpoint holds. It can be resumed only with the same ones."""
        return {
            "model": non_default(self.model),
            "modality": self.modality,
            "objective": self.objective.name,
            "optimizer": self.recipe.optimizer.name,
            "ema": self.recipe.ema_decay is not None,
        }

    @property
    def subsets(self) -> tuple[str, ...]:
        """The subsets that the training reads.

        With zero steps they only provide the classes, so the dataset need not have training videos.
        """
        return ("validation",) if self.recipe.steps == 0 else self.objective.subsets


class EvaluationSpec(Section):
    """Spec of an evaluation job: the replicate, the protocol and the task."""

    task: str = "classification"

    training: TrainingSpec
    protocol_name: str
    protocol: EvalConfig

    @property
    def path_parts(self) -> tuple[str, int, int, str]:
        """The (experiment, split, seed, protocol) arguments for ``Layout`` methods."""
        return self.training.experiment, self.training.split, self.training.seed, self.protocol_name


class FeaturesSpec(EvaluationSpec):
    """Spec of a feature extraction job: an evaluation spec plus the layers to pool."""

    endpoints: list[str] = Field(min_length=1)


class EnsembleSpec(Section):
    """Spec of an ensemble job, whose inputs are score files rather than models.

    ``members`` are replicates (``{experiment}/{split}-{seed}``) in the order of the score files.
    """

    task: str = "classification"
    experiment: str
    split: int
    seed: int
    members: list[str]
    average: Averaged = "scores"
    weights_from: str | None = None
    protocol_name: str
    protocol: EvalConfig


class TimingSpec(Section):
    """Spec of a job that measures the inference time of several networks, each with its evaluation protocol."""

    evaluations: list[EvaluationSpec]
    frames: dict[str, FramesSpec]
    """How the videos are decoded, by the name of the frame format."""


class PrintedNumbers(Section):
    """The results that one row of a paper's table reports for an experiment and protocol."""

    source: str
    """For example ``D3D, Table 2``."""
    protocol: str
    figures: dict[str, float]
    """Metric (``pipeline_lib.config.paper_tables.METRICS``) → reported value."""
    differs: str | None = None
    """Known differences between our experiment and the paper's."""


class ReportedExperiment(Section):
    """The replicates and description of one experiment or ensemble, for the report."""

    name: str
    description: str
    stage: str
    dataset: str
    """The evaluation dataset."""
    modality: str
    """``rgb`` or ``flow``. For an ensemble, the members' modalities joined by ``+``."""
    frame_format: str | None = None
    motion: str | None = None
    model: str | None = None
    teacher: str | None = None
    init_from: str | None = None
    """The initial weights: an experiment, pretrained weights or ``random``."""
    flow_init_from: str | None = None
    """The experiment that initializes the flow stream."""
    shared_sources: list[str] = []
    """Teachers and initializations of which one replicate serves several seeds of this experiment."""
    released_weights: list[str] = []
    """The authors' checkpoints that replace this experiment's training, or one that it depends on."""
    members: list[str] = []
    splits: list[int]
    seeds: list[int]
    protocols: list[str]
    retrieval: str | None = None
    objective: Objective | None = None
    """The training objective; None for an ensemble."""
    features: str | None = None
    """The protocol used for the first replicate's pooled features."""
    network: ModelConfig | None = None
    """The model config with all options filled in."""
    clip: tuple[int, int] | None = None
    """Number of frames and crop size (pixels) of the training clips."""
    reported: list[PrintedNumbers] = []
    """The papers' results. Ours are compared with the first entry for each protocol."""
    differs: list[str] = []
    """Differences from the paper's experiment."""
    sweep: str | None = None
    """The sweep that created this experiment."""
    swept: dict[str, Any] = {}
    """Its values in that sweep, by dotted key."""

    @property
    def is_baseline(self) -> bool:
        """Whether it is an RGB network without a teacher."""
        return self.stage in ("train_baseline", "pretrain") and self.modality == "rgb" and self.teacher is None


class ReportSpec(Section):
    """Spec of a report job. Its inputs are scores, metrics, training logs, summaries and sample shards."""

    name: str
    title: str
    experiments: list[ReportedExperiment]
    protocols: dict[str, EvalConfig] = {}
    """The experiments' evaluation protocols."""
    tables: dict[str, PaperTable] = {}
    """The papers' tables to show next to our results."""
    class_groups: dict[str, dict[str, list[str]]] = {}
    """Dataset → its groups of classes, if it has any."""
    compare: list[tuple[str, str]] = []
    """Pairs of experiments to compare. If empty, each student is compared with its baselines."""
    notes: list[str] = []
    """Notes below the title, for example that the run is scaled down or the data is synthetic."""
    models: dict[str, str] = {}
    """For the target of a distillation: the experiment of each short name, such as ``student`` and ``baseline``."""
    is_trial: bool = False
    """Whether the trainings of that distillation were scaled down by ``trial`` or ``debug_scale``."""

    @property
    def target(self) -> str:
        """The name that commands know it by. A selection such as ``first+second`` is the target ``report``."""
        return SELECTED if "+" in self.name else self.name

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """``compare``, or else each student and ensemble paired with the RGB baselines on its dataset."""
        return self.compare or [
            (first.name, second.name)
            for first in self.experiments
            if first.stage in ("distill", "ensemble")
            for second in self.experiments
            if first.dataset == second.dataset and first.name != second.name and second.is_baseline
        ]
