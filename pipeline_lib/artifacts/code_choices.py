"""Store what the user has decided about a code edit: to keep an artifact, or to recompute it.

To keep an artifact is to declare that the edited code gives the same result as the earlier code. The earlier code then
stands in for the edited code in the job's key and in the provenance digest, so that finished results, stored versions
and checkpoints all remain valid. If the artifact is computed later, its provenance names the code that really ran.
"""

from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal

from pipeline_lib.artifacts.checksums import CorruptFileError, read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils.platforms import user_name

EXCLUDE_FROM_FINGERPRINT = True

_FILE = "code_choices.json"


def code_changes(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """List the differences between two results of ``code_identity``, as in ``pipeline_lib.motion.raft changed``."""
    changes = []
    if old["version"] != new["version"]:
        changes.append(f"stage version {old['version']} → {new['version']}")
    for source in sorted(old["edits"] | new["edits"]):
        if old["edits"].get(source) != new["edits"].get(source):
            changes.append(f"{source} changed")
    return changes


@dataclass(frozen=True)
class CodeChoice:
    """A decision about one artifact and one edit.

    Attributes:
        action: Whether the artifact is kept or recomputed.
        earlier_code: The ``code_identity`` under which the artifact was recorded.
        code: The ``code_identity`` after the edit.
    """

    action: Literal["keep", "recompute"]
    earlier_code: dict[str, Any]
    code: dict[str, Any]
    user: str | None = field(default_factory=user_name)
    date: str = field(default_factory=lambda: f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC")

    def describe(self) -> str:
        """Say who decided what, and about which edit."""
        changes = "; ".join(code_changes(self.earlier_code, self.code))
        return f"{self.user or 'a user'} chose to {self.action} it after a code edit, on {self.date} ({changes})"


def read_choices(layout: Layout, name: str) -> list[CodeChoice]:
    """Read the choices about an artifact, oldest first. If their file is corrupt, the user is simply asked again."""
    path = layout.token(name, _FILE)
    try:
        return [CodeChoice(**values) for values in read_checked_json(path)["choices"]] if path.is_file() else []
    except CorruptFileError:
        return []


def _write_choices(layout: Layout, name: str, choices: list[CodeChoice]) -> None:
    write_checked_json(layout.token(name, _FILE), {"choices": list(map(asdict, choices))})


def record_choice(layout: Layout, name: str, choice: CodeChoice) -> None:
    """Store a choice about an artifact. It replaces any earlier choice about the same code."""
    others = [other for other in read_choices(layout, name) if other.code != choice.code]
    _write_choices(layout, name, [*others, choice])


def forget_kept_code(layout: Layout, name: str) -> None:
    """Withdraw all choices to keep an artifact, so that its next result is recorded under the code that computes it."""
    choices = read_choices(layout, name)
    if any(choice.action == "keep" for choice in choices):
        _write_choices(layout, name, [choice for choice in choices if choice.action != "keep"])


def code_in_key(layout: Layout, name: str, code: dict[str, Any]) -> dict[str, Any]:
    """Return the code identity that enters an artifact's key, given the ``code`` that its job would run."""
    for choice in read_choices(layout, name):
        if choice.action == "keep" and choice.code == code:
            return choice.earlier_code
    return code
