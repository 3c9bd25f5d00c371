"""Write the motion of many videos into a folder: the implementation of ``flowdistill flow``.

One thread per video decodes it and cuts it into chunks, and a shared pool of threads computes and writes them. A single
long video therefore uses all cores. Only a fixed number of chunks exist at a time, whatever the length of the videos.
"""

import csv
import json
import logging
import sys
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any

import cv2
import numpy as np
import torch

from flowdistill.flow.estimators import open_estimator
from flowdistill.flow.files import FileFormat, OutputFolder, PartialVideo, VideoRecord
from flowdistill.flow.sources import (
    FrameOptions,
    Source,
    VideoFile,
    probe_videos,
    shard_video_name,
    stored_videos,
)
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.data import Motion
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.platforms import allow_open_files, check_path_length
from pipeline_lib.video.content import printable
from pipeline_lib.video.decode import DecodingError

logger = logging.getLogger(__name__)

# More threads do not make one decoder faster.
_MAX_DECODER_THREADS = 8
# On Windows, Ctrl-C cannot interrupt a wait without a timeout.
_POLL_SECONDS = 0.5
# The path of an unfinished file is this much longer than that of the video's folder.
_FILE_NAME_CHARACTERS = 50


@dataclass(frozen=True)
class Destination:
    """Where and how motion is written.

    Attributes:
        root: The output folder.
        file_format: The names and values of the files.
        with_frames: Whether to write the RGB frames too.
        overwrite: Whether to replace results that were made with other options or from another video.
    """

    root: Path
    file_format: FileFormat
    with_frames: bool = False
    overwrite: bool = False


@dataclass
class Summary:
    """What a run has done.

    Attributes:
        num_written: The number of videos that it has finished.
        num_up_to_date: The number of videos that were finished before.
        problems: Why each of the other videos could not be used, by its origin.
        report: The CSV file that lists ``problems``, if there are any.
    """

    num_written: int = 0
    num_up_to_date: int = 0
    problems: dict[str, str] = field(default_factory=dict)
    report: Path | None = None


def write_motion(
    videos: Mapping[Path, str],
    kind: Motion,
    frame_options: FrameOptions,
    destination: Destination,
    *,
    device: str,
    num_threads: int,
    keep_corrupt: bool = False,
) -> Summary:
    """Compute the motion of video files or folders of frames, and write that of each video into its own folder.

    Finished videos are skipped, and unfinished ones resume. A bad video is reported, and does not stop the others.

    Args:
        videos: The absolute path of each video, and its name below the output folder with the video's suffix.
        kind: The motion to compute.
        frame_options: The size and rate of the frames.
        destination: Where and how to write.
        device: ``auto``, ``cpu`` or ``cuda``.
        num_threads: The number of cores to use.
        keep_corrupt: Whether to use the frames that decode in a damaged video.

    Raises:
        UserError: If two videos have the same name, or the folder holds results that must not be replaced.
    """
    _check_distinct([(name, str(path)) for path, name in videos.items()])
    options = {"method": kind.method, "parameters": kind.parameters} | asdict(frame_options)
    weights = kind.parsed_parameters.weights_file

    with open_estimator(kind, destination.file_format, device, num_threads) as estimator, _locked(destination) as run:
        run.set_options(options | ({"weights": file_digest(weights)} if weights else {}))
        names = _folder_names(videos, run.records)
        _check_inputs_are_kept(names, destination.root)
        probes = probe_videos(list(videos), run.folder.state / "probes.jsonl", num_threads)
        sources = {}
        for path, name in names.items():
            sources[name] = VideoFile(path, probes[path], frame_options.decoding(probes[path], keep_corrupt), estimator)
        return run.write(sources, num_threads, estimator.num_threads)


