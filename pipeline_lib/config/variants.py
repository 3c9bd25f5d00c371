"""Expand the keys ``extends`` and ``sweep`` of experiments, before the configuration is validated."""

import itertools
import re
from copy import deepcopy
from typing import Any

from pipeline_lib.config.errors import nearest
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.training import merged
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
    """Resolve ``extends`` in place, and replace each ``sweep`` by its experiments and a target that compares them.

    Raises:
        UserError: If a parent is unknown, parents form a cycle, or a sweep is malformed.
    """
    experiments = sources.values.get("experiments")
    if not isinstance(experiments, dict):
        return
    entries = {name: entry for name, entry in experiments.items() if isinstance(entry, dict)}
    for name in entries:
        values = experiments[name] = _extend(sources, entries, [name])
        if (sweep := values.pop("sweep", None)) not in (None, {}):
            _sweep(sources, name, values, sweep)
