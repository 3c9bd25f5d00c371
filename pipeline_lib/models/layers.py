"""Convolution, normalization and pooling of all networks, with TensorFlow's 'SAME' padding if wanted."""

from collections.abc import Iterable
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from pipeline_lib.models.options import GatePooling, Padding

Triple = tuple[int, int, int]


def same_padding(size: int, kernel: int, stride: int) -> tuple[int, int]:
    """Zeros before and after an axis under TensorFlow's 'SAME'.

    The output has ceil(size / stride) positions; an odd number of zeros puts the extra one at the end, so that a
    window of an even-sized input starts elsewhere than with PyTorch's symmetric padding (TensorFlow,
    ``tensorflow/core/framework/common_shape_fns.cc``, GetWindowedOutputSizeVerbose).

    Args:
        size: length of the axis.
        kernel: length of the window.
        stride: step of the window.

    Returns:
        (before, after), both ≥ 0.
    """
    total = max((-(-size // stride) - 1) * stride + kernel - size, 0)
    return total // 2, total - total // 2


class _TimeConvolution(torch.autograd.Function):
    """A convolution over time alone, whose weight's gradient is a sum of matrix products.

    oneDNN takes up to four times as long for that gradient, which is half of the layer's training time
    (benchmarks/training_step.py).
    """

    @staticmethod
    def forward(ctx: Any, x_BCTP: Tensor, weight: Tensor, bias: Tensor | None, stride: int) -> Tensor:
        """Convolve (B, C, T, P), P positions, with a kernel (C', C, k, 1) of odd length, half of it beyond each end."""
        ctx.save_for_backward(x_BCTP, weight)
        ctx.stride = stride
        return F.conv2d(x_BCTP, weight, bias, (stride, 1), (weight.shape[2] // 2, 0))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Gradients of the input, the weight and the bias."""
        x_BCTP, weight = ctx.saved_tensors
        of_x = of_weight = of_bias = None
        if ctx.needs_input_grad[0]:
            padding = (weight.shape[2] // 2, 0)
            of_x = torch.ops.aten.convolution_backward(
                gradient, x_BCTP, weight, None, (ctx.stride, 1), padding, (1, 1), False, (0, 0), 1, (True, False, False)
            )[0]
        if ctx.needs_input_grad[1]:
            of_weight = _gradient_of_taps(gradient.permute(0, 2, 3, 1), x_BCTP.permute(0, 2, 3, 1), weight, ctx.stride)
        if ctx.needs_input_grad[2]:
            of_bias = gradient.sum((0, 2, 3))
        return of_x, of_weight, of_bias, None


def _gradient_of_taps(gradient_BTPC: Tensor, x_BTPC: Tensor, weight: Tensor, stride: int) -> Tensor:
    """The gradient of ``_TimeConvolution``'s weight: each of its k taps multiplies other frames of the input."""
    kernel, num_frames = weight.shape[2], x_BTPC.shape[1]
    taps = []
    for offset in range(-(kernel // 2), kernel // 2 + 1):
        # Output t reads frame t · stride + offset, if there is one.
        first = max(0, -(offset // stride))
        last = min(gradient_BTPC.shape[1], (num_frames - 1 - offset) // stride + 1)
        if first >= last:
            taps.append(torch.zeros_like(weight[:, :, 0, 0]))
            continue
        frames = x_BTPC[:, first * stride + offset : (last - 1) * stride + offset + 1 : stride]
        taps.append(torch.bmm(gradient_BTPC[:, first:last].flatten(1, 2).mT, frames.flatten(1, 2)).sum(0))
    return torch.stack(taps, 2).unsqueeze(3)


class PaddedConv3d(nn.Conv3d):
    """A 3D convolution whose padding is symmetric (kernel // 2) or TensorFlow's 'SAME'.

    On the CPU, a convolution over time alone (k×1×1, 1×1×1) runs as a 2D one over (T, H·W), and one over space alone
    (1×k×k) as a 2D one over the frames. The sums are the same, and oneDNN's 2D kernels are up to three times as fast as
    its 3D ones (benchmarks/training_step.py). In training a 1×1×1 convolution is a matrix product, because on small
    maps oneDNN takes longer to prepare it than to compute it.
    """

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        kernel: Triple,
        stride: Triple = (1, 1, 1),
        *,
        bias: bool = False,
        padding: Padding = "symmetric",
        spatial_dilation: int = 1,
    ) -> None:
        half = (kernel[0] // 2, spatial_dilation * (kernel[1] // 2), spatial_dilation * (kernel[2] // 2))
        dilation = (1, spatial_dilation, spatial_dilation)
        super().__init__(in_channels, out_channels, kernel, stride, half, dilation, bias=bias)
        # With stride 1 and an odd kernel both conventions agree, and the convolution itself pads without a copy.
        self._explicit = padding == "same" and any(s != 1 or k % 2 == 0 for k, s in zip(kernel, stride, strict=True))
        # Strided ones too, though that is not faster: in the backward pass of a 7×1×1 convolution of stride 2 over five
        # frames in channels_last_3d oneDNN 3.x writes past its buffers.
        self._over_time = kernel[1:] == (1, 1) and stride[1:] == (1, 1) and kernel[0] % 2 == 1 and not self._explicit
        self._over_space = kernel[0] == 1 and stride[0] == 1 and not self._explicit
        self._pointwise = kernel == stride == (1, 1, 1)

    def forward(self, input: Tensor) -> Tensor:
        """Convolve (B, C, T, H, W)."""
        # oneDNN has no float64 kernels.
        if input.device.type == "cpu" and input.dtype == torch.float32:
            # In another memory format the matrix product and the convolution of frames would copy the input.
            channels_last = input.is_contiguous(memory_format=torch.channels_last_3d)
            if self._pointwise and channels_last and torch.is_grad_enabled():
                return F.linear(input.movedim(1, 4), self.weight.flatten(1), self.bias).movedim(4, 1)
            if self._over_time:
                return self._convolve_time(input)
            if self._over_space and channels_last:
                return self._convolve_frames(input)
            # On some processors with AVX-512 oneDNN 3.x gets the weight's gradient wrong, or crashes, if it pads five
            # to seven frames itself for a kernel of 7 with stride 2.
            strided = self.stride[0] > 1 and not self._explicit
            if strided and torch.is_grad_enabled() and input.shape[2] <= self.kernel_size[0]:
                frames, rows, columns = cast(Triple, self.padding)
                padded = F.pad(input, (0, 0, 0, 0, frames, frames))
                return F.conv3d(padded, self.weight, self.bias, self.stride, (0, rows, columns), self.dilation)
        if not self._explicit:
            return super().forward(input)
        pads = [same_padding(n, k, s) for n, k, s in zip(input.shape[2:], self.kernel_size, self.stride, strict=True)]
        if all(before == after for before, after in pads):
            symmetric = (pads[0][0], pads[1][0], pads[2][0])
            return F.conv3d(input, self.weight, self.bias, self.stride, symmetric)
        flat = [n for pair in reversed(pads) for n in pair]
        return F.conv3d(F.pad(input, flat), self.weight, self.bias, self.stride)

    def _convolve_time(self, x_BCTHW: Tensor) -> Tensor:
        b, c, t, h, w = x_BCTHW.shape
        x, weight, stride = x_BCTHW.reshape(b, c, t, h * w), self.weight.squeeze(4), self.stride[0]
        # An exporter, which needs no gradient, shall see a plain convolution; for 1×1×1 both ways take equally long.
        if self.kernel_size[0] > 1 and torch.is_grad_enabled():
            y = cast(Tensor, _TimeConvolution.apply(x, weight, self.bias, stride))  # type: ignore[no-untyped-call]
        else:
            y = F.conv2d(x, weight, self.bias, (stride, 1), (self.kernel_size[0] // 2, 0))
        return y.reshape(b, self.out_channels, -1, h, w)

    def _convolve_frames(self, x_BCTHW: Tensor) -> Tensor:
        b, c, t, h, w = x_BCTHW.shape
        frames = x_BCTHW.transpose(1, 2).reshape(b * t, c, h, w)
        half = (self.dilation[1] * (self.kernel_size[1] // 2), self.dilation[2] * (self.kernel_size[2] // 2))
        y = F.conv2d(frames, self.weight.squeeze(2), self.bias, self.stride[1:], half, self.dilation[1:])
        return y.reshape(b, t, self.out_channels, *y.shape[2:]).transpose(1, 2)


class PaddedMaxPool3d(nn.Module):
    """Max pooling over (T, H, W) with symmetric padding or TensorFlow's 'SAME', without a padded copy.

    'SAME' pads only ``before``; at the end windows run over the edge (``ceil_mode``), which gives the same, because
    padding is never the maximum. Symmetric padding follows torchvision's ``s3d``: kernel // 2 for odd kernels, none for
    even ones. An axis that is shorter than its unpadded kernel is pooled as a whole.
    """

    def __init__(self, kernel: Triple, stride: Triple, padding: Padding = "symmetric") -> None:
        super().__init__()
        self.kernel, self.stride, self.padding = kernel, stride, padding

    def extra_repr(self) -> str:
        """The parameters, for ``print(network)``."""
        return f"kernel={self.kernel}, stride={self.stride}, padding={self.padding}"

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        """Pool (B, C, T, H, W)."""
        sizes = x_BCTHW.shape[2:]
        if self.padding == "same":
            axes = list(zip(sizes, self.kernel, self.stride, strict=True))
            pads = [same_padding(*axis) for axis in axes]
            before = [pad[0] for pad in pads]
            windows = [-(-(n + 2 * b - k) // s) + 1 for (n, k, s), b in zip(axes, before, strict=True)]
            if windows == [-(-n // s) for n, _, s in axes]:
                return F.max_pool3d(x_BCTHW, self.kernel, self.stride, before, ceil_mode=True)
            # An even kernel at stride 1 has no window that runs over the end.
            padded = F.pad(x_BCTHW, [n for pair in reversed(pads) for n in pair], value=-torch.inf)
            return F.max_pool3d(padded, self.kernel, self.stride)
        kernel = [min(k, n) if k % 2 == 0 else k for k, n in zip(self.kernel, sizes, strict=True)]
        half = [k // 2 if k % 2 else 0 for k in self.kernel]
        return F.max_pool3d(x_BCTHW, kernel, self.stride, half)


class ConvNorm(nn.Module):
    """Convolution, optional batch normalization, optional ReLU.

    Args:
        in_channels: channels of the input.
        out_channels: channels of the output.
        kernel: (T, H, W).
        stride: (T, H, W).
        norm: the batch normalization, or None for a convolution with a bias.
        activation: whether a ReLU follows.
        padding: see ``PaddedConv3d``.
        spatial_dilation: pixels between the taps of the kernel along H and W; only with symmetric padding.
    """

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        kernel: Triple,
        stride: Triple = (1, 1, 1),
        *,
        norm: nn.BatchNorm3d | None,
        activation: bool = True,
        padding: Padding = "symmetric",
        spatial_dilation: int = 1,
    ) -> None:
        super().__init__()
        self.conv = PaddedConv3d(
            in_channels,
            out_channels,
            kernel,
            stride,
            bias=norm is None,
            padding=padding,
            spatial_dilation=spatial_dilation,
        )
        self.norm = norm
        self.activation = activation

    def forward(self, x: Tensor) -> Tensor:
        """Transform (B, C, T, H, W)."""
        x = self.conv(x)
        if self.norm is not None:
            x = self.norm(x)
        # A convolution's output may be a view; the gradient of a change in place of a view is copied three times.
        return F.relu(x, inplace=self.norm is not None) if self.activation else x


def batch_norm(channels: int, *, eps: float, momentum: float, scale: bool = True) -> nn.BatchNorm3d:
    """A batch normalization; without ``scale`` its weight is the constant 1 (TF-slim's default).

    The constant is a buffer that is not saved, because the fused kernels need a weight.
    """
    norm = nn.BatchNorm3d(channels, eps=eps, momentum=momentum)
    if not scale:
        ones = norm.weight.detach().clone()
        del norm.weight
        norm.register_buffer("weight", ones, persistent=False)
    return norm


POOLED_AXES: dict[GatePooling, tuple[int, ...]] = {"space_time": (2, 3, 4), "space": (3, 4), "time": (2,)}
"""Axes of (B, C, T, H, W) that a gate averages over."""


class SelfGate(nn.Module):
    """Feature gating of S3D-G (section 4.6): x · σ(W · pool(x) + b), per channel.

    Args:
        channels: of the input and of the output.
        bias: whether b is there, as in the paper's equation; the released code has none (slim ``s3dg.py``,
            self_gating).
        pooling: what pool averages over; the paper found space and time together better than either alone.
    """

    def __init__(self, channels: int, *, bias: bool, pooling: GatePooling = "space_time") -> None:
        super().__init__()
        self.axes = POOLED_AXES[pooling]
        self.conv = PaddedConv3d(channels, channels, (1, 1, 1), bias=bias)

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        """Gate (B, C, T, H, W)."""
        # The gradient of ``mean`` is written out at the size of x, in another memory format; that of a sum is a view.
        total = x_BCTHW.sum(self.axes, keepdim=True)
        weights: Tensor = self.conv(total / (x_BCTHW.numel() // total.numel())).sigmoid()
        return x_BCTHW * weights


def he_initialize(modules: Iterable[nn.Module]) -> None:
    """Draw the weights of all 3D convolutions as He et al. do for networks with ReLUs (ICCV 2015), by their outputs."""
    for module in modules:
        for convolution in module.modules():
            if isinstance(convolution, nn.Conv3d):
                nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")


@torch.no_grad()
def start_as_differences(weight: Tensor, tap: int, gain: float) -> None:
    """Make random filters into filters of the difference of two neighboring frames, in place.

    Args:
        weight: (C', C, T, H, W).
        tap: the earlier of the two frames, 0 … T − 2.
        gain: factor on the filters. A normalization follows, so their size changes only how fast they learn. It should
            bring them near σ = 1, because with small ones a few steps of AdamW let the still background through, which
            is far stronger than what moves.
    """
    filters = gain * weight[:, :, 0]
    weight.zero_()
    weight[:, :, tap], weight[:, :, tap + 1] = filters, -filters
