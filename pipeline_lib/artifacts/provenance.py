"""Record and read provenance: the code, settings and inputs of each artifact, and the digest of its content.

Inputs are named by their paths below the output root, so a metric can be traced back to the annotations without knowing
the stages. Each input is recorded with its *content* digest: rebuilding an input with the same content reruns nothing
downstream.
"""

import hashlib
import io
import platform
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias

from pipeline_lib import __version__
from pipeline_lib.artifacts.checksums import (
    CorruptFileError,
    corruption_named,
    digest,
    file_digest,
    read_checked_json,
    unreadable,
    with_checksum,
    without_checksum,
)
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import provenance_beside
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

# The largest JSON header that the safetensors format allows.
MAX_HEADER_BYTES = 100_000_000

FORMAT_VERSION = 6
"""Version of the weights file format: the tensor names and the inference config. Newer files are refused."""

CHECKSUMS = "checksums"
"""The ``.safetensors`` metadata key that holds the SHA-256 of the header and of the data."""

WEIGHTS_HINT = "the experiment that makes it has to be trained first"
"""The hint in the error message about a missing weights file."""

_WRONG_TENSORS = "its tensors do not match their checksum"
_PAGE_RECORD = re.compile(r'<script type="application/json" id="provenance">(.*?)</script>', re.DOTALL)

Record: TypeAlias = dict[str, Any]


def distribution_versions(names: Iterable[str]) -> dict[str, str]:
    """Return the installed versions of Python distributions by name."""
    return {name: metadata.version(name) for name in names}


def torch_versions(device: str) -> dict[str, str]:
    """Return the PyTorch version and, if ``device`` is ``cuda``, those of CUDA and cuDNN."""
    # The caller has imported torch; stages that do not compute need no torch.
    torch = sys.modules["torch"]
    versions = {"torch": str(torch.__version__), "device": device}
    if device == "cuda":
        versions |= {"cuda": str(torch.version.cuda), "cudnn": str(torch.backends.cudnn.version())}
    return versions


COMMIT_FILE = ".flowdistill-commit"
"""Names the commit in a snapshot of the code, which has no repository."""


