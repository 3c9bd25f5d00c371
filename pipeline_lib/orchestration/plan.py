"""Turn a validated configuration into job specs and the artifacts that each target needs."""

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from pipeline_lib.artifacts.checkpoint_files import keep_checkpoint
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.experiments import IMPORTED, Ensemble, Experiment, Target, check_not_imported, member_name
from pipeline_lib.config.job_specs import (
    DownloadSpec,
    FramesSpec,
    ManifestSpec,
    MotionSpec,
    PrintedNumbers,
    ProposalsSpec,
    ReportedExperiment,
    ReportSpec,
    TimingSpec,
)
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.proposals import PersonDetector
from pipeline_lib.config.root import SELECTED, Config
from pipeline_lib.datasets.matching import files_below
from pipeline_lib.orchestration.checks.config_references import ancestors, check_experiments
from pipeline_lib.orchestration.checks.pretrained import check_starts
from pipeline_lib.orchestration.fidelity import as_published, differences
from pipeline_lib.orchestration.load_config import CONFIGURATION_FILE, find_project, load
from pipeline_lib.orchestration.released import (
    checkpoints_in_use,
    find_shared_formats,
    is_left_out,
    left_out_note,
    with_released,
    with_validation_sets,
    without_left_out,
)
from pipeline_lib.orchestration.sharding import with_shards
from pipeline_lib.planning.replicate import Replicate, with_sources
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path

LONGEST_NAME = 80
_OTHER_FILE = "If another file defines it, pass that file with --configfile."
SUBSETS = ("train", "validation")


def load_plan(
    folder: str | Path | None,
    overlays: Iterable[str | Path] = (),
    changes: Mapping[str, Any] | None = None,
    settings: Sequence[str] = (),
    requested: Iterable[str] | None = None,
    on_gpu_cluster: bool = False,
) -> "Plan":
    """Load and validate a configuration, and plan its jobs.

    Args:
        folder: Folder with config.yaml and ``workflow/``. Defaults to ``find_project()``.
        overlays: Additional configuration files. Later ones take precedence.
        changes: Values that override all files.
        settings: Dotted ``KEY=VALUE`` overrides (``--set``), applied last.
        requested: Load only the built-in experiments that these targets or the configuration need. None loads all.
        on_gpu_cluster: Whether the jobs are submitted to GPUs, which ``preset: auto`` has to know.
    """
    base = Path(relative_path(folder or find_project())) / CONFIGURATION_FILE
    files = [Path(path) for path in overlays]
    configuration, sources = load(base, files, changes, settings, requested, on_gpu_cluster)
    return Plan(configuration, sources, base)


