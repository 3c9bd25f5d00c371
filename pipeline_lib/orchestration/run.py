"""One run: where its artifacts lie, what its jobs get, and which runs it starts or learns from."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import IMAGENET, IMPORTED, RANDOM, Ensemble, Experiment, member_name
from pipeline_lib.config.job_specs import (
    EnsembleSpec,
    EvaluationSpec,
    FeaturesSpec,
    TrainingSpec,
)
from pipeline_lib.config.models import ImageNet
from pipeline_lib.config.objective_base import ModelConfig
from pipeline_lib.config.objectives import Objective
from pipeline_lib.config.root import Config
from pipeline_lib.config.tasks import TASKS, eval_modalities, streams
from pipeline_lib.config.training import Recipe
from pipeline_lib.models.registry import NETWORKS, resolve
from pipeline_lib.utils.errors import UserError


def with_catalog_options(model: ModelConfig) -> ModelConfig:
    """The network with all its options, so that an edit to the catalog changes the specification."""
    return ModelConfig(name=model.name, options=resolve(model.name)[1] | model.options)


@dataclass(frozen=True)
class Run:
    """One training of an experiment, or one combination of an ensemble's members.

    ``Plan.run`` makes them and says which exist.

    Attributes:
        experiment: name of the experiment or the ensemble.
        split: of its dataset, from 1.
        seed: of the training.
        configuration: a checked configuration; runs of one configuration are compared by the other three.
    """

    experiment: str
    split: int
    seed: int
    configuration: Config = field(repr=False, compare=False)

    def __str__(self) -> str:
        return f"{self.experiment}/{self.split}-{self.seed}"

    @property
    def entry(self) -> Experiment | Ensemble:
        """Its section of the configuration."""
        return self.configuration.experiments[self.experiment]

    @property
    def trained(self) -> Experiment:
        """Its section of the configuration, if it is a training.

        Raises:
            UserError: it is an ensemble's.
        """
        entry = self.entry
        if not isinstance(entry, Experiment):
            raise UserError(
                f"`{self.experiment}` is an ensemble, which has no network of its own. Name one of its members: "
                f"{', '.join(entry.members)}."
            )
        return entry

    # Where its artifacts lie

    @cached_property
    def layout(self) -> Layout:
        """All paths below the configuration's output root."""
        return Layout(Path(self.configuration.output))

    @property
    def place(self) -> tuple[str, int, int]:
        """Experiment, split and seed, as ``Layout`` takes them."""
        return self.experiment, self.split, self.seed

    @property
    def folder(self) -> Path:
        """The training's folder: checkpoints, log and weights."""
        return self.layout.experiment(*self.place)

    @property
    def weights(self) -> Path:
        """The final weights."""
        return self.layout.weights(*self.place)

    def scores(self, protocol: str) -> Path:
        """The score file under a protocol."""
        return self.layout.scores(*self.place, protocol)

    @property
    def metrics(self) -> list[Path]:
        """The metrics under each of its protocols."""
        return [self.layout.metrics(*self.place, protocol) for protocol in self.entry.protocols]

    @property
    def retrievals(self) -> list[Path]:
        """The nearest-neighbor figures; none if the experiment does not ask for them."""
        entry = self.entry
        asked = entry.retrieval if isinstance(entry, Experiment) else None
        return [] if asked is None else [self.layout.retrieval(*self.place, asked)]

    @property
    def features(self) -> Path | None:
        """The table of pooled features; None if the experiment does not ask for it."""
        entry = self.entry
        asked = entry.visualization_protocol if isinstance(entry, Experiment) and entry.features else None
        return None if asked is None else self.layout.features(*self.place, asked)

    @property
    def gradcam(self) -> Path | None:
        """Where its network looks in a few videos; None if it has no classes to look for, or is two networks."""
        entry = self.entry
        if not isinstance(entry, Experiment) or not entry.protocols or self.task != "classification":
            return None
        if len(streams(entry.modality)) > 1:
            return None
        return self.layout.gradcam(*self.place, entry.protocols[0])

    # What it starts or learns from

    def _source(self, name: str) -> "Run":
        """The run of experiment ``name`` that this one starts or learns from.

        It has the same split if both use one dataset, or parts of one, because a network of another split has seen
        this one's validation videos; otherwise the first split. It has the same seed if there is one; otherwise the
        first seed.

        Raises:
            UserError: the experiment has no such split.
        """
        source = Run(name, self.split, self.seed, self.configuration).trained
        split = self.split
        wholes = {self.configuration.datasets[one.dataset].subset_of or one.dataset for one in (source, self.trained)}
        if len(wholes) > 1:
            split = source.splits[0]
        elif split not in source.splits:
            raise UserError(
                f"experiments.{self.experiment}: it starts from {name}, which has no split {split} "
                f"(experiments.{name}.splits: {source.splits}); the network of another split has seen its "
                "validation videos."
            )
        seed = self.seed if self.seed in source.seeds else source.seeds[0]
        return Run(name, split, seed, self.configuration)

    @cached_property
    def teacher(self) -> "Run | None":
        """The run whose network teaches it."""
        name = self.trained.teacher
        return None if name is None else self._source(name)

    @cached_property
    def init_from(self) -> "Run | None":
        """The run whose weights it starts from; None if it starts from random or imported weights."""
        name = self.trained.init_from
        return self._source(name) if name in self.configuration.experiments else None

    @cached_property
    def flow_init_from(self) -> "Run | None":
        """The run whose weights the second network, on flow, starts from; None if there is none or it is random."""
        name = self.trained.flow_init_from
        return None if name is None else self._source(name)

    @property
    def imagenet(self) -> ImageNet | None:
        """The public ImageNet weights that it starts from, or the experiments that it starts from do."""
        if self.init_from is not None:
            return self.init_from.imagenet
        if (self.trained.init_from, self.configuration.init_from) != (IMAGENET, IMAGENET):
            return None
        kind = NETWORKS[self.trained.model.name]
        options = parsed(kind.options_model, kind.options | self.trained.model.options, "model.options")
        return options.imagenet

    @property
    def first_weights(self) -> str:
        """The start as the trainer gets it: a run, imported weights, or ``random``."""
        if self.init_from is not None:
            return str(self.init_from)
        if self.imagenet is not None:
            return IMPORTED + self.imagenet.source
        return self.configuration.init_from if self.trained.init_from == IMAGENET else self.trained.init_from

    @property
    def start_in_words(self) -> str:
        """The start as people read it: an experiment, ``imagenet (source)``, imported weights, or ``random``."""
        if self.init_from is not None:
            return self.init_from.experiment
        return self.first_weights if self.imagenet is None else f"{IMAGENET} ({self.imagenet.source})"

    @property
    def named_model(self) -> ModelConfig:
        """Its network by name, with the options that differ from the name's, those for its first weights among them."""
        own = self.trained.model
        return own if self.imagenet is None else ModelConfig(name=own.name, options=self.imagenet.options | own.options)

    @property
    def model(self) -> ModelConfig:
        """Its network with all options."""
        return with_catalog_options(self.named_model)

    @cached_property
    def members(self) -> list["Run"]:
        """The runs that an ensemble combines; none for a training."""
        if isinstance(self.entry, Experiment):
            return []
        members = [member_name(member) for member in self.entry.members]
        return [
            Run(name, self.split, self.seed if seed is None else seed, self.configuration) for name, seed in members
        ]

    @property
    def sources(self) -> list["Run"]:
        """The runs whose artifacts its job reads: teacher and starts, or an ensemble's members."""
        if isinstance(self.entry, Ensemble):
            return self.members
        return [run for run in (self.teacher, self.init_from, self.flow_init_from) if run is not None]

    @property
    def source_weights(self) -> list[Path]:
        """The weights that a training starts or learns from, imported ones among them."""
        return [run.weights for run in self.sources] + [self.layout.start(name) for name in self.imported_weights]

    @property
    def imported_weights(self) -> list[str]:
        """The imported weights that its training reads itself, as ``imported/NAME``."""
        if isinstance(self.entry, Ensemble):
            return []
        own = [self.first_weights] if self.first_weights.startswith(IMPORTED) else []
        return own + list(self.objective.first_weights.values())

    @cached_property
    def objective(self) -> Objective:
        """What its training minimizes, with all options of the networks in it."""
        objective = self.trained.objective
        update: dict[str, Any] = {key: with_catalog_options(model) for key, model in objective.networks.items()}
        if self.configuration.init_from == RANDOM:
            update |= objective.random_start
        return objective.model_copy(update=update)

    # What it reads

    @property
    def dataset(self) -> str:
        """The dataset that it is evaluated on; an ensemble's is its members'."""
        entry = self.entry
        return self.members[0].dataset if isinstance(entry, Ensemble) else entry.dataset

    @property
    def shard_owner(self) -> str:
        """The dataset below whose name the shards lie that it reads."""
        return self.configuration.datasets[self.dataset].shard_owner(self.dataset)

    @property
    def motion(self) -> str | None:
        """The motion kind that its network or its teacher sees."""
        experiment = self.trained
        if experiment.motion is not None or experiment.teacher is None:
            return experiment.motion
        return Run(experiment.teacher, self.split, self.seed, self.configuration).motion

    @property
    def task(self) -> str:
        """What it is judged by. Features of a network without a classifier are compared by the videos' classes."""
        if isinstance(self.entry, Ensemble):
            return self.members[0].task
        return self.trained.objective.task or "classification"

    @property
    def reads_motion(self) -> bool:
        """Whether its training reads motion: for the network, the teacher, or the objective."""
        networks = [self, *([] if self.teacher is None else [self.teacher])]
        return self.trained.objective.reads_motion or any("flow" in streams(run.trained.modality) for run in networks)

    @property
    def motion_shards(self) -> list[Path]:
        """The shards of motion that its training reads; none for an ensemble."""
        return self._motion(self.layout.motion) if isinstance(self.entry, Experiment) and self.reads_motion else []

    @property
    def training_shards(self) -> list[Path]:
        """The shards that the training reads, and the tables of strength or proposals if the objective needs them."""
        shards = self._shards(self.reads_motion)
        if self.trained.objective.needs_strength:
            shards += self._motion(self.layout.strength)
        return shards + self._proposals(self.trained.objective.learned_boxes.proposals)

    @property
    def evaluation_shards(self) -> list[Path]:
        """The shards that an evaluation reads: motion only if the network sees it or its task compares with it."""
        return self._shards("flow" in eval_modalities(self.task, self.trained.modality))

    @property
    def proposal_shards(self) -> dict[str, list[Path]]:
        """The tables of all proposals that its training learns or a protocol judges, by their names."""
        learned = self.trained.objective.learned_boxes.proposals if isinstance(self.entry, Experiment) else None
        judged = [self.configuration.protocols[protocol].proposals for protocol in self.entry.protocols]
        return {name: self._proposals(name) for name in (learned, *judged) if name is not None}

    def proposals(self, protocol: str) -> list[Path]:
        """The tables of proposals whose boxes a protocol judges; none if it takes the annotated boxes."""
        return self._proposals(self.configuration.protocols[protocol].proposals)

    def _proposals(self, name: str | None) -> list[Path]:
        place = self.shard_owner, self.trained.frame_format
        return [] if name is None else [self.layout.proposals(*place, name, shard) for shard in self._names]

    def _shards(self, with_motion: bool) -> list[Path]:
        # A network that sees only flow needs the frames shards too: they hold the table of videos.
        shards = [self.layout.frames(self.shard_owner, self.trained.frame_format, shard) for shard in self._names]
        return shards + (self._motion(self.layout.motion) if with_motion else [])

    def _motion(self, path: Callable[[str, str, str, str], Path]) -> list[Path]:
        assert self.motion is not None  # checked with the references
        return [path(self.shard_owner, self.trained.frame_format, self.motion, shard) for shard in self._names]

    @property
    def _names(self) -> list[str]:
        return shard_names(self.configuration.datasets[self.dataset].shards)

    # What its jobs get

    @property
    def recipe(self) -> Recipe:
        """The experiment's recipe with its changes, shrunk by the trial factor.

        Its ``source`` is left out, because another wording for readers must not train anything again.
        """
        recipe = self.configuration.recipes[self.trained.recipe]
        changes = self.trained.overrides
        if changes:
            # Checked with the references.
            recipe = Recipe.model_validate(recipe.with_overrides(changes))
        return recipe.downscaled(self.configuration.debug_scale).model_copy(update={"source": ""})

    @cached_property
    def training(self) -> TrainingSpec:
        """What ``train`` gets.

        Raises:
            UserError: it is not a training, or a source lacks its split.
        """
        experiment = self.trained
        dataset = self.configuration.datasets[experiment.dataset]
        return TrainingSpec(
            experiment=self.experiment,
            stage=experiment.stage,
            split=self.split,
            seed=self.seed,
            dataset=experiment.dataset,
            horizontal_flip=dataset.horizontal_flip,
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
            flow_init_from=None if self.flow_init_from is None else str(self.flow_init_from),
            hardware=self.configuration.hardware,
        )

    def evaluation(self, protocol: str) -> EvaluationSpec:
        """What ``evaluate``, ``retrieve`` and the Grad-CAM of the report get."""
        generated, training = self.configuration.datasets[self.dataset].generated, self.training
        # The drawn flow is that from each frame to the next.
        kind = training.motion_kind
        needs_render_parameters = (
            TASKS[self.task].needs_render_parameters and kind is not None and kind.frame_offset == 1
        )
        return EvaluationSpec(
            task=self.task,
            training=training,
            protocol_name=protocol,
            protocol=self.configuration.protocols[protocol],
            generated=generated if needs_render_parameters else None,
        )

    def stored_features(self, protocol: str, endpoints: list[str] | None = None) -> FeaturesSpec:
        """What ``features`` gets; without endpoints those that the experiment asks for.

        Raises:
            UserError: the experiment names no endpoint.
        """
        wanted = endpoints or self.trained.features
        if not wanted:
            raise UserError(
                f"experiments.{self.experiment}.features names no endpoint: write some there, or --endpoints logits … "
                "(the message about one that does not exist lists them all)."
            )
        return FeaturesSpec(**dict(self.evaluation(protocol)), endpoints=wanted)

    def ensemble(self, protocol: str) -> EnsembleSpec:
        """What ``ensemble`` gets."""
        assert isinstance(self.entry, Ensemble)
        return EnsembleSpec(
            task=self.task,
            experiment=self.experiment,
            split=self.split,
            seed=self.seed,
            members=[str(member) for member in self.members],
            average=self.entry.average,
            protocol_name=protocol,
            protocol=self.configuration.protocols[protocol],
        )


def with_sources(runs: Iterable[Run]) -> list[Run]:
    """The runs and all that they start or learn from, each once, nearest first."""
    found: dict[Run, None] = {}
    waiting = list(runs)
    while waiting:
        run = waiting.pop(0)
        if run not in found:
            found[run] = None
            waiting += run.sources
    return list(found)


def sources_first(runs: Iterable[Run]) -> list[Run]:
    """The runs and all that they start or learn from, each once, behind all of its sources."""
    found: dict[Run, None] = {}
    for run in runs:
        found |= dict.fromkeys(sources_first(run.sources))
        found[run] = None
    return list(found)
