"""Decide which files of a video have to be written, and refuse to replace files that are not ours to replace.

The command owns a file only while the folder's record lists it with its current size. It never changes any other.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from flowdistill.flow.files import FileFormat
from flowdistill.flow.sources import VideoFile
from pipeline_lib.datasets.matching import folders_below
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.video.decode import DecodingError
from pipeline_lib.video.flow_folders import FRAMES, OutputRecord, is_same_rate, list_outputs, read_records

# Every run compares its options with those in the folder, so a few videos stand for all of them.
_NUM_COMPARED = 100
# The length of a resampled video is known only to within a frame or two before it is decoded.
_RESAMPLING_FRAMES = 2

_FOREIGN = (
    "These folders already hold motion that this command has not written, and it never replaces such files: {}. "
    "Delete those files, or choose a different --output."
)
_OTHER_OPTIONS = (
    "The output holds files that were written with different options: {}. Use the same options, choose a different "
    "--output, or pass --overwrite to write those files again."
)
_OTHER_VIDEO = (
    "These folders hold files that were computed from another source: {}. Choose a different --output, or pass "
    "--overwrite to write those files again."
)
_STALE_FRAMES = (
    "The frames that an earlier run wrote would not match the new motion: {}. Choose a different --output, or pass "
    "--frames --overwrite to write both again."
)
_STALE_MOTION = (
    "The motion that an earlier run wrote would not match the new motion: {}. Choose a different --output, or pass "
    "--overwrite to delete it."
)
_LINKED = (
    "Files would be replaced in folders to which a link leads from the output folder: {}. Remove the link, or pass "
    "its target as --output."
)
_NOT_A_FOLDER = "These are files, but have to be the folders of videos: {}. Move them, or choose a different --output."


class ConflictError(UserError):
    """Writing a video would destroy or contradict existing files. ``example`` replaces the ``{}`` in ``template``."""

    def __init__(self, template: str, example: str) -> None:
        super().__init__(template.format(example))
        self.template = template
        self.example = example


def raise_conflicts(conflicts: Sequence[ConflictError]) -> None:
    """Raise one ``UserError`` with a line for each kind of conflict, if there are any."""
    examples = defaultdict(list)
    for conflict in conflicts:
        examples[conflict.template].append(conflict.example)
    if examples:
        raise UserError("\n".join(template.format(first_few(texts, 3)) for template, texts in examples.items()))


@dataclass(frozen=True)
class Destination:
    """Where and how motion is written.

    Attributes:
        root: The output folder.
        file_format: The names and values of the files.
        with_frames: Whether to write the RGB frames too.
        overwrite: Whether to replace the command's own results that have other options or come from another video.
    """

    root: Path
    file_format: FileFormat
    with_frames: bool = False
    overwrite: bool = False


@dataclass
class Job:
    """What remains to be done for one video.

    Attributes:
        name: The path of the video's folder below the output folder.
        footage: As in ``OutputRecord``.
        records: The folder's records, without those whose files are all gone.
        outputs: The options of each output that has to be written, by its name. Empty if the video is up to date.
        obsolete: The outputs whose files have to be deleted first.
        num_foreign_frames: The number of frames that another program has put into the folder.
    """

    name: str
    source: VideoFile
    footage: str
    records: dict[str, OutputRecord]
    outputs: dict[str, dict[str, Any]] = field(default_factory=dict)
    obsolete: list[str] = field(default_factory=list)
    num_foreign_frames: int = 0

    def moved_records(self) -> dict[str, OutputRecord]:
        """Return the corrected records of the outputs whose source has moved since they were written."""
        return {
            output: record.model_copy(update={"source": self.source.origin})
            for output, record in self.records.items()
            if record.digest == self.source.digest
            and record.source != self.source.origin
            and output not in self.obsolete
        }

    def check_length(self, num_frames: int, tolerance: int = 0) -> None:
        """Raise ``DecodingError`` if the motion of that many frames would not line up with the existing frames."""
        if self.num_foreign_frames and abs(num_frames - self.num_foreign_frames) > tolerance:
            raise DecodingError(
                f"counts disagree: the video gives {num_frames} frames, but its output folder already holds "
                f"{self.num_foreign_frames}; pass the folders of frames instead of the videos to compute their motion"
            )


class Planner:
    """Compares the folders of videos with what a run asks for.

    Args:
        destination: Where and how to write.
        motion_options: What determines the motion, apart from the frames.
        frame_options: What determines the frames, apart from the video.
    """

    def __init__(
        self, destination: Destination, motion_options: Mapping[str, Any], frame_options: Mapping[str, Any]
    ) -> None:
        self.destination = destination
        file_format = destination.file_format
        self._motion = file_format.output_name
        self._is_resampled = bool(frame_options.get("fps"))

        options = {self._motion: {**motion_options, **frame_options, **asdict(file_format)}}
        if destination.with_frames:
            options[FRAMES] = {**frame_options, "quality": file_format.quality, "start_index": file_format.start_index}
        # Compare the options as they will be read back, with lists in place of tuples.
        self._options: dict[str, dict[str, Any]] = json.loads(json.dumps(options))
        self.motion_options = self._options[self._motion]

    def other_options(self, search_all: bool = False) -> list[ConflictError]:
        """Find videos in the output folder, whether listed or not, whose motion was written with other options."""
        root = self.destination.root
        folders = map(Path, folders_below(str(root))) if root.is_dir() else iter(())
        records = ((folder, read_records(folder).get(self._motion)) for folder in folders)
        written = ((folder, record) for folder, record in records if record and _has_files(folder, record))
        return [
            self._options_conflict(folder.relative_to(root).as_posix(), self._motion, record)
            for folder, record in islice(written, None if search_all else _NUM_COMPARED)
            if record.options != self.motion_options
        ]

    def _options_conflict(self, name: str, output: str, record: OutputRecord) -> ConflictError:
        differences = first_few(_differences(record.options, self._options[output]), separator=", ")
        return ConflictError(_OTHER_OPTIONS, f"{file_pattern(name, output)} ({differences})")

    def plan(self, name: str, source: VideoFile) -> Job:
        """Decide what to write for a video. This changes no file.

        Raises:
            ConflictError: If that would destroy something, or leave files that do not belong together.
            DecodingError: If the video cannot be used.
        """
        folder = self.destination.root / name
        # A writer stores the record before the files, so in this order a record never seems complete too early.
        records = read_records(folder)
        files = list_outputs(folder)
        records = {key: record for key, record in records.items() if files.get(key, set()) & record.files.keys()}
        job = Job(name, source, "" if _is_same_folder(source.origin, folder) else source.digest, records)

        for output, options in self._options.items():
            is_complete = output in records and files[output].issuperset(records[output].files)
            if not is_complete or not self._is_current(job, output):
                job.outputs[output] = options
        if FRAMES in files and (FRAMES not in records or not files[FRAMES].issubset(records[FRAMES].files)):
            job.num_foreign_frames = len(files[FRAMES])
        if job.num_foreign_frames or not job.footage:
            job.outputs.pop(FRAMES, None)
        if not job.outputs:
            return job
        if source.problem:
            raise DecodingError(source.problem)

        # Reading the size of every file is worthwhile only when there is something to write.
        foreign = {key: _foreign_files(folder, names, records.get(key)) for key, names in files.items()}
        if folder.exists() and not folder.is_dir():
            raise ConflictError(_NOT_A_FOLDER, str(folder))
        if foreign.get(self._motion) and self._motion in job.outputs:
            raise ConflictError(_FOREIGN, f"{name} ({foreign[self._motion][0]})")
        if foreign.get(FRAMES):
            job.num_foreign_frames = len(files[FRAMES])
            job.outputs.pop(FRAMES, None)
        if not job.outputs:
            return job

        self._find_obsolete(job, [key for key in records if not foreign[key]])
        if job.obsolete and job.footage and not folder.resolve().is_relative_to(self.destination.root.resolve()):
            raise ConflictError(_LINKED, name)
        job.check_length(source.num_frames, _RESAMPLING_FRAMES if self._is_resampled else 0)
        return job

    def _is_current(self, job: Job, output: str) -> bool:
        """Return whether an existing output was made from the job's source, with the options of this run."""
        record = job.records[output]
        return record.options == self._options[output] and record.digest == job.source.digest

    def _find_obsolete(self, job: Job, owned: Sequence[str]) -> None:
        """List the outputs that the job replaces or contradicts. Raise ``ConflictError`` if they must stay."""
        if FRAMES in owned and FRAMES not in job.outputs and job.footage and _contradicts(job, job.records[FRAMES]):
            raise ConflictError(_STALE_FRAMES, _describe(job, FRAMES))

        conflicts = []
        for output in owned:
            record = job.records[output]
            if output in job.outputs and not self._is_current(job, output):
                job.obsolete.append(output)
                if record.options != self._options[output]:
                    conflicts.append(self._options_conflict(job.name, output, record))
                # The files of a video that has changed are out of date, and are replaced without asking.
                elif record.source != job.source.origin and (record.footage or job.footage):
                    conflicts.append(ConflictError(_OTHER_VIDEO, _describe(job, output)))

        for output in owned:
            record = job.records[output]
            loses_its_frames = not record.footage and FRAMES in job.obsolete
            if output not in (self._motion, FRAMES) and (loses_its_frames or _contradicts(job, record)):
                job.obsolete.append(output)
                # This comes first, because it is the only case in which `--overwrite` writes nothing in return.
                conflicts.insert(0, ConflictError(_STALE_MOTION, _describe(job, output)))
        if conflicts and not self.destination.overwrite:
            raise conflicts[0]


