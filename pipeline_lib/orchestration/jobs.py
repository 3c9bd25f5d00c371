"""Combine a stage's rule and its module into the job that makes an artifact."""

import inspect
import itertools
import json
import math
from collections.abc import Iterable, Mapping
from functools import cached_property
from pathlib import Path
from string import Formatter
from typing import Any, NamedTuple, get_origin

from pydantic import BaseModel

from pipeline_lib.artifacts.layout import shard_names
from pipeline_lib.artifacts.ledger import CONTENT, EVERYTHING, Input, Job
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.config.registry import PLUGINS, plugin_sources
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.rule_files import StageRule, read_stage_rules
from pipeline_lib.planning.interface import JobContext, JobPlan
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.stages import load_stage, stage_names
from pipeline_lib.utils.errors import UserError, nearest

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
    "weights": ("load_weights",),
    "evaluation": ("evaluate_run", "ensemble", "retrieve"),
    "features": ("features",),
}
"""The rules selected by each stage name that can follow a target, as in ``distill_k400/frames``."""


class Planned(NamedTuple):
    """A job and how it is run.

    Attributes:
        job: Everything that determines the artifact.
        words: The arguments of ``python -m pipeline_lib job``. ``THREADS`` stands for the thread count.
        rule: The name of the Snakemake rule.
    """

    job: Job
    words: list[str]
    rule: str


class UnknownArtifactError(UserError):
    """Raised when no job in the configuration produces the requested path."""


def _require(name: str, valid: Iterable[str]) -> None:
    if name not in valid:
        raise UnknownArtifactError(f"The configuration has no `{name}`. {nearest(name, valid)}")


def _expand(rule: StageRule, pattern: str, values: Mapping[str, Any]) -> list[str]:
    """Fill a pattern with each combination of the values, as Snakemake's ``expand`` does. None gives no path."""
    choices = {}
    for _, name, _, _ in Formatter().parse(pattern):
        if name is None:
            continue
        if name not in values:
            raise UserError(
                f"The rule {rule.name} reads {pattern}, but `{name}` is not a wildcard of its output. Add it to the "
                f"`lookups` that `plan_job` returns in pipeline_lib/stages/{rule.stage}.py."
            )
        value = [] if values[name] is None else values[name]
        choices[name] = value if isinstance(value, list | tuple) else [value]
    return [pattern.format(**dict(zip(choices, row, strict=True))) for row in itertools.product(*choices.values())]


def _word(value: Any) -> str:
    if isinstance(value, BaseModel):
        return value.model_dump_json()
    return str(value) if isinstance(value, str | Path) else json.dumps(value)


