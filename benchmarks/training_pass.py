"""Host time of a D3D pass at the paper's size, replayed from a CUDA graph against launched eagerly.

The real trainer runs on the simulated GPU of the tests, whose kernels take no time. So this is the CPU time of Python
and torch alone, without the driver's own cost. It includes each pass's share of the optimizer step, and no decoding.
"""

import argparse
import itertools
import statistics
import sys
import tempfile
import time
from pathlib import Path

from common import emit

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests" / "helpers"))

import torch
from packed_set import PackedSet, make_packed_set
from simulated_gpu import counters, on_gpus

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.training.cuda_graphs import CHECKED_STEPS
from pipeline_lib.training.inputs import MicroBatches
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer


def on_packed_set(spec: TrainingSpec, packed: PackedSet, steps: int, num_passes: int, **hardware) -> TrainingSpec:
    """Keep an experiment's model, clips and micro-batch, but train on ``packed`` for a few steps."""
    recipe = {"steps": steps, "epochs": None, "global_batch_size": num_passes * spec.recipe.micro_batch_size}
    changes = {"dataset": packed.name, "frame_format": "short36", "num_shards": packed.num_shards, "motion": "exact"}
    changes |= {"init_from": "random", "recipe": spec.recipe.model_copy(update=recipe | {"val_every": 0})}
    changes |= {"hardware": spec.hardware.model_copy(update={"device": "cuda", **hardware})}
    return spec.model_copy(update=changes)


def write_teacher(spec: TrainingSpec, packed: PackedSet) -> None:
    """Give an experiment the weights of its teacher, if it has one. Their values do not matter."""
    if spec.teacher is not None:
        teacher = on_packed_set(spec.teacher, packed, 1, 1, cuda_graph=False)
        folder = packed.layout.experiment(teacher.experiment, str(teacher.split), str(teacher.seed))
        on_gpus(train, teacher, packed.root, folder, 0, values=False)


def profile(spec: TrainingSpec, root: Path, output: Path) -> dict[str, float]:
    """Train in a rank. Return the median time and driver calls per step after the first ones, and the peak memory."""
    steps, train_step, of_rank = [], Trainer._train_step, MicroBatches.of_rank

    def measured(self, *arguments):
        before = counters() | {"seconds": time.process_time()}
        stop = train_step(self, *arguments)
        after = counters() | {"seconds": time.process_time()}
        steps.append({name: after[name] - before[name] for name in after})
        return stop

    Trainer._train_step = measured
    MicroBatches.of_rank = lambda *arguments: itertools.repeat(next(of_rank(*arguments)))
    train(spec, root, output, 0)
    medians = {name: statistics.median(step[name] for step in steps[CHECKED_STEPS:] or steps) for name in steps[0]}
    return medians | {"gib": torch.cuda.max_memory_reserved() / 2**30}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--passes", type=int, default=8, help="per step and GPU; the paper's batch on 8 GPUs needs 8")
    options = parser.parse_args()
    student = load_plan(Path(__file__).resolve().parent.parent).replicate("d3d_k400").training
    with tempfile.TemporaryDirectory() as folder:
        packed = make_packed_set(Path(folder), num_train=8, num_validation=0)
        write_teacher(student, packed)
        stats = {}
        for mode in ("eager", "graph"):
            spec = on_packed_set(student, packed, CHECKED_STEPS + 5, options.passes, cuda_graph=mode == "graph")
            (step,) = on_gpus(profile, spec, packed.root, packed.root / mode, values=False)
            stats[mode] = {
                "ms_per_pass": round(1000 * step["seconds"] / options.passes, 2),
                "launches_per_pass": round(step["launches"] / options.passes),
                "syncs_per_step": step["syncs"],
                "peak_gib": round(step["gib"], 1),
            }
    graph, eager = (stats[mode]["ms_per_pass"] for mode in ("graph", "eager"))
    conditions = {"gpu": "simulated", "passes_per_step": options.passes, **stats}
    emit("training_pass_host_time", graph, "ms", eager, higher_is_better=False, conditions=conditions)


if __name__ == "__main__":
    main()
