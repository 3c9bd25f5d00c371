"""Weights that exist stay in their place while their training runs again, and if it fails.

Snakemake copies an output marked ``update`` below ``.snakemake`` before its job and back after a failure. On a cluster
the job's own Snakemake copies it back, and the one that submitted it finds no copy left and deletes the weights. With
an output root such as ``../../output`` the copy lies where another output's weights are. A training replaces its
weights in one step, so they need no copy.

A training that is forced would find its weights and end at once. They are deleted when its job begins, and not before:
who stops a workflow, or whose first job fails, keeps the others.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from snakemake import persistence

from pipeline_lib.artifacts.layout import WEIGHTS

SHAPES_NO_ARTIFACT = True

_FORCED = "PIPELINE_FORCED_TRAININGS"
"""Their folders, in the environment: a job on a cluster plans anew, and only for itself."""


def _folder(weights: Path) -> str:
    """Experiment, split and seed, which have no spaces."""
    return "/".join(weights.parts[-3:-1])


def train_anew(outputs: Iterable[str]) -> None:
    """Remember which trainings are forced, by the outputs of all jobs that are."""
    os.environ[_FORCED] = " ".join(_folder(path) for path in map(Path, outputs) if path.name == WEIGHTS)


def _begin(_: object, path: Path) -> None:
    """What Snakemake calls when a job begins whose output exists, to copy it."""
    if _folder(path) in os.environ.get(_FORCED, "").split():
        path.unlink()


def _make_no_copy(_: object, path: Path) -> None:
    pass


def _is_kept(_: object, path: Path) -> bool:
    """What Snakemake asks after a failure; it deletes what is not kept."""
    return path.exists()


def keep_weights_in_place() -> None:
    """Let Snakemake neither copy outputs marked ``update`` nor delete them after a failure, in this process."""
    methods = {"backup_output": _begin, "cleanup_backup": _make_no_copy, "restore_output": _is_kept}
    for kind in list(vars(persistence).values()):
        # The class has another name in each version of Snakemake.
        if isinstance(kind, type) and methods.keys() <= vars(kind).keys():
            for name, method in methods.items():
                setattr(kind, name, method)
