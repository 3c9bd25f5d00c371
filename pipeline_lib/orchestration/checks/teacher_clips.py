"""Check that a teacher gets the kind of clips during distillation that it was trained on.

A teacher always sees its student's time window and crop. If the objective allows it, the data loader resamples them to
the teacher's size and stride (``loading.teacher_requests``). Any other difference would silently make the
teacher worse than the one in the results table, so it is refused.
"""

import json
import math
from collections.abc import Iterator
from typing import Any

from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.registry import streams
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import Recipe, SamplingConfig

# Crops of 224 out of 256 pixels and of 112 out of 120 differ by 7%, which is less than any scale jitter.
_ZOOM_TOLERANCE = 0.1


def teacher_clip_problems(student: Experiment, teacher: Experiment, config: Config) -> Iterator[tuple[str, str]]:
    """Yield a key of the student and an error message for each way in which its clips do not suit the teacher."""
    recipe = config.recipe_of(student)
    teacher_sampling = config.recipe_of(teacher).sampling

    differences = _frame_format_differences(student, teacher, teacher_sampling, config)
    if differences:
        yield (
            "frame_format",
            f"`{student.frame_format}` differs in {' and '.join(differences)} from `{teacher.frame_format}`, on which "
            f"the teacher {student.teacher} was trained. Give both experiments the same frame format.",
        )

    obstacle = _obstacle_to_resampling(student, teacher, recipe)
    changes = _required_changes(recipe.sampling, teacher_sampling, can_resample=obstacle is None)
    if changes:
        if obstacle is None:
            reason = "It gets the student's time window and crop, so these must be as long and as wide as its own."
        else:
            reason = f"It gets exactly the student's clips, because {obstacle}."
        values = ", ".join(f"{key}: {json.dumps(value)}" for key, value in changes.items())
        yield (
            "overrides.sampling",
            f"the teacher {student.teacher} was trained on other clips. {reason} Set `overrides: {{sampling: "
            f"{{{values}}}}}` in this experiment, or train the teacher with the student's `sampling`.",
        )


def _frame_format_differences(
    student: Experiment, teacher: Experiment, teacher_sampling: SamplingConfig, config: Config
) -> list[str]:
    """Return the settings of the student's frame format that would change what the teacher sees."""
    keys = ["normalize_contrast"]
    if "flow" in streams(teacher.modality):
        # Flow is computed and clipped on the stored frames, so its magnitude depends on their size and rate.
        keys += ["fps", "decimate", "short_side", "square"]
    elif teacher_sampling.fps is None and teacher_sampling.spacing == "stride":
        keys.append("fps")

    ours = config.frame_formats[student.frame_format]
    theirs = config.frame_formats[teacher.frame_format]
    return [key for key in keys if getattr(ours, key) != getattr(theirs, key)]


def _obstacle_to_resampling(student: Experiment, teacher: Experiment, recipe: Recipe) -> str | None:
    """Explain why the teacher cannot get clips of its own size and stride, or return None if it can."""
    if not student.objective.resamples_for_teacher:
        return f"the objective `{student.objective.name}` needs that"
    if student.modality in streams(teacher.modality):
        return f"both take {student.modality}"
    if recipe.sampling.random_erasing or (recipe.mixup and recipe.mixup.cutmix_alpha):
        return "random erasing and CutMix change the same pixels in both"
    return None


def _required_changes(student: SamplingConfig, teacher: SamplingConfig, can_resample: bool) -> dict[str, Any]:
    """Return the values that have to change in the student's sampling."""
    required: dict[str, Any] = {"spacing": teacher.spacing}
    if teacher.spacing == "segments":
        required["num_frames"] = teacher.num_frames
    else:
        window = teacher.num_frames * teacher.stride
        required["fps"] = teacher.fps
        if can_resample and window % student.num_frames == 0:
            required["stride"] = window // student.num_frames
        else:
            required |= {"num_frames": teacher.num_frames, "stride": teacher.stride}

    crop = student.crop if can_resample else teacher.crop
    required["crop"] = crop
    if crop != student.crop or not _has_same_view(student, teacher):
        for key, sides in (("resize", teacher.resize), ("short_side", teacher.short_side)):
            required[key] = sides and tuple(round(side * crop / teacher.crop) for side in sides)

    return {key: value for key, value in required.items() if getattr(student, key) != value}


def _has_same_view(student: SamplingConfig, teacher: SamplingConfig) -> bool:
    """Return whether the crops of two recipes cover about the same part of a frame, before any scale jitter."""
    if student.resize and teacher.resize:
        sides = list(zip(student.resize, teacher.resize, strict=True))
    elif student.short_side and teacher.short_side:
        sides = [(student.short_side[0], teacher.short_side[0])]
    else:
        return False
    return all(
        math.isclose(ours / student.crop, theirs / teacher.crop, rel_tol=_ZOOM_TOLERANCE) for ours, theirs in sides
    )