def export_shards(shards: Sequence[Path], kind: Motion, destination: Destination, num_threads: int) -> Summary:
    """Write the videos in the workflow's motion shards into a folder each, named by their ID.

    Args:
        shards: The absolute paths of shards that hold the same motion.
        kind: That motion.
        destination: Where and how to write.
        num_threads: The number of cores to use.
    """
    # A shard stays open once it has been read.
    allow_open_files(2 * len(shards) + 1024)
    videos = [video for shard in shards for video in stored_videos(shard, destination.with_frames).values()]
    _check_distinct([(shard_video_name(video.id), video.origin) for video in videos])

    with _locked(destination) as run:
        run.set_options({"shards": kind.model_dump(mode="json")})
        return run.write({shard_video_name(video.id): video for video in videos}, num_threads, num_threads)


def _check_distinct(names_and_origins: Sequence[tuple[str, str]]) -> None:
    """Raise ``UserError`` if two videos have the same name. Windows and macOS ignore its case."""
    origins = defaultdict(list)
    for name, origin in names_and_origins:
        origins[name.casefold()].append(printable(origin))
    clashes = [" and ".join(group) for group in origins.values() if len(group) > 1]
    if clashes:
        raise UserError(
            f"Different videos would be written to the same folder: {first_few(clashes)}. Pass the folder that "
            "contains them all, whose subfolders are then kept, or write them to different output folders."
        )


def _check_inputs_are_kept(names: Mapping[Path, str], root: Path) -> None:
    """Raise ``UserError`` if a video's output folder, which is replaced as a whole, is a folder of input frames."""
    outputs = {(root / name).resolve() for name in names.values()}
    replaced = [printable(str(path)) for path in names if path.resolve() in outputs]
    if replaced:
        raise UserError(
            f"The output would replace its own input: {first_few(replaced)}. Choose a different --output, and pass "
            "--frames to get the frames next to the flow."
        )


def _folder_names(videos: Mapping[Path, str], records: Mapping[str, VideoRecord]) -> dict[Path, str]:
    """Remove the suffix from each video's name, unless another video or a folder of videos would get the same name."""
    stems = {}
    for path, name in videos.items():
        stems[path] = PurePosixPath(name) if path.is_dir() else PurePosixPath(name).with_suffix("")
    counts = Counter(str(stem).casefold() for stem in stems.values())
    counts.update({str(parent).casefold() for stem in stems.values() for parent in stem.parents})

    names = {}
    for path, stem in stems.items():
        # A video keeps the name that it got in an earlier run, whichever videos have been added or removed since.
        earlier = [name for name in (str(stem), videos[path]) if name in records]
        own = [name for name in earlier if records[name].source == path.as_posix()]
        names[path] = own[0] if own else str(stem) if counts[str(stem).casefold()] == 1 else videos[path]
    _check_distinct([(name, str(path)) for path, name in names.items()])

    with_suffix = [printable(name) for path, name in names.items() if name == videos[path] != str(stems[path])]
    if with_suffix:
        logger.warning(f"warning: these folders keep the video's suffix to tell them apart: {first_few(with_suffix)}")
    return names


@contextmanager
def _locked(destination: Destination) -> Iterator["_Run"]:
    """Lock the output folder, and read what it holds."""
    folder = OutputFolder(destination.root)
    with ExitStack() as stack:
        try:
            stack.enter_context(artifact_lock(folder.state / "videos", wait_seconds=0))
        except LockHeldError as error:
            raise UserError(
                f"{folder.root} is being written by {error.holder}. Wait for it, or choose a different --output."
            ) from None
        yield _Run(folder, destination)


@dataclass
class _Job:
    """A video that has to be written. With ``only_frames``, its motion is up to date."""

    name: str
    source: Source
    partial: PartialVideo
    only_frames: bool

    @property
    def num_pairs(self) -> int:
        """The expected number of pairs."""
        return max(self.source.num_frames - abs(self.partial.file_format.frame_offset), 0)


