"""Person detection on keyframes with torchvision's Faster R-CNN."""

from collections.abc import Sequence

import numpy as np
import torch
import torchvision

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.models.pretrained.torchvision_weights import fetch
from pipeline_lib.tasks.detection.boxes import Doubles
from pipeline_lib.tasks.detection.proposals_config import TorchvisionDetector
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError


class Detector:
    """A torchvision detector restricted to the configured COCO categories.

    ``device`` is ``auto``, ``cpu`` or ``cuda``.

    Attributes:
        digest: SHA-256 of the weights file.

    Raises:
        UserError: the weights are missing or do not match the model.
    """

    def __init__(self, settings: TorchvisionDetector, device: str) -> None:
        self.settings, self.device = settings, choose_device(device)
        options = {} if settings.short_side is None else {"min_size": settings.short_side}
        build = getattr(torchvision.models.detection, settings.model)
        model = build(weights=None, weights_backbone=None, box_score_thresh=settings.min_score, **options)
        path = settings.weights_file or fetch(settings.model, settings.weights)
        if not path.is_file():
            raise UserError(f"proposals: `weights` names {path}, which does not exist.")
        self.digest = file_digest(path)
        try:
            model.load_state_dict(torch.load(path, map_location="cpu", weights_only=True))
        # A corrupt file can raise any exception.
        except Exception as error:
            reason = str(error).split("\n")[0][:200]
            raise UserError(
                f"{path} holds no weights of {settings.model} ({type(error).__name__}: {reason})."
            ) from error
        self.network = model.eval().to(self.device)

    @torch.inference_mode()
    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """Detect objects in uint8 (H, W, 3) RGB frames.

        Returns:
            Per frame, normalized corners, float64 (N, 4), and scores, float64 (N,).
        """
        images = [torch.from_numpy(frame).to(self.device).permute(2, 0, 1).float() / 255 for frame in frames]
        detections = []
        for frame, output in zip(frames, self.network(images), strict=True):
            keep = torch.isin(output["labels"], torch.tensor(self.settings.categories, device=self.device))
            height, width = frame.shape[:2]
            corners = output["boxes"][keep].double().cpu().numpy() / [width, height, width, height]
            detections.append((corners, output["scores"][keep].double().cpu().numpy()))
        return detections
