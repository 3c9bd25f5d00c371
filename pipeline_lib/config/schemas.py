"""JSON schemas of the configuration files, for completion and validation in editors.

They are generated from the pydantic models and committed, so editors do not need Python.
"""

import json
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from pipeline_lib.config.data import Name
from pipeline_lib.config.experiments import Target
from pipeline_lib.config.root import AnyExperiment, Config
from pipeline_lib.config.training import Recipe
from pipeline_lib.report.paper_tables.config import PaperTable

FOLDER = Path("workflow") / "schemas"
DIALECT = "https://json-schema.org/draft/2020-12/schema"


def _partial(node: Any) -> Any:
    """Relax a schema for partial documents: drop ``required`` and turn ``oneOf`` into ``anyOf``."""
    if isinstance(node, dict):
        relaxed = {key: _partial(value) for key, value in node.items() if key not in ("required", "discriminator")}
        if "oneOf" in relaxed:
            relaxed["anyOf"] = relaxed.pop("oneOf")
        return relaxed
    return [_partial(value) for value in node] if isinstance(node, list) else node


def _by_name(kind: Any, title: str) -> dict[str, Any]:
    """Build the schema of a file of named entries. Names that begin with ``_`` only hold YAML anchors."""
    schema = TypeAdapter(dict[Name, kind]).json_schema()
    schema["patternProperties"]["^_"] = {"type": "object"}
    return schema | {"title": title, "additionalProperties": False}


def schemas() -> dict[str, str]:
    """Return the JSON text of each schema, keyed by its file name in ``workflow/schemas``."""
    by_filename = {
        # An overlay may set as little as one key of one experiment.
        "config.json": _partial(Config.model_json_schema()) | {"title": "config.yaml and its overlays"},
        "experiments.json": _by_name(AnyExperiment, "A file of workflow/experiments"),
        "recipe.json": Recipe.model_json_schema() | {"title": "A file of workflow/recipes"},
        "targets.json": _by_name(Target, "workflow/targets.yaml"),
        "tables.json": _by_name(PaperTable, "A file of workflow/tables"),
    }
    return {
        name: json.dumps({"$schema": DIALECT} | schema, indent=2, ensure_ascii=False) + "\n"
        for name, schema in by_filename.items()
    }


def outdated(folder: Path) -> list[str]:
    """Return the names of the schemas in ``folder`` that are missing or out of date."""
    return [
        name
        for name, text in schemas().items()
        if not (folder / name).is_file() or (folder / name).read_text(encoding="utf-8") != text
    ]
