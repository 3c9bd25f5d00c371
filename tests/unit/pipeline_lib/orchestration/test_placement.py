"""Test that every training gets GPUs that it can use, and has the batches of its recipe on them."""

from pathlib import Path

import pytest
import yaml
from fake_gpus import pretend_gpus
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.root import Hardware
from pipeline_lib.orchestration import estimate
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.runtime.flags import read_flags
from pipeline_lib.orchestration.runtime.profiles import ClusterResources
from pipeline_lib.planning.placement import GpuLimit, min_gpus
from pipeline_lib.training.inputs import plan_batches
from pipeline_lib.utils.errors import UserError


@pytest.fixture(scope="module")
def plan(repository, tmp_path_factory) -> Plan:
    """Plan every shipped experiment, and each preset on a dataset of its name."""
    folder = str(tmp_path_factory.mktemp("videos"))
    datasets = {name: {"format": "folder", "videos": [folder]} for name in ("gpu", "small")}
    distillations = {name: {"preset": name, "controls": True} for name in datasets}
    return load_plan(repository, changes={"datasets": datasets, "distillations": distillations})


def assert_batches_of_the_recipe(recipe, num_gpus: int) -> None:
    ranks = plan_batches(recipe, num_gpus, recipe.sync_bn).parts
    assert all(part.counts and part.num_clips for parts in ranks for part in parts)
    if recipe.sync_bn:
        sizes = [sum(part.num_clips for part in parts) for parts in zip(*ranks, strict=True)]
    else:
        sizes = [part.num_clips for parts in ranks for part in parts]
    size = recipe.micro_batch_size or recipe.global_batch_size
    num_full, rest = divmod(recipe.global_batch_size, size)
    assert sorted(sizes, reverse=True) == [size] * num_full + [rest] * bool(rest)


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 1), (1, 2), (1, 3), (1, 8), (2, 8)])
def test_every_experiment_keeps_its_batches_on_the_gpus_that_are_requested_and_estimated(
    nodes, gpus, plan, repository, tmp_path, monkeypatch
):
    profile = yaml.safe_load((repository / "profiles/slurm/config.yaml").read_text(encoding="utf-8"))
    for values in profile["set-resources"].values():
        if "max_gres" in values:
            values.update(max_gres=f"gpu:{gpus}", max_nodes=nodes)
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(profile))
    resources = read_flags(["snakemake", "--profile", str(tmp_path)]).resources
    machines = [estimate.Limits.of_profile(tmp_path)]
    if nodes == 1:
        pretend_gpus(tmp_path, monkeypatch, *(f"{number}, GPU-{number}" for number in range(gpus)))
        machines.append(estimate.Limits.of_machine(64, Hardware()))
    # The placement depends on neither of these, which need the datasets and the models.
    monkeypatch.setattr(estimate, "dataset_size", lambda *_: estimate.DatasetSize(1000, 1000, ""))
    monkeypatch.setattr(estimate, "_gmacs", lambda _: 1.0)

    names = [name for name, entry in plan.configuration.experiments.items() if isinstance(entry, Experiment)]
    assert {"d3d_k400", "modist_k400", "distill_gpu_teacher", "distill_small_teacher"} <= set(names)
    for replicate in map(plan.replicate, names):
        recipe = replicate.recipe
        rule = replicate.rule
        request = resources.request(rule, resources.limit(rule).place(recipe))
        per_node = int(request["gres"].removeprefix("gpu:"))
        assert per_node <= gpus and request.get("nodes", 1) <= nodes
        num_gpus = per_node * request.get("nodes", 1)
        assert_batches_of_the_recipe(recipe, num_gpus)
        # Only MoDist's pretraining on a single GPU is refused.
        assert num_gpus >= min_gpus(recipe) or (gpus, rule) == (1, "pretrain")

        cost = estimate.training_cost(plan, replicate, 1, estimate.Speeds(1.0, 1.0))
        for limits in machines:
            assert limits.days(cost) == pytest.approx(cost.gpu_hours / num_gpus / 24), replicate


