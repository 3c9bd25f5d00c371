"""Classify videos and streams, detect actions, and extract features."""

import math
import shutil
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, TextIO

from typer import Argument, Option

from flowdistill.cli import common
from flowdistill.cli.results import print_warnings
from flowdistill.temporal.observation import Observation, group_by_trial, whole_videos
from flowdistill.temporal.regions import Region, Regions, parse_regions, read_regions, regions_for
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor
    from flowdistill.inference.timeline_files import Writer
    from flowdistill.labels.paths import VideoIndex
    from flowdistill.runs.options import FitOptions
    from flowdistill.study.sheet import Sheet
    from flowdistill.temporal.timeline import Timeline

_model_option = partial(Option, rich_help_panel="Pretrained models and experiments")
_clip_option = partial(Option, rich_help_panel="Clips")
_stream_option = partial(Option, rich_help_panel="Streams")
_window_option = partial(Option, rich_help_panel="Sliding windows (streams and timelines)")
_timeline_option = partial(Option, rich_help_panel="Long recordings (with --timeline)")

_NO_REGIONS = "{} has no regions, so its whole frame is scored. Define regions with --region."

Profile = Annotated[
    Path | None, Option(help="Run as Snakemake jobs with this profile: slurm, default (this machine), or a folder.")
]


@dataclass(kw_only=True)
class TimelineOptions:
    """Options that apply only with ``--timeline``."""

    sheet: Annotated[
        str | None,
        _timeline_option(
            metavar="CSV",
            help="A study sheet with the files, start, end, subject and treatment of each trial. If you give no "
            "videos, all of its rows are scored. Pass `none` to score whole videos.",
            show_default="the run's",
        ),
    ] = None
    probabilities: Annotated[
        Path | None, _timeline_option(help="Write the class probabilities of every frame to this CSV file.")
    ] = None
    summary: Annotated[
        Path | None,
        _timeline_option(
            help="Write the bout count, duration and latency of each class to this CSV file, together with the "
            "model's held-out error."
        ),
    ] = None
    bin_seconds: Annotated[
        float | None, _timeline_option("--bin", min=1, help="Divide the summary into time bins of this many seconds.")
    ] = None
    threshold: Annotated[
        float | None,
        _timeline_option(
            min=0.001,
            max=0.999,
            help="The minimum probability of an event. Lower values find more events and more false alarms.",
            show_default="0.5",
        ),
    ] = None


