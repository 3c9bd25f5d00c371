"""Merge videos into groups that a split must not divide: by given group, file name, and content.

A *partition* is an int64 (N,) array that gives each video the index of the first video of its part.

All similar videos are found exactly. They are compared in blocks, so that memory grows only linearly.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations_with_replacement
from typing import NamedTuple

import numpy as np
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components, minimum_spanning_tree

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.matching import video_id
from pipeline_lib.datasets.schema import Finding, ListedVideo
from pipeline_lib.datasets.split import SOURCE_PATTERNS, group_of
from pipeline_lib.utils.errors import first_few
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.signatures import decode_signatures

_BLOCK_SIZE = 2048

# Cosine similarities of signatures. They favor precision over recall.
SAME_SCENE = 0.45
_NEAR_IDENTICAL = 0.96
# A group with more than this fraction of its classes leaves too little for the other side of the split.
_MAX_FRACTION = 2 / 3
_MAX_PIECE_FRACTION = 1 / 4
# Scenes reveal the class if knowing them raises the accuracy of a guess by more than this.
_MAX_SCENE_GAIN = 0.1
_GROUP_ADVICE = "If videos share a subject or a session, give them the same `group` (docs/labels.md)."


class Links(NamedTuple):
    """Pairs of similar videos: their int64 (M, 2) row indices, and their (M,) cosine similarities."""

    pairs: np.ndarray
    similarities: np.ndarray


def similar_pairs(
    descriptors: Sequence[np.ndarray], threshold: float, mirrored: Sequence[np.ndarray] | None = None
) -> Links:
    """Link the rows whose cosine similarity, averaged over the descriptors, reaches ``threshold``.

    All pairs are compared. Only a maximum spanning forest is returned, which has fewer than N links and the same
    connected components at every threshold.

    Args:
        descriptors: Arrays of shape (N, …). Put the smallest first: the others are compared only where they can matter.
        threshold: Smallest similarity, above 0.
        mirrored: The descriptors of the mirror images, to compare each row with those of the other rows instead.
    """
    num_rows = len(descriptors[0])
    blocks = [np.arange(start, min(start + _BLOCK_SIZE, num_rows)) for start in range(0, num_rows, _BLOCK_SIZE)]
    queries = [_normalize(descriptor) for descriptor in descriptors]
    keys = queries if mirrored is None else [_normalize(descriptor) for descriptor in mirrored]
    edges = [np.zeros((0, 3))]
    for rows, columns in combinations_with_replacement(blocks, 2):
        edges.append(np.reshape(list(_block_edges(queries, keys, rows, columns, threshold)), (-1, 3)))
    first, second, similarities = np.concatenate(edges).T
    # SciPy takes a weight of 0 for a missing edge, so the distances start at 1.
    graph = coo_array((2 - similarities, (first.astype(np.int32), second.astype(np.int32))), (num_rows, num_rows))
    forest = minimum_spanning_tree(graph).tocoo()
    return Links(np.column_stack([forest.row, forest.col]).astype(np.int64), 2 - forest.data)


def _normalize(descriptor: np.ndarray) -> np.ndarray:
    """Flatten (N, …) to float32 (N, D) rows of unit length. Rows of zeros stay zeros."""
    vectors = descriptor.reshape(len(descriptor), np.prod(descriptor.shape[1:])).astype(np.float32)
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True) + 1e-9
    return vectors


def _block_edges(
    queries: Sequence[np.ndarray], keys: Sequence[np.ndarray], rows: np.ndarray, columns: np.ndarray, threshold: float
) -> Iterator[tuple[int, int, float]]:
    """Yield a maximum spanning forest of the links between two blocks, as (row, column, similarity)."""
    total = np.zeros(())
    for index, (query, key) in enumerate(zip(queries, keys, strict=True)):
        similarities = query[rows] @ key[columns].T
        if index:
            similarities += total
        # Each descriptor that is still to come adds at most 1.
        num_left = len(queries) - index - 1
        is_possible = similarities >= threshold * len(queries) - num_left
        if rows[-1] >= columns[0]:
            is_possible &= rows[:, None] < columns

        has_row = is_possible.any(axis=1)
        has_column = is_possible.any(axis=0)
        if not has_row.any():
            return
        rows = rows[has_row]
        columns = columns[has_column]
        total = similarities[has_row][:, has_column]

    for row, column in _spanning_tree(total):
        similarity = total[row, column] / len(queries)
        if similarity >= threshold:
            yield rows[row], columns[column], similarity


def _spanning_tree(weights: np.ndarray) -> Iterator[tuple[int, int]]:
    """Yield the (row, column) edges of the maximum spanning tree of a complete bipartite graph (Prim's algorithm).

    Unlike SciPy's, it need not sort the edges, of which a block has millions if one camera has recorded all videos.
    """
    num_rows = len(weights)
    # The rows are the first nodes, and the columns the others.
    transposed = np.ascontiguousarray(weights.T)
    best = np.full(sum(weights.shape), -np.inf, np.float32)
    parents = np.zeros(len(best), np.int64)
    is_outside = np.ones(len(best), bool)
    node = 0
    for _ in range(len(best) - 1):
        is_outside[node] = False
        best[node] = -np.inf
        neighbors = slice(num_rows, None) if node < num_rows else slice(num_rows)
        offers = weights[node] if node < num_rows else transposed[node - num_rows]
        is_better = is_outside[neighbors] & (offers > best[neighbors])
        best[neighbors][is_better] = offers[is_better]
        parents[neighbors][is_better] = node
        node = int(best.argmax())
        row, column = sorted((node, int(parents[node])))
        yield row, column - num_rows


@dataclass
class Grouping:
    """The result of :func:`group_videos`.

    Attributes:
        groups: Each video's group, or "" if it has no given group and resembles no other video.
        evidence: What the videos of a group share, as nouns.
        doubt: A sentence that says why even a split by these groups may leak, or empty.
        findings: Duplicates, contradicting labels, shared scenes and merged groups.
    """

    groups: list[str] = field(default_factory=list)
    evidence: list[str] = field(default_factory=list)
    doubt: str = ""
    findings: list[Finding] = field(default_factory=list)


def _partition_by(keys: Iterable[Hashable]) -> np.ndarray:
    """Partition the rows by key. A row with an empty key stays alone."""
    first: dict[Hashable, int] = {}
    return np.array([first.setdefault(key, row) if key else row for row, key in enumerate(keys)], np.int64)


def _merge(partition: np.ndarray, pairs: np.ndarray) -> np.ndarray:
    """Join the parts that the (M, 2) pairs of rows link."""
    edges = np.vstack([_pairs_of(partition), pairs])
    graph = coo_array((np.ones(len(edges), bool), edges.T), shape=(len(partition), len(partition)))
    components = connected_components(graph, directed=False)[1]
    first_rows = np.unique(components, return_index=True)[1]
    return np.asarray(first_rows[components])


def _pairs_of(partition: np.ndarray) -> np.ndarray:
    """Pair each row with the first row of its part."""
    return np.column_stack([np.arange(len(partition)), partition])


def _sizes(partition: np.ndarray, weights: np.ndarray | None = None) -> np.ndarray:
    """Return the (weighted) size of each row's part."""
    return np.asarray(np.bincount(partition, weights)[partition])


def _fractions(partition: np.ndarray, classes: np.ndarray, is_counted: np.ndarray) -> np.ndarray:
    """Return how much of its classes each row's part holds, averaged over the part's counted rows."""
    cells = np.unique(partition * len(classes) + classes, return_inverse=True)[1]
    fractions = is_counted * _sizes(cells, is_counted) / np.maximum(_sizes(classes, is_counted), 1)
    return np.asarray(_sizes(partition, fractions) / np.maximum(_sizes(partition, is_counted), 1))


def _members(partition: np.ndarray) -> list[list[int]]:
    """List the rows of each part that has several."""
    members = defaultdict(list)
    for row in np.flatnonzero(_sizes(partition) > 1):
        members[partition[row]].append(int(row))
    return list(members.values())


def _given_group(video: ListedVideo) -> str:
    """Return the group that the user chose, or "". The segments of a file get its name as their group without one."""
    return "" if video.group == video_id(video.names[0]) else video.group


def _duplicates(
    videos: Sequence[ListedVideo], probes: Sequence[Probe], signatures: np.ndarray | None
) -> tuple[np.ndarray, np.ndarray]:
    """Partition the videos into copies of one another: without and with mirrored copies."""
    identical = _partition_by(
        video.content_key(probe.content_digest) for video, probe in zip(videos, probes, strict=True)
    )
    if signatures is None:
        return identical, identical
    # A signature describes the whole file, so it says nothing about a segment.
    whole = np.flatnonzero([not video.trim for video in videos])
    descriptors = [signatures["change"][whole], signatures["scene"][whole]]
    mirrored = [descriptor[..., ::-1] for descriptor in descriptors]
    plain = _merge(identical, whole[similar_pairs(descriptors, _NEAR_IDENTICAL).pairs])
    return plain, _merge(plain, whole[similar_pairs(descriptors, _NEAR_IDENTICAL, mirrored).pairs])


def _duplicate_findings(
    videos: Sequence[ListedVideo], plain: np.ndarray, copies: np.ndarray, unit: str
) -> Iterator[Finding]:
    duplicates = []
    for rows in _members(copies):
        duplicates.append([videos[row].id for row in rows])
    if duplicates:
        yield Finding(
            "duplicates",
            "info",
            f"Copies of the same {unit} are kept together in the split.",
            sum(map(len, duplicates)),
            "They may be re-encoded, resized or mirrored. Each counts in training and in the metrics.",
            examples=first_few(" = ".join(ids[:3]) for ids in duplicates),
        )

    contradictions = []
    num_videos = 0
    for rows in _members(plain):
        if len({frozenset(videos[row].labels) for row in rows}) > 1:
            id_by_label = {"|".join(videos[row].labels): videos[row].id for row in reversed(rows)}
            contradictions.append(" = ".join(f"{id} ({label})" for label, id in sorted(id_by_label.items())))
            num_videos += len(rows)
    if contradictions:
        yield Finding(
            "contradicting_labels",
            "warning",
            f"Identical or nearly identical {unit}s have different labels.",
            num_videos,
            "Each copy keeps its label.",
            "Correct the labels, or remove the wrong copies.",
            first_few(contradictions, 20),
        )


def _sources_by_name(videos: Sequence[ListedVideo], in_pool: np.ndarray) -> list[str]:
    """Parse each video's source from its file name; "" if no pattern matches or the video has a given group."""
    stems = ["" if _given_group(video) else video_id(video.names[0]) for video in videos]
    strata = _partition_by((video.labels, drawn or video.subsets) for video, drawn in zip(videos, in_pool, strict=True))
    sources = [""] * len(videos)
    for pattern in SOURCE_PATTERNS:
        keys = ["" if source else group_of(stem, pattern) for source, stem in zip(sources, stems, strict=True)]
        partition = _partition_by(keys)
        # What most names of a class or subset share (walk_01, walk_02, …) is no source.
        is_source = (_sizes(partition) > 1) & (_fractions(partition, strata, np.ones(len(keys))) <= _MAX_FRACTION)
        for row in np.flatnonzero(is_source):
            sources[row] = keys[row]
    return sources


def _shared_numbers(
    videos: Sequence[ListedVideo], in_pool: np.ndarray, classes: np.ndarray, scene_pairs: np.ndarray
) -> list[str]:
    """Return the numbers that end the names (up_07, down_07) as sources, unless they appear to be counters."""
    numbers = np.array([group_of(video.id, "([0-9]+)$") for video in videos])
    partition = _partition_by(numbers)
    if len(scene_pairs):
        are_counters = np.mean(numbers[scene_pairs[:, 0]] == numbers[scene_pairs[:, 1]]) < 1 / 4
    else:
        # Counters that start anew with every source (movie_0, movie_1, other_0) give much of a class the same number.
        are_counters = _fractions(partition, classes, np.ones(len(videos))).max() > _MAX_FRACTION / 2
    if are_counters or (_sizes(partition) > 1).mean() < 0.9:
        return []
    # This is too weak a hint to accuse a given split of leaking.
    return list(map(str, np.where(in_pool, numbers, "")))


def _merge_scenes(
    initial: np.ndarray,
    is_named: np.ndarray,
    links: Links,
    classes: np.ndarray,
    is_counted: np.ndarray,
    min_groups: int,
) -> tuple[np.ndarray, np.ndarray]:
    """Merge the ``initial`` groups that show one scene. Also return the rows whose scene was too large to stay whole.

    Such a scene, typically that of a single fixed camera, is divided by raising the threshold until the pieces are
    small. Its most similar videos stay together. Between videos with a named source, the names decide.
    """

    def too_large(partition: np.ndarray, limit: float) -> np.ndarray:
        are_too_few = len(np.unique(partition[is_counted])) < min_groups
        is_merged = _sizes(partition) > _sizes(initial)
        return np.asarray(is_merged & (are_too_few | (_fractions(partition, classes, is_counted) > limit)))

    partition = _merge(initial, links.pairs)
    # A few similar scenes can chain many named sources together, so these get less room.
    are_named = _sizes(partition, is_named) > _sizes(partition) / 2
    is_divided = too_large(partition, _MAX_FRACTION) | (are_named & too_large(partition, _MAX_FRACTION / 2))
    is_kept = ~(is_divided & is_named)[links.pairs].all(axis=1)
    for threshold in np.arange(SAME_SCENE, 1.05, 0.05):
        partition = _merge(initial, links.pairs[is_kept])
        is_cut = is_divided & too_large(partition, _MAX_PIECE_FRACTION)
        is_kept &= ~is_cut[links.pairs].any(axis=1) | (links.similarities >= threshold)
    return _merge(initial, links.pairs[is_kept]), is_divided


def _scene_gain(partition: np.ndarray, links: Links, classes: np.ndarray) -> float:
    """Return by how much the scenes that span several groups raise the accuracy of guessing the most common class."""
    most_common = np.bincount(classes).argmax()
    num_gained = 0
    for rows in _members(_merge(np.arange(len(partition)), links.pairs)):
        if len(set(partition[rows])) > 1:
            counts = np.bincount(classes[rows], minlength=most_common + 1)
            num_gained += counts.max() - counts[most_common]
    return float(num_gained) / len(classes)


def _scene_doubt(divided: Sequence[ListedVideo], scene_gain: float) -> str:
    """Explain why the videos of a scene that the split divides may inflate the metrics, or return an empty string.

    A single fixed camera is harmless if the user's groups keep the subjects apart, and the scene is no clue to a class.
    """
    doubt = "The metrics may be optimistic: both sides of the split can show the same scene"
    if scene_gain > _MAX_SCENE_GAIN:
        return f"{doubt}, and the scene is a clue to the class. Record all classes in each scene."
    if not all(map(_given_group, divided)):
        return f"{doubt}. {_GROUP_ADVICE}"
    return ""


def _scene_findings(
    videos: Sequence[ListedVideo], partition: np.ndarray, initial: np.ndarray, is_divided: np.ndarray, unit: str
) -> Iterator[Finding]:
    divided = [videos[row] for row in np.flatnonzero(is_divided).tolist()]
    if divided:
        yield Finding(
            "one_scene",
            "info",
            f"Many {unit}s show the same scene, so the metrics may not hold in other scenes.",
            len(divided),
            f"These {unit}s look alike, as with one fixed camera, and are too many for one side of the split.",
            "To learn how the model does in another place, add videos of other scenes.",
            first_few(video.id for video in divided),
        )

    scenes = [rows for rows in _members(partition) if not is_divided[rows[0]] and len(set(initial[rows])) > 1]
    if scenes:
        yield Finding(
            "scenes",
            "info",
            f"{unit.capitalize()}s of the same scene are kept together in the split.",
            sum(map(len, scenes)),
            "They probably come from one recording.",
            "If they are unrelated, set `infer_groups: false`.",
            first_few(f"{videos[rows[0]].id} (+{len(rows) - 1})" for rows in scenes),
        )


def _joined_groups(videos: Sequence[ListedVideo], partition: np.ndarray) -> tuple[list[str], int]:
    """Name the sets of the user's groups that share a part, each as ``a + b``, and count the videos of these parts."""
    names = []
    num_videos = 0
    for rows in _members(partition):
        groups = {_given_group(videos[row]) for row in rows} - {""}
        if len(groups) > 1:
            names.append(" + ".join(sorted(groups)))
            num_videos += len(rows)
    return list(dict.fromkeys(names)), num_videos


def _merged_group_findings(
    videos: Sequence[ListedVideo], partition: np.ndarray, copies: np.ndarray
) -> Iterator[Finding]:
    """Report the user's groups that were merged. Sharing a scene is normal, but sharing a video suggests a mistake."""
    names, num_videos = _joined_groups(videos, partition)
    if names:
        yield Finding(
            "merged_groups",
            "info",
            "Some of your groups look alike, and were merged.",
            num_videos,
            "Groups that share a scene or a copy of a video count as one group in the split.",
            examples=first_few(names, 50),
        )

    names, num_videos = _joined_groups(videos, copies)
    if names:
        yield Finding(
            "copies_in_groups",
            "warning",
            "Copies of the same video are in different groups.",
            num_videos,
            "These groups count as one.",
            "Check that no video is filed under the wrong group.",
            first_few(names, 50),
        )


def _group_names(videos: Sequence[ListedVideo], names: Sequence[str], partition: np.ndarray) -> list[str]:
    """Name each group after its first entry in ``names``, or else after its first video."""
    groups = list(names)
    for rows in _members(partition):
        name = min((names[row] for row in rows if names[row]), default=videos[rows[0]].id)
        for row in rows:
            groups[row] = name
    return groups


def group_videos(
    videos: Sequence[ListedVideo],
    probes: Sequence[Probe],
    in_pool: Sequence[bool],
    dataset: DatasetConfig,
    unit: str = "video",
) -> Grouping:
    """Group the videos that a split must not separate: by given group, source in the file name, content and scene.

    Args:
        videos: The usable, labeled videos, sorted by id.
        probes: The probe of each.
        in_pool: Whether each is still to be split. Those must not collapse into too few groups.
        dataset: Without ``infers_groups``, only given groups and identical files count.
        unit: What the findings call a row, ``video`` or ``segment``.
    """
    grouping = Grouping()
    names = [video.group for video in videos]
    has_given_groups = any(map(_given_group, videos))
    if has_given_groups:
        grouping.evidence.append("their group")
    if any(probe.content_digest for probe in probes):
        grouping.evidence.append("their file")
    signatures = None
    links = Links(np.zeros((0, 2), np.int64), np.zeros(0))
    if dataset.infers_groups and any(probe.signature for probe in probes):
        signatures = decode_signatures([probe.signature for probe in probes])
        links = similar_pairs([signatures["scene"]], SAME_SCENE)

    plain, copies = _duplicates(videos, probes, signatures)
    grouping.findings += _duplicate_findings(videos, plain, copies, unit)
    partition = _merge(_partition_by(video.source for video in videos), _pairs_of(copies))

    pool = np.array(in_pool)
    classes = _partition_by((video.labels,) for video in videos)
    is_counted = pool | ~pool.any()
    min_groups = max(2, dataset.num_splits) if pool.any() else 0
    sources = []
    if dataset.infers_groups and dataset.group_pattern is None:
        sources = _sources_by_name(videos, pool)
        if not any(sources) and not any(names):
            sources = _shared_numbers(videos, pool, classes, links.pairs)
    if any(sources):
        merged = _merge(partition, _pairs_of(_partition_by(sources)))
        if len(set(merged[is_counted])) >= min(min_groups, len(set(partition[is_counted]))):
            partition = merged
            names = [source or name for source, name in zip(sources, names, strict=True)]
            grouping.evidence.append(f"a source in their name (such as {max(sources)})")

    if signatures is not None:
        grouping.evidence.append("a scene")
        initial = partition
        is_named = np.array(names) != ""
        partition, is_divided = _merge_scenes(initial, is_named, links, classes, is_counted, min_groups)
        grouping.findings += _scene_findings(videos, partition, initial, is_divided, unit)
        if is_divided.any():
            divided = [videos[row] for row in np.flatnonzero(is_divided).tolist()]
            grouping.doubt = _scene_doubt(divided, _scene_gain(partition, links, classes))
    elif dataset.infers_groups and has_given_groups:
        message = "Scenes were not compared, so the split relies on your groups."
        grouping.findings.append(Finding("scenes", "info", message, 0, "", "`probe: decode` compares them."))
    elif dataset.infers_groups:
        grouping.doubt = f"The metrics may be optimistic: scenes were not compared. {_GROUP_ADVICE}"
    grouping.findings += _merged_group_findings(videos, partition, copies)
    grouping.groups = _group_names(videos, names, partition)
    return grouping
