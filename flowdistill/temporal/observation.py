"""The unit that gets scored: consecutive video files, a region of their frame, and the time span of a trial.

BORIS uses the same unit. A whole video is the simplest observation.

Times are seconds on the clock of a video player that plays the files one after the other. Labels, edits and
predictions all use this clock, so they stay valid when the start of a trial is corrected. Latencies and time bins are
measured from the start of the trial.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from flowdistill.temporal.regions import Region, Regions, regions_for


class FileSpan(NamedTuple):
    """A span as label files state it: in seconds of the file in which it starts. It may end in a later file."""

    path: str
    start: float
    end: float


@dataclass(frozen=True)
class Observation:
    """One trial in one arena, together with what the study sheet says about it.

    Attributes:
        files: The paths of the video files, in the order in which they were recorded.
        region: The part of the frame to score, or None for the whole frame.
        start: The start of the trial in seconds. The model sees no earlier frame.
        end: The end of the trial in seconds, or None if the trial lasts until the end of the last file.
        subject: The animal or person that is observed, if known.
        columns: The values of the sheet's other columns, such as the treatment.
        name: The name in tables and messages. It defaults to the path of the first file.
        offsets: The time at which each file begins. It is filled in when the files are probed.

    Examples:
        >>> from flowdistill import Observation
        >>> Observation(("part1.mp4", "part2.mp4"), start=20, subject="rat 7", columns={"dose": "5"}).describe()
        {'observation': 'part1.mp4', 'region': '', 'subject': 'rat 7', 'dose': '5'}
    """

    files: tuple[str, ...]
    region: Region | None = None
    start: float = 0.0
    end: float | None = None
    subject: str = ""
    columns: dict[str, str] = field(default_factory=dict, hash=False)
    name: str = ""
    offsets: tuple[float, ...] = (0.0,)

    def __post_init__(self) -> None:
        files = self.files if isinstance(self.files, tuple | list) else [self.files]
        object.__setattr__(self, "files", tuple(map(str, files)))
        object.__setattr__(self, "name", self.name or self.files[0])

    @property
    def region_name(self) -> str:
        """The name of the region, or an empty string for the whole frame."""
        return self.region.name if self.region else ""

    @property
    def title(self) -> str:
        """The name and the region, which together identify the observation within a study."""
        return f"{self.name} ({self.region.name})" if self.region else self.name

    @property
    def is_whole_file(self) -> bool:
        """Whether the observation covers a single file from its first frame to its last."""
        return len(self.files) == 1 and not self.start and self.end is None

    def describe(self) -> dict[str, str]:
        """Return the cells that identify the observation in a table of results."""
        return {"observation": self.name, "region": self.region_name, "subject": self.subject, **self.columns}

    def locate(self, second: float) -> tuple[int, float]:
        """Return the index of the file that plays at a given time, and the corresponding time within that file."""
        index = max(0, bisect_right(self.offsets, second) - 1)
        return index, round(second - self.offsets[index], 6)

    def in_file(self, start: float, end: float) -> FileSpan:
        """Convert a span on the observation's clock to the clock of the file in which it starts."""
        index, second = self.locate(start)
        return FileSpan(self.files[index], second, round(end - self.offsets[index], 6))


def group_by_trial(observations: Iterable[Observation]) -> list[list[Observation]]:
    """Group the observations that show the same time of the same files, so that one decoding serves all regions."""
    groups: dict[object, list[Observation]] = {}
    for observation in observations:
        groups.setdefault((observation.files, observation.start, observation.end), []).append(observation)
    return list(groups.values())


def whole_videos(files: Iterable[str], regions: Regions, columns: Mapping[str, str] | None = None) -> list[Observation]:
    """Return an observation from the first frame to the last for each region of each file, with these ``columns``."""
    observations = []
    for file in files:
        available: Sequence[Region | None] = regions_for(regions, file)
        observations += [Observation((file,), region, columns=dict(columns or {})) for region in available or [None]]
    return observations
