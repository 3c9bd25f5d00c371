"""Vectorized greedy matching, of detections to ground truth and of tubes to their next detection."""

import numpy as np
import numpy.typing as npt

Positions = npt.NDArray[np.intp]


def firsts(values: npt.NDArray[np.integer]) -> npt.NDArray[np.bool_]:
    """Return a mask of the first occurrence of each value in a sorted array."""
    mask = np.ones(len(values), np.bool_)
    mask[1:] = values[1:] != values[:-1]
    return mask


def sorting(values: npt.NDArray[np.integer]) -> Positions:
    """Compute a stable argsort of non-negative integers below 2³²."""
    # NumPy radix-sorts 16-bit integers, about ten times faster than wider ones.
    order: Positions = np.argsort(values.astype(np.uint16), kind="stable")
    if len(values) and values.max() > np.iinfo(np.uint16).max:
        order = order[np.argsort((values >> 16).astype(np.uint16)[order], kind="stable")]
    return order


def pairs(
    places: npt.NDArray[np.integer], others: npt.NDArray[np.integer], num_keys: int
) -> tuple[Positions, Positions]:
    """Join two arrays of integer keys, returning all index pairs with equal keys.

    Args:
        places: int (N,), keys in any order.
        others: int (M,), keys in ascending order.
        num_keys: keys are in [0, num_keys).

    Returns:
        Indices into ``places`` (ascending) and the corresponding indices into ``others``.
    """
    ends = np.cumsum(np.bincount(others, minlength=num_keys))
    starts = np.where(places > 0, ends[places - 1], 0)
    count = ends[places] - starts
    first = np.repeat(np.arange(len(places)), count)
    second = np.arange(len(first)) + np.repeat(starts - (np.cumsum(count) - count), count)
    return first, second


def serve(choosers: Positions, wishes: Positions, num_items: int) -> npt.NDArray[np.bool_]:
    """Match greedily: each chooser in turn takes its most preferred item that is still free.

    Args:
        choosers: int (N,), ascending chooser of each candidate pair. Lower values choose first.
        wishes: int (N,), item of each pair, from most to least preferred within a chooser.
        num_items: items are in [0, num_items).

    Returns:
        bool (N,), the matched pairs: at most one per chooser and one per item.
    """
    # Deferred acceptance (Gale and Shapley 1962). All items rank the choosers identically, so the result equals
    # sequential greedy matching but takes only a few vectorized rounds.
    holder = np.full(num_items, np.iinfo(np.intp).max)
    remaining = np.arange(len(choosers))
    while True:
        proposals = remaining[firsts(choosers[remaining])]
        np.minimum.at(holder, wishes[proposals], choosers[proposals])
        possible = choosers[remaining] <= holder[wishes[remaining]]
        if possible.all():
            matched = np.zeros(len(choosers), np.bool_)
            matched[proposals] = True
            return matched
        remaining = remaining[possible]
