"""Write the timelines of `predict --timeline`."""

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from pipeline_lib.cli import common
from pipeline_lib.utils.errors import UserError


def write_timelines(
    run: str, videos: Sequence[str], outputs: Sequence[Path], probabilities: Path | None, options: common.ModelOptions
) -> int:
    """Predict a timeline for each video, and write all of them to each output."""
    from pipeline_lib.cli.predict import _each_video, expand_videos
    from pipeline_lib.inference.timeline import Timeline, predict_timeline
    from pipeline_lib.report import timelines as write

    paths = [*outputs, *filter(None, [probabilities])]
    for path in paths:
        common.check_output(path, (".csv",) if path is probabilities else tuple(write.WRITERS))
    if len({path.resolve() for path in paths}) < len(paths):
        raise UserError("Give each --output and --probabilities its own file.")
    if any(path.suffix == ".vtt" for path in paths) and len(set(expand_videos(videos))) > 1:
        raise UserError("A .vtt file holds the subtitles of one video, but several were given.")
    predictor, timelines = options.load_any(run), list[Timeline]()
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
