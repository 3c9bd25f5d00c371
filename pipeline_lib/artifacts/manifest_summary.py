"""Reads the summary of a manifest, ``summary.json``."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.sealing import corruption_named, read_sealed_json
from pipeline_lib.artifacts.tables import read_table


@dataclass(frozen=True)
class ManifestSummary:
    """How many videos a manifest lists, and with which status and reason."""

    digest: str
    """Digest of the manifest's content, 64 hexadecimal digits."""
    classes: list[str]
    """Sorted."""
    dataset: str = ""
    format: str = ""
    """Format of the annotations."""
    status: Mapping[str, int] = field(default_factory=dict)
    """``accepted``, ``rejected`` or ``missing`` → number of videos."""
    reasons: Mapping[str, int] = field(default_factory=dict)
    """Reason for which videos are not used → number of videos."""
    subsets: Mapping[str, Mapping[str, Mapping[str, int]]] = field(default_factory=dict)
    """``subset_1`` … → list → status → number of videos."""
    one_sided_classes: Mapping[str, Mapping[str, Mapping[str, str]]] = field(default_factory=dict)
    """``subset_1`` … → the list without a usable clip of some classes → class → the list's nearest spelling."""
    leaking_groups: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """``subset_1`` … → the groups with usable videos on the training and on the validation list."""
    skipped_files: Mapping[str, int] = field(default_factory=dict)
    """What is unusual about files that are listed as no video → number of files."""
    keyframes: Mapping[str, int] = field(default_factory=dict)
    """Of a detection dataset: status → number of keyframes."""
    num_boxes: int = 0
    mean_seconds: float | None = None
    """Duration of an average accepted video; None where no file was opened."""
    shard_owner: str | None = None
    """The dataset below whose name the shards with these videos lie, if it is another one."""


def read_summary(path: Path) -> ManifestSummary:
    """Read ``manifests/{dataset}/summary.json``.

    Raises:
        UserError: the file is missing.
        CorruptFileError: it is not as it was written.
    """
    maker = f"the manifest of {path.parent.name} has to be built first, `snakemake --cores all {path}` does"
    content = read_sealed_json(path, maker)
    with corruption_named(path, maker):
        known = {entry.name for entry in fields(ManifestSummary)}
        return ManifestSummary(**{key: value for key, value in content.items() if key in known})


def shard_owner(layout: Layout, dataset: str) -> str:
    """The dataset below whose name the shards lie that hold the videos of ``dataset``: the same, or its whole."""
    path = layout.summary(dataset)
    return (read_summary(path).shard_owner if path.is_file() else None) or dataset


def frames_shards(layout: Layout, dataset: str, frame_format: str, ids: Iterable[str]) -> dict[str, Path]:
    """Id → the frames shard that holds a video, of those videos whose shard is there.

    Raises:
        UserError: the manifest is missing.
        CorruptFileError: it is not as it was written.
    """
    wanted, below = set(ids), shard_owner(layout, dataset)
    table = read_table(layout.manifest(dataset), ["id", "shard"])
    rows = zip(table["id"].to_pylist(), table["shard"].to_pylist(), strict=True)
    paths = {id: layout.frames(below, frame_format, shard) for id, shard in rows if id in wanted}
    return {id: path for id, path in paths.items() if path.is_file()}
