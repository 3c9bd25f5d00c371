"""Merge videos into groups that a split must not divide: by given group, file name, and content."""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress

import numpy as np
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.manifest.data_checks import Finding, first_few
from pipeline_lib.data.manifest.matching import split_suffix
from pipeline_lib.data.manifest.probe import Probe
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.data.manifest.signatures import decode_signatures, similar_pairs
from pipeline_lib.data.manifest.split import SOURCE_PATTERNS, group_of

# Cosine similarities of signatures. They favor precision over recall.
_SAME_SCENE, _NEAR_IDENTICAL = 0.45, 0.96
# A group with more than this fraction of its classes leaves too little for the other side of the split.
_MAX_FRACTION, _MAX_PIECE_FRACTION = 2 / 3, 1 / 4


@dataclass
class Grouping:
    """The result of :func:`group_videos`.

    Attributes:
        groups: Each video's group, or "" if it has no given group and resembles no other video.
        evidence: What was compared, as nouns.
        doubt: A sentence that says why even a split by these groups may leak, or empty.
        findings: Duplicates, contradicting labels and shared scenes.
    """

    groups: list[str]
    evidence: list[str]
    doubt: str
    findings: list[Finding]


def _codes(keys: Iterable[Hashable]) -> np.ndarray:
    """Partition the rows by key. A row with an empty key stays alone."""
    first: dict[Hashable, int] = {}
    return np.array([first.setdefault(key, row) if key else row for row, key in enumerate(keys)], np.int64)


def _merge(*partitions: np.ndarray, pairs: np.ndarray | None = None) -> np.ndarray:
    """Join partitions and linked pairs. A partition gives each row the first row of its part."""
    rows = np.arange(len(partitions[0]))
    edges = np.vstack([*(np.c_[rows, partition] for partition in partitions), *([] if pairs is None else [pairs])])
    graph = coo_array((np.ones(len(edges), bool), edges.T), shape=(len(rows), len(rows)))
    components = connected_components(graph, directed=False)[1]
    return np.asarray(np.unique(components, return_index=True)[1][components])


def _sizes(partition: np.ndarray, weights: np.ndarray | None = None) -> np.ndarray:
    """Return the (weighted) size of each row's part."""
    return np.asarray(np.bincount(partition, weights)[partition])


def _fractions(partition: np.ndarray, classes: np.ndarray, counted: np.ndarray) -> np.ndarray:
    """Return how much of its classes each row's part holds, averaged over the part's ``counted`` rows."""
    cells = np.unique(partition * len(classes) + classes, return_inverse=True)[1]
    fractions = counted * _sizes(cells, counted) / np.maximum(_sizes(classes, counted), 1)
    return np.asarray(_sizes(partition, fractions) / np.maximum(_sizes(partition, counted), 1))


def _members(partition: np.ndarray) -> list[list[int]]:
    """List the rows of each part that has several."""
    members = defaultdict(list)
    for row in np.flatnonzero(_sizes(partition) > 1):
        members[partition[row]].append(int(row))
    return list(members.values())


def _duplicates(
    videos: Sequence[ListedVideo], probes: Sequence[Probe], signatures: np.ndarray | None
) -> tuple[np.ndarray, np.ndarray]:
    """Partition the videos into copies of one another: without and with mirrored copies."""
    copies = _codes(
        probe.content_digest and (probe.content_digest, video.trim and (video.start, video.end))
        for video, probe in zip(videos, probes, strict=True)
    )
    if signatures is None:
        return copies, copies
    # A signature describes the whole file, so it says nothing about a segment.
    is_whole = np.array([not video.trim for video in videos] * 2)
    parts = [np.concatenate([signatures[name], signatures[name][..., ::-1]]) for name in ("scene", "change")]
    pairs = similar_pairs(parts, _NEAR_IDENTICAL)[0]
    pairs = pairs[is_whole[pairs].all(axis=1)]
    plain = _merge(np.r_[copies, copies + len(videos)], pairs=pairs)[: len(videos)]
    return plain, _merge(copies, pairs=pairs % len(videos))


