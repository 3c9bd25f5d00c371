"""Describe the job that makes each artifact: its parameters, code, inputs and command."""

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import FEATURES, RETRIEVAL, SCORES, shard_names
from pipeline_lib.artifacts.ledger import CONTENT, EVERYTHING, Input, Job, read_state
from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import Section, non_default
from pipeline_lib.config.data import check_data
from pipeline_lib.config.experiments import Ensemble
from pipeline_lib.config.proposals import BoxFile, TorchvisionDetector
from pipeline_lib.config.registry import PLUGINS, plugin_sources
from pipeline_lib.datasets.matching import videos_fingerprint
from pipeline_lib.models.pretrained.hub import local_files
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.replicate import Replicate
from pipeline_lib.utils.errors import UserError, nearest

Planned = tuple[Job, list[str]]
"""A job and the arguments of ``python -m pipeline_lib job`` that run it. ``THREADS`` stands for its thread count."""

THREADS = "{threads}"

STAGE_RULES = {
    "videos": ("generate_videos",),
    "manifest": ("manifest",),
    "frames": ("extract_frames",),
    "flow": ("extract_motion", "extract_motion_later", "extract_motion_on_cpu", "motion_strength"),
    "proposals": ("propose", "propose_without_detector"),
    "teacher": ("train_teacher",),
    "baseline": ("train_baseline",),
    "pretrain": ("pretrain",),
    "student": ("distill",),
    "finetune": ("finetune",),
    "evaluation": ("evaluate_run", "ensemble", "retrieve"),
    "features": ("features",),
}
"""The rules selected by each stage name that can follow a target, as in ``distill_k400/frames``."""

_RULES = {"generate": "generate_videos", "evaluate": "evaluate_run", "report": "write_report"}
"""The rules that are not named after their stage."""

_EVALUATIONS = {
    SCORES: ("evaluate", stage_modules.evaluation_modules),
    RETRIEVAL: ("retrieve", stage_modules.features_modules),
    FEATURES: ("features", stage_modules.features_modules),
}


class UnknownArtifactError(UserError):
    """Raised when no job in the configuration produces the requested path."""


def _command(name: str, spec: Section | None, /, **options: Any) -> list[str]:
    words = [name] if spec is None else [name, "--spec", spec.model_dump_json()]
    for key, value in options.items():
        words += [f"--{key}".replace("_", "-"), str(value)]
    return words


def _require(name: str, valid: Iterable[str]) -> None:
    if name not in valid:
        raise UnknownArtifactError(f"The configuration has no `{name}`. {nearest(name, valid)}")


