"""Load the configuration files, apply ``--set``, ``extends`` and ``sweep``, and validate the result.

Snakemake rejects dots in ``--config`` keys, so the dotted key is passed as the value of ``set``. Either way, values are
converted to the type that the schema gives their key.
"""

import itertools
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, get_origin

import yaml
from pydantic import ValidationError

from pipeline_lib.config.distillations import PREFIX
from pipeline_lib.config.errors import combine_errors, nodes_at, problems_of
from pipeline_lib.config.experiments import Experiment, inherit, sweep_suffix
from pipeline_lib.config.merge import COMMAND_LINE, WORKFLOW_FOLDER, Key, Sources, SweepPoint, read_sources
from pipeline_lib.config.relative_paths import read_config
from pipeline_lib.config.root import Config
from pipeline_lib.orchestration.checks.config_references import check_references
from pipeline_lib.orchestration.distill_targets import add_distill_targets
from pipeline_lib.orchestration.released import with_released
from pipeline_lib.orchestration.rule_files import rule_names
from pipeline_lib.plugins import load_plugins
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError, nearest

SET = "--set"
"""How error messages name the source of a ``--set`` value."""
SET_KEY = "set"
"""The key of Snakemake's ``--config`` that holds settings."""
# Between two settings of one text: blanks, after which a key and `=` follow. A value may hold blanks itself.
_BETWEEN = re.compile(r"\s+(?=[A-Za-z_][\w./-]*=)")


_PARSE_ERRORS = (yaml.YAMLError, RecursionError, ValueError)


def value_of(text: str) -> Any:
    """Parse a command-line value as JSON (``1e-3``, ``[8, 16]``) or, failing that, YAML (``rgb``, ``{a: 1}``)."""
    try:
        return json.loads(text)
    except ValueError:
        return yaml.safe_load(text)


def split_setting(setting: str) -> tuple[Key, str]:
    """Split ``KEY=VALUE`` into the key's components and the value's text. Raise ``UserError`` if malformed."""
    key, sign, text = setting.partition("=")
    names = tuple(key.strip().split("."))
    if not sign or not all(names):
        raise UserError(
            f"{SET} {setting}: write KEY=VALUE, for example experiments.d3d_demo.objective.distill_weight=10. "
            "docs/keys.md has every key."
        )
    return names, text


def split_settings(settings: Sequence[str], experiment: str) -> tuple[list[str], list[str]]:
    """Separate top-level settings from an experiment's, such as ``recipe.steps``, and qualify those."""
    top_level_keys = set(Config.model_fields) - set(Experiment.model_fields)
    top_level = []
    qualified = []
    for setting in settings:
        keys, value = split_setting(setting)
        if keys[0] in top_level_keys:
            top_level.append(setting)
            continue
        if keys[0] == "recipe" and len(keys) > 1:
            keys = ("overrides", *keys[1:])
        qualified.append(f"experiments.{experiment}.{'.'.join(keys)}={value}")
    return top_level, qualified


def _wants_text(key: Key, values: Any) -> bool:
    """Return whether the schema accepts only strings at a key."""
    return {node.get("type") for node in nodes_at(Config, key, values)} - {"null"} == {"string"}


def nested(key: Sequence[str], value: Any) -> Any:
    """Turn the key ``a.b`` and its value into ``{a: {b: value}}``."""
    return {key[0]: nested(key[1:], value)} if key else value


