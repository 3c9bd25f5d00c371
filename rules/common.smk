"""Load and validate the configuration, and define the helpers that all rules use.

Rules are connected by token files instead of by their results (see `pipeline_lib/artifacts/ledger.py`). If a result is
up to date, `pipeline_lib/orchestration/reruns.py` requests a token that already exists. Otherwise it requests a new one,
which makes Snakemake run the job. Tokens are marked `ancient`, so modification times never trigger a rerun.
"""

import inspect
import os
import re
import shlex
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from itertools import chain
from pathlib import Path

from snakemake.exceptions import WorkflowError

from pipeline_lib.artifacts.progress import STATUS_FOLDER, log_to_stderr, publish_plan
from pipeline_lib.utils.caches import PACKAGE, SNAPSHOT, linked_package

# Snakemake puts the Snakefile's folder first on `sys.path`, so each clone imports its own copy of the library.
from pipeline_lib.utils.cpu import cores, visible_cores
from pipeline_lib.utils.gpu import CORES_PER_GPU, visible_gpus, outdated_driver
from pipeline_lib.config.experiments import PUBLISHERS
from pipeline_lib.config.data import MissingDataError, check_data
from pipeline_lib.orchestration.check_config import RULES
from pipeline_lib.utils.errors import UserError, machine_fault, nearest
from pipeline_lib.orchestration.invocations import registered, workflow_record
from pipeline_lib.orchestration.interrupts import end_jobs_on_interrupt, interrupt_after, interrupt_with_watcher
from pipeline_lib.orchestration.flags import read_flags
from pipeline_lib.orchestration.jobs import STAGE_RULES, UnknownArtifactError
from pipeline_lib.orchestration.pretrained import check_fetchable, fetch_named_weights
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.preflight import Preflight
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.slurm import prepare_slurm
from pipeline_lib.orchestration.snapshot import code_folder, load_snapshot_plan, take_snapshot

log_to_stderr()
PROJECT = Path(inspect.getfile(lambda: None)).absolute().parent.parent

# Jobs run with the same Python interpreter as Snakemake, unless a conda environment puts its own first on PATH.
SEARCH_PATH = [str(Path(sys.executable).parent), str(PROJECT.joinpath("profiles", "slurm")), *os.get_exec_path()]
os.environ.update(PATH=os.pathsep.join(SEARCH_PATH))


def use_library(package):
    """Make jobs import this copy of the library. PYTHONSAFEPATH keeps the working folder from shadowing it."""
    # PYTHONPATH cannot hold a folder with a colon in its name, and site-packages would shadow a conda environment.
    is_importable = (package.parent / "rules" / "common.smk").is_file() and os.pathsep not in str(package)
    library = shlex.quote(str(package.parent if is_importable else linked_package(package)))
    shell.prefix("set -euo pipefail; export PYTHONPATH={library}${{PYTHONPATH:+:$PYTHONPATH}}; ")


LIBRARY = PROJECT / PACKAGE.name
use_library(LIBRARY if LIBRARY.is_dir() else PACKAGE)


def log_message(message):
    # `flowdistill run` shows only standard output. Plain Snakemake reserves standard output for graphs and tables.
    print(message, file=sys.stdout if STATUS_FOLDER in os.environ else sys.stderr, flush=True)


@contextmanager
def combine_errors():
    """Turn a `UserError` into a plain error message, instead of the traceback that Snakemake would print."""
    try:
        yield
    except UserError as error:
        # Once jobs are running, Snakemake discards the message of a `SystemExit`.
        log_message(f"error: {error}")
        sys.exit(1)


def check_folder_name(role, folder):
    # Snakemake interprets braces as wildcards, and cannot handle line breaks or invalid UTF-8 in paths.
    if re.search("[{}\x00-\x1f\ud800-\udfff]", str(folder)):
        raise UserError(
            f"{role}: Snakemake cannot use the folder {str(folder)!r}. Choose a path without braces, control characters "
            "or bytes that are not UTF-8."
        )


def requested_names():
    """Return the arguments that determine which built-in experiments to load, or None to load all of them.

    Snakemake does not pass the requested targets to a Snakefile, so they are taken from the command line.
    """
    return ["demo", *FLAGS.words] if FLAGS.words and not FLAGS.lists_rules else None


