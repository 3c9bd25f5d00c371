"""Base class of all configuration models: immutable, with unknown keys rejected."""

import ast
import inspect
import os
import re
import sys
from collections.abc import Collection, Mapping
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, GetJsonSchemaHandler
from pydantic_core import CoreSchema, to_jsonable_python

from pipeline_lib.utils.platforms import forward_slashes
from pipeline_lib.utils.storage import as_path, is_remote

Fraction = Annotated[float, Field(ge=0, le=1)]
"""A number in [0, 1]."""
PositiveFraction = Annotated[float, Field(gt=0, le=1)]
"""A number in (0, 1]."""
ProperFraction = Annotated[float, Field(ge=0, lt=1)]
"""A number in [0, 1)."""


def _local_path(value: str) -> str:
    if re.match(r"[A-Za-z][\w+.-]*://", value):
        without_secrets = re.sub(r"(?<=://).*@|\?.*", "", value)
        raise ValueError(f"{without_secrets!r} is a URL; only videos and annotations may be one, in s3:// or gs://")
    return forward_slashes(os.path.expanduser(value))  # noqa: PTH111 (Path would normalize the rest of the text)


PathText = Annotated[str, AfterValidator(_local_path)]
"""A path in which ``~`` expands to the home directory. Its separator becomes ``/`` on Windows too."""


def _source_path(value: str) -> str:
    return str(as_path(value)) if is_remote(value) else _local_path(value)


SourceText = Annotated[str, AfterValidator(_source_path)]
"""A ``PathText``, or a URL in object storage (``s3://``, ``gs://``)."""


class Section(BaseModel):
    """Base class of configuration sections. Unknown keys and implicit conversions are errors.

    Attribute docstrings become the field descriptions in the JSON schemas.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True)

    def non_default_mappings(self) -> dict[str, Any]:
        """Return the fields that are plain mappings filled in with defaults, without those. See ``non_default``."""
        return {}

    @classmethod
    def __get_pydantic_json_schema__(cls, core_schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        # Parse docstrings lazily: pydantic's use_attribute_docstrings adds 0.3 s of import time to every command.
        schema = handler(core_schema)
        properties = handler.resolve_ref_schema(schema).get("properties", {})
        descriptions: dict[str, str] = {}
        for ancestor in reversed(cls.__mro__):
            if issubclass(ancestor, Section):
                descriptions |= _attribute_docstrings(ancestor)
        for name, field in cls.model_fields.items():
            if name in descriptions:
                properties[field.alias or name]["description"] = descriptions[name]
        return schema


@cache
def _class_bodies(module: str) -> dict[str, list[ast.stmt]]:
    """Parse the classes of a module once, whereas ``inspect.getsource`` would parse the module again for each class."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except (KeyError, OSError, TypeError):  # A plug-in may be defined in a notebook, which has no source file.
        return {}
    return {node.name: node.body for node in tree.body if isinstance(node, ast.ClassDef)}


def _attribute_docstrings(model: type[Section]) -> dict[str, str]:
    """Return the attribute docstrings defined directly in ``model``, keyed by attribute name."""
    body = _class_bodies(model.__module__).get(model.__qualname__, [])
    docstrings = {}
    for pair in pairwise(body):
        match pair:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                docstrings[name] = inspect.cleandoc(text)
    return docstrings


def non_default(section: Section, exclude: Collection[str] = ()) -> dict[str, Any]:
    """Dump the values that differ from their defaults, so that a key added by an update changes no job's identity.

    Unlike ``model_dump(exclude_defaults=True)`` this keeps tags, such as the ``name`` of an objective.
    """
    values = {}
    for name, field in type(section).model_fields.items():
        value = getattr(section, name)
        is_tag = get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
        if name not in exclude and not field.exclude and (is_tag or value != field.default):
            values[name] = non_default(value) if isinstance(value, Section) else to_jsonable_python(value)
    return values | (section.model_extra or {}) | section.non_default_mappings()


def flatten(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings to dotted keys, such as ``recipe.sampling.crop``."""
    leaves: dict[str, Any] = {}
    for name, value in values.items():
        if isinstance(value, Mapping):
            leaves |= flatten(value, f"{prefix}{name}.")
        else:
            leaves[f"{prefix}{name}"] = value
    return leaves


def named_file(value: str) -> Path | None:
    """Interpret ``value`` as a file path, which need not exist. Return None for a bare name such as ``COCO_V1``."""
    path = Path(value).expanduser()
    return path if path.is_file() or path.suffix or "/" in forward_slashes(value) else None
