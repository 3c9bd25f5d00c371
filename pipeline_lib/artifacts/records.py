"""The record in every artifact: what it was made from, and the digest of what it holds.

A record names its inputs by their paths below the output root, so that a reader can follow the chain from a figure back
to the annotations without knowing the stages. Each input is recorded with the digest of its *content*: if an input is
made again with equal content, nothing that depends on it runs again.
"""

import hashlib
import platform
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any, TypeAlias

from pipeline_lib import __version__
from pipeline_lib.artifacts.digest import digest, file_digest
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.sealing import CorruptFileError, corruption_named, sealed, unreadable, unsealed
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

SHAPES_NO_ARTIFACT = True

# A safetensors file begins with the length of its JSON header, 8 bytes little endian; the format's limit on it.
MAX_HEADER_BYTES = 100_000_000

FORMAT_VERSION = 1
"""Version of the weights file format: the tensor names and the inference config. Newer files are refused."""

SEAL = "checksums"
"""The entry of a ``.safetensors`` file's metadata with the SHA-256 of its header and of its data."""

WEIGHTS_MAKER = "the experiment that makes it has to be trained first"
"""What a message says of a file of weights that is missing."""

Record: TypeAlias = dict[str, Any]


def distribution_versions(names: Iterable[str]) -> dict[str, str]:
    """Installed versions of distributions, for the artifacts that depend on them."""
    return {name: metadata.version(name) for name in names}


def torch_versions(device: str) -> dict[str, str]:
    """PyTorch's version with its build, and on a GPU those of CUDA and cuDNN, which shape the bytes there.

    Args:
        device: ``cpu`` or ``cuda``.
    """
    # The caller has imported torch; stages that do not compute need no torch.
    torch = sys.modules["torch"]
    versions = {"torch": str(torch.__version__), "device": device}
    if device == "cuda":
        versions |= {"cuda": str(torch.version.cuda), "cudnn": str(torch.backends.cudnn.version())}
    return versions


@cache
def project_commit() -> str | None:
    """Return the git commit of this package; None if it does not run from a clone."""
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
    beside: Mapping[str, str] | None = None,
) -> Record:
    """Build an artifact's provenance as plain data, without a host, a time or a path of this machine.

    Args:
        stage: its name in ``stages.lock``.
        modules: entry modules of its code.
        parameters: the settings that affect the result.
        inputs: path below the output root → content digest. A pattern (``frames/ucf101/short256/*.h5``) stands for
            all files that match it.
        versions: name → version of the libraries that did the work.
        beside: inputs of which only a part is read, and that part is among the parameters. A training's manifest is
            one: it also changes with a new validation video, which must not restart the training.

    Returns:
        These parts, the project's ``version`` and ``commit``, ``python`` and ``digest``. The digest covers only the
        stage, its code, the parameters and the inputs. Results and checkpoints with the same digest are reused.
    """
    identity = {"stage": stage, "code": code_identity(stage, modules), "parameters": dict(parameters)}
    identity["inputs"] = dict(inputs)
    software = {"version": __version__, "commit": project_commit(), "python": platform.python_version()}
    return identity | software | {"digest": digest(identity), "versions": dict(versions), "beside": dict(beside or {})}


def code_label(record: Record) -> str:
    """Say which code made an artifact, as in ``0.1.0 (3f2a9c1), stage version 1, edited: pipeline_lib.motion.raft``."""
    code, commit = record.get("code"), f" ({record['commit'][:7]})" if record.get("commit") else ""
    if not isinstance(code, dict):
        return "unknown"
    edits = f", edited: {', '.join(code['edits'])}" if code["edits"] else ""
    return f"{record['version']}{commit}, stage version {code['version']}{edits}"


def read_metadata(path: Path) -> dict[str, Any]:
    """Metadata (specification, provenance, classes …) of a ``.safetensors`` file as plain data, read without torch.

    Raises:
        UserError: the file is missing.
        CorruptFileError: it is damaged.
    """
    return _header(path)[1]


