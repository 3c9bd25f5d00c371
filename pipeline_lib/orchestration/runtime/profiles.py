"""Read Snakemake profiles, for the options of an invocation and the resources that its jobs request."""

import base64
import math
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Self

import yaml

from pipeline_lib.planning.placement import GpuLimit, Placement
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_yaml


def find_profile_file(profile: str | Path) -> Path | None:
    """Find the file of a profile, which is given as a file, a folder, or the name of an installed profile."""
    roots = (os.environ.get("XDG_CONFIG_HOME", "~/.config"), os.environ.get("XDG_CONFIG_DIRS", "/etc/xdg"))
    installed = [Path(root.split(os.pathsep)[0], "snakemake", profile).expanduser() for root in roots]
    names = [f"{stem}{version}.yaml" for version in (".v9+", ".v8+", "") for stem in ("config", "profile")]
    candidates = (folder / name for folder in (Path(profile), *installed) for name in ("", *names))
    return next((path for path in candidates if path.is_file()), None)


@contextmanager
def open_profile(profile: str | Path) -> Iterator[dict[str, Any]]:
    """Yield the options of a profile, with underscores in their names.

    Raises:
        UserError: If the file cannot be read, or if the code in the context fails on one of its values.
    """
    path = find_profile_file(profile) or Path(profile, "config.yaml")
    try:
        options = parse_yaml(path.read_text(encoding="utf-8")) or {}
        yield {str(key).replace("-", "_"): value for key, value in options.items()}
    except (OSError, ValueError, TypeError, AttributeError, OverflowError, yaml.YAMLError) as error:
        raise UserError(f"--profile {profile}: {path} cannot be read as a profile ({error})") from error


# Only the last field is the count: the type can be numeric too, as in `gpu:4090:8`.
_GPU_GRES = re.compile(r"(?P<kind>gpu(?::[\w.-]+)??)(?::(?P<count>\d+))?")

GPU_RESOURCES = ("gres", "gpu", "nodes", "tasks", "tasks_per_gpu", "mpi")
"""The resources of the SLURM executor that follow from a placement."""


class JobRequest(NamedTuple):
    """What a job first requests per node. A value that only Snakemake can evaluate is left as its text."""

    partition: str
    nodes: int | str
    gpus: int | str
    cores: int | str
    memory_mb: int | str
    minutes: int | str


