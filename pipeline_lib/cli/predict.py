"""Classify video files, folders, globs or standard input, or detect actions in one video."""

import csv
import glob
import io
import json
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Argument, Option

from pipeline_lib.cli import common
from pipeline_lib.cli.timelines import write_timelines
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.inference.predictor import Prediction, Predictor

STDIN = "-"
COLUMNS = ("video", "rank", "label", "probability")


@dataclass(frozen=True)
class Result:
    """The prediction for a video, or for the stream window that ends at ``second``, or the reason there is none."""

    video: str
    prediction: "Prediction | None" = None
    second: float | None = None
    problem: str = ""

    def ranked(self, k: int) -> list[tuple[str, float]]:
        """Return the ``k`` most probable classes or, for 0, those that are present."""
        return [] if self.prediction is None else self.prediction.topk(k) if k else self.prediction.labels

    def to_json(self, models: Sequence[str], k: int) -> str:
        """Format the result as a JSON object."""
        data: dict[str, Any] = {"video": self.video}
        if self.second is not None:
            data["second"] = round(self.second, 3)
        if self.prediction is None:
            data["problem"] = self.problem
        else:
            data["experiments"] = list(models)
            data["num_frames"], data["num_clips"] = self.prediction.num_frames, self.prediction.num_clips
            data["classes"] = [{"label": name, "probability": round(p, 6)} for name, p in self.ranked(k)]
        return json.dumps(data, ensure_ascii=False)

    def to_rows(self, k: int) -> Sequence[tuple[object, ...]]:
        """Format the result as CSV rows with ``COLUMNS``, one per class. A stream's rows also have the ``second``."""
        second = () if self.second is None else (f"{self.second:.3f}",)
        rows = [(self.video, rank, name, f"{p:.6f}", *second) for rank, (name, p) in enumerate(self.ranked(k), 1)]
        return rows or [(self.video, "", "", "")]

    def to_text(self, models: Sequence[str], k: int) -> str:
        """Format the prediction as a table for a video, or as one line for a stream window."""
        from pipeline_lib.utils.text import text_table

        assert self.prediction is not None
        rows = [[name, f"{100 * p:.1f} %"] for name, p in self.ranked(k)] or [["none", ""]]
        if self.second is not None:
            return f"{self.second:8.2f} s  " + ", ".join(map(" ".join, rows))
        num_clips, num_frames = self.prediction.num_clips, self.prediction.num_frames
        return (
            f"{text_table(['label', 'probability'], rows)}\n{' + '.join(models)}: "
            f"{num_clips} clip{'s' * (num_clips > 1)} from {num_frames} frames of {self.video}\n"
        )


