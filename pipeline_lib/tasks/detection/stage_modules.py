"""List the modules and files that proposals depend on, without importing torch (Snakemake imports this)."""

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
"""The module of each person detector, by ``source``."""


def proposal_modules(settings: Proposals) -> list[str]:
    """Return the modules of a proposal job."""
    detector = [detector_module(settings)] if isinstance(settings, PersonDetector) else []
    return ["pipeline_lib.tasks.detection.proposals", *detector]


def detector_module(settings: PersonDetector) -> str:
    """Return the module that defines the person detector, ``Detector(settings, device)``."""
    return _DETECTORS[settings.source]


def proposal_parameters(settings: Proposals) -> dict[str, Any]:
    """Return the settings to store as provenance, without local paths."""
    return settings.model_dump(mode="json", exclude={"path"})


def file_digests(settings: Proposals) -> dict[str, str]:
    """Return the digest of the external proposals file by provenance key; empty if none is configured.

    Raises:
        UserError: If the file does not exist.
    """
    if not isinstance(settings, BoxFile):
        return {}
    path = Path(settings.path).expanduser()
    if not path.is_file():
        raise UserError(f"proposals: `path` is {path}, which does not exist.")
    return {"boxes": file_digest(path)}
