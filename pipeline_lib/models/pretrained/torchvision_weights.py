"""Download torchvision's pretrained weights for RAFT and the person detectors."""

import logging
from pathlib import Path

import torch
import torchvision

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.torch_files import load_torch_file

logger = logging.getLogger(__name__)


def fetch(model: str, name: str) -> Path:
    """Return the path of pretrained weights in the torch hub cache, downloading them if necessary.

    Args:
        model: torchvision model name, such as ``raft_large``.
        name: Weights name, such as ``C_T_V2``.
    """
    weights = torchvision.models.get_model_weights(model)
    names = weights.__members__
    if name not in names:
        valid = ", ".join(names)
        raise UserError(f"`weights` is {name!r}: no file of that name, and torchvision's {model} has {valid}.")
    url: str = weights[name].url
    cached = Path(torch.hub.get_dir()) / "checkpoints" / url.rpartition("/")[2]
    # torchvision's own `get_state_dict` would execute the code in a cached file.
    try:
        if not cached.is_file():
            logger.info(f"fetching {url}")
            cached.parent.mkdir(parents=True, exist_ok=True)
            hash_prefix = cached.stem.rpartition("-")[2]
            torch.hub.download_url_to_file(url, str(cached), hash_prefix, progress=False)
        load_torch_file(cached)
    # A corrupt file can raise any exception.
    except Exception as error:
        raise UserError(
            f"The weights {name} of {model} are not in {cached} and cannot be downloaded from {url} ({error}). "
            "Put the file there, or give its path as `weights`."
        ) from error
    return cached
