"""Command-line overrides: ``--set KEY=VALUE``, or ``--config set=KEY=VALUE`` for Snakemake.

Snakemake rejects dots in ``--config`` keys, so the dotted key is passed as the value of ``set``. Either way, values are
converted to the type that the schema gives their key.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import yaml
from pydantic import BaseModel

from pipeline_lib.config.errors import nearest, nodes_at
from pipeline_lib.config.merge import COMMAND_LINE, Key, Sources
from pipeline_lib.utils.errors import UserError

SET = "--set"
"""How error messages name the source of a ``--set`` value."""
SET_KEY = "set"
"""The key of Snakemake's ``--config`` that holds settings."""
# Between two settings of one text: blanks, after which a key and `=` follow. A value may hold blanks itself.
_BETWEEN = re.compile(r"\s+(?=[A-Za-z_][\w.-]*=)")


def value_of(text: str) -> Any:
    """Parse a command-line value as JSON (``1e-3``, ``[8, 16]``) or, failing that, YAML (``rgb``, ``{a: 1}``)."""
    try:
        return json.loads(text)
    except ValueError:
        return yaml.safe_load(text)


def split(setting: str) -> tuple[Key, str]:
    """Split ``KEY=VALUE`` into the key's components and the value's text. Raise ``UserError`` if malformed."""
    key, sign, text = setting.partition("=")
    names = tuple(key.strip().split("."))
    if not sign or not all(names):
        raise UserError(
            f"{SET} {setting}: write KEY=VALUE, for example experiments.d3d_demo.objective.distill_weight=10. "
            "docs/configuration.md has every key."
        )
    return names, text


def parsed_value(setting: str, text: str) -> Any:
    """Parse a setting's value. Raise ``UserError`` if it is neither JSON nor YAML."""
    try:
        return value_of(text)
    except (yaml.YAMLError, RecursionError, ValueError):
        raise UserError(f"{SET} {setting}: the value is neither JSON nor YAML.") from None


def _wants_text_alone(model: type[BaseModel], key: Key, values: Any) -> bool:
    """Return whether the schema accepts only strings at a key."""
    kinds = {node.get("type") for node in nodes_at(model, key, values)}
    return kinds == {"string"} or kinds == {"string", "null"}


def _check_entry(sources: Sources, setting: str, names: Key, model: type[BaseModel]) -> None:
    """Reject a key inside an unknown entry, which would create an entry without its required keys."""
    known = sources.values.get(names[0])
    is_by_name = not [key for node in nodes_at(model, names[:1], {}) for key in node.get("properties", {})]
    if len(names) > 2 and is_by_name and names[0] in model.model_fields:
        entries = known if isinstance(known, Mapping) else {}
        if names[1] not in entries:
            raise UserError(f"{SET} {setting}: there is no `{names[1]}` in {names[0]}. {nearest(names[1], entries)}")


def apply(sources: Sources, settings: Sequence[str], model: type[BaseModel]) -> None:
    """Apply overrides to ``sources`` in place, in order.

    Args:
        sources: The merged configuration files.
        settings: Strings such as ``experiments.d3d_demo.seeds=[0, 1]``.
        model: The root schema, which says which values are strings.
    """
    for setting in settings:
        names, text = split(setting)
        _check_entry(sources, setting, names, model)
        value = text if _wants_text_alone(model, names, sources.values) else parsed_value(setting, text)
        nested: Any = value
        for name in reversed(names):
            nested = {name: nested}
        sources.merge(nested, SET)


def of_snakemake(changes: Mapping[str, Any] | None) -> tuple[dict[str, Any], list[str]]:
    """Split Snakemake's ``--config`` into plain values and the space-separated settings in its key ``set``."""
    others = dict(changes or {})
    held = others.pop(SET_KEY, None)
    texts = held if isinstance(held, list) else [] if held is None else [str(held)]
    return others, [setting for text in texts for setting in _BETWEEN.split(str(text).strip()) if setting]


def retype(sources: Sources, model: type[BaseModel]) -> None:
    """Convert the values from Snakemake's ``--config`` to the schema's types, in place.

    Snakemake guesses the type of a plain value (``output=2024`` becomes a number) and keeps values inside braces as
    strings.
    """
    for key in [key for key, origin in sources.origins.items() if origin == COMMAND_LINE]:
        holder: Any = sources.values
        for name in key[:-1]:
            holder = holder.get(name) if isinstance(holder, dict) else None
        if isinstance(holder, dict) and key[-1] in holder:
            holder[key[-1]] = _retyped(holder[key[-1]], key, sources.values, model)


def _retyped(value: Any, key: Key, values: Any, model: type[BaseModel]) -> Any:
    # The schema is slow to build, so it is consulted only for values that could change.
    if isinstance(value, list):
        guessed = [_guessed(item) for item in value]
        return value if guessed == value or set(_item_types(model, key, values)) <= {"string"} else guessed
    if isinstance(value, int | float) and not isinstance(value, bool) and len(key) == 1:
        return str(value) if _wants_text_alone(model, key, values) else value
    return value if _guessed(value) == value or _wants_text_alone(model, key, values) else _guessed(value)


def _guessed(value: Any) -> Any:
    try:
        return value_of(value) if isinstance(value, str) else value
    except (yaml.YAMLError, RecursionError, ValueError):
        return value


def _item_types(model: type[BaseModel], key: Key, values: Any) -> Iterator[str | None]:
    for node in nodes_at(model, key, values):
        if isinstance(node.get("items"), Mapping):
            yield node["items"].get("type")
        for item in node.get("prefixItems", ()):
            yield item.get("type")
