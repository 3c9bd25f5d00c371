"""Safely read tensors from third-party checkpoint files, without executing code.

PyTorch files are loaded with ``weights_only=True`` and npz files with ``allow_pickle=False``. PySlowFast's Caffe2
pickles go through a restricted unpickler that accepts only arrays and containers. safetensors files hold no code.
"""

import io
import pickle
import re
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import Tensor

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_pickle import ArraysUnpickler

# Keys under which common training frameworks nest the state dict.
NESTED = ("state_dict", "model_state", "model_state_dict", "model", "blobs")

WRAPPERS = ("module.", "_orig_mod.", "model.")
"""Key prefixes added by (Distributed)DataParallel, ``torch.compile`` and most Lightning modules."""

EXPORT_TO_NPZ = (
    "TensorFlow's own format is not read here. Where TensorFlow is installed, run\n"
    "  python -c \"import numpy, tensorflow as tf; r = tf.train.load_checkpoint('CHECKPOINT'); "
    "numpy.savez('weights.npz', **{n: r.get_tensor(n) for n in r.get_variable_to_shape_map()})\"\n"
    "and import weights.npz."
)


def read_checkpoint(path: Path) -> dict[str, Tensor]:
    """Read a state dict of CPU tensors from a PyTorch (zip or legacy), pickle, npz or safetensors file.

    Entries that are not numeric arrays are dropped.
    """
    if not path.is_file():
        raise UserError(f"{path}: there is no such file")
    if path.suffix in (".index", ".meta") or ".data-" in path.name:
        raise UserError(f"{path}: {EXPORT_TO_NPZ}")
    with path.open("rb") as file:
        header = file.read(16)
    try:
        if header[:2] == b"PK":
            loaded = _zip(path)
        elif header[8:9] == b"{":
            loaded = safetensors.torch.load_file(path)
        elif header[:1] == b"\x80" or header[:1] in (b"(", b"}", b"c"):
            loaded = _pickle(path)
        elif path.suffix == ".ckpt":
            raise UserError(f"{path}: {EXPORT_TO_NPZ}")
        else:
            raise UserError(f"{path} is not a checkpoint: it starts with {header[:8]!r}")
    except UserError:
        raise
    except pickle.UnpicklingError as error:
        # Do not relay torch's message, which starts by suggesting an unsafe load.
        match = re.search(r"GLOBAL (\S+)", str(error))
        if match is not None:
            raise UserError(
                f"{path} is refused: it needs the code of {match[1]}, because it holds more than tensors. Save them "
                "alone where that code is: torch.save(network.state_dict(), FILE)"
            ) from error
        reason = str(error).splitlines()[0] if str(error) else "unreadable pickle"
        raise UserError(f"{path} is refused: it contains code or is corrupt ({reason})") from error
    except (
        OSError,
        EOFError,
        ValueError,
        RuntimeError,
        KeyError,
        IndexError,
        SafetensorError,
        zipfile.BadZipFile,
    ) as e:
        reason = str(e).splitlines()[0] if str(e) else type(e).__name__
        raise UserError(f"{path} cannot be read as a checkpoint; it may be truncated ({reason})") from e
    # A corrupt pickle can raise anything (AttributeError, TypeError, struct.error, …).
    except Exception as error:
        raise UserError(f"{path} cannot be read as a checkpoint ({type(error).__name__}: {error})") from error
    tensors = _flatten(loaded)
    if not tensors:
        raise UserError(f"{path} holds no named tensors; its entries are {_describe(loaded)}")
    return tensors


def _zip(path: Path) -> Any:
    with zipfile.ZipFile(path) as archive:
        names = archive.namelist()
    if names and all(name.endswith(".npy") for name in names):
        with np.load(path, allow_pickle=False) as arrays:
            return {name: arrays[name] for name in arrays.files}
    return torch.load(path, map_location="cpu", weights_only=True)


def _pickle(path: Path) -> Any:
    content = path.read_bytes()
    first_object = ArraysUnpickler(io.BytesIO(content), encoding="latin1").load()
    # torch's legacy format starts with a separately pickled magic number.
    if isinstance(first_object, int):
        return torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
    return first_object


def _flatten(loaded: Any) -> dict[str, Tensor]:
    """Extract the state dict from a checkpoint and strip wrapper prefixes."""
    if not isinstance(loaded, Mapping):
        return {}
    for key in NESTED:
        if isinstance(loaded.get(key), Mapping):
            loaded = loaded[key]
            break
    tensors: dict[str, Tensor] = {}
    for name, value in loaded.items():
        if isinstance(value, Tensor):
            tensors[str(name)] = value.detach()
        elif isinstance(value, np.ndarray) and value.dtype.kind in "fiu":
            tensors[str(name)] = torch.from_numpy(np.array(value, order="C"))
    # Wrappers can be nested, e.g. a compiled model inside a Lightning module.
    while wrapper := next(
        (prefix for prefix in WRAPPERS if tensors and all(name.startswith(prefix) for name in tensors)), None
    ):
        tensors = {name.removeprefix(wrapper): tensor for name, tensor in tensors.items()}
    return tensors


def _describe(loaded: Any) -> str:
    if isinstance(loaded, Mapping):
        return ", ".join(map(str, list(loaded)[:8])) or "none"
    return f"a {type(loaded).__name__}"
