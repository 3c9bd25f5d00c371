"""Fetch the pretrained networks that data stages use (RAFT, person detectors) before any job runs."""

from collections.abc import Iterable

from pipeline_lib.config.root import Config
from pipeline_lib.tasks.detection.proposals_config import HubDetector, TorchvisionDetector
from pipeline_lib.utils.errors import UserError


def fetch_named_weights(config: Config, artifacts: Iterable[str]) -> None:
    """Download the weights that these artifacts are computed with into their library's cache.

    Raises:
        UserError: the weights have another name or cannot be downloaded; the message has the key.
    """
    keys: dict[tuple[str, ...], str] = {}
    for artifact in artifacts:
        match artifact.split("/"):
            case ["motion", _, _, name, _] if named := config.motions[name].parsed_parameters.named_weights:
                keys.setdefault(named, f"motions.{name}")
            case ["proposals", _, _, name, _]:
                detector = config.proposals[name]
                if isinstance(detector, HubDetector):
                    keys.setdefault((detector.model,), f"proposals.{name}")
                if isinstance(detector, TorchvisionDetector) and detector.weights_file is None:
                    keys.setdefault((detector.model, detector.weights), f"proposals.{name}")
    for (model, *weights), key in keys.items():
        # Imported here, because torchvision takes seconds to load.
        from pipeline_lib.models.pretrained import hub
        from pipeline_lib.models.pretrained import torchvision_weights as named_weights

        try:
            named_weights.fetch(model, *weights) if weights else hub.fetch(model)
        except UserError as error:
            raise UserError(f"{key}: {error}") from None