class Jobs:
    """Build the job that produces an artifact, given the artifact's path below the output root."""

    def __init__(self, plan: Plan) -> None:
        self.scan_timeout = math.inf
        self.unscanned: list[str] = []
        self.plan = plan
        self.layout = plan.layout
        self.config = plan.configuration

    @cached_property
    def rules(self) -> dict[str, StageRule]:
        """The declaration of each stage, by the stage's name."""
        rules = read_stage_rules(self.plan.base.parent)
        for stage in rules.keys() - stage_names():
            raise UserError(f"The rule {rules[stage].name} needs the module pipeline_lib/stages/{stage}.py.")
        return rules

    def name(self, path: Path) -> str:
        """Return the name of the job that writes a file."""
        key = str(self.layout.key(path))
        for rule in self.rules.values():
            wildcards = rule.match(key)
            if wildcards is not None:
                return rule.outputs[0].format(**wildcards)
        # Some results come with further files, such as the synthetic videos or the TensorBoard logs.
        return str(self.layout.key(self.layout.provenance_file(path) or path))

    def wildcards(self, name: str) -> dict[str, str]:
        """Return the wildcards of the job that makes an artifact, or none if no stage makes it."""
        matches = (rule.match(name) for rule in self.rules.values())
        return next((dict(wildcards) for wildcards in matches if wildcards is not None), {})

    def replicate(self, wildcards: Mapping[str, str]) -> Replicate:
        """Return the replicate that the wildcards ``experiment``, ``split`` and ``seed`` name."""
        return self.plan.replicate(wildcards["experiment"], wildcards["split"], wildcards["seed"])

    def build(self, name: str) -> Planned:
        """Describe the job that makes ``name``, a path below the output root.

        Raises:
            UnknownArtifactError: If the configuration has no such job.
            UserError: If the job cannot be planned, for example because its dataset is missing.
        """
        for rule in self.rules.values():
            wildcards = rule.match(name)
            if wildcards is None:
                continue
            self._check_wildcards(wildcards)
            stage = load_stage(rule.stage)
            context: JobContext = self
            job_plan = stage.plan_job(context, wildcards) if hasattr(stage, "plan_job") else JobPlan()
            if job_plan is not None:
                return self._combine(name, rule, wildcards, job_plan)
        raise UnknownArtifactError(f"No stage writes {self.layout.root / name}.")

    def _check_wildcards(self, wildcards: Mapping[str, str]) -> None:
        """Raise ``UnknownArtifactError`` if a wildcard names something that the configuration does not have."""
        config = self.config
        sections: dict[str, Iterable[str]] = {
            "dataset": config.datasets,
            "frame_format": config.frame_formats,
            "motion": config.motions,
            "proposals": config.proposals,
            "experiment": config.experiments,
            "protocol": config.protocols,
            "target": self.plan.report_names,
        }
        for wildcard, names in sections.items():
            if wildcard in wildcards:
                _require(wildcards[wildcard], names)

        if wildcards.keys() >= {"dataset", "shard"}:
            _require(wildcards["shard"], shard_names(config.datasets[wildcards["dataset"]].shards))
        if wildcards.keys() >= {"experiment", "split", "seed"}:
            replicates = self.plan.replicates(wildcards["experiment"])
            _require("{experiment}/{split}-{seed}".format(**wildcards), list(map(str, replicates)))

    def _combine(self, name: str, rule: StageRule, wildcards: Mapping[str, str], job_plan: JobPlan) -> Planned:
        """Fill in a rule's patterns, and build the job with its command."""
        root = self.layout.root
        values = {**wildcards, **job_plan.lookups}
        inputs = []
        files = dict(job_plan.files)
        paths: dict[str, list[Path]] = {input_name: [] for input_name in rule.inputs}
        for input_name, pattern in rule.inputs.items():
            for key in [] if input_name in job_plan.unused else _expand(rule, pattern, values):
                num_shards = self.config.datasets[values["dataset"]].shards if "*" in key else 0
                paths[input_name] += [root / file for file in Input(key, num_shards=num_shards).names]
                if key.startswith(IMPORTED):
                    # Imported weights are not in the ledger, so they count like external files.
                    files[key.removesuffix(Path(key).suffix)] = str(root / key)
                else:
                    source = self.name(root / key)
                    # A job's content digest covers only its first file. Its metrics can change while its scores do not.
                    parts = job_plan.parts.get(input_name, [CONTENT if source == key else EVERYTHING])
                    inputs += [Input(source, part, num_shards) for part in parts]

        modules = list(job_plan.modules)
        if name.startswith(("experiments/", "evaluations/", "timings/", "report/")):
            # The specs of these jobs also name plug-ins that the job does not run, such as the teacher's objective.
            modules += [plugin.module for kind in PLUGINS if kind != "dataset" for plugin in PLUGINS[kind].values()]
        job = Job(
            name,
            rule.stage,
            job_plan.modules,
            job_plan.parameters,
            tuple(dict.fromkeys(inputs)),
            files,
            plugin_sources(*modules),
            other_outputs=[pattern.format(**wildcards) for pattern in rule.outputs[1:]],
            use_released=self.config.use_released,
        )

        output = (root / name).parent if job.other_outputs else root / name
        arguments = {**job.parameters, **wildcards, "root": root, "output": output, "threads": THREADS}
        return Planned(job, _command(rule, arguments | dict(job_plan.options), paths), job_plan.rule or rule.name)


def _command(rule: StageRule, arguments: Mapping[str, Any], inputs: Mapping[str, list[Path]]) -> list[str]:
    """Return the command that passes the stage's ``run`` those of the arguments and input files that it takes."""
    words = [rule.stage.replace("_", "-")]
    for name, parameter in inspect.signature(load_stage(rule.stage).run).parameters.items():
        is_list = get_origin(parameter.annotation) is list
        if name in inputs:
            values = inputs[name]
        elif arguments.get(name) is not None:
            values = arguments[name] if is_list else [arguments[name]]
        elif parameter.default is parameter.empty:
            raise UserError(
                f"pipeline_lib/stages/{rule.stage}.py: `run` takes `{name}`, which is neither an input or a wildcard "
                f"of the rule {rule.name}, nor a parameter or an option that `plan_job` returns."
            )
        else:
            continue
        if values or is_list:
            words += [f"--{name.replace('_', '-')}", *map(_word, values)]
    return words
