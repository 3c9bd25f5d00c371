"""Read the path patterns that the rules in ``rules/`` declare.

The rules are the only place that says which files a stage reads and writes. Commands such as ``flowdistill status``
need the same graph as Snakemake, whose public API does not expose rules, so the patterns are read from the source.
"""

import ast
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from pipeline_lib.utils.errors import UserError

_HEADER = re.compile(r"^ *(?:rule|checkpoint|use rule \w+ as) (\w+)(?: with)?:", re.MULTILINE)
_CALL = re.compile(r"^[^#\n]*?\b((reads|writes|stage_arguments)\()", re.MULTILINE)


@dataclass(frozen=True)
class StageRule:
    """The declaration of a stage. All patterns are relative to the output root.

    Attributes:
        name: The rule's name.
        stage: The module in ``pipeline_lib.stages``.
        inputs: The patterns in ``reads``, by name. ``*`` stands for all shards of the dataset.
        outputs: The patterns in ``writes``. The first file names the job, and stores the provenance.
    """

    name: str
    stage: str
    inputs: Mapping[str, str]
    outputs: tuple[str, ...]

    @cached_property
    def _expressions(self) -> list[re.Pattern[str]]:
        escaped = (re.escape(pattern).replace(r"\*", "[^/]+") for pattern in self.outputs)
        return [re.compile(re.sub(r"\\\{(\w+)\\\}", r"(?P<\1>[^/]+)", pattern)) for pattern in escaped]

    def match(self, path: str) -> dict[str, str] | None:
        """Return the wildcards with which this rule writes a path below the output root, or None if it does not."""
        for expression in self._expressions:
            match = expression.fullmatch(path)
            if match:
                return match.groupdict()
        return None


def _rule_bodies(project: Path) -> Iterator[tuple[Path, str, str]]:
    """Yield the file, the name and the text of each named rule."""
    for path in [*project.glob("Snakefile"), *sorted(project.glob("rules/*.smk"))]:
        _, *pieces = _HEADER.split(path.read_text(encoding="utf-8"))
        for name, body in zip(pieces[::2], pieces[1::2], strict=True):
            yield path, name, body


def rule_names(project: Path) -> set[str]:
    """Return the names of a project's rules, without those that are generated for its targets."""
    return {name for _, name, _ in _rule_bodies(project)}


def _literal_arguments(text: str) -> tuple[tuple[str, ...], dict[str, str]]:
    """Parse the call at the start of ``text``. Raise ``ValueError`` unless all of its arguments are literals."""
    for parenthesis in re.finditer(r"\)", text):
        with suppress(SyntaxError):
            call = ast.parse(text[: parenthesis.end()], mode="eval").body
            assert isinstance(call, ast.Call)
            keywords = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in call.keywords}
            return tuple(map(ast.literal_eval, call.args)), keywords
    raise ValueError("the call does not end")


def read_stage_rules(project: Path) -> dict[str, StageRule]:
    """Return the declaration of each stage that has a cache key, by the stage's name.

    Args:
        project: The folder of the Snakefile.

    Raises:
        UserError: If a declaration is incomplete, is not written with literal strings, or contradicts another.
    """
    rules: dict[str, StageRule] = {}
    for path, name, body in _rule_bodies(project):
        starts = {match[2]: match.start(1) for match in _CALL.finditer(body)}
        if "stage_arguments" not in starts:
            continue
        try:
            _, inputs = _literal_arguments(body[starts["reads"] :])
            outputs, _ = _literal_arguments(body[starts["writes"] :])
            (stage,), _ = _literal_arguments(body[starts["stage_arguments"] :])
        except (KeyError, ValueError) as error:
            raise UserError(
                f"{path}: the rule {name} must call `reads`, `writes` and `stage_arguments`, with plain strings as "
                "their arguments. See docs/snakemake.md."
            ) from error

        rule = StageRule(name, stage, inputs, outputs)
        if rules.setdefault(stage, rule) != rule:
            raise UserError(
                f"{path}: the rules {rules[stage].name} and {name} declare the stage {stage} differently. Give each "
                "rule its own module in pipeline_lib/stages."
            )
    return rules