def _duplicate_findings(videos: Sequence[ListedVideo], plain: np.ndarray, copies: np.ndarray) -> Iterator[Finding]:
    if sets := _members(copies):
        yield Finding(
            "duplicates",
            "info",
            "Some videos are identical or nearly so, such as re-encoded, resized or mirrored copies.",
            sum(map(len, sets)),
            "They form one group. Each of them counts in training and in the metrics.",
            "Remove the copies.",
            first_few(" = ".join(videos[row].id for row in rows[:3]) for rows in sets),
        )
    if sets := [rows for rows in _members(plain) if len({frozenset(videos[row].labels) for row in rows}) > 1]:
        by_label = [{"|".join(videos[row].labels): videos[row].id for row in rows[::-1]} for rows in sets]
        yield Finding(
            "contradicting_labels",
            "warning",
            "Identical or nearly identical videos have different labels.",
            sum(map(len, sets)),
            "Each copy keeps its label.",
            "Correct the labels, or remove the wrong copies.",
            first_few((" = ".join(f"{ids[label]} ({label})" for label in sorted(ids)) for ids in by_label), 20),
        )


def _sources_by_name(videos: Sequence[ListedVideo], in_pool: np.ndarray) -> list[str]:
    """Return the source that each file name tells, or "". Videos with a given group have none."""
    stems = [split_suffix(video.names[0])[0] for video in videos]
    # The segments of a file have its name as their group, which is no choice of the user's.
    stems = [stem if video.group in ("", stem) else "" for stem, video in zip(stems, videos, strict=True)]
    strata = _codes((video.labels, drawn or video.subsets) for video, drawn in zip(videos, in_pool, strict=True))
    sources = [""] * len(videos)
    for pattern in SOURCE_PATTERNS:
        keys = ["" if source else group_of(stem, pattern) for source, stem in zip(sources, stems, strict=True)]
        partition = _codes(keys)
        # What most names of a class or subset share (walk_01, walk_02, …) is no source.
        is_source = (_sizes(partition) > 1) & (_fractions(partition, strata, np.ones(len(keys))) <= _MAX_FRACTION)
        sources = [key if ok else source for source, key, ok in zip(sources, keys, is_source, strict=True)]
    return sources


def _shared_numbers(
    videos: Sequence[ListedVideo], in_pool: np.ndarray, classes: np.ndarray, scene_pairs: np.ndarray
) -> list[str]:
    """Return the numbers that end the names (up_07, down_07) as sources, unless they appear to be counters."""
    numbers = np.array([group_of(video.id, "([0-9]+)$") for video in videos])
    agree = numbers[scene_pairs[:, 0]] == numbers[scene_pairs[:, 1]]
    partition = _codes(numbers)
    # Counters that start anew with every source (movie_0, movie_1, other_0) give much of a class the same number.
    is_common = _fractions(partition, classes, np.ones(len(videos))).max() > _MAX_FRACTION / 2
    if (_sizes(partition) > 1).mean() < 0.9 or (agree.mean() < 1 / 4 if len(agree) else is_common):
        return []
    # This is too weak a hint to accuse a given split of leaking.
    return list(map(str, np.where(in_pool, numbers, "")))


def _merge_scenes(
    known: np.ndarray,
    is_named: np.ndarray,
    links: tuple[np.ndarray, np.ndarray],
    classes: np.ndarray,
    counted: np.ndarray,
    needed: int,
) -> tuple[np.ndarray, np.ndarray]:
    """Merge the ``known`` groups that show one scene. Also return the rows whose scene was too large to stay whole.

    Such a scene, typically that of a single fixed camera, is divided by raising the threshold until the pieces are
    small. Its most similar videos stay together. Between videos with a named source, the names decide.
    """

    def too_large(partition: np.ndarray, limit: float) -> np.ndarray:
        are_too_few = len(np.unique(partition[counted > 0])) < needed
        is_merged = _sizes(partition) > _sizes(known)
        return np.asarray(is_merged & (are_too_few | (_fractions(partition, classes, counted) > limit)))

    pairs, similarities = links
    partition = _merge(known, pairs=pairs)
    # A few similar scenes can chain many named sources together, so these get less room.
    are_named = _sizes(partition, is_named) > _sizes(partition) / 2
    is_divided = too_large(partition, _MAX_FRACTION) | (are_named & too_large(partition, _MAX_FRACTION / 2))
    is_kept = ~(is_divided & is_named)[pairs].all(axis=1)
    for threshold in np.arange(_SAME_SCENE, 1.05, 0.05):
        partition = _merge(known, pairs=pairs[is_kept])
        is_cut = is_divided & too_large(partition, _MAX_PIECE_FRACTION)
        is_kept &= ~is_cut[pairs].any(axis=1) | (similarities >= threshold)
    return _merge(known, pairs=pairs[is_kept]), is_divided


