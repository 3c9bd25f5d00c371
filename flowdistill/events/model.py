"""Define the saved event model. Its weights file has these tensors in addition to those of a ``FusedModel``.

- ``hmm.…``: the arguments of ``hmm.decode``.
- ``thresholds.weight``, ``thresholds.bias`` and ``thresholds.blend_weights``, if the model thresholds changed pixels.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from flowdistill.encoders.fitted_model import FusedHeads, FusedModel, with_prefix
from flowdistill.events.config import CHANGED_PIXELS
from flowdistill.events.windows import PAIRS_PER_STEP
from flowdistill.runs.spec import FusedConfig


class EventHeads(FusedHeads):
    """Scores the features of one window."""

    threshold_weight: Tensor
    threshold_bias: Tensor
    outputs = ("scores", "familiarity", "threshold_logits")

    def __init__(self, config: FusedConfig, tensors: Mapping[str, Tensor]) -> None:
        super().__init__(config, tensors)
        self.register_buffer("threshold_weight", tensors.get("thresholds.weight"))
        self.register_buffer("threshold_bias", tensors.get("thresholds.bias"))

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Map float32 features (D,) to the votes (O, G, S), the familiarity, and the logits for ``hmm.refine``."""
        scores, margin = self._score(inputs)
        features = dict(zip(self.inputs, inputs, strict=True))
        if CHANGED_PIXELS not in features:
            return scores, margin, torch.zeros(PAIRS_PER_STEP, len(self.config.classes) - 1)
        counts = features[CHANGED_PIXELS].view(PAIRS_PER_STEP, -1)
        return scores, margin, counts @ self.threshold_weight + self.threshold_bias


class EventModel(FusedModel):
    """A model from ``fit`` that was trained on recordings.

    Attributes:
        hmm: The keyword arguments of ``hmm.decode``.
        threshold_weights: The weight of each class's changed-pixel threshold in ``hmm.refine``.
    """

    heads_type = EventHeads

    def __init__(
        self, config: FusedConfig, tensors: Mapping[str, Tensor], device: torch.device, backbone: str | None = None
    ) -> None:
        super().__init__(config, tensors, device, backbone)
        self.hmm = {name: values.numpy() for name, values in with_prefix(tensors, "hmm.").items()}
        self.threshold_weights = tensors.get("thresholds.blend_weights", torch.zeros(len(config.classes) - 1)).numpy()
