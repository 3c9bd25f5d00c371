"""Test that a teacher gets the clips that it was trained on, or that the pair is refused."""

import re

import pytest
import torch
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from packed_set import make_packed_set, tiny_teacher, tiny_training

from pipeline_lib.config.training import merged
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.orchestration.checks.teacher_clips import teacher_clip_problems
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import build_objective


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    return make_packed_set(tmp_path_factory.mktemp("teacher"), num_train=8, num_validation=4, lengths=(8, 12))


@pytest.fixture(scope="module")
def config(repository):
    return load_plan(repository, requested=["d3d_demo"]).configuration


def first_batch(packed, spec):
    objective = build_objective(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    return to_model_input(clips.__getitems__(range(8)), torch.device("cpu"))


@pytest.mark.parametrize(
    "view",
    [{"short_side": [36, 36]}, {"short_side": None, "resize": [36, 40]}, {"short_side": [36, 36], "area": [0.5, 1.0]}],
)
def test_a_larger_student_gives_its_teacher_the_very_clips_of_its_own_training(packed, view):
    small = {"num_frames": 4, "stride": 2, "crop": 32} | view
    large = small | {key: [2 * side for side in view[key]] for key in ("short_side", "resize") if view.get(key)}
    common = {"motion": "exact", "horizontal_flip": "allowed"}
    teacher = tiny_teacher(packed, recipe={"sampling": small}, **common)
    recipe = {"sampling": large | {"crop": 64}}
    student = tiny_training(packed, recipe=recipe, teacher=teacher, objective={"name": "distillation"}, **common)

    batch = first_batch(packed, student)
    assert batch["rgb"].shape[2:] == (4, 64, 64)
    assert batch["flow"].abs().max() > 0.3
    assert batch["flow"].equal(first_batch(packed, teacher)["flow"])


def test_a_teacher_with_a_smaller_stride_sees_the_students_window(packed):
    def flow(teacher_sampling):
        teacher = tiny_teacher(packed, recipe={"sampling": teacher_sampling})
        recipe = {"sampling": {"num_frames": 4, "stride": 2}}
        spec = tiny_training(packed, recipe=recipe, teacher=teacher, motion="exact", objective={"name": "distillation"})
        return first_batch(packed, spec)["flow"]

    sparse = flow({"num_frames": 4, "stride": 2})
    dense = flow({"num_frames": 8, "stride": 1})
    assert dense.shape[2] == 8
    # A window that ends with the video starts one frame earlier.
    for dense_clip, sparse_clip in zip(dense, sparse, strict=True):
        assert dense_clip[:, 0::2].equal(sparse_clip) or dense_clip[:, 1::2].equal(sparse_clip)


def test_the_accuracy_of_the_teacher_is_logged_when_features_are_distilled(packed):
    objective = {"name": "distillation", "endpoint": "Mixed_3b", "adapter": "none"}
    spec = tiny_training(packed, teacher=tiny_teacher(packed), motion="exact", objective=objective)
    batch = {"rgb": torch.zeros(4), "flow": torch.zeros(4), "labels": torch.tensor([0, 1, 2, 2])}

    def model(logits):
        return lambda _, names: dict.fromkeys(names, logits)

    losses = build_objective(spec).losses(model(torch.eye(4).flip(0)), batch, model(torch.eye(4)))
    assert (losses["top1"], losses["teacher_top1"]) == (0, 0.75)


@st.composite
def samplings(draw):
    crop = draw(st.sampled_from([32, 64]))
    side = round(crop * draw(st.sampled_from([1.0, 1.125, 2.0])))
    return {
        "num_frames": draw(st.sampled_from([4, 6, 8])),
        "stride": draw(st.integers(1, 2)),
        "fps": draw(st.sampled_from([None, 15.0])),
        "spacing": draw(st.sampled_from(["stride", "stride", "segments"])),
        "crop": crop,
        **draw(st.sampled_from([{"short_side": [side, side]}, {"short_side": None, "resize": [side, side]}])),
    }


@settings(max_examples=60)
@given(student_sampling=samplings(), teacher_sampling=samplings(), modality=st.sampled_from(["flow", "rgb"]))
def test_following_the_refusal_gives_a_pair_of_equal_windows_and_views(
    config, student_sampling, teacher_sampling, modality
):
    changes = {"overrides": {"sampling": teacher_sampling}, "modality": modality}
    teacher = config.experiments["teacher_demo"].model_copy(update=changes)
    student = config.experiments["d3d_demo"].model_copy(update={"overrides": {"sampling": student_sampling}})

    for _, message in teacher_clip_problems(student, teacher, config):
        remedy = yaml.safe_load(re.search(r"`(overrides: .*?)`", message)[1])
        student = student.model_copy(update={"overrides": merged(student.overrides, remedy["overrides"])})
    assert not list(teacher_clip_problems(student, teacher, config))

    def window_and_view(sampling):
        window = (sampling.num_frames * sampling.stride, sampling.fps) if sampling.spacing == "stride" else None
        sides = sampling.resize or sampling.short_side
        size = (sampling.num_frames, sampling.crop) if modality == "rgb" else None
        return window, size, sampling.resize is None, sampling.crop / sides[0]

    assert window_and_view(config.recipe_of(student).sampling) == window_and_view(config.recipe_of(teacher).sampling)


def test_flow_from_frames_of_another_size_is_refused(config):
    student = config.experiments["d3d_demo"].model_copy(update={"frame_format": "short128_native"})
    assert [key for key, _ in teacher_clip_problems(student, config.experiments["teacher_demo"], config)] == [
        "frame_format"
    ]
