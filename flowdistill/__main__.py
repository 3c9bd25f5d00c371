"""Run the command line, as ``flowdistill`` or as ``python -m flowdistill``."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from pipeline_lib.__main__ import main as run_job
from pipeline_lib.artifacts.progress import log_to_stderr
from pipeline_lib.utils.entry_point import prepare_libraries, run_and_exit
from pipeline_lib.utils.exit_status import report_errors
from pipeline_lib.utils.platforms import IGNORE_WORKING_FOLDER
from pipeline_lib.utils.suggestions import remember_program

EXCLUDE_FROM_FINGERPRINT = True


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit status (2 for invalid input, 1 for a system error)."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["job"]:
        return run_job(words)

    prepare_libraries()
    log_to_stderr()
    from flowdistill.cli import app

    return report_errors(app.run, words)


def script() -> NoReturn:
    """Run the ``flowdistill`` command and exit."""
    # The working folder may be somebody else's run, so no subprocess may look for modules or programs there.
    os.environ.update(IGNORE_WORKING_FOLDER)
    remember_program(Path(sys.argv[0]))
    run_and_exit(main)


if __name__ == "__main__":
    script()
