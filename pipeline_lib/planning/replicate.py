"""Describe one replicate of an experiment: its result paths, its job specs and the replicates that it depends on."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.checkpoint_files import locate_checkpoint, read_header
from pipeline_lib.artifacts.checksums import cached_file_digest, digest
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.ledger import Input, checkpoint_job, earlier_jobs
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.base import non_default
from pipeline_lib.config.experiments import (
    CHECKPOINT_FILES,
    IMAGENET,
    IMPORTED,
    RANDOM,
    Ensemble,
    EvalConfig,
    Experiment,
    checkpoint_file,
    is_checkpoint_file,
    member_name,
)
from pipeline_lib.config.job_specs import EnsembleSpec, EvaluationSpec, FeaturesSpec, ResumeSpec, TrainingSpec
from pipeline_lib.config.model_options import ImageNet
from pipeline_lib.config.model_registry import resolve
from pipeline_lib.config.models import ModelConfig, builtin_weights
from pipeline_lib.config.objective_registry import Objective
from pipeline_lib.config.registry import eval_modalities, streams
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import Recipe
from pipeline_lib.utils.errors import UserError


def with_catalog_options(model: ModelConfig) -> ModelConfig:
    """Fill in a model's registered options, so that editing the registry changes the spec."""
    return ModelConfig(name=model.name, options=resolve(model.name)[1] | model.options)


def _saved_model_options(path: Path) -> dict[str, Any]:
    """Read the model options from one of our checkpoints or weights files. Any other file has none."""
    description = read_header(path).get("structure", {})
    if path.suffix == ".safetensors" and path.is_file():
        # The import reports a corrupt file.
        with suppress(UserError):
            description = read_metadata(path).get("specification", {})
    return dict(description.get("model", {}).get("options", {}))


class ImportedStart(NamedTuple):
    """Pretrained weights that initialize one stream of a model.

    Attributes:
        key: The configuration key that asks for them.
        name: Their name, ``imported/NAME``.
        modality: The input of the stream.
        file: The user's checkpoint that they are converted from, if there is one.
    """

    key: str
    name: str
    modality: str
    file: Path | None


