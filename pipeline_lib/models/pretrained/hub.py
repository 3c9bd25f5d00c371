"""Download pretrained weights from the Hugging Face Hub or a URL, without torch (the planner imports this)."""

import http.client
import logging
import shutil
import urllib.parse
import urllib.request
from dataclasses import dataclass
from pathlib import Path

import huggingface_hub
import huggingface_hub.constants

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.models.pretrained.sources import Source
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.network import unreachable

logger = logging.getLogger(__name__)

# What is computed with the file has its digest in its record.
EXCLUDE_FROM_FINGERPRINT = True

WEIGHTS = "model.safetensors"
"""Name of a model's weights file."""


def host() -> str:
    """Return the Hub's host, or that of the mirror in ``HF_ENDPOINT``."""
    return urllib.parse.urlsplit(huggingface_hub.constants.ENDPOINT).hostname or ""


def cached(model: str) -> Path | None:
    """Return a model's folder in the Hub cache, or None. Raise ``ValueError`` for an invalid name."""
    repository, _, revision = model.partition("@")
    files = [
        huggingface_hub.try_to_load_from_cache(repository, name, revision=revision or None)
        for name in ("config.json", WEIGHTS)
    ]
    return Path(str(files[1])).parent if all(isinstance(file, str) for file in files) else None


def local_files(model: str) -> list[Path]:
    """List the files of a model that is given as a folder; none for a name on the Hub."""
    return sorted(path for path in Path(model).expanduser().glob("*") if path.suffix in (".json", ".safetensors"))


def fetch(model: str) -> Path:
    """Return the folder of ``model`` (``OWNER/NAME[@REVISION]`` or a local folder), downloading it if necessary.

    A cached model is never updated, so it cannot change between stages.
    """
    folder = Path(model).expanduser()
    if folder.is_dir():
        return folder
    try:
        if cached_folder := cached(model):
            return cached_folder
        logger.info(f"fetching {model}")
        repository, _, revision = model.partition("@")
        patterns = ["*.json", WEIGHTS, "model-*.safetensors"]
        return Path(huggingface_hub.snapshot_download(repository, revision=revision or None, allow_patterns=patterns))
    # The package's own errors are of these kinds: no connection, no such model, no valid name.
    except (OSError, ValueError) as error:
        reason = str(error).split("\n")[0][:200]
        raise UserError(
            f"The model {model} is not in the hub's cache and cannot be downloaded ({type(error).__name__}: {reason}). "
            f"Elsewhere, run `hf download {model.partition('@')[0]} --local-dir FOLDER`, and give that folder."
        ) from error


@dataclass(frozen=True)
class DownloadProblem:
    """The reason a checkpoint cannot be downloaded, with instructions for getting it manually."""

    reason: str
    fetch: str

    def with_workarounds(self, own: str, other: str) -> str:
        """Format the reason with three workarounds: a manual download, ``own`` and ``other``."""
        return f"{self.reason}. You have three options: {self.fetch}; {own}; or {other}."


def download_path(source: Source, layout: Layout) -> Path | None:
    """Return the local download path of a checkpoint, or None if the source has no URL or Hub ID."""
    if source.hub is not None:
        return layout.public_checkpoints() / f"{source.hub.replace('/', '_')}.safetensors"
    if source.url is None:
        return None
    # TensorFlow checkpoints differ only in their folder.
    return layout.public_checkpoints().joinpath(*source.url.split("/")[-len(_urls(source.url)) :])


def _urls(url: str) -> list[str]:
    """Return the files to download. A TensorFlow index comes after its data, so that it marks a complete download."""
    return [url.removesuffix("index") + "data-00000-of-00001", url] if url.endswith(".index") else [url]


def _address(source: Source) -> tuple[str, str]:
    """Return the host and a description of the remote file."""
    if source.hub is not None:
        return host(), f"{WEIGHTS} of {source.hub} on Hugging Face's hub"
    url = source.url or ""
    return urllib.parse.urlsplit(url).hostname or "", " and ".join(_urls(url))


def unfetchable(name: str, source: Source, layout: Layout) -> DownloadProblem | None:
    """Return why a checkpoint cannot be downloaded, or None if it is cached or its host is reachable."""
    import_command = f"flowdistill weights import {name} FILE --root {layout.root}"
    path = download_path(source, layout)
    if path is None:
        return DownloadProblem("only a web page leads to them", f"get {source.about}, and run `{import_command}`")
    if path.is_file() or (source.hub is not None and cached(source.hub)):
        return None
    hostname, file = _address(source)
    failure = unreachable(hostname)
    if failure is None:
        return None
    return DownloadProblem(
        f"{hostname} cannot be reached ({failure})",
        f"download {file} on a machine with internet access, and run `{import_command}`",
    )


def fetched(name: str, source: Source, layout: Layout, out: Path, offline: bool = False) -> Path:
    """Return the local path of a checkpoint, downloading it if it is not cached.

    ``out`` is the path of the converted weights and is only used in the instructions for a manual download.
    """
    path = download_path(source, layout)
    if path is None:
        raise UserError(f"{name} cannot be fetched: get {source.about}, and give the file as FILE")
    if path.is_file():
        return path
    instructions = (
        f"Fetch {_address(source)[1]}\nput it at {path}\nand run again: flowdistill weights import {name} "
        f"{path} --output {out}"
    )
    if source.hub is not None and (cached(source.hub) or not offline):
        return fetch(source.hub) / WEIGHTS
    if offline:
        raise UserError(f"{path.name} is not here, and --offline forbids fetching it. {instructions}")
    assert source.url is not None
    try:
        for url in _urls(source.url):
            _download(url, path.with_name(url.rpartition("/")[2]))
    except (http.client.HTTPException, OSError) as error:
        raise UserError(f"{path.name} could not be fetched ({error}). {instructions}") from error
    return path


def _download(url: str, path: Path) -> None:
    logger.info(f"fetching {url}")
    with atomic_path(path) as temporary:
        with urllib.request.urlopen(url, timeout=60) as response, temporary.open("wb") as file:
            shutil.copyfileobj(response, file)
            # urllib treats a dropped connection as EOF.
            size, content_length = file.tell(), response.headers.get("Content-Length")
        if content_length is not None and size != int(content_length):
            raise OSError(f"the connection dropped after {size} of {content_length} bytes")
