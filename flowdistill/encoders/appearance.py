"""Extract pooled features with a pretrained backbone or a trained experiment (the ``appearance`` encoder)."""

from pathlib import Path
from typing import Any

from torch import Tensor

from flowdistill.encoders.backbones import backbone_digest, is_experiment
from flowdistill.encoders.base import FrozenEncoder
from flowdistill.encoders.experiment import FrozenExperiment
from flowdistill.frames.views import View
from flowdistill.runs.spec import EncoderOptions, HeadOptions


class AppearanceEncoder(FrozenEncoder):
    """Applies a ``FrozenBackbone`` or a ``FrozenExperiment``."""

    network: Any
    max_frames: int | None = None

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        if is_experiment(options.backbone):
            self._load_experiment(options)
        else:
            self._load_hub_model(options)

    def _load_experiment(self, options: EncoderOptions) -> None:
        self.network = FrozenExperiment(Path(str(options.backbone)), self.max_frames)
        whole = self.network.view
        self.views = [whole, whole._replace(zoom=True)]
        outputs = dict.fromkeys(self.network.outputs, HeadOptions())
        self.outputs = outputs | {"global": HeadOptions(logistic=True, familiarity=True)}

    def _load_hub_model(self, options: EncoderOptions) -> None:
        # transformers takes seconds to import, and `identity` does not need it.
        from pipeline_lib.models.backbone import FrozenBackbone

        self.network = FrozenBackbone(str(options.backbone), options.int8)
        self.is_cpu_only = options.int8
        outputs = dict.fromkeys(self.network.outputs, HeadOptions())
        outputs["global"] = HeadOptions(logistic=True, familiarity=True)

        whole = View("frames", num_frames=self.network.num_frames, side=self.network.side)
        if self.network.backbone.family == "vjepa2":
            # A second view would double the time of the whole fit.
            self.views = [whole._replace(zoom=True)]
        else:
            self.views = [whole, whole._replace(zoom=True)]
        self.outputs = outputs

    @classmethod
    def identity(cls, options: EncoderOptions) -> dict[str, Any]:
        """Return the digest of the backbone's files, and its precision."""
        return {"backbone": backbone_digest(str(options.backbone)), "int8": options.int8}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map one uint8 view to float32 features (D,) by name."""
        return self.encode_batch(view[None])[0]

    def encode_batch(self, views: Tensor) -> list[dict[str, Tensor]]:
        """Embed a batch of uint8 views."""
        features = self.network.embed(views)
        return [{name: features[name][row] for name in self.outputs} for row in range(len(views))]
