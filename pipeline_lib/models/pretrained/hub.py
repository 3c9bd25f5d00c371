"""Download pretrained weights from the Hugging Face Hub or a URL, without torch (the planner imports this)."""

import http.client
import json
import logging
import re
import shlex
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import huggingface_hub
import huggingface_hub.constants
from huggingface_hub.utils import disable_progress_bars  # type: ignore[attr-defined]
from safetensors import SafetensorError, safe_open

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import cached_file_digest, digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.models.pretrained.sources import Source
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.network import unreachable

logger = logging.getLogger(__name__)

WEIGHTS = "model.safetensors"
"""Name of a model's weights file."""
_INDEX = "model.safetensors.index.json"
_PROCESSORS = ("preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json")
_CONFIGS = ("config.json", *_PROCESSORS)
_ALL_FILES = (*_CONFIGS, _INDEX, WEIGHTS, "model-*.safetensors")


def host(url: str | None = None) -> str:
    """Return the host of a URL. The default is the Hub, or the mirror in ``HF_ENDPOINT``."""
    return urllib.parse.urlsplit(url or huggingface_hub.constants.ENDPOINT).hostname or ""


def pin(model: str) -> str:
    """Resolve ``OWNER/NAME[@REVISION]`` to ``OWNER/NAME@COMMIT``, or a folder to its absolute path.

    Only the configs are downloaded. The size of the weights that ``fetch`` still has to download is logged.

    A revision that is in the cache wins over the Hub's latest, so a model cannot change between stages.

    Raises:
        UserError: If the Hub is needed and cannot be used, or the model's files are missing or damaged.
    """
    if _is_path(model):
        return str(fetch(model).absolute())
    repository = model.partition("@")[0]
    folder = cached(model)
    download_bytes = 0
    if folder is None:
        with _download_errors(model), disable_progress_bars():
            folder = _download_snapshot(model, _CONFIGS)
            files = huggingface_hub.snapshot_download(
                repository, revision=folder.name, allow_patterns=list(_ALL_FILES), dry_run=True
            )
            download_bytes = sum(file.file_size or 0 for file in files if file.will_download)
            if not download_bytes:
                # The cache can hold the weights without a link to them, for example from a different revision.
                folder = _download_snapshot(model, _ALL_FILES)
    if download_bytes:
        logger.info(f"Training begins by downloading {model} ({download_bytes / 1e6:,.0f} MB).")
    else:
        _check_files(model, folder)
    return f"{repository}@{folder.name}"


def fetch(model: str, expected_digest: str | None = None) -> Path:
    """Return the folder of ``model`` (``OWNER/NAME[@REVISION]`` or a folder), and download the files that it lacks.

    A cached model is completed at its cached revision, and never updated.

    Args:
        model: The model's name on the Hub, or its folder.
        expected_digest: The ``weights_digest`` that the model must have.

    Raises:
        UserError: If the model cannot be downloaded, its files are missing or damaged, or its digest differs.
    """
    folder = Path(model).expanduser() if _is_path(model) else cached(model)
    if folder is None:
        logger.info(f"fetching {model}")
        with _download_errors(model):
            folder = _download_snapshot(model, _ALL_FILES)
    _check_files(model, folder)
    if expected_digest is not None and weights_digest(folder) != expected_digest:
        raise UserError(
            f"{model} is not the backbone that this model was trained with: its weights or configs differ. "
            "Name a folder with the original files, or train again."
        )
    return folder


def weights_digest(folder: Path) -> str:
    """Return the SHA-256 of a fetched model's weights and configs. A copy or a moved folder has the same one.

    Each file is hashed once on a machine, and again when it has been written to.
    """
    paths = [*_weights_files(folder), *(folder / name for name in _CONFIGS)]
    return digest({path.name: cached_file_digest(path) for path in paths if path.is_file()})


def cached(model: str) -> Path | None:
    """Return a model's folder in the Hub cache, or None unless all its files are there."""
    folder = _cached_snapshot(model)
    return None if folder is None or _missing_file(folder) else folder


def _is_path(model: str) -> bool:
    return Path(model).expanduser().exists() or not re.fullmatch(r"\w[^/]*/[^/@]+(@.+)?", model)


def _cached_snapshot(model: str) -> Path | None:
    """Return a model's folder in the Hub cache, which other programs may have filled only in part."""
    repository, _, revision = model.partition("@")
    for name in ("config.json", WEIGHTS):
        # An invalid name is reported by the download.
        with suppress(ValueError):
            file = huggingface_hub.try_to_load_from_cache(repository, name, revision=revision or None)
            if isinstance(file, str):
                return Path(file).parent
    return None


def _download_snapshot(model: str, patterns: tuple[str, ...]) -> Path:
    repository, _, revision = model.partition("@")
    snapshot = _cached_snapshot(model)
    if snapshot is not None:
        revision = snapshot.name
    return Path(huggingface_hub.snapshot_download(repository, revision=revision or None, allow_patterns=list(patterns)))


@contextmanager
def _download_errors(model: str) -> Iterator[None]:
    try:
        yield
    # The errors of the Hub's client, its HTTP library, proxies and Xet have no common base class.
    except Exception as error:
        reason = str(error).strip().partition("\n")[0][:200].rstrip(".")
        raise UserError(
            f"The model {model} is not in the hub's cache and cannot be downloaded ({type(error).__name__}: {reason}). "
            f"Elsewhere, run `hf download {model.replace('@', ' --revision ')} --local-dir FOLDER`, and give that "
            "folder."
        ) from error


