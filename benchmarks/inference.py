"""Measure the forward pass of I3D, S3D-G and R(2+1)D on the CPU, without gradients.

    python benchmarks/inference.py [--threads 2] [--frames 32]

Each network is timed in turn with three references:

- `speedup`: the same network with PyTorch's own `max_pool3d`, whose logits must be identical. The goals are 1.35
  for I3D and 1.6 for S3D-G.
- `speedup_over_torchvision`: torchvision's own S3D or R(2+1)D, against our network with the same architecture.
- `matmul_fraction`: the network's FLOP/s as a fraction of those of a large float32 matrix product.

With one thread the times are CPU times, and otherwise wall-clock times, which need an idle machine.
"""

import argparse
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import torch
from common import emit, log
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode
from torchvision.models import video

from flowdistill import create_model
from pipeline_lib.models import inception3d, layers
from pipeline_lib.models.build import to_device
from pipeline_lib.utils.platforms import keep_freed_memory

MATRIX_SIDE = 2048
# Each case has the model's name, its options, the side of its clips, and torchvision's implementation if there is one.
CASES: dict[str, tuple[str, dict, int, Callable[[], nn.Module] | None]] = {
    "i3d": ("i3d", {}, 224, None),
    "i3d_symmetric": ("i3d", {"padding": "symmetric"}, 224, None),
    "s3dg": ("s3dg_slim", {}, 224, None),
    "s3dg_symmetric": ("s3dg_slim", {"padding": "symmetric"}, 224, None),
    "s3d": ("torchvision/s3d", {}, 224, video.s3d),
    "r2plus1d": ("torchvision/r2plus1d_18", {}, 112, video.r2plus1d_18),
}


def with_max_pool3d(model: nn.Module, clip: Tensor) -> Tensor:
    """Run a model without the code that is specific to inference on the CPU."""
    with ExitStack() as stack:
        for module in (layers, inception3d):
            stack.enter_context(patch.object(module, "is_cpu_inference", lambda _: False))
        return model(clip)


@torch.inference_mode()
def measure(case: str, num_frames: int, rounds: int) -> dict[str, float]:
    name, options, side, build_torchvision = CASES[case]
    model = to_device(create_model(name, **options), torch.device("cpu")).eval()
    # Our loader yields clips in channels_last_3d, and torchvision's transforms yield contiguous ones.
    clip = torch.rand(1, num_frames, side, side, 3).movedim(4, 1)
    with FlopCounterMode(display=False) as counter:
        model(clip)
    assert torch.equal(model(clip), with_max_pool3d(model, clip)), f"{case}: the logits differ"

    matrix = torch.rand(MATRIX_SIDE, MATRIX_SIDE)
    steps = {"ours": partial(model, clip), "max_pool3d": partial(with_max_pool3d, model, clip)}
    steps["matmul"] = partial(torch.mm, matrix, matrix)
    if build_torchvision is not None:
        steps["torchvision"] = partial(build_torchvision().eval(), clip.contiguous())

    clock = time.process_time if torch.get_num_threads() == 1 else time.perf_counter
    seconds = dict.fromkeys(steps, float("inf"))
    for _ in range(rounds):
        for step_name, step in steps.items():
            start = clock()
            step()
            seconds[step_name] = min(seconds[step_name], clock() - start)

    matmul_rate = 2 * MATRIX_SIDE**3 / seconds["matmul"]
    result = {
        "seconds": seconds["ours"],
        "speedup": seconds["max_pool3d"] / seconds["ours"],
        "matmul_fraction": counter.get_total_flops() / seconds["ours"] / matmul_rate,
    }
    if build_torchvision is not None:
        result["speedup_over_torchvision"] = seconds["torchvision"] / seconds["ours"]
    return {key: round(value, 3) for key, value in result.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--frames", type=int, default=32, help="frames per clip")
    parser.add_argument("--rounds", type=int, default=4, help="measurements per network, of which the fastest counts")
    options = parser.parse_args()
    # Every command sets up the allocator in this way.
    keep_freed_memory()
    torch.set_num_threads(options.threads)

    results = {}
    for case in options.cases:
        results[case] = measure(case, options.frames, options.rounds)
        log(f"{case}: {results[case]}")

    first = results[options.cases[0]]
    reference = round(first["seconds"] * first["speedup"], 3)
    conditions = {"threads": options.threads, "frames": options.frames, "rounds": options.rounds, "cases": results}
    emit("inference_seconds", first["seconds"], "s", reference, higher_is_better=False, conditions=conditions)


if __name__ == "__main__":
    main()
