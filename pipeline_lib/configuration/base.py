"""The base of every configuration model: unknown keys are fatal, values are frozen."""

import ast
import inspect
import os
import re
import textwrap
from collections.abc import Collection
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import AfterValidator, BaseModel, ConfigDict, GetJsonSchemaHandler
from pydantic_core import CoreSchema, to_jsonable_python


def _local_path(value: str) -> str:
    if re.match(r"[A-Za-z][\w+.-]*://", value):
        raise ValueError(f"{value!r} is a URL, but only local paths are supported; mount the storage or copy the files")
    return os.path.expanduser(value)  # noqa: PTH111 (Path would normalize the rest of the text)


PathText = Annotated[str, AfterValidator(_local_path)]
"""A path as people write it: ``~`` is the home folder, as in a shell."""


class Section(BaseModel):
    """A section of the configuration. Unknown keys and implicit conversions are errors.

    The string below a field is its description in the JSON schemas.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True)

    @classmethod
    def __get_pydantic_json_schema__(cls, core_schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        # pydantic's use_attribute_docstrings reads every model's source on import, a third of a second of each command.
        schema = handler(core_schema)
        properties = handler.resolve_ref_schema(schema).get("properties", {})
        described: dict[str, str] = {}
        for ancestor in reversed(cls.__mro__):
            if issubclass(ancestor, Section):
                described |= _docstrings_below(ancestor)
        for name, field in cls.model_fields.items():
            if name in described:
                properties[field.alias or name]["description"] = described[name]
        return schema


def _docstrings_below(model: type[Section]) -> dict[str, str]:
    """The string below each attribute of a class's own body, by the attribute's name."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(model))).body
    assert isinstance(definition, ast.ClassDef)
    return {
        field.target.id: inspect.cleandoc(below.value.value)
        for field, below in pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name)
        if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant) and isinstance(below.value.value, str)
    }


def non_default(section: BaseModel, exclude: Collection[str] = ()) -> dict[str, Any]:
    """Dump the values that differ from their defaults, so that a key added by an update changes no job's identity.

    Unlike ``model_dump(exclude_defaults=True)`` this keeps tags, such as the ``name`` of an objective.
    """
    values = {}
    for name, field in type(section).model_fields.items():
        value, is_tag = getattr(section, name), get_origin(field.annotation) is Literal
        is_tag = is_tag and len(get_args(field.annotation)) == 1
        if name not in exclude and not field.exclude and (is_tag or value != field.default):
            values[name] = non_default(value) if isinstance(value, BaseModel) else to_jsonable_python(value)
    return values


def named_file(value: str) -> Path | None:
    """The file that a value names, whether it exists or not; None if the value is a mere name, such as ``COCO_V1``."""
    path = Path(value).expanduser()
    return path if path.is_file() or path.suffix or "/" in value else None
