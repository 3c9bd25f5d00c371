"""Run `predict` and `features` over files, folders, globs and streams, and report their results."""

import codecs
import glob
import json
import logging
import os
import shutil
import signal
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from pydantic import BaseModel

from flowdistill.cli.common import STDIN, ModelOptions
from flowdistill.cli.shards import Shard
from flowdistill.inference.batch import WRITERS, BatchRecord, Clip, RankedClass, Worker, run_batch, span_of, video_of
from flowdistill.inference.limits import WarningSummary
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.stream_log import append_results
from flowdistill.inference.video import without_secrets
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.datasets.annotation_files import read_lines
from pipeline_lib.datasets.clip_lists import Segment, is_table, read_clips
from pipeline_lib.datasets.matching import (
    KNOWN_SUFFIXES,
    UNKNOWN_FILES,
    VIDEO_SUFFIXES,
    FileIndex,
    split_suffix,
    user_files,
)
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import IS_WINDOWS, forward_slashes
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.utils.text import text_table
from pipeline_lib.video.content import printable

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor

logger = logging.getLogger(__name__)


def _read_video_list(path: Path) -> list[str]:
    """Read one path per line, from the bytes that ``find`` prints or from the text that a Windows program writes."""
    content = path.read_bytes()
    if IS_WINDOWS or content.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE)):
        return read_lines(path)
    return [os.fsdecode(line) for line in content.splitlines() if line.strip()]


def expand_videos(patterns: Iterable[str]) -> dict[str, str]:
    """Expand folders, globs and text files with one path per line.

    Returns:
        A mapping from each video to an empty string, and from each pattern without matches to an error message.
    """
    videos: dict[str, str] = {}
    for pattern in patterns:
        path = as_path(pattern)
        matches = [pattern]
        problem = "no file matches this pattern"
        if path.is_dir():
            matches = [str(video) for video in sorted(map(as_path, FileIndex([pattern]).files()))]
            problem = f"the folder has no video files ({', '.join(sorted(VIDEO_SUFFIXES))})"
            skipped = [name for name in user_files(pattern) if split_suffix(name)[1] not in KNOWN_SUFFIXES]
            if skipped:
                logger.warning(UNKNOWN_FILES.format(first_few(skipped)))
        elif path.suffix == ".txt" and path.is_file():
            matches = _read_video_list(path)
            problem = "the list is empty"
            # Reject signed URLs now, so that their secrets are never written to disk.
            for match in matches:
                as_path(match)
        elif not path.exists() and glob.has_magic(pattern):
            if is_remote(pattern):
                raise UserError(
                    f"{pattern}: object storage does not support globs. Pass a folder or a .txt file of URLs."
                )
            matches = sorted(name for name in glob.glob(pattern, recursive=True) if not Path(name).is_dir())  # noqa: PTH207

        videos |= dict.fromkeys(map(forward_slashes, matches), "") if matches else {pattern: problem}
    return videos


def expand_clips(patterns: Iterable[str]) -> dict[Clip, str]:
    """Expand patterns as ``expand_videos`` does, and also tables of clips."""
    clips: dict[Clip, str] = {}
    for pattern in patterns:
        path = as_path(pattern)
        if is_table(path):
            clips |= dict.fromkeys(read_clips(path), "") or {pattern: "the table is empty"}
        else:
            clips.update(expand_videos([pattern]).items())
    return clips


def select_shard(clips: Mapping[Clip, str], shard: Shard | None) -> dict[Clip, str]:
    """Keep the entries of ``expand_clips`` that belong to a shard, or all of them if there is none."""
    return {clip: problem for clip, problem in clips.items() if shard is None or shard.contains(video_of(clip))}


def path_parts(path: str) -> tuple[str, ...]:
    """Split a URL, or the absolute form of a local path. Links are not followed."""
    return as_path(path if is_remote(path) else os.path.abspath(path)).parts  # noqa: PTH100


def refuse_segments(clips: Iterable[Clip], command: str) -> None:
    """Raise ``UserError`` if a command that takes only whole videos was given a table with times."""
    if any(isinstance(clip, Segment) for clip in clips):
        raise UserError(f"{command} does not take a table with `start` and `end`. Pass the video files.")


def to_result(video: str, prediction: Prediction, top: int | None) -> BatchRecord:
    """Convert a prediction to a row of the output.

    Args:
        video: The name to report.
        prediction: The model's output for a video, or for a window of a stream.
        top: The number of classes to keep. None keeps 5 or, if the model is multi-label, those above their threshold.
    """
    return BatchRecord(
        video=video,
        second=prediction.second and round(prediction.second, 3),
        time=prediction.time.isoformat(timespec="milliseconds") if prediction.time else None,
        problem="missing" if prediction.missing else None,
        classes=[RankedClass(label=label, probability=round(value, 6)) for label, value in prediction.ranked(top)],
        unfamiliar=prediction.unfamiliar,
        warning=prediction.warning or None,
        num_frames=prediction.num_frames,
        num_clips=prediction.num_clips,
    )


