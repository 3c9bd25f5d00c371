"""How many shards a dataset has, where its ``num_shards`` is not set.

The number follows from how many videos are listed when the manifest is first made. After that it stays: a video's shard
depends on it, so that another number would make all frames and all motion again.
"""

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import read_state
from pipeline_lib.artifacts.records import read_record
from pipeline_lib.config.data import MAX_AUTO_SHARDS, DatasetConfig
from pipeline_lib.config.path_checks import missing_data
from pipeline_lib.config.root import Config
from pipeline_lib.data.datasets.importers import read_listing
from pipeline_lib.data.manifest.filters import apply_filter
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.utils.errors import UserError

# A dataset of S shards has at least this times S² videos: 6,400 in 64 shards, so that HMDB51, with 6,766, has 64.
_VIDEOS_OF_ONE = 6400 / 64**2


def shards_for(num_videos: int) -> int:
    """The shards of so many listed videos: 1 below 7, 2 below 25, and twice as many at each fourfold, up to 256.

    So both the number of jobs and the size of each grow with the dataset, as its square root. On the complete lists
    these are UCF101 and HMDB51 in 64 shards, Something-Something v2, Kinetics-400 and Kinetics-600 in 256.

    Args:
        num_videos: listed, after the dataset's filter.
    """
    number = 1
    while number < MAX_AUTO_SHARDS and num_videos >= _VIDEOS_OF_ONE * (2 * number) ** 2:
        number *= 2
    return number


def listed_videos(dataset: DatasetConfig, whole: DatasetConfig | None = None) -> list[ListedVideo] | None:
    """The videos that a dataset lists, after its filter; None if they are not known yet.

    Args:
        dataset: whose list is read.
        whole: the dataset that it is a part of. Its filter comes first.
    """
    # What is absent or malformed is said when something needs it.
    if dataset.is_generated or missing_data("", dataset):
        return None
    try:
        videos = read_listing(dataset).videos
        return apply_filter(videos if whole is None else apply_filter(videos, whole.filter), dataset.filter)
    except UserError:
        return None


def _num_listed(dataset: DatasetConfig) -> int | None:
    if dataset.generated is not None:
        return dataset.generated.num_train + dataset.generated.num_validation
    videos = listed_videos(dataset)
    return None if videos is None else len(videos)


def recorded_shards(layout: Layout, name: str) -> int | None:
    """Return the number of shards of a dataset's last manifest, even if it has been deleted; None if there was none."""
    path = layout.summary(name)
    record = read_state(layout, str(layout.key(path))).description or (read_record(path) if path.is_file() else None)
    number: int | None = (record or {}).get("parameters", {}).get("dataset", {}).get("num_shards")
    return number


def with_shards(configuration: Config, layout: Layout) -> Config:
    """The configuration with a number of shards for each dataset that has none and whose videos can be counted."""
    datasets = dict(configuration.datasets)
    for name, dataset in datasets.items():
        if dataset.num_shards is not None or dataset.subset_of is not None:
            continue
        number = recorded_shards(layout, name)
        if number is None:
            listed = _num_listed(dataset)
            number = None if listed is None else shards_for(listed)
        datasets[name] = dataset.model_copy(update={"num_shards": number})
    for name, dataset in datasets.items():
        if dataset.subset_of is not None:
            datasets[name] = dataset.model_copy(update={"num_shards": datasets[dataset.subset_of].num_shards})
    return configuration.model_copy(update={"datasets": datasets})