def parse_setting(setting: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Turn ``a.b=1`` into ``{a: {b: 1}}``, with the type that the key has in the configuration ``values``."""
    key, text = split_setting(setting)
    try:
        value = text if _wants_text(key, values) else value_of(text)
    except _PARSE_ERRORS:
        raise UserError(f"{SET} {setting}: the value is neither JSON nor YAML.") from None
    return dict(nested(key, value))


def _apply_setting(sources: Sources, setting: str) -> None:
    """Apply an override such as ``experiments.d3d_demo.seeds=[0, 1]`` in place."""
    key, _ = split_setting(setting)
    section = Config.model_fields.get(key[0])
    # A key inside an unknown entry would create an entry without its required keys.
    if len(key) > 2 and section is not None and get_origin(section.annotation) is dict:
        entries = sources.values.get("datasets" if key[0] == "distillations" else key[0])
        names = list(entries) if isinstance(entries, dict) else []
        # The experiments of a target distill_NAME are added later, and their names are checked then.
        if key[1] not in names and not key[1].startswith(PREFIX):
            raise UserError(f"{SET} {setting}: there is no `{key[1]}` in {key[0]}. {nearest(key[1], names)}")
    sources.merge(parse_setting(setting, sources.values), SET)


def of_snakemake(changes: Mapping[str, Any] | None) -> tuple[dict[str, Any], list[str]]:
    """Split Snakemake's ``--config`` into plain values and the space-separated settings in its key ``set``."""
    values = dict(changes or {})
    texts = values.pop(SET_KEY, None) or []
    settings = []
    for text in texts if isinstance(texts, list) else [texts]:
        settings += _BETWEEN.split(str(text).strip())
    return values, settings


def _retyped(value: Any, key: Key, values: Any) -> Any:
    """Convert a value from Snakemake's ``--config`` to the type that the schema has at ``key``.

    Snakemake guesses the type of a plain value (``output=2024`` becomes a number) and keeps values inside braces as
    strings. The schema is slow to build, so it is consulted only for values that could change.
    """
    if isinstance(value, Mapping):
        return {str(name): _retyped(item, (*key, str(name)), values) for name, item in value.items()}
    if isinstance(value, list):
        return [_retyped(item, (*key, "0"), values) for item in value]
    if isinstance(value, str):
        with suppress(*_PARSE_ERRORS):
            if value_of(value) != value and not _wants_text(key, values):
                return value_of(value)
    elif type(value) in (int, float) and len(key) == 1 and _wants_text(key, values):
        return str(value)
    return value


def _error(sources: Sources, name: str, key: str, message: str) -> UserError:
    return UserError(f"{sources.origin(('experiments', name, key))}: experiments.{name}.{key}: {message}")


def _extend(sources: Sources, entries: dict[str, Any], chain: list[str]) -> dict[str, Any]:
    name = chain[-1]
    values = dict(entries[name])
    parent = values.pop("extends", None)
    if parent is None:
        return values
    if not isinstance(parent, str) or parent not in entries:
        raise _error(sources, name, "extends", f"there is no experiment `{parent}`. {nearest(str(parent), entries)}")
    if parent in chain:
        raise _error(sources, name, "extends", f"this is a cycle: {' → '.join([*chain, parent])}.")
    # The parent's description and checkpoint stand for the very settings that the child changes.
    not_inherited: dict[str, Any] = {"sweep": {}, "released": None, "description": f"Variant of {parent}"}
    return inherit(_extend(sources, entries, [*chain, parent]) | not_inherited, values)


def _sweep(sources: Sources, name: str, base: dict[str, Any], sweep: Any) -> None:
    """Replace an experiment with one variant per point of its grid, and a target that compares them."""
    if not isinstance(sweep, dict) or not all(isinstance(values, list) and values for values in sweep.values()):
        raise _error(
            sources, name, "sweep", "expected lists of values by key, such as {objective.distill_weight: [1, 10]}."
        )
    if name in sources.values.get("targets", {}):
        raise _error(sources, name, "sweep", "a sweep is a target, and there is already one of this name.")

    origin = sources.origin(("experiments", name, "sweep"))
    names = []
    for point in itertools.product(*sweep.values()):
        variant = name
        values = base | {"released": None}
        settings = []
        for key, value in zip(sweep, point, strict=True):
            variant += sweep_suffix(key, value)
            settings.append(f"{key}={value}")
            values = inherit(values, nested(key.split("."), value))
        if variant in sources.values["experiments"]:
            raise _error(sources, name, "sweep", f"the experiment `{variant}` would be defined twice.")
        values["description"] = f"{base.get('description', name)} ({', '.join(settings)})"
        sources.merge({"experiments": {variant: values}}, origin)
        sources.sweep_points[variant] = SweepPoint(name, dict(zip(sweep, point, strict=True)))
        names.append(variant)

    del sources.values["experiments"][name]
    target = {"description": base.get("description", name), "experiments": names}
    sources.merge({"targets": {name: target | {"compare": [[other, names[0]] for other in names[1:]]}}}, origin)


def _expand_sweeps_in_target(target: dict[str, Any], sweep_points: Mapping[str, SweepPoint]) -> None:
    """Replace the name of a sweep in a target by its experiments. Malformed values are left to the validation."""

    def expand(name: Any) -> list[Any]:
        return [variant for variant, point in sweep_points.items() if point.sweep == name] or [name]

    if isinstance(target.get("experiments"), list):
        target["experiments"] = [variant for name in target["experiments"] for variant in expand(name)]
    pairs = target.get("compare")
    if isinstance(pairs, list) and all(isinstance(pair, list) for pair in pairs):
        target["compare"] = [list(names) for pair in pairs for names in itertools.product(*map(expand, pair))]


def expand_variants(sources: Sources) -> None:
    """Resolve ``extends`` in place, and replace each ``sweep`` by its experiments and a target that compares them."""
    experiments = sources.values.get("experiments")
    if not isinstance(experiments, dict):
        return
    entries = {name: entry for name, entry in experiments.items() if isinstance(entry, dict)}
    for name in entries:
        values = experiments[name] = _extend(sources, entries, [name])
        sweep = values.pop("sweep", None)
        if sweep not in (None, {}):
            _sweep(sources, name, values, sweep)

    targets = sources.values.get("targets")
    if isinstance(targets, dict):
        for target in targets.values():
            if isinstance(target, dict):
                _expand_sweeps_in_target(target, sources.sweep_points)


CONFIGURATION_FILE = Path("config.yaml")


def library_project() -> Path:
    """Return the folder of the Snakefile that ships with this library, either in its wheel or in its clone."""
    return PACKAGE / "project" if (PACKAGE / "project").is_dir() else PACKAGE.parent


def find_project() -> Path:
    """Find the Snakefile and config.yaml: in the current folder if it is a clone, else with this library."""
    candidates = (Path(), library_project())
    return next((folder for folder in candidates if (folder / "workflow" / "targets.yaml").is_file()), Path())


def load(
    base: Path = CONFIGURATION_FILE,
    overlays: Sequence[Path] = (),
    changes: Mapping[str, Any] | None = None,
    settings: Sequence[str] = (),
    requested: Iterable[str] | None = None,
    on_gpu_cluster: bool = False,
) -> tuple[Config, Sources]:
    """Read, merge and validate the configuration. Also return the file that set each value.

    Args:
        base: Path of config.yaml. The files in ``workflow/`` next to it are read too.
        overlays: Additional configuration files. Later ones take precedence.
        changes: Values from Snakemake's ``--config``, which override all files. The key ``set`` holds settings.
        settings: Dotted ``KEY=VALUE`` overrides, applied last.
        requested: Targets, or paths or arguments that contain their names. Built-in experiments that neither these nor
            the user's configuration need are not loaded. None loads all.
        on_gpu_cluster: Whether the jobs are submitted to GPUs, which ``preset: auto`` has to know.

    Raises:
        UserError: If the configuration is invalid. The message gives the file, key, value and closest valid name.
    """
    values, snakemake_settings = of_snakemake(changes)
    settings = [*snakemake_settings, *settings]

    if not base.exists():
        raise UserError(
            f"{base}: there is no such file. Run this in the pipeline's folder, or name that folder with --project."
        )
    layers = [(read_config(path), str(path)) for path in (base, *overlays)]
    layers.append((values, COMMAND_LINE))

    def resolve(sources: Sources, words: list[str] | None) -> tuple[Config, Sources]:
        sources.merge(_retyped(values, (), sources.values), COMMAND_LINE)
        for setting in settings:
            _apply_setting(sources, setting)
        _load_plugins(sources)
        add_distill_targets(sources, words, on_gpu_cluster)
        expand_variants(sources)
        return validate(sources, base), sources

    words = None if requested is None else [*requested, *settings]
    if words is not None:
        # After an error everything is loaded, so that the message can suggest any name.
        with suppress(UserError):
            return resolve(read_sources(base, layers, words), words)
    return resolve(read_sources(base, layers, None), words)


def _load_plugins(sources: Sources) -> None:
    plugins = sources.values.get("plugins", [])
    try:
        if not isinstance(plugins, list):
            raise UserError(f"expected a list of files, not {plugins!r}.")
        # An edit must not stop an invocation that is under way. Its jobs import the plug-ins from its snapshot.
        load_plugins(plugins, allow_edits=True)
    except UserError as error:
        raise UserError(f"{sources.origin(('plugins',))}: plugins: {error}") from error


def validate(sources: Sources, base: Path) -> Config:
    """Load the plug-ins and validate merged configuration values. ``base`` is the path of config.yaml."""
    _load_plugins(sources)
    try:
        # JSON's rules fit: a list may become a tuple and 1 a float, but "3" is not a number.
        text = json.dumps(sources.values, default=str)
        configuration = Config.model_validate_json(text, strict=True)
    except ValidationError as error:
        problems = problems_of(error, Config, sources.values)
        raise combine_errors([f"{sources.origin(key)}: {'.'.join(key)}: {text}" for key, text in problems]) from None

    check_references(configuration, sources, rule_names(base.parent))
    # Built-in lists are relative to config.yaml, since Snakemake may run with `--directory`.
    for dataset in configuration.datasets.values():
        for name, value in dataset.annotations.items():
            if value is not None and WORKFLOW_FOLDER in Path(value).parents:
                dataset.annotations[name] = str(base.parent / value)
    if configuration.use_released:
        configuration = with_released(configuration)
    return configuration.as_trial() if configuration.trial else configuration
