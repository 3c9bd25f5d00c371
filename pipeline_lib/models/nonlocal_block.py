"""Non-local block that the D3D supplement (section 4) adds to S3D-G."""

import torch.nn.functional as F
from torch import Tensor, nn


class NonLocal(nn.Module):
    """Embedded Gaussian non-local block over space and time: x + W · softmax(θ(x)ᵀ φ(x)) g(x).

    Follows Wang et al., "Non-local Neural Networks", section 3.3, with the D3D supplement's two changes: no BatchNorm
    and no subsampling of φ and g. The inner width is half the input width. The output projection is zero-initialized so
    that the block starts as the identity (Wang et al., section 4.1, zero the BatchNorm scale instead). As in the
    original, attention scores are not scaled by 1/√channels.
    """

    def __init__(self, channels: int) -> None:
        super().__init__()
        inner = max(channels // 2, 1)
        self.theta = nn.Conv3d(channels, inner, 1)
        self.phi = nn.Conv3d(channels, inner, 1)
        self.g = nn.Conv3d(channels, inner, 1)
        self.output = nn.Conv3d(inner, channels, 1)
        for layer in (self.theta, self.phi, self.g):
            nn.init.normal_(layer.weight, std=0.01)
            nn.init.zeros_(layer.bias)  # type: ignore[arg-type]
        nn.init.zeros_(self.output.weight)
        nn.init.zeros_(self.output.bias)  # type: ignore[arg-type]

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        """Apply self-attention to features (B, C, T, H, W), preserving the shape."""
        query = self.theta(x_BCTHW).flatten(2).transpose(1, 2)
        key = self.phi(x_BCTHW).flatten(2).transpose(1, 2)
        value = self.g(x_BCTHW).flatten(2).transpose(1, 2)
        attended = F.scaled_dot_product_attention(query, key, value, scale=1.0)
        context = attended.transpose(1, 2).reshape(x_BCTHW.shape[0], -1, *x_BCTHW.shape[2:])
        output: Tensor = x_BCTHW + self.output(context)
        return output
