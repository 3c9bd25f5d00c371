"""Test the estimate of what a training asks of its node, and that the shipped profiles provide it."""

from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from golden_recipes import trained_names

from pipeline_lib.orchestration import estimate
from pipeline_lib.orchestration.estimate import GPU_RANGE, DatasetSize, Limits, Speeds, StageCost, training_cost
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.planning.placement import min_gpus

pytestmark = pytest.mark.slow

# Each attempt has to start, load its checkpoint, and stop before its time limit.
LOST_MINUTES_PER_ATTEMPT = 10


@pytest.fixture
def plan(planned: Callable[[], Plan], monkeypatch: pytest.MonkeyPatch) -> Plan:
    """Plan the shipped experiments without their annotations. The papers' recipes count steps, not videos."""
    count_videos = estimate.dataset_size

    def dataset_size(plan: Plan, dataset: str) -> DatasetSize:
        is_synthetic = plan.configuration.datasets[dataset].synthetic is not None
        return count_videos(plan, dataset) if is_synthetic else DatasetSize(260_000, 240_000, "Kinetics-400")

    monkeypatch.setattr(estimate, "dataset_size", dataset_size)
    return planned()


def cost(plan: Plan, experiment: str, speeds: Speeds) -> StageCost:
    return training_cost(plan, plan.replicates(experiment)[0], 1, speeds)


def resource(value: int | str, **variables: int) -> float:
    """Evaluate a resource of a profile, which is a number or a Python expression."""
    return eval(str(value), variables)


@pytest.mark.parametrize("name", ["slurm", "small"])
def test_every_shipped_training_fits_the_profile_on_the_slowest_gpu(repository: Path, plan: Plan, name: str) -> None:
    folder = repository / "profiles" / name
    profile = yaml.safe_load((folder / "config.yaml").read_text(encoding="utf-8"))
    limits = Limits.of_profile(folder)
    attempts = range(1, profile["retries"] + 2)

    problems = []
    for experiment in trained_names(plan):
        stage = cost(plan, experiment, GPU_RANGE[-1])
        if not stage.recipe.steps:
            continue
        if limits.placement(stage).gpus < min_gpus(stage.recipe):
            # The workflow refuses to submit MoDist's pretraining to a single GPU.
            assert name == "small", experiment
            continue

        resources = profile["default-resources"] | profile["set-resources"][stage.rule]
        threads = limits.threads_per_node(stage)
        gigabytes = resource(resources["mem_mb"], threads=threads, attempt=1) / 1000
        if limits.host_gigabytes(stage) > gigabytes:
            problems.append(f"{experiment} needs {limits.host_gigabytes(stage):.0f} GB, and has {gigabytes:.0f}")

        minutes = [resource(resources["runtime"], threads=threads, attempt=attempt) for attempt in attempts]
        hours = (sum(minutes) - LOST_MINUTES_PER_ATTEMPT * len(minutes)) / 60
        if 24 * limits.days(stage) > hours:
            problems.append(f"{experiment} needs {24 * limits.days(stage):.0f} hours, and has {hours:.0f}")
    assert not problems, "\n".join(problems)


def test_modist_loads_two_views_of_rgb_and_flow_edges(repository: Path, plan: Plan) -> None:
    speeds = Speeds(gpu_teraflops=50.0, gpu_pairs=1000.0, core_frames=2000.0)
    stage = cost(plan, "modist_k400", speeds)
    num_samples = 140_400 * 1024
    pixels = 256 * 341
    assert stage.sample_bytes == {"rgb": 2 * 8 * 224**2 * 3, "flow": 2 * 16 * 224**2}
    assert stage.cpu_hours == pytest.approx(num_samples * 48 * (pixels / 256**2) / 2000 / 3600)

    limits = Limits.of_profile(repository / "profiles/slurm")
    samples_per_second = 8 * num_samples / (3600 * stage.gpu_hours)
    assert limits.read_bandwidth(stage) == pytest.approx(samples_per_second * 48 * pixels * 0.16 / 1e6)
    # On each of 8 GPUs, 7 workers hold a batch of 128 samples, and each batch has a pinned copy of 512 + 256 MiB.
    batch_gigabytes = 8 * 7 * (128 * 80 * 224**2 + 768 * 2**20) / 1e9
    assert batch_gigabytes < limits.host_gigabytes(stage) < 2.5 * batch_gigabytes
