"""The root of the configuration, and its JSON schemas for editors.

The schemas are generated from the models and committed, so editors do not need Python.
"""

import json
from os.path import normpath
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Discriminator, Field, PositiveInt, Tag, TypeAdapter, field_validator, model_validator

from pipeline_lib.config.base import PathText, PositiveFraction, Section
from pipeline_lib.config.data import DatasetConfig, Filter, FrameFormat, Motion, Name
from pipeline_lib.config.distillations import DistillConfig, DistillPreset
from pipeline_lib.config.download import Download
from pipeline_lib.config.experiments import (
    IMAGENET,
    IMPORTED,
    RANDOM,
    Ensemble,
    EvalConfig,
    Experiment,
    Target,
    is_checkpoint_file,
    qualify_weights_name,
)
from pipeline_lib.config.paper_tables import PaperTable
from pipeline_lib.config.proposals import Proposals
from pipeline_lib.config.training import Recipe, Resume

SELECTED = "report"
"""The name of the target that covers whatever ``select`` names."""

Tracker = Literal["wandb", "mlflow"]

_TRIAL_VIDEOS = {"train": 8, "validation": 4, "test": 4, "unlabeled": 4}
_TRIAL_SCALE = 2e-5


class Hardware(Section):
    """Hardware settings. They affect results only through rounding, so changing them reruns nothing."""

    device: Literal["auto", "cpu", "cuda"] = "auto"
    deterministic: bool = False
    """Prefer deterministic GPU kernels. Only the CPU is reproducible bit for bit."""
    num_threads: PositiveInt = 2
    """Threads for training on the CPU. Fixed rather than detected, because it determines the summation order."""
    gpus_per_training: PositiveInt | None = Field(default=None, exclude=True)
    """The most local GPUs per training, which waits for as many as its recipe can use. null: all that are free.

    Cluster profiles set their own number.
    """
    local_disk: str | None = None
    """Folder on the node's own disk, e.g. ``$SLURM_TMPDIR``, to which a training copies as many shards as fit."""
    collective_timeout_minutes: float = Field(default=30.0, gt=0, le=1e6, exclude_if=lambda minutes: minutes == 30)
    """How long a rank waits for the others before the training fails. Copying to ``local_disk`` does not count."""
    compile: bool = False
    """Compile the model and its teacher with torch.compile. On a GPU this pays off after a few thousand steps."""
    activation_checkpointing: Literal["auto", "always", "never"] = Field(default="auto", exclude=True)
    """Recompute activations in the backward pass: the same weights, much less memory, about a third slower.

    ``auto`` enables it if the GPU would otherwise run out of memory.
    """

    @model_validator(mode="after")
    def _check_compile(self) -> Self:
        if self.compile and self.activation_checkpointing == "always":
            raise ValueError("activation_checkpointing: it does not work with `compile: true`; set never")
        return self


def _kind(value: Any) -> str:
    """Distinguish ensembles from experiments by ``members``, so that only the relevant errors are shown."""
    is_ensemble = isinstance(value, Ensemble) or (isinstance(value, dict) and "members" in value)
    return "ensemble" if is_ensemble else "experiment"


AnyExperiment = Annotated[
    Annotated[Experiment, Tag("experiment")] | Annotated[Ensemble, Tag("ensemble")], Discriminator(_kind)
]


