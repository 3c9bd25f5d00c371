"""What the plan wants of the artifacts that exist: with which parameters, code and inputs each is made.

``current.py`` compares it with the artifacts' records.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.digest import digest, file_digest
from pipeline_lib.artifacts.sealing import DamageError
from pipeline_lib.configuration.experiments import Experiment
from pipeline_lib.configuration.presence import missing_data
from pipeline_lib.configuration.tasks import TASKS, judged_modalities
from pipeline_lib.detection.code import file_digests, proposal_parameters
from pipeline_lib.errors import UserError
from pipeline_lib.evaluation.parameters import judged_parameters
from pipeline_lib.manifests.parameters import annotation_digests, manifest_parameters
from pipeline_lib.manifests.searched import may_be_found
from pipeline_lib.manifests.shard_lists import judged_only, read_shard_list
from pipeline_lib.planning import code
from pipeline_lib.planning.plan import SUBSETS, Plan
from pipeline_lib.planning.run import Run, sources_first

TIMESTAMP = ".snakemake_timestamp"
"""Snakemake takes the time of a folder from this file in it."""


@dataclass(frozen=True)
class Expected:
    """An artifact as the plan wants it.

    Attributes:
        carrier: the file with the record.
        others: files that are made with it.
        modules: of its stage.
        parameters: those of its record that the plan knows, as plain data.
        reads: the files that its rule names as inputs.
        flag: an input of a rule that reads no artifact; its time says that the rule has to run.
        outside: name → digest of inputs that are no artifacts, as they are now; None if they are not compared.
        changed: what else has changed that no record tells, in words.
        lists: name in a training's record → what the list of videos that it reads is made with (``build_index``).
    """

    carrier: Path
    others: tuple[Path, ...]
    modules: tuple[str, ...]
    parameters: Mapping[str, Any]
    reads: tuple[Path, ...] = ()
    flag: Path | None = None
    outside: Mapping[str, str] | None = None
    changed: str | None = None
    lists: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)

    @property
    def files(self) -> list[Path]:
        """What its rule makes."""
        return [path for path in (self.carrier, *self.others) if path.is_file()]


def _shards_in(folder: Path, suffix: str) -> list[str]:
    """Names of the shards that lie in a folder."""
    names = (path.name for path in folder.glob(f"*{suffix}"))
    return sorted(name.removesuffix(suffix) for name in names if not name.startswith("."))


def _arrived(manifest: Path, folders: Sequence[str]) -> str | None:
    """Why videos that a manifest lacks may be there now, or None."""
    # A damaged summary is made again in any case; a folder that is away is named by the manifest's job.
    with suppress(DamageError, OSError):
        return may_be_found(manifest, folders)
    return None


def training_lists(run: Run) -> dict[str, tuple[Any, ...]]:
    """What the lists of videos that decide a training are made with, by their names in its record."""
    specification, objective = run.training, run.trained.objective
    place = (run.dataset, specification.frame_format)
    split = (specification.num_shards, run.split)
    boxes = (objective.needs_keyframes, objective.learned_boxes.proposals)
    motion = run.motion if run.reads_motion else None
    read = (specification.subset, objective.needs_strength, specification.train_fraction)
    found: dict[str, tuple[Any, ...]] = {"clips": (*place, motion, *split, *read, *boxes)}
    if specification.recipe.validation_steps:
        motion = run.motion if "flow" in judged_modalities(run.task, specification.modality) else None
        found["validation"] = (*place, motion, *split, "validation", False, 1.0, TASKS[run.task].needs_keyframes)
    return found


class Expectations:
    """What the plan wants of every artifact that exists, each after those that it is made from.

    Args:
        plan: of the configuration.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan, self.layout, self.configuration = plan, plan.layout, plan.configuration

    def __iter__(self) -> Iterator[Expected]:
        yield from self._generated()
        yield from self._manifests()
        yield from self._frames()
        yield from self._motion()
        yield from self._proposals()
        for run in self._runs():
            yield from self._run(run)
        for name in self.plan.report_names:
            path = self.layout.report(name)
            if path.is_file():
                # As for runs.
                with suppress(UserError):
                    specification = self.plan.report(name).model_dump(mode="json")
                    yield Expected(path, (), code.REPORT, specification, tuple(self.plan.report_inputs(name)))

    def _generated(self) -> Iterator[Expected]:
        for name in self.plan.generated_names:
            path = self.layout.generated(name)
            if path.is_file():
                lists = tuple(self.layout.media_list(name, subset) for subset in SUBSETS)
                generated = self.configuration.datasets[name].generated
                assert generated is not None
                parameters = generated.model_dump(mode="json")
                yield Expected(path, lists, code.GENERATE, parameters, (), self.layout.flag("videos", name))

    def _manifests(self) -> Iterator[Expected]:
        datasets = self.configuration.datasets
        # Wholes come before their parts.
        for name in sorted(datasets, key=lambda one: datasets[one].subset_of is not None):
            path, dataset = self.layout.summary(name), self.plan.dataset(name)
            is_whole = dataset.subset_of is None
            if not path.is_file() or missing_data(name, dataset if is_whole else datasets[name]):
                continue
            yield Expected(
                path,
                (self.layout.manifest(name), self.layout.shard_lists(name) / TIMESTAMP),
                tuple(self.plan.manifest_modules(name)),
                manifest_parameters(self.plan.manifest(name)),
                tuple(Path(file) for file in self.plan.annotation_files(name)),
                self.layout.flag("manifest", name),
                annotation_digests(dataset) if is_whole else None,
                _arrived(path.parent, dataset.videos) if is_whole else None,
            )

    def _frames(self) -> Iterator[Expected]:
        for name in self.configuration.datasets:
            for frame_format in self.configuration.frame_formats:
                parameters = self.plan.frames(name, frame_format).model_dump(mode="json")
                for shard in _shards_in(self.layout.frames(name, frame_format, "x").parent, ".h5"):
                    path, listed = self.layout.frames(name, frame_format, shard), self.layout.shard_list(name, shard)
                    yield Expected(path, (), code.FRAMES, parameters, (listed,))

    def _motion(self) -> Iterator[Expected]:
        for name in self.configuration.datasets:
            for frame_format in self.configuration.frame_formats:
                for motion, kind in self.configuration.motions.items():
                    shards = _shards_in(self.layout.motion(name, frame_format, motion, "x").parent, ".h5")
                    weights = kind.parsed_parameters.weights_file if shards else None
                    if weights is not None and not weights.is_file():
                        # Motion that exists does not need them again.
                        weights = None
                    outside = None if weights is None else {"weights": file_digest(weights)}
                    for shard in shards:
                        path = self.layout.motion(name, frame_format, motion, shard)
                        reads = [self.layout.frames(name, frame_format, shard)]
                        parameters: dict[str, Any] = {"motion": kind.model_dump(mode="json")}
                        if kind.reads_lists:
                            reads.append(self.layout.shard_list(name, shard))
                        if kind.training_videos_only and reads[-1].is_file():
                            # A damaged list is made again in any case.
                            with suppress(DamageError):
                                parameters["judged_only"] = digest(judged_only(read_shard_list(reads[-1])))
                        modules = tuple(code.motion_modules(kind))
                        yield Expected(path, (), modules, parameters, tuple(reads), outside=outside)
                        strength = self.layout.strength(name, frame_format, motion, shard)
                        if strength.is_file():
                            yield Expected(strength, (), code.STRENGTH, {}, (path,))

    def _proposals(self) -> Iterator[Expected]:
        for name in self.configuration.datasets:
            for frame_format in self.configuration.frame_formats:
                for proposals, settings in self.configuration.proposals.items():
                    for shard in _shards_in(
                        self.layout.proposals(name, frame_format, proposals, "x").parent, ".parquet"
                    ):
                        path = self.layout.proposals(name, frame_format, proposals, shard)
                        reads = (self.layout.frames(name, frame_format, shard), self.layout.summary(name))
                        # Weights that torchvision names have a digest in the record, and no file to compare it with.
                        modules, outside = tuple(code.proposal_modules(settings)), file_digests(settings) or None
                        parameters = {"proposals": proposal_parameters(settings)}
                        yield Expected(path, (), modules, parameters, reads, outside=outside)

    def _runs(self) -> list[Run]:
        """The runs of which anything exists, each behind all that it starts or learns from."""
        found: dict[Run, None] = {}
        for name in self.configuration.experiments:
            if self.layout.folder_of(name).is_dir() or self.layout.evaluations_of(name).is_dir():
                # What was made before an edit may have no runs after it. Only who asks for it is told why.
                with suppress(UserError):
                    found |= dict.fromkeys(sources_first(self.plan.runs(name)))
        return list(found)

    def _run(self, run: Run) -> Iterator[Expected]:
        if isinstance(run.entry, Experiment):
            if run.weights.is_file():
                specification = run.training
                parameters = specification.model_dump(mode="json")
                modules = tuple(code.training_modules(specification))
                reads = (self.layout.summary(run.dataset), *run.training_shards, *run.source_weights)
                yield Expected(run.weights, (), modules, parameters, reads, lists=training_lists(run))
            network = run.trained.model.name
            modules = tuple(code.evaluation_modules(network, run.task))
            reads = shards = (self.layout.summary(run.dataset), *run.evaluation_shards, run.weights)
            asked = run.trained.retrieval
            if asked is not None and self.layout.retrieval(*run.place, asked).is_file():
                own = tuple(code.retrieval_modules(network, run.task))
                path = self.layout.retrieval(*run.place, asked)
                yield Expected(path, (), own, judged_parameters(run.evaluation(asked)), reads)
            yield from self._pictured(run, reads)
        else:
            modules = tuple(code.ensemble_modules(run.task))
        for protocol in run.entry.protocols:
            scores = run.scores(protocol)
            if not scores.is_file():
                continue
            if isinstance(run.entry, Experiment):
                parameters = judged_parameters(run.evaluation(protocol))
                reads = (*shards, *run.proposals(protocol))
            else:
                kept = {"task", "members", "average", "protocol"}
                parameters = run.ensemble(protocol).model_dump(mode="json", include=kept)
                reads = tuple(member.scores(protocol) for member in run.members)
            yield Expected(scores, (self.layout.metrics(*run.place, protocol),), modules, parameters, reads)

    def _pictured(self, run: Run, reads: tuple[Path, ...]) -> Iterator[Expected]:
        """What the pictures of a report need of a run."""
        network, protocol = run.trained.model.name, run.trained.shown_protocol
        if run.features is not None and run.features.is_file():
            assert protocol is not None
            parameters = judged_parameters(run.evaluation(protocol)) | {"endpoints": run.trained.features}
            yield Expected(run.features, (), tuple(code.features_modules(network, run.task)), parameters, reads)
        if run.gradcam is not None and run.gradcam.is_file():
            assert protocol is not None
            modules = tuple(code.gradcam_modules(network, run.task))
            yield Expected(run.gradcam, (), modules, judged_parameters(run.evaluation(protocol)), reads)
