"""Does distillation leave motion in the features, and in which layers? Flow probes of a target, without Snakemake.

Trains and evaluates the flow probes of a target (``demo_probe``) below an output root where the networks that they
start from are trained already, all in one process: a probe of the demo takes less time than the start of one. For each
pair that the target compares, the end-point error of the first minus that of the second is kept, with its 95 % interval
over the probes' seeds and the videos. What is finished is not done again, so a run that was stopped (``--minutes``)
goes on with the same command. The figure is the mean difference over the layers; the reference is the mean error of
the second network.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from common import emit, log, machine

REPOSITORY = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(REPOSITORY))

from pipeline_lib.artifacts.atomic import write_json  # noqa: E402
from pipeline_lib.config.objectives import FlowRegression  # noqa: E402
from pipeline_lib.evaluation.evaluate import evaluate  # noqa: E402
from pipeline_lib.orchestration.plan import Plan, load_plan  # noqa: E402
from pipeline_lib.planning.replicate import Replicate  # noqa: E402
from pipeline_lib.report.results import SplitReplicates  # noqa: E402
from pipeline_lib.report.tasks.flow import PRESENTATION  # noqa: E402
from pipeline_lib.tasks.files import read_metrics  # noqa: E402
from pipeline_lib.tasks.flow_probe.metrics import mean_error  # noqa: E402
from pipeline_lib.training.train import train  # noqa: E402


def measure(replicate: Replicate, root: Path) -> dict[str, float]:
    """Train and evaluate one probe, unless that is done; returns its figures."""
    protocol = replicate.entry.protocols[0]
    folder = replicate.layout.evaluation(*replicate.path_parts, protocol)
    # No loader processes: these clips are small, and a process would cost more than it decodes.
    if train(replicate.training, root, replicate.folder, num_workers=0):
        sys.exit("interrupted; the same command goes on")
    metrics: dict[str, float] = evaluate(replicate.evaluation(protocol), root, folder, num_workers=0)["metrics"]
    return metrics


def compared(plan: Plan, target: str, finished: Sequence[Replicate]) -> list[dict[str, Any]]:
    """One entry per pair of experiments, from the seeds of which both replicates are finished."""
    layers = []
    for first, second in plan.targets[target].compare:
        both = zip(plan.replicates(first), plan.replicates(second), strict=True)
        pairs = [pair for pair in both if all(replicate in finished for replicate in pair)]
        if not pairs:
            continue
        replicates = [list(seeds) for seeds in zip(*pairs, strict=True)]
        paths = [[replicate.scores(replicate.entry.protocols[0]) for replicate in seeds] for seeds in replicates]
        difference = PRESENTATION.difference(SplitReplicates(paths[0], paths[1], names=(first, second)), groups={})
        objective = replicates[0][0].trained.objective
        assert isinstance(objective, FlowRegression)
        metrics = [read_metrics(seeds[0].metrics[0])["metrics"] for seeds in replicates]
        layers.append(
            {
                "endpoint": objective.endpoint,
                "first": replicates[0][0].trained.init_from,
                "second": replicates[1][0].trained.init_from,
                "errors": [round(mean_error([seeds])[0], 4) for seeds in paths],
                "difference": {name: round(getattr(difference, name), 4) for name in ("mean", "low", "high")},
                "interval_over": difference.over(),
                "num_videos": difference.num_videos,
                "num_seeds": len(replicates[0]),
                "no_motion": round(metrics[0]["end_point_error_zeros"], 4),
                "first_run": metrics,
            }
        )
    return layers


def main() -> int:
    """Measure, keep the results, print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target", default="demo_probe", help="a target of flow probes (default: demo_probe)")
    parser.add_argument("--root", type=Path, default=REPOSITORY / "output", help="output root (default: output)")
    parser.add_argument("--only", nargs="+", default=[""], help="only experiments whose names begin so")
    parser.add_argument("--minutes", type=float, help="stop after so long; the same command goes on")
    parser.add_argument("--keep", action="store_true", help="write benchmarks/results/probes.json")
    options = parser.parse_args()
    plan = load_plan(REPOSITORY, changes={"output": str(options.root)})
    began, finished = time.monotonic(), []
    names = [name for name in plan.experiments_of(options.target) if name.startswith(tuple(options.only))]
    # Seed by seed, so that what is done when the time is over compares all layers.
    replicates = sorted(plan.replicates(*names), key=lambda replicate: replicate.seed)
    for replicate in replicates:
        if options.minutes is not None and time.monotonic() - began > 60 * options.minutes:
            # What is there is read as it is.
            finished += [replicate] if replicate.metrics[0].is_file() else []
            continue
        metrics = measure(replicate, options.root)
        finished.append(replicate)
        log(f"{replicate}: {metrics['end_point_error']:.3f} px, no motion {metrics['end_point_error_zeros']:.3f} px")
    if len(finished) < len(replicates):
        log(f"out of time after {len(finished)} of {len(replicates)} runs; run it again")
    layers = compared(plan, options.target, finished)
    if not layers:
        log("there is nothing to compare yet")
        return 0
    if options.keep:
        results = {"machine": machine(), "target": options.target, "layers": layers}
        write_json(REPOSITORY / "benchmarks/results/probes.json", results)
    mean = sum(layer["difference"]["mean"] for layer in layers) / len(layers)
    first, second = (sum(layer["errors"][index] for layer in layers) / len(layers) for index in (0, 1))
    emit(
        "flow_probes",
        round(mean, 4),
        f"px of end-point error, {layers[0]['first']} − {layers[0]['second']}, mean over layers",
        round(second, 4),
        higher_is_better=False,
        ratio=second / first,
        conditions={"layers": layers},
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
