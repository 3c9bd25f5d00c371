"""Test the estimate of what a training asks of its node, and that the shipped profiles provide it."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import yaml
from golden_recipes import trained_names
from torch.utils.flop_counter import FlopCounterMode

from pipeline_lib.config.root import Hardware
from pipeline_lib.models.build import build_network
from pipeline_lib.orchestration import estimate
from pipeline_lib.orchestration.estimate import GPU_RANGE, DatasetSize, Limits, Speeds, StageCost, training_cost
from pipeline_lib.orchestration.plan import Plan, load_plan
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
        if limits.needs(stage).host_gigabytes > gigabytes:
            problems.append(f"{experiment} needs {limits.needs(stage).host_gigabytes:.0f} GB, and has {gigabytes:.0f}")

        minutes = [resource(resources["runtime"], threads=threads, attempt=attempt) for attempt in attempts]
        hours = (sum(minutes) - LOST_MINUTES_PER_ATTEMPT * len(minutes)) / 60
        if 24 * limits.days(stage) > hours:
            problems.append(f"{experiment} needs {24 * limits.days(stage):.0f} hours, and has {hours:.0f}")
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("name", ["slurm", "small"])
def test_the_profiles_have_enough_cores_to_feed_their_gpus(repository: Path, plan: Plan, name: str) -> None:
    limits = Limits.of_profile(repository / "profiles" / name)
    slow_cores = replace(GPU_RANGE[0], core_frames=GPU_RANGE[-1].core_frames)
    stages = [cost(plan, experiment, slow_cores) for experiment in ("teacher_k400", "baseline_k400", "d3d_k400")]
    stages += [cost(plan, "modist_k400", speeds) for speeds in GPU_RANGE]
    assert [stage.what for stage in stages if limits.is_starved(stage)] == []


@pytest.mark.parametrize("cores", range(2, 12))
def test_a_training_is_as_fast_as_its_gpu_or_its_workers(plan: Plan, cores: int) -> None:
    stage = cost(plan, "d3d_k400", GPU_RANGE[0])
    limits = Limits.of_machine(cores, Hardware(device="cpu"))
    clips_per_second = 140_000 * 384 / (86_400 * limits.days(stage))
    # Seven workers were measured at up to 123 clips per second, and the host can launch the kernels for 109.
    assert clips_per_second == pytest.approx(min(109, (cores - 1) * 123 / 7), rel=0.01)
    assert limits.is_starved(stage) == (cores < limits.needs(stage).cores_per_gpu) == (clips_per_second < 108)


def test_the_sizes_are_those_of_real_kinetics_clips(plan: Plan) -> None:
    gigabytes = {stage.stage: stage.gigabytes for stage in estimate.workload(plan, "distill_k400", GPU_RANGE[0])}
    num_frames = 260_000 * 250
    assert 1e9 * gigabytes["frames"] / num_frames == pytest.approx(9700, rel=0.1)
    assert 1e9 * gigabytes["motion"] / num_frames == pytest.approx(7200, rel=0.1)


@pytest.mark.parametrize("endpoint", ["Conv2d_2c_3x3", "Mixed_4f"])
def test_frozen_layers_cost_no_backward_pass(plan: Plan, endpoint: str) -> None:
    changes = {"experiments": {"baseline_demo": {"overrides": {"freeze_until": endpoint}, "init_from": "d3d_demo"}}}
    plan = load_plan(None, changes=changes)
    replicate = plan.replicates("baseline_demo")[0]
    recipe = replicate.recipe
    network = build_network(replicate.model, 400, "rgb")
    network.freeze_until(endpoint)
    with FlopCounterMode(display=False) as counter:
        network(
            torch.rand(2, 3, recipe.sampling.num_frames, recipe.sampling.crop, recipe.sampling.crop)
        ).sum().backward()

    stage = training_cost(plan, replicate, 1, Speeds(gpu_teraflops=1e-3, gpu_pairs=1.0))
    flops_per_clip = 1e9 * 3600 * stage.gpu_hours / (recipe.num_steps * recipe.global_batch_size)
    assert flops_per_clip == pytest.approx(counter.get_total_flops() / 2, rel=0.1)


def test_modist_loads_two_views_of_rgb_and_flow_edges(repository: Path, plan: Plan) -> None:
    speeds = Speeds(gpu_teraflops=50.0, gpu_pairs=1000.0, core_frames=2000.0)
    stage = cost(plan, "modist_k400", speeds)
    num_samples = 140_400 * 1024
    pixels = 256 * 341
    assert stage.sample_bytes == {"rgb": 2 * 8 * 224**2 * 3, "flow": 2 * 16 * 224**2}
    assert stage.cpu_hours == pytest.approx(num_samples * 48 * (pixels / 256**2) / 2000 / 3600)

    limits = Limits.of_profile(repository / "profiles/slurm")
    samples_per_second = 8 * num_samples / (3600 * stage.gpu_hours)
    needs = limits.needs(stage)
    assert needs.read_megabytes_per_second == pytest.approx(samples_per_second * pixels * (16 * 0.15 + 32 * 0.37) / 1e6)
    assert needs.reads_per_second == pytest.approx(samples_per_second * 48)
    # On each of 8 GPUs, 11 workers hold a batch of 128 samples, and each batch has a pinned copy of 512 + 256 MiB.
    batch_gigabytes = 8 * 11 * (128 * 80 * 224**2 + 768 * 2**20) / 1e9
    assert batch_gigabytes < needs.host_gigabytes < 2.5 * batch_gigabytes
