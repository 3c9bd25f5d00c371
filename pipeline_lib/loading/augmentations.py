"""Color jitter and color mixing for video clips.

torchvision is imported lazily because it takes a second or two and not every replicate needs it.

Color jitter's probabilities and strengths are recipe options, from section 4.1 of MoDist (Xiao, Tighe, Modolo, "Modist:
Motion distillation for self-supervised video representation learning"). The paper omits the blur's σ. The official code
(amazon-science/self-supervised-maclr, slowfast/config/defaults.py, GAUSSIAN_BLUR.SIGMA) follows SimCLR: uniform in
[0.1, 2].
"""

import cv2
import numpy as np
import torch

from pipeline_lib.config.training import Colors

SIGMA = (0.1, 2.0)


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
