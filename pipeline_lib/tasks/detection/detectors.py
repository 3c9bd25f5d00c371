"""Person detection on keyframes with torchvision's Faster R-CNN or a model from the Hugging Face Hub."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torchvision

import pipeline_lib.models.pretrained.hub as hub
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.proposals import HubDetector, TorchvisionDetector
from pipeline_lib.models.pretrained.torchvision_weights import fetch
from pipeline_lib.tasks.detection.boxes import Doubles
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.torch_files import load_torch_file


class TorchvisionModel:
    """A torchvision detector restricted to the configured COCO categories. ``digest`` is the SHA-256 of its weights."""

    def __init__(self, settings: TorchvisionDetector, device: str) -> None:
        self.settings = settings
        self.device = choose_device(device)
        options = {} if settings.short_side is None else {"min_size": settings.short_side}
        build = getattr(torchvision.models.detection, settings.model)
        model = build(weights=None, weights_backbone=None, box_score_thresh=settings.min_score, **options)
        path = settings.weights_file or fetch(settings.model, settings.weights)
        if not path.is_file():
            raise UserError(f"proposals: `weights` names {path}, which does not exist.")
        self.digest = file_digest(path)
        try:
            model.load_state_dict(load_torch_file(path))
        # A corrupt file can raise any exception.
        except Exception as error:
            reason = str(error).split("\n")[0][:200]
            raise UserError(
                f"{path} holds no weights of {settings.model} ({type(error).__name__}: {reason})."
            ) from error
        self.network = model.eval().to(self.device)

    @torch.inference_mode()
    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """See ``proposals.Detector``."""
        images = [torch.from_numpy(frame).to(self.device).permute(2, 0, 1).float() / 255 for frame in frames]
        detections = []
        for frame, output in zip(frames, self.network(images), strict=True):
            keep = torch.isin(output["labels"], torch.tensor(self.settings.categories, device=self.device))
            height, width = frame.shape[:2]
            corners = output["boxes"][keep].double().cpu().numpy() / [width, height, width, height]
            detections.append((corners, output["scores"][keep].double().cpu().numpy()))
        return detections


class HubModel:
    """A Hugging Face detector restricted to the configured categories. ``digest`` is the SHA-256 of its weights."""

    def __init__(self, settings: HubDetector, device: str) -> None:
        self.settings = settings
        self.device = choose_device(device)
        folder = hub.fetch(settings.model)
        # Imported here, because it is slow to load.
        import transformers

        # Silence harmless warnings about unused weights.
        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        try:
            processor: Any = transformers.AutoImageProcessor.from_pretrained(folder, local_files_only=True)
            model: Any = transformers.AutoModelForObjectDetection.from_pretrained(
                folder, use_kernels=False, local_files_only=True
            )
        # Third-party model code and corrupt files can raise any exception.
        except Exception as error:
            reason = next((line for line in str(error).splitlines() if line.strip()), "")[:200]
            raise UserError(
                f"proposals: {settings.model} is no detector that transformers can load "
                f"({type(error).__name__}: {reason})."
            ) from error
        self.digest = file_digest(folder / hub.WEIGHTS)
        names: dict[int, str] = model.config.id2label
        unknown = sorted(set(settings.categories) - set(names.values()))
        if unknown:
            available = ", ".join(sorted(set(names.values()))[:100])
            raise UserError(
                f"proposals: {settings.model} does not know {unknown[0]!r}; its `categories` are {available}."
            )
        self.category_ids = torch.tensor([label for label, name in names.items() if name in settings.categories])
        self.size: dict[str, Any] = {}
        if settings.short_side is not None:
            if "shortest_edge" not in dict(processor.size):
                raise UserError(
                    f"proposals: {settings.model} sees images of {dict(processor.size)} alone: leave `short_side` out."
                )
            # Allow aspect ratios up to 3:1, which covers real videos.
            self.size = {"size": {"shortest_edge": settings.short_side, "longest_edge": 3 * settings.short_side}}
        self.processor = processor
        self.network = model.eval().to(self.device)

    @torch.inference_mode()
    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """See ``proposals.Detector``."""
        inputs = self.processor(
            images=list(frames), return_tensors="pt", input_data_format="channels_last", **self.size
        )
        # A target size of 1 × 1 gives normalized corners.
        outputs = self.processor.post_process_object_detection(
            self.network(**inputs.to(self.device)),
            threshold=self.settings.min_score,
            target_sizes=[(1, 1)] * len(frames),
        )
        detections = []
        for output in outputs:
            corners = output["boxes"].double().cpu().clamp(0, 1)
            scores = output["scores"].double().cpu()
            keep = torch.isin(output["labels"].cpu(), self.category_ids) & (corners[:, 2:] > corners[:, :2]).all(1)
            detections.append((corners[keep].numpy(), scores[keep].numpy()))
        return detections


DETECTORS = {"torchvision": TorchvisionModel, "hub": HubModel}
"""The detector of each ``source``, built from its settings and a device."""
