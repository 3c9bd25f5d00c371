"""A faster equivalent of torchvision's RAFT update block.

The ConvGRU applies three convolutions to (hidden state, context, motion features). The context is constant across
iterations and convolution is linear, so its term is computed once per pair. This saves a quarter of the GRU's compute
in the small model and a third in the large one. The z and r gates are fused into one convolution.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

Fixed = list[tuple[torch.Tensor, torch.Tensor]]


class _Unit(nn.Module):
    """torchvision's ``ConvGRU`` with the weights of the ``num_context`` context channels split off."""

    context_weight: torch.Tensor
    bias: torch.Tensor
    gate_weight: torch.Tensor
    candidate_weight: torch.Tensor

    def __init__(self, unit: Any, num_context: int) -> None:
        super().__init__()
        gates: list[Any] = [unit.convz, unit.convr, unit.convq]
        num_hidden = gates[0].out_channels
        self.padding: tuple[int, int] = gates[0].padding
        context = slice(num_hidden, num_hidden + num_context)
        non_context = [torch.cat([gate.weight[:, :num_hidden], gate.weight[:, context.stop :]], 1) for gate in gates]
        kernels = {
            "context_weight": torch.cat([gate.weight[:, context] for gate in gates]),
            "gate_weight": torch.cat(non_context[:2]),
            "candidate_weight": non_context[2],
        }
        for name, kernel in kernels.items():
            packed = kernel.detach().clone(memory_format=torch.channels_last)
            self.register_buffer(name, packed, persistent=False)
        self.register_buffer("bias", torch.cat([gate.bias for gate in gates]).detach(), persistent=False)

    def fixed(self, context: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Compute the context terms of the (z, r) gates and of the candidate, including biases."""
        terms = F.conv2d(context, self.context_weight, self.bias, padding=self.padding)
        gates = self.gate_weight.shape[0]
        return terms[:, :gates], terms[:, gates:]

    def forward(
        self, hidden: torch.Tensor, motion: torch.Tensor, fixed: tuple[torch.Tensor, torch.Tensor]
    ) -> torch.Tensor:
        """Compute the next hidden state."""
        gates = F.conv2d(torch.cat([hidden, motion], 1), self.gate_weight, padding=self.padding) + fixed[0]
        z, r = torch.sigmoid(gates).chunk(2, 1)
        candidate = F.conv2d(torch.cat([r * hidden, motion], 1), self.candidate_weight, padding=self.padding) + fixed[1]
        # 2σ(2x) − 1 = tanh(x), and PyTorch's CPU sigmoid is 10× faster than its tanh.
        return torch.lerp(hidden, 2 * torch.sigmoid(2 * candidate) - 1, z)


class UpdateStep(nn.Module):
    """One RAFT update iteration.

    Args:
        block: torchvision ``UpdateBlock`` with its weights loaded.
        num_context: Number of context channels.
    """

    def __init__(self, block: Any, num_context: int) -> None:
        super().__init__()
        self.motion_encoder, self.flow_head = block.motion_encoder, block.flow_head
        # The small model has one GRU, and torchvision puts a plain function in place of the second.
        grus = (block.recurrent_block.convgru1, block.recurrent_block.convgru2)
        self.units = nn.ModuleList(_Unit(unit, num_context) for unit in grus if isinstance(unit, nn.Module))

    def fixed(self, context: torch.Tensor) -> Fixed:
        """Precompute the context terms for ``forward`` from (B, num_context, H/8, W/8) features."""
        units: Any = self.units
        return [unit.fixed(context) for unit in units]

    def forward(
        self, hidden: torch.Tensor, fixed: Fixed, correlation: torch.Tensor, flow: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the next hidden state and the flow update. All tensors are (B, C, H/8, W/8)."""
        motion = self.motion_encoder(flow, correlation)
        for unit, context_terms in zip(self.units, fixed, strict=True):
            hidden = unit(hidden, motion, context_terms)
        return hidden, self.flow_head(hidden)
