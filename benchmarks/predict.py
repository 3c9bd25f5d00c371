"""Measure what ``Predictor.predict`` costs beyond the work that it cannot avoid.

    python benchmarks/predict.py                                          # arrays of frames
    python benchmarks/predict.py --models d3d run --footage video.mp4     # video files

On arrays of the stored size, the reference is the model's forward pass on the very batches that ``predict`` builds, and
the goal is at most 2 times that.

On files, the reference is one pass of PyAV plus the model's time on frames that are already in its format, and the goal
is at most 1.3 times that. The files are 5 s of H.264 at 360p and 1080p. Times are CPU times with one thread, including
child processes. Each model's exported ``predict.py`` is measured in the same way.

All steps are timed alternately, and their medians are compared. The reported value is the worst case.
"""

import argparse
import runpy
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import onnxruntime
import torch
from common import emit, log

from flowdistill import Predictor, create_model, load_model
from flowdistill.frames.in_memory import read_file
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.evaluation.timing import cpu_seconds
from pipeline_lib.models.io import save_weights
from pipeline_lib.video.ffmpeg import ffmpeg_executable

DEMO = {"num_frames": 8, "stride": 2, "crop": 56, "short_side": (64, 64)}
KINETICS = {"num_frames": 64, "crop": 224, "short_side": (256, 256)}
# Name -> depth multiplier of S3D-G, sampling, video shape (T, H, W), number of clips.
CASES: dict[str, tuple[float, dict[str, Any], tuple[int, int, int], int]] = {
    "demo_1_clip": (0.25, DEMO, (16, 64, 64), 1),
    "demo_10_clips": (0.25, DEMO, (16, 64, 64), 10),
    "demo_10_clips_of_250_frames": (0.25, DEMO, (250, 64, 64), 10),
    "kinetics_1_clip": (1.0, KINETICS, (250, 256, 340), 1),
}


def make_predictor(depth_multiplier: float, sampling: dict[str, Any]) -> Predictor:
    model = {"name": "s3dg_slim", "options": {"depth_multiplier": depth_multiplier}}
    frame_format = {"short_side": sampling["short_side"][0], "jpeg_quality": 90}
    config = InferenceConfig(
        model=model, task="classification", num_classes=400, sampling=sampling, frame_format=frame_format
    )
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "model.safetensors"
        tensors = create_model("s3dg_slim", depth_multiplier=depth_multiplier).state_dict()
        save_weights(path, tensors, {"config": config.model_dump(mode="json")})
        return load_model(path, device="cpu")


def measure(predictor: Predictor, frames: np.ndarray, num_clips: int, seconds: float) -> dict[str, float]:
    batches: list[torch.Tensor] = []
    with predictor.model.register_forward_pre_hook(lambda _, inputs: batches.append(inputs[0])):
        predictor.predict(frames, num_clips=num_clips)
    predict_times, forward_times = [], []
    deadline = time.perf_counter() + seconds
    while len(predict_times) < 3 or time.perf_counter() < deadline:
        start = time.perf_counter()
        predictor.predict(frames, num_clips=num_clips)
        middle = time.perf_counter()
        with torch.inference_mode():
            for batch in batches:
                predictor.model(batch)
        predict_times.append(middle - start)
        forward_times.append(time.perf_counter() - middle)
    predict, forward = statistics.median(predict_times), statistics.median(forward_times)
    return {"predict_s": round(predict, 4), "forward_s": round(forward, 4), "multiple": round(predict / forward, 2)}


def make_video(footage: Path | None, height: int, folder: Path) -> Path:
    """Encode 5 s at 30 fps with the defaults of x264, from real footage or from a noisy test pattern."""
    path = folder / f"{height}p.mp4"
    source = ["-i", footage] if footage else ["-f", "lavfi", "-i", "testsrc2=size=640x360,noise=alls=12:allf=t"]
    filters = f"fps=30,scale={height * 16 // 9}:{height},setsar=1,format=yuv420p"
    subprocess.run([ffmpeg_executable(), "-v", "error", *source, "-t", "5", "-an", "-vf", filters, path], check=True)
    return path


def decode(path: Path) -> None:
    with av.open(path) as container:
        container.streams.video[0].thread_count = 1
        for _ in container.decode(video=0):
            pass


