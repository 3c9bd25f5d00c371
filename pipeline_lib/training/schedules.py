"""Learning rate as a pure function of the step."""

import math

from pipeline_lib.configuration.training import Schedule


def scaled(schedule: Schedule, global_batch: int) -> Schedule:
    """The schedule with the rates of a global batch, if its own are given per so many clips.

    The rule is linear (Goyal et al. 2017, section 2.1). VMZ applies it by the number of GPUs (``base_lr · num_gpus``,
    facebookresearch/VMZ, c2/tools/train_net.py).
    """
    if schedule.per_clips is None:
        return schedule
    names = ("lr", "warmup_start_lr")
    rates = {name: getattr(schedule, name) * global_batch / schedule.per_clips for name in names}
    return schedule.model_copy(update={**rates, "per_clips": None})


def rate_arithmetic(schedule: Schedule, global_batch: int) -> str:
    """The largest rate as a line of text."""
    if schedule.per_clips is None:
        return f"rate {schedule.lr:g}"
    largest = scaled(schedule, global_batch).lr
    return f"rate {schedule.lr:g} per {schedule.per_clips} clips × {global_batch} clips = {largest:g}"


def learning_rate(schedule: Schedule, step: int, num_steps: int) -> float:
    """Rate of optimizer step ``step``, counted from 0.

    The step schedule multiplies by ``factor`` at each milestone since the last restart, at which the rate returns to
    ``lr`` (I3D's flow stream: google-deepmind/kinetics-i3d, README.md, "Provided checkpoints"). The
    cosine is Loshchilov & Hutter's (SGDR, 2017) without restarts. A warm-up is linear from ``warmup_start_lr`` to
    the schedule's own value at its end (Goyal et al. 2017, section 2.2; ``get_lr_at_epoch`` of PySlowFast).

    Args:
        schedule: the recipe's schedule, ``scaled`` to its global batch.
        step: 0 ≤ step < num_steps.
        num_steps: length of the training, for the cosine.
    """
    if step >= schedule.warmup_steps:
        return _full_rate(schedule, step, num_steps)
    # A trial that ends during its warm-up is on its way to the first rate: behind its end a cosine has none.
    end = _full_rate(schedule, schedule.warmup_steps if schedule.warmup_steps < num_steps else 0, num_steps)
    start = schedule.warmup_start_lr
    return start + (end - start) * (step + 1) / schedule.warmup_steps


def _full_rate(schedule: Schedule, step: int, num_steps: int) -> float:
    """Without the warm-up."""
    if schedule.name == "cosine":
        return 0.5 * schedule.lr * (1.0 + math.cos(math.pi * step / num_steps))
    since = max((restart for restart in schedule.restarts if restart <= step), default=0)
    passed = sum(since < milestone <= step for milestone in schedule.milestones)
    return schedule.lr * schedule.factor**passed
