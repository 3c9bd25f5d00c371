"""Run the linear layers of a frozen network in int8 on the CPU, with the operators that its ONNX export contains."""

import onnxruntime
import torch
from onnx import TensorProto, helper, numpy_helper
from torch import Tensor, nn

# With 8 bits, AVX2 would saturate its 16-bit sums, and CPUs would disagree.
_MAX_WEIGHT = 63
# Each layer has its own thread pool.
_MAX_THREADS = 4


class Int8Linear(nn.Module):
    """A linear layer with per-channel int8 weights and dynamically quantized inputs, which ONNX Runtime executes.

    This equals ``onnxruntime.quantization.quantize_dynamic`` with ``per_channel`` and ``reduce_range``, without a
    prior export of the whole network. PyTorch's own dynamic quantization is deprecated, slower and less accurate.
    """

    weight: Tensor
    scale: Tensor
    bias: Tensor

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        weight = linear.weight.detach()
        scale = weight.abs().amax(dim=1).clamp_min(1e-12) / _MAX_WEIGHT
        bias = torch.zeros_like(scale) if linear.bias is None else linear.bias.detach()
        self.register_buffer("weight", (weight.T / scale).round().to(torch.int8).contiguous())
        self.register_buffer("scale", scale)
        self.register_buffer("bias", bias)
        self._session = self._create_session()

    def _create_session(self) -> onnxruntime.InferenceSession:
        nodes = [
            helper.make_node("DynamicQuantizeLinear", ["input"], ["quantized", "input_scale", "zero_point"]),
            helper.make_node("MatMulInteger", ["quantized", "weight", "zero_point"], ["sums"]),
            helper.make_node("Cast", ["sums"], ["float_sums"], to=TensorProto.FLOAT),
            helper.make_node("Mul", ["input_scale", "scale"], ["scales"]),
            helper.make_node("Mul", ["float_sums", "scales"], ["product"]),
            helper.make_node("Add", ["product", "bias"], ["output"]),
        ]
        graph = helper.make_graph(
            nodes,
            "linear",
            inputs=[helper.make_tensor_value_info("input", TensorProto.FLOAT, [None, self.weight.shape[0]])],
            outputs=[helper.make_tensor_value_info("output", TensorProto.FLOAT, [None, self.weight.shape[1]])],
            initializer=[numpy_helper.from_array(value.numpy(), name) for name, value in self.named_buffers()],
        )
        model = helper.make_model(graph, ir_version=9, opset_imports=[helper.make_opsetid("", 18)])
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = min(torch.get_num_threads(), _MAX_THREADS)
        options.enable_cpu_mem_arena = False
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        return onnxruntime.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])

    def _exported(self, rows: Tensor) -> Tensor:
        quantized, input_scale, zero_point = torch.onnx.ops.symbolic_multi_out(
            "DynamicQuantizeLinear",
            [rows],
            dtypes=[torch.uint8, torch.float32, torch.uint8],
            shapes=[rows.shape, [], []],
        )
        sums = torch.onnx.ops.symbolic(
            "MatMulInteger",
            [quantized, self.weight, zero_point],
            dtype=torch.int32,
            shape=[rows.shape[0], self.weight.shape[1]],
        )
        return sums.float() * (input_scale * self.scale) + self.bias

    def forward(self, features: Tensor) -> Tensor:
        """Map float32 (…, in_features) to (…, out_features). All rows share one quantization scale."""
        rows = features.reshape(-1, features.shape[-1])
        if torch.onnx.is_in_onnx_export():
            output = self._exported(rows)
        else:
            (array,) = self._session.run(None, {"input": rows.contiguous().cpu().numpy()})
            output = torch.from_numpy(array).to(features.device)
        return output.reshape(*features.shape[:-1], -1)


def quantize_linear_layers(model: nn.Module) -> None:
    """Replace the ``nn.Linear`` layers of a frozen model on the CPU with ``Int8Linear``, in place."""
    for parent in list(model.modules()):
        # These read their children's weights instead of calling them.
        if isinstance(parent, nn.MultiheadAttention) or hasattr(parent, "q_bias"):
            continue
        for name, child in parent.named_children():
            if type(child) is nn.Linear:
                setattr(parent, name, Int8Linear(child))
