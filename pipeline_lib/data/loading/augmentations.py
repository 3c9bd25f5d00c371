"""RandAugment, random erasing, MixUp and CutMix for video clips, built on torchvision.

torchvision samples from torch's global RNG. We seed it from (seed, purpose, sample or step) before each call and
restore it afterwards, so augmentations do not depend on the number of workers, the world size, gradient accumulation or
resuming.

torchvision is imported lazily because it takes a second or two and not every run needs it.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch

from pipeline_lib.config.training import Erasing, MixupConfig, RandAugment
from pipeline_lib.data.loading.sampling import ERASING, MIXUP, RAND_AUGMENT, generator

if TYPE_CHECKING:
    from torchvision.transforms import v2

_GEOMETRIC_OPS = frozenset({"ShearX", "ShearY", "TranslateX", "TranslateY", "Rotate"})


@contextmanager
def seeded(seed: int, purpose: int, counter: int) -> Iterator[None]:
    """Seed torch's CPU RNG from the arguments, and restore its state on exit."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(int(generator(seed, purpose, counter).integers(2**62)))
        yield


@lru_cache(maxsize=4)
def _transform(num_ops: int, magnitude: int, operations: str) -> "v2.RandAugment":
    from torchvision.transforms import v2

    transform = v2.RandAugment(num_ops, magnitude)
    if operations == "colors":
        space = transform._AUGMENTATION_SPACE
        transform._AUGMENTATION_SPACE = {name: value for name, value in space.items() if name not in _GEOMETRIC_OPS}
    return transform


def rand_augment(clip: np.ndarray, settings: RandAugment, seed: int, sample: int) -> np.ndarray:
    """Apply RandAugment to a uint8 (T, H, W, 3) RGB clip, with the same operations for every frame.

    ``sample`` is the global sample index. Geometric operations fill with black, as in torchvision.
    """
    from torchvision.tv_tensors import Video

    frames = Video(torch.from_numpy(clip).permute(0, 3, 1, 2))
    with seeded(seed, RAND_AUGMENT, sample):
        augmented = _transform(settings.num_ops, settings.magnitude, settings.operations)(frames)
    result: np.ndarray = augmented.as_subclass(torch.Tensor).permute(0, 2, 3, 1).numpy()
    return result


def sample_erasing(settings: Erasing, side: int, seed: int, sample: int) -> list[int]:
    """Sample the random erasing rectangle of a ``side`` × ``side`` clip, given its global sample index.

    Returns:
        (top, left, height, width) in pixels, or all zeros if nothing is erased.
    """
    from torchvision.transforms import v2

    transform = v2.RandomErasing(settings.probability, settings.area, settings.aspect)
    with seeded(seed, ERASING, sample):
        # Same RNG order as torchvision's `forward`: the coin flip first, then the rectangle.
        if torch.rand(1) >= transform.p:
            return [0, 0, 0, 0]
        params = transform.make_params([torch.empty(1, side, side)])
    # `v` is None if all ten attempts failed to fit.
    return [0, 0, 0, 0] if params["v"] is None else [int(params[key]) for key in "ijhw"]


class Mixture(NamedTuple):
    """MixUp or CutMix parameters of one step.

    Attributes:
        share: Weight λ of the clip's own label, in [0, 1].
        box: CutMix region (left, top, right, bottom) in pixels, or None for MixUp.
    """

    share: float
    box: tuple[int, int, int, int] | None


def sample_mixup(settings: MixupConfig, side: int, seed: int, step: int) -> Mixture | None:
    """Sample the MixUp or CutMix parameters of a step, or return None if the step is not mixed.

    All micro-batches and ranks of a step get the same parameters. ``side`` is the crop size in pixels.
    """
    from torchvision.transforms import v2

    with seeded(seed, MIXUP, step):
        if torch.rand(1) >= settings.probability:
            return None
        uses_cutmix = bool(settings.cutmix_alpha) and (not settings.mixup_alpha or bool(torch.rand(1) < 0.5))
        if not uses_cutmix:
            return Mixture(v2.MixUp(alpha=settings.mixup_alpha).make_params([])["lam"], None)
        params = v2.CutMix(alpha=settings.cutmix_alpha).make_params([torch.empty(1, side, side)])
        return Mixture(params["lam_adjusted"], params["box"])


def erase(clips: torch.Tensor, rectangles: Sequence[Sequence[int]]) -> torch.Tensor:
    """Zero one (top, left, height, width) rectangle per clip of a (B, C, T, H, W) batch, in place."""
    for clip, (top, left, height, width) in zip(clips, rectangles, strict=True):
        clip[..., top : top + height, left : left + width] = 0.0
    return clips


def mix(clips: torch.Tensor, partners: torch.Tensor, mixture: Mixture) -> torch.Tensor:
    """Apply MixUp or CutMix to the first B clips.

    Args:
        clips: float (B + E, C, T, H, W). The micro-batch, followed by E partners from other micro-batches.
        partners: int64 (B,) index of each clip's partner in ``clips``.
        mixture: Mixing parameters.

    Returns:
        float (B, C, T, H, W).
    """
    inputs, partner_clips = clips[: len(partners)], clips[partners]
    if mixture.box is None:
        mixed = partner_clips.mul_(1.0 - mixture.share).add_(inputs * mixture.share)
    else:
        left, top, right, bottom = mixture.box
        mixed = inputs.clone()
        mixed[..., top:bottom, left:right] = partner_clips[..., top:bottom, left:right]
    return mixed.contiguous(memory_format=torch.channels_last_3d)
