"""Models of Hugging Face's hub: from its cache, or downloaded into it.

torch is not imported, since the plan of a run asks.
"""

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
"""The file of a model's weights."""


def host() -> str:
    """The hub's server, or the mirror that the environment variable ``HF_ENDPOINT`` names."""
    return urllib.parse.urlsplit(huggingface_hub.constants.ENDPOINT).hostname or ""


def cached(model: str) -> Path | None:
    """The folder of a model in the hub's cache, or None if its weights are not there.

    Raises:
        ValueError: no model can have this name.
    """
    files = [huggingface_hub.try_to_load_from_cache(model, name) for name in ("config.json", WEIGHTS)]
    return Path(str(files[1])).parent if all(isinstance(file, str) for file in files) else None


def fetch(model: str) -> Path:
    """The folder of a model. What is in the cache is taken as it is, so that it does not change between two stages.

    Args:
        model: ``OWNER/NAME``, or a folder with its files.

    Raises:
        UserError: the hub has no such model, or it is not in the cache and cannot be downloaded.
    """
    folder = Path(model).expanduser()
    if folder.is_dir():
        return folder
    try:
        if found := cached(model):
            return found
        logger.info(f"fetching {model}")
        return Path(huggingface_hub.snapshot_download(model, allow_patterns=["*.json", WEIGHTS]))
    # The package's own errors are of these kinds: no connection, no such model, no valid name.
    except (OSError, ValueError) as error:
        reason = str(error).split("\n")[0][:200]
        raise UserError(
            f"The model {model} is not in the hub's cache and cannot be downloaded ({type(error).__name__}: {reason}). "
            "Give a folder with its files instead."
        ) from error
