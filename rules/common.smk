"""The configuration, checked, and the input functions of the rules."""

import json
import os
import re
import shlex
import sys
from contextlib import contextmanager
from difflib import get_close_matches
from pathlib import Path

from snakemake.utils import available_cpu_count

# Not `workflow.basedir`, which is another workflow's folder where this one is its module.
PROJECT = str(Path(workflow.current_basedir).parent)

# Use the library beside this Snakefile and the interpreter that runs Snakemake, here and in every job. Jobs call `python`,
# so that a job in a conda environment uses that environment's interpreter. The cluster's launcher is found from any folder.
if sys.path[0] != PROJECT:
    sys.path.insert(0, PROJECT)
for _name, _entries in (
    ("PATH", [str(Path(sys.executable).parent), str(Path(PROJECT) / "profiles" / "slurm")]),
    ("PYTHONPATH", [PROJECT]),
):
    _others = [other for other in os.environ.get(_name, "").split(os.pathsep) if other not in ("", *_entries)]
    os.environ[_name] = os.pathsep.join([*_entries, *_others])
# Snakemake takes PYTHONPATH from jobs in conda environments, which would find the library only beside this Snakefile.
# `shell.prefix` would replace what a user has set there.
shell._process_prefix = (
    f"{shell._process_prefix or 'set -euo pipefail; '}"
    f"export PYTHONPATH={shlex.quote(PROJECT)}${{PYTHONPATH:+:$PYTHONPATH}}; "
)

from pipeline_lib.artifacts.fingerprint import code_fingerprint
from pipeline_lib.cards import CORES_PER_CARD, cards, cores, outdated_driver
from pipeline_lib.configuration.presence import check_data
from pipeline_lib.detection.code import file_digests
from pipeline_lib.errors import UserError
from pipeline_lib.planning import code
from pipeline_lib.planning.current import add_flags, described, keep_what_agrees, reconcile
from pipeline_lib.planning.left_behind import is_locked, left_behind
from pipeline_lib.planning.interrupts import end_jobs_on_interrupt, interrupt_after
from pipeline_lib.planning.kept_weights import keep_weights_in_place, train_anew
from pipeline_lib.planning.plan import load_plan
from pipeline_lib.planning.run import sources_first


@contextmanager
def one_message():
    """End Snakemake with one message about a user's problem, because it would print an exception with a traceback."""
    try:
        yield
    except UserError as error:
        sys.exit(f"error: {error}")


with one_message():
    if workflow.modifier.path_modifier.prefix or workflow.modifier.path_modifier.modifies_prefixes:
        raise UserError("The module has a `prefix` or `replace_prefix`. Set `output` in its `config` instead.")
    # What a module's `config:` gives it.
    if workflow.modifier.skip_configfile:
        PLAN = load_plan(PROJECT, changes=config)
    else:
        PLAN = load_plan(PROJECT, workflow.overwrite_configfiles, workflow.config_settings.config)
    if {"{", "}"} & set(str(PLAN.layout.root)):
        raise UserError(
            f"output: Snakemake takes the braces in {PLAN.layout.root} for a wildcard. Name another folder."
        )
CONFIGURATION = PLAN.configuration
LAYOUT = PLAN.layout

# Jobs of a cluster read this file too: there it is their own Snakemake that would copy weights.
keep_weights_in_place()

# Only the process that plans sets times.
if workflow.is_main_process:
    end_jobs_on_interrupt()
    with one_message():
        if is_locked(Path.cwd()):
            add_flags(PLAN)
            _stale = (
                "Snakemake's lock is in this folder, so what exists is not compared with the configuration: this plan may "
                "lack jobs. Plan again when the lock is gone."
            )
        else:
            _stale = described(reconcile(PLAN), LAYOUT)
    for _said in (left_behind(Path.cwd()), _stale):
        if _said:
            print(_said, file=sys.stderr)


# A function, since a plain path in front of an output's looks to snakemake --lint like a prefix that is written twice.
def output_root(wildcards):
    return str(LAYOUT.root)


def one_of(names):
    """A wildcard constraint: exactly these names; nothing if there are none."""
    return "|".join(re.escape(name) for name in names) or "(?!)"