@dataclass(frozen=True)
class ClusterResources:
    """The options that give jobs their resources, such as ``default-resources`` and ``set-resources``.

    A rule that can use GPUs has resources that Snakemake ignores. ``max_gres`` and ``max_nodes`` are upper limits
    for ``gres`` and ``nodes``, and ``threads_per_gpu`` determines the threads of a training.

    Attributes:
        defaults: The values of ``default-resources``.
        rules: The values of ``set-resources``, by rule.
        totals: The values of ``resources``, which also limit each single job.
    """

    defaults: Mapping[str, Any] = field(default_factory=dict)
    rules: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    totals: Mapping[str, Any] = field(default_factory=dict)
    set_threads: Mapping[str, Any] = field(default_factory=dict)
    max_threads: int | None = None

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> Self:
        """Read the options of a profile or a command line. Raise ``UserError`` if a number of GPUs is invalid."""
        rules: dict[str, dict[str, Any]] = {}
        for key, value in _assignments(options.get("set_resources")).items():
            rule, _, name = key.partition(":")
            rules.setdefault(rule, {}).update({name: value} if name else value)
        resources = cls(
            defaults=_assignments(options.get("default_resources")),
            rules=rules,
            totals=_assignments(options.get("resources")),
            set_threads=_assignments(options.get("set_threads")),
            max_threads=int(options.get("max_threads") or 0) or None,
        )

        for rule in rules:
            values = resources.of(rule)
            if not _GPU_GRES.fullmatch(str(values.get("max_gres", "gpu"))):
                raise UserError(f"set-resources: `max_gres` of {rule} must be gpu:COUNT or gpu:TYPE:COUNT.")
            for name in ("max_nodes", "threads_per_gpu"):
                value = values.get(name, 1)
                if not isinstance(value, int) or value < 1:
                    raise UserError(f"set-resources: `{name}` of {rule} must be a positive integer, not {value!r}.")
        return resources

    def of(self, rule: str) -> dict[str, Any]:
        """Return the resources that are set for a rule."""
        return {**self.defaults, **self.rules.get(rule, {})}

    @property
    def has_gpus(self) -> bool:
        """Whether any job may have a GPU."""
        return any(self.limit(rule).gpus_per_node for rule in self.rules)

    def limit(self, rule: str) -> GpuLimit:
        """Return the most that a job of a rule may have. ``gpu``, ``gres`` and ``nodes`` override the upper limits."""
        values = self.of(rule)
        # Only Snakemake can evaluate an expression, so it counts as 1 here.
        counts = {name: value if isinstance(value, int) else 1 for name, value in values.items()}
        nodes = max(1, counts.get("nodes", 1))
        if "gpu" in values:
            return GpuLimit(math.ceil(counts["gpu"] / nodes), nodes, fixes_gpus=True, fixes_nodes=True)

        fixed_gpus = _count_gpus(values.get("gres"))
        fixes_nodes = "nodes" in values
        return GpuLimit(
            gpus_per_node=fixed_gpus or _count_gpus(values.get("max_gres")),
            nodes=nodes if fixes_nodes else counts.get("max_nodes", 1),
            fixes_gpus=bool(fixed_gpus),
            fixes_nodes=fixes_nodes,
        )

    def request(self, rule: str, placement: Placement | None) -> dict[str, Any]:
        """Return the resources of a job with this placement, which is None on the CPU. The user's own values win."""
        values = self.of(rule)
        limit = self.limit(rule)
        if placement is None or not limit.gpus_per_node:
            return values

        request: dict[str, Any] = {}
        gres = _GPU_GRES.fullmatch(values.get("max_gres", ""))
        if gres and not limit.fixes_gpus:
            # The executor combines `gpu_model` only with `gpu`, and `gres` may be taken by something other than GPUs.
            if "gpu_model" in values or "gres" in values:
                request = {"gpu": placement.gpus, "nodes": placement.nodes}
            else:
                request = {"gres": f"{gres['kind']}:{placement.gpus_per_node}"}
        if placement.nodes > 1:
            # The launcher starts one torchrun per node. Without `tasks_per_gpu`, `tasks` would count per GPU.
            request |= {"nodes": placement.nodes, "tasks": placement.nodes, "tasks_per_gpu": 0, "mpi": "srun"}
        return request | values

    def threads(self, rule: str, placement: Placement) -> int:
        """Return a job's cores per node according to ``threads_per_gpu``, or 0 if that is not set."""
        return int(self.of(rule).get("threads_per_gpu", 0)) * placement.gpus_per_node

    def cores(self, rule: str, threads: int) -> int:
        """Return the threads of a job whose rule states ``threads``, after ``set-threads`` and ``max-threads``."""
        value = _evaluate(self.set_threads.get(rule, threads), attempt=1)
        if isinstance(value, int):
            threads = value
        return min(threads, self.max_threads or threads)

    def evaluate(self, rule: str, placement: Placement | None, threads: int) -> JobRequest:
        """Return what the SLURM executor requests for a job with this placement, which is None on the CPU."""
        expressions = self.request(rule, placement)
        values = {name: _evaluate(value, threads=threads, attempt=1) for name, value in expressions.items()}
        for name, total in self.totals.items():
            if isinstance(values.get(name), int) and isinstance(total, int):
                values[name] = min(values[name], total)

        nodes = values.get("nodes", 1)
        gpus = values.get("gpu", 1 if "gpu_model" in values else _count_gpus(values.get("gres")))
        if "gpu" in values and isinstance(gpus, int) and isinstance(nodes, int):
            gpus = math.ceil(gpus / max(1, nodes))
        return JobRequest(
            partition=str(values.get("slurm_partition", "")),
            nodes=nodes,
            gpus=gpus,
            cores=values.get("cpus_per_task", threads),
            memory_mb=values.get("mem", values.get("mem_mb", "default")),
            minutes=values.get("runtime", "default"),
        )


def _evaluate(value: Any, **variables: int) -> Any:
    """Evaluate a resource as Snakemake does, for which it is a Python expression or else plain text."""
    if not isinstance(value, str):
        return value
    text = os.path.expandvars(value)
    try:
        result = eval(text, variables)
    except Exception:
        # Only Snakemake knows the other variables, such as `input`.
        return text
    # The name of a partition can also be that of a built-in function, such as `all`.
    return round(result) if isinstance(result, int | float) else text


def section_words(section: Mapping[str, Any] | list[str] | None) -> list[str]:
    """Convert a section of a profile to the values of its option on the command line.

    Examples:
        >>> section_words({"distill": {"runtime": 60, "slurm_account": "123"}})
        ['distill:runtime=60', "distill:slurm_account='123'"]
    """
    if not isinstance(section, Mapping):
        return list(section or ())
    words = []
    for key, value in section.items():
        if isinstance(value, Mapping):
            words += [f"{key}:{word}" for word in section_words(value)]
        else:
            is_quoted_number = isinstance(value, str) and value.isdecimal()
            words.append(f"{key}={value!r}" if is_quoted_number else f"{key}={value}")
    return words


def _assignments(option: Mapping[str, Any] | list[str] | None) -> dict[str, Any]:
    """Convert an option that may be a list of ``NAME=VALUE`` to a dictionary."""
    if isinstance(option, Mapping):
        return dict(option)
    values = {}
    for word in option or ():
        # Snakemake encodes the words in the command line of a cluster job.
        text = base64.b64decode(word.removeprefix("base64//")).decode() if word.startswith("base64//") else word
        name, _, value = text.partition("=")
        if value:
            values[name] = int(value) if value.isdecimal() else value.strip("'\"")
    return values


def _count_gpus(gres: object) -> int:
    match = _GPU_GRES.fullmatch(str(gres))
    return int(match["count"] or 1) if match else 0