class Config(Section):
    """config.yaml, merged with its overlays and with workflow/recipes and workflow/experiments."""

    output: PathText = "output"
    """The output root, which contains all artifacts."""
    relative_paths: bool = False
    """Whether the relative paths in this file start at its own folder, instead of at the working folder."""
    shared_store: PathText | None = None
    """Somebody else's output folder, whose frames and flow are used if they match yours. It is never written to."""
    hardware: Hardware = Hardware()
    tracker: Tracker | None = None
    """Also log trainings and their final metrics to Weights & Biases or MLflow. Changing this reruns nothing."""
    plugins: list[PathText] = []
    """Python files or modules that register models, objectives, distances or dataset formats (docs/plugins.md)."""
    datasets: dict[Name, DatasetConfig]
    downloads: dict[Name, Download] = {}
    """Video sources. Only the ``download`` target fetches them."""
    frame_formats: dict[Name, FrameFormat]
    motions: dict[Name, Motion]
    proposals: dict[Name, Proposals] = {}
    """Sources of person boxes for action detection. Protocols refer to them by name."""
    protocols: dict[Name, EvalConfig]
    recipes: dict[Name, Recipe] = {}
    distillations: dict[Name, DistillConfig] = {}
    """Settings of the targets ``distill_NAME``, by the name of the dataset. A dataset needs no entry to have one."""
    distill_presets: dict[Name, DistillPreset] = {}
    experiments: dict[Name, AnyExperiment] = {}
    targets: dict[Name, Target] = {}
    """Named sets of experiments. ``evaluate`` and ``report`` cover those in ``select``."""
    tables: dict[Name, PaperTable] = {}
    """The papers' tables and figures. Each is also a target."""
    select: list[str] = ["demo"]
    """Experiments, targets and tables that ``evaluate`` and ``report`` cover."""
    init_from: str = IMAGENET
    """What an experiment's ``init_from: imagenet`` resolves to.

    ``imagenet``: pretrained weights of the model's 2D counterpart. ``random``: train from scratch. You can also
    name published weights or a checkpoint file (docs/models.md).
    """
    use_released: bool | list[str] = False
    """Use the authors' checkpoints instead of training on Kinetics (docs/reproduce.md).

    ``true`` replaces every experiment that has a ``released`` checkpoint, and leaves out whatever needs another
    pretraining. A list replaces only the experiments that it names, and trains the others.
    """
    resume: dict[Annotated[str, Field(pattern=r"^\w+/\d+-\d+$")], Resume] = {}
    """Runs that continue from a checkpoint although their settings have changed, by ``EXPERIMENT/SPLIT-SEED``.

    An interrupted run needs no entry. See docs/models.md.
    """
    debug_scale: PositiveFraction = 1.0
    """Multiplies every recipe's steps and batch size, for quick test runs."""
    trial: bool = False
    """Try the real chain on 8 training and 4 validation videos, with 3 of D3D's 140,000 steps, in ``{output}_trial``.

    Missing and corrupt videos are passed over. Set ``debug_scale`` too for a longer trial.
    """
    time_limit_minutes: float | None = Field(default=None, gt=0, le=1e6)
    """Stop this long after the first job starts, as with Ctrl-C. The same command resumes. null: no limit."""
    after_code_edit: Literal["ask", "recompute"] = "ask"
    """What to do if a code edit would recompute more than an hour of finished work.

    ``ask`` stops before the first job, so that you can choose between ``recompute`` and Snakemake's ``--touch``.
    """

    allow_data_loss: bool = False
    """Accept that videos are lost or changed, or delete shards that might not be made again.

    Pass it to one command; do not store it.
    """

    def as_trial(self) -> Self:
        """Return a copy with few videos and steps, for ``trial``. Models, frame formats and protocols are unchanged."""
        datasets = {}
        few_videos = {"total": _TRIAL_VIDEOS, "each_split": True, "prefer_usable": True}
        for name, dataset in self.datasets.items():
            # A subset takes all of its parent's few videos, of which its own filter might leave none.
            sample = Filter() if dataset.subset_of else dataset.filter.model_copy(update=few_videos)
            # In so small a sample, the fraction of unusable videos says little.
            changes = {"filter": sample, "num_shards": 2, "max_reject_fraction": 1.0, "keep_manifest": False}
            if dataset.probe == "headers" and not dataset.format_entry.is_custom:
                # Only the sampled videos are probed, and decoding them finds those that would fail later.
                changes["probe"] = "decode"
            datasets[name] = dataset.model_copy(update=changes)

        scale = _TRIAL_SCALE if self.debug_scale == 1.0 else self.debug_scale
        output = f"{normpath(self.output)}_trial"
        return self.model_copy(
            update={"datasets": datasets, "debug_scale": scale, "output": output, "shared_store": None, "resume": {}}
        )

    def recipe_of(self, experiment: Experiment) -> Recipe:
        """Return an experiment's recipe with its overrides, but without ``debug_scale``."""
        recipe = self.recipes[experiment.recipe]
        return Recipe.model_validate(recipe.with_overrides(experiment.overrides)) if experiment.overrides else recipe

    def rule_of(self, name: str) -> str:
        """Return the Snakemake rule that runs an experiment or ensemble."""
        entry = self.experiments[name]
        if isinstance(entry, Experiment) and entry.recipe in self.recipes:
            steps = entry.overrides.get("steps", self.recipes[entry.recipe].steps)
            if steps == 0 and not entry.overrides.get("epochs"):
                return "load_weights"
        return entry.stage

    def named(self) -> dict[str, Target]:
        """Return the targets by name with their tables' experiments added, and each table that has experiments."""
        by_name: dict[str, Target] = {}
        for name, target in self.targets.items():
            tables = [self.tables[table] for table in target.tables]
            experiment_names = target.experiments + [experiment for table in tables for experiment in table.experiments]
            if target.evaluate_teachers:
                teachers = [getattr(self.experiments[student], "teacher", None) for student in experiment_names]
                experiment_names += filter(None, teachers)
            pairs = [*target.compare, *(pair for table in tables for pair in table.compare)]
            changes = {"experiments": list(dict.fromkeys(experiment_names)), "compare": pairs}
            by_name[name] = target.model_copy(update=changes)

        for name, table in self.tables.items():
            if table.experiments:
                by_name[name] = Target(
                    description=f"{table.source}: {table.description}",
                    experiments=table.experiments,
                    tables=[name],
                    compare=table.compare,
                    notes=table.notes,
                )
        return by_name

    @field_validator("datasets")
    @classmethod
    def _inherit_subsets(cls, value: dict[str, DatasetConfig]) -> dict[str, DatasetConfig]:
        """Fill in ``subset_of`` datasets from their parents. Unknown names are reported later."""
        return {
            name: dataset.inherit_from(value[dataset.subset_of]) if dataset.subset_of in value else dataset
            for name, dataset in value.items()
        }

    @field_validator("downloads")
    @classmethod
    def _check_destinations(cls, value: dict[str, Download]) -> dict[str, Download]:
        """Keep downloads apart, since archive names repeat (``part_0.tar.gz`` in CVDF's train and val)."""
        by_destination: dict[str, str] = {}
        for name, download in value.items():
            if download.kind == "archives" and by_destination.setdefault(normpath(download.destination), name) != name:
                other = by_destination[normpath(download.destination)]
                raise ValueError(
                    f"{other} and {name} have the same destination, {download.destination}, so their archives could "
                    "collide. Use two folders, and list both in the dataset's `videos`"
                )
        return value

    @field_validator("init_from")
    @classmethod
    def _check_init_from(cls, value: str) -> str:
        init_from = qualify_weights_name(value)
        is_pretrained = init_from.startswith(IMPORTED) or is_checkpoint_file(init_from)
        if init_from not in (RANDOM, IMAGENET) and not is_pretrained:
            raise ValueError(f"{value!r}: write random, imagenet, the name of published weights, or a checkpoint file")
        return init_from