def none_of(names):
    """A wildcard constraint: any folder's name but these. Snakemake compiles it for each file of a rule, which takes long
    for a list of hundreds."""
    return rf"(?!(?:{one_of(names)})/)\w+"


wildcard_constraints:
    dataset=one_of(CONFIGURATION.datasets),
    frame_format=one_of(CONFIGURATION.frame_formats),
    motion=one_of(CONFIGURATION.motions),
    protocol=one_of(CONFIGURATION.protocols),
    shard=r"\d+",
    split=r"\d+",
    seed=r"\d+",


# The cores and the GPUs of this machine


# `--cores all` counts those of the machine also in a container that has the time of a few: its memory would not hold the jobs.
if workflow.is_main_process and workflow.resource_settings.cores == available_cpu_count() > cores():
    workflow.resource_settings.cores = cores()
    workflow.register_resource("_cores", cores())


# Whether jobs start on this machine, by this process. On a cluster its scheduler shares out cores and cards, and a profile says how
# many a job has.
_executor = workflow.executor_plugin
IS_HERE = workflow.is_main_process and (_executor is None or not _executor.common_settings.non_local_exec)


# Jobs that start here get a card each, and no more jobs run than there are cards.
def _cards_here():
    found = len(cards()) if IS_HERE and CONFIGURATION.hardware.device != "cpu" else 0
    told = outdated_driver() if found else None
    if told is None:
        return found
    print(f"warning: {told}. Until then the CPU computes.", file=sys.stderr)
    return 0


CARDS = _cards_here()
if CARDS:
    workflow.register_resource("local_gpus", CARDS)
with one_message():
    if 0 < CARDS < CONFIGURATION.hardware.gpus_per_training:
        raise UserError(
            f"hardware.gpus_per_training: {CONFIGURATION.hardware.gpus_per_training}, but {CARDS} GPUs can be used here"
        )


def launcher(num_gpus):
    """What starts a job: `python`, or what first holds as many GPUs of this machine and then starts it."""
    if not CARDS or not num_gpus:
        return "python"
    torchrun = f"torchrun --standalone --nproc-per-node={num_gpus}"
    hold = f"env PIPELINE_CORES={gpu_threads(num_gpus, 1)} python -m pipeline_lib.cards {num_gpus}"
    return f"{hold} {'python' if num_gpus == 1 else torchrun}"


def _provided_cores():
    # `snakemake --unlock` runs no job and is given no cores.
    return workflow.resource_settings.cores or 1


