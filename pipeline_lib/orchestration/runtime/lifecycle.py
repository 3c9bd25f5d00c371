"""Load, start and finish one invocation of the workflow. The Snakefile's handlers call this module."""

import os
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.job_status import mark_stopped, relayed_warnings
from pipeline_lib.artifacts.progress import STATUS_FOLDER, log_to_stderr, publish_plan
from pipeline_lib.orchestration.checks.preflight import Preflight
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import read_flags
from pipeline_lib.orchestration.runtime.interrupts import INTERRUPTED, interrupt_after
from pipeline_lib.orchestration.runtime.invocations import registered, workflow_record
from pipeline_lib.orchestration.runtime.process import prepare_process, supervise_jobs
from pipeline_lib.orchestration.runtime.snapshot import code_folder, load_snapshot_plan, take_snapshot
from pipeline_lib.utils.caches import PACKAGE, SNAPSHOT, linked_package
from pipeline_lib.utils.errors import UserError, machine_fault
from pipeline_lib.utils.platforms import require_posix

_CODE = "FLOWDISTILL_CODE"
"""The environment variable from which the Snakefile of a cluster job learns where the snapshot's code is."""


def log_message(message: str) -> None:
    """Print a message for the user, on the stream that they are watching."""
    # `flowdistill run` shows only standard output. Plain Snakemake reserves standard output for graphs and tables.
    print(message, file=sys.stdout if STATUS_FOLDER in os.environ else sys.stderr, flush=True)


@contextmanager
def exit_on_user_error() -> Iterator[None]:
    """Turn a ``UserError`` into a plain error message, instead of the traceback that Snakemake would print."""
    try:
        yield
    except UserError as error:
        # Once jobs are running, Snakemake discards the message of a `SystemExit`.
        log_message(f"error: {error}")
        sys.exit(1)