FOLDER = Path("workflow") / "schemas"
DIALECT = "https://json-schema.org/draft/2020-12/schema"


def _partial(node: Any) -> Any:
    """Relax a schema for partial documents: drop ``required`` and turn ``oneOf`` into ``anyOf``."""
    if isinstance(node, dict):
        relaxed = {key: _partial(value) for key, value in node.items() if key not in ("required", "discriminator")}
        if "oneOf" in relaxed:
            relaxed["anyOf"] = relaxed.pop("oneOf")
        return relaxed
    return [_partial(value) for value in node] if isinstance(node, list) else node


def _by_name(kind: Any, title: str) -> dict[str, Any]:
    """Build the schema of a file of named entries. Names that begin with ``_`` only hold YAML anchors."""
    schema = TypeAdapter(dict[Name, kind]).json_schema()
    schema["patternProperties"]["^_"] = {"type": "object"}
    return schema | {"title": title, "additionalProperties": False}


def schemas() -> dict[str, str]:
    """Return the JSON text of each schema, keyed by its file name in ``workflow/schemas``."""
    # An overlay, or an experiment with `extends`, may set as little as one key.
    config = _partial(Config.model_json_schema())
    complete = _by_name(AnyExperiment, "A file of workflow/experiments")
    experiments = _partial(complete)
    required = [{"required": complete["$defs"][name]["required"]} for name in ("Experiment", "Ensemble")]
    next(iter(experiments["patternProperties"].values()))["allOf"] = [{"anyOf": [{"required": ["extends"]}, *required]}]
    for definitions in (config["$defs"], experiments["$defs"]):
        for key in ("extends", "sweep"):
            definitions["Ensemble"]["properties"][key] = definitions["Experiment"]["properties"][key]
    by_filename = {
        "config.json": config | {"title": "config.yaml and its overlays"},
        "experiments.json": experiments,
        "recipe.json": Recipe.model_json_schema() | {"title": "A file of workflow/recipes"},
        "targets.json": _by_name(Target, "workflow/targets.yaml"),
        "tables.json": _by_name(PaperTable, "A file of workflow/tables"),
    }
    return {
        name: json.dumps({"$schema": DIALECT} | schema, indent=2, ensure_ascii=False) + "\n"
        for name, schema in by_filename.items()
    }
