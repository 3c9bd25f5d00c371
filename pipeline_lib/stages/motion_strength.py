"""Measure how much each frame of a shard moves."""

from pathlib import Path


def run(motion: Path, output: Path) -> None:
    """Measure the per-frame motion strength of a motion shard, for MoDist's threshold."""
    from pipeline_lib.objectives.modist.strength_stage import measure_strength

    measure_strength(motion, output)
