"""Weight files: safetensors whose bytes depend only on their content."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import canonical_json, corruption_named, with_checksum
from pipeline_lib.artifacts.checksums import digest as value_digest
from pipeline_lib.artifacts.provenance import CHECKSUMS, FORMAT_VERSION, WEIGHTS_HINT, ContentDigest, read_weights_file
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
