"""Write the timelines of `predict --timeline`."""

import shutil
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from pipeline_lib.cli import common
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path


def write_timelines(
    run: str,
    patterns: Sequence[str],
    outputs: Sequence[Path],
    probabilities: Path | None,
    summary: Path | None,
    bin_seconds: float | None,
    threshold: float | None,
    options: common.ModelOptions,
) -> int:
    """Predict a timeline for each video, and write all of them to each output. Return 1 if a video failed."""
    from pipeline_lib.cli.batch import expand_videos
    from pipeline_lib.report import timelines as files

    videos = expand_videos(patterns)
    writers: list[tuple[Path, files.Writer | None]] = [(path, None) for path in outputs]
    if probabilities:
        writers.append((probabilities, files.write_probabilities))
    if summary:
        writers.append((summary, partial(files.write_summary, bin_seconds=bin_seconds)))
    elif bin_seconds:
        raise UserError("--bin needs --summary.")
    for path, writer in writers:
        common.check_output(path, (".csv",) if writer else files.SUFFIXES, inputs=map(Path, videos))
        if path.suffix in (".vtt", ".mp4") and len(videos) > 1:
            raise UserError(f"{path} can hold only one video, but several were given.")
    if len({path.resolve() for path, _ in writers}) < len(writers):
        raise UserError("Give each --output, --probabilities and --summary its own file.")
    predictor = options.load(run)
    if not predictor.config.finds_events:
        common.reject_options("a model of trimmed clips", threshold=threshold)

    # Finished windows stay here until the outputs are written, so that the same command resumes.
    cache = writers[0][0].with_name(f".{writers[0][0].name}.part") if writers else None
    timelines = []
    for video, problem in videos.items():
        try:
            if problem:
                raise UserError(f"{video}: {problem}.")
            timeline = predictor.timeline(as_path(video), cache=cache)
            timelines.append(replace(timeline, threshold=threshold or timeline.threshold))
        except UserError as error:
            print(error if Path(video).name in str(error) else f"{video}: {error}", file=sys.stderr, flush=True)
    if not writers:
        files.write_events(sys.stdout, timelines, Path())
    elif timelines:
        for path, writer in writers:
            files.write(path, timelines, writer)
        num_events = sum(len(timeline.events) for timeline in timelines)
        print(f"{', '.join(str(path) for path, _ in writers)}: {num_events} events")
    if len(timelines) < len(videos):
        return 1
    if cache:
        shutil.rmtree(cache, ignore_errors=True)
    return 0
