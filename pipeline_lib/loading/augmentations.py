"""RandAugment, random erasing, MixUp, CutMix and color jitter for video clips.

torchvision samples from torch's global RNG. We seed it from (seed, purpose, sample or step) before each call and
restore it afterwards, so augmentations do not depend on the number of workers, the world size, gradient accumulation or
resuming.

torchvision is imported lazily because it takes a second or two and not every replicate needs it.

Color jitter's probabilities and strengths are recipe options, from section 4.1 of MoDist (Xiao, Tighe, Modolo, "Modist:
Motion distillation for self-supervised video representation learning"). The paper omits the blur's σ. The official code
(amazon-science/self-supervised-maclr, slowfast/config/defaults.py, GAUSSIAN_BLUR.SIGMA) follows SimCLR: uniform in
[0.1, 2].
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import cv2
import numpy as np
import torch

from pipeline_lib.config.training import Colors, Erasing, MixupConfig, RandAugment
from pipeline_lib.loading.sampling import ERASING, MIXUP, RAND_AUGMENT, generator

SIGMA = (0.1, 2.0)
_GEOMETRIC_OPS = frozenset({"ShearX", "ShearY", "TranslateX", "TranslateY", "Rotate"})


def sample_colors(random: np.random.Generator, settings: Colors) -> list[float]:
    """Sample [brightness, contrast, saturation, grayscale flag, blur σ]. The identity is [1, 1, 1, 0, 0]."""
    uniform = random.random(7)
    ratios = np.array([settings.brightness, settings.contrast, settings.saturation])
    factors = 1.0 + ratios * (2.0 * uniform[1:4] - 1.0) if uniform[0] < settings.jitter else np.ones(3)
    sigma = SIGMA[0] + (SIGMA[1] - SIGMA[0]) * uniform[6] if uniform[5] < settings.blur else 0.0
    return [*factors.tolist(), float(uniform[4] < settings.grayscale_prob), float(sigma)]


def mix_colors(clip: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Apply one random affine map to the colors of a uint8 clip (T, H, W, 3): mix, invert, scale and shift them."""
    matrix = random.choice([-1, 1]) * np.exp(random.uniform(-0.5, 0.5)) * random.dirichlet([0.5] * 3, 3)
    offsets = 127.5 * (1 - matrix.sum(axis=1) + random.normal(0.0, 0.15, 3))
    return cv2.transform(clip.reshape(-1, *clip.shape[2:]), np.column_stack([matrix, offsets])).reshape(clip.shape)


def augment_colors(clips: torch.Tensor, colors: torch.Tensor) -> torch.Tensor:
    """Apply the (B, 5) CPU parameters from ``sample_colors`` to all frames of uint8 (B, T, H, W, 3) clips."""
    from torchvision.transforms.v2 import functional as transforms

    augmented = []
    for clip, (brightness, contrast, saturation, gray, sigma) in zip(clips, colors.tolist(), strict=True):
        frames = clip.permute(0, 3, 1, 2)
        if brightness != 1.0:
            frames = transforms.adjust_brightness(frames, brightness)
        if contrast != 1.0:
            frames = transforms.adjust_contrast(frames, contrast)
        if saturation != 1.0:
            frames = transforms.adjust_saturation(frames, saturation)
        if gray:
            frames = transforms.rgb_to_grayscale(frames, num_output_channels=3)
        if sigma > 0:
            # The official code uses this kernel, far smaller than 3σ (`gaussian_blur` in
            # slowfast/datasets/transform.py).
            frames = transforms.gaussian_blur(frames, [3, 3], [sigma, sigma])
        augmented.append(frames.permute(0, 2, 3, 1))
    return torch.stack(augmented)


@contextmanager
def seeded(seed: int, purpose: int, counter: int) -> Iterator[None]:
    """Seed torch's CPU RNG from the arguments, and restore its state on exit.

    Args:
        seed: The replicate's seed.
        purpose: ID of the random stream, such as ``MIXUP``.
        counter: The global sample index or the step.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(int(generator(seed, purpose, counter).integers(2**62)))
        yield


def rand_augment(clip: np.ndarray, settings: RandAugment, seed: int, sample: int) -> np.ndarray:
    """Apply RandAugment with the same operations for every frame. Geometric ones fill with black, as in torchvision.

    Args:
        clip: uint8 (T, H, W, 3) RGB frames. The result has the same shape and dtype.
        settings: The number, magnitude and kind of operations.
        seed: The replicate's seed.
        sample: The global sample index.
    """
    from torchvision.transforms import v2

    transform = v2.RandAugment(settings.num_ops, settings.magnitude)
    if settings.operations == "colors":
        space = transform._AUGMENTATION_SPACE
        transform._AUGMENTATION_SPACE = {name: value for name, value in space.items() if name not in _GEOMETRIC_OPS}
    frames = torch.from_numpy(clip).permute(0, 3, 1, 2)
    with seeded(seed, RAND_AUGMENT, sample):
        augmented = transform(frames)
    result: np.ndarray = augmented.permute(0, 2, 3, 1).numpy()
    return result


def sample_erasing(settings: Erasing, side: int, seed: int, sample: int) -> list[int]:
    """Sample the rectangle that random erasing removes from all frames of a clip.

    Args:
        settings: The probability, and the ranges of area and aspect ratio.
        side: The crop size in pixels.
        seed: The replicate's seed.
        sample: The global sample index.

    Returns:
        (top, left, height, width) in pixels, or all zeros to erase nothing.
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
    """A step's weight λ of the clip's own label, and its CutMix (left, top, right, bottom), or None for MixUp."""

    lam: float
    box: tuple[int, int, int, int] | None


def sample_mixup(settings: MixupConfig, side: int, seed: int, step: int) -> Mixture | None:
    """Sample the MixUp or CutMix parameters of a step, or return None if the step is not mixed.

    Args:
        settings: The probability and both α. If both are set, each method is chosen half of the time.
        side: The crop size in pixels.
        seed: The replicate's seed.
        step: The optimizer step. All its micro-batches and ranks get the same parameters.
    """
    from torchvision.transforms import v2

    with seeded(seed, MIXUP, step):
        if torch.rand(1) >= settings.probability:
            return None
        uses_cutmix = settings.cutmix_alpha and (not settings.mixup_alpha or torch.rand(1) < 0.5)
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
    """Apply MixUp or CutMix to a micro-batch.

    Args:
        clips: float (B + E, C, T, H, W). The last E clips come from other micro-batches and serve only as partners.
        partners: int64 (B,) index in ``clips`` of each clip's partner.
        mixture: The weight λ and, for CutMix, the box.

    Returns:
        float (B, C, T, H, W) in ``channels_last_3d``.
    """
    inputs = clips[: len(partners)]
    partner_clips = clips[partners]
    if mixture.box is None:
        mixed = partner_clips.mul_(1.0 - mixture.lam).add_(inputs * mixture.lam)
    else:
        left, top, right, bottom = mixture.box
        mixed = inputs.clone()
        mixed[..., top:bottom, left:right] = partner_clips[..., top:bottom, left:right]
    return mixed.contiguous(memory_format=torch.channels_last_3d)
