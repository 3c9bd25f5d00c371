"""Checkpoints with the publishers' variable names, shapes and file format, but random values."""

import struct
from pathlib import Path

import google_crc32c
import numpy as np
import torch
from slim_names import to_slim


def to_sonnet(name: str, scope: str) -> str:
    """Return DeepMind's name of one of our I3D's tensors."""
    name = to_slim(name).replace("InceptionV1/", scope).replace("Conv2d", "Conv3d").replace("BatchNorm", "batch_norm")
    name = name.replace("Mixed_5b/Branch_2/Conv3d_0b_3x3", "Mixed_5b/Branch_2/Conv3d_0a_3x3")
    return name.replace("weights", "conv_3d/w").replace("biases", "conv_3d/b")


def tensorflow_variables(state: dict[str, torch.Tensor], sonnet_scope: str | None = None) -> dict[str, np.ndarray]:
    """Convert our Inception's tensors to TF-slim's variables or, with a scope, to Sonnet's."""
    variables = {}
    for name, tensor in state.items():
        array = (tensor.permute(2, 3, 4, 1, 0) if tensor.dim() == 5 else tensor).numpy()
        if sonnet_scope is None:
            variables[to_slim(name)] = array
        else:
            # The Kinetics-600 checkpoint has no scope, and keeps BatchNorm's tensors in five dimensions.
            is_5d = ".norm." in name and not sonnet_scope
            variables[to_sonnet(name, sonnet_scope)] = array.reshape(1, 1, 1, 1, -1) if is_5d else array
    return variables


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value % 128 + 128]) + _varint(value // 128)


def _field(number: int, value: int | bytes) -> bytes:
    if isinstance(value, int):
        return _varint(8 * number) + _varint(value)
    return _varint(8 * number + 2) + _varint(len(value)) + value


def _checksum(content: bytes) -> bytes:
    crc = google_crc32c.value(content)
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def _with_trailer(block: bytes) -> bytes:
    return block + b"\0" + _checksum(block + b"\0")


def _block(entries: dict[str, bytes]) -> bytes:
    rows = (b"\0" + _varint(len(key)) + _varint(len(value)) + key.encode() + value for key, value in entries.items())
    return b"".join(rows) + struct.pack("<II", 0, 1)


def save_tensorflow(folder: Path, variables: dict[str, np.ndarray]) -> Path:
    """Write float32 variables as ``model.ckpt.index`` and its data file, and return the folder."""
    folder.mkdir(parents=True)
    entries = {"": _field(1, 1)}
    with open(folder / "model.ckpt.data-00000-of-00001", "wb") as data:
        for name, array in sorted(variables.items()):
            shape = b"".join(_field(2, _field(1, size)) for size in array.shape)
            entries[name] = _field(1, 1) + _field(2, shape) + _field(4, data.tell()) + _field(5, array.nbytes)
            entries[name] += bytes([8 * 6 + 5]) + _checksum(array.tobytes())
            data.write(array.tobytes())
    block = _block(entries)
    index = _block({"~": _varint(0) + _varint(len(block))})
    block = _with_trailer(block)
    footer = (bytes(2) + _varint(len(block)) + _varint(len(index))).ljust(40, b"\0")
    (folder / "model.ckpt.index").write_bytes(
        block + _with_trailer(index) + footer + struct.pack("<Q", 0xDB4775248B80FB57)
    )
    return folder
