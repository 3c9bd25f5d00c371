"""Load, start and finish one invocation of the workflow. The Snakefile's handlers call this module."""

import atexit
import io
import os
import re
import shlex
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.code_choices import forget_kept_code
from pipeline_lib.artifacts.evaluations import remember_protocols
from pipeline_lib.artifacts.job_status import mark_stopped
from pipeline_lib.artifacts.progress import log_to_stderr
from pipeline_lib.config.distillations import PREFIX
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.config.relative_paths import RELATIVE_PATHS, with_absolute_paths
from pipeline_lib.orchestration.checks.cluster import check_requests, describe_requests
from pipeline_lib.orchestration.checks.preflight import Preflight
from pipeline_lib.orchestration.code_edits import CodeEdits, find_code_edits
from pipeline_lib.orchestration.distill_summary import describe_cost, describe_distillation, pending_distillations
from pipeline_lib.orchestration.distill_targets import remember_presets
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.rule_files import rule_names
from pipeline_lib.orchestration.runtime import result_options
from pipeline_lib.orchestration.runtime.flags import (
    PREVIEW_FILE,
    USER_COMMAND,
    command_with,
    config_files,
    read_flags,
    remember_config_options,
)
from pipeline_lib.orchestration.runtime.interrupts import INTERRUPTED, WATCHER, interrupt_after
from pipeline_lib.orchestration.runtime.invocations import registered, submissions_file, workflow_record
from pipeline_lib.orchestration.runtime.monitor import monitored, publish_plan
from pipeline_lib.orchestration.runtime.process import log_message, prepare_process, supervise_jobs
from pipeline_lib.orchestration.runtime.slurm import prepare_slurm
from pipeline_lib.orchestration.runtime.snapshot import code_folder, load_snapshot_plan, take_snapshot
from pipeline_lib.utils.caches import PACKAGE, SNAPSHOT, linked_package
from pipeline_lib.utils.errors import UserError, machine_fault
from pipeline_lib.utils.gpu import gpu_status
from pipeline_lib.utils.platforms import require_posix

_CODE = "FLOWDISTILL_CODE"
"""The environment variable from which the Snakefile of a cluster job learns where the snapshot's code is."""
_HAS_FAILED = threading.Event()


@contextmanager
def exit_on_user_error() -> Iterator[None]:
    """Turn a ``UserError`` into a plain error message, instead of the traceback that Snakemake would print."""
    try:
        yield
    except UserError as error:
        # Once jobs are running, Snakemake discards the message of a `SystemExit`.
        log_message(f"error: {error}")
        _HAS_FAILED.set()
        sys.exit(1)