class Jobs:
    """Build the job that produces an artifact, given the artifact's path below the output root.

    Attributes:
        scan_timeout: The seconds after which listing a dataset's videos is given up, and they count as unchanged.
        unscanned: The datasets for which this has happened.
    """

    def __init__(self, plan: Plan) -> None:
        self.scan_timeout = math.inf
        self.unscanned: list[str] = []
        self.plan = plan
        self.layout = plan.layout
        self.config = plan.configuration

    def name(self, path: Path) -> str:
        """Return the name of the job that writes a file."""
        return str(self.layout.key(self.layout.provenance_file(path) or path))

    def rule(self, job: Job) -> str:
        """Return the name of the rule that runs a job."""
        path = Path(job.name)
        if job.stage == "train":
            return self.config.experiments[path.parts[1]].stage
        if job.stage == "extract_motion":
            return self.motion_rules[path.parent.name]
        if job.stage == "propose":
            return self.proposals_rule(path.parent.name)
        return _RULES.get(job.stage, job.stage)

    @cached_property
    def motion_rules(self) -> dict[str, str]:
        """The rule for each motion. If several motions derive from one flow, the first motion's job computes all."""
        rules = {}
        flows = []
        for name, motion in self.config.motions.items():
            if motion.uses_gpu:
                rules[name] = "extract_motion_later" if motion.flow in flows else "extract_motion"
                flows.append(motion.flow)
            else:
                rules[name] = "extract_motion_on_cpu"
        return rules

    def proposals_rule(self, proposals: str) -> str:
        """Return the rule for a source of proposals."""
        return "propose" if self.config.proposals[proposals].source == "torchvision" else "propose_without_detector"

    def build(self, name: str) -> Planned:
        """Describe the job that makes ``name``, a path below the output root.

        Raises:
            UnknownArtifactError: If the configuration has no such job.
            UserError: If the job cannot be planned, for example because its dataset is missing.
        """
        job, words = self._build(name)
        modules = list(job.modules)
        if name.startswith(("experiments/", "evaluations/", "report/")):
            # The specs of these jobs also name plug-ins that the job does not run, such as the teacher's objective.
            modules += [plugin.module for kind in PLUGINS if kind != "dataset" for plugin in PLUGINS[kind].values()]
        return replace(job, plugins=plugin_sources(*modules)), words

    def _build(self, name: str) -> Planned:
        """Build the job that writes the artifact ``name``, a path below the output root."""
        match name.split("/"):
            case ["media", dataset, _]:
                return self._generate(name, dataset)
            case ["manifests", dataset, _]:
                return self._manifest(name, dataset)
            case [("frames" | "motion" | "proposals") as folder, dataset, frame_format, *variant, file]:
                shard = file.partition(".")[0]
                _require(dataset, self.config.datasets)
                _require(frame_format, self.config.frame_formats)
                _require(shard, shard_names(self.config.datasets[dataset].shards))
                if folder == "frames":
                    return self._frames(name, dataset, frame_format, shard)
                build = {"motion": self._motion, "proposals": self._proposals}[folder]
                return build(name, dataset, frame_format, "/".join(variant), shard)
            case ["experiments", experiment, replicate, _]:
                return self._train(name, self._replicate(experiment, replicate))
            case ["evaluations", experiment, replicate, protocol, file] if file in _EVALUATIONS:
                _require(protocol, self.config.protocols)
                return self._evaluate(name, self._replicate(experiment, replicate), protocol, file)
            case ["report", file]:
                return self._report(name, file.removesuffix(".html"))

        raise UnknownArtifactError(f"No stage writes {self.layout.root / name}.")

    def _replicate(self, experiment: str, split_and_seed: str) -> Replicate:
        _require(experiment, self.config.experiments)
        _require(f"{experiment}/{split_and_seed}", list(map(str, self.plan.replicates(experiment))))
        return self.plan.replicate(experiment, *split_and_seed.split("-"))

    def _inputs(self, paths: Iterable[Path], part: str = CONTENT) -> tuple[Input, ...]:
        return tuple(Input(name, part) for name in dict.fromkeys(map(self.name, paths)))

    def _listed(self, dataset: str, part: str = CONTENT) -> tuple[Input, ...]:
        return self._inputs([self.layout.summary(dataset)], part)

    def _shards(self, replicate: Replicate, paths: Sequence[Path]) -> tuple[Input, ...]:
        """Group complete sets of shards into one input each."""
        count = self.config.datasets[replicate.dataset].shards
        patterns = (path.with_name("*" + "".join(path.suffixes)) for path in paths[::count])
        return tuple(Input(self.name(pattern), CONTENT, count) for pattern in patterns)

    def _generate(self, name: str, dataset: str) -> Planned:
        _require(dataset, self.plan.synthetic_names)
        spec = self.plan.generate(dataset)
        job = Job(name, "generate", ["pipeline_lib.synthetic.stage"], non_default(spec))
        return job, _command("generate", spec, output=self.layout.media_folder(dataset), threads=THREADS)

    def _manifest(self, name: str, dataset: str) -> Planned:
        _require(dataset, self.config.datasets)
        check_data(f"The manifest of {dataset}", [dataset], self.config.datasets)
        spec = self.plan.manifest(dataset)
        source = spec.dataset
        parameters = non_default(spec)
        inputs: tuple[Input, ...] = ()
        if source.subset_of is not None:
            inputs = self._listed(source.subset_of, EVERYTHING)
        elif dataset in self.plan.synthetic_names:
            inputs = self._inputs([self.layout.synthetic(dataset)])
        else:
            roots = [*source.videos, *source.replacements]
            try:
                fingerprint = videos_fingerprint(roots, source.format_entry.folders_of_frames, self.scan_timeout)
            except TimeoutError:
                self.unscanned.append(dataset)
                fingerprint = read_state(self.layout, name).description.get("parameters", {}).get("videos")
            parameters["videos"] = fingerprint
        files = {path: path for path in self.plan.annotation_files(dataset)}
        job = Job(name, "manifest", stage_modules.manifest_modules(source), parameters, inputs, files)
        return job, _command("manifest", spec, output=self.layout.manifest_folder(dataset), threads=THREADS)

    def _shard_options(self, name: str, dataset: str) -> dict[str, Any]:
        limit = self.config.datasets[dataset].max_failed_fraction
        return {"output": self.layout.root / name, "max_failed_fraction": limit}

    def _frames(self, name: str, dataset: str, frame_format: str, shard: str) -> Planned:
        spec = self.plan.frames(dataset, frame_format)
        inputs = self._listed(dataset, f"videos of {shard}")
        job = Job(name, "extract_frames", ["pipeline_lib.video.extract_frames"], non_default(spec), inputs)
        videos = self.layout.shard_list(dataset, shard)
        options = self._shard_options(name, dataset)
        return job, _command("extract-frames", spec, videos=videos, threads=THREADS, **options)

    def _motion(self, name: str, dataset: str, frame_format: str, motion: str, shard: str) -> Planned:
        _require(motion, self.config.motions)
        if not name.endswith(".h5"):
            path = self.layout.motion(dataset, frame_format, motion, shard)
            job = Job(name, "motion_strength", stage_modules.STRENGTH, {}, self._inputs([path]))
            return job, _command("motion-strength", None, motion=path, output=self.layout.root / name)
        config = self.config.motions[motion]
        frames = self.layout.frames(dataset, frame_format, shard)
        inputs = self._inputs([frames])
        options = self._shard_options(name, dataset)
        if config.reads_lists:
            videos = "training videos" if config.training_videos_only else "videos"
            inputs += self._listed(dataset, f"{videos} of {shard}")
            options["videos"] = self.layout.shard_list(dataset, shard)
        weights = config.parsed_parameters.weights_file
        parameters = non_default(config) | {"parameters": non_default(config.parsed_parameters)}
        files = {} if weights is None else {f"motions.{motion}": str(weights)}
        job = Job(name, "extract_motion", stage_modules.motion_modules(config), parameters, inputs, files)
        spec = self.plan.motion(dataset, frame_format, motion)
        return job, _command("extract-motion", spec, frames=frames, threads=THREADS, **options)

    def _proposals(self, name: str, dataset: str, frame_format: str, proposals: str, shard: str) -> Planned:
        _require(proposals, self.config.proposals)
        config = self.config.proposals[proposals]
        frames = self.layout.frames(dataset, frame_format, shard)
        file = None
        if isinstance(config, BoxFile):
            file = Path(config.path).expanduser()
        elif isinstance(config, TorchvisionDetector):
            file = config.weights_file
        files = {} if file is None else {f"proposals.{proposals}": str(file)}
        inputs = self._inputs([frames]) + self._listed(dataset)
        modules = stage_modules.proposal_modules(config)
        job = Job(name, "propose", modules, non_default(config, {"path"}), inputs, files)
        spec = self.plan.proposals(dataset, frame_format, proposals)
        manifest = self.layout.manifest_folder(dataset)
        return job, _command("propose", spec, frames=frames, manifest=manifest, output=self.layout.root / name)

    def _train(self, name: str, replicate: Replicate) -> Planned:
        spec = replicate.training
        inputs = self._shards(replicate, replicate.training_shards) + self._inputs(
            source.weights for source in replicate.sources
        )
        for subset in dict.fromkeys([*spec.subsets, "validation"] if spec.recipe.val_every else spec.subsets):
            inputs += self._listed(replicate.dataset, f"{subset} videos of split {replicate.split}")
        files = {weights: str(self.layout.start(weights)) for weights in replicate.imported_weights}
        if spec.model.name == "hub":
            files |= {f"backbone/{path.name}": str(path) for path in local_files(spec.model.options["backbone"])}
        job = Job(name, "train", stage_modules.training_modules(spec), spec.identity, inputs, files)
        return job, _command(
            "train",
            spec,
            root=self.layout.root,
            output=replicate.folder,
            activation_checkpointing=spec.hardware.activation_checkpointing,
            runtime_options=json.dumps(spec.recipe.runtime_options),
        )

    def _evaluate(self, name: str, replicate: Replicate, protocol: str, file: str) -> Planned:
        folder = self.layout.evaluation(*replicate.path_parts, protocol)
        paths = {"root": self.layout.root, "output": folder if file == SCORES else folder / file}
        if isinstance(replicate.entry, Ensemble) and file == SCORES:
            ensemble = replicate.ensemble(protocol)
            inputs = self._inputs(member.scores(protocol) for member in replicate.members) + self._listed(
                replicate.dataset
            )
            job = Job(name, "ensemble", stage_modules.ensemble_modules(replicate.task), non_default(ensemble), inputs)
            return job, _command("ensemble", ensemble, **paths)
        stage, modules = _EVALUATIONS[file]
        spec = replicate.stored_features(protocol) if file == FEATURES else replicate.evaluation(protocol)
        inputs = self._shards(replicate, replicate.evaluation_shards + replicate.proposals(protocol))
        inputs += self._inputs([replicate.weights]) + self._listed(replicate.dataset)
        parameters = non_default(spec) | {"training": spec.training.identity}
        job = Job(name, stage, modules(replicate.trained.model.name, replicate.task), parameters, inputs)
        return job, _command(stage, spec, **paths)

    def _report(self, name: str, target: str) -> Planned:
        _require(target, self.plan.report_names)
        spec = self.plan.report(target)
        paths = [*map(self.layout.summary, self.plan.datasets_behind(target)), *self.plan.report_inputs(target)]
        # A command-line argument is limited to 128 KiB, so values are hashed and defaults are omitted.
        parameters = {key: digest(value) for key, value in non_default(spec).items()}
        job = Job(name, "report", stage_modules.REPORT, parameters, self._inputs(paths, EVERYTHING))
        short_spec = spec.model_dump_json(exclude_defaults=True)
        return job, _command("report", None, spec=short_spec, root=self.layout.root, output=self.layout.root / name)
