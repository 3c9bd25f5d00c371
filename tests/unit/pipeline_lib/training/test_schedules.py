import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.config.training import Recipe, Schedule
from pipeline_lib.training.inputs import BatchPlan, plan_batches
from pipeline_lib.training.optimizers import describe_lr, learning_rate, scaled
from pipeline_lib.utils.errors import UserError


def recipe(**changes: object) -> Recipe:
    values = {
        "source": "test",
        "optimizer": {},
        "schedule": {"lr": 0.1, "milestones": [60_000, 70_000], "restarts": [75_000]},
        "steps": 80_000,
        "global_batch_size": 336,
        "micro_batch_size": 6,
        "sampling": {},
        **changes,
    }
    return Recipe.model_validate(values)


def test_the_step_schedule_matches_the_paper():
    schedule = recipe().schedule
    rates = {step: learning_rate(schedule, step, 80_000) for step in (0, 59_999, 60_000, 70_000, 75_000, 79_999)}
    expected = {0: 0.1, 59_999: 0.1, 60_000: 0.01, 70_000: 0.001, 75_000: 0.1, 79_999: 0.1}
    assert rates == pytest.approx(expected)


def test_cosine_and_warm_up():
    schedule = Schedule(name="cosine", lr=1.0, warmup_steps=10, warmup_start_lr=0.1)
    assert learning_rate(schedule, 50, 100) == pytest.approx(0.5)
    assert learning_rate(schedule, 99, 100) == pytest.approx(0.5 * (1 + math.cos(math.pi * 0.99)))
    warmup = [learning_rate(schedule, step, 10_000) for step in range(11)]
    assert warmup[:10] == sorted(warmup[:10])
    assert warmup[0] == pytest.approx(0.1 + 0.9 / 10, abs=1e-4)
    assert warmup[9] == pytest.approx(1.0, abs=1e-4)
    # Warmup stays linear while the cosine decays, and ends at the cosine's value for that step.
    long = schedule.model_copy(update={"warmup_steps": 50})
    warmup = [learning_rate(long, step, 100) for step in range(51)]
    assert warmup[:50] == pytest.approx([0.1 + 0.4 * (step + 1) / 50 for step in range(50)])
    assert warmup[49] == pytest.approx(warmup[50])
    assert learning_rate(long, 9, 10) == learning_rate(long, 9, 50) == pytest.approx(0.1 + 0.9 * 10 / 50)


def test_per_clip_learning_rates_scale_with_the_batch_size():
    # R(2+1)D uses 0.01 per GPU of 32 clips. Check it on 4 GPUs, 64 GPUs and one GPU.
    schedule = Schedule(lr=0.01, warmup_start_lr=0.001, warmup_steps=10, base_batch_size=32)
    for batch, rate in ((128, 0.04), (2048, 0.64), (32, 0.01), (16, 0.005)):
        large = scaled(schedule, batch)
        assert large.lr == pytest.approx(rate)
        assert large.warmup_start_lr == pytest.approx(rate / 10)
        for step in (0, 5, 9, 50):
            ratio = learning_rate(large, step, 100) / learning_rate(schedule, step, 100)
            assert ratio == pytest.approx(batch / 32)
    assert describe_lr(schedule, 2048).endswith("0.64")
    as_given = Schedule(lr=0.1)
    assert scaled(as_given, 336) is as_given
    assert describe_lr(as_given, 336).endswith(" 0.1")


@given(debug_scale=st.floats(0.0005, 1.0))
def test_one_factor_scales_down_a_recipe_and_keeps_its_shape(debug_scale):
    whole, short = recipe(), recipe().downscaled(debug_scale)
    assert short.steps == max(1, round(80_000 * debug_scale))
    # The batch keeps whole BatchNorm groups and at least two clips, and the learning rate scales with it.
    assert 2 <= short.global_batch_size <= max(2, round(336 * debug_scale))
    assert short.global_batch_size % short.micro_batch_size == 0
    rates = [scaled(r.schedule, r.global_batch_size).lr for r in (whole, short)]
    assert rates[1] / rates[0] == pytest.approx(short.global_batch_size / 336)
    for fraction in (0.1, 0.5, 0.8, 0.9):
        if debug_scale > 0.01:
            rates = [learning_rate(r.schedule, int(r.steps * fraction), r.steps) for r in (whole, short)]
            assert rates[0] == pytest.approx(rates[1])
    assert recipe().downscaled(1.0) == whole


