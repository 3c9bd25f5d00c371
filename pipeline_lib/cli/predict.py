"""``predict``: classify video files, folders, globs or standard input, or detect actions in one video."""

import argparse
import csv
import glob
import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pipeline_lib.orchestration.by_name import add_network_arguments, keep_inputs, load_named
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.inference.predictor import Prediction, Predictor

HELP = "classify videos (files, folders, globs, or - for standard input) with trained or pretrained models"
STDIN = "-"
COLUMNS = ("video", "second", "rank", "class", "probability", "problem")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("videos", nargs="*", metavar="VIDEO", help="files, folders, globs, or - for standard input")
    parser.add_argument("--experiment", nargs="+", default=[], help="trained experiments; several are averaged")
    parser.add_argument(
        "--weights",
        nargs="+",
        default=[],
        help="pretrained models (torchvision/r2plus1d_18) or .safetensors files; averaged with the experiments",
    )
    parser.add_argument(
        "--average", choices=("scores", "logits"), default="scores", help="how to ensemble models (default: scores)"
    )
    parser.add_argument("--clips", help="uniformly spaced clips, or all_frames (default: 10; 1 for a stream)")
    parser.add_argument("--crops", type=int, choices=(1, 3), help="crops per clip (default: 1)")
    parser.add_argument("--every", type=float, help="with - or --boxes: seconds between predictions (default: 1)")
    parser.add_argument(
        "--window", type=int, help="with -: frames per prediction, at the model's frame rate (default: one clip)"
    )
    parser.add_argument(
        "--boxes",
        nargs="?",
        const="persons",
        metavar="BOXES",
        help="detect actions and write an annotated video; BOXES is a CSV or a person detector on the Hugging Face Hub "
        "(default: torchvision's Faster R-CNN)",
    )
    parser.add_argument("--top", type=int, help="number of classes to show (default: 5; 3 per box)")
    add_network_arguments(parser)
    parser.add_argument("--out", type=Path, help="write a .csv or .json file instead of printing; with --boxes an .mp4")
    parser.add_argument("--json", action="store_true", default=None, help="print one JSON object per prediction")


@dataclass(frozen=True)
class Result:
    """The prediction for a video, or for the stream window that ends at ``second``, or the reason there is none."""

    video: str
    prediction: "Prediction | None" = None
    second: float | None = None
    problem: str = ""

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
            data["classes"] = [{"class": name, "probability": round(p, 6)} for name, p in self.prediction.topk(k)]
        return json.dumps(data, ensure_ascii=False)

    def to_rows(self, k: int) -> list[tuple[object, ...]]:
        """Format the result as CSV rows with ``COLUMNS``, one per class."""
        second = "" if self.second is None else f"{self.second:.3f}"
        if self.prediction is None:
            return [(self.video, second, "", "", "", self.problem)]
        ranked = enumerate(self.prediction.topk(k), 1)
        return [(self.video, second, rank, name, f"{p:.6f}", "") for rank, (name, p) in ranked]

    def to_text(self, models: Sequence[str], k: int) -> str:
        """Format the prediction as a table for a video, or as one line for a stream window."""
        from pipeline_lib.utils.text import text_table

        assert self.prediction is not None
        rows = [[name, f"{100 * p:.1f} %"] for name, p in self.prediction.topk(k)]
        if self.second is not None:
            return f"{self.second:8.2f} s  " + ", ".join(map(" ".join, rows))
        num_clips, num_frames = self.prediction.num_clips, self.prediction.num_frames
        return (
            f"{text_table(['class', 'probability'], rows)}\n{' + '.join(models)}: "
            f"{num_clips} clip{'s' * (num_clips > 1)} from {num_frames} frames of {self.video}\n"
        )


def run(options: argparse.Namespace) -> int:
    models = [*options.experiment, *options.weights]
    _validate(options, models)
    predictors = [load_named(options, name) for name in models]
    for name, predictor in zip(models, predictors, strict=True):
        if predictor.classes != predictors[0].classes:
            raise UserError(f"{name} and {models[0]} have different classes, so their scores cannot be averaged.")
    if options.boxes is not None:
        return _detect(options, predictors[0])
    if options.videos == [STDIN]:
        return _report(options, models, _predict_stream(options, predictors[0]))
    return _report(options, models, _predict_files(options, predictors))


def _validate(options: argparse.Namespace, models: Sequence[str]) -> None:
    if not options.videos:
        # A flag that takes several values also swallows a video that follows it.
        raise UserError("No video given. It comes first: predict VIDEO --experiment NAME.")
    if not models:
        raise UserError("No model given. Pass --experiment NAME or --weights torchvision/r2plus1d_18.")
    clips = options.clips
    if clips not in (None, "all_frames") and not (clips.isdecimal() and int(clips) > 0):
        raise UserError(f"--clips {clips}: expected a positive integer or all_frames.")
    for flag in ("top", "every", "window"):
        if (value := getattr(options, flag)) is not None and not value > 0:
            raise UserError(f"--{flag} {value:g}: expected a positive number.")

    is_stream, is_single = STDIN in options.videos, len(options.videos) == len(models) == 1
    if options.boxes is not None:
        if is_stream or not is_single:
            raise UserError("--boxes takes exactly one video file and one model.")
        mode, unused = f"--boxes {options.boxes}", ["clips", "crops", "window", "json"]
        if options.boxes.endswith(".csv"):
            unused.append("every")
    elif is_stream:
        if not is_single or clips == "all_frames":
            raise UserError("-: a stream takes exactly one model, no other videos, and a numeric --clips.")
        mode, unused = "a stream", ["crops"]
    else:
        mode, unused = "video files", ["every", "window"]
    for flag in unused:
        if getattr(options, flag) is not None:
            raise UserError(f"--{flag} does not apply to {mode}.")

    if options.out is not None:
        suffixes = (".csv", ".json") if options.boxes is None else (".mp4",)
        if options.out.suffix not in suffixes or options.out.is_dir():
            raise UserError(f"--out {options.out}: expected a file, and its name must end in {' or '.join(suffixes)}.")
        if options.json:
            raise UserError("--json prints the predictions. To write them to a file, use --out FILE.json alone.")