def load_script(predictor: Predictor, folder: Path) -> tuple[Any, Callable[..., Any]]:
    """Export a model, and return the script's classifier, limited to one thread, and its ``read_video``."""
    predictor.export(folder, pytorch=False)
    sys.path.append(str(folder))
    script = runpy.run_path(str(folder / "predict.py"))
    classifier = script["Classifier"]()
    for network, path in zip(classifier.networks, sorted(folder.rglob("model.onnx")), strict=True):
        options = network.session.get_session_options()
        options.intra_op_num_threads = 1
        network.session = onnxruntime.InferenceSession(path, options)
    return classifier, script["read_video"]


def measure_file(
    predictor: Predictor, script: Any, read_video: Callable[..., Any], path: Path, rounds: int
) -> dict[str, float]:
    adapters = [member.adapter for member in predictor.members]
    formats = [adapter.frame_format for adapter in adapters]
    members = list(zip(adapters, read_file(path, formats, 1), strict=True))
    networks = list(zip(script.networks, read_video(path, formats)[0], strict=True))
    steps = {
        "pyav_ms": partial(decode, path),
        "model_ms": lambda: [adapter.classify(video, adapter.protocol()) for adapter, video in members],
        "predict_ms": partial(predictor.predict, path, warn=False),
        "script_model_ms": lambda: [network.predict(video) for network, video in networks],
        "script_ms": partial(script.predict, path),
    }

    times: dict[str, list[float]] = {name: [] for name in steps}
    for _ in range(rounds + 1):
        for name, step in steps.items():
            start = cpu_seconds()
            step()
            times[name].append(cpu_seconds() - start)

    # The first round only warms up.
    result: dict[str, float] = {name: round(1000 * statistics.median(values[1:])) for name, values in times.items()}
    result["multiple"] = round(result["predict_ms"] / (result["pyav_ms"] + result["model_ms"]), 2)
    result["script_multiple"] = round(result["script_ms"] / (result["pyav_ms"] + result["script_model_ms"]), 2)
    return result


def benchmark_files(options: argparse.Namespace, folder: Path) -> None:
    videos = options.videos or [make_video(options.footage, height, folder) for height in (360, 1080)]
    results = {}
    for number, model in enumerate(options.models):
        predictor = load_model(model, device="cpu")
        script, read_video = load_script(predictor, folder / f"export{number}")
        torch.set_num_threads(1)
        cv2.setNumThreads(1)
        for path in videos:
            name = f"{Path(model).name}/{path.stem}"
            results[name] = measure_file(predictor, script, read_video, path, options.rounds)
            log(f"{name}: {results[name]}")

    worst = max(results.values(), key=lambda result: result["multiple"])
    reference = worst["pyav_ms"] + worst["model_ms"]
    emit("predict_file_ms", worst["predict_ms"], "ms", reference, higher_is_better=False, conditions={"cases": results})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--seconds", type=float, default=5.0, help="minimum duration of each case")
    parser.add_argument("--threads", type=int, default=torch.get_num_threads(), help="torch threads")
    parser.add_argument("--models", nargs="+", help="measure these models on files, e.g. folders of distill and fit")
    sources = parser.add_mutually_exclusive_group()
    sources.add_argument("--footage", type=Path, help="a video of at least 5 s to encode the files from")
    sources.add_argument("--videos", nargs="+", type=Path, help="files to measure as they are")
    parser.add_argument("--rounds", type=int, default=5, help="measurements per file")
    options = parser.parse_args()
    if options.models:
        with tempfile.TemporaryDirectory() as folder:
            benchmark_files(options, Path(folder))
        return
    if options.footage or options.videos:
        parser.error("--footage and --videos require --models")

    torch.set_num_threads(options.threads)
    results = {}
    for name in options.cases:
        depth_multiplier, sampling, (num_frames, height, width), num_clips = CASES[name]
        noise = np.random.default_rng(0).integers(0, 256, (num_frames, height // 4, width // 4, 3), dtype=np.uint8)
        frames = np.stack([cv2.resize(frame, (width, height)) for frame in noise])
        results[name] = measure(make_predictor(depth_multiplier, sampling), frames, num_clips, options.seconds)
        log(f"{name}: {results[name]}")
    worst = max(results.values(), key=lambda result: result["multiple"])
    conditions = {"threads": options.threads, "cases": results}
    emit("predict_seconds", worst["predict_s"], "s", worst["forward_s"], higher_is_better=False, conditions=conditions)


if __name__ == "__main__":
    main()