def predict(
    videos: Annotated[
        list[str],
        Argument(help="The output folder of `fit`, if that is the model; then files, folders, globs, or - for stdin."),
    ],
    experiment: Annotated[list[str] | None, Option(help="Trained experiment. Repeat it to ensemble.")] = None,
    weights: Annotated[
        list[str] | None, Option(help="Pretrained model (torchvision/r2plus1d_18) or .safetensors file. Repeatable.")
    ] = None,
    average: Annotated[Literal["scores", "logits"], Option(help="What an ensemble averages.")] = "scores",
    clips: Annotated[
        str | None, Option(help="Uniformly spaced clips, or all_frames.", show_default="10; 1 for a stream")
    ] = None,
    crops: Annotated[Literal[1, 3] | None, Option(help="Crops per clip.", show_default="1")] = None,
    every: Annotated[
        float | None, Option(help="Seconds between predictions, for a stream or --boxes.", show_default="1")
    ] = None,
    window: Annotated[
        int | None, Option(min=1, help="Frames per prediction of a stream, at the model's fps.", show_default="a clip")
    ] = None,
    boxes: Annotated[
        str | None,
        Option(
            help="Detect actions in these boxes and write an annotated video: `persons` (torchvision's Faster R-CNN), "
            "a person detector on the Hugging Face Hub, or a CSV."
        ),
    ] = None,
    top: Annotated[
        int | None, Option(min=1, help="Classes to show.", show_default="5; 3 per box; if multi-label, those present")
    ] = None,
    timeline: Annotated[
        bool, Option("--timeline", help="Find events in long videos, with a model from `fit`.")
    ] = False,
    probabilities: Annotated[
        Path | None, Option(help="With --timeline: a .csv with each frame's probabilities.")
    ] = None,
    outputs: Annotated[
        list[Path] | None,
        common.output_option(
            "A .csv or .json file. With --boxes: .mp4. With --timeline, repeatable: .csv, .boris, .vtt, .html."
        ),
    ] = None,
    as_json: common.AsJson = False,
    *,
    options: common.ModelOptions,
) -> int:
    """Classify videos or detect actions with trained or pretrained models."""
    models = [*(experiment or ()), *(weights or ())]
    output = outputs[0] if outputs else None
    if timeline:
        common.reject_options("--timeline", experiment=experiment, weights=weights, top=top, json=as_json)
    elif probabilities or len(outputs or ()) > 1:
        raise UserError("--probabilities and a second --output need --timeline.")
    elif output is not None:
        common.check_output(output, (".csv", ".json") if boxes is None else (".mp4",))
        common.reject_options("--output, whose suffix selects the format", json=as_json)
    if not models:
        from pipeline_lib.config.fusions import annotation_files, find_model

        run, *videos = videos
        if find_model(Path(run)) is None:
            raise UserError(f"{run} is not an output folder of `fit`. Give one first, or --experiment or --weights.")
        if not videos or STDIN in videos:
            raise UserError(f"Give video files or folders after {run}. A fused model does not take a stream.")
        unused = {"average": average != "scores", "root": options.root != common.DEFAULT_ROOT}
        common.reject_options(run, clips=clips, crops=crops, every=every, window=window, boxes=boxes, **unused)
        for path in filter(None, [*(outputs or ()), probabilities]):
            common.check_output(path, inputs=annotation_files(Path(run)))
        if timeline:
            return write_timelines(run, videos, outputs or [], probabilities, options)
        fused = options.load_any(run)
        if getattr(fused, "temporal", None):
            raise UserError(f"{run} was trained on recordings with events. Add --timeline.")
        # A multi-label model lists the classes above their thresholds.
        k = top or (0 if fused.config.multi_label else 5)
        return _report(_predict_files(fused.predict, videos), [run], k, output, as_json, is_stream=False)
    if every is not None and not every > 0:
        raise UserError(f"--every {every:g}: expected a positive number.")
    is_stream, is_single = STDIN in videos, len(videos) == len(models) == 1
    num_clips = common.parse_clips(clips or ("1" if is_stream else "10"))
    if boxes is not None:
        if is_stream or not is_single:
            raise UserError("--boxes takes exactly one video file and one model.")
        common.reject_options(f"--boxes {boxes}", clips=clips, crops=crops, window=window, json=as_json)
        common.reject_options(f"--boxes {boxes}", every=boxes.endswith(".csv") and every)
    elif is_stream:
        if not is_single or num_clips == "all_frames":
            raise UserError("-: a stream takes exactly one model, no other videos, and a numeric --clips.")
        common.reject_options("a stream", crops=crops)
    else:
        common.reject_options("video files", every=every, window=window)

    predictors = [options.load(name) for name in models]
    for name, predictor in zip(models, predictors, strict=True):
        if predictor.classes != predictors[0].classes:
            raise UserError(f"{name} and {models[0]} have different classes, so their scores cannot be averaged.")
    if boxes is not None:
        return _detect(predictors[0], Path(videos[0]), boxes, output, every or 1.0, top or 3)
    if is_stream:
        results = _predict_stream(predictors[0], window, every or 1.0, int(num_clips))
    else:
        from pipeline_lib.inference.predictor import average_predictions

        def ensemble(video: str) -> "Prediction":
            return average_predictions([model.predict(video, num_clips, crops or 1) for model in predictors], average)

        results = _predict_files(ensemble, videos)
    return _report(results, models, top or 5, output, as_json, is_stream)


