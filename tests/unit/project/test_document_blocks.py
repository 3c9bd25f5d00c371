"""Check that every code block in the docs is tested or marked with a reason, and refers only to things that exist.

``make check`` runs this file. tests/integration/test_document_commands.py runs the blocks.
"""

import argparse
import ast
import contextlib
import importlib
import importlib.util
import io
import json
import re
import tempfile
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import documents
import pytest
import typer
import yaml
from documents import DOCUMENTS, REPOSITORY, RUN, Block, blocks, commands, settings
from snakemake.cli import get_argument_parser

from flowdistill.cli.app import app
from pipeline_lib.config.root import Config
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.rule_files import rule_names
from pipeline_lib.orchestration.runner import stage_parser
from pipeline_lib.stages import stage_names
from pipeline_lib.utils.errors import UserError

pytestmark = pytest.mark.slow

WHAT_TO_DO = (
    "this block is neither run nor marked. Give it a language that tests run (```sh: the project's commands; "
    "```python; ```yaml: what my.yaml may hold, from its first key on), or write directly above it why not: "
    "<!-- not run: needs a GPU -->"
)
INLINE = re.compile(r"`((?:snakemake|flowdistill|make) [^`]+)`")
PLACEHOLDER = re.compile(r"[A-Z][A-Z_]{2,}|…|[{}*]")
every_document = pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)


def load_settings(path: Path) -> Plan:
    """Build the plan that a reader would get by copying all of a document's YAML."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "my.yaml"
        file.write_text(yaml.safe_dump(settings(path), sort_keys=False), encoding="utf-8")
        return load_plan(REPOSITORY, [file])


@cache
def plan_of(path: Path) -> Plan:
    """Return the document's plan, or the default plan if its YAML is invalid, which a separate test reports."""
    try:
        return load_settings(path)
    except UserError:
        return load_plan(REPOSITORY, [])


