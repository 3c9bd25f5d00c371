"""The encoder ``appearance``: the pooled features of a pretrained image or video backbone."""

from typing import Any

from torch import Tensor

from pipeline_lib.config.fit import EncoderOptions, HeadOptions
from pipeline_lib.data.video.views import View
from pipeline_lib.encoders.base import FrozenEncoder
from pipeline_lib.models.pretrained import hub
from pipeline_lib.utils.errors import UserError

STEPS_PER_VIEW = 3
"""This many windows of a recording share one view, because a backbone costs far more than the other encoders."""


class AppearanceEncoder(FrozenEncoder):
    """Applies ``FrozenBackbone``."""

    def __init__(self, options: EncoderOptions) -> None:
        # transformers takes seconds to import, and `identity` does not need it.
        from pipeline_lib.models.backbone import FrozenBackbone

        super().__init__(options)
        self.network = FrozenBackbone(str(options.backbone), options.int8)
        self.is_cpu_only = options.int8
        outputs = dict.fromkeys(self.network.outputs, HeadOptions())
        outputs["global"] = HeadOptions(logistic=True, familiarity=True)

        whole = View("frames", num_frames=self.network.num_frames, side=self.network.side)
        if options.window:
            if not self.network.backbone.embeds_frames:
                raise UserError(f"{options.backbone} takes only clips. For recordings, use X-CLIP or an image model.")
            self.views = [whole._replace(num_frames=2, stride=STEPS_PER_VIEW)]
            # Two neighboring frames show no trend.
            outputs.pop("trend", None)
            # A view spans several steps, so it can blur the boundaries of events.
            outputs = {name: head.model_copy(update={"auxiliary": True}) for name, head in outputs.items()}
        elif self.network.backbone.family == "vjepa2":
            # A second view would double the time of the whole fit.
            self.views = [whole._replace(zoom=True)]
        else:
            self.views = [whole, whole._replace(zoom=True)]
        self.outputs = outputs

    @classmethod
    def identity(cls, options: EncoderOptions) -> dict[str, Any]:
        """Return the digest of the backbone's files, and its precision."""
        return {"backbone": hub.weights_digest(hub.fetch(str(options.backbone))), "int8": options.int8}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map uint8 frames (T, side, side, 3) to float32 features (D,) by name."""
        return self.encode_batch(view[None])[0]

    def encode_batch(self, views: Tensor) -> list[dict[str, Tensor]]:
        """Embed uint8 clips (B, T, side, side, 3) in one pass."""
        features = self.network.embed(views)
        return [{name: features[name][row] for name in self.outputs} for row in range(len(views))]