def _read_config(path: Path) -> dict:
    try:
        return dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError) as error:
        raise UserError(f"{path} is damaged ({error}). Delete it and download the model again.") from error


def _weights_files(folder: Path) -> list[Path]:
    """List the files that hold a model's weights, whether or not they exist."""
    if (folder / WEIGHTS).is_file() or not (folder / _INDEX).is_file():
        return [folder / WEIGHTS]
    shards = set(_read_config(folder / _INDEX).get("weight_map", {}).values())
    return [folder / name for name in sorted(shards)]


def _missing_file(folder: Path) -> str | None:
    """Return the name of a file that a vision model needs and the folder lacks."""
    for path in (folder / "config.json", *_weights_files(folder)):
        if not path.is_file():
            return path.name
    # timm keeps its preprocessing in the model's config.
    is_timm = "pretrained_cfg" in _read_config(folder / "config.json")
    if is_timm or any((folder / name).is_file() for name in _PROCESSORS):
        return None
    return _PROCESSORS[0]


def _hub_kernels(value: object, is_implementation: bool = False) -> Iterator[str]:
    """Yield the Hub repositories that a config names as the implementation of a layer, such as its attention.

    transformers would download and import their code, regardless of ``trust_remote_code``.
    """
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _hub_kernels(child, is_implementation or "_implementation" in key)
    elif is_implementation and "/" in str(value):
        yield str(value)


def _check_files(model: str, folder: Path) -> None:
    """Raise ``UserError`` if a model's folder is incomplete, or a weights file is truncated or of another format."""
    if not folder.is_dir():
        raise UserError(
            f"There is no folder {model}. Name one with config.json and {WEIGHTS}, or OWNER/NAME on the Hub."
        )
    missing = _missing_file(folder)
    if missing:
        raise UserError(f"{model} has no {missing}. Name a timm or transformers vision model with safetensors weights.")
    for kernel in _hub_kernels(_read_config(folder / "config.json")):
        raise UserError(f"{model} asks to run the kernel {kernel!r} from the Hub. Remove it from its config.json.")
    for name in _PROCESSORS:
        if (folder / name).is_file():
            _read_config(folder / name)
    for path in _weights_files(folder):
        try:
            with safe_open(path, framework="numpy"):
                pass
        except (SafetensorError, OSError) as error:
            raise UserError(
                f"The weights of {model} are truncated, unreadable or only a Git LFS pointer ({error}). "
                f"Delete {path.resolve()} and download the model again."
            ) from error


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


def _manual_import(name: str, source: Source, layout: Layout) -> str:
    """Say how to import a checkpoint that cannot be downloaded here."""
    remote = " and ".join(_urls(source.url)) if source.url else source.about
    if source.hub is not None:
        remote = f"{WEIGHTS} of {source.hub} on Hugging Face's hub"
    command = shlex.join(["flowdistill", "weights", "import", name, "FILE", "--root", str(layout.root)])
    which = ", with the folder of both as FILE" if source.url and len(_urls(source.url)) > 1 else ""
    return f"get {remote} elsewhere, and run `{command}`{which}"


def unfetchable(name: str, source: Source, layout: Layout) -> str | None:
    """Explain why a checkpoint cannot be downloaded, and how to import it by hand.

    Args:
        name: The source's name, for the message.
        source: Its URL or Hub id.
        layout: Locates earlier downloads.

    Returns:
        The message, or None if the checkpoint is cached or its host is reachable.
    """
    path = download_path(source, layout)
    reason = "only a web page leads to them"
    if path is not None:
        hostname = host(source.url if source.hub is None else None)
        is_here = path.is_file() or (source.hub is not None and cached(source.hub))
        failure = None if is_here else unreachable(hostname)
        if failure is None:
            return None
        reason = f"{hostname} cannot be reached ({failure})"
    return f"{reason}. You can {_manual_import(name, source, layout)}"


def fetched(name: str, source: Source, layout: Layout, offline: bool = False) -> Path:
    """Return the local path of a checkpoint, downloading it if it is not cached.

    Args:
        name: The source's name, for messages.
        source: Its URL or Hub id.
        layout: Locates the download folder.
        offline: Never download.

    Raises:
        UserError: If it is not cached and cannot be downloaded.
    """
    path = download_path(source, layout)
    advice = _manual_import(name, source, layout)
    if path is None:
        raise UserError(f"{name} cannot be fetched: {advice}.")

    if path.is_file():
        return path
    if source.hub is not None and (cached(source.hub) or not offline):
        return fetch(source.hub) / WEIGHTS
    if offline:
        raise UserError(f"{path} is not here, and --offline forbids fetching it: {advice}.")

    assert source.url is not None
    try:
        for url in _urls(source.url):
            logger.info(f"fetching {url}")
            with urllib.request.urlopen(url, timeout=60) as response:
                # Only a read of the whole body raises an error if the connection drops.
                write_bytes(path.with_name(url.rpartition("/")[2]), response.read())
    except (http.client.HTTPException, OSError) as error:
        raise UserError(f"{name} could not be fetched to {path} ({error}): {advice}.") from error
    return path