class _Run:
    """Decides which videos of a locked output folder have to be written, and writes them."""

    def __init__(self, folder: OutputFolder, destination: Destination) -> None:
        self.folder = folder
        self.records = folder.read_records()
        self._destination = destination
        self._options: dict[str, Any] = {}
        self._summary = Summary()

    def set_options(self, options: Mapping[str, Any]) -> None:
        """Set what determines the motion, and refuse to mix it with different motion unless overwriting."""
        # Compare the options as they will be read back, with lists in place of tuples.
        self._options = json.loads(json.dumps({**options, **asdict(self._destination.file_format)}))
        mismatch = self._describe_mismatch()
        if mismatch and not self._destination.overwrite:
            raise UserError(
                f"{mismatch} Use the same options, choose a different --output, or pass --overwrite to replace them."
            )

    def _describe_mismatch(self) -> str:
        names = sorted(name for name, record in self.records.items() if record.options != self._options)
        if not names:
            return ""
        differences = first_few(_differences(self.records[names[0]].options, self._options))
        return (
            f"{self.folder.root} holds {counted(len(names), 'video')} with different options, such as {names[0]} "
            f"({differences})."
        )

    def write(self, sources: Mapping[str, Source], num_cores: int, num_workers: int) -> Summary:
        """Write the videos that are not up to date, by name, with ``num_workers`` threads that compute chunks."""
        jobs = self._plan(sources)
        if jobs:
            self._write_jobs(jobs, num_cores, num_workers)

        mismatch = self._describe_mismatch()
        if mismatch:
            logger.warning(f"warning: {mismatch} Delete their folders, or pass those videos with --overwrite too.")
        self._write_report()
        return self._summary

    def _plan(self, sources: Mapping[str, Source]) -> list[_Job]:
        """List the videos to write. Raise ``UserError`` before any work if one of them would destroy something."""
        file_format = self._destination.file_format
        jobs = []
        taken = []
        for name, source in sources.items():
            record = self.records.get(name)
            if source.problem and not self._is_current(record, source):
                self._reject(name, source, source.problem)
                continue

            check_path_length(self.folder.root / name, reserve=_FILE_NAME_CHARACTERS)
            files = self.folder.file_names(name)
            partial = PartialVideo(self.folder.root / name, file_format, [source.digest, self._options])
            has_motion = has_frames = False
            if record and self._is_current(record, source):
                has_motion = files.issuperset(file_format.motion_names(record.info.num_frames))
                has_frames = files.issuperset(map(file_format.frame_name, range(record.info.num_frames)))
                if record.source != source.origin:
                    self._set_record(name, record.model_copy(update={"source": source.origin}))
            elif files and (record is None or (record.source != source.origin and record.digest != source.digest)):
                taken.append(f"{name} (from {record.source if record else 'another program'})")

            if has_motion and (has_frames or not self._destination.with_frames):
                self._summary.num_up_to_date += 1
                partial.remove()
            elif source.problem:
                self._reject(name, source, source.problem)
            else:
                jobs.append(_Job(name, source, partial, only_frames=has_motion))

        self._check_replaceable(jobs, taken)
        return jobs

    def _check_replaceable(self, jobs: Sequence[_Job], taken: Sequence[str]) -> None:
        """Raise ``UserError`` if a job would destroy something. ``taken`` describes the folders of other videos."""
        obstacles = [path for job in jobs if not job.only_frames and (path := self.folder.obstacle(job.name))]
        if obstacles:
            raise UserError(
                f"Writing the videos would delete files that are not motion or frames: {first_few(obstacles)}. Move "
                "them, or choose a different --output."
            )
        linked = [job.name for job in jobs if self.folder.is_linked(job.name)]
        if linked:
            raise UserError(
                f"These videos would be replaced, but a link leads from {self.folder.root} to their folders: "
                f"{first_few(linked)}. Remove the link, or choose a different --output."
            )
        if taken and not self._destination.overwrite:
            raise UserError(
                f"{self.folder.root} already holds different videos with these names: {first_few(taken)}. Choose a "
                "different --output, or pass --overwrite to replace them."
            )
        if not self._destination.with_frames and not self._destination.overwrite:
            first_frame = self._destination.file_format.frame_name(0)
            with_frames = [job.name for job in jobs if (self.folder.root / job.name / first_frame).exists()]
            if with_frames:
                raise UserError(
                    f"These videos have to be written again, which would delete their frames: "
                    f"{first_few(with_frames)}. Pass --frames to write those again too, or --overwrite to delete them."
                )

    def _is_current(self, record: VideoRecord | None, source: Source) -> bool:
        return record is not None and record.digest == source.digest and record.options == self._options

    def _set_record(self, name: str, record: VideoRecord) -> None:
        self.folder.write_record(name, record)
        self.records[name] = record

    def _reject(self, name: str, source: Source, problem: str) -> None:
        if name in self.records:
            problem += f"; {self.folder.root / name} still holds an earlier result"
        self._summary.problems[source.origin] = problem
        logger.warning(f"warning: skipping {source.origin}: {problem}")

    def _write_jobs(self, jobs: Sequence[_Job], num_cores: int, num_workers: int) -> None:
        num_readers = min(num_cores, len(jobs))
        decoder_threads = min(num_cores // num_readers, _MAX_DECODER_THREADS)
        resumed = sum(min(job.partial.num_pairs, job.num_pairs) for job in jobs if not job.only_frames)
        pending = iter(jobs)
        running: dict[Future[VideoRecord], _Job] = {}

        with (
            _single_threaded_libraries(),
            Progress("writing", sum(job.num_pairs for job in jobs), "pairs", resumed) as progress,
            ThreadPoolExecutor(num_readers) as readers,
            _ChunkPool(num_workers, progress) as pool,
        ):
            while True:
                for job in islice(pending, num_readers - len(running)):
                    running[readers.submit(self._write_job, job, pool, decoder_threads)] = job
                if not running:
                    return
                for future in wait(running, _POLL_SECONDS, FIRST_COMPLETED).done:
                    job = running.pop(future)
                    try:
                        self.records[job.name] = future.result()
                        self._summary.num_written += 1
                    except DecodingError as error:
                        self._reject(job.name, job.source, str(error))

    def _write_job(self, job: _Job, pool: "_ChunkPool", decoder_threads: int) -> VideoRecord:
        """Write one video and move it into place."""
        job.partial.create()
        sink = _VideoSink(job, pool, self._destination.with_frames, decoder_threads)
        try:
            with sink:
                info = job.source.write(sink)
        except DecodingError:
            # The cause may be a stalled disk, so finished pairs are kept for the next run.
            if not job.partial.num_pairs:
                job.partial.remove()
            raise

        record = VideoRecord(source=job.source.origin, digest=job.source.digest, options=self._options, info=info)
        if job.only_frames:
            self.folder.add_frames(job.name, job.partial, info.num_frames)
        else:
            self.folder.publish(job.name, job.partial, record)
        return record

    def _write_report(self) -> None:
        # It is hidden because MMAction2 takes everything else in the folder for a video or a class.
        report = self.folder.state / "failed.csv"
        if not self._summary.problems:
            report.unlink(missing_ok=True)
            return
        with atomic_path(report) as temporary, temporary.open("w", encoding="utf-8", newline="") as file:
            rows = [(origin, printable(problem)) for origin, problem in sorted(self._summary.problems.items())]
            csv.writer(file).writerows([("video", "problem"), *rows])
        self._summary.report = report


def _differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    """Describe each option that differs, including those in nested mappings."""
    for key in dict.fromkeys([*new, *old]):
        if isinstance(old.get(key), dict) and isinstance(new.get(key), dict):
            # Different methods have different parameters, which would only be noise.
            if old.get("method") == new.get("method"):
                yield from _differences(old[key], new[key])
        elif old.get(key) != new.get(key):
            yield f"{key} was {json.dumps(old.get(key))} and is now {json.dumps(new.get(key))}"


@contextmanager
def _single_threaded_libraries() -> Iterator[None]:
    """Keep torch and OpenCV from starting threads of their own, because every core already has a chunk."""
    torch_threads = torch.get_num_threads()
    opencv_threads = cv2.getNumThreads()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    try:
        yield
    finally:
        torch.set_num_threads(torch_threads)
        cv2.setNumThreads(opencv_threads)


class _ChunkPool:
    """The threads that compute and write chunks. Leaving the context also stops the videos that are being read."""

    def __init__(self, num_workers: int, progress: Progress) -> None:
        self._executor = ThreadPoolExecutor(num_workers)
        # A worker that finishes must find the next chunk waiting.
        self._slots = threading.Semaphore(num_workers + max(1, num_workers // 4))
        self._progress = progress
        self._progress_lock = threading.Lock()
        self._is_stopped = False

    def __enter__(self) -> "_ChunkPool":
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopped = True
        self._executor.shutdown(cancel_futures=True)

    def check_running(self) -> None:
        """Raise ``CancelledError`` after Ctrl-C or another video's fatal error."""
        if self._is_stopped:
            raise CancelledError

    def submit(self, task: Callable[[], None]) -> Future[None]:
        """Queue a task, after waiting until few others are queued."""
        while not self._slots.acquire(timeout=_POLL_SECONDS):
            self.check_running()
        future = self._executor.submit(task)
        future.add_done_callback(lambda _: self._slots.release())
        return future

    def advance(self, num_pairs: int) -> None:
        """Show that more pairs are finished."""
        with self._progress_lock:
            self._progress.advance(num_pairs)


class _VideoSink:
    """The ``Sink`` of one video, which records its finished pairs in order. Leaving the context waits for them."""

    def __init__(self, job: _Job, pool: _ChunkPool, wants_frames: bool, num_threads: int) -> None:
        self.file_format = job.partial.file_format
        self.wants_frames = wants_frames
        self.first_pair = sys.maxsize if job.only_frames else job.partial.num_pairs
        self.num_threads = num_threads
        self.add_frame = job.partial.write_frame
        self.check_running = pool.check_running
        self._partial = job.partial
        self._pool = pool
        self._next_pair = self.first_pair
        self._chunks: deque[tuple[Future[None], int]] = deque()
        self._pairs_to_show = job.num_pairs if job.only_frames else max(job.num_pairs - self.first_pair, 0)

    def add_motion(self, compute: Callable[[], np.ndarray], num_pairs: int) -> None:
        """Have the pool compute and write the next pairs."""
        first_pair = self._next_pair
        self._next_pair += num_pairs
        future = self._pool.submit(lambda: self._partial.write_motion(first_pair, compute()))
        self._chunks.append((future, num_pairs))
        while self._chunks and self._chunks[0][0].done():
            self._finish_chunk()

    def _finish_chunk(self) -> None:
        future, num_pairs = self._chunks.popleft()
        future.result()
        self._partial.count_pairs(num_pairs)
        self._show(num_pairs)

    def _show(self, num_pairs: int) -> None:
        # After resampling, the total of the progress bar is an estimate.
        num_pairs = min(num_pairs, self._pairs_to_show)
        self._pairs_to_show -= num_pairs
        if num_pairs:
            self._pool.advance(num_pairs)

    def __enter__(self) -> "_VideoSink":
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            while self._chunks and error_type is None:
                self._finish_chunk()
        finally:
            # No chunk may still be writing when the caller deletes the files.
            for future, _num_pairs in self._chunks:
                if not future.cancel():
                    wait([future])
        # Ctrl-C also ends ffmpeg, which must not be mistaken for the end of the video.
        self.check_running()
        self._show(self._pairs_to_show)
