"""Find and identify the backbone of ``flowdistill fit``: a Hub model, published weights or a trained experiment."""

from pathlib import Path

from flowdistill.runs.model_names import is_hub_model, locate_network
from pipeline_lib.artifacts.checksums import cached_file_digest, digest
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX, plugin_hashes
from pipeline_lib.artifacts.plugin_edits import check_unedited
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.model_registry import resolve
from pipeline_lib.config.registry import plugin_modules
from pipeline_lib.models.pretrained import hub
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True


def is_experiment(backbone: str | Path | None) -> bool:
    """Return whether a result of ``pin_backbone`` is a weights file, of an experiment or of published weights."""
    return str(backbone).endswith(".safetensors")


def _find_weights(name: str) -> Path | None:
    """Return the weights file that ``name`` refers to, or None if it refers to a Hub model or its folder."""
    if is_hub_model(name):
        return None
    source = SOURCES.get(name.removeprefix(IMPORTED))
    if source is not None and source.modality == "flow":
        raise UserError(f"{name} needs optical flow, which `fit` does not compute. Use its publisher's RGB weights.")

    weights = locate_network(name)
    if not is_experiment(weights):
        raise UserError(f"A training deletes its checkpoints. Keep one with `flowdistill export {name} -o FOLDER`.")
    return weights


def pin_backbone(name: str) -> str:
    """Resolve a backbone to an absolute path or to a fixed revision on the Hub.

    Args:
        name: A Hub model or its folder, or any name of a single network that ``load_model`` takes. Only published
            weights are downloaded.

    Raises:
        UserError: If the backbone does not exist, or if it is not a network for RGB input.
    """
    weights = _find_weights(name)
    if weights is None:
        return hub.pin(name)

    config = read_metadata(weights).get("config")
    config = config if isinstance(config, dict) else {}
    if not (config.get("sampling") or config.get("two_dimensional")):
        raise UserError(f"{weights} is not a trained experiment. For a timm or transformers model, pass its folder.")
    if config.get("modality") != "rgb":
        raise UserError(f"{name} needs optical flow, which `fit` does not compute. Use its RGB student instead.")
    return str(weights.absolute())


def fetch_backbone(name: str, expected_digest: str | None = None) -> Path:
    """Return the weights file of an experiment, or the folder of a Hub model, which is downloaded if necessary.

    Raises:
        UserError: If the backbone is unavailable, or if its ``backbone_digest`` is not ``expected_digest``.
    """
    weights = _find_weights(name)
    if weights is None:
        return hub.fetch(name, expected_digest)
    if expected_digest is not None and backbone_digest(str(weights)) != expected_digest:
        raise UserError(f"The backbone {name} has changed since this model was trained. Run `flowdistill fit` again.")
    return weights


def backbone_plugins(backbone: str | None) -> list[str]:
    """Return the plug-in modules that define a pinned backbone. Raise ``UserError`` if one has not been loaded."""
    if backbone is None or not is_experiment(backbone):
        return []
    config = InferenceConfig.from_metadata(read_metadata(Path(backbone)), Path(backbone))
    return plugin_modules("model", config.model.name)


def backbone_modules(backbone: str | None) -> list[str]:
    """Return the library module that defines the network of a pinned experiment, which is imported only by name."""
    if backbone is None or not is_experiment(backbone) or backbone_plugins(backbone):
        return []
    config = InferenceConfig.from_metadata(read_metadata(Path(backbone)), Path(backbone))
    return [resolve(config.model.name)[0]]


def backbone_digest(backbone: str) -> str:
    """Hash the content of a pinned backbone, including the code of a plug-in model. Its location does not matter."""
    path = fetch_backbone(backbone)
    if not is_experiment(path):
        return hub.weights_digest(path)
    hashes = [cached_file_digest(path)]
    for module in backbone_plugins(str(path)):
        check_unedited(module.removeprefix(PLUGIN_PREFIX))
        hashes += sorted(plugin_hashes(module.removeprefix(PLUGIN_PREFIX)).values())
    return digest(hashes)
