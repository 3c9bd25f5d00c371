"""Train/validation splitting for datasets without official splits, and file name patterns of source videos."""

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import SPLIT
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.schema import ListedVideo

# Generic prefixes from cameras and editors, which do not identify a source.
_GENERIC_PREFIXES = "img|image|mvi|dsc[nf]?|vid|video|mov|movie|pxl|gopr|gx|gh|dji|clip|film|rec|recording"
_PART_NUMBER = r"[_. -]+(?:part|clip|cut|segment|scene|shot|take|p|c|s)?[_. -]?[0-9]+$"

SOURCE_PATTERNS = (
    # UCF101: v_Class_g01_c01
    r"(v_\w+_g[0-9]+)_c[0-9]+$",
    # HMDB51: Movie_class_f_cm_np1_fr_med_0
    r"(?:^|/)([^/]+?)_[a-z_]+_[fuhl]_(?:cm|nm)_np[0-9]_(?:fr|ba|le|ri)_(?:goo|med|bad)_[0-9]+$",
    # NTU RGB+D, by person
    r"S[0-9]{3}C[0-9]{3}(P[0-9]{3})R[0-9]{3}A[0-9]{3}",
    r"(?i)(?:^|[/_-])((?:person|subject|subj|actor|user|participant)[_-]?[0-9]+)",
    # YouTube id, start and end
    r"(?:^|/)([\w-]{11})_[0-9]{6}_[0-9]{6}$",
    # lobby_part3
    rf"(?:^|/)(?!(?i:{_GENERIC_PREFIXES})[_. -]*[0-9]+$)([^/]*[^/0-9_. -]){_PART_NUMBER}",
    # cage1_6_20_88642, VID_20240101_120000
    rf"(?:^|/)([^/]*[^/0-9][0-9]+){_PART_NUMBER}",
)
"""Values for :func:`group_of`, the most specific first."""


def group_of(id: str, pattern: str | None) -> str:
    """Return the capture groups of ``pattern`` in a video ID, joined by ``/``, or "" if it does not match."""
    match = re.search(pattern, id) if pattern is not None else None
    return "/".join(part for part in match.groups() if part) if match is not None else ""


Counts = Counter[tuple[str, ...]]
LEFT_OUT = -1


def _rank(source: str) -> bytes:
    # Tolerate non-UTF-8 names here. Those videos are rejected later.
    return hashlib.sha256(source.encode("utf-8", "backslashreplace")).digest()


def assign_folds(
    videos: Sequence[ListedVideo], num_folds: int, fraction: float, previous: Mapping[str, int] | None = None
) -> dict[str, int]:
    """Assign videos to folds, stratified by class and keeping each group in one. The input order does not matter.

    Args:
        videos: The videos to assign. The result maps their ids to folds.
        num_folds: Number of folds. With 1, fold 0 is held out, and the training videos get fold 1.
        fraction: Fraction of each class to hold out if there is one fold, in [0, 1).
        previous: Video id → fold, for the videos that must not move. A new video follows its group, and is
            ``LEFT_OUT`` if that group spans several folds.
    """
    previous = previous or {}
    if num_folds == 1:
        videos = _with_rarest_label(videos)
    counts: dict[str, Counts] = defaultdict(Counter)
    fold_counts: list[Counts] = [Counter() for _ in range(max(num_folds, 2))]
    folds: dict[str, int] = {}
    for video in videos:
        if video.id in previous:
            fold = previous[video.id]
            folds[video.source] = fold if folds.get(video.source, fold) == fold else LEFT_OUT
    for video in videos:
        if video.source not in folds:
            counts[video.source][video.labels] += 1
            continue
        fold = previous.get(video.id, folds[video.source])
        if fold != LEFT_OUT:
            fold_counts[fold][video.labels] += 1
    folds |= _holdout(counts, fold_counts, fraction) if num_folds == 1 else _balanced(counts, fold_counts)
    return {video.id: previous.get(video.id, folds[video.source]) for video in videos}


def _with_rarest_label(videos: Sequence[ListedVideo]) -> list[ListedVideo]:
    """Keep only the rarest label of each video, because most combinations of labels are too rare to be divided."""
    counts = Counter(label for video in videos for label in video.labels)
    return [
        video._replace(labels=(min(sorted(video.labels), key=counts.__getitem__),)) if video.labels[1:] else video
        for video in videos
    ]


