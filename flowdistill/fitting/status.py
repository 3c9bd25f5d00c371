"""Publish the progress of ``fit`` in a file, so that other programs such as the review page can display it."""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from flowdistill.runs.layout import RunLayout
from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True


@dataclass(frozen=True)
class FitStatus:
    """The state of the latest ``fit`` of a run. If the process was killed, this is the last stage that it reported.

    Attributes:
        stage: What ``fit`` is doing, or how it ended.
        done: The amount of video whose features have been extracted, in ``unit``.
        total: The amount of video that needed features. It is 0 in other stages.
        unit: ``clips`` or ``seconds``.
        seconds_left: The estimated time until all features are extracted, if known.
        message: The error, or a description of the labels that are still needed.
    """

    stage: Literal["checking", "features", "training", "finished", "needs_labels", "failed", "interrupted"]
    done: int = 0
    total: int = 0
    unit: str = ""
    seconds_left: float | None = None
    message: str = ""


def write_status(run: Path, status: FitStatus) -> None:
    """Replace the status of a run. A failure to write it is ignored, because it must not stop the fit."""
    with suppress(OSError, UserError):
        write_json(RunLayout(run).status(), asdict(status))


def read_status(run: Path) -> FitStatus | None:
    """Return the status of a run, or None if no fit has reported one."""
    with suppress(OSError, ValueError):
        return FitStatus(**json.loads(RunLayout(run).status().read_bytes()))
    return None


def clear_status(run: Path) -> None:
    """Remove a run's status file before starting a fit, so that the old status is not mistaken for the new one."""
    RunLayout(run).status().unlink(missing_ok=True)