def gpu_threads(num_gpus, otherwise):
    """The cores that a job with so many of the cards reserves: for decoding, beside the others' jobs."""
    if not CARDS or not num_gpus:
        return otherwise
    return max(1, min(_provided_cores() * num_gpus // CARDS, CORES_PER_CARD * num_gpus))


def cpu_threads(num_jobs, least=1):
    """The cores that a job without a card reserves here, if there are so many jobs of its kind; ``least`` on a cluster.

    A job begins when all its cores are free at once. So few jobs share the cores, but none takes more than half of them, or it
    would wait for the end of every training. Beside cards each takes as many as a job with one: many jobs of one core each
    would never let such a job begin, and larger ones would wait for it.
    """
    if not IS_HERE:
        return least
    provided = _provided_cores()
    if CARDS:
        return provided // (provided // gpu_threads(CONFIGURATION.hardware.gpus_per_training, 1))
    return max(least, provided // max(2, num_jobs))


def shard_threads(wildcards):
    return cpu_threads(CONFIGURATION.datasets[wildcards.dataset].shards)


# Which run, which shard


@one_message()
def run(wildcards):
    return PLAN.run(wildcards.experiment, wildcards.split, wildcards.seed)


def _time_of_manifest(dataset):
    path = LAYOUT.summary(dataset)
    return path.stat().st_mtime_ns if path.is_file() else None


_times_of_manifests = {name: _time_of_manifest(name) for name in CONFIGURATION.datasets}


# Snakemake asks again when a manifest is made, and then looks at the times of what lies behind it.
def finished_manifest(dataset):
    """The files of a manifest, after it is made. What exists and agrees with a manifest of this run is not made again."""
    output = checkpoints.manifest.get(dataset=dataset).output
    time = _time_of_manifest(dataset)
    if workflow.is_main_process and time != _times_of_manifests[dataset]:
        _times_of_manifests[dataset] = time
        keep_what_agrees(PLAN)
    return output


@one_message()
def annotation_files(wildcards):
    check_data(f"The manifest of {wildcards.dataset}", [wildcards.dataset], CONFIGURATION.datasets)
    return PLAN.annotation_files(wildcards.dataset)


# What has no other input is made again when this file is newer (pipeline_lib/planning/current.py).
def flag(what):
    return lambda wildcards: LAYOUT.flag(what, wildcards.dataset)


@one_message()
def shard_list(wildcards):
    finished_manifest(wildcards.dataset)
    return PLAN.shard_list(wildcards.dataset, wildcards.shard)


# The manifest is asked for first: otherwise Snakemake would count a shard as new.
def frames_shard(wildcards):
    finished_manifest(wildcards.dataset)
    return LAYOUT.frames(wildcards.dataset, wildcards.frame_format, wildcards.shard)


# The motion that this run asks for, in the environment: a job on a cluster plans anew, and only for itself.
ASKED_MOTION = "PIPELINE_ASKED_MOTION"


def asked_motion():
    return set(os.environ.get(ASKED_MOTION, "").split())


# Kinds with the same flow are made in one pass (pipeline_lib/flow/motion_stage.py).
def same_flow(wildcards):
    place = f"{wildcards.dataset}/{wildcards.frame_format}/"
    others = sorted(one.removeprefix(place) for one in asked_motion() if one.startswith(place))
    return PLAN.with_same_flow(wildcards.dataset, wildcards.frame_format, wildcards.motion, others)


# The list says where flow lies that is read from files, or which videos get any; other flow needs the frames alone, and
# perhaps weights. These are no input, because motion that exists does not need them.
@one_message()
def videos_with_motion(wildcards):
    if workflow.is_main_process:
        asked = f"{wildcards.dataset}/{wildcards.frame_format}/{wildcards.motion}"
        os.environ[ASKED_MOTION] = " ".join(sorted(asked_motion() | {asked}))
    weights = CONFIGURATION.motions[wildcards.motion].parsed_parameters.weights_file
    if weights is not None and not weights.is_file() and not LAYOUT.motion(**wildcards).is_file():
        raise UserError(f"motions.{wildcards.motion}: the weights {weights} do not exist")
    return [shard_list(wildcards)] if CONFIGURATION.motions[wildcards.motion].reads_lists else []


def dataset_summary(wildcards):
    return finished_manifest(wildcards.dataset).summary


@one_message()
def proposal_file(wildcards):
    settings = CONFIGURATION.proposals[wildcards.proposals]
    return [settings.path] if file_digests(settings) else []


# The summary holds the manifest's digest and so decides what runs again; the table may be rewritten with the same content.
def manifest_summary(wildcards):
    # Also those behind what it starts from: Snakemake looks anew only at jobs that wait for a manifest, and makes others.
    summaries = [finished_manifest(one.dataset).summary for one in sources_first([run(wildcards)])]
    return summaries[-1]


@one_message()
def source_weights(wildcards):
    run(wildcards).check_trial()
    return run(wildcards).source_weights


def manifest_table(wildcards):
    return LAYOUT.manifest(run(wildcards).dataset)


@one_message()
def report_summaries(wildcards):
    datasets = PLAN.datasets_behind(wildcards.target)
    return [finished_manifest(dataset).summary for dataset in datasets]


def report_tables(wildcards):
    return [LAYOUT.manifest(dataset) for dataset in PLAN.datasets_behind(wildcards.target)]


# What a target asks for: its report and everything that the report needs, if the data exist


def check_target(name, wanted):
    check_data(wanted, PLAN.datasets_behind(name), CONFIGURATION.datasets)
    # Without an executor Snakemake only draws or lists the jobs.
    PLAN.check_fetchable(name, is_dry=workflow.executor_plugin is None or workflow.dryrun)


def target(name):
    @one_message()
    def report(wildcards):
        check_target(name, f"The target {name}")
        return [LAYOUT.report(name), *PLAN.intermediates(name)]

    return report


@one_message()
def selected_results(wildcards):
    check_target(PLAN.selected, "The target evaluate")
    return [*PLAN.results(PLAN.selected), *PLAN.intermediates(PLAN.selected)]


@one_message()
def downloads(wildcards):
    return PLAN.downloads()
