"""Classify videos and streams, detect actions, and extract features."""

import math
import os
import shutil
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Argument, Option

from flowdistill.cli import common
from flowdistill.cli.shards import Shard, ShardOption, parse_shard, shard_path
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.storage import as_path

if TYPE_CHECKING:
    from flowdistill.cli.batch import Classify
    from flowdistill.inference.predictor import Predictor
    from flowdistill.inference.timeline import Timeline
    from flowdistill.inference.timeline_files import Writer

_ensemble_option = partial(Option, rich_help_panel="Ensembles")
_clip_option = partial(Option, rich_help_panel="Clips")
_stream_option = partial(Option, rich_help_panel="Streams")
_window_option = partial(Option, rich_help_panel="Sliding windows (streams and timelines)")
_timeline_option = partial(Option, rich_help_panel="Long recordings (with --timeline)")


def predict(
    model: common.Model,
    videos: Annotated[
        list[str],
        Argument(
            help="Files, folders, globs, s3:// URLs, .txt lists of paths, .csv tables with the columns path and "
            "optionally start and end, or a single stream: camera:0, rtsp://…, or - for standard input."
        ),
    ],
    average_with: Annotated[
        list[str] | None, _ensemble_option(metavar="MODEL", help="Another model to average with. Can be repeated.")
    ] = None,
    average: Annotated[
        Literal["scores", "logits"] | None,
        _ensemble_option(help="Whether an ensemble averages probabilities (scores) or logits.", show_default="scores"),
    ] = None,
    clips: Annotated[
        str | None,
        _clip_option(
            help="The number of evenly spaced clips per video, or `all_frames` for one long clip.",
            show_default="as in the evaluation",
        ),
    ] = None,
    crops: Annotated[
        Literal[1, 3] | None,
        _clip_option(help="The number of spatial crops per clip.", show_default="as in the evaluation"),
    ] = None,
    every: Annotated[
        float | None,
        _window_option(
            help="Seconds between predictions. For files, this implies --timeline, unless you pass --boxes.",
            show_default="a quarter of a window, or 1 with --boxes",
        ),
    ] = None,
    window: Annotated[
        float | None,
        _window_option(
            help="The seconds of video that each prediction is based on. For files, this implies --timeline.",
            show_default="as in training",
        ),
    ] = None,
    boxes: Annotated[
        str | None,
        _clip_option(
            help="Detect actions in these boxes and write an annotated video: `persons` (torchvision's Faster R-CNN), "
            "a person detector on the Hugging Face Hub, or a CSV."
        ),
    ] = None,
    top: Annotated[
        int | None,
        _clip_option(
            min=1,
            help="The number of classes to report.",
            show_default="5, or 3 per box, or all detected classes of a multi-label model",
        ),
    ] = None,
    timeline: Annotated[
        bool, _timeline_option("--timeline", help="Locate the actions in untrimmed videos of any length.")
    ] = False,
    probabilities: Annotated[
        Path | None, _timeline_option(help="Write the class probabilities of every frame to this CSV file.")
    ] = None,
    threshold: Annotated[
        float | None,
        _timeline_option(
            min=0.001,
            max=0.999,
            help="The minimum probability of an event. Lower values find more events and more false alarms.",
            show_default="0.5",
        ),
    ] = None,
    reconnect: Annotated[
        float | None,
        _stream_option(min=0, help="How many seconds to keep trying to reconnect to a camera.", show_default="forever"),
    ] = None,
    outputs: Annotated[
        list[Path] | None,
        common.output_option(
            "Write the predictions to a .csv or .parquet file. If the command is interrupted, run it again to "
            "resume. A stream is appended to a .csv file, and --boxes writes an .mp4 file. With --timeline, the option "
            "can be repeated, and the formats are .csv, .vtt and .html."
        ),
    ] = None,
    shard: ShardOption = None,
    as_json: common.AsJson = False,
    *,
    options: common.ModelOptions,
) -> int:
    """Classify videos or a stream, or detect actions, with trained or pretrained models.

    Classify clips: `flowdistill predict run clips -o labels.csv`

    Find events: `flowdistill predict run recordings --timeline -o events.csv`

    Watch a camera: `flowdistill predict run rtsp://host/live -o log.csv`
    """
    from flowdistill.cli.batch import Classify
    from flowdistill.inference.video import check_source, is_camera

    part = parse_shard(shard)
    outputs = [shard_path(path, part) for path in outputs or ()]
    probabilities = probabilities and shard_path(probabilities, part)
    models = [model, *(average_with or ())]
    options.check_names(models)
    for video in videos:
        # A camera number would otherwise be reported as a missing file.
        check_source(video)
    common.reject_options("a single model", average=not average_with and average)
    _check_positive(every=every, window=window)
    _protect_inputs(models, videos, [*outputs, probabilities])
    num_clips = common.parse_clips(clips) if clips else None
    task = Classify(models=models, average=average or "scores", num_clips=num_clips, num_crops=crops, top=top)

    has_camera = any(map(is_camera, videos))
    is_stream = has_camera or common.STDIN in videos
    common.reject_options("files and pipes", reconnect=not has_camera and reconnect is not None)
    common.reject_options("a stream or --boxes", shard=(is_stream or boxes) and shard)
    if is_stream and (timeline or boxes):
        raise UserError("--timeline and --boxes need video files. To get live predictions for a stream, omit them.")

    if timeline or ((window or every) and not is_stream and not boxes):
        mode = "a timeline (--timeline, --window or --every)"
        common.reject_options(mode, top=top, json=as_json, boxes=boxes)
        settings = {"window": window, "every": every, "num_clips": num_clips, "num_crops": crops}
        return _write_timelines(task.load(options), videos, part, outputs, probabilities, threshold, settings)

    common.reject_options("predictions without --timeline", threshold=threshold)
    output = _single_output(outputs, probabilities, as_json)
    if boxes:
        unused = {"average_with": average_with, "clips": clips, "crops": crops, "window": window}
        common.reject_options("--boxes", **unused, json=as_json)
        return _detect(model, options, videos, boxes, output, every, top or 3)
    if is_stream:
        settings = {"window": window, "every": every, "reconnect": math.inf if reconnect is None else reconnect}
        return _watch(task, options, videos, output, as_json, settings)
    return _classify(task, options, videos, part, output, as_json)


