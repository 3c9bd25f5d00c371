"""Define the files in the folder ``codings/`` of a run. Each file holds one record (docs/review-reference.md)."""

import math
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import BaseModel, ConfigDict, Field, NonNegativeInt, PositiveInt, TypeAdapter, model_validator

from flowdistill.study.codings.edits import VideoKey, rename_labels
from flowdistill.study.codings.marks import ROUNDING_SECONDS, Mark, Marks
from flowdistill.temporal.events import Span
from flowdistill.temporal.regions import Region
from pipeline_lib.artifacts.checksums import digest

Labels = tuple[str, ...]
Box = tuple[NonNegativeInt, NonNegativeInt, PositiveInt, PositiveInt]
LENGTH_TOLERANCE_SECONDS = 0.25
"""How much the length of a video may change when it is remuxed or compressed."""


class RecordKey(NamedTuple):
    """Identifies a record by its video, its coder's name in lowercase, and the ``box`` and ``twin`` of a coding."""

    video: VideoKey
    coder: str = ""
    box: Box | None = None
    twin: int = 1


SETTINGS_KEY = RecordKey(VideoKey(""))


class _Model(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


class CodedVideo(_Model):
    """The video file that was coded."""

    name: str
    """The path below the folder of videos. It appears in messages, and only tells identical files apart."""
    content: str = Field(min_length=1)
    """The digest of the file's size and of its first and last 64 KiB."""
    seconds: float | None = None
    size: tuple[PositiveInt, PositiveInt] | None = None
    """The width and height of a recording, in pixels."""
    fps: float | None = None


class _Record(_Model):
    """The fields that say who changed a record, and when."""

    kind: str
    authors: tuple[str, ...] = ()
    created: str = ""
    edited: str = ""
    step: int = 0
    """The latest step that changed the record. The page sends it back, so that an outdated tab is detected."""
    versions: dict[str, int] = Field(default={}, exclude=True)
    """Unused. Existing runs have this key in their files."""

    def has_same_content(self, other: "_Record") -> bool:
        """Return whether two records are equal apart from their history."""
        if other is self:
            return True
        history = {*_Record.model_fields, "video"}
        fields = type(self).model_fields.keys() - history
        return type(self) is type(other) and all(getattr(self, name) == getattr(other, name) for name in fields)

    def to_json(self) -> bytes:
        """Format the record with one mark per line."""
        text = self.model_dump_json(indent=1).encode()
        # Only the members of a mark or a style are nested this deeply. JSON strings cannot contain line breaks.
        for indented, flat in [(b",\n   ", b", "), (b"\n   ", b""), (b"\n  ]", b"]"), (b"\n  }", b"}")]:
            text = text.replace(indented, flat)
        return text + b"\n"


class ClassStyle(_Model):
    """The color of a class, and its keyboard shortcut, which is empty if it has none."""

    color: str = Field(pattern=r"^#[0-9a-fA-F]{6}$")
    key: str


class Settings(_Record):
    """The choices that concern the whole study."""

    kind: Literal["study"] = "study"
    styles: dict[str, ClassStyle] = {}
    defined: Labels = ()
    """The classes that were created on the page."""
    renamed: dict[str, str] = {}
    """The name that the page has given to a class of the label files. An empty name means that it was deleted."""
    renamed_digests: dict[str, str] = {}
    """A digest of the labels that the label files had for each class in ``renamed``, by which a change is detected."""
    former_names: dict[str, str] = {}
    """Like ``renamed``, but for all classes. Earlier models may use the former names."""
    training_coder: str | None = None
    copies: tuple[tuple[str, str], ...] = ()
    """The old and the new checksum of each accepted replacement. Exported labels may still state the old one."""

    @property
    def key(self) -> RecordKey:
        """The key of the record."""
        return SETTINGS_KEY

    @property
    def title(self) -> str:
        """A description for messages."""
        return "the classes"

    def emptied(self) -> Self:
        """Return a record that has the same effect as a missing one."""
        return type(self)(copies=self.copies)


class ClipRecord(_Record):
    """The decisions about one clip. Labels of None mean that the clip is unlabeled."""

    kind: Literal["clip"] = "clip"
    video: CodedVideo
    start: float | None = None
    end: float | None = None
    labels: Labels | None = None
    copied: tuple[Labels | None, ...] = ()
    """The labels in the label file at the last edit, with several entries if copies of the clip differ there.

    It is empty if the page has not labeled the clip, so that the label file applies.
    """
    is_accepted: bool = False
    """Whether the labels are a suggestion that was accepted, even if the user has confirmed it since."""
    was_shown: bool = False
    was_random: bool = False
    reason: str = ""
    """Why the clip was shown when it got its labels."""

    @property
    def key(self) -> RecordKey:
        """The key of the record."""
        return RecordKey(VideoKey(self.video.content, self.start, self.end))

    @property
    def title(self) -> str:
        """A description for messages."""
        return f"{self.video.name} from {self.start:g} s" if self.start else self.video.name

    @property
    def has_labels(self) -> bool:
        """Whether the record takes the place of the label file."""
        return bool(self.copied)

    @property
    def used_classes(self) -> set[str]:
        """The classes that the record refers to."""
        return set(self.labels or ())

    def emptied(self) -> Self:
        """Return a record that has the same effect as a missing one."""
        return type(self)(video=self.video, start=self.start, end=self.end)

    def attached_to(self, video: CodedVideo) -> Self:
        """Move the record to another copy of its video."""
        return self.model_copy(update={"video": video})

    def renamed(self, names: Mapping[str, str]) -> Self:
        """Rename, merge or delete classes."""
        copied = dict.fromkeys(rename_clip(labels, names) for labels in self.copied)
        return self.model_copy(update={"labels": rename_clip(self.labels, names), "copied": tuple(copied)})


def rename_clip(labels: Labels | None, names: Mapping[str, str]) -> Labels | None:
    """Rename and sort the classes of a clip. A clip whose only class is deleted becomes unlabeled."""
    if not labels:
        return labels
    return tuple(sorted(rename_labels(labels, names))) or None


class CodingRecord(_Record):
    """One coder's marks in one region of one video file. Times are in seconds from the beginning of that file."""

    kind: Literal["coding"] = "coding"
    video: CodedVideo
    twin: int = 1
    """Which of several identical files was coded. Each of them has codings of its own."""
    box: Box | None = None
    """The left, top, width and height of the part of the frame that was coded, or None for the whole frame."""
    region: str = ""
    """The name that the box had at the first edit. The box decides to which region the record applies."""
    coder: str = ""
    is_blind: bool = True
    """Whether all labels were made in blind mode."""
    num_chosen: int = 0
    """The number of edits in spans that the model chose."""
    classes: Labels = ()
    """The classes at the last edit. A class that was added later is unknown in the time that is done."""
    trials: tuple[tuple[float, float | None], ...] = ()
    """The time in which the record takes the place of the label file. An end of None is the end of the file."""
    marks: tuple[Mark, ...] = ()
    copied: tuple[Mark, ...] = ()
    """The label file's marks for this time at the last edit, by which a later change of that file is detected."""

    @model_validator(mode="after")
    def _check_box_and_times(self) -> Self:
        if self.region and self.box is None:
            raise ValueError(f'the region {self.region} needs its "box", as [left, top, width, height]')
        for mark in self.marks:
            if not 0 <= mark.start <= mark.end:
                raise ValueError(f"the {mark.kind} at {mark.start:g} s must start at 0 s or later, and before its end")
        return self

    @property
    def key(self) -> RecordKey:
        """The key of the record."""
        return RecordKey(VideoKey(self.video.content, region=self.region), self.coder.casefold(), self.box, self.twin)

    @property
    def file_and_coder(self) -> tuple[str, int, str]:
        """The content, the twin and the coder in lowercase, which the records of all regions of a file share."""
        return self.video.content, self.twin, self.coder.casefold()

    @property
    def area(self) -> Region | None:
        """The region that was coded, or None for the whole frame."""
        return Region(self.region, *self.box) if self.box else None

    @property
    def title(self) -> str:
        """A description for messages."""
        name = self.video.name
        if self.box:
            name += f" ({self.region}={','.join(map(str, self.box))})"
        return f"{name} by {self.coder}" if self.coder else name

    @property
    def periods(self) -> list[Span]:
        """The ``trials`` as spans."""
        return [Span(start, math.inf if end is None else end) for start, end in self.trials]

    @property
    def has_labels(self) -> bool:
        """Whether the record differs from the label file that it was copied from."""
        return [mark for mark in self.marks if mark.kind != "dismissed"] != list(self.copied)

    @property
    def used_classes(self) -> set[str]:
        """The classes that the record refers to."""
        return {*self.classes, *(mark.label for mark in self.marks if mark.label)}

    def emptied(self) -> Self:
        """Return a record that has the same effect as a missing one."""
        return type(self)(video=self.video, twin=self.twin, box=self.box, region=self.region, coder=self.coder)

    def with_marks(self, periods: Iterable[Span], marks: Marks, copied: Marks) -> Self:
        """Return a copy with different ``trials``, ``marks`` and ``copied`` marks."""
        trials = tuple((start, None if math.isinf(end) else end) for start, end in periods)
        return self.model_copy(update={"trials": trials, "marks": tuple(marks.rows()), "copied": tuple(copied.rows())})

    def attached_to(self, video: CodedVideo) -> Self:
        """Move the record to another copy of its video. If that is only a little longer, so are the last marks."""
        record = self.model_copy(update={"video": video})
        old_end, new_end = self.video.seconds, video.seconds
        if old_end is None or new_end is None or old_end == new_end:
            return record

        def adjusted(marks: Iterable[Mark]) -> Marks:
            rows = []
            for mark in marks:
                reaches_end = mark.start < mark.end and mark.end > old_end - ROUNDING_SECONDS
                is_stretched = reaches_end and new_end - old_end <= LENGTH_TOLERANCE_SECONDS
                if mark.start < new_end:
                    rows.append(mark._replace(end=new_end if is_stretched else min(mark.end, new_end)))
            return Marks(rows)

        return record.with_marks(self.periods, adjusted(self.marks), adjusted(self.copied))

    def renamed(self, names: Mapping[str, str]) -> Self:
        """Rename, merge or delete classes."""
        record = self.with_marks(self.periods, Marks(self.marks).rename(names), Marks(self.copied).rename(names))
        return record.model_copy(update={"classes": rename_labels(self.classes, names)})


VideoRecord = ClipRecord | CodingRecord
Record = Settings | VideoRecord
RECORD: TypeAdapter[Record] = TypeAdapter(Annotated[Record, Field(discriminator="kind")])


def file_name(record: Record) -> str:
    """Choose the name of a new record's file. It is valid on all platforms, whatever the record contains."""
    if isinstance(record, Settings):
        return "study.json"
    words = [PurePosixPath(record.video.name).stem, record.key.video.region, record.key.coder]
    readable = "-".join(re.sub(r"\W+", "_", word, flags=re.ASCII)[:24] for word in words if word)
    return f"{readable}-{digest(record.key)[:12]}.json"
