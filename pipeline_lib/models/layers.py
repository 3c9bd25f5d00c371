"""Convolution, normalization and pooling layers, with optional TensorFlow 'SAME' padding."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from pipeline_lib.config.model_options import GatePooling, Padding

Triple = tuple[int, int, int]
Norm = Callable[[int], nn.BatchNorm3d]

RESNET_BLOCKS = {18: (2, 2, 2, 2), 34: (3, 4, 6, 3), 50: (3, 4, 6, 3)}
"""The number of residual blocks in each stage, by depth (He et al. 2016, Table 1)."""


def same_padding(size: int, kernel: int, stride: int) -> tuple[int, int]:
    """Return the (before, after) padding of one axis under TensorFlow's 'SAME' rule.

    The output length is ceil(size / stride). If the total padding is odd, the extra element goes at the end, so windows
    can be shifted relative to PyTorch's symmetric padding. See GetWindowedOutputSizeVerbose in
    ``tensorflow/core/framework/common_shape_fns.cc``.

    Args:
        size: Input length along the axis.
        kernel: Kernel size along the axis, without dilation.
        stride: Stride along the axis.
    """
    total = max((-(-size // stride) - 1) * stride + kernel - size, 0)
    return total // 2, total - total // 2


class _TemporalConv(torch.autograd.Function):
    """Temporal convolution that computes its weight gradient with matmuls.

    oneDNN is up to 4× slower for this gradient, which is half of the layer's training time
    (benchmarks/training_step.py).
    """

    @staticmethod
    def forward(ctx: Any, x_BCTP: Tensor, weight: Tensor, bias: Tensor | None, stride: int) -> Tensor:
        """Convolve (B, C, T, P), where P = H·W, with a kernel (C', C, k, 1) of odd k and padding k // 2."""
        ctx.save_for_backward(x_BCTP, weight)
        ctx.stride = stride
        return F.conv2d(x_BCTP, weight, bias, (stride, 1), (weight.shape[2] // 2, 0))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        x_BCTP, weight = ctx.saved_tensors
        grad_input = grad_weight = grad_bias = None
        if ctx.needs_input_grad[0]:
            padding = (weight.shape[2] // 2, 0)
            grad_input = torch.ops.aten.convolution_backward(
                gradient, x_BCTP, weight, None, (ctx.stride, 1), padding, (1, 1), False, (0, 0), 1, (True, False, False)
            )[0]
        if ctx.needs_input_grad[1]:
            grad_weight = _temporal_weight_grad(
                gradient.permute(0, 2, 3, 1), x_BCTP.permute(0, 2, 3, 1), weight, ctx.stride
            )
        if ctx.needs_input_grad[2]:
            grad_bias = gradient.sum((0, 2, 3))
        return grad_input, grad_weight, grad_bias, None


def _temporal_weight_grad(gradient_BTPC: Tensor, x_BTPC: Tensor, weight: Tensor, stride: int) -> Tensor:
    """Compute the weight gradient of ``_TemporalConv``, one temporal tap at a time."""
    kernel = weight.shape[2]
    num_frames = x_BTPC.shape[1]
    taps = []
    for offset in range(-(kernel // 2), kernel // 2 + 1):
        # Output t reads input frame t · stride + offset. Skip outputs that read padding.
        first = max(0, -(offset // stride))
        last = min(gradient_BTPC.shape[1], (num_frames - 1 - offset) // stride + 1)
        if first >= last:
            taps.append(torch.zeros_like(weight[:, :, 0, 0]))
            continue
        frames = x_BTPC[:, first * stride + offset : (last - 1) * stride + offset + 1 : stride]
        taps.append(torch.bmm(gradient_BTPC[:, first:last].flatten(1, 2).mT, frames.flatten(1, 2)).sum(0))
    return torch.stack(taps, 2).unsqueeze(3)


class PaddedConv3d(nn.Conv3d):
    """Conv3d with symmetric (kernel // 2) or TensorFlow 'SAME' padding.

    On CPU, temporal convolutions (k×1×1, 1×1×1) run as 2D convolutions over (T, H·W), and spatial ones (1×k×k) as
    per-frame 2D convolutions, because oneDNN's 2D kernels are up to 3× faster than its 3D ones
    (benchmarks/training_step.py). During training a 1×1×1 convolution runs as a matmul, because oneDNN's setup cost
    dominates on small feature maps. A strided one must: with few input channels, oneDNN's AVX2 kernel for its weight
    gradient corrupts the heap or returns wrong values.
    """

    padding: Triple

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
        half_kernel = (kernel[0] // 2, spatial_dilation * (kernel[1] // 2), spatial_dilation * (kernel[2] // 2))
        dilation = (1, spatial_dilation, spatial_dilation)
        super().__init__(in_channels, out_channels, kernel, stride, half_kernel, dilation, bias=bias)
        # With stride 1 and an odd kernel, 'SAME' equals symmetric padding and needs no padded copy.
        self._explicit = padding == "same" and any(s != 1 or k % 2 == 0 for k, s in zip(kernel, stride, strict=True))
        # Strided convolutions are included although they gain no speed: oneDNN 3.x overruns its buffers in the backward
        # pass of a stride-2 7×1×1 convolution over five frames in channels_last_3d.
        self._over_time = kernel[1:] == (1, 1) and stride[1:] == (1, 1) and kernel[0] % 2 == 1 and not self._explicit
        self._over_space = kernel[0] == 1 and stride[0] == 1 and not self._explicit
        self._pointwise = kernel == (1, 1, 1)

    def forward(self, input: Tensor) -> Tensor:
        # oneDNN has no float64 kernels.
        if input.device.type == "cpu" and input.dtype == torch.float32:
            # In other memory formats the matmul and per-frame paths would copy the input.
            channels_last = input.is_contiguous(memory_format=torch.channels_last_3d)
            if self._pointwise and torch.is_grad_enabled() and (channels_last or max(self.stride) > 1):
                return self._subsample_and_multiply(input)
            if self._over_time:
                return self._convolve_time(input)
            if self._over_space and channels_last:
                return self._convolve_frames(input)

            # Pad explicitly: on some AVX-512 CPUs, oneDNN 3.x crashes or returns a wrong weight gradient when it pads
            # five to seven frames for a kernel of 7 with stride 2.
            strided = self.stride[0] > 1 and not self._explicit
            if strided and torch.is_grad_enabled() and input.shape[2] <= self.kernel_size[0]:
                pad_t, pad_h, pad_w = self.padding
                padded = F.pad(input, (0, 0, 0, 0, pad_t, pad_t))
                return F.conv3d(padded, self.weight, self.bias, self.stride, (0, pad_h, pad_w), self.dilation)

        if not self._explicit:
            return super().forward(input)

        pads = list(map(same_padding, input.shape[2:], self.kernel_size, self.stride))
        if all(before == after for before, after in pads):
            symmetric = [before for before, _ in pads]
            return F.conv3d(input, self.weight, self.bias, self.stride, symmetric)
        flat_pads = [n for pair in reversed(pads) for n in pair]
        return F.conv3d(F.pad(input, flat_pads), self.weight, self.bias, self.stride)

    def _subsample_and_multiply(self, x_BCTHW: Tensor) -> Tensor:
        x_BTHWC = x_BCTHW.movedim(1, 4)
        if max(self.stride) > 1:
            stride_t, stride_h, stride_w = self.stride
            x_BTHWC = x_BTHWC[:, ::stride_t, ::stride_h, ::stride_w].contiguous()
        return F.linear(x_BTHWC, self.weight.flatten(1), self.bias).movedim(4, 1)

    def _convolve_time(self, x_BCTHW: Tensor) -> Tensor:
        b, c, t, h, w = x_BCTHW.shape
        x = x_BCTHW.reshape(b, c, t, h * w)
        weight = self.weight.squeeze(4)
        stride = self.stride[0]
        # Export runs without gradients and needs a plain convolution. For 1×1×1 both paths are equally fast.
        if self.kernel_size[0] > 1 and torch.is_grad_enabled():
            y = cast(Tensor, _TemporalConv.apply(x, weight, self.bias, stride))  # type: ignore[no-untyped-call]
        else:
            y = F.conv2d(x, weight, self.bias, (stride, 1), (self.padding[0], 0))
        return y.reshape(b, self.out_channels, -1, h, w)

    def _convolve_frames(self, x_BCTHW: Tensor) -> Tensor:
        b, c, t, h, w = x_BCTHW.shape
        frames = x_BCTHW.transpose(1, 2).reshape(b * t, c, h, w)
        y = F.conv2d(frames, self.weight.squeeze(2), self.bias, self.stride[1:], self.padding[1:], self.dilation[1:])
        return y.reshape(b, t, self.out_channels, *y.shape[2:]).transpose(1, 2)


class PaddedMaxPool3d(nn.Module):
    """MaxPool3d with symmetric or TensorFlow 'SAME' padding that avoids a padded copy where possible.

    'SAME' uses the leading padding plus ``ceil_mode``, which is equivalent because padding never wins the max.
    Symmetric padding follows torchvision's ``s3d``: kernel // 2 for odd kernels and none for even ones. An unpadded
    kernel is clamped to the input size.
    """

    def __init__(self, kernel: Triple, stride: Triple, padding: Padding = "symmetric") -> None:
        super().__init__()
        self.kernel = kernel
        self.stride = stride
        self.padding = padding

    def extra_repr(self) -> str:
        return f"kernel={self.kernel}, stride={self.stride}, padding={self.padding}"

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        sizes = x_BCTHW.shape[2:]
        if self.padding == "same":
            kernel = list(self.kernel)
            pads = list(map(same_padding, sizes, self.kernel, self.stride))
        else:
            kernel = [min(k, n) if k % 2 == 0 else k for k, n in zip(self.kernel, sizes, strict=True)]
            pads = [(k // 2, k // 2) if k % 2 else (0, 0) for k in self.kernel]

        if is_cpu_inference(x_BCTHW):
            return _separable_max_pool(x_BCTHW, kernel, self.stride, pads)

        leading = [before for before, _ in pads]
        if self.padding != "same":
            return F.max_pool3d(x_BCTHW, kernel, self.stride, leading)
        if all(k % 2 == 1 or s > 1 for k, s in zip(self.kernel, self.stride, strict=True)):
            return F.max_pool3d(x_BCTHW, self.kernel, self.stride, leading, ceil_mode=True)
        # ceil_mode adds no trailing window for an even kernel at stride 1, so pad explicitly.
        padded = F.pad(x_BCTHW, [n for pair in reversed(pads) for n in pair], value=-torch.inf)
        return F.max_pool3d(padded, self.kernel, self.stride)


def is_cpu_inference(x: Tensor) -> bool:
    """Return whether a tensor is computed on the CPU, without gradients, and not for an export or the compiler."""
    is_traced = torch.jit.is_tracing() or torch.compiler.is_compiling()  # type: ignore[attr-defined,no-untyped-call]
    return x.is_cpu and not torch.is_grad_enabled() and not is_traced


def _separable_max_pool(
    x_BCTHW: Tensor, kernel: Sequence[int], stride: Sequence[int], pads: Sequence[tuple[int, int]]
) -> Tensor:
    """Compute a max pooling one axis at a time, with the same values and memory format as ``max_pool3d``.

    ``max_pool3d`` always computes the indices for a backward pass, and visits each window in full. On a CPU, that is a
    third of the inference time of I3D and S3D-G (benchmarks/inference.py).

    Args:
        x_BCTHW: The input.
        kernel: The window's size along T, H and W.
        stride: The stride along each of them.
        pads: The padding before and after each of them.
    """
    x = x_BCTHW
    for dim, window, step, (before, after) in zip((2, 3, 4), kernel, stride, pads, strict=True):
        if window > 1 or step > 1:
            x = _max_along(x, dim, window, step, before, after)

    # The strides select the kernel of the next convolution, and with it the rounding. That includes the strides of axes
    # of length 1, which `contiguous` leaves as they are.
    memory_format = _output_format(x_BCTHW)
    strides = torch.empty(x.shape, device="meta", memory_format=memory_format).stride()
    return x.contiguous(memory_format=memory_format).as_strided(x.shape, strides)


def _max_along(x: Tensor, dim: int, window: int, step: int, before: int, after: int) -> Tensor:
    """Return the maxima of sliding windows along one axis, which has ``before`` and ``after`` elements of padding."""
    length = (before + x.shape[dim] + after - window) // step + 1
    inputs = x.movedim(dim, 0)
    # The padding is shorter than a window, so window i always contains input i · step.
    maxima = inputs[::step][:length]
    outputs = torch.empty_like(maxima)

    # The first pass also fills `outputs`, so even a window of one element needs an offset.
    for offset in [offset for offset in range(-before, window - before) if offset] or [0]:
        # Windows `first` to `last` also contain input i · step + offset. For the others, that is padding.
        first = min(length, max(0, -(offset // step)))
        values = inputs[first * step + offset :: step][: length - first]
        last = first + len(values)
        torch.maximum(maxima[first:last], values, out=outputs[first:last])
        if maxima is not outputs:
            outputs[:first] = maxima[:first]
            outputs[last:] = maxima[last:]
            maxima = outputs
    return outputs.movedim(0, dim)


def _output_format(x_BCTHW: Tensor) -> torch.memory_format:
    """Return the memory format that PyTorch's operators choose for their output, given the strides of their input."""
    extent = 0
    for dim in (1, 4, 3, 2, 0):
        if x_BCTHW.stride(dim) < extent:
            return torch.contiguous_format
        extent = x_BCTHW.stride(dim) * x_BCTHW.shape[dim]
    return torch.channels_last_3d


class ConvNorm(nn.Module):
    """Convolution followed by optional BatchNorm and ReLU.

    ``kernel`` and ``stride`` are (T, H, W). The convolution has a bias only if ``norm`` is None. ``spatial_dilation``
    applies to H and W and requires symmetric padding.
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
        x = self.conv(x)
        if self.norm is not None:
            x = self.norm(x)
        # The convolution may return a view, and an in-place op on a view costs three gradient copies.
        return F.relu(x, inplace=self.norm is not None) if self.activation else x


def batch_norm(channels: int, *, eps: float, momentum: float, scale: bool = True) -> nn.BatchNorm3d:
    """Create a BatchNorm3d, optionally without a learned scale.

    Args:
        channels: Number of features.
        eps: Added to the variance.
        momentum: Weight of each new batch in the running statistics, i.e. 1 − TensorFlow's decay.
        scale: If False (TF-slim's default), the weight is a non-persistent buffer of ones, which fused kernels
            need.
    """
    norm = nn.BatchNorm3d(channels, eps=eps, momentum=momentum)
    if not scale:
        del norm.weight
        norm.register_buffer("weight", torch.ones(channels), persistent=False)
    return norm


POOLED_AXES: dict[GatePooling, tuple[int, ...]] = {"space_time": (2, 3, 4), "space": (3, 4), "time": (2,)}
"""Dimensions of (B, C, T, H, W) that each gate pooling mode averages over."""


class SelfGate(nn.Module):
    """Feature gating (S3D-G, section 4.6): x · σ(W · pool(x) + b), per channel.

    Args:
        channels: Number of input and output channels.
        bias: Include b, as in the paper's equation. The released code omits it (``self_gating`` in TF-slim's
            ``s3dg.py``).
        pooling: Dimensions to average over. The paper found space and time together to work best.
    """

    def __init__(self, channels: int, *, bias: bool, pooling: GatePooling = "space_time") -> None:
        super().__init__()
        self.axes = POOLED_AXES[pooling]
        self.conv = PaddedConv3d(channels, channels, (1, 1, 1), bias=bias)

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        # The backward of ``mean`` materializes a full-size gradient in another memory format; ``sum`` uses a view.
        total = x_BCTHW.sum(self.axes, keepdim=True)
        weights: Tensor = self.conv(total / (x_BCTHW.numel() // total.numel())).sigmoid()
        return x_BCTHW * weights


def kaiming_init(modules: Iterable[nn.Module]) -> None:
    """Apply Kaiming normal init (fan-out, ReLU) to all 3D convolutions (He et al., ICCV 2015)."""
    for module in modules:
        for convolution in module.modules():
            if isinstance(convolution, nn.Conv3d):
                nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")


@torch.no_grad()
def init_frame_diff_(weight: Tensor, tap: int, gain: float) -> None:
    """Turn random filters into temporal difference filters over two adjacent frames, in place.

    Args:
        weight: Kernel of shape (C', C, T, H, W).
        tap: Index of the earlier frame, in [0, T − 2].
        gain: Scale factor. BatchNorm follows, so it only affects the effective learning rate. Aim for a std near 1:
            with small weights, a few AdamW steps let through the static background, which dominates the motion signal.
    """
    filters = gain * weight[:, :, 0]
    weight.zero_()
    weight[:, :, tap] = filters
    weight[:, :, tap + 1] = -filters
