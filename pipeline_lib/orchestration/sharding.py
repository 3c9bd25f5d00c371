"""Choose the number of shards for datasets that do not set ``num_shards``.

The number depends on how many videos are listed when the manifest is first built. It is fixed from then on, because
changing it would move videos between shards and recompute all frames and motion.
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
    """Return the shard count: 1 below 7 videos, 2 below 25, then doubling per 4× more videos, up to 256.

    Both the number of jobs and their size grow with the square root of the dataset size. UCF101 and HMDB51 get 64
    shards; Something-Something v2, Kinetics-400 and Kinetics-600 get 256.
    """
    number = 1
    while number < MAX_AUTO_SHARDS and num_videos >= _VIDEOS_OF_ONE * (2 * number) ** 2:
        number *= 2
    return number


def listed_videos(dataset: DatasetConfig, whole: DatasetConfig | None = None) -> list[ListedVideo] | None:
    """List a dataset's videos after the filters of its parent ``whole`` and its own; None if not yet known."""
    # What is absent or malformed is said when something needs it.
    if dataset.is_synthetic or missing_data("", dataset):
        return None
    try:
        videos = read_listing(dataset).videos
        return apply_filter(videos if whole is None else apply_filter(videos, whole.filter), dataset.filter)
    except UserError:
        return None


def _num_listed(dataset: DatasetConfig) -> int | None:
    if dataset.synthetic is not None:
        return dataset.synthetic.num_train + dataset.synthetic.num_validation
    videos = listed_videos(dataset)
    return None if videos is None else len(videos)


def recorded_shards(layout: Layout, name: str) -> int | None:
    """Return the number of shards of a dataset's last manifest, even if it has been deleted; None if there was none."""
    path = layout.summary(name)
    record = read_state(layout, str(layout.key(path))).description or (read_record(path) if path.is_file() else None)
    number: int | None = (record or {}).get("parameters", {}).get("dataset", {}).get("num_shards")
    return number


def with_shards(configuration: Config, layout: Layout) -> Config:
    """Fill in ``num_shards`` for each dataset that lacks it and whose videos can be counted."""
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
