"""Define the wildcard constraints and input functions that all rules use.

`reads` and `writes` connect the rules by token files instead of by their results, and `pipeline_lib/artifacts/ledger.py`
says why. If a result is up to date, `pipeline_lib/orchestration/reruns.py` requests a token that already exists.
Otherwise it requests a new one, which makes Snakemake run the job. Existing tokens are marked `ancient`, so
modification times never trigger a rerun.
"""

import re
from functools import cache
from itertools import chain
from pathlib import Path

from pipeline_lib.config.data import MissingDataError, check_data
from pipeline_lib.orchestration.guard import Guard, describe_kept
from pipeline_lib.orchestration.jobs import STAGE_RULES, UnknownArtifactError
from pipeline_lib.orchestration.released import is_left_out
from pipeline_lib.orchestration.rule_files import rule_names
from pipeline_lib.orchestration.runtime.lifecycle import exit_on_user_error
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.stages import extract_motion, propose
from pipeline_lib.utils.errors import UserError, nearest

FLAGS = INVOCATION.flags
LAYOUT = PLAN.layout
RERUNS = INVOCATION.reruns
SCRATCH = INVOCATION.scratch


def one_of(names):
    """Build a wildcard constraint that matches exactly these names."""
    return "|".join(re.escape(name) for name in names) or "(?!)"


def none_of(names):
    """Build a wildcard constraint that excludes these names. This compiles faster than listing all allowed names."""
    return rf"(?!(?:{one_of(names)})/)\w+"


def motions_of(rule_name):
    return one_of(name for name in CONFIG.motions if extract_motion.rule_of(CONFIG, name) == rule_name)


def proposals_of(rule_name):
    return one_of(name for name in CONFIG.proposals if propose.rule_of(CONFIG, name) == rule_name)


wildcard_constraints:
    dataset=one_of(CONFIG.datasets),
    frame_format=one_of(CONFIG.frame_formats),
    motion=one_of(CONFIG.motions),
    protocol=one_of(CONFIG.protocols),
    shard=r"\d+",
    split=r"\d+",
    seed=r"\d+",
    token=r"(run|force)-[^/]+" if INVOCATION.hides_finished_jobs else r"(run|force|done)-[^/]+",


# Jobs


@cache
def as_input(path):
    """Mark a file as `ancient`, unless it is missing when it is first requested.

    The output of a pending job must not be ancient. It exists before Snakemake notices that a cluster job has ended,
    and if a manifest finishes in between, Snakemake drops every job that has that output as an ancient input.
    """
    return ancient(path) if Path(path).exists() else path


