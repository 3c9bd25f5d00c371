"""Write the motion of many videos into a folder: the implementation of ``flowdistill flow``.

One thread per video decodes it and cuts it into chunks, and a shared pool of threads computes and writes them. A single
long video therefore uses all cores. Only a fixed number of chunks exist at a time, whatever the length of the videos.

Several processes can fill one folder. Each locks a video while it writes it, and leaves locked videos for the end.
"""

import csv
import logging
import sys
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path, PurePosixPath

import cv2
import numpy as np
import torch

from flowdistill.flow.estimators import open_estimator
from flowdistill.flow.files import PartialVideo
from flowdistill.flow.planning import ConflictError, Destination, Job, Planner, file_pattern, raise_conflicts
from flowdistill.flow.sources import FrameOptions, VideoFile, probe_videos
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.data import Motion
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.platforms import check_path_length
from pipeline_lib.video.content import printable
from pipeline_lib.video.decode import DecodingError
from pipeline_lib.video.flow_folders import FRAMES, OutputRecord, VideoInfo, read_records, write_records

logger = logging.getLogger(__name__)

# More threads do not make one decoder faster.
_MAX_DECODER_THREADS = 8
# On Windows, Ctrl-C cannot interrupt a wait without a timeout.
_POLL_SECONDS = 0.5
# The path of an unfinished file is this much longer than that of the video's folder.
_FILE_NAME_CHARACTERS = 65

STATE = ".flowdistill"
"""The folder for locks and reports. It is hidden because MMAction2 takes everything else for a video or a class."""
FAILED = Path(STATE, "failed.csv")
ADJUSTED = Path(STATE, "adjusted.csv")


@dataclass
class Summary:
    """What a run has done.

    Attributes:
        num_written: The number of videos that it has finished.
        num_up_to_date: The number of videos that an earlier run or another process has finished.
        problems: Why each of the other videos could not be used, by its origin.
        adjustments: How a finished video differs from what was asked for, by its origin.
    """

    num_written: int = 0
    num_up_to_date: int = 0
    problems: dict[str, str] = field(default_factory=dict)
    adjustments: dict[str, str] = field(default_factory=dict)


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
    options = {"method": kind.method, "parameters": kind.parameters}
    weights = kind.parsed_parameters.weights_file

    with open_estimator(kind, destination.file_format, device, num_threads) as estimator:
        options |= {"weights": file_digest(weights)} if weights else {}
        run = _Run(Planner(destination, options, asdict(frame_options)))
        names = _folder_names(videos, destination.root)
        probes = probe_videos(list(videos), destination.root / STATE / "probes.jsonl", num_threads)
        sources = {}
        for path, name in names.items():
            sources[name] = VideoFile(path, probes[path], frame_options.decoding(probes[path], keep_corrupt), estimator)
        return run.write(sources, num_threads, estimator.num_threads)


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


def _folder_names(videos: Mapping[Path, str], root: Path) -> dict[Path, str]:
    """Remove the suffix from each video's name, unless another video or a folder of videos would get the same name."""
    stems = {}
    for path, name in videos.items():
        stems[path] = PurePosixPath(name) if path.is_dir() else PurePosixPath(name).with_suffix("")
    counts = Counter(str(stem).casefold() for stem in stems.values())
    counts.update({str(parent).casefold() for stem in stems.values() for parent in stem.parents})

    names = {}
    for path, stem in stems.items():
        # A video keeps the name that it got in an earlier run, whichever videos have been added or removed since.
        name, other_name = str(stem), videos[path]
        if counts[name.casefold()] > 1:
            name, other_name = other_name, name
        earlier_sources = [record.source for record in read_records(root / other_name).values()]
        names[path] = other_name if path.as_posix() in earlier_sources else name
    _check_distinct([(name, str(path)) for path, name in names.items()])

    with_suffix = [printable(name) for path, name in names.items() if name == videos[path] != str(stems[path])]
    if with_suffix:
        logger.warning(f"warning: these folders keep the video's suffix to tell them apart: {first_few(with_suffix)}")
    return names


