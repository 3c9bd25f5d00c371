"""Write the timelines of `predict --timeline`."""

import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from pipeline_lib.cli import common
from pipeline_lib.utils.errors import UserError


def _each_video(patterns: Sequence[str], work: Callable[[str], None]) -> int:
    """Call ``work`` on each distinct video. One that fails does not stop the others, but makes the status 1."""
    from pipeline_lib.cli.batch import expand_videos

    status = 0
    for video, problem in expand_videos(patterns).items():
        try:
            if problem:
                raise UserError(f"{video}: {problem}.")
            work(video)
        except UserError as error:
            print(error if Path(video).name in str(error) else f"{video}: {error}", file=sys.stderr, flush=True)
            status = 1
    return status


def write_timelines(
    run: str, videos: Sequence[str], outputs: Sequence[Path], probabilities: Path | None, options: common.ModelOptions
) -> int:
    """Predict a timeline for each video, and write all of them to each output."""
    from pipeline_lib.cli.batch import expand_videos
    from pipeline_lib.inference.timeline import Timeline, predict_timeline
    from pipeline_lib.report import timelines as write

    paths = [*outputs, *filter(None, [probabilities])]
    for path in paths:
        common.check_output(path, (".csv",) if path is probabilities else tuple(write.WRITERS))
    if len({path.resolve() for path in paths}) < len(paths):
        raise UserError("Give each --output and --probabilities its own file.")
    if any(path.suffix == ".vtt" for path in paths) and len(set(expand_videos(videos))) > 1:
        raise UserError("A .vtt file holds the subtitles of one video, but several were given.")
    predictor, timelines = options.load(run), list[Timeline]()
    # Finished windows stay here until the outputs are written, so that the same command resumes.
    cache = paths[0].with_name(f".{paths[0].name}.part") if paths else None
    status = _each_video(videos, lambda video: timelines.append(predict_timeline(predictor, video, cache)))  # type: ignore[arg-type]
    if not paths:
        write.write_events(sys.stdout, timelines, Path())
    for path in paths if timelines else ():
        write.write(path, timelines, write.write_probabilities if path is probabilities else None)
    if cache and timelines:
        print(f"{', '.join(map(str, paths))}: {sum(len(timeline.events) for timeline in timelines)} events")
    if cache and not status:
        shutil.rmtree(cache)
    return status