def expand_videos(patterns: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Expand folders (recursively) and globs. Yield ``(path, "")``, or ``(pattern, problem)`` if nothing matches."""
    from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, is_hidden

    for pattern in patterns:
        path = Path(pattern)
        matches, problem = [pattern], ""
        if path.is_dir():
            files = (
                file for file in sorted(path.rglob("*")) if file.suffix.lower() in VIDEO_SUFFIXES and file.is_file()
            )
            matches = [str(file) for file in files if not any(map(is_hidden, file.relative_to(path).parts))]
            problem = f"the folder has no video files ({', '.join(sorted(VIDEO_SUFFIXES))})"
        elif not path.exists() and glob.has_magic(pattern):
            matches = sorted(name for name in glob.glob(pattern, recursive=True) if not Path(name).is_dir())  # noqa: PTH207
            problem = "no file matches this pattern"
        yield from [(match, "") for match in matches] or [(pattern, problem)]


def _detect(options: argparse.Namespace, predictor: "Predictor") -> int:
    from pipeline_lib.tasks.detection.predict import detect_actions

    video = Path(options.videos[0])
    output = options.out or Path(f"{video.stem}_boxes.mp4")
    keep_inputs([output, output.with_suffix(".csv")], [video, Path(options.boxes)])
    detections = detect_actions(predictor, video, options.boxes, output, options.every or 1.0, options.top or 3)
    counts = [len(item.boxes) for item in detections if len(item.boxes)]
    print(f"{output}, {output.with_suffix('.csv')}: {sum(counts)} boxes in {len(counts)} frames")
    return 0


def _predict_files(options: argparse.Namespace, predictors: Sequence["Predictor"]) -> Iterator[Result]:
    """Yield one result per distinct video. An unreadable video does not stop the others."""
    from pipeline_lib.data.manifest.content import printable
    from pipeline_lib.inference.predictor import average_predictions

    num_clips: Any = options.clips if options.clips == "all_frames" else int(options.clips or 10)
    for video, problem in dict.fromkeys(expand_videos(options.videos)):
        name = printable(video)
        if problem:
            yield Result(name, problem=problem)
            continue
        try:
            predictions = [predictor.predict(video, num_clips, options.crops or 1) for predictor in predictors]
            yield Result(name, average_predictions(predictions, options.average))
        except (UserError, OSError) as error:
            yield Result(name, problem=printable(str(error)).removeprefix(f"{name}: ").rstrip("."))


def _predict_stream(options: argparse.Namespace, predictor: "Predictor") -> Iterator[Result]:
    from pipeline_lib.inference.stream import read_stdin

    if sys.stdin.isatty():
        raise UserError("-: standard input is a terminal. Pipe a video into it: predict - … < VIDEO")
    with read_stdin(predictor.frame_format) as (frames, fps):
        window, every = options.window or predictor.clip_span(fps), max(1, round((options.every or 1.0) * fps))
        for prediction in predictor.predict_windows(frames, fps, window, every, int(options.clips or 1)):
            yield Result(STDIN, prediction, ((prediction.last_frame or 0) + 1) / fps)


def _report(options: argparse.Namespace, models: Sequence[str], results: Iterable[Result]) -> int:
    """Print or write results as they arrive. Return 1 if any video failed, and 130 if Ctrl-C skipped some."""
    from pipeline_lib.artifacts.atomic import atomic_path

    k, suffix = options.top or 5, options.out and options.out.suffix
    num_results = num_failed = 0
    interrupted = False
    with ExitStack() as stack:
        if suffix:
            partial = stack.enter_context(atomic_path(options.out))
            file = stack.enter_context(open(partial, "w", encoding="utf-8", newline=""))
            file.write(",".join(COLUMNS) + "\r\n" if suffix == ".csv" else "[")
        try:
            for result in results:
                if result.prediction is None:
                    num_failed += 1
                    print(f"{result.video}: {result.problem}", file=sys.stderr, flush=True)
                if suffix == ".csv":
                    csv.writer(file).writerows(result.to_rows(k))
                elif suffix == ".json":
                    file.write(f"{',' if num_results else ''}\n{result.to_json(models, k)}")
                elif options.json:
                    print(result.to_json(models, k), flush=True)
                elif result.prediction is not None:
                    print(result.to_text(models, k), flush=True)
                num_results += 1
        except KeyboardInterrupt:
            # Ctrl-C is the normal way to end a stream. For files, do not replace an earlier output with an empty one.
            interrupted = options.videos != [STDIN]
            if interrupted and not num_results:
                raise
        if suffix == ".json":
            file.write("\n]\n")
    if suffix:
        print(
            f"{options.out}: {num_results - num_failed} predictions" + (f", {num_failed} failed" if num_failed else "")
        )
    elif num_failed and num_results > 1:
        print(f"{num_failed} of {num_results} videos failed", file=sys.stderr)
    if interrupted:
        print("interrupted: the remaining videos were skipped", file=sys.stderr)
        return 130
    return 0 if num_results and not num_failed else 1
