"""Train/validation splitting for datasets without official splits."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Sequence

from pipeline_lib.data.manifest.schema import ListedVideo


def divide(videos: Sequence[ListedVideo], share: float) -> list[ListedVideo]:
    """Assign videos to train and validation, stratified by class and keeping each group in one subset.

    Groups stay together because videos from the same source are correlated. The result is deterministic and independent
    of the input order.

    Args:
        videos: Videos whose ``subsets`` are replaced. Its length gives the number of splits; more than one means k-fold
            cross-validation.
        share: Fraction of each class to hold out, in [0, 1). Used only with a single split.
    """
    num_splits = max((len(video.subsets) for video in videos), default=1)
    held_out = [_stratified_holdout(videos, share)] if num_splits == 1 else _folds(videos, num_splits)
    return [
        video._replace(subsets=tuple("validation" if _source(video) in sources else "train" for sources in held_out))
        for video in videos
    ]


def cross_validation_splits(videos: Sequence[ListedVideo], num_folds: int) -> list[ListedVideo]:
    """Replace each video's given subset with its subsets in the splits of ``DatasetConfig.cross_validation``."""
    # Beside a test set, the validation videos are not needed for the evaluation.
    pool = ("train", "validation") if any(video.subsets[0] == "test" for video in videos) else ("train",)
    folds = _folds([video for video in videos if video.subsets[0] in pool], num_folds)

    def subsets(video: ListedVideo) -> tuple[str, ...]:
        given = video.subsets[0]
        if given in pool:
            return *("validation" if _source(video) in fold else "train" for fold in folds), given, "train"
        if given in ("validation", "test"):
            return *[""] * num_folds, given, "train" if given == "validation" else "validation"
        return (given,) * (num_folds + 2)

    return [video._replace(subsets=subsets(video)) for video in videos]


def _source(video: ListedVideo) -> str:
    return video.group or video.id


def _rank(source: str) -> bytes:
    # Tolerate non-UTF-8 names here. Those videos are rejected later.
    return hashlib.sha256(source.encode("utf-8", "backslashreplace")).digest()


def _stratified_holdout(videos: Sequence[ListedVideo], share: float) -> set[str]:
    """Hold out a fraction of each class's sources, in hash order, and at least one if it has two or more.

    Every class keeps a training source, so with multi-class sources some classes may get no validation source. Classes
    with the fewest sources go first.
    """
    sources_of_class: dict[tuple[str, ...], set[str]] = defaultdict(set)
    for video in videos:
        sources_of_class[video.labels].add(_source(video))
    classes_of_source: dict[str, list[tuple[str, ...]]] = defaultdict(list)
    for labels, sources in sources_of_class.items():
        for source in sources:
            classes_of_source[source].append(labels)
    num_remaining = {labels: len(sources) for labels, sources in sources_of_class.items()}
    validation: set[str] = set()
    training: set[str] = set()
    for labels in sorted(sources_of_class, key=lambda labels: (num_remaining[labels], labels)):
        ranked = sorted(sources_of_class[labels], key=_rank)
        quota = round(len(ranked) * share) or (1 if share > 0 and len(ranked) > 1 else 0)
        # Multi-class groups may already have been assigned by an earlier class.
        quota -= sum(source in validation for source in ranked)
        for source in ranked:
            if source in validation or source in training:
                continue
            if quota > 0 and all(num_remaining[key] > 1 for key in classes_of_source[source]):
                validation.add(source)
                quota -= 1
                for key in classes_of_source[source]:
                    num_remaining[key] -= 1
            else:
                training.add(source)
    return validation


def _folds(videos: Sequence[ListedVideo], num_folds: int) -> list[set[str]]:
    """Assign sources greedily, largest first, to the fold with the fewest videos of their classes."""
    counts: dict[str, Counter[tuple[str, ...]]] = defaultdict(Counter)
    for video in videos:
        counts[_source(video)][video.labels] += 1
    fold_counts: list[Counter[tuple[str, ...]]] = [Counter() for _ in range(num_folds)]
    folds: list[set[str]] = [set() for _ in range(num_folds)]
    for source in sorted(counts, key=lambda source: (-counts[source].total(), source)):
        # Minimizing this cost minimizes the increase in the sum of squared counts over folds and classes.
        costs = [sum(fold[labels] * count for labels, count in counts[source].items()) for fold in fold_counts]
        best = min(range(num_folds), key=lambda fold: (costs[fold], fold_counts[fold].total()))
        folds[best].add(source)
        fold_counts[best] += counts[source]
    return folds