@dataclass(frozen=True)
class Replicate:
    """An experiment or ensemble with one particular split and seed. Use ``Plan.replicate`` to create it."""

    experiment: str
    split: int
    seed: int
    configuration: Config = field(repr=False, compare=False)

    def __str__(self) -> str:
        return f"{self.experiment}/{self.split}-{self.seed}"

    @property
    def entry(self) -> Experiment | Ensemble:
        """The config of the experiment or ensemble."""
        return self.configuration.experiments[self.experiment]

    @property
    def trained(self) -> Experiment:
        """The experiment's config. Raises ``UserError`` for an ensemble."""
        entry = self.entry
        if isinstance(entry, Ensemble):
            raise UserError(
                f"`{self.experiment}` is an ensemble, which has no network of its own. Name one of its members: "
                f"{', '.join(entry.members)}."
            )
        return entry

    @property
    def rule(self) -> str:
        """The name of the Snakemake rule that makes the weights."""
        return self.configuration.rule_of(self.experiment)

    # Result paths

    @cached_property
    def layout(self) -> Layout:
        """The paths below the output root."""
        return Layout(Path(self.configuration.output))

    @property
    def path_parts(self) -> tuple[str, int, int]:
        """The (experiment, split, seed) arguments for ``Layout`` methods."""
        return self.experiment, self.split, self.seed

    @property
    def folder(self) -> Path:
        """The folder with the checkpoints, log and weights."""
        return self.layout.experiment(*self.path_parts)

    @property
    def weights(self) -> Path:
        """The final weights."""
        return self.layout.weights(*self.path_parts)

    def scores(self, protocol: str) -> Path:
        """Return the path of the scores for a protocol."""
        return self.layout.scores(*self.path_parts, protocol)

    @property
    def metrics(self) -> list[Path]:
        """The metrics file of each protocol."""
        return [self.layout.metrics(*self.path_parts, protocol) for protocol in self.entry.protocols]

    # Teacher and initial weights

    def _source(self, name: str) -> "Replicate":
        """Return the replicate of experiment ``name`` that serves as this replicate's teacher or initialization.

        If both use the same dataset, or subsets of it, the split must match: a model from another split was trained on
        this replicate's validation videos. Otherwise the first split is used. The seed matches if possible, and is
        otherwise the first.
        """
        source = replace(self, experiment=name).trained
        split = self.split
        wholes = {
            self.configuration.datasets[experiment.dataset].subset_of or experiment.dataset
            for experiment in (source, self.trained)
        }
        if len(wholes) > 1:
            split = source.splits[0]
        elif split not in source.splits:
            raise UserError(
                f"experiments.{self.experiment}: it depends on {name}, which has no split {split} "
                f"(experiments.{name}.splits: {source.splits}); a model from another split was trained on its "
                f"validation videos. Add {split} to the splits of {name}."
            )
        seed = self.seed if self.seed in source.seeds else source.seeds[0]
        return Replicate(name, split, seed, self.configuration)

    @cached_property
    def teacher(self) -> "Replicate | None":
        """The teacher's replicate, if there is one."""
        name = self.trained.teacher
        return None if name is None else self._source(name)

    @cached_property
    def init_from(self) -> "Replicate | None":
        """The replicate that provides the initial weights; None for random or imported weights."""
        name = self.trained.init_from
        return self._source(name) if name in self.configuration.experiments else None

    @cached_property
    def flow_init_from(self) -> "Replicate | None":
        """The replicate that initializes the flow stream; None if it has none, or random or imported weights."""
        name = self.trained.flow_init_from or RANDOM
        return self._source(name) if name in self.configuration.experiments else None

    @property
    def imagenet(self) -> ImageNet | None:
        """The ImageNet weights that this replicate starts from, directly or through ``init_from``."""
        if self.init_from is not None:
            return self.init_from.imagenet
        if (self.trained.init_from, self.configuration.init_from) != (IMAGENET, IMAGENET):
            return None
        return self.trained.model.parsed_options.imagenet

    @property
    def _configured_start(self) -> str:
        """``init_from``, with ``imagenet`` replaced by the weights that it stands for."""
        if self.trained.init_from != IMAGENET:
            return self.trained.init_from
        return self.configuration.init_from if self.imagenet is None else IMPORTED + self.imagenet.source

    def _file(self, path: str) -> Path:
        """Return the file to read for a checkpoint that the configuration names."""
        return locate_checkpoint(self.layout, checkpoint_file(Path(path).expanduser()))

    @property
    def resume_checkpoint(self) -> Path | None:
        """The checkpoint that ``resume`` names for this replicate, if any."""
        resume = self.configuration.resume.get(str(self))
        return None if resume is None else self._file(resume.path)

    @cached_property
    def _earlier_parameters(self) -> list[dict[str, Any]]:
        """The parameters of this replicate's earlier trainings. They stand in for a checkpoint that is gone."""
        return [job["parameters"] for job in earlier_jobs(self.layout, str(self.layout.key(self.weights)))]

    @property
    def _resume(self) -> ResumeSpec | None:
        if self.resume_checkpoint is None:
            return None
        entry = self.configuration.resume[str(self)].model_dump(exclude={"path"})
        header = read_header(self.resume_checkpoint)
        if not header:
            used = [ResumeSpec(**earlier["resume"]) for earlier in self._earlier_parameters if "resume" in earlier]
            matching = (resume for resume in used if resume == resume.model_copy(update=entry))
            return next(matching, ResumeSpec(sha256="", step=0, videos={}, **entry))

        manifest = str(self.layout.key(self.layout.summary(self.dataset)))
        labels = [Input(manifest, f"{subset} videos of split {self.split}").label for subset in self.objective.subsets]
        job = checkpoint_job(self.resume_checkpoint)
        videos = {label: job["inputs"].get(label) for label in labels} if job else {}
        return ResumeSpec(sha256=header["sha256"], step=header["step"], videos=videos, **entry)

    def _weights_name(self, init_from: str) -> str:
        """Resolve a value of ``init_from`` to the name of a replicate, of imported weights, or ``random``."""
        if init_from in self.configuration.experiments:
            return str(self._source(init_from))
        if not is_checkpoint_file(init_from):
            return init_from

        prefix = IMPORTED + CHECKPOINT_FILES
        file = self._file(init_from)
        if not file.is_file():
            key = "init_from" if init_from == self._configured_start else "flow_init_from"
            names = (earlier.get(key, "") for earlier in self._earlier_parameters)
            return next((name for name in names if name.startswith(prefix)), f"{prefix}missing")
        # The name depends on the content, so moving the file retrains nothing, and replacing it does. A TensorFlow
        # index stands for its data, because it holds the checksum of every variable.
        return prefix + digest([cached_file_digest(file), non_default(self.named_model)])[:16]

    @cached_property
    def first_weights(self) -> str:
        """The resolved value of ``init_from``: the name of a replicate, of imported weights, or ``random``."""
        return self._weights_name(self._configured_start)

    @cached_property
    def imported_starts(self) -> list[ImportedStart]:
        """The pretrained weights that the streams of the model start from directly."""
        experiment = self.trained
        key = f"experiments.{self.experiment}"
        is_global = experiment.init_from == IMAGENET and self.configuration.init_from != IMAGENET
        configured = [
            ("init_from" if is_global else f"{key}.init_from", self._configured_start, streams(experiment.modality)[0]),
            (f"{key}.flow_init_from", experiment.flow_init_from or RANDOM, "flow"),
        ]

        starts = []
        for key, value, modality in configured:
            name = self._weights_name(value)
            if name.startswith(IMPORTED):
                file = self._file(value) if is_checkpoint_file(value) else None
                starts.append(ImportedStart(key, name, modality, file))
        return starts

    @property
    def start_in_words(self) -> str:
        """``init_from`` for display: an experiment, ``imagenet (source)``, other weights, a file or ``random``."""
        if self.init_from is None and self.imagenet is not None:
            return f"{IMAGENET} ({self.imagenet.source})"
        if self._configured_start == RANDOM:
            model = self.trained.model
            return builtin_weights(model.name, model.options) or RANDOM
        return self._configured_start

    @property
    def named_model(self) -> ModelConfig:
        """The model's name and its non-default options, including those required by the initial weights."""
        configured = self.trained.model
        if not self._required_options:
            return configured
        return ModelConfig(name=configured.name, options=self._required_options | configured.options)

    @cached_property
    def _required_options(self) -> dict[str, Any]:
        """The model options that ImageNet weights require, if the initial weights are or descend from those."""
        if self.init_from is not None:
            return self.init_from._required_options
        if self.imagenet is not None:
            return self.imagenet.options
        if not is_checkpoint_file(self._configured_start):
            return {}

        imagenet = self.trained.model.parsed_options.imagenet
        file = self._file(self._configured_start)
        if file.is_file() or not self._earlier_parameters:
            saved = _saved_model_options(file)
        else:
            saved = self._earlier_parameters[0]["model"].get("options", {})
        return {key: value for key, value in imagenet.options.items() if saved.get(key) == value} if imagenet else {}

    @property
    def model(self) -> ModelConfig:
        """The model config with all options filled in."""
        return with_catalog_options(self.named_model)

    @cached_property
    def members(self) -> list["Replicate"]:
        """The replicates that an ensemble combines. Empty if this replicate is not an ensemble."""
        if isinstance(self.entry, Experiment):
            return []
        members = map(member_name, self.entry.members)
        return [replace(self, experiment=name, seed=self.seed if seed is None else seed) for name, seed in members]

    @property
    def sources(self) -> list["Replicate"]:
        """The replicates this one depends on: its teacher and ``init_from`` replicates, or an ensemble's members."""
        if isinstance(self.entry, Ensemble):
            return self.members
        return [replicate for replicate in (self.teacher, self.init_from, self.flow_init_from) if replicate is not None]

    @property
    def source_weights(self) -> list[Path]:
        """The weights files that the training reads: the teacher's and the initial weights."""
        return [replicate.weights for replicate in self.sources] + [
            self.layout.start(name) for name in self.imported_weights
        ]

    @property
    def imported_weights(self) -> list[str]:
        """The imported weights that the training reads directly, as ``imported/NAME``."""
        names = [start.name for start in self.imported_starts]
        return list(dict.fromkeys([*names, *self.objective.first_weights.values()]))

    @cached_property
    def objective(self) -> Objective:
        """The training objective, with the options of its models filled in."""
        objective = self.trained.objective
        update: dict[str, Any] = {key: with_catalog_options(model) for key, model in objective.networks.items()}
        if self.configuration.init_from == RANDOM:
            update |= objective.random_start
        return objective.model_copy(update=update)

    # Input data

    @property
    def dataset(self) -> str:
        """The evaluation dataset. An ensemble uses the dataset of its members."""
        entry = self.entry
        return self.members[0].dataset if isinstance(entry, Ensemble) else entry.dataset

    @property
    def shard_owner(self) -> str:
        """The dataset whose shards this replicate reads."""
        return self.configuration.datasets[self.dataset].shard_owner(self.dataset)

    @property
    def motion(self) -> str | None:
        """The motion representation that the model or its teacher takes as input."""
        experiment = self.trained
        if experiment.motion is not None or experiment.teacher is None:
            return experiment.motion
        return replace(self, experiment=experiment.teacher).motion

    @property
    def task(self) -> str:
        """The evaluation task. A model without a classifier is evaluated by retrieval on the class labels."""
        if isinstance(self.entry, Ensemble):
            return self.members[0].task
        return self.trained.objective.task or "classification"

    @property
    def reads_motion(self) -> bool:
        """Whether the training reads motion, for the model, the teacher or the objective."""
        networks = filter(None, (self, self.teacher))
        return self.trained.objective.reads_motion or any(
            "flow" in streams(replicate.trained.modality) for replicate in networks
        )

    @property
    def training_shards(self) -> list[Path]:
        """The shards that the training reads, plus motion strength or proposals if the objective needs them."""
        shards = self._clip_shards(self.reads_motion)
        if self.objective.needs_strength:
            shards += self._shards(self.layout.strength, self.motion)
        proposals = self.objective.learned_boxes.proposals
        if proposals:
            shards += self._shards(self.layout.proposals, proposals)
        return shards

    @property
    def evaluation_shards(self) -> list[Path]:
        """The shards that an evaluation reads. Motion is included only if the model or the task needs it."""
        return self._clip_shards("flow" in eval_modalities(self.task, self.trained.modality))

    def _clip_shards(self, with_motion: bool) -> list[Path]:
        # A flow-only network still needs the frame shards, because they contain the table of videos.
        return self._shards(self.layout.frames) + (self._shards(self.layout.motion, self.motion) if with_motion else [])

    def _shards(self, path: Callable[..., Path], *variant: str | None) -> list[Path]:
        names = shard_names(self.configuration.datasets[self.dataset].shards)
        return [path(self.shard_owner, self.trained.frame_format, *variant, shard) for shard in names]

    # Job specs

    @property
    def recipe(self) -> Recipe:
        """The recipe with the experiment's overrides, ``debug_scale`` and the ``lr_scale`` of ``resume`` applied.

        ``source`` is dropped, so that rewording a citation does not trigger retraining.
        """
        recipe = self.configuration.recipe_of(self.trained)
        resume = self.configuration.resume.get(str(self))
        if resume is not None:
            rates = {key: resume.lr_scale * getattr(recipe.schedule, key) for key in ("lr", "warmup_start_lr")}
            recipe = recipe.model_copy(update={"schedule": recipe.schedule.model_copy(update=rates)})
        return recipe.downscaled(self.configuration.debug_scale).model_copy(update={"source": ""})

    @cached_property
    def training(self) -> TrainingSpec:
        """The training spec. Raises ``UserError`` for an ensemble, or if a source replicate lacks this split."""
        experiment = self.trained
        dataset = self.configuration.datasets[experiment.dataset]

        return TrainingSpec(
            experiment=self.experiment,
            stage=experiment.stage,
            split=self.split,
            seed=self.seed,
            dataset=experiment.dataset,
            horizontal_flip=dataset.flip_mode,
            num_shards=dataset.shards,
            train_fraction=experiment.train_fraction,
            frame_format=experiment.frame_format,
            modality=experiment.modality,
            motion=self.motion,
            motion_kind=None if self.motion is None else self.configuration.motions[self.motion],
            model=self.model,
            recipe=self.recipe,
            objective=self.objective,
            teacher=None if self.teacher is None else self.teacher.training,
            init_from=self.first_weights,
            flow_init_from=experiment.flow_init_from and self._weights_name(experiment.flow_init_from),
            resume=self._resume,
            hardware=self.configuration.hardware,
            protocol=self.protocol(experiment.protocols[0]) if experiment.protocols else None,
        )

    def protocol(self, name: str) -> EvalConfig:
        """Return the settings with which this network is evaluated under a protocol."""
        return self.trained.protocol(name, self.configuration.protocols)

    def evaluation(self, protocol: str) -> EvaluationSpec:
        """Return the spec for evaluation and retrieval."""
        return EvaluationSpec(
            task=self.task, training=self.training, protocol_name=protocol, protocol=self.protocol(protocol)
        )

    def stored_features(self, protocol: str) -> FeaturesSpec:
        """Return the spec of the job that stores the features of the experiment's configured layers."""
        if not self.trained.features:
            raise UserError(f"experiments.{self.experiment}.features names no endpoint. Add the layers to store.")
        return FeaturesSpec(**dict(self.evaluation(protocol)), endpoints=self.trained.features)

    def ensemble(self, protocol: str) -> EnsembleSpec:
        """Return the spec of an ensemble job."""
        assert isinstance(self.entry, Ensemble)
        return EnsembleSpec(
            task=self.task,
            experiment=self.experiment,
            split=self.split,
            seed=self.seed,
            members=[str(member) for member in self.members],
            average=self.entry.average,
            weights_from=self.entry.weights_from,
            protocol_name=protocol,
            protocol=self.configuration.protocols[protocol],
        )


def with_sources(replicates: Iterable[Replicate]) -> list[Replicate]:
    """Return the replicates and their transitive dependencies without duplicates, nearest first."""
    queue = list(replicates)
    for replicate in queue:
        queue += replicate.sources
    return list(dict.fromkeys(queue))
