"""An MkDocs hook that replaces each ``<!-- generated: NAME -->`` with a reference from the code."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

import flowdistill
from flowdistill.cli.app import app
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.orchestration.plan import load_plan

ROOT = Path(__file__).parents[1]
ENTRY_POINTS = ("fit", "load_model", "Predictor")
RETURNED = ("inference.timeline.Timeline", "inference.events.Event")


def _cell(text: str) -> str:
    """Join the lines of a table cell, and escape its vertical bars. Inside code spans, they need no escaping."""
    parts = re.split(r"(`+[^`]+`+)", " ".join(text.split()))
    return "".join(part if part.startswith("`") else part.replace("|", "&#124;") for part in parts)


def _table(header: list[str], rows: list[list[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(map(_cell, row)) + " |" for row in lines)


def readme() -> Iterator[str]:
    """Yield the README, with its links relative to the site."""
    text = (ROOT / "README.md").read_text("utf-8").replace("](docs/", "](").replace('src="docs/', 'src="')
    yield re.sub(r"\[([^]]+)\]\((?:CONTRIBUTING\.md|CHANGELOG\.md|CITATION\.cff)\)", r"`\1`", text)


def _type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return ", ".join(dict.fromkeys(map(_type, options)))
    if "enum" in schema or "const" in schema:
        return ", ".join(f"`{value}`" for value in schema.get("enum", [schema.get("const")]))
    values = schema.get("additionalProperties") or next(iter(schema.get("patternProperties", {}).values()), None)
    if isinstance(inner := schema.get("items") or values, dict):
        return f"{'list' if 'items' in schema else 'mapping'} of {_type(inner)}"
    return str(schema.get("type", "any"))


def _fields(section: dict[str, Any]) -> str:
    """Return the table of the keys in a section of a JSON schema."""
    rows = []
    for key, field in section["properties"].items():
        default = field.get("default", {})
        shown = "" if isinstance(default, dict) else f"`{json.dumps(default, ensure_ascii=False)}`"
        rows.append([f"`{key}`", _type(field), shown, field.get("description", "")])
    return _table(["key", "type", "default", "meaning"], rows)


def keys() -> Iterator[str]:
    """Yield a table for each section of the configuration's JSON schema, in the order in which they are referred to."""
    schema = json.loads((ROOT / "workflow/schemas/config.json").read_text("utf-8"))
    sections, names = schema.pop("$defs") | {"Top level": schema}, ["Top level"]
    for name in names:
        section = sections[name]
        names += [
            other for other in dict.fromkeys(re.findall(r'\$defs/(\w+)"', json.dumps(section))) if other not in names
        ]
        yield f"## {name}"
        yield section.get("description", "").partition("\n\n")[0]
        yield _fields(section) if section.get("properties") else _type(section)


def model_options() -> Iterator[str]:
    """Yield the models, the endpoints and the options of each family of networks."""
    families = defaultdict(list)
    for name, entry in NETWORKS.items():
        families[entry.options_model].append(name)

    for family, names in families.items():
        schema = family.model_json_schema()
        summary = schema["description"].partition(" (pipeline_lib")[0]
        yield f"## {schema['title'].removesuffix('Options')}"
        yield f"{summary}."
        yield "Models: " + ", ".join(f"`{name}`" for name in names)
        yield "Endpoints: " + ", ".join(f"`{name}`" for name in family().endpoints)
        yield _fields(schema)


def cli(command: Any = None, path: str = "flowdistill") -> Iterator[str]:
    """Yield the help of every command."""
    command = command or typer.main.get_command(app)
    if hasattr(command, "commands"):
        for name, child in command.commands.items():
            yield from () if child.hidden else cli(child, f"{path} {name}")
        return
    context = typer.Context(command)
    records = filter(None, (parameter.get_help_record(context) for parameter in command.params))
    rows = [[f"`{names}`", meaning] for names, meaning in records]
    yield f"## {path.removeprefix('flowdistill ')}"
    for paragraph in command.help.split("\n\n"):
        has_aligned_columns = "  " in paragraph
        yield f"```text\n{paragraph}\n```" if has_aligned_columns else paragraph
    yield _table(["argument", "meaning"], rows) if rows else ""


def api() -> Iterator[str]:
    """Yield a mkdocstrings directive for each public name, and for the classes that these return."""
    for name in dict.fromkeys([*ENTRY_POINTS, *flowdistill.__all__]):
        yield f"::: {getattr(flowdistill, name).__module__}.{name}"
    yield from (f"::: flowdistill.{name}" for name in RETURNED)


def tables() -> Iterator[str]:
    """Yield every table of the papers, with the experiments that reproduce its rows."""
    for name, table in load_plan(ROOT).configuration.tables.items():
        rows, columns = [], [column for column in table.columns if any(column in row.reported for row in table.rows)]
        for row in table.rows:
            ours = [f"`{one}`" for one in (*row.ours, *filter(None, [row.command]))]
            ours = ours if len(ours) <= 3 else [ours[0], "…", ours[-1]]
            numbers = [f"{row.reported[column]:g}" if column in row.reported else "" for column in columns]
            rows.append([row.label, *numbers, ", ".join(ours) or row.standing()])
        yield f"## {table.source}"
        yield f"`{name}`: {table.description}."
        yield _table(["", *(table.columns[column].label for column in columns), "ours"], rows)
        yield from (f"**{row.label}.** {row.differs}" for row in table.rows if row.differs)
        yield from table.notes


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Fill in the generated parts of a page."""
    parts = {part.__name__: part for part in (readme, keys, model_options, cli, api, tables)}
    return re.sub(r"<!-- generated: (\w+) -->", lambda match: "\n\n".join(parts[match[1]]()), markdown)
