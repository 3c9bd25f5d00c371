"""Download models from the Hugging Face Hub, without importing torch (the planner imports this)."""

import logging
import urllib.parse
from pathlib import Path

import huggingface_hub
import huggingface_hub.constants

from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

# What is computed with the file has its digest in its record.
SHAPES_NO_ARTIFACT = True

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