with combine_errors():
    FLAGS = read_flags(sys.argv)
    check_folder_name("project", PROJECT)
    if NODE_SNAPSHOT:
        PLAN = load_snapshot_plan(Path(NODE_SNAPSHOT))
    else:
        PLAN = load_plan(PROJECT, changes=config, requested=requested_names())
    check_folder_name("output", PLAN.layout.root)
CONFIG = PLAN.configuration
LAYOUT = PLAN.layout
RERUNS = Reruns(PLAN, FLAGS)
PREFLIGHT = Preflight(RERUNS, log_message)
SCRATCH = tempfile.TemporaryDirectory()
REGISTRATION = ExitStack()
prepare_slurm(CONFIG.hardware.local_disk)


def one_of(names):
    """Build a wildcard constraint that matches exactly these names."""
    return "|".join(re.escape(name) for name in names) or "(?!)"


def none_of(names):
    """Build a wildcard constraint that excludes these names. This compiles faster than listing all allowed names."""
    return rf"(?!(?:{one_of(names)})/)\w+"


def motions_of(rule_name):
    return one_of(name for name in CONFIG.motions if RERUNS.jobs.motion_rules[name] == rule_name)


def proposals_of(rule_name):
    return one_of(name for name in CONFIG.proposals if RERUNS.jobs.proposals_rule(name) == rule_name)


wildcard_constraints:
    dataset=one_of(CONFIG.datasets),
    frame_format=one_of(CONFIG.frame_formats),
    motion=one_of(CONFIG.motions),
    protocol=one_of(CONFIG.protocols),
    shard=r"\d+",
    split=r"\d+",
    seed=r"\d+",
    token=r"(run|force|done)-[^/]+",


# Jobs


