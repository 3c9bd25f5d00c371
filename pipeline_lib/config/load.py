"""Load the configuration files, expand ``extends`` and ``sweep``, and validate the result."""

import itertools
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from pipeline_lib.config import overrides as command_line
from pipeline_lib.config.errors import nearest, validation_message
from pipeline_lib.config.merge import WORKFLOW_FOLDER, Sources, read_sources
from pipeline_lib.config.models import ModelEntry
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import merged
from pipeline_lib.config.validate import check_references
from pipeline_lib.plugins import load_plugins
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError


def _error(sources: Sources, name: str, key: str, message: str) -> UserError:
    return UserError(f"{sources.origin(('experiments', name, key))}: experiments.{name}.{key}: {message}")


def _inherit(parent: dict[str, Any], child: dict[str, Any]) -> dict[str, Any]:
    """Merge deeply, but drop the options of a model or objective that the child replaces by another."""
    values: dict[str, Any] = merged(deepcopy(parent), child)
    for key in ("model", "objective"):
        old, new = parent.get(key), child.get(key)
        if isinstance(old, dict) and isinstance(new, dict) and new.get("name", old.get("name")) != old.get("name"):
            values[key] = new
    return values


def _extend(sources: Sources, entries: dict[str, Any], chain: list[str]) -> dict[str, Any]:
    name = chain[-1]
    values = dict(entries[name])
    if (parent := values.pop("extends", None)) is None:
        return values
    if not isinstance(parent, str) or parent not in entries:
        raise _error(sources, name, "extends", f"there is no experiment `{parent}`. {nearest(str(parent), entries)}")
    if parent in chain:
        raise _error(sources, name, "extends", f"this is a cycle: {' → '.join([*chain, parent])}.")
    return _inherit(_extend(sources, entries, [*chain, parent]) | {"sweep": {}}, values)


def _slug(value: Any) -> str:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value).removesuffix(".0").replace(".", "p").replace("-", "m").replace("+", "")
    return re.sub(r"[^A-Za-z0-9]+", "_", str(value)).strip("_")


def _sweep(sources: Sources, name: str, base: dict[str, Any], sweep: Any) -> None:
    if not isinstance(sweep, dict) or not all(isinstance(values, list) and values for values in sweep.values()):
        raise _error(
            sources, name, "sweep", "expected lists of values by key, such as {objective.distill_weight: [1, 10]}."
        )
    if name in sources.values.get("targets", {}):
        raise _error(sources, name, "sweep", "a sweep is a target, and there is already one of this name.")
    origin, names = sources.origin(("experiments", name, "sweep")), []
    for point in itertools.product(*sweep.values()):
        variant, values, settings = name, base, []
        for key, value in zip(sweep, point, strict=True):
            variant += f"_{key.rpartition('.')[2]}_{_slug(value)}"
            settings.append(f"{key}={value}")
            for part in reversed(key.split(".")):
                value = {part: value}
            values = _inherit(values, value)
        if variant in sources.values["experiments"]:
            raise _error(sources, name, "sweep", f"the experiment `{variant}` would be defined twice.")
        values["description"] = f"{base.get('description', name)} ({', '.join(settings)})"
        sources.merge({"experiments": {variant: values}}, origin)
        names.append(variant)
    del sources.values["experiments"][name]
    target = {"description": base.get("description", name), "experiments": names}
    sources.merge({"targets": {name: target | {"compare": [[other, names[0]] for other in names[1:]]}}}, origin)


def expand_variants(sources: Sources) -> None:
    """Resolve ``extends`` in place, and replace each ``sweep`` by its experiments and a target that compares them."""
    experiments = sources.values.get("experiments")
    if not isinstance(experiments, dict):
        return
    entries = {name: entry for name, entry in experiments.items() if isinstance(entry, dict)}
    for name in entries:
        values = experiments[name] = _extend(sources, entries, [name])
        if (sweep := values.pop("sweep", None)) not in (None, {}):
            _sweep(sources, name, values, sweep)


CONFIGURATION_FILE = Path("config.yaml")


def find_project() -> Path:
    """Find the Snakefile and config.yaml: in the current folder if it is a clone, else with this library."""
    candidates = (Path(), PACKAGE / "project", PACKAGE.parent)
    return next((folder for folder in candidates if (folder / "workflow" / "targets.yaml").is_file()), Path())


def load(
    base: Path = CONFIGURATION_FILE,
    overlays: Iterable[Path] = (),
    changes: Mapping[str, Any] | None = None,
    networks: Mapping[str, ModelEntry] | None = None,
    settings: Sequence[str] = (),
) -> tuple[Config, Sources]:
    """Read, merge and validate the configuration. Also return the file that set each value.

    Args:
        base: Path of config.yaml. The files in ``workflow/`` next to it are read too.
        overlays: Additional configuration files. Later ones take precedence.
        changes: Values from Snakemake's ``--config``, which override all files. The key ``set`` holds settings.
        networks: The model registry by name. None skips the validation of ``model``.
        settings: Dotted ``KEY=VALUE`` overrides, applied last.

    Raises:
        UserError: If the configuration is invalid. The message gives the file, key, value and closest valid name.
    """
    plain, snakemake_settings = command_line.of_snakemake(changes)
    sources = read_sources(base, overlays, plain)
    command_line.retype(sources, Config)
    command_line.apply(sources, [*snakemake_settings, *settings], Config)
    expand_variants(sources)
    plugins = sources.values.get("plugins", [])
    try:
        if not isinstance(plugins, list):
            raise UserError(f"expected a list of files, not {plugins!r}.")
        load_plugins(plugins)
    except UserError as error:
        raise UserError(f"{sources.origin(('plugins',))}: plugins: {error}") from error
    try:
        # JSON's rules fit: a list may become a tuple and 1 a float, but "3" is not a number.
        text = json.dumps(sources.values, default=str)
        configuration = Config.model_validate_json(text, strict=True)
    except ValidationError as error:
        raise validation_message(error, Config, sources) from None
    check_references(configuration, sources, networks)
    _find_lists_beside(base, configuration)
    return configuration, sources


def _find_lists_beside(base: Path, configuration: Config) -> None:
    """Resolve built-in list files relative to config.yaml, since Snakemake may run with ``--directory``."""
    for dataset in configuration.datasets.values():
        for name, value in dataset.annotations.items():
            if value is not None and WORKFLOW_FOLDER in Path(value).parents:
                dataset.annotations[name] = str(base.parent / value)