def _header(path: Path) -> tuple[bool, dict[str, Any]]:
    """Whether this pipeline wrote a ``.safetensors`` file, and its metadata."""
    with corruption_named(path, "the target that makes it has not run"):
        with open(path, "rb") as file:
            length = int.from_bytes(file.read(8), "little")
            if not 0 < length <= MAX_HEADER_BYTES:
                raise ValueError(f"a header of {length} bytes")
            header = parse_json(file.read(length))
        return checked_header(header, path)


def check_weights_file(path: Path) -> None:
    """Check a ``.safetensors`` file of this pipeline, a piece at a time and without torch.

    Raises:
        UserError: the file is missing.
        CorruptFileError: it is not as it was written, or has no checksums.
    """
    is_ours, _ = _header(path)
    with corruption_named(path, "the target that makes it has not run"), open(path, "rb") as file:
        length = int.from_bytes(file.read(8), "little")
        seal = parse_json(parse_json(file.read(length))["__metadata__"][SEAL]) if is_ours else {}
        found = hashlib.file_digest(file, "sha256").hexdigest()
    if found != seal.get("data"):
        raise CorruptFileError(
            path, "its tensors do not agree with their checksum" if is_ours else "it has no checksums"
        )


def read_weights_file(path: Path) -> tuple[bytes, dict[str, Any]]:
    """The checked content of a ``.safetensors`` file and its metadata, read once and without torch.

    Raises:
        UserError: the file is missing.
        CorruptFileError: it is not as it was written.
    """
    with corruption_named(path, WEIGHTS_MAKER):
        content = path.read_bytes()
        length = int.from_bytes(content[:8], "little")
        header = parse_json(content[8 : 8 + length])
        is_ours, metadata = checked_header(header, path)
        if is_ours:
            seal = parse_json(header["__metadata__"][SEAL])
            if hashlib.sha256(memoryview(content)[8 + length :]).hexdigest() != seal["data"]:
                raise CorruptFileError(path, "its tensors do not agree with their checksum")
        return content, metadata


def checked_header(header: Any, path: Path) -> tuple[bool, dict[str, Any]]:
    """Whether this pipeline wrote the header of a ``.safetensors`` file, and the metadata in it as plain data.

    Raises:
        CorruptFileError: it did, and the header is not as it was written.
        UserError: the file has a newer format version.
    """
    texts = dict(header.get("__metadata__", {}))
    # This comes first because a newer format may also compute its checksums differently.
    version = _plain(texts.get("format_version", "0"))
    if isinstance(version, int) and version > FORMAT_VERSION:
        raise UserError(
            f"{path} has format version {version}, but this version of pipeline_lib reads only up to "
            f"{FORMAT_VERSION}. Upgrade pipeline_lib to load it."
        )
    seal = texts.pop(SEAL, None)
    if seal is not None:
        told = parse_json(seal)
        if digest([{**header, "__metadata__": texts}, told["data"]]) != told["header"]:
            raise CorruptFileError(path, "its header does not agree with its checksum")
    elif "provenance" in texts:
        raise CorruptFileError(path, "its header has no checksum")
    return seal is not None, {name: _plain(text) for name, text in texts.items()}


def _plain(text: str) -> Any:
    """A value of the metadata: JSON in this pipeline's files, any text in other files."""
    try:
        return parse_json(text)
    except ValueError:
        return text


def _from_hdf5(path: Path) -> Any:
    import h5py

    with h5py.File(path, "r", locking=False) as file:
        # Long records are an HDF5 dataset, because HDF5 limits an attribute to 64 kB.
        text = file["provenance"].asstr()[()] if "provenance" in file else file.attrs["provenance"]
    return parse_json(text)


def _from_parquet(path: Path) -> Any:
    import pyarrow.parquet as pq

    text = (pq.read_metadata(path).metadata or {}).get(b"provenance")
    return None if text is None else parse_json(text)


