"""List the modules in the motion stages' fingerprints, without importing torch (Snakemake imports this)."""

from pipeline_lib.config.data import Motion
from pipeline_lib.config.motions import METHODS

# Only names: the fingerprint of a stage covers the method that it uses.
SHAPES_NO_ARTIFACT = True

STAGE = "pipeline_lib.motion.extract"

STRENGTH = ("pipeline_lib.objectives.modist.strength_stage",)
"""The modules that compute per-frame motion strength."""


def motion_modules(kind: Motion) -> list[str]:
    """Return the modules of the stage, the motion method and its underlying flow method.

    Precomputed flow has its own stage.
    """
    method = METHODS[kind.method]
    if method.reads_files:
        return [method.module]
    return [STAGE, *(method.module for method in kind.methods)]
