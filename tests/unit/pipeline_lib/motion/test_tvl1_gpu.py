"""Test the GPU kernels against the reference implementation, in Triton's interpreter and on a GPU if available."""

import inspect
import json
import os
import re
import subprocess
import sys
import weakref
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from flow_fixtures import moving_frames
from surroundings import on_real_gpu
from tvl1_reference import defined_tvl1

from pipeline_lib.config.data import Motion
from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.motion.extract import motion_images
from pipeline_lib.motion.tvl1 import gpu as tvl1_gpu
from pipeline_lib.motion.tvl1.gpu import BLOCK, TILES, Tile
from pipeline_lib.motion.tvl1.method import TVL1OnGPU
from pipeline_lib.motion.tvl1.pyramid import MAX_ITERATIONS, MIN_ITERATIONS

# Triton chooses between compiling and interpreting at import time, so the interpreter needs its own process.
_SCRIPT = """
import sys
import torch
from pipeline_lib.config.data import Motion
from pipeline_lib.motion.tvl1 import gpu as tvl1_gpu
from pipeline_lib.motion.tvl1.method import TVL1OnGPU

case = torch.load(sys.argv[1])
tvl1_gpu.TILES = (tvl1_gpu.Tile(**case["tile"]),)
tvl1_gpu.BLOCK = 1024  # the interpreter's time goes by the number of programs
method = TVL1OnGPU(Motion(method="tvl1", parameters=case["parameters"]), torch.device("cpu"))
torch.save(method.motion(case["frames"].numpy(), case["frame_offset"]), sys.argv[2])
"""


def interpreted(
    folder: Path, frames: torch.Tensor, frame_offset: int, tile: Tile, values: dict[str, int]
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the flow from the interpreted kernels and from the reference implementation."""
    case = {"frames": frames, "frame_offset": frame_offset, "parameters": values, "tile": asdict(tile)}
    torch.save(case, folder / "case.pt")
    environment = os.environ | {"TRITON_INTERPRET": "1"}
    command = [sys.executable, "-c", _SCRIPT, str(folder / "case.pt"), str(folder / "flow.pt")]
    subprocess.run(command, check=True, env=environment)
    frames = frames[:, None].float()
    reach = abs(frame_offset)
    first, second = (frames[:-reach], frames[reach:]) if frame_offset > 0 else (frames[reach:], frames[:-reach])
    return torch.load(folder / "flow.pt"), defined_tvl1(first, second, TVL1Parameters(**values))


def noisy(frames: np.ndarray) -> torch.Tensor:
    noise = torch.randint(0, 9, frames.shape, generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    return torch.from_numpy(frames) // 2 + noise


@pytest.mark.slow
@pytest.mark.parametrize("frame_offset", [1, -2])
def test_interpreted_kernels_match_the_reference(tmp_path: Path, frame_offset: int) -> None:
    """Use 3 × 3 tiles of 16 px with halos of 3 and 1 (4 iterations), so that errors at seams and borders would show."""
    frames = noisy(moving_frames(4, 21, 27, (1, 1), seed=2))
    values = {"num_scales": 2, "num_warps": 2, "iterations": 4}
    flow, wanted = interpreted(tmp_path, frames, frame_offset, Tile(16, 16, 3, 4), values)
    assert wanted.abs().max() > 0.5
    torch.testing.assert_close(flow, wanted, atol=2e-3, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tile", [TILES[0], *(pytest.param(tile, marks=pytest.mark.soak) for tile in TILES[1:])], ids=str
)
def test_production_tile_sizes_match_the_reference(tmp_path: Path, tile: Tile) -> None:
    """Use several full-size tiles, with a last launch that runs fewer iterations than the halo allows."""
    frames = noisy(moving_frames(2, 40, 66, (1, -1), seed=4))
    values = {"num_scales": 1, "num_warps": 1, "iterations": tile.iterations + 2}
    flow, wanted = interpreted(tmp_path, frames, 1, tile, values)
    assert wanted.abs().max() > 0.3
    torch.testing.assert_close(flow, wanted, atol=2e-3, rtol=0)


@pytest.mark.slow
def test_only_pairs_with_large_motion_get_all_iterations(tmp_path: Path) -> None:
    """With ``iterations: auto``, a static pair and a pair that moves by 9 px do not affect each other."""
    far = moving_frames(2, 32, 40, (9, 0), seed=3)
    frames = noisy(np.stack([far[0], far[0], far[1]]))
    values: dict[str, int] = {"num_scales": 2, "num_warps": 1}
    flow, wanted = interpreted(tmp_path, frames, 1, Tile(64, 64, 10, 4), values)
    torch.testing.assert_close(flow, wanted, atol=2e-3, rtol=0)
    others = {
        count: defined_tvl1(
            frames[:-1, None].float(), frames[1:, None].float(), TVL1Parameters(**values, iterations=count)
        )
        for count in (MIN_ITERATIONS, MAX_ITERATIONS)
    }
    torch.testing.assert_close(wanted[1], others[MAX_ITERATIONS][1], atol=0, rtol=0)
    assert (wanted[0] - others[MAX_ITERATIONS][0]).abs().max() > 0.01


_POINTERS = {"u_in", "u_out", "p_in", "p_out", "constants", "levels"}
_COMPILED = """
import json, re, subprocess, sys, tempfile
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from pipeline_lib.motion.tvl1 import gpu as tvl1_gpu

kernel, signature, constants, warps, capability = json.loads(sys.argv[1])
source = ASTSource(getattr(tvl1_gpu, kernel), signature, constants)
compiled = triton.compile(source, target=GPUTarget("cuda", capability, 32), options={"num_warps": warps})
with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
    file.write(compiled.asm["cubin"])
    file.flush()
    usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "--dump-resource-usage", file.name], text=True)