def group_videos(
    videos: Sequence[ListedVideo], probes: Sequence[Probe], in_pool: Sequence[bool], dataset: DatasetConfig
) -> Grouping:
    """Merge the given groups, sources named in file names, copies, and videos of one scene and camera.

    ``videos`` are usable, labeled and sorted by id. Those ``in_pool`` are still to be split, so they must not collapse
    into too few groups. Without ``infers_groups``, only given groups and identical files count.
    """
    names = [video.group for video in videos]
    # The chunks of a long recording are named after it, and so is their group unless the user gives one.
    are_recordings = dataset.window is not None and all(one.id.rpartition("_")[0] == one.group for one in videos)
    evidence = ["recordings" if are_recordings else "given groups"] * any(names)
    evidence += ["identical files"] * any(probe.content_digest for probe in probes)
    has_signatures = dataset.infers_groups and any(probe.signature for probe in probes)
    signatures = decode_signatures([probe.signature for probe in probes]) if has_signatures else None
    plain, copies = _duplicates(videos, probes, signatures)
    findings, doubt = list(_duplicate_findings(videos, plain, copies)), ""
    partition = _merge(_codes(video.group or video.id for video in videos), copies)
    pool = np.array(in_pool)
    classes, counted = _codes((video.labels,) for video in videos), (pool | ~pool.any()).astype(float)
    needed = max(2, dataset.cross_validation or dataset.num_splits) if pool.any() else 0
    uses_names = dataset.infers_groups and dataset.group_pattern is None
    links = similar_pairs([np.zeros(0) if signatures is None else signatures["scene"]], _SAME_SCENE)
    sources = _sources_by_name(videos, pool) if uses_names else []
    if uses_names and not any(sources) and not any(names):
        sources = _shared_numbers(videos, pool, classes, links[0])
    if any(sources):
        merged = _merge(partition, _codes(sources))
        if len(np.unique(merged[counted > 0])) >= min(needed, len(np.unique(partition[counted > 0]))):
            partition, names = merged, [source or name for source, name in zip(sources, names, strict=True)]
            evidence.append(f"file names (sources such as {max(sources)})")
    if signatures is not None:
        evidence += ["near-identical videos", "scenes"]
        known, is_named = partition, np.array([bool(name) for name in names])
        partition, is_divided = _merge_scenes(known, is_named, links, classes, counted, needed)
        findings += _scene_findings(videos, partition, known, is_divided, is_named)
        if any(finding.check == "one_scene" and finding.level == "warning" for finding in findings):
            doubt = "It may be optimistic: both sides show the same scene."
    elif dataset.infers_groups and not any(names):
        doubt = "It may be optimistic: no groups are known, and only `probe: decode` compares the content."
    elif are_recordings:
        doubt = "Scenes were not compared. If recordings share a subject or a session, name it in the column `group`."
    # Prefer a name that the user knows.
    best: dict[int, tuple[bool, str]] = {}
    for part, name, video in zip(partition.tolist(), names, videos, strict=True):
        best[part] = min(best.get(part, (True, video.id)), (not name, name or video.id))
    is_grouped = (_sizes(partition) > 1) | [bool(name) for name in names]
    groups = [best[part][1] if ok else "" for part, ok in zip(partition.tolist(), is_grouped, strict=True)]
    return Grouping(groups, evidence, doubt, findings)


def _scene_findings(
    videos: Sequence[ListedVideo],
    partition: np.ndarray,
    known: np.ndarray,
    is_divided: np.ndarray,
    is_named: np.ndarray,
) -> Iterator[Finding]:
    if is_divided.any():
        yield Finding(
            "one_scene",
            "info" if is_named[is_divided].mean() > 0.5 else "warning",
            "Shared scenes link too many videos to keep them on one side, as with one fixed camera. The metrics do not "
            "tell how the model does in another place.",
            int(is_divided.sum()),
            "A scene may be on both sides of the split. Known groups and the most similar videos stay together.",
            "Name each video's session or subject in a CSV column `group`, or add recordings of other scenes.",
            first_few(sorted({label for video in compress(videos, is_divided) for label in video.labels})),
        )
    scenes = [rows for rows in _members(partition) if not is_divided[rows[0]] and len(set(known[rows])) > 1]
    if scenes:
        yield Finding(
            "scenes",
            "info",
            f"{len(scenes)} scene(s) occur in several videos, which probably come from one recording.",
            sum(map(len, scenes)),
            "The videos of a scene form one group.",
            "If they are unrelated, set `infer_groups: false`.",
            first_few(f"{videos[rows[0]].id} (+{len(rows) - 1})" for rows in scenes),
        )
