"""Features of a clip: activations of a network's endpoints, averaged over time and space."""

from collections.abc import Sequence

import torch
from torch import nn

from pipeline_lib.clips.batches import seen_clip
from pipeline_lib.errors import UserError
from pipeline_lib.models.network import pooled
from pipeline_lib.tasks.outputs import Forward


def pooled_features(network: nn.Module, seen: str, endpoints: Sequence[str] = ()) -> Forward:
    """What gives the features of each clip of a batch, one endpoint's after the other: (C,) float64, on the CPU.

    Args:
        network: in evaluation mode.
        seen: the modality that it sees.
        endpoints: which; without any, the last one before the logits.

    Raises:
        UserError: the network has no such endpoint; from the function, too: a feature is not finite, so that no video
            could be nearer than another.
    """
    last: str = network.endpoints[-2]  # type: ignore[index, assignment]
    names: list[str] = network.check_names(list(dict.fromkeys(endpoints or [last])))  # type: ignore[operator]

    def features(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        found: dict[str, torch.Tensor] = network.forward_features(seen_clip(batch, seen), names)  # type: ignore[operator]
        rows = torch.cat([pooled(found[name].float()) for name in names], dim=1).cpu().double()
        if not rows.isfinite().all():
            raise UserError(
                "the network's features are not finite numbers: its activations overflow. Train it with a lower "
                "recipe.schedule.lr, or evaluate other weights."
            )
        return rows

    return features