def parsed(parser: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """Parse a command's arguments, and raise the parser's output as an error if it fails."""
    output = io.StringIO()
    try:
        with contextlib.redirect_stderr(output), contextlib.redirect_stdout(output):
            return parser.parse_args(words)
    except SystemExit:
        raise ValueError(output.getvalue().strip().splitlines()[-1]) from None


def check_names(plan: Plan, names: Sequence[str]) -> None:
    configuration = plan.configuration
    known = {*plan.targets, *configuration.experiments, *configuration.tables, *rule_names(REPOSITORY)}
    for name in names:
        if not PLACEHOLDER.search(name) and "/" not in name and name.split("@")[0] not in known:
            raise ValueError(f"there is no experiment, target, table or rule `{name}`")


def check_snakemake(words: Sequence[str], plan: Plan) -> None:
    options = parsed(snakemake_parser(), words)
    for file in options.configfile or []:
        if Path(file).suffix != ".yaml":
            raise ValueError(f"--configfile takes `{file}` too: put `--` before the target, or the target first")
        if (REPOSITORY / file).is_file():
            plan = load_plan(REPOSITORY, [REPOSITORY / file])
    for value in options.config or []:
        key = value.split("=")[0].split(".")[0]
        if key == "set":
            # Validate the keys and values as a real run would.
            load_plan(REPOSITORY, [], {"set": value.partition("=")[2]})
        elif key not in Config.model_fields:
            raise ValueError(f"--config {value}: there is no key `{key}`")
    for profile in options.profile or []:
        if not (REPOSITORY / profile / "config.yaml").exists():
            raise ValueError(f"there is no profile {profile}")
    check_names(plan, [*map(str, options.targets), *map(str, options.forcerun or ())])
    for setting in words[words.index("--set-resources") + 1 :] if "--set-resources" in words else ():
        rule, colon, _ = setting.partition(":")
        if colon and rule not in rule_names(REPOSITORY):
            raise ValueError(f"--set-resources: there is no rule `{rule}`")


@cache
def snakemake_parser() -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = get_argument_parser()
    return parser


@cache
def root_command() -> Any:
    return typer.main.get_command(app)


def check_flowdistill(words: Sequence[str], plan: Plan) -> None:
    if words and words[0] == "job":
        parsed(stage_parser(stage_names()), words[1:])
        return
    command = root_command()
    while words and hasattr(command, "commands") and not words[0].startswith("-"):
        if words[0] not in command.commands:
            raise ValueError(f"there is no command `{words[0]}`")
        command, words = command.commands[words[0]], words[1:]
    if not words or "--help" in words:
        return
    try:
        options = command.make_context(command.name, list(words)).params
    except typer.TyperException as error:
        raise ValueError(error.format_message()) from None
    for option in ("experiment", "compare_to", "target", "protocol"):
        value = options.get(option)
        values = [str(each) for each in (value if isinstance(value, list | tuple) else [value]) if each]
        if option != "protocol":
            check_names(
                plan, [value for value in values if not Path(value).suffix and value not in ("report", *OUTPUTS)]
            )
        elif unknown := [each for each in values if each not in plan.configuration.protocols]:
            raise ValueError(f"there is no protocol `{unknown[0]}`")


OUTPUTS = ("run", "d3d")
"""What the documents call the output folders of `fit` and `distill`."""
EXPORTED_SCRIPTS = ("exported/predict.py", "d3d/export/predict.py", "run/export/predict.py")
"""The scripts that the documents create with `flowdistill export`."""


def check_make(words: Sequence[str]) -> None:
    known = set(re.findall(r"^([a-z-]+):", (REPOSITORY / "Makefile").read_text(encoding="utf-8"), re.MULTILINE))
    for word in words:
        if "=" not in word and not word.startswith("-") and word not in known:
            raise ValueError(f"there is no target `{word}` of make")


def check_command(words: Sequence[str], plan: Plan, is_run: bool) -> None:
    """Check that a command is valid as written.

    Raises:
        ValueError: If the command is invalid.
    """
    while words and re.fullmatch(r"\w+=.*", words[0]):
        words = words[1:]
    words = words[: next((index for index, word in enumerate(words) if word[0] in "<>"), len(words))]
    match list(words):
        case []:
            return
        case ["snakemake", *rest]:
            check_snakemake(rest, plan)
        case ["flowdistill", *rest]:
            check_flowdistill(rest, plan)
        case ["make", *rest]:
            check_make(rest)
        case ["python", file, *_] if file.endswith(".py"):
            if file not in EXPORTED_SCRIPTS and not (REPOSITORY / file).exists():
                raise ValueError(f"there is no file {file}")
        case [".", ".venv/bin/activate"]:
            return
        case [program, *_] if is_run and program not in documents.PROGRAMS:
            raise ValueError(f"no test knows the program `{program}`: {WHAT_TO_DO}")


def problem_of(check: Callable[[], Any]) -> str | None:
    try:
        check()
    except (ValueError, UserError, SyntaxError, yaml.YAMLError) as error:
        return str(error)
    return None


def check_imports(tree: ast.AST) -> None:
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            module = importlib.import_module(str(node.module))
            known = [*vars(module), *getattr(module, "__all__", ())]
            if missing := [name.name for name in node.names if name.name not in known]:
                raise ValueError(f"{node.module} has no `{missing[0]}`")


def check_block(block: Block) -> None:
    is_run = block.reason is None
    if is_run and block.language not in RUN:
        raise ValueError(WHAT_TO_DO)
    if block.language == "sh":
        for words in commands(block.text):
            if words[0] == "cd" and (REPOSITORY / words[1]).is_dir() and not is_run:
                # Other commands belong to an example project, whose own test runs them.
                break
            if problem := problem_of(lambda words=words: check_command(words, plan_of(block.path), is_run)):  # type: ignore[misc]
                raise ValueError(f"`{' '.join(words)}`: {problem}")
    elif block.language == "json":
        json.loads(block.text)
    elif block.language == "python":
        tree = ast.parse(block.text)
        if is_run:
            check_imports(tree)
    elif block.language == "yaml" and is_run:
        unknown = set(yaml.safe_load(block.text)) - set(Config.model_fields)
        if unknown:
            raise ValueError(f"`{min(unknown)}` is not a key of config.yaml: show the path from the top-level key")


@every_document
def test_every_block_is_run_or_marked_and_refers_only_to_what_exists(path: Path) -> None:
    problems = [(block, problem_of(lambda block=block: check_block(block))) for block in blocks(path)]  # type: ignore[misc]
    actual = [f"{block}: {problem}" for block, problem in problems if problem]
    assert not actual, "\n".join(actual)


@every_document
def test_the_yaml_in_each_document_is_a_valid_configuration(path: Path) -> None:
    """The document's YAML is applied on top of that in docs/configuration.md."""
    load_settings(path)


@every_document
def test_inline_commands_are_valid(path: Path) -> None:
    problems = []
    for command in INLINE.findall(path.read_text(encoding="utf-8")):
        if "…" in command:
            continue
        for words in commands(command):
            problem = problem_of(lambda words=words: check_command(words, plan_of(path), False))  # type: ignore[misc]
            # An inline command may omit its required arguments.
            if problem and not re.search("are required|Missing (argument|option)", problem):
                problems += [f"{path.name}: `{command}`: {problem}"]
    assert not problems, "\n".join(problems)


@every_document
def test_commands_are_in_fenced_blocks(path: Path) -> None:
    """An indented block would be neither marked nor run."""
    indented = re.findall(
        r"^    (?:snakemake|flowdistill|python|torchrun|make) .*$", path.read_text(encoding="utf-8"), re.MULTILINE
    )
    outside = [
        line for line in indented if line.strip() not in {text for b in blocks(path) for text in b.text.split("\n")}
    ]
    assert not outside, f"put between ```sh and ```: {outside[0]}"


@pytest.mark.parametrize(
    ("text", "language", "problem"),
    [
        ("snakemake --cores all --configfile my.yaml distill_k400", "sh", "put `--` before the target"),
        ("snakemake --cores all distil_k400", "sh", "`distil_k400`"),
        ("snakemake --cores all demo --config debug_scael=0.1", "sh", "no key `debug_scael`"),
        ("snakemake --cores all demo --queit", "sh", "unrecognized arguments: --queit"),
        ("flowdistill estimate distill_k400 --tarjet x", "sh", "--tarjet"),
        ("flowdistill pln", "sh", "no command `pln`"),
        ("make tests", "sh", "no target `tests` of make"),
        ("wget somewhere", "sh", "`wget`"),
        ("a b", "", "neither run nor marked"),
        ("from flowdistill import lode", "python", "flowdistill has no `lode`"),
        ("filter: {total: 3}", "yaml", "`filter`"),
    ],
)
def test_broken_commands_are_detected(text: str, language: str, problem: str) -> None:
    with pytest.raises(ValueError, match=re.escape(problem)):
        check_block(Block(REPOSITORY / "README.md", 1, language, text + "\n", None))


def test_a_marker_must_be_directly_above_its_block(tmp_path: Path) -> None:
    file = tmp_path / "one.md"
    file.write_text(
        "<!-- not run: needs a GPU -->\n```sh\nnvidia-smi\n```\n\n<!-- not run: far -->\n\n```sh\nls\n```\n"
    )
    assert [block.reason for block in blocks(file)] == ["needs a GPU", None]
    assert [block.line for block in blocks(file)] == [2, 8]
