"""Load pretrained RAFT weights by torchvision name, or from a torchvision or princeton-vl checkpoint."""

import hashlib
import re

import torch

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.config.motions import RAFTParameters
from pipeline_lib.models.pretrained.torchvision_weights import fetch
from pipeline_lib.utils.errors import UserError

# SHA-256 of the official checkpoints (download_models.sh in princeton-vl/RAFT).
ORIGINAL_CHECKPOINTS = {
    "fcfa4125d6418f4de95d84aec20a3c5f4e205101715a79f193243c186ac9a7e1": "raft-things.pth",
    "c7d41b9cc88442bb8aa911dbb33086dac55a226394b142937ff22d5578717332": "raft-small.pth",
}

# princeton-vl key pattern → torchvision key. The first match wins.
_RENAMES = [
    (r"^(fnet|cnet)\.(layer\d\.\d)\.conv(\d)\.", r"\1.\2.convnormrelu\3.0."),
    (r"^(fnet|cnet)\.(layer\d\.\d)\.norm(\d)\.", r"\1.\2.convnormrelu\3.1."),
    (r"^(fnet|cnet)\.conv1\.", r"\1.convnormrelu.0."),
    (r"^(fnet|cnet)\.norm1\.", r"\1.convnormrelu.1."),
    (r"^(fnet|cnet)\.conv2\.", r"\1.conv."),
    (r"^update_block\.encoder\.convc(\d)\.", r"update_block.motion_encoder.convcorr\1.0."),
    (r"^update_block\.encoder\.convf(\d)\.", r"update_block.motion_encoder.convflow\1.0."),
    (r"^update_block\.encoder\.conv\.", r"update_block.motion_encoder.conv.0."),
    (r"^update_block\.gru\.conv([zrq])(\d)\.", r"update_block.recurrent_block.convgru\2.conv\1."),
    (r"^update_block\.gru\.conv([zrq])\.", r"update_block.recurrent_block.convgru1.conv\1."),
    (r"^update_block\.mask\.0\.", r"mask_predictor.convrelu.0."),
    (r"^update_block\.mask\.2\.", r"mask_predictor.conv."),
]


def rename_key(key: str) -> str:
    """Map a princeton-vl RAFT key (core/raft.py, core/update.py, core/extractor.py) to its torchvision name."""
    key = key.removeprefix("module.")
    for pattern, replacement in _RENAMES:
        key, count = re.subn(pattern, replacement, key)
        if count:
            break
    return re.sub(r"^cnet\.", "context_encoder.", re.sub(r"^fnet\.", "feature_encoder.", key))


def from_original(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Convert a princeton-vl state dict to torchvision's format.

    The original registers each shortcut norm twice, as ``downsample.1`` and as the block's last ``norm``.
    """
    shortcuts = {key.removeprefix("module.").split(".downsample.")[0] for key in state if ".downsample.1." in key}
    renamed = {}
    for key, value in state.items():
        name = key.removeprefix("module.")
        last_norm = re.match(r"^(.*layer\d\.\d)\.norm([34])\.", name)
        if last_norm and last_norm[1] in shortcuts:
            continue
        renamed[rename_key(key)] = value
    return renamed


def load_weights(network: torch.nn.Module, parameters: RAFTParameters) -> str:
    """Load pretrained weights into torchvision's ``raft_large`` or ``raft_small`` and return the file's SHA-256.

    Raises:
        UserError: If the checkpoint is missing, corrupt, for the other model size, or has the wrong SHA-256.
    """
    path, sha256 = parameters.weights_file, parameters.sha256
    if path is None:
        path = fetch(f"raft_{parameters.model}", parameters.weights)
        state, digest = torch.load(path, map_location="cpu", weights_only=True), file_digest(path)
    elif not path.is_file():
        raise UserError(f"motion method raft: parameter `weights` names {path}, which does not exist")
    else:
        content = path.read_bytes()
        digest = hashlib.sha256(content).hexdigest()
        if sha256 is not None and digest != sha256:
            raise UserError(f"{path} has the SHA-256 {digest}, not {sha256}: download it again")
        try:
            state = torch.load(path, map_location="cpu", weights_only=True)
        except Exception as error:
            raise UserError(f"{path} is not a PyTorch state dictionary ({type(error).__name__})") from error
        if any("fnet." in key for key in state):
            if sha256 is None and digest not in ORIGINAL_CHECKPOINTS:
                raise UserError(
                    f"{path} has the SHA-256 {digest}, which is none of princeton-vl's (raft-things.pth, "
                    "raft-small.pth): download it again, or set the parameter `sha256` to that digest to use this file"
                )
            state = from_original(state)
    try:
        network.load_state_dict(state)
    except RuntimeError as error:
        raise UserError(
            f"the weights {parameters.weights} do not fit raft_{parameters.model}: is it the other size? ({error})"
        ) from error
    return digest
