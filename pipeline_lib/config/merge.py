"""Merging of configuration files, tracking which file set each value."""

import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_yaml

Key = tuple[str, ...]

WORKFLOW_FOLDER = Path("workflow")
COMMAND_LINE = "--config or --configfile"
"""Snakemake merges both before the workflow sees them."""
_TOP_LEVEL_KEY = re.compile(r"""^["']?(\w+)["']? *:""", re.MULTILINE)


class _UniqueKeyLoader(yaml.CSafeLoader):
    """Safe YAML loader that rejects duplicate keys."""


def _construct_unique_mapping(loader: _UniqueKeyLoader, node: yaml.MappingNode) -> dict[Any, Any]:
    names = set()
    for key, _ in node.value:
        name = str(key.value)
        if name in names and name != "<<":
            raise yaml.constructor.ConstructorError(None, None, f"the key {name!r} occurs twice", key.start_mark)
        names.add(name)
    return loader.construct_mapping(node, deep=True)


# YAML 1.1 parses 1e-3 as a string because it has no decimal point, but learning rates are written that way.
_UniqueKeyLoader.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+]?[0-9]+(\.[0-9]*)?[eE][-+]?[0-9]+$"), list("-+0123456789")
)
_UniqueKeyLoader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _construct_unique_mapping)


