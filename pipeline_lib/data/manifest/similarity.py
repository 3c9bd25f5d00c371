"""Find all similar videos exactly, comparing them in blocks so that memory grows only linearly."""

from collections.abc import Iterator, Sequence
from itertools import combinations_with_replacement
from typing import NamedTuple

import numpy as np
from scipy.sparse import coo_array
from scipy.sparse.csgraph import minimum_spanning_tree

_BLOCK_SIZE = 2048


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