class Invocation:
    """One start of Snakemake, from loading the configuration to cleaning up after the last job.

    A cluster job parses the Snakefile again. It gets the plan from the snapshot that ``start`` has taken, and Snakemake
    calls no handlers there.

    Args:
        snakefile: The path of the Snakefile.
        changes: Snakemake's ``config``, which holds the values of ``--configfile`` and ``--config``.
        set_shell_prefix: Snakemake's ``shell.prefix``.

    Attributes:
        project: The folder of config.yaml and the profiles.
        flags: Snakemake's options.
        plan: The validated configuration and its replicates.
        reruns: The decisions about which jobs have to run.
    """

    @exit_on_user_error()
    def __init__(self, snakefile: str, changes: Mapping[str, Any], set_shell_prefix: Callable[[str], None]) -> None:
        require_posix("The training workflow")
        log_to_stderr()
        self.flags = read_flags(sys.argv)
        self._changes = changes
        self._set_shell_prefix = set_shell_prefix
        self._registration = ExitStack()

        if "--target-jobs" in sys.argv and SNAPSHOT in os.environ:
            snapshot = Path(os.environ[SNAPSHOT])
            self.project = code_folder(snapshot)
            self.plan = load_snapshot_plan(snapshot)
        else:
            self.project = Path(snakefile).absolute().parent
            _check_folder_name("project", self.project)
            self.plan = load_plan(self.project, changes=changes, requested=self._requested_names())
            _check_folder_name("output", self.plan.layout.root)
        self.reruns = Reruns(self.plan, self.flags)
        self._preflight = Preflight(self.reruns, log_message)

        prepare_process(self.project / "profiles" / "slurm", self.plan.configuration.hardware.local_disk)
        library = self.project / PACKAGE.name
        self._use_library(library if library.is_dir() else PACKAGE)

    def load_full_plan(self) -> Plan:
        """Load the plan again with all built-in experiments, so that an error message can suggest any of them."""
        return load_plan(self.project, changes=self._changes)

    def request(self, paths: Sequence[Path]) -> list[str]:
        """Plan the jobs that bring these results up to date, say why they run, and return the tokens to wait for."""
        tokens = self.reruns.request(paths)
        publish_plan(self.reruns.planned_jobs())
        reasons = self.reruns.explain()
        if reasons:
            log_message(reasons)

        self._preflight.warn_about_missing_weights()
        self._preflight.warn_about_data()
        # Unless this is a dry run, `start` makes the first check. It is repeated here after each manifest.
        if self.flags.is_dry_run or self._preflight.has_run:
            self._preflight.check()
        return tokens

    @exit_on_user_error()
    def start(self) -> None:
        """Stop if a job is bound to fail. Otherwise, prepare everything that the first job needs."""
        supervise_jobs()
        self._preflight.check()
        self._register()
        self._freeze()

        minutes = self.plan.configuration.time_limit_minutes
        if minutes is not None:
            interrupt_after(minutes)
        self._preflight.fetch_weights()

    @exit_on_user_error()
    def finish(self) -> None:
        """Clean up after all jobs have succeeded, and report the results that are still out of date."""
        self._clean_up()
        outdated = self.reruns.outdated()
        self._preflight.warn_about_data()
        if outdated:
            log_message(
                f"{len(outdated)} results are not up to date yet, such as {outdated[0]}. Run the target again, without "
                "--omit-from or --until, to update them."
            )

    def fail(self, snakemake_logs: Iterable[str]) -> None:
        """Clean up after a job has failed or was interrupted, and tell the user how to continue."""
        if INTERRUPTED.is_set():
            for name, token in self.reruns.scheduled.items():
                mark_stopped(self.plan.layout, name, token.name)
        self._clean_up()
        log_message(
            "Some jobs did not finish. Completed work has been kept, so you can run the same command again to resume."
        )
        # The kernel's OOM killer leaves nothing in the job's log. After an interrupt, this process kills slow jobs.
        logs = (Path(name).read_text(encoding="utf-8", errors="replace") for name in snakemake_logs)
        if not INTERRUPTED.is_set() and any("died with <Signals.SIGKILL" in log for log in logs):
            log_message(
                "A job was killed (SIGKILL), probably because the machine has too little memory. Close other programs, "
                "or run one job at a time (--cores 1)."
            )

    def _requested_names(self) -> list[str] | None:
        """Return the arguments that determine which built-in experiments to load, or None to load all of them.

        Snakemake does not pass the requested targets to a Snakefile, so they are taken from the command line.
        """
        return ["demo", *self.flags.words] if self.flags.words and not self.flags.lists_rules else None

    def _use_library(self, package: Path) -> None:
        """Make jobs import this copy of the library. PYTHONSAFEPATH keeps the working folder from shadowing it."""
        # PYTHONPATH cannot hold a folder with a colon in its name, and site-packages would shadow a conda environment.
        is_importable = (package.parent / "rules" / "common.smk").is_file() and os.pathsep not in str(package)
        library = shlex.quote(str(package.parent if is_importable else linked_package(package)))
        # Snakemake formats the prefix like a shell command, so literal braces are doubled.
        self._set_shell_prefix("set -euo pipefail; export PYTHONPATH=" + library + "${{PYTHONPATH:+:$PYTHONPATH}}; ")

    def _register(self) -> None:
        """Mark this invocation as active. Raise ``UserError`` if it conflicts with one that already is."""
        layout = self.plan.layout
        try:
            self._registration.enter_context(registered(layout, workflow_record(self.reruns)))
        except OSError as error:
            problem = machine_fault(error) or f"cannot write to {layout.active_invocations()}: {error}"
            raise UserError(problem) from error

    def _freeze(self) -> None:
        """Snapshot the code and configuration, so that later edits do not affect this invocation's jobs."""
        try:
            snapshot = take_snapshot(self.plan, self.project, self.reruns.invocation_id)
        except OSError as error:
            problem = machine_fault(error) or f"cannot copy the code to {self.plan.layout.snapshots()}: {error}"
            raise UserError(problem) from error
        code = code_folder(snapshot)
        os.environ[SNAPSHOT] = str(snapshot)
        os.environ[_CODE] = str(code)
        self._use_library(code / PACKAGE.name)
        self._registration.enter_context(relayed_warnings(snapshot / "warnings", log_message))

    def _clean_up(self) -> None:
        self._registration.close()
        for token in self.reruns.scheduled.values():
            token.unlink(missing_ok=True)


def _check_folder_name(role: str, folder: Path) -> None:
    # Snakemake interprets braces as wildcards, and cannot handle line breaks or invalid UTF-8 in paths.
    if re.search("[{}\x00-\x1f\ud800-\udfff]", str(folder)):
        raise UserError(
            f"{role}: Snakemake cannot use the folder {str(folder)!r}. Choose a path without braces, control "
            "characters or bytes that are not UTF-8."
        )
