"""Choose the number of shards of each dataset that does not set ``num_shards``.

The number follows the number and size of the videos. Changing it moves videos between shards and recomputes all of
them, so a dataset keeps its recorded number until it has grown or shrunk so much that few shards could be reused.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import read_state
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.config.base import non_default
from pipeline_lib.config.data import MAX_AUTO_SHARDS, DatasetConfig, Filter, missing_data
from pipeline_lib.config.root import Config
from pipeline_lib.datasets.annotation_files import annotation_paths, read_lines, read_listing
from pipeline_lib.datasets.matching import apply_filter, video_sizes
from pipeline_lib.datasets.schema import ACCEPTED
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path

# A dataset needs at least this many videos times S² to get S shards. The value gives HMDB51 (6,766 videos) 64 shards.
_VIDEOS_OF_ONE = 6400 / 64**2
# Starting a job takes several seconds. A shard with this many short clips, or this much video, takes much longer.
_VIDEOS_PER_SHARD = 200
_BYTES_PER_SHARD = 20_000_000


def shards_for(num_videos: int) -> int:
    """Return the shard count: 1 below 7 videos, 2 below 25, then doubling per 4× more videos, up to 256.

    Both the number of jobs and their size grow with the square root of the dataset size. UCF101 and HMDB51 get 64
    shards; Something-Something v2, Kinetics-400 and Kinetics-600 get 256.
    """
    number = 1
    while number < MAX_AUTO_SHARDS and num_videos >= _VIDEOS_OF_ONE * (2 * number) ** 2:
        number *= 2
    return number


def _shards_for_work(dataset: DatasetConfig, num_videos: int) -> int:
    """Return ``shards_for``, but no more shards than there is work for. File sizes stand in for unknown durations."""
    most = shards_for(num_videos)
    entry = dataset.format_entry
    # The videos of a published dataset may not have been downloaded yet, and frames take too long to list.
    if not entry.is_custom or entry.folders_of_frames:
        return most

    num_bytes = 0
    for size in video_sizes(dataset.videos):
        num_bytes += size
        if num_bytes >= most * _BYTES_PER_SHARD:
            break
    return min(most, math.ceil(max(1, num_videos / _VIDEOS_PER_SHARD, num_bytes / _BYTES_PER_SHARD)))


def _min_num_videos(dataset: DatasetConfig) -> int:
    """Return a lower bound on the number of a dataset's videos without parsing its annotations."""
    if not dataset.format_entry.has_line_per_video or dataset.filter != Filter():
        return 0
    paths = [path for path in annotation_paths(dataset).values() if path.suffix in (".csv", ".txt") and path.is_file()]
    return sum(len(read_lines(path)) - 1 for path in paths)


@dataclass(frozen=True)
class _RecordedManifest:
    """The shard count and the size of the dataset when its manifest was last built.

    Attributes:
        description: The manifest's parameters and input digests in the ledger. It is empty if the ledger is lost.
    """

    num_shards: int
    num_listed: int
    num_accepted: int
    description: Mapping[str, Any]

    def has_annotations_of(self, dataset: DatasetConfig) -> bool:
        """Return whether a dataset still has these annotation files and this filter, and so lists the same videos."""
        digests = self.description.get("inputs")
        if not digests or not annotation_paths(dataset):
            return False
        recorded = self.description["parameters"]["dataset"]
        current = non_default(dataset)
        if any(recorded.get(key) != current.get(key) for key in ("format", "annotations", "filter")):
            return False
        return all(as_path(file).is_file() and file_digest(as_path(file)) == value for file, value in digests.items())

    def suits(self, num_videos: int, fresh_shards: int) -> bool:
        """Return whether to keep the shard count for ``num_videos``, which a new folder would give ``fresh_shards``."""
        has_too_few = fresh_shards > 2 * self.num_shards
        has_too_many = 2 * fresh_shards < self.num_shards
        if has_too_few and 2 * self.num_accepted < num_videos:
            # The count was chosen for a sample, even if the annotations listed the whole dataset.
            return False
        if abs(num_videos - self.num_listed) < self.num_shards:
            # So few videos cannot touch every shard.
            return True
        has_similar_size = self.num_listed / 2 < num_videos < 2 * self.num_listed
        return has_similar_size and not (has_too_few or has_too_many)


def _recorded_manifests(layouts: Iterable[Layout], name: str) -> list[_RecordedManifest]:
    """Read the manifests that a dataset has in some output roots. The ledger remembers those that were deleted."""
    manifests = []
    for layout in layouts:
        path = layout.summary(name)
        state = read_state(layout, str(layout.key(path)))
        record = state.description | state.results.get(digest(state.description), {}) or read_record(path) or {}
        num_shards = record.get("parameters", {}).get("dataset", {}).get("num_shards")
        if num_shards is not None:
            counts = record.get("counts") or {}
            num_listed = sum(counts.values())
            manifests.append(_RecordedManifest(num_shards, num_listed, counts.get(ACCEPTED, 0), state.description))
    return manifests


def _count_videos(name: str, dataset: DatasetConfig, manifests: Iterable[_RecordedManifest]) -> int | None:
    """Count the listed videos. Return None for absent or malformed annotations, which the manifest reports."""
    if dataset.synthetic is not None:
        return dataset.synthetic.num_train + dataset.synthetic.num_validation
    if dataset.is_synthetic or missing_data(name, dataset):
        return None

    # Parsing the annotations of Kinetics takes several seconds, and hashing them or counting their lines almost none.
    with suppress(UserError):
        for manifest in manifests:
            if manifest.has_annotations_of(dataset):
                return manifest.num_listed
        num_lines = _min_num_videos(dataset)
        if shards_for(num_lines) == MAX_AUTO_SHARDS:
            return num_lines
        return len(apply_filter(read_listing(dataset).videos, dataset.filter))
    return None


def _automatic_shards(layouts: Iterable[Layout], name: str, dataset: DatasetConfig) -> int | None:
    """Return the shard count that the dataset has in one of the output roots if it still suits, or else a new one."""
    manifests = _recorded_manifests(layouts, name)
    num_videos = None if dataset.keep_manifest else _count_videos(name, dataset, manifests)
    if num_videos is None:
        return manifests[0].num_shards if manifests else None

    fresh_shards = shards_for(num_videos) if dataset.is_synthetic else _shards_for_work(dataset, num_videos)
    for manifest in manifests:
        if manifest.suits(num_videos, fresh_shards):
            return manifest.num_shards
    return fresh_shards


def with_shards(configuration: Config, layouts: Sequence[Layout]) -> Config:
    """Fill in ``num_shards`` for each dataset that lacks it and whose videos can be counted."""
    datasets = dict(configuration.datasets)
    for name, dataset in datasets.items():
        if dataset.num_shards is None and dataset.subset_of is None:
            datasets[name] = dataset.model_copy(update={"num_shards": _automatic_shards(layouts, name, dataset)})
    for name, dataset in datasets.items():
        if dataset.subset_of is not None:
            datasets[name] = dataset.model_copy(update={"num_shards": datasets[dataset.subset_of].num_shards})
    return configuration.model_copy(update={"datasets": datasets})
