"""Clip features from global average pooling of a model's layers."""

from collections.abc import Sequence

import torch
from torch import nn

from pipeline_lib.data.loading.batches import input_clip
from pipeline_lib.models.base import pooled
from pipeline_lib.tasks.outputs import Forward
from pipeline_lib.utils.errors import UserError


def pooled_features(network: nn.Module, seen: str, endpoints: Sequence[str] = ()) -> Forward:
    """Return a function that maps a batch to its pooled features, a float64 CPU tensor of shape (B, C).

    Args:
        network: Model in eval mode.
        seen: Input modality of the model.
        endpoints: Layers whose features are concatenated. Defaults to the last layer before the logits.

    Raises:
        UserError: If a layer does not exist. The returned function raises it if a feature is not finite.
    """
    last: str = network.endpoints[-2]  # type: ignore[index, assignment]
    names: list[str] = network.check_names(list(dict.fromkeys(endpoints or [last])))  # type: ignore[operator]

    def features(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        outputs: dict[str, torch.Tensor] = network.forward_features(input_clip(batch, seen), names)  # type: ignore[operator]
        rows = torch.cat([pooled(outputs[name].float()) for name in names], dim=1).cpu().double()
        if not rows.isfinite().all():
            raise UserError(
                "the network's features are not finite numbers: its activations overflow. Train it with a lower "
                "recipe.schedule.lr, or evaluate other weights."
            )
        return rows

    return features