class Classify(BaseModel):
    """The settings of `predict` for video files."""

    columns: ClassVar = ("video", "rank", "label", "probability", "unfamiliar", "problem", "warning")
    models: list[str]
    average: Literal["scores", "logits"]
    num_clips: int | Literal["all_frames"] | None
    num_crops: Literal[1, 3] | None
    top: int | None

    def load(self, options: ModelOptions) -> "Predictor":
        """Load one model, or several as an ensemble with equal weights."""
        from flowdistill.inference.load import average_models

        return average_models([options.load(name) for name in self.models], self.average)

    def start(self, options: ModelOptions) -> Worker:
        """Load the models."""
        predictor = self.load(options)
        predictor.check_classifier(self.num_clips, self.num_crops)

        def run(clip: Clip) -> BatchRecord:
            video = video_of(clip)
            prediction = predictor.predict(
                video, num_clips=self.num_clips, num_crops=self.num_crops, segment=span_of(clip), warn=False
            )
            return to_result(video, prediction, self.top)

        return Worker(run, predictor.digest)


class Embed(BaseModel):
    """The settings of `features` with one vector per video."""

    columns: ClassVar = ("video", "problem", "features")
    model: str

    def start(self, options: ModelOptions) -> Worker:
        """Load the model."""
        predictor = options.load_for_features(self.model)

        def run(clip: Clip) -> BatchRecord:
            video = video_of(clip)
            features = predictor.features(video, segment=span_of(clip))
            return BatchRecord(video=video, features=features.numpy().tobytes())

        return Worker(run, predictor.digest)


class Extract(BaseModel):
    """The settings of `features` with one array over time per video."""

    columns: ClassVar = ("video", "file", "problem")
    model: str
    flow: str | None
    stride: int
    window: float | None
    transpose: bool
    folder: Path
    depth: int
    """The number of leading parts of a video's absolute path that its file in ``folder`` leaves out."""

    def file(self, video: str) -> str:
        """Return the path of a video's array within ``folder``."""
        return Path(*path_parts(video)[self.depth :]).with_suffix(".npy").as_posix()

    def move_earlier_array(self, video: str) -> None:
        """Rename a video's array if it was written before videos from other folders made the names longer."""
        target = self.folder / self.file(video)
        parts = Path(self.file(video)).parts
        for start in range(1, len(parts)):
            earlier = self.folder.joinpath(*parts[start:])
            sidecar = earlier.with_suffix(".npy.json")
            if target.exists() or not (earlier.is_file() and sidecar.is_file()):
                continue
            if json.loads(sidecar.read_bytes())["video"] == str(as_path(video).resolve()):
                logger.warning(f"{earlier} is now {target}, because the videos come from more folders than before.")
                target.parent.mkdir(parents=True, exist_ok=True)
                earlier.replace(target)
                sidecar.replace(target.with_suffix(".npy.json"))

    def start(self, options: ModelOptions) -> Worker:
        """Load the models, and check that the output folder has no features from different models or settings."""
        from flowdistill.inference.features import Extractor

        models = [options.load_for_features(self.model)]
        if self.flow is not None:
            flow_model = options.load(self.flow)
            if flow_model.adapter.clip_network("--flow").config.modality != "flow":
                raise UserError(f"--flow {self.flow}: this model does not take optical flow.")
            models.append(flow_model)
        num_threads = options.cores or cpu.cores()
        extractor = Extractor(models, self.stride, self.window, self.transpose, num_threads)
        extractor.claim(self.folder)

        def run(clip: Clip) -> BatchRecord:
            video = video_of(clip)
            self.move_earlier_array(video)
            print(extractor.write(as_path(video), self.folder / self.file(video)), flush=True)
            return BatchRecord(video=video, file=self.file(video))

        return Worker(run, digest(extractor.digests))


Task = Classify | Embed | Extract
"""The work to do for each video."""


@dataclass
class Tally:
    """Running counts of the videos that succeeded, failed or were flagged."""

    num_done: int = 0
    num_failed: int = 0
    warnings: WarningSummary = field(default_factory=WarningSummary)

    def count(self, results: Iterable[BatchRecord]) -> Iterator[BatchRecord]:
        """Yield each result unchanged, after counting it and printing its error. Summarize the warnings at the end."""
        for result in results:
            if result.start is not None:
                self.warnings.unit = "segment"
            if result.problem:
                print(f"{result.name}: {result.problem}", file=sys.stderr, flush=True)
                self.num_failed += 1
            else:
                self.num_done += 1
                self.warnings.add(result.name, result.warning, result.unfamiliar)
            yield result
        self.warnings.print()

    def __str__(self) -> str:
        counts = {"failed": self.num_failed, "flagged as unreliable": self.warnings.num_flagged}
        return ", ".join([f"{self.num_done} done", *(f"{count} {what}" for what, count in counts.items() if count)])

    @property
    def status(self) -> int:
        """The exit status. A shard may have no videos, which is not an error."""
        return 1 if self.num_failed else 0