def expand_videos(patterns: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Expand folders (recursively) and globs. Yield ``(path, "")``, or ``(pattern, problem)`` if nothing matches."""
    from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, is_hidden

    for pattern in patterns:
        path = Path(pattern)
        matches, problem = [pattern], ""
        if path.is_dir():
            files = (file for file in path.rglob("*") if file.suffix.lower() in VIDEO_SUFFIXES and file.is_file())
            matches = [str(file) for file in sorted(files) if not any(map(is_hidden, file.relative_to(path).parts))]
            problem = f"the folder has no video files ({', '.join(sorted(VIDEO_SUFFIXES))})"
        elif not path.exists() and glob.has_magic(pattern):
            matches = sorted(name for name in glob.glob(pattern, recursive=True) if not Path(name).is_dir())  # noqa: PTH207
            problem = "no file matches this pattern"
        yield from [(match, "") for match in matches] or [(pattern, problem)]


def _each_video(patterns: Sequence[str], work: Callable[[str], None]) -> int:
    """Call ``work`` on each distinct video. One that fails does not stop the others, but makes the status 1."""
    status = 0
    for video, problem in dict.fromkeys(expand_videos(patterns)):
        try:
            if problem:
                raise UserError(f"{video}: {problem}.")
            work(video)
        except UserError as error:
            print(error if Path(video).name in str(error) else f"{video}: {error}", file=sys.stderr, flush=True)
            status = 1
    return status


def features(
    model: Annotated[
        str, Argument(help="The output folder of `fit`, a trained or pretrained model, or a Hub backbone.")
    ],
    videos: Annotated[list[str], Argument(help="Files, folders or globs.")],
    output: Annotated[Path, common.output_option("Folder for one NAME.npy per video.")],
    stride: Annotated[int, Option(min=1, help="Frames between two feature vectors.")] = 16,
    flow: Annotated[
        str | None, Option(help="A flow model whose features follow, or `none`.", show_default="the teacher of a `fit`")
    ] = None,
    window: Annotated[
        float | None,
        Option(min=0.1, help="Seconds per window, unless the model has a fixed clip.", show_default="the fit's, or 1"),
    ] = None,
    layout: Annotated[
        Literal["actionformer", "ms-tcn"], Option(help="Arrays of shape (T, D), or (D, T) for MS-TCN.")
    ] = "actionformer",
    *,
    options: common.ModelOptions,
) -> int:
    """Write RGB and flow features over time, for ActionFormer, MS-TCN and others. The same command resumes."""
    from pipeline_lib.inference.features import Extractor, load_parts

    files = Counter(Path(video).stem for video, problem in set(expand_videos(videos)) if not problem)
    if repeated := [name for name, count in files.items() if count > 1]:
        raise UserError(f"Several videos are called {repeated[0]}, and would share one .npy file. Use two folders.")
    models, default_window = load_parts(model, flow, options.load_any)
    extractor = Extractor(models, stride, window, default_window, layout == "ms-tcn", options.device, options.threads)
    extractor.claim(output)

    def extract(video: str) -> None:
        print(extractor.write(Path(video), output / f"{Path(video).stem}.npy"), flush=True)

    return _each_video(videos, extract)


def _detect(predictor: "Predictor", video: Path, boxes: str, output: Path | None, every: float, k: int) -> int:
    from pipeline_lib.tasks.detection.predict import detect_actions

    output = output or Path(f"{video.stem}_boxes.mp4")
    for path in (output, output.with_suffix(".csv")):
        common.check_output(path, inputs=[video, Path(boxes)])
    detections = detect_actions(predictor, video, boxes, output, every, k)
    counts = [len(item.boxes) for item in detections if len(item.boxes)]
    print(f"{output}, {output.with_suffix('.csv')}: {sum(counts)} boxes in {len(counts)} frames")
    return 0


def _predict_files(classify: Callable[[str], "Prediction"], videos: Sequence[str]) -> Iterator[Result]:
    """Yield one result per distinct video. An unreadable video does not stop the others."""
    from pipeline_lib.data.manifest.content import printable

    for video, problem in dict.fromkeys(expand_videos(videos)):
        name = printable(video)
        if problem:
            yield Result(name, problem=problem)
            continue
        try:
            yield Result(name, classify(video))
        except (UserError, OSError) as error:
            yield Result(name, problem=printable(str(error)).removeprefix(f"{name}: ").rstrip("."))


def _predict_stream(predictor: "Predictor", window: int | None, every: float, num_clips: int) -> Iterator[Result]:
    from pipeline_lib.inference.video import read_stdin

    if sys.stdin.isatty():
        raise UserError("-: standard input is a terminal. Pipe a video into it: predict - … < VIDEO")
    with read_stdin(predictor.config) as (frames, fps, frame_format):
        # A source that is slower than the model has fewer frames in the same time.
        model_fps = frame_format.fps or fps
        length = math.ceil(window * fps / model_fps) if window else predictor.clip_span(fps, frame_format)
        stride = max(1, round(every * fps))
        for prediction in predictor.predict_windows(frames, fps, frame_format, length, stride, num_clips):
            yield Result(STDIN, prediction, ((prediction.last_frame or 0) + 1) / fps)


def _report(
    results: Iterable[Result], models: Sequence[str], k: int, output: Path | None, as_json: bool, is_stream: bool
) -> int:
    """Print or write results as they arrive. Return 1 if any video failed, and 130 if Ctrl-C skipped some."""
    from pipeline_lib.artifacts.atomic import write_bytes

    suffix, file = output and output.suffix, io.StringIO()
    num_results = num_failed = 0
    interrupted = False
    file.write(",".join(COLUMNS) + ",second" * is_stream + "\r\n" if suffix == ".csv" else "[")
    try:
        for result in results:
            if result.prediction is None:
                num_failed += 1
                print(f"{result.video}: {result.problem}", file=sys.stderr, flush=True)
            if suffix == ".csv":
                csv.writer(file).writerows(result.to_rows(k))
            elif suffix == ".json":
                file.write(f"{',' if num_results else ''}\n{result.to_json(models, k)}")
            elif as_json:
                print(result.to_json(models, k), flush=True)
            elif result.prediction is not None:
                print(result.to_text(models, k), flush=True)
            num_results += 1
    except KeyboardInterrupt:
        # Ctrl-C is the normal way to end a stream.
        interrupted = not is_stream
        if interrupted and not num_results:
            raise
    if output:
        if output.exists() and num_failed == num_results:
            raise UserError(f"There is no prediction, so {output} is left as it was.")
        # An incomplete list must not pass for a complete one, or replace one.
        output = output.with_suffix(f".incomplete{suffix}") if interrupted else output
        write_bytes(output, (file.getvalue() + "\n]\n" * (suffix == ".json")).encode())
        print(f"{output}: {num_results - num_failed} predictions" + (f", {num_failed} failed" if num_failed else ""))
    elif num_failed and num_results > 1:
        print(f"{num_failed} of {num_results} videos failed", file=sys.stderr)
    if interrupted:
        print("interrupted: the remaining videos were skipped", file=sys.stderr)
        return 130
    return 0 if num_results and not num_failed else 1
