"""Measure ``predict`` with I3D against one forward pass over all frames plus the decoding.

    python benchmarks/predict_i3d.py

The goal is at most 1.3 times that reference. The decoding is one pass of PyAV. The forward pass takes the video's
frames at 25 fps and 224 × 224 pixels, whichever clips ``predict`` chooses. All times are CPU times with one thread,
including child processes. The steps are timed alternately, and the reported value is that of the worst video.
"""

import argparse
import os
import statistics
import tempfile
from pathlib import Path

import cv2
import torch
from common import emit, log
from predict import decode

from flowdistill import Predictor, load_model
from pipeline_lib.evaluation.timing import cpu_seconds
from pipeline_lib.models.pretrained.importer import import_checkpoint

MEDIA = Path(os.environ.get("PIPELINE_MEDIA", Path(__file__).resolve().parents[2] / "shared" / "media"))
WEIGHTS = Path(os.environ.get("PIPELINE_WEIGHTS", MEDIA.parent / "weights"))


@torch.inference_mode()
def measure(predictor: Predictor, video: Path, rounds: int) -> dict[str, float]:
    """Return the median CPU seconds of each step on a video, and the ratio of ``predict`` to the reference."""
    # This also starts the decoder's process, which later calls reuse.
    num_frames = predictor.read(video).num_frames
    clip = torch.rand(1, 3, num_frames, 224, 224).contiguous(memory_format=torch.channels_last_3d)
    steps = {
        "decode_s": lambda: decode(video),
        "forward_s": lambda: predictor.model(clip),
        "predict_s": lambda: predictor.predict(video, warn=False),
    }

    times: dict[str, list[float]] = {name: [] for name in steps}
    for _ in range(rounds):
        for name, step in steps.items():
            start = cpu_seconds()
            step()
            times[name].append(cpu_seconds() - start)

    result = {name: round(statistics.median(values), 2) for name, values in times.items()}
    multiple = result["predict_s"] / (result["decode_s"] + result["forward_s"])
    return result | {"num_frames": num_frames, "multiple": round(multiple, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--checkpoint", type=Path, default=WEIGHTS / "i3d_rgb_scratch", help="DeepMind's rgb_scratch")
    parser.add_argument("--videos", nargs="+", type=Path, default=[MEDIA / "clips/abseiling.mp4"])
    parser.add_argument("--rounds", type=int, default=3, help="measurements per video")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder, "i3d.safetensors")
        import_checkpoint("deepmind/i3d_rgb_scratch", options.checkpoint, weights)
        predictor = load_model(weights, device="cpu")
    torch.set_num_threads(1)
    cv2.setNumThreads(1)

    results = {}
    for video in options.videos:
        results[video.name] = measure(predictor, video, options.rounds)
        log(f"{video.name}: {results[video.name]}")

    worst = max(results.values(), key=lambda result: result["multiple"])
    reference = round(worst["decode_s"] + worst["forward_s"], 2)
    conditions = {"rounds": options.rounds, "cases": results}
    emit("predict_i3d_seconds", worst["predict_s"], "s", reference, higher_is_better=False, conditions=conditions)


if __name__ == "__main__":
    main()
