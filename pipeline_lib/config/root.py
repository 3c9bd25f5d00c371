"""The whole configuration: config.yaml and its overlays, the recipes, the experiments."""

from os.path import normpath
from typing import Annotated, Any, Literal, Self

from pydantic import Discriminator, Field, Tag, field_validator, model_validator

from pipeline_lib.config.base import PathText, Section
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Motion, Name
from pipeline_lib.config.experiments import (
    IMAGENET,
    IMPORTED,
    RANDOM,
    Ensemble,
    EvalConfig,
    Experiment,
    Target,
    qualify_weights_name,
)
from pipeline_lib.config.training import Recipe
from pipeline_lib.data.download.config import Download
from pipeline_lib.report.paper_tables.config import PaperTable
from pipeline_lib.tasks.detection.proposals_config import Proposals

SELECTED = "selected"
"""What commands call that which ``select`` names; nothing else may be called so."""


class Hardware(Section):
    """What a job may use. These settings change results only by rounding, so changing them reruns nothing."""

    device: Literal["auto", "cpu", "cuda"] = "auto"
    deterministic: bool = False
    """On a GPU, prefer deterministic kernels; the CPU always is deterministic."""
    num_threads: int = Field(default=2, ge=1)
    """Threads of a training on the CPU. Fixed, not taken from the machine: the order of float sums follows from it."""
    gpus_per_training: int = Field(default=1, ge=1, exclude=True)
    """GPUs of this machine that a training gets (torchrun starts a process for each); a cluster's profile has its own
    numbers."""
    compile: bool = False
    """Compile the network with torch.compile (pays on a GPU after some thousand steps)."""
    activation_checkpointing: Literal["auto", "always", "never"] = Field(default="auto", exclude=True)
    """Compute activations again in the backward pass, so that they are not kept: the same weights with a fraction of
    the memory, in about a third more time. ``auto`` does it where a GPU has no room for them."""
    decode_on_gpu: bool = False
    """Decode stored frames on the GPU (nvJPEG) and not in the loader's processes, where a card has few cores beside it.
    Recipes with RandAugment keep the processes, and so does the CPU."""

    @model_validator(mode="after")
    def _one_of_both(self) -> Self:
        if self.compile and self.activation_checkpointing == "always":
            raise ValueError(
                "activation_checkpointing: it does not work with `compile: true`; set never, or compile: false"
            )
        return self

    def processes_decode(self, device: str) -> bool:
        """Whether the loader's processes decode for a network on the device (``cpu`` or ``cuda``)."""
        return device != "cuda" or not self.decode_on_gpu


def _kind(value: Any) -> str:
    """Tell an ensemble by its members, so that only one kind's errors are shown."""
    is_ensemble = isinstance(value, Ensemble) or (isinstance(value, dict) and "members" in value)
    return "ensemble" if is_ensemble else "experiment"


AnyExperiment = Annotated[
    Annotated[Experiment, Tag("experiment")] | Annotated[Ensemble, Tag("ensemble")], Discriminator(_kind)
]


class Config(Section):
    """config.yaml, merged with its overlays and with workflow/recipes and workflow/experiments."""

    output: PathText = "output"
    """The output root: every artifact lies below it."""
    hardware: Hardware = Hardware()
    plugins: list[PathText] = []
    """Python files or modules that register models, objectives, distances or dataset formats (docs/plugins.md)."""
    datasets: dict[Name, DatasetConfig]
    downloads: dict[Name, Download] = {}
    """Where videos can be fetched from; the target ``download`` fetches them, no other stage does."""
    frame_formats: dict[Name, FrameFormat]
    motions: dict[Name, Motion]
    proposals: dict[Name, Proposals] = {}
    """Where the boxes come from in which a detector looks for actions; a protocol names one of them."""
    protocols: dict[Name, EvalConfig]
    recipes: dict[Name, Recipe] = {}
    experiments: dict[Name, AnyExperiment] = {}
    targets: dict[Name, Target] = {}
    """Named sets of experiments; the targets ``evaluate`` and ``report`` cover those in ``select``."""
    tables: dict[Name, PaperTable] = {}
    """The tables and figures of the papers; each is a target too."""
    select: list[str] = ["demo"]
    """Experiments, targets and tables that ``evaluate`` and ``report`` cover."""
    init_from: str = IMAGENET
    """What ``imagenet`` means as the start of an experiment: ``imagenet``, public weights of each network's 2D
    relative; ``random``; or ``imported/NAME``, weights of your own (docs/models.md)."""
    debug_scale: float = Field(default=1.0, gt=0, le=1)
    """Every recipe's steps and batch are multiplied by this: one number shrinks a run."""
    time_limit_minutes: float | None = Field(default=None, gt=0, le=1e6)
    """Snakemake stops so long after its first job began, as by Ctrl-C, and the same command goes on; null: no limit."""

    def named(self) -> dict[str, Target]:
        """The targets by name, complete with the experiments of their tables, and each table that has experiments."""
        found: dict[str, Target] = {}
        for name, target in self.targets.items():
            tables = [self.tables[table] for table in target.tables]
            own = [*target.experiments, *(one for table in tables for one in table.experiments)]
            pairs = [*target.compare, *(pair for table in tables for pair in table.compare)]
            changes = {"experiments": list(dict.fromkeys(own)), "compare": pairs}
            found[name] = target.model_copy(update=changes)
        for name, table in self.tables.items():
            if table.experiments:
                found[name] = Target(
                    description=f"{table.source}: {table.description}",
                    experiments=table.experiments,
                    tables=[name],
                    compare=table.compare,
                    notes=table.notes,
                )
        return found

    @field_validator("datasets")
    @classmethod
    def _with_whole_subsets(cls, value: dict[str, DatasetConfig]) -> dict[str, DatasetConfig]:
        """Parts of other datasets, complete; a name that does not exist is said with the other references."""
        return {
            name: one.inherit_from(value[one.subset_of]) if one.subset_of in value else one
            for name, one in value.items()
        }

    @field_validator("downloads")
    @classmethod
    def _archives_apart(cls, value: dict[str, Download]) -> dict[str, Download]:
        """Lists of archives name their parts alike (``part_0.tar.gz`` of CVDF's train and val)."""
        found: dict[str, str] = {}
        for name, one in value.items():
            if one.kind == "archives" and found.setdefault(normpath(one.destination), name) != name:
                other = found[normpath(one.destination)]
                raise ValueError(
                    f"{other} and {name} have the same destination, {one.destination}, where one would take the "
                    "other's archives for its own: name two folders, and both under the dataset's `videos`"
                )
        return value

    @field_validator("init_from")
    @classmethod
    def _no_experiment(cls, value: str) -> str:
        init_from = qualify_weights_name(value)
        if init_from not in (RANDOM, IMAGENET) and not init_from.startswith(IMPORTED):
            raise ValueError(f"{value!r}: write random, imagenet, or imported/NAME (weights made by `weights import`)")
        return init_from
