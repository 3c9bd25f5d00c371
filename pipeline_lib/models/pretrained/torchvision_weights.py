"""Download torchvision's pretrained weights for RAFT and the person detectors."""

import logging
from pathlib import Path

import torch
import torchvision

from pipeline_lib.utils.errors import UserError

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
    if not cached.is_file():
        logger.info(f"fetching {url}")
    try:
        # Loading is what checks a file that was there before.
        weights[name].get_state_dict(progress=False, check_hash=True)
    except (OSError, RuntimeError) as error:
        raise UserError(
            f"The weights {name} of {model} are not in {cached} and cannot be downloaded from {url} ({error}). "
            "Put the file there, or give its path as `weights`."
        ) from error
    return cached
