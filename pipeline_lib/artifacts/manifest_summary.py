"""Read a manifest's ``summary.json``."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import corruption_named, read_checked_json
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.suggestions import suggest


@dataclass(frozen=True)
class ManifestSummary:
    """The video counts of a manifest, by status and rejection reason."""

    digest: str
    """Hex SHA-256 of the manifest's content."""
    classes: list[str]
    """Sorted class names."""
    dataset: str = ""
    format: str = ""
    """Format of the annotations."""
    unit: str = "video"
    """What a row is called: ``segment`` if the annotations cut longer videos into samples, otherwise ``video``."""
    num_listed: int = 0
    """Number of videos in the annotations, before the filter."""
    status: Mapping[str, int] = field(default_factory=dict)
    """``accepted``, ``rejected`` or ``missing`` → number of videos."""
    reasons: Mapping[str, int] = field(default_factory=dict)
    """Rejection reason → number of videos."""
    subsets: Mapping[str, Mapping[str, Mapping[str, int]]] = field(default_factory=dict)
    """Split (``subset_1`` …) → subset → status → number of videos."""
    findings: Sequence[Mapping[str, Any]] = ()
    """Results of the data checks (``manifest.summarize.read_findings``)."""
    is_flip_safe: bool = False
    """Whether the data check found that a horizontal flip preserves the labels."""
    keyframes: Mapping[str, int] = field(default_factory=dict)
    """Status → number of keyframes, for detection datasets."""
    num_boxes: int = 0
    mean_seconds: float | None = None
    """Mean duration of the accepted videos; None if no file was probed."""
    shard_owner: str | None = None
    """The parent dataset, if this one reuses its shards."""


def read_summary(path: Path) -> ManifestSummary:
    """Read ``manifests/{dataset}/summary.json`` and verify its checksum."""
    hint = f"build the manifest of {path.parent.name} first, with `{suggest('run', path)}`"
    content = read_checked_json(path, hint)
    with corruption_named(path, hint):
        names = {entry.name for entry in fields(ManifestSummary)}
        return ManifestSummary(**{key: value for key, value in content.items() if key in names})


def shard_lists(layout: Layout, dataset: str) -> list[Path]:
    """Return the paths of the shard lists that a manifest was written with. Raise ``UserError`` if it has no record."""
    record = read_checked_json(layout.summary(dataset))["provenance"]
    return [layout.shard_list(dataset, shard) for shard in shard_names(record["parameters"]["dataset"]["num_shards"])]


def find_manifest(dataset: str, *layouts: Layout | None) -> Path | None:
    """Return the folder of a dataset's manifest in the first of these output roots that has all of its files."""
    for layout in filter(None, layouts):
        with suppress(UserError):
            files = [layout.manifest(dataset), *shard_lists(layout, dataset)]
            if read_summary(layout.summary(dataset)).keyframes:
                files += [layout.keyframes(dataset), layout.boxes(dataset)]
            if all(path.is_file() for path in files):
                return layout.manifest_folder(dataset)
    return None


def shard_owner(layout: Layout, dataset: str) -> str:
    """Return the dataset whose shards hold the videos of ``dataset``: itself or its parent."""
    path = layout.summary(dataset)
    return (read_summary(path).shard_owner if path.is_file() else None) or dataset


def frames_shards(layout: Layout, dataset: str, frame_format: str, ids: Iterable[str]) -> dict[str, Path]:
    """Map video ids to their frame shards, omitting videos whose shard does not exist.

    Args:
        layout: The output root.
        dataset: The dataset's name. A subset may use the shards of its parent.
        frame_format: The frame format's name.
        ids: The videos to look up. Those that the manifest lacks are omitted too.
    """
    video_ids = set(ids)
    owner = shard_owner(layout, dataset)
    table = read_table(layout.manifest(dataset), ["id", "shard"])
    rows = zip(table["id"].to_pylist(), table["shard"].to_pylist(), strict=True)
    paths = {id: layout.frames(owner, frame_format, shard) for id, shard in rows if id in video_ids}
    return {id: path for id, path in paths.items() if path.is_file()}