@given(st.integers(1, 70), st.integers(1, 20), st.booleans(), st.integers(1, 3), st.integers(1, 8))
def test_a_placement_is_as_fast_as_any_on_one_node_and_has_no_spare_gpu(plan, total, size, sync_bn, nodes, gpus):
    changes = {"global_batch_size": total, "micro_batch_size": size if size <= total else None, "sync_bn": sync_bn}
    recipe = plan.replicate("d3d_k400").recipe.model_copy(update=changes)
    placement = GpuLimit(gpus, nodes).place(recipe)
    assert_batches_of_the_recipe(recipe, placement.gpus)

    def duration(num_gpus: int) -> int:
        batches = plan_batches(recipe, num_gpus, sync_bn)
        return batches.accum_steps * batches.micro_batch

    for other in range(1, gpus + 1):
        if other < placement.gpus:
            assert duration(other) > duration(placement.gpus)
        elif not (sync_bn and recipe.sync_bn_problem(other)):
            assert duration(other) >= duration(placement.gpus)


@pytest.mark.parametrize(
    ("experiment", "available", "used"),
    [
        ("d3d_k400", 0, 1),
        ("modist_k400", 8, 8),
        # Ten micro-batches take as long on eight GPUs as on five.
        ("d3d_ucf101", 8, 5),
        # Its synchronized batch is too small to be worth dividing.
        ("modist_demo", 8, 1),
    ],
)
def test_a_training_takes_only_the_gpus_that_make_it_faster(plan, experiment, available, used):
    assert GpuLimit(available).place(plan.replicate(experiment).recipe).gpus == used


TWO_NODES = {"nodes": 2, "tasks": 2, "tasks_per_gpu": 0, "mpi": "srun"}


@pytest.mark.parametrize(
    ("settings", "added"),
    [
        ({"max_gres": "gpu:4090:8"}, {"gres": "gpu:4090:5"}),
        ({"max_gres": "gpu:8", "max_nodes": 4}, {"gres": "gpu:5"} | TWO_NODES),
        ({"max_gres": "gpu:4", "nodes": 2}, {"gres": "gpu:3"} | TWO_NODES),
        ({"max_gres": "gpu:8", "gpu_model": "a100"}, {"gpu": 5, "nodes": 1}),
        ({"max_gres": "gpu:8", "gres": "scratch:10G"}, {"gpu": 5, "nodes": 1}),
        ({"max_gres": "gpu:8", "gres": "gpu:3"}, {}),
        ({"max_gres": "gpu:8", "gpu": 3}, {}),
        ({"runtime": 5}, {}),
    ],
)
def test_a_request_keeps_the_resources_that_the_user_sets(plan, settings, added):
    words = [f"distill:{name}={value}" for name, value in settings.items()]
    resources = read_flags(["snakemake", "--set-resources", *words]).resources
    placement = resources.limit("distill").place(plan.replicate("d3d_ucf101").recipe)
    assert resources.request("distill", placement) == settings | added


@pytest.mark.parametrize("settings", [{"max_gres": 8}, {"max_nodes": 0}, {"threads_per_gpu": "many"}])
def test_an_invalid_limit_is_refused(settings):
    with pytest.raises(UserError, match=next(iter(settings))):
        ClusterResources.parse({"set_resources": {"distill": settings}})


@pytest.mark.parametrize("option", ["--profile", "--workflow-profile"])
def test_the_limits_are_found_wherever_snakemake_looks_for_them(option, tmp_path: Path):
    (tmp_path / "profile.v9+.yaml").write_text('set-resources: {distill: {max_gres: "gpu:4"}}')
    assert read_flags(["snakemake", option, str(tmp_path)]).resources.limit("distill") == GpuLimit(4)