class Artifact:
    """Provide a rule's inputs, token, log and arguments, given the wildcard patterns of its result and log folder."""

    def __init__(self, path, *logs):
        self.pattern = LAYOUT.key(path)
        self.token = touch(str(LAYOUT.token(self.pattern, "{token}")))
        self.log = str(LAYOUT.log(*logs, "{token}"))
        self.inputs = [self.manifests, ancient(self.tokens)]

    def name(self, wildcards):
        return self.pattern.format(**wildcards)

    def has_inputs(self, wildcards):
        # On a compute node, the job needs no inputs, because the main Snakemake process has already produced them.
        return wildcards.token.startswith("done-") or RERUNS.invocation_id in wildcards.token

    @combine_errors()
    def manifests(self, wildcards):
        return wait_for_manifests([self.name(wildcards)]) if self.has_inputs(wildcards) else []

    @combine_errors()
    def tokens(self, wildcards):
        return RERUNS.inputs(self.name(wildcards), wildcards.token) if self.has_inputs(wildcards) else []

    @combine_errors()
    def arguments(self, wildcards, threads):
        num_threads = max(1, threads // CORES_PER_THREAD)
        return RERUNS.arguments(self.name(wildcards), wildcards.token, num_threads, self.log.format(**wildcards))


def wait_for_manifests(names):
    """Postpone planning these artifacts until their manifests are built, which reveals the shards that have changed."""
    if FLAGS.is_partial:
        return []
    for manifest in dict.fromkeys(manifest for name in names for manifest in RERUNS.manifests(name)):
        if RERUNS.decide(manifest).action == "run":
            checkpoints.manifest.get(dataset=Path(manifest).parent.name, token=Path(RERUNS.token(manifest)).name)
            RERUNS.manifest_built(manifest)
    return []


def request(paths):
    """Build the input functions that bring the files returned by `paths(wildcards)` up to date."""

    @combine_errors()
    def manifests(wildcards):
        return wait_for_manifests([RERUNS.jobs.name(path) for path in paths(wildcards)])

    @combine_errors()
    def tokens(wildcards):
        tokens = RERUNS.request(paths(wildcards))
        publish_plan(RERUNS.planned_jobs())
        reasons = RERUNS.explain()
        if reasons:
            log_message(reasons)
        check_fetchable(replicates_to_train(), is_dry=True)
        # A real invocation is checked in `onstart`, and again here after each manifest.
        if FLAGS.is_dry_run or PREFLIGHT.has_run:
            PREFLIGHT.check()
        return tokens

    return [manifests, ancient(tokens)]


def check_target_data(name):
    try:
        check_data(f"The target {name}", PLAN.datasets_behind(name), CONFIG.datasets)
    except MissingDataError as error:
        if not set(PLAN.experiments_of(name)) & set(PLAN.names_of_stage("distill")):
            raise
        raise UserError(f"{error}\nThe target demo_d3d runs the same D3D chain on synthetic videos, and needs no data.")


def artifacts_of_rules(name, paths, rule_names):
    """Return the files that the given rules produce while building `paths`, the results of the target `name`."""
    artifacts = RERUNS.of_rules(paths, rule_names)
    if not artifacts:
        used = dict.fromkeys(map(RERUNS.rule, RERUNS.closure(map(RERUNS.jobs.name, paths))))
        raise UserError(f"{name} has no job of {' or '.join(rule_names)}. Its rules are {', '.join(reversed(used))}.")
    return [LAYOUT.root / artifact for artifact in artifacts]


def target(name, paths=lambda name: [LAYOUT.report(name)]):
    """Build the inputs of the rule for a target."""

    def checked_paths(wildcards):
        check_target_data(name)
        if FLAGS.until and FLAGS.until <= set(chain(*STAGE_RULES.values())):
            return artifacts_of_rules(name, paths(name), sorted(FLAGS.until))
        return paths(name)

    return request(checked_paths)


def stage_of_target(name, stage):
    """Build the inputs of the rule for one stage of a target, such as `distill_k400/frames`."""

    def checked_paths(wildcards):
        if stage not in STAGE_RULES:
            raise UserError(f"{name}/{stage}: there is no such stage. Choose from {', '.join(STAGE_RULES)}.")
        check_target_data(name)
        return artifacts_of_rules(name, [LAYOUT.report(name)], STAGE_RULES[stage])

    return request(checked_paths)


def requested_file(wildcards):
    # Snakemake copies an `update` output to .snakemake/backups/PATH. With `..`, that could overwrite a real file.
    if ".." in LAYOUT.root.parts:
        raise UserError(f"output: {LAYOUT.root} must be an absolute path if you request a file by its path.")
    return [LAYOUT.root / wildcards.file]


def not_loaded(name):
    return UserError(f"{name} needs a built-in experiment. Name it on the command line, or in `select`, to load it.")


@combine_errors()
def file_inputs(wildcards):
    paths = requested_file(wildcards)
    name = RERUNS.jobs.name(paths[0])
    try:
        pending = RERUNS.pending([name])
    except UnknownArtifactError:
        # With all experiments loaded, the error can suggest any of them.
        Reruns(load_plan(PROJECT, changes=config)).pending([name])
        raise not_loaded(name) from None
    if not pending:
        # These tokens are deliberately not `ancient`. A restored file keeps its old modification time but gets a new
        # token, so Snakemake runs the rule `file` to update that time, followed by the user's rules that read the file.
        return RERUNS.request(paths)
    # Snakemake remakes an existing output only if an input is newer, and never while a checkpoint is pending.
    return [SCRATCH.name, Path(SCRATCH.name, wildcards.file)]


def target_names(plan):
    return list(plan.configuration.tables | plan.targets | plan.configuration.experiments)


@combine_errors()
def unknown_target(wildcards):
    names = target_names(load_plan(PROJECT, changes=config))
    if wildcards.name in names:
        raise not_loaded(wildcards.name)
    if wildcards.name in FLAGS.forced:
        raise UserError(f"There is no rule or target `{wildcards.name}`. {nearest(wildcards.name, [*RULES, *names])}")
    raise UserError(f"There is no target `{wildcards.name}`. {nearest(wildcards.name, names)}")


def replicates_to_train():
    names = [name for name in RERUNS.closure(RERUNS.requested) if name.startswith("experiments/")]
    names = [Path(name).parts for name in names if RERUNS.decide(name).action == "run"]
    return [PLAN.replicate(experiment, *folder.split("-")) for _, experiment, folder, _ in names]


@combine_errors()
def fetch_pretrained_weights():
    """Download pretrained weights before the first job, because compute nodes are often offline."""
    check_fetchable(replicates_to_train(), is_dry=False)
    fetch_named_weights(CONFIG, RERUNS.scheduled)


@combine_errors()
def check_and_register_invocation():
    """Stop if a job is bound to fail or conflicts with an active invocation. Otherwise, mark this invocation as active."""
    PREFLIGHT.check()
    try:
        REGISTRATION.enter_context(registered(LAYOUT, workflow_record(RERUNS)))
    except OSError as error:
        raise UserError(machine_fault(error) or f"cannot write to {LAYOUT.active_invocations()}: {error}") from error


@combine_errors()
def freeze_invocation():
    """Snapshot the code and configuration, so that later edits do not affect this invocation's jobs."""
    try:
        snapshot = take_snapshot(PLAN, PROJECT, RERUNS.invocation_id)
    except OSError as error:
        raise UserError(machine_fault(error) or f"cannot copy the code to {LAYOUT.snapshots()}: {error}") from error
    os.environ[SNAPSHOT] = str(snapshot)
    use_library(code_folder(snapshot) / PACKAGE.name)


def end_invocation():
    REGISTRATION.close()
    for token in RERUNS.scheduled.values():
        token.unlink(missing_ok=True)


@combine_errors()
def report_outdated():
    outdated = RERUNS.outdated()
    PREFLIGHT.report_unmatched_videos()
    if outdated:
        log_message(
            f"{len(outdated)} results are not up to date yet, such as {outdated[0]}. Run the target again, without "
            "--omit-from or --until, to update them."
        )


# The remaining helpers share this machine's cores and GPUs among jobs. On a cluster, the profile sets these resources.


try:
    PROVIDED_CORES = workflow.cores
except WorkflowError:
    PROVIDED_CORES = 1

# In a container with a CPU quota, `--cores all` counts the host's cores, and that many jobs would not fit into memory.
CORES_PER_THREAD = PROVIDED_CORES // cores() if PROVIDED_CORES == visible_cores() >= cores() else 1
NUM_GPUS = 0 if CONFIG.hardware.device == "cpu" else len(visible_gpus())
if NUM_GPUS and outdated_driver():
    # Small targets fall back to the CPU. The preflight checks stop large ones.
    NUM_GPUS = 0


# The default profile cannot know how many GPUs there are, so jobs reserve GPUs in thousandths of the machine's total.
resource_scopes:
    gpu_permille="local",


def gpu_permille(num_gpus):
    return 1000 * num_gpus // NUM_GPUS if NUM_GPUS else 0


@combine_errors()
def training_gpus(wildcards):
    replicate = PLAN.replicate(wildcards.experiment, wildcards.split, wildcards.seed)
    return CONFIG.hardware.gpus_per_training or replicate.useful_gpus(NUM_GPUS)


@combine_errors()
def launcher(num_gpus):
    """Return the command that starts a job. If the machine has GPUs, the command first reserves `num_gpus` of them."""
    if not NUM_GPUS:
        return "python"
    if num_gpus > NUM_GPUS:
        raise UserError(f"hardware.gpus_per_training: {num_gpus}, but only {NUM_GPUS} GPUs are available. Reduce it.")
    hold = f"env PIPELINE_CORES={gpu_threads(num_gpus) // CORES_PER_THREAD} python -m pipeline_lib.utils.gpu"
    count = num_gpus if CONFIG.hardware.gpus_per_training else f"1-{num_gpus}"
    return f"{hold} 1 python" if num_gpus == 1 else f"{hold} {count} torchrun --standalone"


def gpu_threads(num_gpus, otherwise=CORES_PER_THREAD):
    """Return the cores that a job with GPUs reserves for decoding."""
    most = CORES_PER_GPU * num_gpus * CORES_PER_THREAD
    return max(CORES_PER_THREAD, min(PROVIDED_CORES * num_gpus // NUM_GPUS, most)) if NUM_GPUS else otherwise


def cpu_threads(num_jobs, least=1):
    """Return the cores that each of `num_jobs` CPU jobs reserves.

    A job can start only when all of its cores are free, so no job reserves more than half of the machine. On a machine
    with GPUs, CPU jobs reserve as many cores as GPU jobs do, so that neither kind of job can starve the other.
    """
    if NUM_GPUS:
        return PROVIDED_CORES // max(1, PROVIDED_CORES // gpu_threads(CONFIG.hardware.gpus_per_training or 1))
    return max(least * CORES_PER_THREAD, PROVIDED_CORES // max(2, num_jobs))


def shard_threads(wildcards):
    return cpu_threads(CONFIG.datasets[wildcards.dataset].shards)
