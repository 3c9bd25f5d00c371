"""Torchvision's Faster R-CNN on keyframes."""

from collections.abc import Sequence

import numpy as np
import torch
import torchvision

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.configuration.proposals import TorchvisionDetector
from pipeline_lib.detection.boxes import Doubles
from pipeline_lib.device import choose_device
from pipeline_lib.errors import UserError
from pipeline_lib.named_weights import fetch


class Detector:
    """Finds people, or what else COCO names, in frames.

    Args:
        settings: model, weights, categories.
        device: ``auto``, ``cpu`` or ``cuda``.

    Attributes:
        digest: SHA-256 of the weights' file.

    Raises:
        UserError: the weights are missing or do not fit.
    """

    def __init__(self, settings: TorchvisionDetector, device: str) -> None:
        self.settings, self.device = settings, choose_device(device)
        options = {} if settings.short_side is None else {"min_size": settings.short_side}
        build = getattr(torchvision.models.detection, settings.model)
        network = build(weights=None, weights_backbone=None, box_score_thresh=settings.min_score, **options)
        path = settings.weights_file or fetch(settings.model, settings.weights)
        if not path.is_file():
            raise UserError(f"proposals: `weights` names {path}, which does not exist.")
        self.digest = file_digest(path)
        try:
            network.load_state_dict(torch.load(path, map_location="cpu", weights_only=True))
        # A damaged file can raise any error.
        except Exception as error:
            reason = str(error).split("\n")[0][:200]
            raise UserError(
                f"{path} holds no weights of {settings.model} ({type(error).__name__}: {reason})."
            ) from error
        self.network = network.eval().to(self.device)

    @torch.inference_mode()
    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """What is seen in each frame.

        Args:
            frames: uint8 (H, W, 3) RGB.

        Returns:
            Of each frame the corners, float64 (N, 4) as shares of its width and height, and the scores, float64 (N,).
        """
        pictures = [torch.from_numpy(frame).to(self.device).permute(2, 0, 1).float() / 255 for frame in frames]
        found = []
        for frame, seen in zip(frames, self.network(pictures), strict=True):
            wanted = torch.isin(seen["labels"], torch.tensor(self.settings.categories, device=self.device))
            height, width = frame.shape[:2]
            corners = seen["boxes"][wanted].double().cpu().numpy() / [width, height, width, height]
            found.append((corners, seen["scores"][wanted].double().cpu().numpy()))
        return found
