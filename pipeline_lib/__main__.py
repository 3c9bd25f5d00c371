"""Run a job of the workflow as ``python -m pipeline_lib job …``, which is the command of every rule."""

import sys
from collections.abc import Sequence

from pipeline_lib.artifacts.progress import log_to_stderr
from pipeline_lib.utils.entry_point import prepare_libraries, run_and_exit
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.exit_status import report_errors
from pipeline_lib.utils.platforms import require_posix

EXCLUDE_FROM_FINGERPRINT = True


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one job, and return its exit status (2 for invalid input, 1 for a system error)."""
    prepare_libraries()
    log_to_stderr()
    return report_errors(_run_job, list(sys.argv[1:] if arguments is None else arguments))


def _run_job(words: list[str]) -> int:
    if words[:1] != ["job"]:
        raise UserError("`python -m pipeline_lib` only runs the workflow's jobs. For commands, use `flowdistill`.")
    require_posix("The training workflow")
    from pipeline_lib.orchestration.runner import run_job

    return run_job(words[1:])


if __name__ == "__main__":
    run_and_exit(main)
