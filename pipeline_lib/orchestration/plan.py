"""From a checked configuration to jobs: what each stage gets, and which artifacts a target asks for."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.digest import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.errors import nearest
from pipeline_lib.config.experiments import Ensemble, Experiment, Target, check_not_imported, member_name
from pipeline_lib.config.job_specs import (
    DownloadSpec,
    FramesSpec,
    ManifestSpec,
    MotionSpec,
    PrintedNumbers,
    ProposalsSpec,
    ReportedExperiment,
    ReportSpec,
)
from pipeline_lib.config.load import CONFIGURATION_FILE, find_project, load
from pipeline_lib.config.root import SELECTED, Config
from pipeline_lib.config.validate import check_compatibility
from pipeline_lib.data.datasets.annotation_files import files_below
from pipeline_lib.models.pretrained.check import check_starts
from pipeline_lib.models.registry import NETWORKS
from pipeline_lib.orchestration.run import Run, with_sources
from pipeline_lib.orchestration.sharding import with_shards
from pipeline_lib.report.paper_tables.fidelity import as_published, differences
from pipeline_lib.tasks.detection.proposals_config import PersonDetector
from pipeline_lib.utils.errors import UserError

LONGEST_NAME = 80
SUBSETS = ("train", "validation")


def load_plan(
    folder: str | Path | None,
    overlays: Iterable[str | Path] = (),
    changes: Mapping[str, Any] | None = None,
    settings: Sequence[str] = (),
) -> "Plan":
    """Read the configuration in ``folder`` and plan its jobs.

    Args:
        folder: of config.yaml and ``workflow/``. None takes ``find_project()``.
        overlays: further files, later over earlier.
        changes: values that go over all files.
        settings: ``KEY=VALUE`` with dotted keys (``--set``), over all of these.

    Raises:
        UserError: the configuration is not valid.
    """
    base = Path(os.path.relpath(folder or find_project())) / CONFIGURATION_FILE
    return Plan(
        load(base, [Path(path) for path in overlays], changes, NETWORKS, settings),
        lambda: load(base, (), None, NETWORKS),
    )


class Plan:
    """The jobs of one configuration.

    Args:
        configuration: a checked configuration.
        brought: loads the configuration without the user's files, which has the papers' experiments; None takes the
            same one.
    """

    def __init__(self, configuration: Config, brought: Callable[[], Config] | None = None) -> None:
        self.layout = Layout(Path(configuration.output))
        self.configuration = with_shards(configuration, self.layout)
        self.targets = configuration.named()
        self._runs: dict[str, list[Run]] = {}
        self._brought = brought

    @cached_property
    def published(self) -> Config:
        """The configuration with the papers' experiments, whole and from the papers' starts."""
        return as_published(self.configuration if self._brought is None else self._brought())

    # Names

    def names_of_stage(self, *stages: str) -> list[str]:
        """The experiments that the rules of these names run."""
        return [name for name, entry in self.configuration.experiments.items() if entry.stage in stages]

    @cached_property
    def generated_names(self) -> list[str]:
        """The datasets that are generated."""
        datasets = self.configuration.datasets.items()
        return [name for name, dataset in datasets if dataset.is_generated and dataset.subset_of is None]

    @cached_property
    def report_names(self) -> list[str]:
        """What a report can be asked for: each target, each experiment, and what the configuration selects."""
        names = [*self.targets, *self.configuration.experiments]
        return [*names, *({self.selected} - set(names))]

    @cached_property
    def selected(self) -> str:
        """The name of the report on what the configuration selects, so that each selection has a page of its own.

        A single target or experiment has its own page; several are ``first+second``. Of many names, those that do not
        fit are in a digest.
        """
        names = self.configuration.select
        whole = "+".join(names)
        if len(whole) <= LONGEST_NAME:
            return whole or SELECTED
        kept = whole[: LONGEST_NAME - 10].rpartition("+")[0] or names[0][: LONGEST_NAME - 10]
        return f"{kept}+{digest(names)[:8]}"

    def experiments_of(self, *names: str) -> list[str]:
        """The experiments behind names of experiments, targets and ``selected``, each once, in order."""
        found: dict[str, None] = {}
        for name in names:
            if name in self.configuration.experiments:
                found[name] = None
            elif name == SELECTED or (name == self.selected and name not in self.targets):
                found |= dict.fromkeys(self._selected_experiments())
            else:
                found |= dict.fromkeys(self._target(name).experiments)
        return list(found)

    def _selected_experiments(self) -> list[str]:
        """The experiments behind ``select``.

        Raises:
            UserError: it names nothing.
        """
        if not self.configuration.select:
            raise UserError(
                "`select` in the configuration is empty, so that the targets `report` and `evaluate` have nothing to "
                "do. Name experiments or targets there, for example select: [demo]."
            )
        return self.experiments_of(*self.configuration.select)

    def _target(self, name: str) -> Target:
        """A target or table by name.

        Raises:
            UserError: there is none of this name, or it is a table of which nothing can be run yet.
        """
        if name not in self.targets:
            if name not in self.configuration.tables:
                raise UserError(f"There is no target `{name}`. {nearest(name, self.report_names)}")
            table = self.configuration.tables[name]
            missing = "; ".join(dict.fromkeys(row.not_yet for row in table.rows if row.not_yet)) or "nothing of ours"
            raise UserError(f"{name} ({table.source}) cannot be run yet: {missing}.")
        return self.targets[name]

    # Runs

    def runs(self, *names: str) -> list[Run]:
        """The runs of experiments (splits × seeds) and of ensembles (splits and seeds that all members have).

        Raises:
            UserError: the members of an ensemble have no split or no seed in common.
        """
        for name in names:
            if name not in self._runs:
                self._runs[name] = [
                    Run(name, split, seed, self.configuration)
                    for split in self._splits(name)
                    for seed in self._seeds(name)
                ]
        return [run for name in names for run in self._runs[name]]

    def _splits(self, name: str) -> list[int]:
        entry = self.configuration.experiments[name]
        if isinstance(entry, Experiment):
            return entry.splits
        return self._common(name, [self._splits(member_name(member)[0]) for member in entry.members], "split")

    def _seeds(self, name: str) -> list[int]:
        entry = self.configuration.experiments[name]
        if isinstance(entry, Experiment):
            return entry.seeds
        # A member such as `NAME@3` takes that seed in every run of the ensemble.
        members = [member_name(member) for member in entry.members]
        seeds = [self._seeds(source) for source, seed in members if seed is None]
        return self._common(name, seeds or [[0]], "seed")

    @staticmethod
    def _common(name: str, numbers: list[list[int]], what: str) -> list[int]:
        common = sorted(set(numbers[0]).intersection(*numbers))
        if not common:
            raise UserError(f"experiments.{name}: its members have no {what} in common.")
        return common

    def run(self, experiment: str, split: int | str | None = None, seed: int | str | None = None) -> Run:
        """The run of this name (None: with the first split or seed), after checking that its sources exist.

        Raises:
            UserError: there is no such experiment or run, or no run that it can start or learn from.
        """
        if experiment not in self.configuration.experiments:
            check_not_imported(experiment)
            valid = self.configuration.experiments
            raise UserError(f"There is no experiment `{experiment}`. {nearest(experiment, valid)}")
        split = self._splits(experiment)[0] if split is None else int(split)
        seed = self._seeds(experiment)[0] if seed is None else int(seed)
        for run in self.runs(experiment):
            if (run.split, run.seed) == (split, seed):
                with_sources([run])
                return run
        raise UserError(
            f"There is no run {experiment}/{split}-{seed}: experiments.{experiment} has the splits "
            f"{self._splits(experiment)} and the seeds {self._seeds(experiment)}."
        )

    # What the stages before a training get

    def downloads(self) -> list[Path]:
        """The summaries of every configured download.

        Raises:
            UserError: there is none.
        """
        if not self.configuration.downloads:
            raise UserError(
                "The target download has nothing to fetch: `downloads` in the configuration is empty. "
                "docs/download.md says what to write there."
            )
        return [self.layout.download_summary(name) for name in self.configuration.downloads]

    def download(self, name: str) -> DownloadSpec:
        """What ``download`` gets."""
        return DownloadSpec(name=name, download=self.configuration.downloads[name])

    def download_lists(self, name: str) -> list[str]:
        """The lists of a download that lie here: whoever adds to them wants more to be fetched."""
        download = self.configuration.downloads[name]
        files = [*download.annotations, *([] if download.urls is None else [download.urls])]
        # Snakemake takes braces for a wildcard.
        return [file for file in files if Path(file).is_file() and not {"{", "}"} & set(file)]

    def generate(self, name: str) -> ManifestSpec:
        """What ``generate`` gets: only what shapes the videos."""
        dataset = self.configuration.datasets[name]
        return ManifestSpec(name=name, dataset=DatasetConfig(format="generated", generated=dataset.generated))

    def dataset(self, name: str) -> DatasetConfig:
        """The dataset as ``manifest build`` reads it; a generated one is the list that ``generate`` wrote."""
        dataset = self.configuration.datasets[name]
        if dataset.subset_of is not None:
            # The rest comes with the manifest of the whole.
            kept = {key: getattr(dataset, key) for key in ("num_shards", "num_splits", "max_reject_fraction")}
            return DatasetConfig(
                subset_of=dataset.subset_of, own_shards=dataset.own_shards, filter=dataset.filter, **kept
            )
        if dataset.generated is None:
            return dataset
        return dataset.model_copy(
            update={
                "format": "table" if dataset.generated.num_objects == 1 else "boxes",
                "annotations": {subset: str(self.layout.media_list(name, subset)) for subset in SUBSETS},
                "videos": [str(self.layout.media_folder(name))],
                "generated": None,
            }
        )

    def manifest(self, name: str) -> ManifestSpec:
        """What ``manifest build`` gets: all but flips, which only the trainer uses."""
        dataset = self.dataset(name).model_copy(update={"horizontal_flip": "allowed"})
        return ManifestSpec(name=name, dataset=dataset)

    def annotation_files(self, name: str) -> list[str]:
        """List the files that a manifest is read from: annotations, everything in folders of them, and filters."""
        dataset, files = self.dataset(name), list[str]()
        for value in (*dataset.annotations.values(), dataset.filter.ids, dataset.filter.classes):
            if value is not None:
                path = Path(value)
                files += map(str, files_below(path)) if path.is_dir() else [value]
        return files

    def frames(self, dataset: str, frame_format: str) -> FramesSpec:
        """What ``extract-frames`` gets."""
        return FramesSpec(
            dataset=dataset,
            frame_format=frame_format,
            frames=self.configuration.frame_formats[frame_format],
            on_decode_error=self.configuration.datasets[dataset].on_decode_error,
        )

    def motion(self, dataset: str, frame_format: str, motion: str) -> MotionSpec:
        """What ``extract-motion`` gets."""
        kind = self.configuration.motions[motion]
        return MotionSpec(
            dataset=dataset,
            frame_format=frame_format,
            motion=motion,
            motion_kind=kind,
            device=self.configuration.hardware.device if kind.uses_gpu else "auto",
        )

    def proposals(self, dataset: str, frame_format: str, proposals: str) -> ProposalsSpec:
        """What ``propose`` gets."""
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
        """The datasets that a target needs, including those of its sources; each once, in order.

        Raises:
            UserError: an experiment behind the target does not fit what it starts or learns from.
        """
        runs = with_sources(self.runs(*self.experiments_of(name)))
        check_compatibility(self.configuration, NETWORKS, dict.fromkeys(run.experiment for run in runs))
        check_starts(runs)
        return list(dict.fromkeys(run.dataset for run in runs))

    def results(self, name: str) -> list[Path]:
        """The figures of a target: metrics of every run and protocol, and retrieval if it is configured."""
        runs = self.runs(*self.experiments_of(name))
        return [path for run in runs for path in (*run.metrics, *run.retrievals)]

    def report_inputs(self, name: str) -> list[Path]:
        """What a report shows: figures, scores, what images need, and the weights beside which the logs lie."""
        names = self.experiments_of(name)
        runs = self.runs(*names)
        scores = [run.scores(protocol) for run in runs for protocol in run.entry.protocols]
        firsts = [self.runs(one)[0] for one in names]
        plot_inputs = [run.features for run in firsts]
        plot_inputs += [run.gradcam for run in firsts if run.experiment in self.report(name).explained]
        return [
            *self.results(name),
            *scores,
            *(path for path in plot_inputs if path is not None),
            *(run.weights for run in runs if isinstance(run.entry, Experiment)),
        ]

    def _printed(self, name: str, first: Sequence[str]) -> list[PrintedNumbers]:
        """What the papers print for an experiment, the tables that are asked for before the others."""
        found: list[PrintedNumbers] = []
        tables = self.configuration.tables
        for table in dict.fromkeys([*(one for one in first if one in tables), *tables]):
            rows: dict[tuple[int, str], PrintedNumbers] = {}
            # A row of another figure than its columns', as that of no motion, stands behind the experiment's own.
            for cell in sorted(tables[table].cells, key=lambda cell: cell.row.metric is not None):
                if cell.experiment != name or cell.reported is None:
                    continue
                protocol = cell.protocol or self.configuration.experiments[name].protocols[0]
                place = rows.setdefault(
                    (id(cell.row), protocol),
                    PrintedNumbers(
                        source=tables[table].source, protocol=protocol, differs=cell.row.differs, figures={}
                    ),
                )
                place.figures.setdefault(cell.row.metric or tables[table].columns[cell.column].metric, cell.reported)
            found += rows.values()
        return found

    def reported(self, name: str, first: Sequence[str] = ()) -> ReportedExperiment:
        """What the report says of one experiment or ensemble.

        Args:
            name: its name.
            first: tables whose numbers stand before those of others.
        """
        entry = self.configuration.experiments[name]
        run = self.runs(name)[0]
        common: dict[str, Any] = {
            "name": name,
            "dataset": run.dataset,
            "splits": self._splits(name),
            "seeds": self._seeds(name),
            **{key: getattr(entry, key) for key in ("description", "stage", "protocols")},
        }
        reported = self._printed(name, first)
        if reported:
            common |= {"reported": reported, "differs": differences(run, self.published)}
        if isinstance(entry, Ensemble):
            members = [member.trained for member in run.members]
            modality = "+".join(member.modality for member in members)
            frame_format = members[0].frame_format
            return ReportedExperiment(**common, modality=modality, frame_format=frame_format, members=entry.members)
        own = ("modality", "frame_format", "teacher", "flow_init_from", "retrieval", "objective")
        common |= {key: getattr(entry, key) for key in own} | {"init_from": run.start_in_words}
        common |= {
            "features": entry.visualization_protocol if entry.features else None,
            "gradcam": None if run.gradcam is None else entry.protocols[0],
        }
        clip = (run.recipe.sampling.num_frames, run.recipe.sampling.crop)
        return ReportedExperiment(
            **common, motion=run.motion, model=entry.model.name, network=run.named_model, clip=clip
        )

    def report(self, name: str) -> ReportSpec:
        """What ``report`` gets: of a target, an experiment, or (``selected``) of everything that ``select`` names."""
        target = self.targets.get(name)
        described = target or self.configuration.experiments.get(name)
        is_described = name in self.targets or name in self.configuration.experiments
        names = [name] if is_described else self.configuration.select
        asked = [self.targets[one] for one in names if one in self.targets]
        tables = {one: self.configuration.tables[one] for named in asked for one in named.tables}
        experiments = [self.reported(experiment, list(tables)) for experiment in self.experiments_of(name)]
        protocols = dict.fromkeys(protocol for one in experiments for protocol in one.protocols)
        return ReportSpec(
            name=name,
            title="Selected experiments" if described is None else described.description,
            experiments=experiments,
            protocols={one: self.configuration.protocols[one] for one in protocols},
            class_groups={
                one.dataset: groups
                for one in experiments
                if one.features and (groups := self.configuration.datasets[one.dataset].class_groups)
            },
            tables=tables,
            compare=[] if target is None else target.compare,
            notes=[] if target is None else target.notes,
        )