def read_yaml(path: Path) -> dict[str, Any]:
    """Read a YAML file that contains a mapping. An empty file gives an empty mapping."""
    try:
        content = _parsed(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise UserError(f"{path}: there is no such configuration file.") from error
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{path}: the configuration file cannot be read: {error}.") from error
    except ValueError as error:
        raise UserError(f"{path}: this is not a configuration: {error}.") from error
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f"{path}:{mark.line + 1}" if mark is not None else f"{path}"
        raise UserError(f"{location}: this is not valid YAML: {getattr(error, 'problem', None) or error}.") from error
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise UserError(f"{path}: a mapping of keys to values is expected, not {content!r:.60}.")
    return dict(_with_text_keys(content))


@functools.lru_cache(maxsize=256)
def _parsed(text: str) -> Any:
    """Parse YAML, cached because the configuration is read more than once. Callers must copy the result."""
    # The loader derives from CSafeLoader, so it constructs plain data only.
    return parse_yaml(text, _UniqueKeyLoader)


def _with_text_keys(value: Any) -> Any:
    """Return a deep copy with all keys as strings (YAML parses ``400:`` as an int)."""
    if isinstance(value, dict):
        return {str(key): _with_text_keys(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_text_keys(item) for item in value]
    return value


class SweepPoint(NamedTuple):
    """The sweep that an experiment belongs to, and its values by dotted key."""

    sweep: str
    values: dict[str, Any]


@dataclass
class Sources:
    """Merged configuration values, with the file that last set each key."""

    values: dict[str, Any] = field(default_factory=dict)
    origins: dict[Key, str] = field(default_factory=dict)
    workflow: set[str] = field(default_factory=set)
    """The built-in files."""
    sweep_points: dict[str, SweepPoint] = field(default_factory=dict)
    """The experiments that sweeps have created."""
    chosen_presets: dict[str, str] = field(default_factory=dict)
    """The presets that ``preset: auto`` has chosen for this hardware, by dataset."""

    def merge(self, values: Mapping[str, Any], origin: str) -> None:
        """Merge in ``values`` from ``origin``. Mappings are merged recursively; other values are replaced."""
        self._merge(self.values, values, origin, ())

    def _merge(self, target: dict[str, Any], values: Mapping[str, Any], origin: str, at: Key) -> None:
        for name, value in values.items():
            key = (*at, str(name))
            self.origins[key] = origin
            if isinstance(value, Mapping):
                child = target.get(name)
                if not isinstance(child, dict):
                    child = target[name] = {}
                self._merge(child, value, origin, key)
            else:
                target[name] = value

    def users_experiments(self) -> set[str]:
        """Return the experiments that are defined or modified outside the built-in files."""
        user_keys = (key for key, origin in self.origins.items() if origin not in self.workflow)
        return {key[1] for key in user_keys if key[0] == "experiments" and len(key) > 1}

    def origin(self, key: Key) -> str:
        """Return the file that set ``key`` or, failing that, its closest parent key."""
        for length in range(len(key), 0, -1):
            if key[:length] in self.origins:
                return self.origins[key[:length]]
        return next(iter(self.origins.values()), "config.yaml")


def _entries(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*.yaml") if not path.name.startswith((".", "_")))


def _add_entry(sources: Sources, section: str, name: str, value: Any, path: Path) -> None:
    if name in sources.values.get(section, {}):
        first = sources.origin((section, name))
        raise UserError(f"{path}: {section}.{name} is already defined in {first}. Choose another name.")
    if not isinstance(value, Mapping):
        raise UserError(f"{path}: {name} is {value!r:.60}; a mapping of keys to values is expected.")
    sources.merge({section: {name: value}}, str(path))


def _words(value: Any) -> set[str]:
    return set(re.findall(r"\w+", str(value)))


def _needed_entries(files: Mapping[str, list[Path]], names: set[str]) -> dict[Path, set[str]] | None:
    """Find the built-in entries among ``names`` and all that they refer to. Return None if all are needed."""
    texts = {path: path.read_text("utf-8", "replace") for paths in files.values() for path in paths}
    # The experiments of a sweep have no key in their file.
    if any("sweep:" in text for text in texts.values()):
        return None
    defined = {path: set(_TOP_LEVEL_KEY.findall(text)) for path, text in texts.items()}
    table_words = _words(" ".join(texts[path] for path in files["tables"]))
    needed: dict[Path, set[str]] = {path: set() for path in texts}
    while True:
        pending = [path for path in texts if (names & defined[path]) - needed[path]]
        if not pending:
            return needed
        for path in pending:
            needed[path] = names & defined[path]
            # The report of a paper's experiment quotes every table that lists it, and those list nearly all others.
            if path in files["tables"] or (path in files["experiments"] and needed[path] & table_words):
                return None
            entries = read_yaml(path)
            names = names | _words([entries.get(name) for name in needed[path]])


def read_sources(
    base: Path, layers: Sequence[tuple[Mapping[str, Any], str]], requested: Iterable[str] | None
) -> Sources:
    """Read and merge the built-in files, and the user's values on top of them.

    The built-in files are in ``workflow/`` next to ``base``: ``presets/*.yaml`` (sections of the configuration),
    ``recipes/*.yaml`` (one recipe per file, named after it), ``experiments/*.yaml``, ``targets.yaml`` and
    ``tables/*.yaml``. Entries whose names begin with ``_`` only hold YAML anchors.

    Args:
        base: The path of config.yaml.
        layers: The user's values, each with its origin, such as a file. Later ones take precedence.
        requested: Unless None, built-in experiments, targets and tables are loaded only if their name occurs here, in
            the user's sources or in another loaded entry. A table, or an experiment that one lists, loads all of them.
    """
    sources = Sources()
    folder = base.parent / WORKFLOW_FOLDER
    for path in _entries(folder / "presets"):
        sources.merge(read_yaml(path), str(path))
    for path in _entries(folder / "recipes"):
        _add_entry(sources, "recipes", path.stem, read_yaml(path), path)

    files = {
        "experiments": _entries(folder / "experiments"),
        "targets": list(folder.glob("targets.yaml")),
        "tables": _entries(folder / "tables"),
    }
    needed = (
        None if requested is None else _needed_entries(files, _words([*requested, *(values for values, _ in layers)]))
    )
    for section, paths in files.items():
        for path in paths:
            if needed is None or needed[path]:
                for name, value in read_yaml(path).items():
                    if not name.startswith("_") and (needed is None or name in needed[path]):
                        _add_entry(sources, section, name, value, path)

    sources.workflow = set(sources.origins.values())
    for values, origin in layers:
        sources.merge(_with_text_keys(dict(values)), origin)
    return sources
