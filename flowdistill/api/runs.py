"""Open a run with the study tool, if that is installed."""

from importlib.util import find_spec
from pathlib import Path

from flowdistill.fitting import run_state
from flowdistill.fitting.extension import Extension
from flowdistill.runs.spec import FitSpec

EXCLUDE_FROM_FINGERPRINT = True


def load_extension() -> Extension:
    """Return the study tool's extension of ``fit``, or the plain one if that package has been removed."""
    if find_spec("flowdistill.study") is None:
        return Extension()
    from flowdistill.study.extension import StudyExtension

    return StudyExtension()


def open_run(folder: str | Path) -> FitSpec:
    """Describe the videos, labels and features of a run as of its latest ``fit``. See ``run_state.open_run``."""
    return run_state.open_run(folder, load_extension())
