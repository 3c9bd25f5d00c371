"""Publish the progress of ``fit`` in its run, so that other programs such as the review page can display it."""

from contextlib import suppress
from pathlib import Path
from typing import Literal

from flowdistill.runs.layout import RunLayout
from pipeline_lib.artifacts.job_status import JobStatus, read_status, write_status
from pipeline_lib.artifacts.progress import Progress

EXCLUDE_FROM_FINGERPRINT = True

Phase = Literal["checking", "features", "training", "finished", "needs_labels", "failed", "interrupted"]


def write_fit_status(run: Path, phase: Phase, note: str = "", progress: Progress | None = None) -> None:
    """Replace the status of a run.

    Args:
        run: The run's folder.
        phase: What ``fit`` is doing, or how it ended.
        note: The error, or a description of the labels that are still needed.
        progress: How far the phase is, if that is known.
    """
    # Runs are passed on to other people, so their status does not name this machine.
    status = JobStatus("fit", host="", phase=phase, note=note, **(progress.status_fields if progress else {}))
    path = RunLayout(run).status()
    with suppress(OSError):
        path.parent.mkdir(exist_ok=True)
    write_status(path, status)


def read_fit_status(run: Path) -> JobStatus | None:
    """Return the status of a run's latest fit, if any. If the process was killed, this is its last report."""
    return read_status(RunLayout(run).status())


def clear_fit_status(run: Path) -> None:
    """Remove a run's status file before starting a fit, so that the old status is not mistaken for the new one."""
    RunLayout(run).status().unlink(missing_ok=True)