class RuleFiles:
    """Collect the patterns of one rule, and provide the functions that Snakemake calls for each of its jobs."""

    parsing = None
    """The rule whose directives Snakemake is evaluating. It evaluates them from top to bottom."""

    def __init__(self):
        self.inputs = None
        self.outputs = None
        self.log = ""

    def name(self, wildcards):
        return self.outputs[0].format(**wildcards)

    def has_inputs(self, wildcards):
        # On a compute node, the job needs no inputs, because the main Snakemake process has already produced them.
        return wildcards.token.startswith("done-") or RERUNS.invocation_id in wildcards.token

    @exit_on_user_error()
    def manifests(self, wildcards):
        return wait_for_manifests([self.name(wildcards)]) if self.has_inputs(wildcards) else []

    @exit_on_user_error()
    def tokens(self, wildcards):
        if not self.has_inputs(wildcards):
            return []
        paths = RERUNS.inputs(self.name(wildcards), wildcards.token)
        # A finished job must not run again because its manifest has just been rebuilt, and so has a newer token.
        return list(map(ancient if wildcards.token.startswith("done-") else as_input, paths))

    @exit_on_user_error()
    def arguments(self, wildcards, threads):
        num_threads = max(1, threads // CORES_PER_THREAD)
        return RERUNS.arguments(self.name(wildcards), wildcards.token, num_threads, self.log.format(**wildcards))


RuleFiles.parsing = RuleFiles()


def reads(**patterns):
    """Declare the results that a rule reads, as paths below the output folder. `*` stands for all shards.

    A name in braces is a wildcard of the output, or else one of the `lookups` of the stage's `plan_job`.
    """
    files = RuleFiles.parsing
    files.inputs = patterns
    return [files.manifests, files.tokens]


def writes(*patterns):
    """Declare the files that a rule writes, as paths below the output folder. Snakemake gets a token in their place."""
    RuleFiles.parsing.outputs = patterns
    return touch(str(LAYOUT.token(patterns[0], "{token}")))


def log_file(folder):
    """Declare a rule's folder below logs/, which receives one log per invocation."""
    RuleFiles.parsing.log = str(LAYOUT.log(folder, "{token}"))
    return RuleFiles.parsing.log


@exit_on_user_error()
def stage_arguments(stage):
    """Name the module in pipeline_lib/stages that a rule runs, and return a function that gives its command line."""
    files = RuleFiles.parsing
    RuleFiles.parsing = RuleFiles()
    declared = RERUNS.jobs.rules.get(stage)
    if declared is None or (declared.inputs, declared.outputs) != (files.inputs, files.outputs):
        raise UserError(
            f"The rule of the stage {stage} must be in a file of {INVOCATION.project / 'rules'}, and its `params` must "
            "follow its `input`, `output` and `log`."
        )
    return files.arguments


@exit_on_user_error()
def restore_arguments(wildcards):
    log = LAYOUT.log("restore", wildcards.artifact, wildcards.token)
    return RERUNS.arguments(wildcards.artifact, wildcards.token, 1, str(log))


def wait_for_manifests(names):
    """Postpone planning these artifacts until their manifests are built, which reveals the shards that have changed."""
    if FLAGS.is_partial or FLAGS.acts_on_results:
        return []
    for manifest in dict.fromkeys(manifest for name in names for manifest in RERUNS.manifests(name)):
        if RERUNS.decide(manifest).action == "run":
            checkpoints.manifest.get(dataset=Path(manifest).parent.name, token=Path(RERUNS.token(manifest)).name)
            RERUNS.manifest_built(manifest)
    return []


def request(paths):
    """Build the input functions that bring the files returned by `paths(wildcards)` up to date."""

    @exit_on_user_error()
    def manifests(wildcards):
        return wait_for_manifests([RERUNS.jobs.name(path) for path in paths(wildcards)])

    @exit_on_user_error()
    def tokens(wildcards):
        requested = INVOCATION.request(paths(wildcards))
        # With an option such as --touch, no job may run. Snakemake would run a rule that has no input at all.
        return [SCRATCH] if FLAGS.acts_on_results else [as_input(token) for token in requested]

    def reported_files(wildcards):
        if FLAGS.action != "report":
            return []
        return [report(str(path), category="Results") for path in paths(wildcards)]

    return [manifests, tokens, reported_files]


def check_target_data(name):
    try:
        check_data(f"The target {name}", PLAN.datasets_behind(name), CONFIG.datasets)
    except MissingDataError as error:
        experiments = PLAN.experiments_of(name)
        lines = [str(error)]
        released = PLAN.released
        remaining = [experiment for experiment in experiments if not is_left_out(released.configuration, experiment)]
        if not CONFIG.use_released and released.released_weights(*remaining):
            lines.append(
                "To use the authors' checkpoints instead of pretraining on Kinetics, set `use_released: true` in your "
                "configuration (docs/reproduce.md)."
            )
        if set(experiments) & set(PLAN.names_of_stage("distill")):
            lines.append("The target demo_d3d runs the same D3D chain on synthetic videos, and needs no data.")
        raise UserError("\n".join(lines))


def artifacts_of_rules(name, paths, wanted_rules):
    """Return the files that the given rules produce while building `paths`, the results of the target `name`."""
    artifacts = RERUNS.of_rules(paths, wanted_rules)
    if not artifacts:
        used = dict.fromkeys(map(RERUNS.rule, RERUNS.closure(map(RERUNS.jobs.name, paths))))
        raise UserError(f"{name} has no job of {' or '.join(wanted_rules)}. Its rules are {', '.join(reversed(used))}.")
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


@exit_on_user_error()
def file_inputs(wildcards):
    paths = requested_file(wildcards)
    name = RERUNS.jobs.name(paths[0])
    # Snakemake itself deletes a file that is requested by its path.
    kept = Guard(PLAN, paths).kept() if FLAGS.action == "delete-all" and paths[0].exists() else {}
    if kept:
        raise UserError(describe_kept(kept, "--config"))
    try:
        pending = RERUNS.pending([name])
    except UnknownArtifactError:
        Reruns(INVOCATION.load_full_plan()).pending([name])
        raise not_loaded(name) from None
    if not pending:
        # These tokens are deliberately not `ancient`. A restored file keeps its old modification time but gets a new
        # token, so Snakemake runs the rule `file` to update that time, followed by the user's rules that read the file.
        return INVOCATION.request(paths)
    # Snakemake remakes an existing output only if an input is newer, and never while a checkpoint is pending.
    return [SCRATCH, SCRATCH / wildcards.file]


def target_names(plan):
    return list(plan.configuration.tables | plan.targets | plan.configuration.experiments)


@exit_on_user_error()
def unknown_target(wildcards):
    names = target_names(INVOCATION.load_full_plan())
    if wildcards.name in names:
        raise not_loaded(wildcards.name)
    if wildcards.name in FLAGS.forced:
        names += rule_names(INVOCATION.project)
        raise UserError(f"There is no rule or target `{wildcards.name}`. {nearest(wildcards.name, names)}")
    raise UserError(f"There is no target `{wildcards.name}`. {nearest(wildcards.name, names)}")