@cache
def project_commit() -> str | None:
    """Return the git commit of this package; None if it does not run from a clone."""
    if PACKAGE.with_name(COMMIT_FILE).is_file():
        return PACKAGE.with_name(COMMIT_FILE).read_text(encoding="utf-8") or None
    # An explicit folder, because git would otherwise report a user's repository that contains the environment.
    command = ["git", f"--git-dir={PACKAGE.parent / '.git'}", "rev-parse", "--verify", "--quiet", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return None


def make_record(
    stage: str,
    modules: Iterable[str],
    parameters: Mapping[str, Any],
    inputs: Mapping[str, str],
    versions: Mapping[str, str],
    extra_inputs: Mapping[str, str] | None = None,
) -> Record:
    """Build an artifact's provenance as plain data, without a host, a time or a path of this machine.

    Args:
        stage: The stage's name in ``stages.lock``.
        modules: The entry modules of the stage's code.
        parameters: The settings that affect the result.
        inputs: The content digest of each input, by its path below the output root. A pattern such as
            ``frames/ucf101/short256/*.h5`` stands for all files that match it.
        versions: The versions of the libraries that did the work, by name.
        extra_inputs: Inputs that are recorded but not hashed, because the relevant part is among the parameters. For
            example, a new validation video changes the manifest, but must not restart a training job.

    Returns:
        The arguments, the project's ``version`` and ``commit``, ``python`` and ``digest``. The digest covers only the
        stage, its code, the parameters and the inputs. Results and checkpoints with the same digest are reused.
    """
    code = code_identity(stage, modules, parameters)
    identity = {"stage": stage, "code": code, "parameters": dict(parameters), "inputs": dict(inputs)}
    return identity | {
        "version": __version__,
        "commit": project_commit(),
        "python": platform.python_version(),
        "digest": digest(identity),
        "versions": dict(versions),
        "beside": dict(extra_inputs or {}),
    }


def with_equivalent_code(record: Record, code: Mapping[str, Any]) -> Record:
    """Give a record the digest that it would have with other code, which the user has declared to be equivalent."""
    if code == record["code"]:
        return record
    identity = {key: record[key] for key in ("stage", "parameters", "inputs")} | {"code": code}
    return record | {"digest": digest(identity), "equivalent_code": code}


def code_label(record: Record) -> str:
    """Describe an artifact's code, as in ``0.1.0 (3f2a9c1), stage version 1, edited: pipeline_lib.motion.raft``."""
    code = record.get("code")
    if not isinstance(code, dict):
        return "unknown"
    commit = f" ({record['commit'][:7]})" if record.get("commit") else ""
    edits = f", edited: {', '.join(code['edits'])}" if code["edits"] else ""
    accepted = " (accepted with --touch)" if "equivalent_code" in record else ""
    return f"{record['version']}{commit}, stage version {code['version']}{edits}{accepted}"


def read_metadata(path: Path) -> dict[str, Any]:
    """Read the metadata (spec, provenance, classes, …) of a ``.safetensors`` file without importing torch."""
    with corruption_named(path), open(path, "rb") as file:
        return _read_header(file, path)[1]


def check_weights_file(path: Path) -> None:
    """Verify the checksums of a ``.safetensors`` file in chunks, without importing torch."""
    with corruption_named(path), open(path, "rb") as file:
        expected, _ = _read_header(file, path)
        if hashlib.file_digest(file, "sha256").hexdigest() != expected:
            raise CorruptFileError(path, _WRONG_TENSORS if expected else "it has no checksums")


def read_weights_file(path: Path) -> tuple[bytes, dict[str, Any]]:
    """Read and verify a ``.safetensors`` file without importing torch; return its bytes and metadata."""
    with corruption_named(path, WEIGHTS_HINT):
        content = path.read_bytes()
        file = io.BytesIO(content)
        expected, metadata = _read_header(file, path)
    if expected and hashlib.sha256(memoryview(content)[file.tell() :]).hexdigest() != expected:
        raise CorruptFileError(path, _WRONG_TENSORS)
    return content, metadata


def _read_header(file: BinaryIO, path: Path) -> tuple[str | None, dict[str, Any]]:
    """Verify a ``.safetensors`` header. Return the tensors' SHA-256 (None in third-party files) and the metadata."""
    length = int.from_bytes(file.read(8), "little")
    if not 0 < length <= MAX_HEADER_BYTES:
        raise ValueError(f"invalid header length {length}")
    header = parse_json(file.read(length))
    texts = dict(header.get("__metadata__", {}))
    # This comes first because a newer format may also compute its checksums differently.
    version = _plain(texts.get("format_version", "0"))
    if isinstance(version, int) and version > FORMAT_VERSION:
        raise UserError(
            f"{path} has format version {version}, but this version of flowdistill reads only up to "
            f"{FORMAT_VERSION}. Upgrade flowdistill to load it."
        )
    checksums = parse_json(texts.pop(CHECKSUMS)) if CHECKSUMS in texts else None
    if checksums is None and "provenance" in texts:
        raise CorruptFileError(path, "its header has no checksum")
    if checksums is not None and digest([{**header, "__metadata__": texts}, checksums["data"]]) != checksums["header"]:
        raise CorruptFileError(path, "its header does not match its checksum")
    return checksums["data"] if checksums else None, {name: _plain(text) for name, text in texts.items()}


def _plain(text: str) -> Any:
    """Parse a metadata value: JSON in our files, arbitrary text in others."""
    try:
        return parse_json(text)
    except ValueError:
        return text


def _embedded_record(path: Path) -> Any:
    """Read the provenance from where each format keeps it, with its checksum."""
    if path.suffix == ".h5":
        import h5py

        with h5py.File(path, "r", locking=False) as file:
            # Long records are an HDF5 dataset, because HDF5 limits an attribute to 64 kB.
            return parse_json(file["provenance"].asstr()[()] if "provenance" in file else file.attrs["provenance"])
    if path.suffix == ".parquet":
        import pyarrow.parquet as pq

        return parse_json((pq.read_metadata(path).metadata or {}).get(b"provenance", "null"))
    if path.suffix == ".json":
        # The checksum of the whole file covers its record too.
        value = without_checksum(parse_json(path.read_text(encoding="utf-8")), path)
        if "provenance" in value:
            return with_checksum(value["provenance"])
        # A shard's list has only a content digest; its record is in the manifest's summary.
        return with_checksum({"content": value["content"]}) if "content" in value else None
    if path.suffix == ".html":
        match = _PAGE_RECORD.search(path.read_text("utf-8"))
        if match is None:
            raise ValueError("it contains no provenance")
        return with_checksum(parse_json(match[1]))
    return read_metadata(path).get("provenance")


def require_record(path: Path) -> Record:
    """Read an artifact's provenance, empty if it has none. Raise if the file is missing or corrupt."""
    if provenance_beside(path).is_file():
        path.stat()
        return read_checked_json(provenance_beside(path))
    if path.suffix not in (".h5", ".parquet", ".json", ".html", ".safetensors"):
        return {}
    path.stat()
    with corruption_named(path):
        record = _embedded_record(path)
    return {} if record is None else without_checksum(record, path, "its record")


def read_record(path: Path) -> Record | None:
    """Read an artifact's provenance; return None if it has none, is missing or is corrupt.

    A manifest's provenance is in its ``summary.json``.

    Raises:
        UserError: On an I/O or permission error, which is no reason to rebuild the artifact.
    """
    try:
        return require_record(path) or None
    except (FileNotFoundError, NotADirectoryError, CorruptFileError):
        return None
    except OSError as error:
        raise unreadable(path, error) from error


def artifact_digest(path: Path) -> str:
    """Return the content digest from an artifact's provenance, or else the SHA-256 of the file."""
    return str(require_record(path).get("content") or file_digest(path))


def artifacts_digest(paths: Iterable[Path]) -> str:
    """Return one digest over the names and contents of several artifacts."""
    return digest({path.name: artifact_digest(path) for path in paths})


def companion_digests(paths: Iterable[Path]) -> dict[str, dict[str, str]]:
    """Return the provenance entry with the SHA-256 of each companion file of an artifact."""
    return {"files": {path.name: file_digest(path) for path in paths}}


def check_companion(artifact: Path, path: Path, content: bytes) -> None:
    """Verify a file, such as a training log, against the digest in its artifact's provenance.

    Args:
        artifact: The artifact that it was written with. If that does not exist, nothing is checked.
        path: The companion file.
        content: The bytes that were read from it.

    Raises:
        CorruptFileError: If the digest differs.
    """
    record = require_record(artifact) if artifact.is_file() else None
    if record and record.get("files", {}).get(path.name) != hashlib.sha256(content).hexdigest():
        raise CorruptFileError(path, f"it does not match the checksum stored in {artifact.name}")


class ContentDigest:
    """Incremental SHA-256 over the named, length-prefixed parts of an artifact."""

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()

    def add(self, name: str, *pieces: bytes | memoryview) -> None:
        """Hash one part: its name, then its concatenated pieces."""
        size = sum(len(piece) for piece in pieces)
        self._hasher.update(f"{name}\0{size}\0".encode())
        for piece in pieces:
            self._hasher.update(piece)

    def hexdigest(self) -> str:
        """Return the digest as 64 hex digits."""
        return self._hasher.hexdigest()
