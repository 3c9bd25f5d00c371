"""Define the edits that the review page sends, and the key by which they refer to a video.

An edit changes the stored labels once, when it is saved, and is never applied again (see ``store``).
"""

import csv
import io
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from flowdistill.temporal.events import Span
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.datasets.schema import TEST
from pipeline_lib.utils.errors import UserError

CLIP_ACTIONS = ("label", "unlabel", "skip")
RECORDING_ACTIONS = ("add", "delete", "reviewed", "reject", "checked")
CONFLICT_ACTIONS = ("keep_page", "keep_file")
"""The two ways to resolve labels that have changed both on the page and in the label file."""
STUDY_ACTIONS = ("define", "rename", "key", "train")
"""The actions that concern all videos."""
_PRINTABLE = r"^[^\x00-\x1f]*$"


class VideoKey(NamedTuple):
    """Identifies a video by its file's content digest, the seconds of a trimmed clip, and a recording's region."""

    content: str
    start: float | None = None
    end: float | None = None
    region: str = ""


class Edit(BaseModel):
    """One change of the labels. The edits of a step, such as moving a bout, are saved and undone together."""

    model_config = ConfigDict(allow_inf_nan=False)

    action: Literal[
        "label", "unlabel", "skip",
        "add", "delete", "reviewed", "reject", "checked",
        "keep_page", "keep_file",
        "define", "rename", "key", "train",
    ]  # fmt: skip
    label: str = Field(default="", pattern=_PRINTABLE)
    """Class names separated by ``|``. For ``reviewed``, these are the classes that were coded; empty means all."""
    start: float | None = Field(default=None, ge=0)
    end: float | None = None
    reason: str = ""
    """Why the clip was shown: ``typical``, ``uncertain``, ``random`` or ``check``. For an event, ``suggestion``."""
    name: str = Field(default="", pattern=_PRINTABLE)
    """The training coder, or the new key or name of the class ``label``. An empty new name deletes it."""
    coder: str = Field(default="", pattern=_PRINTABLE)
    """The coder whose labels are edited. The unnamed coder is the empty string."""
    source: Literal["", "accepted", "blind"] = ""
    """Whether the label is an accepted suggestion or was made in blind mode. It is empty for other hand labels."""
    multi_label: bool | None = None
    """Whether classes may overlap. If so, an added bout does not imply that the other classes are absent."""

    @model_validator(mode="after")
    def _check_action(self) -> Self:
        needs_label = self.action in ("label", "add", "delete", "reject", "checked", "define", "rename", "key")
        if needs_label and not all(map(str.strip, self.label.split("|"))):
            raise ValueError(f"`{self.action}` needs a label")
        if self.action in RECORDING_ACTIONS and (self.end is None or self.span.start > self.end):
            raise ValueError(f"`{self.action}` needs a start before its end")
        return self

    @classmethod
    def parse(cls, row: Mapping[str, object], origin: str) -> Self:
        """Validate a row, whose empty cells take their defaults. ``origin`` names it in the ``UserError``."""
        try:
            return cls.model_validate({column: cell for column, cell in row.items() if cell != ""})
        except ValidationError as error:
            problem = error.errors()[0]
            raise UserError(" ".join(map(str, [f"{origin}:", *problem["loc"], problem["msg"]]))) from None

    @property
    def span(self) -> Span:
        """The time span that this edit of a recording applies to."""
        return Span(self.start or 0.0, self.end or 0.0)

    @property
    def is_accepted(self) -> bool:
        """Whether the label was suggested by a model."""
        return self.source == "accepted" or self.reason == "suggestion"

    @property
    def labels(self) -> tuple[str, ...]:
        """The class names in ``label``."""
        return tuple(name.strip() for name in self.label.split("|") if name not in ("", NO_CLASS))


def to_csv(columns: Iterable[str], rows: Iterable[Mapping[str, object]]) -> bytes:
    """Format the given columns of ``rows`` as a UTF-8 CSV."""
    text = io.StringIO()
    writer = csv.DictWriter(text, list(columns), extrasaction="ignore", lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue().encode()


def held_out_subset(subsets: Iterable[str]) -> str:
    """Return the subset for which no prediction is shown: the test set if there is one, or else the validation set."""
    return TEST if TEST in subsets else "validation"


def rename_labels(labels: Iterable[str], names: Mapping[str, str]) -> tuple[str, ...]:
    """Replace class names by their entry in ``names``, and drop those that become empty or duplicates."""
    return tuple(dict.fromkeys(filter(None, (names.get(label, label) for label in labels))))