def _holdout(counts: Mapping[str, Counts], fold_counts: Sequence[Counts], fraction: float) -> dict[str, int]:
    """Hold out sources, in hash order, while that brings their classes closer to ``fraction``.

    Every class keeps a training video. A class that is then still missing gives its smallest source.
    """
    held_out_counts = fold_counts[0]
    totals = fold_counts[0] + fold_counts[1]
    for source_counts in counts.values():
        totals.update(source_counts)
    ranked = sorted(counts, key=_rank)
    folds = dict.fromkeys(ranked, 1)

    def hold_out(source: str) -> None:
        if all(held_out_counts[labels] + count < totals[labels] for labels, count in counts[source].items()):
            folds[source] = 0
            held_out_counts.update(counts[source])

    for source in ranked:
        # The change in the squared error, relative to each class's size.
        change = sum(
            n * ((2 * held_out_counts[key] + n) / totals[key] - 2 * fraction) for key, n in counts[source].items()
        )
        if change < 0:
            hold_out(source)
    for source in sorted(ranked, key=lambda source: counts[source].total()):
        if fraction and not all(held_out_counts[labels] for labels in counts[source]):
            hold_out(source)
    return folds


def _balanced(counts: Mapping[str, Counts], fold_counts: list[Counts]) -> dict[str, int]:
    """Assign sources greedily, largest first, to the fold with the fewest videos of their classes."""
    folds = {}
    for source in sorted(counts, key=lambda source: (-counts[source].total(), source)):
        # Minimizing this cost minimizes the increase in the sum of squared counts over folds and classes.
        costs = []
        for fold in fold_counts:
            overlap = sum(fold[labels] * count for labels, count in counts[source].items())
            costs.append((overlap, fold.total()))
        folds[source] = costs.index(min(costs))
        fold_counts[folds[source]].update(counts[source])
    return folds


def fold_subsets(fold: int, num_folds: int) -> tuple[str, ...]:
    """Return a video's subset in each split, given its fold."""
    if fold == LEFT_OUT:
        return ("",) * num_folds
    return tuple("validation" if fold == split else "train" for split in range(num_folds))


def _previous_folds(
    videos: Sequence[ListedVideo],
    record: Mapping[str, Any],
    given_groups: Mapping[str, str],
    contents: Mapping[str, str],
) -> dict[str, int]:
    """Return the folds that ``split.json`` records for the videos, also under an earlier name.

    A video loses its fold if the user changes its group. A renamed one also does if its group now lies elsewhere.
    """
    id_by_content = {content: id for id, content in record["contents"].items() if content}
    folds = {}
    renamed = []
    group_folds = defaultdict(set)
    for video in videos:
        earlier_id = video.id
        if record["contents"].get(video.id) != contents[video.id]:
            earlier_id = id_by_content.get(contents[video.id], video.id)
        fold, group = record["videos"].get(earlier_id, (None, None))
        if group == given_groups[video.id]:
            folds[video.id] = fold
            group_folds[video.source].add(fold)
            if earlier_id != video.id:
                renamed.append(video)
    for video in renamed:
        if len(group_folds[video.source]) > 1:
            del folds[video.id]
    return folds


def split_videos(
    videos: Sequence[ListedVideo],
    pool: set[str],
    given_groups: Mapping[str, str],
    contents: Mapping[str, str],
    dataset: DatasetConfig,
    folder: Path,
) -> list[ListedVideo]:
    """Set the final subsets, and record them in ``split.json`` so that no later build moves a video.

    Args:
        videos: All videos, with their final groups.
        pool: The ids of those to divide into folds.
        given_groups: The annotated group of each usable video by id. The others take no part in the balance.
        contents: The ``content_key`` of each usable video by id.
        dataset: The settings of the split. Each choice of them has its own record, so a change can be undone.
        folder: The manifest's folder.
    """
    num_folds = dataset.num_splits
    settings = [num_folds, dataset.validation_fraction if num_folds == 1 else None, dataset.infers_groups]
    record: dict[str, Any] = {"settings": settings, "videos": {}, "contents": {}}
    others = []
    if (folder / SPLIT).is_file():
        stored = read_checked_json(folder / SPLIT)
        for entry in (stored, *stored.get("others", ())):
            earlier = {key: entry.get(key, {}) for key in record}
            if earlier["settings"] == settings:
                record = earlier
            else:
                others.append(earlier)
    if others:
        record["others"] = others

    usable = [video for video in videos if video.id in pool and video.id in given_groups]
    previous = _previous_folds(usable, record, given_groups, contents)
    folds = assign_folds(usable, num_folds, dataset.validation_fraction, previous)
    if pool:
        # Entries of absent videos stay, because they may come back.
        for id, fold in folds.items():
            if fold != LEFT_OUT:
                record["videos"][id] = [fold, given_groups[id]]
                record["contents"][id] = contents[id]
        write_checked_json(folder / SPLIT, record)

    return [
        video._replace(subsets=fold_subsets(folds.get(video.id, num_folds), num_folds)) if video.id in pool else video
        for video in videos
    ]
