"""Open a run with the study tool, if that is installed."""

from pathlib import Path

from flowdistill.fitting import run_state
from flowdistill.fitting.extension import Extension
from flowdistill.runs.spec import FitSpec

EXCLUDE_FROM_FINGERPRINT = True


def load_extension() -> Extension:
    """Return the extension of ``fit``."""
    return Extension()


def open_run(folder: str | Path) -> FitSpec:
    """Describe the videos, labels and features of a run as of its latest ``fit``. See ``run_state.open_run``."""
    return run_state.open_run(folder, load_extension())
