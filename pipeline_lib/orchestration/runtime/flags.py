"""Read the Snakemake options that affect planning, and reject the options that this workflow cannot support.

Snakemake sees only token files (see ``artifacts.ledger``), so the workflow has to implement options such as
``--forcerun`` and ``--summary`` itself. The public API does not expose them, so they are parsed from the command line
and the profile. docs/snakemake.md lists the supported options.
"""

import argparse
import os
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from pipeline_lib.orchestration.load_config import of_snakemake
from pipeline_lib.orchestration.runtime.profiles import ClusterResources, find_profile_file, open_profile, section_words
from pipeline_lib.utils.cpu import visible_cores
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.suggestions import remember_config

USER_COMMAND = "FLOWDISTILL_COMMAND"
"""The environment variable with the command that messages suggest repeating, if it is not ``snakemake`` itself."""

PREVIEW_FILE = "FLOWDISTILL_PREVIEW"
"""The environment variable that names a file for the workflow's own messages, if a dry run should show only those."""

Action = Literal[
    "run",
    "graph",
    "other",
    "touch",
    "summary",
    "detailed-summary",
    "list-changes",
    "report",
    "delete-all",
    "delete-temp",
]
"""What Snakemake has been asked to do. ``run`` includes a dry run, and ``other`` needs nothing from the workflow."""

_ACTIONS: dict[Action, str] = {
    "other": (
        "--help -h --version -v --lint --list -l --list-rules --list-target-rules --lt --print-compilation --unlock "
        "--containerize --generate-unit-tests --cleanup-metadata --cm --cleanup-shadow --conda-cleanup-envs "
        "--conda-create-envs-only --list-conda-envs --container-cleanup-images"
    ),
    "report": "--report --reporter",
    "graph": "--dag --rulegraph --filegraph --d3dag",
    "list-changes": "--list-changes --lc --list-input-changes --li --list-params-changes --lp",
    "summary": "--summary -S",
    "detailed-summary": "--detailed-summary -D",
    "delete-all": "--delete-all-output",
    "delete-temp": "--delete-temp-output",
    "touch": "--touch -t",
}
"""The options that select each action. If several are given, Snakemake takes the first of them in this order."""

_UNSUPPORTED = {
    "--list-untracked --lu": "it would list every result as untracked. Use `flowdistill gc` to find unused results",
    "--archive": "copy the output folder instead; each result includes its provenance",
    "--report-after-run": "run the target first, and then repeat the command with --report alone",
}
"""What to use instead of each of these options."""

_LIST_OPTIONS = (
    "--configfile --configfiles",
    "--config -C",
    "--forcerun -R",
    "--until -U",
    "--omit-from -O",
    "--prioritize -P",
    "--allowed-rules",
    "--resources --res",
    "--default-resources --default-res",
    "--set-threads",
    "--set-resources",
    "--set-resource-scopes",
    "--set-scatter",
    "--groups",
    "--group-components",
    "--rerun-triggers",
    "--envvars",
    "--software-deployment-method --deployment-method --deployment --sdm",
    "--shared-fs-usage",
)
"""The spellings of each option that takes a list. If one is repeated, Snakemake keeps only the last list."""

_SECTIONS = ("default_resources", "set_resources", "set_threads")
"""The sections of a profile that give the jobs their resources."""