@pytest.mark.parametrize(
    ("world_size", "synchronized", "micro", "accumulated"),
    [(1, False, 6, 56), (4, False, 6, 14), (56, False, 6, 1), (2, True, 3, 56), (6, True, 1, 56)],
)
def test_accumulation_gives_the_papers_batch_size_on_any_number_of_devices(
    world_size, synchronized, micro, accumulated
):
    plan = plan_batches(recipe(), world_size, synchronized)
    assert (plan.micro_batch, plan.accum_steps) == (micro, accumulated)
    assert plan.micro_batch * plan.accum_steps * plan.world_size == 336
    assert "336" in plan.describe()


def test_without_a_batch_norm_size_the_batch_is_divided_among_devices():
    assert plan_batches(recipe(micro_batch_size=None), 4).micro_batch == 336
    assert plan_batches(recipe(micro_batch_size=None), 4, synchronized=True).micro_batch == 84


def every_clip(plan: BatchPlan) -> list[int]:
    parts = [part for rank_parts in plan.parts for part in rank_parts if part.counts]
    return sorted(index for part in parts for index in range(part.first, part.first + part.num_clips))


@given(
    total=st.integers(1, 60),
    size=st.integers(1, 20) | st.none(),
    world_size=st.integers(1, 12),
    synchronized=st.booleans(),
)
def test_every_clip_has_equal_weight_on_any_number_of_ranks(total, size, world_size, synchronized):
    if size is not None and size > total:
        return
    settings = recipe(global_batch_size=total, micro_batch_size=size)
    if synchronized and world_size > min(total, size or total, (total % size if size else 0) or total):
        with pytest.raises(UserError, match="processes"):
            plan_batches(settings, world_size, synchronized)
        return
    plan = plan_batches(settings, world_size, synchronized)
    assert every_clip(plan) == list(range(total))
    assert len(plan.parts) == world_size and all(plan.parts)
    assert sum(plan.groups) == total
    # A micro-batch's loss is the mean over its clips, weighted by its fraction of the global batch.
    weights = {
        part: plan.weight(part) / plan.total_weight for rank_parts in plan.parts for part in rank_parts if part.counts
    }
    assert all(weight == pytest.approx(part.num_clips / total) for part, weight in weights.items())
    assert sum(weights.values()) == pytest.approx(1.0)
    # Random numbers and groups match single-process training.
    numbers = [part.number for rank_parts in plan.parts for part in rank_parts if part.counts]
    assert len(set(numbers)) == len(numbers)
    alone = plan_batches(settings, 1, synchronized)
    assert plan.groups == alone.groups
    if not synchronized:
        assert {part.number: part for part in weights} == {part.number: part for part in alone.parts[0]}
    assert str(total) in plan.describe()


@pytest.mark.parametrize(
    ("changes", "world_size", "passes"),
    [
        ({"global_batch_size": 128, "micro_batch_size": 32}, 8, "4 × 1, 4 × 0"),
        ({}, 16, "8 × 4, 8 × 3"),
        ({}, 32, "24 × 2, 8 × 1"),
        ({}, 64, "56 × 1, 8 × 0"),
    ],
)
def test_uneven_micro_batches_are_described(changes, world_size, passes):
    plan = plan_batches(recipe(**changes), world_size)
    assert f"clips: {passes}; batch normalization sees {plan.groups[0]} clips" in plan.describe()


def test_only_impossible_batch_settings_are_refused():
    with pytest.raises(ValueError, match=r"micro_batch_size: 512.*global_batch_size.*336"):
        recipe(micro_batch_size=512)
    with pytest.raises(UserError, match=r"6 clips.*8 GPUs"):
        plan_batches(recipe(), 8, synchronized=True)