def _contradicts(job: Job, record: OutputRecord) -> bool:
    """Return whether an output shows another video than the job's source, or shows it at another rate."""
    if job.footage and record.footage:
        return job.footage != record.footage or not is_same_rate(job.source.fps, record.info.fps)
    if not job.footage and not record.footage:
        return job.source.digest != record.digest
    # One comes from a video and the other from the folder's frames, so only their lengths can be compared.
    return abs(job.source.num_frames - record.info.num_frames) > _RESAMPLING_FRAMES


def _is_same_folder(origin: str, folder: Path) -> bool:
    with suppress(OSError):
        return folder.samefile(origin)
    return False


def _has_files(folder: Path, record: OutputRecord) -> bool:
    return any((folder / name).exists() for name in record.files)


def _foreign_files(folder: Path, names: set[str], record: OutputRecord | None) -> list[str]:
    """List the files that a record does not know, or that have been changed since it was written."""
    sizes = record.files if record else {}
    foreign = []
    for name in sorted(names):
        # Another process may be replacing the file.
        with suppress(FileNotFoundError):
            if name not in sizes or (folder / name).stat().st_size != sizes[name]:
                foreign.append(name)
    return foreign


def file_pattern(name: str, output: str) -> str:
    """Return a shell pattern for the files of an output, such as ``jump/a/flow_[xy]_p2_*.jpg``."""
    return f"{name}/{output}" if output.endswith(".npy") else f"{name}/{output.replace('flow', 'flow_[xy]')}_*.jpg"


def _describe(job: Job, output: str) -> str:
    """Name the files of an output, and say how their source differs from the job's."""
    record = job.records[output]
    if record.source != job.source.origin:
        difference = f"from {record.source}"
    elif is_same_rate(record.info.fps, job.source.fps):
        difference = "from an earlier version of the video"
    else:
        difference = f"at {record.info.fps:.4g} fps"
    return f"{file_pattern(job.name, output)} ({difference})"


def _differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    """Describe each option that differs, including those in nested mappings."""
    for key in dict.fromkeys([*new, *old]):
        if isinstance(old.get(key), dict) and isinstance(new.get(key), dict):
            # Different methods have different parameters, which would only be noise.
            if old.get("method") == new.get("method"):
                yield from _differences(old[key], new[key])
        elif old.get(key) != new.get(key):
            yield f"{key} was {json.dumps(old.get(key))} and is now {json.dumps(new.get(key))}"