def _check_positive(**options: float | None) -> None:
    for name, value in options.items():
        if value is not None and not value > 0:
            raise UserError(f"--{name} {value:g}: expected a positive number.")


def _single_output(outputs: Sequence[Path], probabilities: Path | None, as_json: bool) -> Path | None:
    """Return the only output of a prediction that is not a timeline, if there is one."""
    if probabilities or len(outputs) > 1:
        raise UserError("--probabilities and a second --output need --timeline.")
    common.reject_options("--output, which is a table", json=outputs and as_json)
    return outputs[0] if outputs else None


def _classify(
    task: "Classify",
    options: common.ModelOptions,
    videos: Sequence[str],
    shard: Shard | None,
    output: Path | None,
    as_json: bool,
) -> int:
    """Classify files, and write a table or print the results."""
    from flowdistill.cli import batch

    if output is None:
        clips = batch.select_shard(batch.expand_clips(videos), shard)
        return batch.print_results(batch.iterate_results(task, options, clips), as_json)
    common.check_output(output, (".csv", ".parquet"))
    return batch.write_results(task, options, batch.expand_clips(videos), output, shard)


def _watch(
    task: "Classify",
    options: common.ModelOptions,
    videos: Sequence[str],
    output: Path | None,
    as_json: bool,
    settings: dict[str, Any],
) -> int:
    """Classify a stream with the ``settings`` of ``Predictor.stream``."""
    from flowdistill.cli.batch import predict_stream

    if len(videos) > 1:
        raise UserError("A stream cannot be combined with other videos.")
    if output:
        common.check_output(output, (".csv",))
    settings |= {"num_clips": task.num_clips, "num_crops": task.num_crops}
    return predict_stream(task.load(options), videos[0], output, task.top, as_json, **settings)


