"""Rendering of a suggested configuration as the commented overlay that ``init`` writes."""

import os
import re
import unicodedata
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from pipeline_lib.orchestration.autoconfig.scan import DatasetScan, VideoStats
from pipeline_lib.orchestration.autoconfig.suggest import Machine, SuggestedConfig
from pipeline_lib.utils.templates import templates

_GENERAL = frozenset({"videos", "video", "data", "dataset", "train", "clips", "files"})
"""Directory names too generic to name a dataset after."""
SCHEMA = Path("workflow") / "schemas" / "config.json"
DATA_FILES = ("suggested_config.yaml.j2",)


def name_for(folder: Path, taken: Collection[str]) -> str:
    """Derive a valid dataset name from ``folder`` such that no generated name collides with ``taken``."""
    folder = folder.resolve()
    stem = folder.parent.name if folder.name.lower() in _GENERAL and folder.parent.name else folder.name
    # Strip accents: ü becomes u.
    letters = "".join(char for char in unicodedata.normalize("NFKD", stem) if not unicodedata.combining(char))
    slug = re.sub(r"[^a-z0-9]+", "_", letters.lower()).strip("_") or "own"
    slug = slug if is_text(slug) else f"own_{slug}"
    name, number = slug, 2
    while any(key in taken for key in names_of(name)):
        name, number = f"{slug}_{number}", number + 1
    return name


def is_text(name: str) -> bool:
    """Return whether YAML parses ``name`` as a string instead of a number (``1e3``), date or boolean."""
    return name[:1].isalpha() and _flow(name) == name


def names_of(name: str) -> dict[str, str]:
    """Return every name that the overlay defines for the dataset ``name``, with what it names."""
    return {
        name: "dataset, recipe, target",
        f"{name}_frames": "frame format",
        f"{name}_flow": "motion",
        f"teacher_{name}": "experiment",
        f"baseline_{name}": "experiment",
        f"d3d_{name}": "experiment",
        f"two_stream_{name}": "experiment",
    }


def _flow(value: Any) -> str:
    """Format a value as single-line YAML."""
    text = yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, width=10_000, sort_keys=False)
    return text.removesuffix("...\n").strip()


def _spread(values: np.ndarray) -> str:
    low, middle, high = np.quantile(values, [0.0, 0.5, 1.0])
    return f"{low:.3g} to {high:.3g} (median {middle:.3g})" if high > low else f"{low:.3g}"


def overlay_text(
    name: str,
    own: DatasetScan,
    measured: VideoStats,
    proposal: SuggestedConfig,
    machine: Machine,
    out: Path,
    project: Path,
) -> str:
    """Render the overlay as YAML.

    Args:
        name: Name of the dataset, the recipe and the target.
        own: The scanned dataset.
        measured: Statistics of a sample of its videos.
        proposal: The suggested configuration.
        machine: The hardware that it was suggested for.
        out: Path at which the overlay will be written.
        project: Directory of config.yaml.
    """
    environment = templates(__package__, DATA_FILES)
    environment.filters["flow"] = _flow
    return environment.get_template(DATA_FILES[0]).render(
        name=name,
        own=own,
        dataset=own.dataset,
        measured=measured,
        p=proposal,
        why=proposal.reason,
        machine=machine,
        out=out,
        schema=os.path.relpath((project / SCHEMA).resolve(), out.parent.resolve()),
        spread=_spread,
    )