class Invocation:
    """One start of Snakemake, from loading the configuration to cleaning up after the last job.

    A cluster job parses the Snakefile again. It gets the plan from the snapshot that ``start`` has taken, and Snakemake
    calls no handlers there. Nor does it call any after a dry run, after options such as ``--summary``, or if there is
    nothing to do. Whatever should be printed last is therefore printed when the process exits.

    Args:
        snakefile: The path of bootstrap.smk, which is next to the Snakefile.
        changes: Snakemake's ``config``, which holds the values of ``--configfile`` and ``--config``.
        set_shell_prefix: Snakemake's ``shell.prefix``.

    Attributes:
        project: The folder of config.yaml and the profiles.
        flags: Snakemake's options.
        plan: The validated configuration and its replicates.
        reruns: The decisions about which jobs have to run.
        scratch: A temporary folder for the outputs of helper rules.
    """

    @exit_on_user_error()
    def __init__(self, snakefile: str, changes: Mapping[str, Any], set_shell_prefix: Callable[[str], None]) -> None:
        require_posix("The training workflow")
        log_to_stderr()
        self.flags = read_flags(sys.argv)
        self._changes = changes
        self._announced: set[str] = set()
        self._set_shell_prefix = set_shell_prefix
        self._registration = ExitStack()
        self._scratch = tempfile.TemporaryDirectory()
        self.scratch = Path(self._scratch.name)
        self._outcome = ""
        self._num_requested = 0
        self._kept = CodeEdits()
        self._snakemake_output = io.StringIO()

        if "--target-jobs" in sys.argv and SNAPSHOT in os.environ:
            snapshot = Path(os.environ[SNAPSHOT])
            self.project = code_folder(snapshot)
            self.plan = load_snapshot_plan(snapshot)
        else:
            self.project = Path(snakefile).absolute().parent
            _check_folder_name("project", self.project)
            remember_config_options(self.flags.words)
            self._changes = _with_paths_of_files(changes, config_files(self.flags.words))
            self.plan = self._load_plan(self._requested_names())
            _check_folder_name("output", self.plan.layout.root)
            self.plan.keep_checkpoints()
        self.reruns = Reruns(self.plan, self.flags)
        self._preflight = Preflight(self.reruns, log_message)

        prepare_process(self.project / "profiles" / "slurm", self.plan.configuration.hardware.local_disk)
        library = self.project / PACKAGE.name
        self._use_library(library if library.is_dir() else PACKAGE)

        # Snakemake's own list of files may include those of the user's rules, so it is merged with the results.
        if self.flags.lists_files:
            self._registration.enter_context(redirect_stdout(self._snakemake_output))
        atexit.register(self._exit)

    @property
    def hides_finished_jobs(self) -> bool:
        """Whether the tokens of finished jobs are source files to Snakemake, instead of the outputs of their rules.

        Snakemake has no metadata for those tokens, and would say so at the end of a dry run. It needs their rules only
        to draw the DAG, to cut it, and to force a rule that the workflow does not know under that name.
        """
        flags = self.flags
        if flags.acts_on_results:
            return True
        rules = rule_names(self.project)
        has_unknown_rules = any(word not in rules and "/" not in word for word in flags.forced)
        return flags.action == "run" and flags.is_dry_run and not (flags.is_partial or has_unknown_rules)

    def load_full_plan(self) -> Plan:
        """Load the plan again with all built-in experiments, so that an error message can suggest any of them."""
        return self._load_plan(requested=None)

    def _load_plan(self, requested: Sequence[str] | None) -> Plan:
        on_gpu_cluster = not self.flags.is_local and self.flags.resources.has_gpus
        return load_plan(self.project, changes=self._changes, requested=requested, on_gpu_cluster=on_gpu_cluster)

    def request(self, paths: Sequence[Path]) -> list[str]:
        """Plan the jobs that bring these results up to date, and return the tokens to wait for.

        An option such as ``--touch`` is applied to the results here.
        """
        tokens = self.reruns.request(paths)
        if self.flags.action == "run":
            self._check_plan()
        self._apply_action()
        return tokens

    def request_downloads(self) -> list[str]:
        """Return the tokens that run every download."""
        tokens = self.reruns.request_downloads()
        self._apply_action()
        return tokens

    @exit_on_user_error()
    def start(self) -> None:
        """Stop if a job is bound to fail or to waste finished work. Otherwise, prepare for the first job."""
        if self.flags.action == "touch":
            return
        self._outcome = ""
        layout = self.plan.layout
        supervise_jobs(self.flags, submissions_file(layout, self.reruns.invocation_id))
        if self.flags.submits_jobs:
            check_requests(self.reruns)
        self._preflight.check()
        edits = find_code_edits(self.reruns)
        if self._needs_confirmation(edits):
            raise UserError(self._question(edits))

        self._register()
        self._freeze()
        self._record_choices(edits)
        self._preflight.record_lost_videos()

        minutes = self.plan.configuration.time_limit_minutes
        if minutes is not None:
            interrupt_after(minutes)
        self._announce_cost()
        self._preflight.fetch_weights()
        remember_presets(self.plan.configuration, self.plan.sources)

        if self.flags.is_local and self.plan.configuration.hardware.device != "cpu" and gpu_status().problem:
            # The preflight checks have announced the CPU, so no job should try the GPU again.
            os.environ["CUDA_VISIBLE_DEVICES"] = ""

    @exit_on_user_error()
    def finish(self) -> None:
        """Clean up after all jobs have succeeded, and report the results that are still out of date."""
        if self.flags.action == "touch":
            return
        self._clean_up()
        self._remember_protocols()
        outdated = self.reruns.outdated()
        self._preflight.warn_about_data()
        if outdated:
            log_message(
                f"{len(outdated)} results are not up to date yet, such as {outdated[0]}. Run the target again, without "
                "--omit-from or --until, to update them."
            )
        self._outcome = self._results()

    def fail(self, snakemake_logs: Iterable[str]) -> None:
        """Clean up after a job has failed or was interrupted, and tell the user how to continue."""
        _HAS_FAILED.set()
        if INTERRUPTED.is_set():
            for name, token in self.reruns.scheduled.items():
                mark_stopped(self.plan.layout, name, token.name)
        self._clean_up()
        log_message(
            "Some jobs did not finish. Completed work is kept, so the same command resumes once any error is fixed."
        )
        # The kernel's OOM killer leaves nothing in the job's log. After an interrupt, this process kills slow jobs.
        logs = (Path(name).read_text(encoding="utf-8", errors="replace") for name in snakemake_logs)
        if not INTERRUPTED.is_set() and any("died with <Signals.SIGKILL" in log for log in logs):
            log_message(
                "A job was killed (SIGKILL), probably because the machine has too little memory. Close other programs, "
                "or run one job at a time (--cores 1)."
            )

    def _exit(self) -> None:
        """Clean up whatever an error has left behind, and print the outcome after Snakemake's last message.

        The outcome has been formatted in advance, because libraries such as h5py have already shut down by now.
        """
        self._clean_up()
        self._scratch.cleanup()
        if _HAS_FAILED.is_set():
            return
        if PREVIEW_FILE in os.environ:
            log_message(self._outcome)
            return

        if self.flags.lists_files:
            lines = result_options.other_files(self.plan.layout, self._snakemake_output.getvalue(), self.scratch)
            text = "\n".join([*lines, *self._outcome.splitlines()])
        else:
            text = self._outcome and f"\n{self._outcome}"
        # The reader of a pipe, such as `head`, may have had enough.
        with suppress(BrokenPipeError):
            if text:
                print(text, flush=True)

    def _apply_action(self) -> None:
        """Do what the command line asks for with the results that are requested so far, and format the outcome."""
        reruns = self.reruns
        # Snakemake calls an input function several times.
        num_requested = len(reruns.requested) + len(reruns.downloads)
        if num_requested == self._num_requested:
            return
        self._num_requested = num_requested

        match self.flags.action:
            case "run" if self.flags.is_dry_run:
                self._outcome = self._dry_run_summary()
            case "run" if reruns.planned_jobs():
                # `finish` formats the results.
                self._outcome = ""
            case "run":
                self._remember_protocols()
                self._outcome = self._results()
            case "touch":
                edits = find_code_edits(reruns, include_confirmed=True)
                if not self.flags.is_dry_run:
                    edits.record(reruns, "keep")
                self._kept |= edits
                self._outcome = result_options.touch_summary(reruns, self._kept)
            case "summary" | "detailed-summary":
                self._outcome = "\n".join(map("\t".join, result_options.summary_rows(reruns)))
            case "list-changes":
                self._outcome = "\n".join(map(str, result_options.changed_results(reruns)))
            case "report":
                result_options.check_up_to_date(reruns)
            case "delete-all" | "delete-temp":
                result_options.delete_results(reruns, log_message)

    def _dry_run_summary(self) -> str:
        """Format what would run and why, and what finished work that would cost."""
        warnings = self.reruns.training_warnings(self.reruns.selected())
        describe = result_options.preview if PREVIEW_FILE in os.environ else result_options.dry_run_table
        requests = describe_requests(self.reruns) if self.flags.submits_jobs else ""
        paragraphs = [describe(self.reruns), requests, "\n".join(warnings)]
        edits = find_code_edits(self.reruns)
        if self._needs_confirmation(edits):
            paragraphs.append(f"warning: {self._question(edits)}")
        return "\n\n".join(filter(None, paragraphs))

    def _check_plan(self) -> None:
        """Say why the planned jobs run, warn about their problems, and introduce each ``distill_NAME``."""
        self._publish_plan()
        # A dry run ends with the reasons instead.
        reasons = "" if self.flags.is_dry_run else self.reruns.explain()
        if reasons:
            log_message(reasons)

        self._preflight.warn_about_missing_weights()
        self._preflight.warn_about_data()
        # Unless this is a dry run, `start` makes the first check. It is repeated here after each manifest.
        if self.flags.is_dry_run or self._preflight.has_run:
            self._preflight.check()

        for dataset in pending_distillations(self.reruns):
            if dataset not in self._announced and PREVIEW_FILE not in os.environ:
                self._announced.add(dataset)
                log_message(describe_distillation(self.reruns, dataset))

    def _announce_cost(self) -> None:
        """Print the time and disk space of a large target. ``distill_NAME`` prints them once it has its manifest."""
        reports = [self.plan.layout.report(PREFIX + dataset) for dataset in self.plan.configuration.distillations]
        has_own_summary = any(self.reruns.jobs.name(report) in self.reruns.requested for report in reports)
        if self._preflight.has_large_trainings() and not has_own_summary:
            log_message(describe_cost(self.reruns))

    def _publish_plan(self) -> None:
        planned = self.reruns.planned_jobs()
        publish_plan({name: planned[name] for name in self.reruns.in_order(planned)})

    def _remember_protocols(self) -> None:
        """Record the first protocol of each experiment whose evaluation was requested, unless the root is read-only."""
        experiments = self.plan.configuration.experiments
        protocols = {}
        for artifact in self.reruns.closure(self.reruns.requested):
            match artifact.split("/"):
                case ["evaluations", name, _, protocol, _] if experiments[name].protocols[:1] == [protocol]:
                    protocols[name] = protocol
        if os.access(self.plan.layout.root, os.W_OK):
            remember_protocols(self.plan.layout, protocols)

    def _results(self) -> str:
        """Format the results of the requested targets that are up to date."""
        reports = [name for name in self.reruns.requested if name.startswith("report/")]
        # `flowdistill run` prints the results itself, and a caller of Snakemake's Python API does not expect them.
        if not reports or WATCHER in os.environ or not self.flags.words:
            return ""
        from pipeline_lib.report.terminal import final_summary

        paragraphs = []
        for name in reports:
            if self.reruns.pending([name]):
                continue
            try:
                paragraphs.append(final_summary(self.plan.report(Path(name).stem), self.plan.layout))
            except UserError as error:
                paragraphs.append(f"warning: The results of {self.plan.layout.root / name} cannot be shown. {error}")
        return "\n\n".join(paragraphs)

    def _needs_confirmation(self, edits: CodeEdits) -> bool:
        return edits.is_expensive and self.plan.configuration.after_code_edit == "ask"

    def _question(self, edits: CodeEdits) -> str:
        """Describe an expensive code edit, and offer the two commands that decide about it."""
        # Through Snakemake's Python API, there is no command line to repeat.
        command = ["snakemake", *self.flags.words]
        if USER_COMMAND in os.environ:
            command = shlex.split(os.environ[USER_COMMAND])
        return (
            f"{edits.describe()}\n"
            "No job will start until you choose. If the edit can change these results, recompute them:\n"
            f"  {command_with(command, '--config', 'after_code_edit=recompute')}\n"
            "If it cannot, keep them:\n"
            f"  {command_with(command, '--touch')}"
        )

    def _record_choices(self, edits: CodeEdits) -> None:
        """Remember that the user wants these results recomputed, so that resuming this run needs no second answer."""
        if edits.is_expensive:
            edits.record(self.reruns, "recompute")
        for name in filter(self.reruns.is_forced, self.reruns.planned_jobs()):
            forget_kept_code(self.plan.layout, name)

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
        prepare_slurm(library=code / PACKAGE.name)

        # `flowdistill run` monitors the jobs itself.
        if WATCHER not in os.environ:
            self._registration.enter_context(monitored(snapshot / "status", log_message, not self.flags.is_quiet))
            self._publish_plan()

    def _clean_up(self) -> None:
        self._registration.close()
        for token in self.reruns.scheduled.values():
            token.unlink(missing_ok=True)


def _with_paths_of_files(changes: Mapping[str, Any], files: Sequence[Path]) -> Mapping[str, Any]:
    """Resolve the paths that start at their configuration file, which Snakemake has merged with all others."""
    if RELATIVE_PATHS not in changes:
        return changes
    if not any(RELATIVE_PATHS in read_yaml(file) for file in files):
        raise UserError(f"`{RELATIVE_PATHS}` works only in a file that the command line names with --configfile.")
    return with_absolute_paths(changes, files)


def _check_folder_name(role: str, folder: Path) -> None:
    # Snakemake interprets braces as wildcards, and cannot handle line breaks or invalid UTF-8 in paths.
    if re.search("[{}\x00-\x1f\ud800-\udfff]", str(folder)):
        raise UserError(
            f"{role}: Snakemake cannot use the folder {str(folder)!r}. Choose a path without braces, control "
            "characters or bytes that are not UTF-8."
        )
