"""Extract features with a bare backbone from the Hugging Face Hub, which needs no labels and no training."""

from typing import Any, NoReturn

import torch
from torch import Tensor

from flowdistill.frames.views import View, sample_views
from flowdistill.inference.adapters import Adapter
from flowdistill.inference.limits import Limits
from flowdistill.inference.predictor import Predictor
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.loading.sampling import DEFAULT_FPS
from pipeline_lib.models.backbone import FrozenBackbone
from pipeline_lib.models.pretrained.hub import weights_digest
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.in_memory import JpegVideo


class BackboneAdapter(Adapter):
    """Embeds evenly spaced frames of a video with a frozen timm or transformers model, which has no classifier."""

    model: FrozenBackbone
    # The views already normalize the contrast.
    needs_contrast = False

    def __init__(self, name: str, device: torch.device) -> None:
        self.name = name
        self.device = device
        self.model = FrozenBackbone(name, int8=False).to(device)
        self.frame_format = FrameFormat(short_side=self.model.side, jpeg_quality=95)
        self.default_fps = DEFAULT_FPS
        self.config = self.thresholds = None
        self.classes = ()
        self.training_clips = {}

    @property
    def limits(self) -> Limits:
        """No limits, because nothing is known about the backbone's training videos."""
        return Limits()

    def window(self, fps: float) -> float:
        """Return one second."""
        return 1.0

    def protocol(self, num_clips: Any = None, num_crops: Any = None) -> EvalConfig:
        """Return the default protocol, which has no effect, because the backbone always sees the whole video."""
        return EvalConfig()

    def classify(self, video: JpegVideo, protocol: EvalConfig) -> NoReturn:
        """Raise ``UserError``."""
        raise UserError(f"{self.name} has no classifier. Train one with `flowdistill fit --backbone {self.name}`.")

    def copy_to_cpu(self) -> "BackboneAdapter":
        """Load the backbone again, on the CPU."""
        return BackboneAdapter(self.name, torch.device("cpu"))

    @torch.inference_mode()
    def features(self, video: JpegVideo, protocol: EvalConfig, layer: str | None) -> Tensor:
        """Concatenate the backbone's global features and, if it has them, those that are pooled by motion."""
        whole = View("frames", num_frames=self.model.num_frames, side=self.model.side)
        (view,) = sample_views(video, video.fps, {"frames": whole}).values()
        features = self.model(torch.from_numpy(view).to(self.device))
        # A sequence of features already shows the change over time that the trend describes.
        features.pop("trend", None)
        return torch.cat(list(features.values())).float().cpu()


def load_backbone(name: str, device: str, num_threads: int) -> Predictor:
    """Load ``OWNER/NAME[@REVISION]``, or a folder with its files, as a predictor that only extracts features."""
    adapter = BackboneAdapter(name, choose_device(device))
    predictor = Predictor(adapter, num_threads)
    predictor.digest = weights_digest(adapter.model.backbone.folder)
    return predictor