# Spilled registers are stored on the stack.
print(re.search(r"STACK:(\\d+)", usage)[1])
"""


@pytest.mark.slow
@pytest.mark.parametrize("capability", [80, 90])
@pytest.mark.parametrize("kernel", ["iterate_tiles", "prepare_warp"])
def test_kernels_fit_the_registers_of_a_gpu(kernel: str, capability: int) -> None:
    """Compile for an A100 and an H100, which needs no GPU, and check that the first tile size spills no registers."""
    tile = TILES[0]
    constants = {"COUNT": tile.iterations, "ROWS": tile.rows, "COLUMNS": tile.columns}
    if kernel == "prepare_warp":
        constants = {"FILTER": 1, "BLOCK": BLOCK}
    names = inspect.signature(getattr(tvl1_gpu, kernel).fn).parameters
    kinds = dict.fromkeys(_POINTERS, "*fp32") | dict.fromkeys(constants, "constexpr")
    kinds |= {"active": "*i32"} | dict.fromkeys(("height", "width", "first_offset", "second_offset"), "i32")
    signature = {name: kinds.get(name, "fp32") for name in names}
    warps = tile.num_warps if kernel == "iterate_tiles" else 4
    words = json.dumps([kernel, signature, constants, warps, capability])
    environment = {key: value for key, value in os.environ.items() if key != "TRITON_INTERPRET"}
    command = [sys.executable, "-c", _COMPILED, words]
    outcome = subprocess.run(command, check=True, env=environment, capture_output=True, text=True)
    assert int(outcome.stdout.split()[-1]) == 0


_CREATED = """
import torch
from pipeline_lib.config.data import Motion
from pipeline_lib.utils.errors import UserError
from pipeline_lib.motion.base import create_method

torch.cuda.is_available = lambda: True
try:
    create_method(Motion(method="tvl1"), torch.device("cuda"), 1)
except UserError as error:
    print(error)
