"""Learning rate schedules as pure functions of the step."""

import math

from pipeline_lib.config.training import Schedule


def scaled(schedule: Schedule, global_batch_size: int) -> Schedule:
    """Scale the learning rates by ``global_batch_size / base_batch_size``, if ``base_batch_size`` is set.

    This is the linear scaling rule (Goyal et al. 2017, section 2.1). VMZ applies it per GPU (``base_lr · num_gpus``;
    facebookresearch/VMZ, c2/tools/train_net.py).
    """
    if schedule.base_batch_size is None:
        return schedule
    names = ("lr", "warmup_start_lr")
    lrs = {name: getattr(schedule, name) * global_batch_size / schedule.base_batch_size for name in names}
    return schedule.model_copy(update={**lrs, "base_batch_size": None})


def describe_lr(schedule: Schedule, global_batch_size: int) -> str:
    """Describe the peak learning rate and its scaling in one line for the log."""
    if schedule.base_batch_size is None:
        return f"learning rate {schedule.lr:g}"
    peak_lr = scaled(schedule, global_batch_size).lr
    return (
        f"learning rate {schedule.lr:g} per {schedule.base_batch_size} clips × {global_batch_size} clips = {peak_lr:g}"
    )


def learning_rate(schedule: Schedule, step: int, num_steps: int) -> float:
    """Return the learning rate at ``step``, where 0 ≤ step < num_steps.

    ``schedule`` must already be ``scaled`` to the global batch size.

    The step schedule multiplies by ``gamma`` at each milestone and resets to ``lr`` at each restart (as for I3D's flow
    stream: google-deepmind/kinetics-i3d, README.md, "Provided checkpoints"). The cosine schedule is SGDR (Loshchilov &
    Hutter 2017) without restarts. Warmup is linear from ``warmup_start_lr`` to the schedule's value at the end of
    warmup (Goyal et al. 2017, section 2.2; PySlowFast's ``get_lr_at_epoch``).
    """
    if step >= schedule.warmup_steps:
        return _base_lr_at(schedule, step, num_steps)
    # If a short run ends during warmup, ramp towards the initial lr: the cosine is undefined past num_steps.
    end_lr = _base_lr_at(schedule, schedule.warmup_steps if schedule.warmup_steps < num_steps else 0, num_steps)
    start_lr = schedule.warmup_start_lr
    return start_lr + (end_lr - start_lr) * (step + 1) / schedule.warmup_steps


def _base_lr_at(schedule: Schedule, step: int, num_steps: int) -> float:
    """Return the learning rate without warmup."""
    if schedule.name == "cosine":
        return 0.5 * schedule.lr * (1.0 + math.cos(math.pi * step / num_steps))
    last_restart = max((restart for restart in schedule.restarts if restart <= step), default=0)
    num_decays = sum(last_restart < milestone <= step for milestone in schedule.milestones)
    return schedule.lr * schedule.gamma**num_decays