def predict(
    videos: Annotated[
        list[str],
        Argument(
            help="The model, followed by the videos. The model is an output folder of `distill`, `fit` or `export`, an "
            "experiment, or a weights file. Omit it if you use --experiment or --weights. Videos can be files, "
            "folders, globs, s3:// URLs, .txt lists of paths, .csv tables with the columns path and optionally start "
            "and end, or a single stream: camera:0, rtsp://…, or - for standard input."
        ),
    ],
    experiment: Annotated[
        list[str] | None, _model_option(help="The name of a trained experiment. Repeat the option for an ensemble.")
    ] = None,
    weights: Annotated[
        list[str] | None,
        _model_option(
            help="A pretrained model, such as torchvision/r2plus1d_18, or a .safetensors file. Can be repeated."
        ),
    ] = None,
    average: Annotated[
        Literal["scores", "logits"] | None,
        _model_option(help="Whether an ensemble averages probabilities (scores) or logits.", show_default="scores"),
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
            show_default="1, or a quarter of a window for a timeline",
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
    region: Annotated[
        list[str] | None,
        _timeline_option(
            help="Score one arena separately. Give NAME=LEFT,TOP,WIDTH,HEIGHT in pixels, a CSV file of regions, or "
            "`none` for the whole frame. Can be repeated, and also applies to streams.",
            show_default="the run's",
        ),
    ] = None,
    reconnect: Annotated[
        float | None,
        _stream_option(min=0, help="How many seconds to keep trying to reconnect to a camera.", show_default="forever"),
    ] = None,
    outputs: Annotated[
        list[Path] | None,
        common.output_option(
            "Write the predictions to a .csv, .parquet or .json file. If the command is interrupted, run it again to "
            "resume. A stream is appended to a .csv file, and --boxes writes an .mp4 file. With --timeline, the option "
            "can be repeated, and the formats are .csv, .boris, .vtt, .html and .mp4."
        ),
    ] = None,
    profile: Profile = None,
    as_json: common.AsJson = False,
    *,
    timeline_options: TimelineOptions,
    options: common.ModelOptions,
) -> int:
    """Classify videos or a stream, or detect actions, with trained or pretrained models.

    Classify clips: `flowdistill predict run clips -o labels.csv`

    Count bouts: `flowdistill predict run recordings --timeline --summary bouts.csv`

    Watch a camera: `flowdistill predict run rtsp://host/live -o log.csv`
    """
    from flowdistill.cli import batch
    from flowdistill.inference.video import is_camera, without_secrets

    outputs = outputs or []
    models = [*(experiment or ()), *(weights or ())]
    if not models:
        run, *videos = videos
        _check_run(run, videos, options.root, timeline_options)
        models = [run]
    common.reject_options("a single model", average=len(models) == 1 and average)
    _check_positive(every=every, window=window)
    _protect_inputs(models, videos, [*outputs, timeline_options.probabilities, timeline_options.summary])
    num_clips = common.parse_clips(clips) if clips else None
    load = partial(batch.load_average, models, average or "scores", options)

    has_camera = any(map(is_camera, videos))
    is_stream = has_camera or common.STDIN in videos
    timeline |= bool(window or every) and not is_stream and not boxes
    common.reject_options("files and pipes", reconnect=not has_camera and reconnect is not None)
    common.reject_options("video files without --timeline", region=not (timeline or is_stream) and region)
    regions = _choose_regions(region, Path(models[0])) if timeline or is_stream else {}

    if timeline:
        common.reject_options(
            "a timeline (--timeline, --window or --every)", top=top, json=as_json, boxes=boxes, profile=profile
        )
        if is_stream:
            raise UserError("--timeline needs video files. To get live predictions for a stream, omit --timeline.")
        settings = {"window": window, "every": every, "num_clips": num_clips, "num_crops": crops}
        return _write_timelines(load(), Path(models[0]), videos, regions, outputs, timeline_options, settings)

    common.reject_options(
        "predictions without --timeline",
        sheet=timeline_options.sheet,
        summary=timeline_options.summary,
        bin=timeline_options.bin_seconds,
        threshold=timeline_options.threshold,
    )
    if timeline_options.probabilities or len(outputs) > 1:
        raise UserError("--probabilities and a second --output need --timeline.")
    output = outputs[0] if outputs else None
    if output:
        table_suffixes = (".csv",) if is_stream else (".csv", ".parquet", ".json")
        common.check_output(output, (".mp4",) if boxes else table_suffixes)
        common.reject_options("--output, because its file extension selects the format", json=as_json)

    if boxes:
        if is_stream or len(videos) > 1 or len(models) > 1:
            raise UserError("--boxes takes exactly one video file and one model.")
        common.reject_options("--boxes", clips=clips, crops=crops, window=window, json=as_json, profile=profile)
        common.reject_options(f"--boxes {boxes}", every=boxes.endswith(".csv") and every)
        return _detect(options.load(models[0]), as_path(videos[0]), boxes, output, every or 1.0, top or 3)

    if is_stream:
        if len(videos) > 1:
            raise UserError("A stream cannot be combined with other videos.")
        common.reject_options("a stream", profile=profile)
        return batch.predict_stream(
            load(),
            videos[0],
            output,
            top,
            as_json,
            every=every or 1.0,
            window=window,
            num_clips=num_clips,
            num_crops=crops,
            regions=_regions_of(regions, without_secrets(videos[0])),
            reconnect=math.inf if reconnect is None else reconnect,
        )

    if profile and not output:
        raise UserError("--profile needs --output.")

    task = batch.Classify(models=models, average=average or "scores", num_clips=num_clips, num_crops=crops, top=top)
    files = batch.expand_clips(videos)
    if output:
        return batch.write_results(task, options, files, output, profile)
    return batch.print_results(batch.iterate_results(task, options, files), as_json)


def _check_positive(**options: float | None) -> None:
    for name, value in options.items():
        if value is not None and not value > 0:
            raise UserError(f"--{name} {value:g}: expected a positive number.")


def _run_videos(run: Path, options: "FitOptions") -> "VideoIndex":
    """Index the videos of a run, so that the paths in its sheet and its regions are read as ``fit`` reads them."""
    from flowdistill.api.runs import load_extension
    from flowdistill.labels.paths import VideoIndex

    source = as_path(options.videos or options.labels)
    folder = source if source.is_dir() else source.parent
    files = [Path(file) for file in (options.labels, options.sheet) if file and options.videos]
    bases = [file.parent.as_posix() for file in files if file.is_file()]
    moved = load_extension().whereabouts(run.absolute(), options).moved
    return VideoIndex([str(folder)], options.videos is not None, bases, moved) if folder.is_dir() else VideoIndex([])


def _choose_regions(arguments: list[str] | None, run: Path) -> Regions:
    """Return the regions given with ``--region``, falling back to those that ``fit`` reads for the run."""
    from flowdistill.runs.layout import RunLayout
    from flowdistill.runs.options import read_options

    if arguments:
        return {} if arguments == ["none"] else parse_regions(arguments)

    options = read_options(run)
    path = RunLayout(run).regions()
    if options and options.regions:
        path = Path(options.regions)
        if not path.is_file():
            raise UserError(f"The run's regions {path} are missing. Give them with --region, or pass `--region none`.")

    regions = read_regions(path) if path.is_file() else {}
    if options and any(regions):
        regions |= _run_videos(run, options).relocate_regions(regions)
    return regions


def _regions_of(regions: Regions, video: str) -> list[Region]:
    """Return the regions of a video, and warn if regions are defined only for other videos."""
    matches = regions_for(regions, video)
    if regions and not matches:
        print(_NO_REGIONS.format(video), file=sys.stderr)
    return matches


def _check_run(run: str, videos: list[str], root: Path, timeline_options: TimelineOptions) -> None:
    from flowdistill.inference.export import ENSEMBLE_FILE
    from flowdistill.runs.layout import FUSION
    from pipeline_lib.artifacts.layout import Layout
    from pipeline_lib.datasets.matching import VIDEO_SUFFIXES

    has_videos = videos or timeline_options.sheet not in (None, "none")
    if not has_videos or Path(run).suffix.lower() in VIDEO_SUFFIXES:
        raise UserError(
            "Give a model followed by video files, folders or a stream, as in `predict MODEL VIDEO`. You can also "
            "select the model with --experiment or --weights, and the videos of a timeline with --sheet."
        )

    # An experiment takes precedence over a folder of the same name.
    has_weights = any(Path(run, name).is_file() for name in ("", FUSION, ENSEMBLE_FILE))
    if has_weights and not Layout(root).evaluated(Path(run).name, 1, 0):
        common.reject_options(run, root=root != common.DEFAULT_ROOT)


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


def _detect(predictor: "Predictor", video: Path, boxes: str, output: Path | None, every: float, k: int) -> int:
    from flowdistill.inference.detection import detect_actions

    output = output or Path(f"{video.stem}_boxes.mp4")
    for path in (output, output.with_suffix(".csv")):
        common.check_output(path, inputs=[video, Path(boxes)])
    detections = detect_actions(predictor, video, boxes, output, every, k)
    counts = [len(item.boxes) for item in detections if len(item.boxes)]
    print(f"{output}, {output.with_suffix('.csv')}: {sum(counts)} boxes in {len(counts)} frames")
    return 0


def features(
    model: Annotated[
        str, Argument(help="A folder of `distill` or `fit`, a trained or pretrained model, or a Hub backbone.")
    ],
    videos: Annotated[list[str], Argument(help="Files, folders, globs, s3:// URLs or .txt lists.")],
    output: Annotated[
        Path,
        common.output_option("A .parquet or .csv with one vector per video, or a folder for one NAME.npy per video."),
    ],
    stride: Annotated[int | None, Option(min=1, help="Frames between two feature vectors.", show_default="16")] = None,
    flow: Annotated[
        str | None, Option(help="An optical flow model whose features are appended to each vector.")
    ] = None,
    window: Annotated[
        float | None,
        Option(
            min=0.1,
            help="The window length in seconds, for models without a fixed clip length.",
            show_default="the fit's, or 1",
        ),
    ] = None,
    layout: Annotated[
        Literal["actionformer", "ms-tcn"] | None,
        Option(help="Arrays of shape (T, D), or (D, T) for MS-TCN.", show_default="actionformer"),
    ] = None,
    profile: Profile = None,
    *,
    options: common.ModelOptions,
) -> int:
    """Extract features, either one vector per video or a sequence for models such as ActionFormer and MS-TCN.

    If the command is interrupted, run it again to resume.
    """
    from flowdistill.cli.batch import Embed, Extract, expand_clips, refuse_segments, write_results

    files = expand_clips(videos)
    refuse_segments(files, "features")
    if output.suffix in (".csv", ".parquet"):
        common.reject_options("one vector per video", stride=stride, flow=flow, window=window, layout=layout)
        common.check_output(output, (output.suffix,), inputs=map(Path, videos))
        return write_results(Embed(model=model), options, files, output, profile)
    stems = Counter(Path(str(video)).stem for video, problem in files.items() if not problem)
    for stem, count in stems.items():
        if count > 1:
            raise UserError(
                f"Several videos are called {stem} and would share one .npy file. Extract them into separate folders."
            )
    transpose = layout == "ms-tcn"
    task = Extract(model=model, flow=flow, stride=stride or 16, window=window, transpose=transpose, folder=output)
    return write_results(task, options, files, output / "videos.csv", profile)


def infer_shard(shard: str, log: Path, threads: Annotated[int, Option()]) -> None:
    """Run a job of `predict --profile` or `features --profile`."""
    from flowdistill.cli.batch import run_shard

    run_shard(shard, log, threads)


def _write_summary(
    predictor: "Predictor", bin_seconds: float | None, file: TextIO, timelines: Sequence["Timeline"], _: Path
) -> None:
    """Write the table of bouts with the model's held-out errors, and warn about values that may be wrong."""
    from flowdistill.study.measures.export import csv_text
    from flowdistill.study.measures.results import StudyResults

    results = StudyResults.from_timelines(timelines, predictor)
    file.write(csv_text(results.table(bin_seconds=bin_seconds)))
    print_warnings(results)


def _timeline_writers(
    predictor: "Predictor",
    outputs: Sequence[Path],
    timeline_options: TimelineOptions,
    observations: Sequence[Observation],
) -> list[tuple[Path, "Writer | None"]]:
    """Validate the files to write, and pair each with its writer, or with None if its suffix selects the format."""
    from flowdistill.inference import timeline_files as files

    writers: list[tuple[Path, Writer | None]] = [(path, None) for path in outputs]
    if timeline_options.probabilities:
        writers.append((timeline_options.probabilities, files.write_probabilities))
    if timeline_options.summary:
        writers.append((timeline_options.summary, partial(_write_summary, predictor, timeline_options.bin_seconds)))
    elif timeline_options.bin_seconds:
        raise UserError("--bin sets the time bins of the summary, so it needs --summary.")

    videos = {file for observation in observations for file in observation.files}
    inputs = [Path(file) for file in (*videos, timeline_options.sheet) if file]
    for path, writer in writers:
        common.check_output(path, (".csv",) if writer else files.SUFFIXES, inputs=inputs)
        if path.suffix == ".vtt" and len(videos) > 1:
            raise UserError(f"{path} can hold only one video, but several were given.")
        if path.suffix == ".mp4" and len(group_by_trial(observations)) > 1:
            raise UserError(f"{path} can hold only one video or trial, but several were given.")
    if len({path.resolve() for path, _ in writers}) < len(writers):
        raise UserError("--output, --probabilities and --summary must all be different files.")
    return writers


def _choose_sheet(run: Path, option: str | None, videos: Sequence[str]) -> "Sheet | str | None":
    """Return the sheet given with ``--sheet``, or else the rows of the run's sheet that describe any of the videos."""
    from flowdistill.runs.layout import RunLayout
    from flowdistill.runs.options import read_options

    if option == "none":
        return None

    options = read_options(run)
    path = Path(options.sheet) if options and options.sheet else RunLayout(run).sheet()
    if option and (not path.is_file() or Path(option).resolve() != path.resolve()):
        return option
    if not path.is_file():
        if options and options.sheet:
            print(f"The run's sheet {path} is missing, so whole videos are scored.", file=sys.stderr)
        return None

    from flowdistill.study.sheet import read_sheet, rows_about

    sheet = read_sheet(path)
    if not options or not sheet.rows:
        return sheet

    study = _run_videos(run, options)
    return replace(sheet, relocation=study.relocation) if option else rows_about(sheet, videos, study)


def _choose_observations(run: Path, option: str | None, videos: Sequence[str], regions: Regions) -> list[Observation]:
    """Return the observations of the videos according to ``--sheet``, or else according to the run's sheet."""
    sheet = _choose_sheet(run, option, videos)
    if sheet is None:
        observations = whole_videos(videos, regions)
    else:
        from flowdistill.study.sheet import read_observations

        observations = read_observations(sheet, videos, regions)
    if not observations:
        raise UserError(f"The sheet {option} has no rows. Add one row per trial (docs/sheet.md).")

    for observation in observations:
        if regions and not observation.region:
            print(_NO_REGIONS.format(observation.name), file=sys.stderr)
    return observations


def _print_length_hints(predictor: "Predictor", timelines: Sequence["Timeline"]) -> None:
    """Point out videos that look like pieces of one recording, or that are too short for a model of events."""
    from flowdistill.labels.hints import context_hints, pieces_hints

    if predictor.finds_events:
        seconds = {one.video: one.seconds for one in timelines if one.observation and one.observation.is_whole_file}
        for hint in pieces_hints(seconds) + context_hints(seconds, predictor.config.window):
            print(hint, file=sys.stderr)


def _write_timelines(
    predictor: "Predictor",
    run: Path,
    patterns: Sequence[str],
    regions: Regions,
    outputs: Sequence[Path],
    timeline_options: TimelineOptions,
    settings: dict[str, Any],
) -> int:
    """Predict a timeline for each video, and write all of them to each output. Return 1 if a video failed."""
    from flowdistill.cli.batch import expand_clips, refuse_segments
    from flowdistill.inference import timeline_files as files
    from flowdistill.inference.limits import WarningSummary

    predictor.check_classifier(settings["num_clips"], settings["num_crops"])
    predictor.check_windows(settings["window"], settings["every"])
    problems = expand_clips(patterns)
    refuse_segments(problems, "--timeline", ", or list trials with --sheet")
    videos = [str(video) for video, problem in problems.items() if not problem]
    for pattern in filter(problems.get, problems):
        print(f"{pattern}: {problems[pattern]}.", file=sys.stderr)
    if patterns and not videos:
        return 1

    observations = _choose_observations(run, timeline_options.sheet, videos, regions)
    writers = _timeline_writers(predictor, outputs, timeline_options, observations)
    if not predictor.finds_events:
        common.reject_options("a model of trimmed clips", threshold=timeline_options.threshold)

    # Scored windows are cached until the outputs are written, so that an interrupted command can resume.
    cache = writers[0][0].with_name(f".{writers[0][0].name}.part") if writers else None
    timelines = []
    warnings = WarningSummary()
    has_failed = any(problems.values())
    for trial in group_by_trial(observations):
        video = trial[0].name
        try:
            for timeline in predictor.timelines(trial, **settings, cache=cache, warn=False):
                warnings.add(timeline.name, timeline.warning)
                timelines.append(replace(timeline, threshold=timeline_options.threshold or timeline.threshold))
        except UserError as error:
            has_failed = True
            print(error if Path(video).name in str(error) else f"{video}: {error}", file=sys.stderr, flush=True)

    warnings.print()
    _print_length_hints(predictor, timelines)
    if not writers:
        files.write_events(sys.stdout, timelines, Path())
    elif timelines:
        for path, writer in writers:
            files.write(path, timelines, writer)
        num_events = sum(len(timeline.events) for timeline in timelines)
        print(f"{', '.join(str(path) for path, _ in writers)}: {num_events} events")

    if has_failed:
        return 1
    if cache:
        shutil.rmtree(cache, ignore_errors=True)
    return 0