def iterate_results(task: Task, options: ModelOptions, videos: Mapping[Clip, str]) -> Iterator[BatchRecord]:
    """Process videos one by one, and yield their results without storing them.

    Args:
        task: What to compute.
        options: How to load the models.
        videos: From ``expand_clips``.
    """
    worker = task.start(options)
    for video, problem in videos.items():
        yield BatchRecord(video=printable(video_of(video)), problem=problem) if problem else worker.try_video(video)


def write_results(
    task: Task, options: ModelOptions, videos: Mapping[Clip, str], output: Path, shard: Shard | None = None
) -> int:
    """Process videos resumably, and write one table.

    Args:
        task: What to compute.
        options: How to load the models.
        videos: From ``expand_clips``.
        output: The table, whose suffix selects the format.
        shard: The part of ``videos`` to process. The table gets the columns that all of them need.

    Returns:
        The exit status, which is 1 if any video failed.
    """
    columns = list(task.columns)
    if any(isinstance(video, Segment) for video in videos):
        columns[1:1] = ["start", "end"]
    videos = select_shard(videos, shard)

    worker = task.start(options)
    work_folder = part_folder(output)
    key = digest([task.model_dump(mode="json"), worker.digest])[:16]
    tally = Tally()

    with artifact_lock(work_folder / "batch", wait_seconds=0):
        stored = run_batch(work_folder / key, (video for video, problem in videos.items() if not problem), worker)
        first = next((stored[video].read() for video in videos if video in stored and stored[video].identity), None)
        results = tally.count(
            BatchRecord(video=printable(video_of(video)), problem=problem) if problem else stored[video].read()
            for video, problem in videos.items()
        )

        if first is None and videos and output.exists():
            deque(results, maxlen=0)
            print(f"No video could be processed, so {output} was not written.", file=sys.stderr)
        else:
            num_features = len(first.features or b"") // 4 if first else 0
            with atomic_path(output) as temporary:
                WRITERS[output.suffix](temporary, results, columns, num_features)
            print(f"{output}: {tally}")

    shutil.rmtree(work_folder, ignore_errors=True)
    return tally.status


def predict_stream(
    predictor: "Predictor", address: str, output: Path | None, top: int | None, as_json: bool, **options: Any
) -> int:
    """Classify a stream until it ends, or until Ctrl-C or SIGTERM, and return the exit status.

    Args:
        predictor: The model.
        address: A camera, a URL, or ``-`` for standard input.
        output: The log to append to. None prints the results.
        top: As in ``to_result``.
        as_json: Whether to print JSON lines.
        **options: Arguments of ``Predictor.stream``.
    """
    if address == STDIN and sys.stdin.isatty():
        raise UserError("-: standard input is a terminal. Pipe a video into it: predict - … < VIDEO")
    predictions = predictor.stream(sys.stdin.buffer if address == STDIN else address, **options)
    results = (to_result(without_secrets(address), prediction, top) for prediction in predictions)

    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with suppress(KeyboardInterrupt):
            if output:
                append_results(output, results)
            else:
                for result in results:
                    print(result.to_json() if as_json else _format_result(result), flush=True)
    finally:
        signal.signal(signal.SIGTERM, handler)
    return 0


def print_results(results: Iterable[BatchRecord], as_json: bool) -> int:
    """Print results as they arrive, and return the exit status."""
    tally = Tally()
    for result in tally.count(results):
        if as_json:
            print(result.to_json(), flush=True)
        elif not result.problem:
            print(_format_result(result), flush=True)
    if tally.num_failed and tally.num_done:
        print(tally, file=sys.stderr)
    return tally.status


def _format_result(result: BatchRecord) -> str:
    """Format a prediction as a table for a video, or as one line for a window of a stream."""
    rows = [[ranked.label, f"{100 * ranked.probability:.1f} %"] for ranked in result.classes or ()]
    rows = rows or [[result.problem or "none", ""]]
    mark = " (unfamiliar)" if result.unfamiliar else ""
    if result.second is not None:
        labels = ", ".join(map(" ".join, rows))
        return "  ".join(filter(None, [result.time, f"{result.second:8.2f} s", labels + mark]))
    if result.warning:
        mark += f" ({result.warning})"
    return f"{result.name}{mark}\n{text_table(['label', 'probability'], rows)}\n"