@dataclass(frozen=True)
class Flags:
    """The Snakemake options that affect planning.

    Attributes:
        words: The command line without the program; empty if Snakemake is called through its Python API.
        action: What Snakemake has been asked to do.
        listed_changes: The argument of ``--list-changes``: ``code``, ``input`` or ``params``.
        until: The rules of ``--until``.
        omitted: The rules or files of ``--omit-from``.
        forced: The rules or files of ``--forcerun``, and the targets under ``--force``.
        force_all: Whether ``--forceall`` is given.
        lists_rules: Whether Snakemake only lists the rules.
        is_dry_run: Whether ``--dry-run`` is given.
        is_quiet: Whether ``--quiet`` suppresses progress reports.
        asks_for_details: Whether an option such as ``--printshellcmds`` asks for more of Snakemake's own output.
        is_local: Whether the jobs are known to run on this machine rather than on a cluster.
        executor: The name of Snakemake's executor.
        profile: The file of the profile that ``--profile`` names, if it can be found.
        cores: The number of ``--cores``, or None if it is not given. On one machine, ``all`` is None too.
        resources: The resources that the profiles or the command line give each rule.
        replaced_settings: The settings of the profiles that each option such as ``--set-resources`` discards.
    """

    words: tuple[str, ...] = ()
    action: Action = "run"
    listed_changes: str = ""
    until: frozenset[str] = frozenset()
    omitted: frozenset[str] = frozenset()
    forced: frozenset[str] = frozenset()
    force_all: bool = False
    lists_rules: bool = False
    is_dry_run: bool = False
    is_quiet: bool = False
    asks_for_details: bool = False
    is_local: bool = False
    executor: str = "local"
    profile: Path | None = None
    cores: int | None = None
    resources: ClusterResources = field(default_factory=ClusterResources, hash=False)
    replaced_settings: dict[str, list[str]] = field(default_factory=dict, hash=False)

    @property
    def submits_jobs(self) -> bool:
        """Whether this process hands its jobs to a scheduler, or would if it were not a dry run."""
        return self.executor not in ("local", "dryrun", "touch")

    @property
    def is_partial(self) -> bool:
        """Whether ``--until`` or ``--omit-from`` cuts off the end of the DAG."""
        return bool(self.until or self.omitted)

    @property
    def runs_jobs(self) -> bool:
        """Whether Snakemake executes jobs."""
        return self.action == "run" and not self.is_dry_run

    @property
    def lists_files(self) -> bool:
        """Whether Snakemake prints a line for each output file."""
        return self.action in ("summary", "detailed-summary", "list-changes")

    @property
    def acts_on_results(self) -> bool:
        """Whether the action concerns the existing results, which Snakemake cannot see, instead of their jobs."""
        return self.action not in ("run", "graph", "other")


def read_flags(argv: Sequence[str]) -> Flags:
    """Parse the command line of this process.

    Raises:
        UserError: If an option would be silently ignored, or would report success without having its usual effect.
    """
    program = Path(argv[0])
    if (program.parent if program.stem == "__main__" else program).name != "snakemake":
        return Flags()
    words = tuple(argv[1:])
    separate_words = _split_short_options(words)
    _check_repeated_options(separate_words)
    parser = _parser()
    profile = parser.parse_known_args(separate_words)[0].profile
    profile_file = find_profile_file(profile) if profile else None
    profile_options = {}
    if profile_file:
        with open_profile(profile_file) as values:
            profile_options = values
    parser.set_defaults(**profile_options)
    options, others = parser.parse_known_args(separate_words)

    for names, alternative in _UNSUPPORTED.items():
        for name in names.split():
            if _value(options, name):
                raise UserError(f"{name} does not work with this workflow: {alternative}.")
    _check_groups(options.groups)
    for word in options.until:
        if "/" in word:
            raise UserError(f"--until takes only rules in this workflow: to make {word}, name it as the target.")
    # Snakemake starts itself again with --force for a single job, whose inputs are finished.
    forces_targets = options.force and "--target-jobs" not in words
    has_unread_profile = bool(options.workflow_profile or (profile and not profile_options))
    forced = [*options.forcerun, *others] if forces_targets else options.forcerun
    action = _action(options)
    # `--touch --forceall` is the usual way to touch everything, and recomputes nothing.
    can_force = action != "touch"
    from_profiles, given = _submission_options(separate_words)
    submission_options = from_profiles | given
    flags = Flags(
        words=words,
        action=action,
        listed_changes=_listed_changes(options),
        until=frozenset(options.until),
        omitted=frozenset(options.omit_from),
        forced=frozenset(forced if can_force else ()),
        force_all=options.forceall and can_force,
        lists_rules=any(re.fullmatch(r"-l|--lt|--list.*", word) for word in words),
        is_dry_run=options.dry_run,
        is_quiet=_is_quiet(options.quiet),
        asks_for_details=not {"-p", "--printshellcmds", "--verbose", "--debug-dag"}.isdisjoint(separate_words),
        is_local=options.executor == "local" and not has_unread_profile,
        executor=submission_options.get("executor") or "local",
        profile=profile_file,
        cores=int(options.cores) if str(options.cores).isdigit() else None,
        resources=ClusterResources.parse(submission_options),
        replaced_settings=_replaced_settings(from_profiles, given),
    )
    return replace(flags, cores=visible_cores()) if flags.submits_jobs and options.cores == "all" else flags