class Plan:
    """Provide the replicates, job specs and result paths of one configuration.

    Args:
        configuration: A validated configuration.
        sources: The file that set each value, for error messages.
        base: The file of the built-in configuration, without the user's overlays.
        shared_formats: The result of ``find_shared_formats``, if it must not be taken from the output root again.
    """

    def __init__(
        self, configuration: Config, sources: Sources, base: Path, shared_formats: dict[str, list[str]] | None = None
    ) -> None:
        self.layout = Layout(Path(configuration.output))
        self.shared_store = Layout(Path(configuration.shared_store)) if configuration.shared_store else None
        layouts = list(filter(None, [self.layout, self.shared_store]))
        self.shared_formats = find_shared_formats(configuration, layouts) if shared_formats is None else shared_formats
        self.configuration = with_shards(with_validation_sets(configuration, self.shared_formats), layouts)
        self._given = configuration
        self.targets = {name: without_left_out(target, configuration) for name, target in configuration.named().items()}
        self._replicates: dict[str, list[Replicate]] = {}
        self.sources = sources
        self.base = base
        self._checked = sources.users_experiments()

    @cached_property
    def published(self) -> Config:
        """The built-in configuration, with the papers' experiments at full scale and their initial weights."""
        built_in = load(self.base)[0].model_copy(update={"use_released": self.configuration.use_released})
        return as_published(with_validation_sets(with_released(built_in), self.shared_formats))

    @cached_property
    def released(self) -> "Plan":
        """The plan of the same configuration with ``use_released: true``."""
        configuration = with_released(self._given.model_copy(update={"use_released": True}))
        return Plan(configuration, self.sources, self.base)

    def released_weights(self, *names: str) -> list[str]:
        """List the checkpoints that ``use_released`` puts behind experiments, including behind their teachers."""
        checkpoints = {checkpoint.weights for checkpoint in checkpoints_in_use(self.configuration).values()}
        starts = []
        for replicate in with_sources(self.replicates(*names)):
            if isinstance(replicate.entry, Experiment):
                starts += [replicate.entry.init_from, replicate.entry.flow_init_from]
        return sorted(start.removeprefix(IMPORTED) for start in checkpoints.intersection(starts))

    def in_layout(self, layout: Layout) -> "Plan":
        """Return the plan of the same configuration for the results in another output root, such as a copy."""
        if layout == self.layout:
            return self
        return Plan(self._given.model_copy(update={"output": str(layout.root)}), self.sources, self.base)

    # Names

    def names_of_stage(self, stage: str) -> list[str]:
        """Return the experiments that the rule with this name runs."""
        return [name for name in self.configuration.experiments if self.configuration.rule_of(name) == stage]

    @cached_property
    def synthetic_names(self) -> list[str]:
        """Names of the synthetic datasets."""
        datasets = self.configuration.datasets.items()
        return [name for name, dataset in datasets if dataset.is_synthetic and dataset.subset_of is None]

    @cached_property
    def report_names(self) -> list[str]:
        """Valid report names: every target, every experiment and the current selection."""
        return list(dict.fromkeys([*self.targets, *self.configuration.experiments, self.selected]))

    @cached_property
    def selected(self) -> str:
        """The report name for ``select``, unique to each selection.

        Multiple names are joined as ``first+second``. A result that is too long is truncated and ends in a hash.
        """
        names = self.configuration.select
        full_name = "+".join(names)
        if len(full_name) <= LONGEST_NAME:
            return full_name or SELECTED
        prefix = full_name[: LONGEST_NAME - 10].rpartition("+")[0] or names[0][: LONGEST_NAME - 10]
        return f"{prefix}+{digest(names)[:8]}"

    def report_name(self, target: str) -> str:
        """Return the name of a target's report. ``report`` and ``evaluate`` stand for the configuration's ``select``.

        Raises:
            UserError: If there is no such target.
        """
        name = self.selected if target in (SELECTED, "evaluate") else target
        self.experiments_of(name)
        return name

    def experiments_of(self, *names: str) -> list[str]:
        """Expand experiment names, target names and ``report`` to unique experiment names, in order."""
        experiments = []
        for name in names:
            if name in self.configuration.experiments:
                experiments.append(name)
            elif name == SELECTED or (name == self.selected and name not in self.targets):
                if not self.configuration.select:
                    raise UserError(
                        "`select` in the configuration is empty, so the targets `report` and `evaluate` have nothing "
                        "to do. List experiments or targets there, for example select: [demo]."
                    )
                experiments += self.experiments_of(*self.configuration.select)
            else:
                experiments += self._target(name).experiments
        return list(dict.fromkeys(experiments))

    def _target(self, name: str) -> Target:
        """Look up a target or table. Raise ``UserError`` if it is unknown or has nothing to run."""
        if name in self.targets:
            return self.targets[name]
        table = self.configuration.tables.get(name)
        if table is None:
            raise UserError(f"There is no target `{name}`. {nearest(name, self.report_names)} {_OTHER_FILE}")
        missing = "; ".join(dict.fromkeys(row.not_yet for row in table.rows if row.not_yet)) or "it has no experiments"
        raise UserError(f"{name} ({table.source}) cannot be run yet: {missing}.")

    # Replicates

    def replicates(self, *names: str) -> list[Replicate]:
        """Return the replicates of experiments (splits × seeds) and ensembles (those common to all members)."""
        for name in names:
            if name not in self._replicates:
                self._check(name)
                pairs = itertools.product(self._numbers(name, "splits"), self._numbers(name, "seeds"))
                self._replicates[name] = [Replicate(name, split, seed, self.configuration) for split, seed in pairs]
        return [replicate for name in names for replicate in self._replicates[name]]

    def _check(self, name: str) -> None:
        """Validate an experiment and its dependencies the first time that the experiment is requested."""
        for source in ancestors(self.configuration, name):
            self._check(source)
        if name not in self._checked:
            check_experiments(self.configuration, self.sources, [name])
            self._checked.add(name)

    def _numbers(self, name: str, key: Literal["splits", "seeds"]) -> list[int]:
        """Return an experiment's splits or seeds, or those that all members of an ensemble have."""
        entry = self.configuration.experiments[name]
        if isinstance(entry, Experiment):
            return list(getattr(entry, key))
        members = map(member_name, entry.members)
        # A member such as `NAME@3` takes that seed in every replicate of the ensemble.
        choices = [self._numbers(source, key) for source, seed in members if key == "splits" or seed is None]
        first, *others = choices or [[0]]
        numbers = [number for number in first if all(number in other for other in others)]
        if not numbers:
            raise UserError(f"experiments.{name}: its members have no {key} in common. Give them the same `{key}`.")
        return numbers

    def replicate(self, experiment: str, split: int | str | None = None, seed: int | str | None = None) -> Replicate:
        """Look up one replicate of an experiment.

        Args:
            experiment: A key of ``experiments``.
            split: The one-based split number, as an integer or a wildcard string. Defaults to the experiment's first
                split.
            seed: The random seed. Defaults to the experiment's first seed.

        Raises:
            UserError: If there is no such replicate, or if a replicate that it depends on lacks this split.
        """
        if experiment not in self.configuration.experiments:
            check_not_imported(experiment)
            valid = self.configuration.experiments
            raise UserError(f"There is no experiment `{experiment}`. {nearest(experiment, valid)} {_OTHER_FILE}")
        for replicate in self.replicates(experiment):
            if (split is None or replicate.split == int(split)) and (seed is None or replicate.seed == int(seed)):
                with_sources([replicate])  # Raises if a source lacks this split.
                return replicate
        raise UserError(
            f"There is no such run: experiments.{experiment} has the splits "
            f"{self._numbers(experiment, 'splits')} and the seeds {self._numbers(experiment, 'seeds')}."
        )

    def keep_checkpoints(self) -> None:
        """Keep the checkpoints that the configuration names, before their trainings delete or replace them."""
        config = self.configuration
        paths = [config.init_from, *(resume.path for resume in config.resume.values())]
        for entry in config.experiments.values():
            if isinstance(entry, Experiment):
                paths += filter(None, [entry.init_from, entry.flow_init_from])
        for path in set(paths):
            keep_checkpoint(self.layout, Path(path).expanduser())

    def checkpoint_file(self, name: str) -> tuple[Path, ModelConfig] | None:
        """Return the user's file that the weights ``imported/NAME`` are converted from, and the model they are for.

        Returns:
            None unless a replicate that has been planned starts from such a file.
        """
        for replicate in itertools.chain.from_iterable(self._replicates.values()):
            for start in replicate.imported_starts if isinstance(replicate.entry, Experiment) else ():
                if start.name == IMPORTED + name and start.file is not None:
                    return start.file, replicate.named_model
        return None

    # Specs of the data stages

    def downloads(self) -> list[Path]:
        """Return the summary paths of all downloads. Raise ``UserError`` if none is configured."""
        if not self.configuration.downloads:
            raise UserError(
                "The target download has nothing to fetch: `downloads` in the configuration is empty. "
                "docs/download.md explains how to configure a download."
            )
        return [self.layout.download_summary(name) for name in self.configuration.downloads]

    def download(self, name: str) -> DownloadSpec:
        """Return the spec of a ``download`` job."""
        return DownloadSpec(name=name, download=self.configuration.downloads[name])

    def downloads_of(self, dataset: str) -> list[str]:
        """Return the downloads whose destination overlaps a folder of the dataset's videos."""
        folders = [Path(folder).resolve() for folder in self.configuration.datasets[dataset].videos]
        names = []
        for name, download in self.configuration.downloads.items():
            destination = Path(download.destination).resolve()
            if any(destination.is_relative_to(folder) or folder.is_relative_to(destination) for folder in folders):
                names.append(name)
        return names

    def generate(self, name: str) -> ManifestSpec:
        """Return the spec of a ``generate`` job, with only the settings that affect the videos."""
        dataset = self.configuration.datasets[name]
        return ManifestSpec(name=name, dataset=DatasetConfig(format="synthetic", synthetic=dataset.synthetic))

    def dataset(self, name: str) -> DatasetConfig:
        """Return the dataset config for the manifest stage. A synthetic one points to its generated files."""
        dataset = self.configuration.datasets[name]
        if dataset.subset_of is not None:
            # All other settings take effect through the parent dataset's manifest.
            inherited = {key: getattr(dataset, key) for key in ("num_shards", "num_splits", "max_reject_fraction")}
            return DatasetConfig(
                subset_of=dataset.subset_of, own_shards=dataset.own_shards, filter=dataset.filter, **inherited
            )
        if dataset.synthetic is None:
            return dataset
        return dataset.model_copy(
            update={
                "format": "table" if dataset.synthetic.num_objects == 1 else "boxes",
                "annotations": {subset: str(self.layout.media_list(name, subset)) for subset in SUBSETS},
                "videos": [str(self.layout.media_folder(name))],
                "synthetic": None,
                # Synthetic videos are independent of each other, even if their textures look similar.
                "infer_groups": bool(dataset.infer_groups),
            }
        )

    def manifest(self, name: str) -> ManifestSpec:
        """Return the spec of a manifest job, without the flip settings that only training uses."""
        dataset = self.dataset(name).model_copy(update={"horizontal_flip": "auto"})
        return ManifestSpec(name=name, dataset=dataset)

    def annotation_files(self, name: str) -> list[str]:
        """List the input files of a manifest: its annotations, with folders expanded, and its filters."""
        dataset = self.dataset(name)
        files: list[str] = []
        for value in (*dataset.annotations.values(), dataset.filter.ids, dataset.filter.classes):
            if value is not None:
                files += files_below(value) if as_path(value).is_dir() else [value]
        return files

    def frames(self, dataset: str, frame_format: str) -> FramesSpec:
        """Return the spec of a frame extraction job."""
        return FramesSpec(
            dataset=dataset,
            frame_format=frame_format,
            frames=self.configuration.frame_formats[frame_format],
            on_decode_error=self.configuration.datasets[dataset].on_decode_error,
        )

    def motion(self, dataset: str, frame_format: str, motion: str) -> MotionSpec:
        """Return the spec of a motion extraction job."""
        kind = self.configuration.motions[motion]
        return MotionSpec(
            dataset=dataset,
            frame_format=frame_format,
            motion=motion,
            motion_kind=kind,
            device=self.configuration.hardware.device if kind.uses_gpu else "auto",
        )

    def proposals(self, dataset: str, frame_format: str, proposals: str) -> ProposalsSpec:
        """Return the spec of a person proposal job."""
        settings = self.configuration.proposals[proposals]
        return ProposalsSpec(
            dataset=dataset,
            frame_format=frame_format,
            name=proposals,
            proposals=settings,
            device=self.configuration.hardware.device if isinstance(settings, PersonDetector) else "auto",
        )

    # Targets and reports

    def datasets_behind(self, name: str) -> list[str]:
        """List the datasets that a target needs, including those of its teachers and ``init_from`` replicates."""
        experiments = self.experiments_of(name)
        left_out = [experiment for experiment in experiments if is_left_out(self.configuration, experiment)]
        if left_out or not experiments:
            raise UserError(left_out_note(left_out or [name]))

        replicates = with_sources(self.replicates(*experiments))
        names = dict.fromkeys(replicate.experiment for replicate in replicates)
        check_experiments(self.configuration, self.sources, names, compatibility=True)
        check_starts(replicates)
        return list(dict.fromkeys(replicate.dataset for replicate in replicates))

    def results(self, name: str) -> list[Path]:
        """List a target's metrics files for every replicate and protocol, including retrieval if configured."""
        paths = []
        for replicate in self.replicates(*self.experiments_of(name)):
            paths += replicate.metrics
            if isinstance(replicate.entry, Experiment) and replicate.entry.retrieval is not None:
                paths.append(self.layout.retrieval(*replicate.path_parts, replicate.entry.retrieval))
        return paths

    def report_inputs(self, name: str) -> list[Path]:
        """List a report's inputs: metrics, scores, plot data, and weights (whose jobs also write the training logs)."""
        names = self.experiments_of(name)
        replicates = self.replicates(*names)
        scores = [replicate.scores(protocol) for replicate in replicates for protocol in replicate.entry.protocols]
        features = []
        for experiment in names:
            first_replicate = self.replicates(experiment)[0]
            entry = first_replicate.entry
            if isinstance(entry, Experiment) and entry.features and entry.visualization_protocol:
                features.append(self.layout.features(*first_replicate.path_parts, entry.visualization_protocol))
        weights = [replicate.weights for replicate in replicates if isinstance(replicate.entry, Experiment)]
        timings = [self.layout.timings(name)] if self.distilled_models(name) else []
        return [*self.results(name), *scores, *features, *weights, *timings]

    def distilled_models(self, name: str) -> dict[str, str]:
        """Map the short names of a distillation's models to their experiments. Any other target has none."""
        target = self.targets.get(name)
        if target is None or target.distillation is None:
            return {}
        return self.configuration.distillations[target.distillation].models(target.distillation)

    def timing(self, name: str) -> TimingSpec:
        """Return the spec for timing the first replicate of each network that a target evaluates."""
        evaluations = {}
        frames = {}
        for model in map(self.replicate, self.experiments_of(name)):
            for network in model.members or [model]:
                frame_format = network.trained.frame_format
                frames[frame_format] = self.frames(network.shard_owner, frame_format)
                evaluations[network.experiment] = network.evaluation(model.entry.protocols[0])
        return TimingSpec(evaluations=list(evaluations.values()), frames=frames)

    def _printed(self, name: str, first: Sequence[str]) -> list[PrintedNumbers]:
        """Collect the published results of an experiment, starting with the tables named in ``first``."""
        tables = self.configuration.tables
        rows: dict[tuple[int, str], PrintedNumbers] = {}
        for key in dict.fromkeys([*first, *tables]):
            table = tables[key]
            # Rows that override the metric, such as the zero-flow baseline, come after the experiment's own row.
            for cell in sorted(table.cells, key=lambda cell: cell.row.metric is not None):
                if cell.experiment != name or cell.reported is None:
                    continue
                protocol = cell.protocol or self.configuration.experiments[name].protocols[0]
                empty = PrintedNumbers(source=table.source, protocol=protocol, differs=cell.row.differs, figures={})
                numbers = rows.setdefault((id(cell.row), protocol), empty)
                numbers.figures.setdefault(cell.row.metric or table.columns[cell.column].metric, cell.reported)
        return list(rows.values())

    def _shared_sources(self, name: str) -> list[str]:
        """List the upstream experiments that lack some of an experiment's seeds, which then share a replicate."""
        entry = self.configuration.experiments[name]
        if isinstance(entry, Ensemble):
            # A member such as `NAME@3` is shared on purpose.
            members = [member for member, seed in map(member_name, entry.members) if seed is None]
        else:
            members = [name]

        split = self.replicates(name)[0].split
        uses: Counter[Replicate] = Counter()
        for seed in self._numbers(name, "seeds"):
            uses.update(with_sources(self.replicate(member, split, seed) for member in members))
        # Published weights have no seed.
        shared = [source for source, count in uses.items() if count > 1 and source.recipe.steps != 0]
        return list(dict.fromkeys(source.experiment for source in shared))

    def reported(self, name: str, first: Sequence[str] = ()) -> ReportedExperiment:
        """Describe an experiment or ensemble for the report. Results from the tables in ``first`` come first."""
        entry = self.configuration.experiments[name]
        replicate = self.replicates(name)[0]
        fields: dict[str, Any] = {
            "name": name,
            "dataset": replicate.dataset,
            "splits": self._numbers(name, "splits"),
            "seeds": self._numbers(name, "seeds"),
            "shared_sources": self._shared_sources(name),
            "released_weights": self.released_weights(name),
            **{key: getattr(entry, key) for key in ("description", "stage", "protocols")},
        }

        if name in self.sources.sweep_points:
            fields["sweep"], fields["swept"] = self.sources.sweep_points[name]

        reported = self._printed(name, first)
        if reported:
            fields |= {"reported": reported, "differs": differences(replicate, self.published)}

        if isinstance(entry, Ensemble):
            members = [member.trained for member in replicate.members]
            modality = "+".join(member.modality for member in members)
            frame_format = members[0].frame_format
            return ReportedExperiment(**fields, modality=modality, frame_format=frame_format, members=entry.members)

        training_keys = ("modality", "frame_format", "teacher", "flow_init_from", "retrieval", "objective")
        return ReportedExperiment(
            **fields,
            **{key: getattr(entry, key) for key in training_keys},
            init_from=replicate.start_in_words,
            features=entry.visualization_protocol if entry.features else None,
            motion=replicate.motion,
            model=entry.model.name,
            network=replicate.named_model,
            clip=(replicate.recipe.sampling.num_frames, replicate.recipe.sampling.crop),
        )

    def report(self, name: str) -> ReportSpec:
        """Return the report spec for a target, an experiment or the selection."""
        target = self.targets.get(name)
        entry_or_target = target or self.configuration.experiments.get(name)
        names = self.configuration.select if entry_or_target is None else [name]
        targets = [self.targets[key] for key in names if key in self.targets]
        tables = {key: self.configuration.tables[key] for entry in targets for key in entry.tables}
        experiments = [self.reported(experiment, list(tables)) for experiment in self.experiments_of(name)]
        protocols = [protocol for entry in experiments for protocol in entry.protocols]
        datasets = [entry.dataset for entry in experiments if entry.features]
        class_groups = {dataset: self.configuration.datasets[dataset].class_groups for dataset in datasets}
        models = self.distilled_models(name)
        return ReportSpec(
            name=name,
            title="Selected experiments" if entry_or_target is None else entry_or_target.description,
            experiments=experiments,
            protocols={key: self.configuration.protocols[key] for key in protocols},
            class_groups={dataset: groups for dataset, groups in class_groups.items() if groups},
            tables=tables,
            compare=[] if target is None else target.compare,
            notes=[] if target is None else target.notes,
            models=models,
            is_trial=bool(models) and self.configuration.debug_scale < 1,
        )