def _from_json(path: Path) -> Any:
    # The seal of the whole file covers its record too.
    value = unsealed(parse_json(path.read_text(encoding="utf-8")), path)
    # A shard's list has only a content digest; its record is in the manifest's summary.
    if "provenance" not in value:
        return sealed({"content": value["content"]}) if "content" in value else None
    return sealed(value["provenance"])


def _from_page(path: Path) -> Any:
    found = re.search(r'<script type="application/json" id="provenance">(.*?)</script>', path.read_text("utf-8"), re.S)
    if found is None:
        raise ValueError("it holds no record")
    return sealed(parse_json(found[1]))


def _from_weights(path: Path) -> Any:
    return read_metadata(path).get("provenance")


_READERS = {
    ".h5": _from_hdf5,
    ".parquet": _from_parquet,
    ".json": _from_json,
    ".html": _from_page,
    ".safetensors": _from_weights,
}


def _record(path: Path) -> Record | None:
    """The record of an artifact; None for a file without one.

    Raises:
        OSError: the file is missing.
        CorruptFileError: the record is not as it was written.
    """
    reader = _READERS.get(path.suffix)
    if reader is None:
        return None
    path.stat()
    with corruption_named(path, "the target that makes it has not run"):
        record = reader(path)
    return None if record is None else unsealed(record, path, "its record")


def read_record(path: Path) -> Record | None:
    """The record of an artifact, or None if it has none, is missing, or is damaged.

    Args:
        path: an artifact. The lists and the table of a manifest lie beside its ``summary.json``, which has the record.

    Raises:
        UserError: the disk does not answer, or does not let it be read. That is no reason to make it again.
    """
    try:
        return _record(path)
    except (FileNotFoundError, NotADirectoryError, CorruptFileError):
        return None
    except OSError as error:
        raise unreadable(path, error, "") from error


def require_record(path: Path) -> Record:
    """The record of an artifact; empty if it has none.

    Raises:
        OSError: the file is missing.
        CorruptFileError: the record is not as it was written.
    """
    return _record(path) or {}


def content_digest(path: Path) -> str:
    """Digest of what an artifact holds: the one in its record, or else the digest of the file's bytes.

    Raises:
        OSError: the file is missing.
        CorruptFileError: its record is not as it was written.
    """
    record = _record(path)
    return str(record["content"]) if record and "content" in record else file_digest(path)


def contents_digest(paths: Iterable[Path]) -> str:
    """Digest of the contents of several artifacts, by their names."""
    return digest({path.name: content_digest(path) for path in paths})


def beside_digests(paths: Iterable[Path]) -> dict[str, dict[str, str]]:
    """An entry of an artifact's record: name → SHA-256 of the files that were written with it."""
    return {"files": {path.name: file_digest(path) for path in paths}}


def check_beside(artifact: Path, path: Path, content: bytes) -> None:
    """Check a file that was written with an artifact, by the artifact's record.

    Args:
        artifact: has the record; if it is missing, nothing is known of the file.
        path: of the file.
        content: its bytes.

    Raises:
        CorruptFileError: the artifact's record is damaged, or the file is not the one that was written with it.
    """
    record = _record(artifact) if artifact.is_file() else None
    if record is not None and record.get("files", {}).get(path.name) != hashlib.sha256(content).hexdigest():
        raise CorruptFileError(path, f"it is not what was written with {artifact.name}")


class ContentDigest:
    """SHA-256 over an artifact's parts as they are written: names and bytes, each with its length."""

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()

    def add(self, name: str, *pieces: bytes | memoryview) -> None:
        """Count a part: its name, then its pieces as one."""
        size = sum(len(piece) for piece in pieces)
        self._hasher.update(f"{name}\0{size}\0".encode())
        for piece in pieces:
            self._hasher.update(piece)

    def hexdigest(self) -> str:
        """64 hexadecimal digits."""
        return self._hasher.hexdigest()