def _submission_options(words: Sequence[str]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the options that determine how jobs are submitted, from the profiles and from the command line.

    As in Snakemake, a later profile replaces a whole option of an earlier one.
    """
    parser = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    parser.add_argument("--profile", action="append", default=None)
    parser.add_argument("--workflow-profile", default=None)
    parser.add_argument("--executor", "-e")
    parser.add_argument("--max-threads", type=int)
    for section in _SECTIONS:
        parser.add_argument(_option_name(section), nargs="*")
    parser.add_argument("--resources", "--res", nargs="*")
    given, _ = parser.parse_known_args(words)

    profiles = given.profile or [os.environ.get("SNAKEMAKE_PROFILE")]
    if given.workflow_profile:
        profiles += [f"profiles/{given.workflow_profile}", given.workflow_profile]
    options = {}
    for profile in profiles:
        if profile and find_profile_file(profile):
            with open_profile(profile) as values:
                # Parsing it here lets an error name its file.
                ClusterResources.parse(values)
                options.update(values)
    return options, vars(given)


def _option_name(section: str) -> str:
    return f"--{section.replace('_', '-')}"


def _replaced_settings(from_profiles: dict[str, Any], given: dict[str, Any]) -> dict[str, list[str]]:
    """Find the settings that are lost because an option on the command line replaces a whole section of a profile."""

    def key(setting: str) -> str:
        # `mem` and `mem_mb` are the same resource.
        return re.sub("_mi?b$", "", setting.partition("=")[0])

    replaced = {}
    for section in _SECTIONS:
        if section not in given:
            continue
        keys = set(map(key, given[section]))
        lost = [setting for setting in section_words(from_profiles.get(section)) if key(setting) not in keys]
        if lost:
            replaced[_option_name(section)] = lost
    return replaced


def with_profile_settings(words: Sequence[str]) -> list[str]:
    """Extend options such as ``--set-resources`` by the profile's other settings, which Snakemake would discard."""
    replaced = _replaced_settings(*_submission_options(_split_short_options(words)))
    additions = [word for option, settings in replaced.items() for word in (option, *settings)]
    return combine_list_options([*words, *additions]) if additions else list(words)


def _value(options: argparse.Namespace, name: str) -> str | bool | None:
    value: str | bool | None = getattr(options, name.lstrip("-").replace("-", "_"))
    return value


def _action(options: argparse.Namespace) -> Action:
    for action, names in _ACTIONS.items():
        if any(_value(options, name) for name in names.split()):
            return action
    return "run"


def _listed_changes(options: argparse.Namespace) -> str:
    if options.list_input_changes or options.li:
        return "input"
    if options.list_params_changes or options.lp:
        return "params"
    return str(options.list_changes or options.lc or "")


def _is_quiet(topics: list[str] | str | bool | None) -> bool:
    """Interpret ``--quiet``, whose default topics include the progress. In a profile, it need not be a list."""
    if isinstance(topics, str):
        topics = [topics]
    if isinstance(topics, list):
        return not topics or "progress" in topics or "all" in topics
    return bool(topics)


def _split_short_options(words: Sequence[str]) -> list[str]:
    """Turn ``-nR`` into ``-n -R``."""
    separate_words = []
    for word in words:
        while re.match("-[npkfFtSD].", word):
            separate_words.append(word[:2])
            word = f"-{word[2:]}"
        separate_words.append(word)
    return separate_words


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--profile", default=os.environ.get("SNAKEMAKE_PROFILE"))
    parser.add_argument("--workflow-profile")
    parser.add_argument("--cores", "-c", nargs="?", const="all")
    parser.add_argument("--executor", "-e", default="local")
    parser.add_argument("--dry-run", "--dryrun", "-n", action="store_true")
    parser.add_argument("--until", "-U", nargs="*", default=[])
    parser.add_argument("--omit-from", "-O", nargs="*", default=[])
    parser.add_argument("--forcerun", "-R", nargs="*", default=[])
    parser.add_argument("--groups", nargs="*", default=[])
    parser.add_argument("--force", "-f", action="store_true")
    parser.add_argument("--forceall", "-F", action="store_true")
    parser.add_argument("--quiet", "-q", nargs="*")
    for name in " ".join([*_ACTIONS.values(), *_UNSUPPORTED]).split():
        parser.add_argument(name, nargs="?", const=True)
    return parser


def _check_repeated_options(words: Sequence[str]) -> None:
    if sum(word.startswith("set=") for word in words) > 1:
        raise UserError('Snakemake would ignore all but the last `set=`. Give one: --config set="KEY=VALUE KEY=VALUE".')
    # Snakemake writes the command of a cluster job itself.
    if "--target-jobs" in words:
        return
    for option, count in Counter(_split_list_option(word)[0] for word in words).items():
        if option and count > 1:
            raise UserError(
                f"{option} is given more than once, and Snakemake would ignore all but the last. Give it once with all "
                f"values ({option} FIRST SECOND), or use `flowdistill run`, which combines them."
            )


def _split_list_option(word: str) -> tuple[str, str]:
    """Return the name of the list option that a word spells or abbreviates, and an attached value. Both may be ""."""
    name, _, value = word.partition("=") if word.startswith("--") else (word[:2], "", word[2:])
    options = {spelling: spellings.split()[0] for spellings in _LIST_OPTIONS for spelling in spellings.split()}
    if name in options:
        return options[name], value
    # `--force` is an option of its own.
    is_abbreviation = name.startswith("--") and name != "--force"
    matches = {option for spelling, option in options.items() if is_abbreviation and spelling.startswith(name)}
    return (matches.pop(), value) if len(matches) == 1 else ("", "")


def combine_list_options(words: Sequence[str]) -> list[str]:
    """Give each of Snakemake's list options once, with the values of all its occurrences.

    Examples:
        >>> combine_list_options(["-R", "manifest", "--cores", "1", "--forcerun=distill"])
        ['--cores', '1', '--forcerun', 'manifest', 'distill']
    """
    others: list[str] = []
    lists: dict[str, list[str]] = {}
    current = others
    for word in _split_short_options(words):
        option, value = _split_list_option(word)
        if option:
            current = lists.setdefault(option, [option])
            current += [value] if value else []
            continue
        if word.startswith("-"):
            current = others
        current.append(word)
    return others + [word for values in lists.values() for word in values]


def split_config_options(words: Sequence[str]) -> tuple[argparse.Namespace, dict[str, str], list[str]]:
    """Return the options that select the configuration, the values for ``--config``, and the remaining words."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--configfile", "--configfiles", nargs="+", action="extend", default=[], type=Path)
    parser.add_argument("--config", "-C", nargs="*", action="extend", default=[])
    parser.add_argument("--set", action="append", default=[])
    parser.add_argument("--directory", "-d", type=Path)
    parser.add_argument("--device", dest="set", action="append", type="hardware.device={}".format)
    parsed, others = parser.parse_known_args(words)

    # Snakemake keeps only the last value of a key, so all settings go into one.
    settings = [word.removeprefix("set=") for word in parsed.config if word.startswith("set=")] + parsed.set
    changes = dict(word.partition("=")[::2] for word in parsed.config)
    if settings:
        changes["set"] = " ".join(settings)
    return parsed, changes, others


def remember_config_options(words: Sequence[str]) -> None:
    """Make suggested commands repeat the configuration in Snakemake's options. Call it in the working folder."""
    parsed, changes, _ = split_config_options(words)
    values, settings = of_snakemake(changes)
    settings = [*map("=".join, values.items()), *settings]
    remember_config(config_files(words), settings, parsed.directory and Path.cwd())


def config_files(words: Sequence[str]) -> list[Path]:
    """Return the files of ``--configfile``, as paths that are valid in the workflow's working folder."""
    parsed, _, _ = split_config_options(words)
    # Snakemake has read the files before it changed the folder, and only the shell knows the previous one.
    users_folder = Path(os.environ.get("PWD", "") if parsed.directory else "")
    return [users_folder / path for path in parsed.configfile]


def command_with(command: Sequence[str], *options: str) -> str:
    """Return a shell command that repeats a command with more of Snakemake's options, and not as a dry run.

    Examples:
        >>> command_with(["snakemake", "-n", "--config", "a=1", "--", "demo"], "--config", "b=2")
        'snakemake --config a=1 b=2 -- demo'
    """
    end = command.index("--") if "--" in command else len(command)
    words = [word for word in _split_short_options(command[:end]) if word not in ("-n", "--dry-run", "--dryrun")]
    return shlex.join([*combine_list_options([*words, *options]), *command[end:]])


def _check_groups(groups: Sequence[str] | dict[str, str]) -> None:
    """Reject groups that mix rules, because a compute node does not know in which order to run their jobs."""
    pairs = groups.items() if isinstance(groups, dict) else [word.partition("=")[::2] for word in groups]
    first_rules: dict[str, str] = {}
    for rule, group in pairs:
        first = first_rules.setdefault(group, rule)
        if first != rule:
            raise UserError(
                f"--groups cannot put {first} and {rule} into one group: give each rule its own group, and bundle its "
                "jobs with --group-components."
            )
