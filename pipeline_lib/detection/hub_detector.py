"""Detectors of Hugging Face's hub on keyframes."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

import pipeline_lib.hub as hub
from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.configuration.proposals import HubDetector
from pipeline_lib.detection.boxes import Doubles
from pipeline_lib.device import choose_device
from pipeline_lib.errors import UserError


class Detector:
    """Finds people, or what else its model names, in frames.

    Args:
        settings: model and categories.
        device: ``auto``, ``cpu`` or ``cuda``.

    Attributes:
        digest: SHA-256 of the weights' file.

    Raises:
        UserError: the model is missing, is no detector, or does not know a category.
    """

    def __init__(self, settings: HubDetector, device: str) -> None:
        self.settings, self.device = settings, choose_device(device)
        folder = hub.fetch(settings.model)
        try:
            # It takes seconds to load, and comes with an extra only.
            import transformers
        except ImportError as error:
            raise UserError(
                "proposals: detectors of Hugging Face's hub need: pip install -c constraints.txt -e '.[hub]'"
            ) from error
        # What it says of weights that no detector needs would alarm without a reason.
        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        try:
            processor: Any = transformers.AutoImageProcessor.from_pretrained(folder, local_files_only=True)
            network: Any = transformers.AutoModelForObjectDetection.from_pretrained(folder, local_files_only=True)
        # Models come with code of many authors, and a damaged file can raise any error.
        except Exception as error:
            reason = next((line for line in str(error).splitlines() if line.strip()), "")[:200]
            raise UserError(
                f"proposals: {settings.model} is no detector that transformers can load "
                f"({type(error).__name__}: {reason})."
            ) from error
        self.digest = file_digest(folder / hub.WEIGHTS)
        names: dict[int, str] = network.config.id2label
        unknown = sorted(set(settings.categories) - set(names.values()))
        if unknown:
            known = ", ".join(sorted(set(names.values()))[:100])
            raise UserError(f"proposals: {settings.model} does not know {unknown[0]!r}; its `categories` are {known}.")
        self.wanted = torch.tensor([number for number, name in names.items() if name in settings.categories])
        self.size: dict[str, Any] = {}
        if settings.short_side is not None:
            if "shortest_edge" not in dict(processor.size):
                raise UserError(
                    f"proposals: {settings.model} sees pictures of {dict(processor.size)} alone: leave `short_side` "
                    "out."
                )
            # The longer side may be three times as long: no film is wider.
            self.size = {"size": {"shortest_edge": settings.short_side, "longest_edge": 3 * settings.short_side}}
        self.processor, self.network = processor, network.eval().to(self.device)

    @torch.inference_mode()
    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """What is seen in each frame.

        Args:
            frames: uint8 (H, W, 3) RGB, of one size.

        Returns:
            Of each frame the corners, float64 (N, 4) as shares of its width and height, and the scores, float64 (N,).
        """
        given = self.processor(images=list(frames), return_tensors="pt", input_data_format="channels_last", **self.size)
        # A frame of size 1 × 1 has corners that are shares.
        seen = self.processor.post_process_object_detection(
            self.network(**given.to(self.device)),
            threshold=self.settings.min_score,
            target_sizes=[(1, 1)] * len(frames),
        )
        found = []
        for one in seen:
            corners, scores = one["boxes"].double().cpu().clamp(0, 1), one["scores"].double().cpu()
            chosen = torch.isin(one["labels"].cpu(), self.wanted) & (corners[:, 2:] > corners[:, :2]).all(1)
            found.append((corners[chosen].numpy(), scores[chosen].numpy()))
        return found
