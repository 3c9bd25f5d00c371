"""Which modules and files make proposals. It imports no torch, so that a workflow can ask while it is parsed."""

from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.tasks.detection.proposals_config import BoxFile, PersonDetector, Proposals
from pipeline_lib.utils.errors import UserError

# Only names: the fingerprint covers the person detector where it is used.
SHAPES_NO_ARTIFACT = True

_DETECTORS = {
    "torchvision": "pipeline_lib.tasks.detection.torchvision_detector",
    "hub": "pipeline_lib.tasks.detection.hub_detector",
}
"""Module of each kind of person detector, by its ``source``."""


def proposal_modules(settings: Proposals) -> list[str]:
    """The modules that a shard of proposals is made with."""
    detector = [detector_module(settings)] if isinstance(settings, PersonDetector) else []
    return ["pipeline_lib.tasks.detection.proposals", *detector]


def detector_module(settings: PersonDetector) -> str:
    """The module whose ``Detector(settings, device)`` is a person detector."""
    return _DETECTORS[settings.source]


def proposal_parameters(settings: Proposals) -> dict[str, Any]:
    """What the record of proposals holds of their settings: no path of this machine."""
    return settings.model_dump(mode="json", exclude={"path"})


def file_digests(settings: Proposals) -> dict[str, str]:
    """Name in the record → digest of the file from outside that proposals are read from; empty where there is none.

    Raises:
        UserError: it does not exist.
    """
    if not isinstance(settings, BoxFile):
        return {}
    path = Path(settings.path).expanduser()
    if not path.is_file():
        raise UserError(f"proposals: `path` is {path}, which does not exist.")
    return {"boxes": file_digest(path)}