def _protect_inputs(models: Sequence[str], videos: Sequence[str], outputs: Iterable[Path | None]) -> None:
    """Raise ``UserError`` if an output would overwrite a table of clips, or the labels that a model was trained on."""
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.runs.options import annotation_files

    inputs = [Path(video) for video in videos if "://" not in video]
    for model in models:
        folder = DistillFolder.find(model)
        inputs += folder.annotation_files() if folder else annotation_files(Path(model))
    for path in filter(None, outputs):
        common.check_output(path, inputs=inputs)


def _detect(
    model: str,
    options: common.ModelOptions,
    videos: Sequence[str],
    boxes: str,
    output: Path | None,
    every: float | None,
    top: int,
) -> int:
    """Detect the actions in one file, and write an annotated video and a table."""
    from flowdistill.inference.detection import detect_actions

    if len(videos) > 1:
        raise UserError("--boxes takes exactly one video file.")
    common.reject_options(f"--boxes {boxes}", every=boxes.endswith(".csv") and every)
    video = as_path(videos[0])
    output = output or Path(f"{video.stem}_boxes.mp4")
    common.check_output(output, (".mp4",))
    for path in (output, output.with_suffix(".csv")):
        common.check_output(path, inputs=[video, Path(boxes)])

    detections = detect_actions(options.load(model), video, boxes, output, every or 1.0, top)
    counts = [len(item.boxes) for item in detections if len(item.boxes)]
    print(f"{output}, {output.with_suffix('.csv')}: {sum(counts)} boxes in {len(counts)} frames")
    return 0


def features(
    model: Annotated[
        str,
        Argument(help="A model as `predict` names it, or a backbone on the Hub, such as facebook/dinov2-small."),
    ],
    videos: Annotated[list[str], Argument(help="Files, folders, globs, s3:// URLs, .txt lists or .csv tables.")],
    output: Annotated[
        Path,
        common.output_option("A .parquet or .csv with one vector per video, or a folder for one .npy per video."),
    ],
    stride: Annotated[int | None, Option(min=1, help="Frames between two feature vectors.", show_default="16")] = None,
    flow: Annotated[
        str | None, Option(help="An optical flow model whose features are appended to each vector.")
    ] = None,
    window: Annotated[
        float | None,
        Option(
            min=0.1,
            help="The seconds of video behind each feature vector.",
            show_default="the model's clip length, or 1",
        ),
    ] = None,
    layout: Annotated[
        Literal["actionformer", "ms-tcn"] | None,
        Option(help="Arrays of shape (T, D), or (D, T) for MS-TCN.", show_default="actionformer"),
    ] = None,
    shard: ShardOption = None,
    *,
    options: common.ModelOptions,
) -> int:
    """Extract features, either one vector per video or a sequence for models such as ActionFormer and MS-TCN.

    If the command is interrupted, run it again to resume.
    """
    from flowdistill.cli.batch import Embed, Extract, expand_clips, path_parts, refuse_segments, write_results

    part = parse_shard(shard)
    files = expand_clips(videos)
    if output.suffix in (".csv", ".parquet"):
        common.reject_options("one vector per video", stride=stride, flow=flow, window=window, layout=layout)
        table = shard_path(output, part)
        common.check_output(table, (table.suffix,), inputs=map(Path, videos))
        return write_results(Embed(model=model), options, files, table, part)
    refuse_segments(files, "features -o FOLDER")

    # The output mirrors everything below the folder that all inputs have in common.
    found = [str(video) for video, problem in files.items() if not problem]
    folders = [path_parts(video)[:-1] for video in found]
    folders += [path_parts(name) for name in videos if as_path(name).is_dir()]
    depth = max(1, len(os.path.commonprefix(folders)))  # noqa: RUF071 - these are tuples of whole names
    transpose = layout == "ms-tcn"
    task = Extract(
        model=model, flow=flow, stride=stride or 16, window=window, transpose=transpose, folder=output, depth=depth
    )
    for name, count in Counter(map(task.file, found)).items():
        if count > 1:
            raise UserError(f"Several videos would be written to {output / name}. Rename one, or leave it out.")
    return write_results(task, options, files, shard_path(output / "videos.csv", part), part)


