from pathlib import Path

import pytest
import yaml

from pipeline_lib.config.training import Colors, Recipe
from pipeline_lib.training.inputs import plan_batches
from pipeline_lib.training.optimizers import learning_rate, scaled

RECIPES = Path(__file__).resolve().parents[4] / "workflow" / "recipes"
# Skip the recipe for public networks, which are not trained.
TRAINING = sorted({path.stem for path in RECIPES.glob("*.yaml")} - {"public"})


def load(name: str) -> Recipe:
    return Recipe.model_validate(yaml.safe_load((RECIPES / f"{name}.yaml").read_text()))


def rate(recipe: Recipe, step: int) -> float:
    return learning_rate(scaled(recipe.schedule, recipe.global_batch_size), step, recipe.steps)


@pytest.mark.parametrize("name", TRAINING)
def test_every_recipe_runs_on_any_number_of_devices_and_can_be_scaled_down(name):
    recipe = load(name).in_steps(num_videos=1000)
    for world_size in (1, 2, 3, 8):
        plan = plan_batches(recipe, world_size, recipe.sync_bn)
        assert sum(part.num_clips for parts in plan.parts for part in parts if part.counts) == recipe.global_batch_size
    assert rate(recipe, 0) <= scaled(recipe.schedule, recipe.global_batch_size).lr
    # On Something-Something, S3D-G trains "at learning rate of 0.1 for 10k steps" (section 3.2).
    ends_lower = rate(recipe, recipe.steps - 1) < rate(recipe, recipe.steps // 4)
    assert ends_lower == (name != "something_something")
    assert recipe.downscaled(0.001).steps == max(1, round(recipe.steps * 0.001))
    assert len(recipe.source) > 20


@pytest.mark.parametrize("name", TRAINING)
def test_a_trial_recipe_with_few_steps_is_valid_in_a_job(name):
    recipe = load(name).in_steps(num_videos=1000)
    for steps in (1, 2, 3, 4, 8, 40):
        short = recipe.downscaled(min(1.0, steps / recipe.steps))
        assert Recipe.model_validate(short.model_dump()).steps == steps


@pytest.mark.parametrize(
    ("name", "rates"),
    [
        ("mini_kinetics", {0: 0.1, 59_999: 0.1, 60_000: 0.01, 70_000: 0.001, 79_999: 0.001}),
        ("something_something", {0: 0.1, 9_999: 0.1}),
        ("s3dg_finetune", {0: 0.01, 5_999: 0.01, 6_000: 0.001, 7_999: 0.001}),
        ("s3dg", {0: 0.1, 96_999: 0.1, 97_000: 0.01, 108_000: 0.001, 114_999: 0.001}),
        ("i3d_rgb", {0: 0.1, 97_000: 0.01, 108_000: 0.001, 114_999: 0.001}),
        (
            "i3d_flow",
            {0: 0.1, 97_000: 0.01, 104_500: 0.001, 114_999: 0.001, 115_000: 0.1, 139_999: 0.1}
            | {140_000: 0.01, 149_999: 0.01, 150_000: 0.001, 154_999: 0.001},
        ),
        # For R(2+1)D, 0.01 per 32 clips is 0.64 per 2,048 clips. An epoch has 488 steps.
        ("r2plus1d", {2_439: 0.32, 4_879: 0.64, 9_759: 0.64, 9_760: 0.064, 14_640: 0.0064, 21_959: 0.00064}),
        ("r2plus1d_finetune", {0: 0.064, 1_951: 0.064, 1_952: 0.0064, 3_904: 0.00064, 7_319: 0.000064}),
        # VMZ multiplies the learning rate by its 8 GPUs.
        ("r2plus1d_ucf101", {0: 0.0008, 6_249: 0.0008, 6_250: 0.00008, 12_500: 8e-6, 24_999: 8e-7}),
        ("r2plus1d_hmdb51", {0: 0.0016, 2_499: 0.0016, 2_500: 0.00016, 5_000: 1.6e-5, 9_999: 1.6e-6}),
    ],
)
def test_learning_rates_match_the_papers(name, rates):
    recipe = load(name)
    for step, expected in rates.items():
        assert rate(recipe, step) == pytest.approx(expected, rel=1e-4), step


@pytest.mark.parametrize(
    ("name", "devices", "clips"),
    [
        ("mini_kinetics", 56, 6),
        ("something_something", 16, 6),
        ("s3dg", 56, 6),
        ("i3d_rgb", 64, 6),
        ("i3d_flow", 64, 6),
        ("d3d", 64, 6),
        ("d3d_flow_probe", 2, 6),
        ("s3dg_finetune", 8, 6),
        ("d3d_finetune", 10, 6),
        ("r2plus1d", 64, 32),
        ("r2plus1d_finetune", 64, 32),
        ("r2plus1d_long", 64, 32),
        ("r2plus1d_ucf101", 8, 4),
        ("r2plus1d_hmdb51", 8, 4),
        ("modist_full", 8, 8),
        ("slow_r50", 8, 8),
    ],
)
def test_no_gradient_accumulation_is_needed_on_the_papers_hardware(name, devices, clips):
    plan = plan_batches(load(name), devices)
    assert (plan.micro_batch, plan.accum_steps) == (clips, 1)
    assert all(len(parts) == 1 and parts[0].counts for parts in plan.parts)


def test_training_lengths_match_the_papers():
    # R(2+1)D trains for 45 epochs of a million clips (section 4.1). Fine-tuning on longer clips follows Table 3's
    # hours.
    epoch = 1_000_000 // 2_048
    assert load("r2plus1d").steps == 45 * epoch and load("r2plus1d_finetune").steps == 15 * epoch
    hours = (20.5 - 11.8) / (59.8 / 45)
    assert load("r2plus1d_long").steps / epoch == pytest.approx(hours, abs=0.1)
    for name, clips in (("ucf101", 100_000), ("hmdb51", 40_000)):
        recipe = load(f"r2plus1d_{name}")
        assert recipe.steps * recipe.global_batch_size == 8 * clips
    # D3D, sections 5.2 and 5.3, gives the length for probes, and a common length for student, baseline and teacher.
    probe = load("d3d_flow_probe")
    assert (probe.steps, probe.global_batch_size) == (100_000, 12)
    assert (load("d3d").steps, load("d3d").global_batch_size) == (140_000, 384)
    # MaCLR trains for 10 and 4 epochs, which repeat UCF101's 9,537 training videos 20 and 50 times.
    full, linear = load("modist_full"), load("modist_linear")
    assert full.steps == 200 * (9_537 // 64) and full.schedule.warmup_steps == 34 * (9_537 // 64)
    assert linear.steps == pytest.approx(200 * 9_537 / 256, rel=1e-3)


def test_clip_shapes_and_frame_rates_match_the_papers():
    for path in RECIPES.glob("*.yaml"):
        sampling = load(path.stem).sampling
        if path.stem.startswith("r2plus1d"):
            assert (sampling.resize, sampling.short_side, sampling.crop) == ((128, 171), None, 112), path.stem
        elif path.stem.startswith(("s3dg", "d3d", "mini_", "something_")):
            assert (sampling.resize, sampling.short_side, sampling.crop) == ((256, 256), None, 224), path.stem
        elif path.stem.startswith("modist_ssv2"):
            assert (sampling.spacing, sampling.num_frames, sampling.flip) == ("segments", 16, False)
        elif path.stem.startswith(("modist", "slow_r50")):
            assert (sampling.fps, sampling.pad_mode) == (30.0, "clamp"), path.stem


@pytest.mark.parametrize("name", ["modist", "modist_mini", "modist_linear", "modist_full"])
def test_modist_uses_the_resized_crop_of_its_release(name):
    sampling = load(name).sampling
    assert (sampling.area, sampling.aspect) == ((0.3, 1.0), (0.5, 2.0))


def test_modist_fine_tuning_uses_the_released_color_jitter_and_precise_bn():
    full = load("modist_full")
    assert full.sampling.color_jitter == Colors(
        brightness=0.4, contrast=0.4, saturation=0.4, jitter=0.6, grayscale_prob=0.5
    )
    before = Colors(brightness=0.4, contrast=0.4, saturation=0.4, jitter=0.8, grayscale_prob=0.2, blur=0.5)
    assert load("modist").sampling.color_jitter == load("modist_mini").sampling.color_jitter == before
    assert load("modist_linear").sampling.color_jitter is None
    precise = {path.stem for path in RECIPES.glob("*.yaml") if load(path.stem).precise_bn_batches == 200}
    assert precise == {"modist_full", "modist_ssv2", "slow_r50"}
    # SyncBatchNorm spans 4 GPUs with 2 clips each.
    ssv2 = plan_batches(load("modist_ssv2"), 8, synchronized=True)
    assert (ssv2.groups, ssv2.micro_batch) == ((8, 8), 1)