class _Run:
    """Writes the videos that are not up to date. Creating it checks the options against the output folder."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._destination = planner.destination
        self._root = planner.destination.root
        self._summary = Summary()
        if not self._destination.overwrite:
            raise_conflicts(planner.other_options())

    def write(self, sources: Mapping[str, VideoFile], num_cores: int, num_workers: int) -> Summary:
        """Write videos by name, with ``num_workers`` threads that compute chunks."""
        unfinished = self._find_unfinished(sources)
        if unfinished:
            self._write_videos(unfinished, num_cores, num_workers)

        # Other videos are left behind by `--overwrite`, or come from a process that started at the same time.
        conflicts = self._planner.other_options(search_all=self._destination.overwrite)
        if conflicts:
            logger.warning(
                f"warning: {self._root} also holds {counted(len(conflicts), 'video')} with different options, such as "
                f"{conflicts[0].example}. Delete those files, or pass their videos with --overwrite too."
            )

        origins = {source.origin for source in sources.values()}
        with artifact_lock(self._root / STATE / "reports"):
            _update_report(self._root / FAILED, "problem", origins, self._summary.problems)
            _update_report(self._root / ADJUSTED, "adjustment", origins, self._summary.adjustments)
        return self._summary

    def _lock(self, name: str) -> AbstractContextManager[None]:
        """Lock a video against other processes, or raise ``LockHeldError``. The lock ends with its process."""
        return artifact_lock(self._root / STATE / "locks" / digest(name.casefold())[:32], wait_seconds=0)

    def _partial(self, name: str, source: VideoFile) -> PartialVideo:
        inputs = [source.digest, self._planner.motion_options]
        return PartialVideo(self._root / name, self._destination.file_format, inputs)

    def _num_pairs(self, source: VideoFile) -> int:
        """Return the expected number of pairs."""
        return max(source.num_frames - abs(self._destination.file_format.frame_offset), 0)

    def _find_unfinished(self, sources: Mapping[str, VideoFile]) -> dict[str, VideoFile]:
        """Select the videos to write. Raise ``UserError`` before any work if one of them would destroy something."""
        unfinished = {}
        conflicts = []
        for name, source in sources.items():
            try:
                job = self._plan_unlocked(name, source)
            except DecodingError as error:
                self._reject(name, source, str(error))
            except ConflictError as error:
                conflicts.append(error)
            else:
                if job is None or job.outputs or job.moved_records() or self._partial(name, source).root.exists():
                    check_path_length(self._root / name, reserve=_FILE_NAME_CHARACTERS)
                    unfinished[name] = source
                else:
                    self._accept(job)
        raise_conflicts(conflicts)
        return unfinished

    def _plan_unlocked(self, name: str, source: VideoFile) -> Job | None:
        """Plan a video without locking it. Return None if that has to wait until another process has written it."""
        if source.problem:
            return self._planner.plan(name, source)
        # The files of a process that is just moving them into place can look like a conflict.
        with suppress(ConflictError, DecodingError):
            return self._planner.plan(name, source)
        with suppress(LockHeldError), self._lock(name):
            return self._planner.plan(name, source)
        return None

    def _accept(self, job: Job) -> None:
        if job.outputs:
            self._summary.num_written += 1
        else:
            self._summary.num_up_to_date += 1

        notes = job.source.adjustments
        if self._destination.with_frames and (job.num_foreign_frames or not job.footage):
            notes.append("--frames writes nothing, because its folder already has frames, which stay as they are")
        if notes:
            self._summary.adjustments[job.source.origin] = "; ".join(notes)
            logger.warning(f"warning: {job.source.origin}: {'; '.join(notes)}")

    def _reject(self, name: str, source: VideoFile, problem: str) -> None:
        if self._destination.file_format.output_name in read_records(self._root / name):
            problem += f"; {self._root / name} still holds an earlier result"
        self._summary.problems[source.origin] = problem
        logger.warning(f"warning: skipping {source.origin}: {problem}")

    def _write_videos(self, sources: Mapping[str, VideoFile], num_cores: int, num_workers: int) -> None:
        """Write videos in parallel. Wait for those that other processes hold, and take over if such a process dies."""
        num_readers = min(num_cores, len(sources))
        decoder_threads = min(num_cores // num_readers, _MAX_DECODER_THREADS)
        pending = deque(sources)
        locked: dict[str, str] = {}
        announced: set[str] = set()
        running: dict[Future[Job], str] = {}

        with (
            _single_threaded_libraries(),
            Progress("writing", sum(map(self._num_pairs, sources.values())), "pairs") as progress,
            ThreadPoolExecutor(num_readers) as readers,
            _ChunkPool(num_workers, progress) as pool,
        ):
            while pending or running or locked:
                if not pending and not running:
                    for holder in sorted(set(locked.values()) - announced):
                        logger.info(f"waiting for {holder}, which is writing some of the videos")
                        announced.add(holder)
                    time.sleep(_POLL_SECONDS)
                    pending.extend(locked)
                    locked.clear()

                while pending and len(running) < num_readers:
                    name = pending.popleft()
                    running[readers.submit(self._write_video, name, sources[name], pool, decoder_threads)] = name

                for future in wait(running, _POLL_SECONDS, FIRST_COMPLETED).done:
                    name = running.pop(future)
                    try:
                        self._accept(future.result())
                    except LockHeldError as error:
                        locked[name] = error.holder
                    except (DecodingError, ConflictError) as error:
                        self._reject(name, sources[name], str(error))

    def _write_video(self, name: str, source: VideoFile, pool: "_ChunkPool", decoder_threads: int) -> Job:
        """Lock a video, write what its folder still lacks, and return what that was."""
        partial = self._partial(name, source)
        with self._lock(name):
            job = self._planner.plan(name, source)
            records = {output: record for output, record in job.records.items() if output not in job.obsolete}
            records |= job.moved_records()
            if not job.outputs:
                if records != job.records:
                    write_records(partial.folder, records)
                partial.remove()
                pool.advance(self._num_pairs(source))
                return job

            info = self._compute(job, partial, pool, decoder_threads)
            for output, options in job.outputs.items():
                files = partial.finish(output, info)
                records[output] = OutputRecord(
                    source=source.origin,
                    digest=source.digest,
                    footage=job.footage,
                    options=options,
                    info=info,
                    files=files,
                )
            partial.publish(records, [file for output in job.obsolete for file in job.records[output].files])

        for output in set(job.obsolete).difference(job.outputs):
            logger.warning(f"warning: deleted {file_pattern(name, output)}, which does not match the new motion")
        return job

    def _compute(self, job: Job, partial: PartialVideo, pool: "_ChunkPool", decoder_threads: int) -> VideoInfo:
        """Write the missing files of a video into its hidden folder."""
        motion = partial.file_format.output_name
        partial.create(is_partly_published=motion in job.records and motion not in job.obsolete)
        try:
            with _VideoSink(partial, job.outputs, self._num_pairs(job.source), pool, decoder_threads) as sink:
                info = job.source.write(sink)
            job.check_length(info.num_frames)
        except DecodingError:
            # The cause may be a stalled disk, so finished pairs are kept for the next run.
            if not partial.num_pairs:
                partial.remove()
            raise
        return info


def _update_report(path: Path, column: str, origins: Collection[str], rows: Mapping[str, str]) -> None:
    """Replace the rows of a run's videos in a CSV file, and keep those that other runs have written."""
    merged = {}
    if path.is_file():
        with path.open(encoding="utf-8", errors="replace", newline="") as file:
            merged = {row[0]: row[-1] for row in list(csv.reader(file))[1:] if row and row[0] not in origins}
    merged |= {origin: printable(text) for origin, text in rows.items()}

    if not merged:
        path.unlink(missing_ok=True)
        return
    with atomic_path(path) as temporary, temporary.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("video", column), *sorted(merged.items())])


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

    def __init__(
        self, partial: PartialVideo, outputs: Collection[str], num_pairs: int, pool: _ChunkPool, num_threads: int
    ) -> None:
        wants_motion = partial.file_format.output_name in outputs
        self.file_format = partial.file_format
        self.wants_frames = FRAMES in outputs
        self.first_pair = partial.num_pairs if wants_motion else sys.maxsize
        self.num_threads = num_threads
        self.add_frame = partial.write_frame
        self.check_running = pool.check_running
        self._partial = partial
        self._pool = pool
        self._next_pair = self.first_pair
        self._chunks: deque[tuple[Future[None], int]] = deque()
        self._pairs_to_show = num_pairs
        self._show(partial.num_pairs)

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
