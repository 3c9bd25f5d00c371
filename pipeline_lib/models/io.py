"""Weight files: safetensors whose bytes depend only on their content."""

import hashlib
import io
import json
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checkpoint_files import is_training_checkpoint, missing_checkpoint, read_verified
from pipeline_lib.artifacts.checksums import canonical_json, corruption_named, with_checksum
from pipeline_lib.artifacts.checksums import digest as value_digest
from pipeline_lib.artifacts.provenance import CHECKSUMS, FORMAT_VERSION, WEIGHTS_HINT, ContentDigest, read_weights_file
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json


def save_weights(path: Path, tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, Any]) -> None:
    """Write tensors and metadata atomically; equal content gives equal bytes.

    Args:
        path: the ``.safetensors`` file. Its header and its data get a checksum each.
        tensors: name → tensor, stored contiguous on the CPU.
        metadata: name → plain data, stored as JSON text each (safetensors keeps text only). A record under
            ``provenance`` gets the digest of the tensors and ``config``. ``format_version`` is added.
    """
    write_bytes(path, serialize_weights(tensors, metadata))


def serialize_weights(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, Any]) -> bytes:
    """Return the contents of the file that ``save_weights`` writes."""
    cpu_tensors = {name: tensors[name].detach().cpu().contiguous() for name in sorted(tensors)}
    content = safetensors.torch.save(cpu_tensors)
    # The library writes metadata in an order that differs between processes, so the header is written here.
    length = int.from_bytes(content[:8], "little")
    header = parse_json(content[8 : 8 + length])
    data = memoryview(content)[8 + length :]

    entries = {**metadata, "format_version": FORMAT_VERSION}
    if "provenance" in entries:
        # Downstream jobs rerun when this digest changes, so it must not cover the training spec or the protocol.
        config = entries.get("config") and {key: value for key, value in entries["config"].items() if key != "protocol"}
        digest = ContentDigest()
        digest.add("header", canonical_json([header, config]).encode())
        digest.add("tensors", data)
        entries["provenance"] = with_checksum(entries["provenance"] | {"content": digest.hexdigest()})

    header["__metadata__"] = {name: json.dumps(entries[name], sort_keys=True) for name in sorted(entries)}
    checksums = {"data": hashlib.sha256(data).hexdigest()}
    checksums["header"] = value_digest([header, checksums["data"]])
    header["__metadata__"][CHECKSUMS] = json.dumps(checksums, sort_keys=True)

    text = json.dumps(header, sort_keys=True, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return b"".join((len(text).to_bytes(8, "little"), text, data))


def load_weights(path: Path) -> tuple[dict[str, torch.Tensor], dict[str, Any]]:
    """Read tensors and metadata; the file is read once."""
    content, metadata = read_weights_file(path)
    with corruption_named(path, WEIGHTS_HINT):
        return safetensors.torch.load(content), metadata


def convert_checkpoint(checkpoint: Path, path: Path) -> None:
    """Write the model in a training's checkpoint as a weights file. With EMA, these are the averaged weights.

    The checkpoint is read once, so its training may delete or replace it at any time.

    Raises:
        UserError: If the checkpoint is missing or corrupt, or holds no usable model.
    """
    verified = read_verified(checkpoint)
    if verified is None and not checkpoint.exists():
        raise UserError(f"Cannot load the weights: {missing_checkpoint(checkpoint)}")
    if verified is None:
        raise UserError(f"{checkpoint} is truncated or corrupt. Copy it again, or choose another checkpoint.")

    state = torch.load(io.BytesIO(verified[1]), map_location="cpu", weights_only=True)
    if state.get("weights") is None:
        raise UserError(f"{checkpoint} can only be resumed. Use the weights.safetensors of its finished training.")
    save_weights(path, state["weights"], parse_json(state["metadata"]) | {"step": verified[0]["step"]})


@contextmanager
def as_weights_file(path: Path) -> Iterator[Path]:
    """Yield a temporary weights file if ``path`` is a training's checkpoint, and otherwise ``path`` itself."""
    if not is_training_checkpoint(path):
        yield path
        return
    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder, f"{path.stem}.safetensors")
        convert_checkpoint(path, weights)
        yield weights
