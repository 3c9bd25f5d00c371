"""Load the files of ``torch.save`` without executing their code, in the current format and in the legacy one.

Many released checkpoints, such as RAFT's, were saved before PyTorch 1.6. Since PyTorch 2.16, ``torch.load`` reads that
format only with ``weights_only=False``, so it is read here. A legacy file consists of five pickles (a magic number, the
format's version, the platform, the saved object and the keys of its storages), followed by the storages.
"""

import pickle
from pathlib import Path
from typing import Any, BinaryIO

import torch

from pipeline_lib.utils.safe_load import ArraysUnpickler

_LEGACY_MAGIC_NUMBER = 0x1950A86A20F9469CFC6C

_STORAGE_DTYPES = {
    "DoubleStorage": torch.float64,
    "FloatStorage": torch.float32,
    "HalfStorage": torch.float16,
    "BFloat16Storage": torch.bfloat16,
    "LongStorage": torch.int64,
    "IntStorage": torch.int32,
    "ShortStorage": torch.int16,
    "CharStorage": torch.int8,
    "ByteStorage": torch.uint8,
    "BoolStorage": torch.bool,
}


def load_torch_file(path: Path) -> Any:
    """Return the content of a file that ``torch.save`` has written, with its tensors on the CPU.

    Raises:
        pickle.UnpicklingError: If the file holds more than tensors and plain data. A corrupt file can raise anything.
    """
    with path.open("rb") as file:
        is_zip = file.read(2) == b"PK"
        file.seek(0)
        if is_zip:
            return torch.load(file, map_location="cpu", weights_only=True)
        return _load_legacy(file)


def _load_legacy(file: BinaryIO) -> Any:
    if ArraysUnpickler(file).load() != _LEGACY_MAGIC_NUMBER:
        raise pickle.UnpicklingError("it was not written by torch.save")
    ArraysUnpickler(file).load()  # the format's version, which has never changed
    ArraysUnpickler(file).load()  # the platform; storages are little-endian on all of them

    unpickler = _TensorUnpickler(file)
    content = unpickler.load()

    keys = ArraysUnpickler(file).load()
    if sorted(keys) != sorted(unpickler.storages):
        raise pickle.UnpicklingError("its storages do not match its tensors")
    for key in keys:
        storage = unpickler.storages[key]
        num_elements = int.from_bytes(file.read(8), "little")
        num_bytes = file.readinto(storage.view(torch.uint8).numpy())  # type: ignore[attr-defined]
        if num_elements != storage.numel() or num_bytes != storage.nbytes:
            raise pickle.UnpicklingError("a storage is truncated")
    return content


def _rebuild_tensor(storage: torch.Tensor, offset: int, shape: tuple, strides: tuple, *_: object) -> torch.Tensor:
    """Return a view of a storage. ``as_strided`` refuses a view that reaches beyond it."""
    return torch.as_strided(storage, shape, strides, offset)


def _rebuild_parameter(tensor: torch.Tensor, *_: object) -> torch.Tensor:
    return tensor


class _TensorUnpickler(ArraysUnpickler):
    """An unpickler that also accepts tensors. They are views of ``storages``, which the caller has to fill."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file, encoding="latin1")
        self.storages: dict[str, torch.Tensor] = {}

    def find_class(self, module: str, name: str) -> Any:
        if module in ("torch", "torch.cuda") and name in _STORAGE_DTYPES:
            return _STORAGE_DTYPES[name]
        if module == "torch._utils" and name in ("_rebuild_tensor", "_rebuild_tensor_v2"):
            return _rebuild_tensor
        if module == "torch._utils" and name == "_rebuild_parameter":
            return _rebuild_parameter
        if (module, name) == ("torch", "Size"):
            return tuple
        return super().find_class(module, name)

    def persistent_load(self, saved_id: tuple) -> torch.Tensor:
        _, dtype, key, _device, num_elements, view = saved_id
        if view is not None:
            raise pickle.UnpicklingError("it holds a view of a storage, as only the earliest PyTorch files do")
        if key not in self.storages:
            self.storages[key] = torch.empty(num_elements, dtype=dtype)
        return self.storages[key]