"""


@pytest.mark.slow
def test_a_missing_c_compiler_gives_a_clear_error(tmp_path: Path) -> None:
    """Triton compiles its kernel launchers in C unless they are cached."""
    environment = {key: value for key, value in os.environ.items() if key not in ("CC", "TRITON_INTERPRET")}
    environment |= dict.fromkeys(("PATH", "TRITON_CACHE_DIR", "TRITON_LIBCUDA_PATH"), str(tmp_path))
    command = [sys.executable, "-c", _CREATED]
    told = subprocess.run(command, check=True, env=environment, capture_output=True, text=True).stdout
    assert "C compiler" in told and "hardware.device: cpu" in told


def test_running_out_of_memory_releases_the_cuda_graphs(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The device fits four pairs. Three are captured, and two of them are released to make room for the next three."""
    solvers: weakref.WeakSet[Any] = weakref.WeakSet()

    class Solver:
        def __init__(self, num_frames: int, height: int, width: int, frame_offset: int, **_: Any) -> None:
            self.num_pairs = num_frames - frame_offset
            if self.num_pairs + sum(solver.num_pairs for solver in solvers) > 4:
                raise torch.OutOfMemoryError("CUDA out of memory")
            solvers.add(self)

        def __call__(self, frames: torch.Tensor) -> torch.Tensor:
            return (frames[1:] - frames[:-1]).float().expand(-1, 2, -1, -1)

    monkeypatch.setattr(tvl1_gpu, "BatchedTVL1", Solver)
    method = TVL1OnGPU(Motion(method="tvl1"), torch.device("cpu"))
    frames = np.arange(9, dtype=np.uint8)[:, None, None].repeat(16, 1).repeat(16, 2) * 3
    for count in (4, 9):
        (images,) = motion_images([method], frames[:count], 1)
        assert images.shape[0] == count - 1 and (images[:, 0, 0] == 128 + round(127 * 3 / 20)).all()
    assert re.search(r"\b8 pairs.*\b4\b", capsys.readouterr().err)
    assert {solver.num_pairs for solver in solvers} == {4}


def test_videos_of_mixed_sizes_solve_each_pair_once(monkeypatch: pytest.MonkeyPatch) -> None:
    solved = []

    def solve(solver: tvl1_gpu.BatchedTVL1) -> torch.Tensor:
        solved.append(solver._num_pairs)
        return torch.zeros(solver._num_pairs, 2, 1, 1)

    monkeypatch.setattr(tvl1_gpu.BatchedTVL1, "_solve", solve)
    method = TVL1OnGPU(Motion(method="tvl1"), torch.device("cpu"))
    lengths = np.random.default_rng(0).integers(1, 65, 40).tolist()
    for position, num_pairs in enumerate(lengths):
        method.motion(np.zeros((num_pairs + 1, 16, 16 + position % 7), np.uint8), 1)
    assert solved == lengths


@pytest.mark.gpu
def test_the_captured_graph_matches_the_reference_on_a_gpu() -> None:
    on_real_gpu(compare_the_captured_graph)


def compare_the_captured_graph() -> None:
    from pipeline_lib.motion.tvl1.gpu import BatchedTVL1

    device = torch.device("cuda")
    solver = BatchedTVL1(4, 120, 160, 1, TVL1Parameters(), device)
    for step in ((2, 1), (-1, 0)):
        frames = torch.from_numpy(moving_frames(4, 120, 160, step)).to(device)[:, None].float()
        # The result is the same on a second run and for every tile size.
        flow = solver(frames).clone()
        assert all(torch.equal(flow, solver(frames)) for _ in range(tvl1_gpu.CALLS_BEFORE_CAPTURE))
        for tile in TILES:
            other = BatchedTVL1(4, 120, 160, 1, TVL1Parameters(), device, tile)(frames)
            torch.testing.assert_close(flow, other, atol=1e-3, rtol=0)
        difference = flow - defined_tvl1(frames[:-1], frames[1:], TVL1Parameters())
        assert difference.norm(dim=1).mean() < 0.01
