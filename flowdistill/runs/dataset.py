"""Describe where the labels and videos of a run are, and how they are read."""

from typing import Any, Self

from pydantic import Field, field_validator, model_validator

from flowdistill.temporal.events import VideoFile
from pipeline_lib.config.base import PathText, Section
from pipeline_lib.config.data import DatasetConfig, one_of
from pipeline_lib.config.registry import FORMATS, Format
from pipeline_lib.utils.errors import first_few

EVENTS_FORMAT = "events"
"""The format of recordings with time-stamped labels. Clips have the workflow's formats ``table`` and ``folder``."""

_FORMATS = {
    EVENTS_FORMAT: Format("flowdistill.labels.listing:read_events", is_custom=True, has_columns=True),
    "table": FORMATS["table"]._replace(importer="flowdistill.labels.listing:read_clips"),
    "folder": FORMATS["folder"]._replace(importer="flowdistill.labels.listing:read_clips"),
}


class Whereabouts(Section):
    """What has become of the videos that a run has seen. All paths are absolute."""

    moved: dict[str, str] = {}
    """The current file for each path that no longer exists."""
    replaced: tuple[tuple[str, str], ...] = ()
    """The old and the new checksum of each replacement that the user has accepted."""
    absent: dict[str, VideoFile] = {}
    """The recordings that are missing or await a decision, as they were. ``review`` reads their labels regardless."""
    coded: list[str] = []
    """The absent recordings that have labels from ``review``."""

    @property
    def paths(self) -> dict[str, str]:
        """The file that each former path stands for. An absent video keeps its path."""
        return {path: path for path in self.absent} | self.moved


class FitDataset(DatasetConfig):
    """The workflow's description of a dataset, extended by the settings that only ``flowdistill fit`` has."""

    more_labels: list[str] = []
    """Further label files, such as those of other coders. Each is read on its own, and they must agree."""
    label_roots: dict[str, list[str]] = {}
    """The folders of videos that each of the ``sources`` has on its own, if there are several sources."""
    whereabouts: Whereabouts = Whereabouts()
    """The videos that are no longer where the labels say."""
    is_relocated: bool = False
    """Whether the first directory was given with ``--videos``, so that paths may lack their leading folders in it."""
    codings: PathText | None = Field(default=None, exclude_if=lambda path: path is None)
    """The folder in which ``flowdistill review`` stores labels. It need not exist yet."""
    regions: PathText | None = Field(default=None, exclude_if=lambda path: path is None)
    """For the format ``events``: a CSV of named rectangles, each of which is a recording of its own (docs/labels.md).
    It need not exist yet."""
    sheet: PathText | None = Field(default=None, exclude_if=lambda path: path is None)
    """For the format ``events``: the study sheet, which gives each observation's files, trial, subject and treatment
    (docs/sheet.md). It need not exist yet."""
    cross_validation: int | None = Field(default=None, ge=2)
    """Number of folds K. Splits 1 to K are folds of the training videos. Split K + 1 is the given split into train and
    validation. Split K + 2 trains on both, and holds out the test set."""
    window: float | None = Field(default=None, ge=0.2)
    """For the format ``events``: seconds that a network sees at once, about the duration of a typical event."""

    @field_validator("format")
    @classmethod
    def _known_format(cls, value: str) -> str:  # type: ignore[override]
        return one_of(_FORMATS)(value)

    @model_validator(mode="after")
    def _check_recordings(self) -> Self:
        has_recordings = self.format == EVENTS_FORMAT
        if has_recordings != (self.window is not None):
            raise ValueError("window: recordings need it, and clips do not take it")
        if has_recordings and self.max_seconds is not None:
            raise ValueError("max_seconds: events may lie outside the middle of a recording; remove the key")
        if self.codings and self.probe == "none":
            raise ValueError(
                "probe: `review` identifies a video by its content, so videos must be probed; remove the key"
            )
        return self

    @property
    def label_files(self) -> list[str]:
        """The paths of all label files."""
        return [*filter(None, self.annotations.values()), *self.more_labels]

    def sources(self) -> dict[str, Self]:
        """Describe the ``annotations``, under the key "", and each further label file as a dataset of its own."""
        sources = {}
        for file in ["", *self.more_labels]:
            changes: dict[str, Any] = {"more_labels": [], "label_roots": {}}
            changes["videos"] = self.label_roots.get(file, self.videos)
            if file:
                changes |= {"annotations": {"train": file}, "format": EVENTS_FORMAT if self.window else "table"}
            sources[file] = self.model_copy(update=changes)
        return sources

    @property
    def source_name(self) -> str:
        """The label files, or else the folder of videos, for messages."""
        return first_few(self.label_files or self.videos[:1], 3)

    @property
    def format_entry(self) -> Format:
        """The properties of the label format."""
        return _FORMATS[self.format]
