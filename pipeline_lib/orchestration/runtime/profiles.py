"""Read Snakemake profiles, for the options of an invocation, the preflight checks and the cost estimate."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_yaml


def find_profile_file(profile: str | Path) -> Path | None:
    """Find the file of a profile, which is given as a file, a folder, or the name of a folder in the user's config."""
    installed = Path(os.environ.get("XDG_CONFIG_HOME", "~/.config"), "snakemake", profile).expanduser()
    candidates = (Path(profile), Path(profile, "config.yaml"), installed / "config.yaml")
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


def gpus_by_rule(profile: str | Path) -> dict[str, int]:
    """Return the GPUs per job of each rule whose resources a profile sets."""
    with open_profile(profile) as options:
        return {rule: _gpus(resources) for rule, resources in (options.get("set_resources") or {}).items()}


def _gpus(resources: Mapping[str, Any]) -> int:
    """Return the GPUs per job, from ``gpu`` or from ``gres: gpu[:TYPE][:N]`` times the number of nodes."""
    if "gpu" in resources:
        return int(resources["gpu"])
    resource, *rest = str(resources.get("gres", "")).split(":")
    # Only the last field is the count: the type can be numeric too, as in `gpu:4090:8`.
    per_node = int(rest[-1]) if rest and rest[-1].isdecimal() else 1
    return per_node * int(resources.get("nodes", 1)) if resource == "gpu" else 0