def _timeline_writers(
    outputs: Sequence[Path], probabilities: Path | None, videos: Sequence[str]
) -> list[tuple[Path, "Writer | None"]]:
    """Validate the files to write, and pair each with its writer, or with None if its suffix selects the format."""
    from flowdistill.inference import timeline_files as files

    writers: list[tuple[Path, Writer | None]] = [(path, None) for path in outputs]
    if probabilities:
        writers.append((probabilities, files.write_probabilities))

    for path, writer in writers:
        common.check_output(path, (".csv",) if writer else tuple(files.WRITERS), inputs=map(Path, videos))
        if path.suffix == ".vtt" and len(videos) > 1:
            raise UserError(f"{path} can hold only one video, but several were given.")
    if len({path.resolve() for path, _ in writers}) < len(writers):
        raise UserError("--output and --probabilities must all be different files.")
    return writers


def _warn_of_short_videos(context: float, timelines: Sequence["Timeline"]) -> None:
    """Point out videos that are shorter than the seconds of context that a model uses."""
    names = [Path(timeline.video).name for timeline in timelines if timeline.seconds < context]
    if names:
        print(
            f"Some videos are shorter than the {context:g} s of context that the model uses, so events may be missed: "
            f"{first_few(names, 3)}.",
            file=sys.stderr,
        )


def _write_timelines(
    predictor: "Predictor",
    patterns: Sequence[str],
    shard: Shard | None,
    outputs: Sequence[Path],
    probabilities: Path | None,
    threshold: float | None,
    settings: dict[str, Any],
) -> int:
    """Predict a timeline for each video, and write all of them to each output. Return 1 if a video failed."""
    from flowdistill.cli.batch import expand_clips, refuse_segments, select_shard
    from flowdistill.inference import timeline_files as files
    from flowdistill.inference.limits import WarningSummary

    predictor.check_windows(**settings)
    predictor.check_threshold(threshold)
    problems = expand_clips(patterns)
    refuse_segments(problems, "--timeline")
    problems = select_shard(problems, shard)
    videos = [str(video) for video, problem in problems.items() if not problem]
    for pattern in filter(problems.get, problems):
        print(f"{pattern}: {problems[pattern]}.", file=sys.stderr)
    if problems and not videos:
        return 1

    writers = _timeline_writers(outputs, probabilities, videos)
    if not videos:
        # The files of an earlier run would list videos that are gone.
        for path, _ in writers:
            path.unlink(missing_ok=True)
        print("This shard has no videos.", file=sys.stderr)
        return 0

    # Scored windows are cached until the outputs are written, so that an interrupted command can resume.
    cache = writers[0][0].with_name(f".{writers[0][0].name}.part") if writers else None
    timelines = []
    warnings = WarningSummary()
    has_failed = any(problems.values())
    for video in videos:
        try:
            timeline = predictor.timeline(video, **settings, cache=cache, warn=False)
        except UserError as error:
            has_failed = True
            print(error if Path(video).name in str(error) else f"{video}: {error}", file=sys.stderr, flush=True)
            continue
        warnings.add(video, timeline.warning)
        timelines.append(replace(timeline, threshold=threshold or timeline.threshold))

    warnings.print()
    _warn_of_short_videos(predictor.context_seconds, timelines)
    if not writers:
        files.write_events(sys.stdout, timelines, Path())
    elif timelines:
        for path, writer in writers:
            files.write(path, timelines, writer)
        num_events = sum(len(timeline.events) for timeline in timelines)
        print(f"{', '.join(str(path) for path, _ in writers)}: {counted(num_events, 'event')}")

    if has_failed:
        return 1
    if cache:
        shutil.rmtree(cache, ignore_errors=True)
    return 0
