"""Decide from the videos whether a horizontal flip preserves their labels."""

from collections import Counter
from collections.abc import Sequence

import numpy as np

from pipeline_lib.data.manifest.findings import Finding, first_few
from pipeline_lib.data.manifest.signatures import MIRROR_VIEWS, decode_signatures

# The closest pair of classes stays below 0.4 on JHMDB, and exceeds 0.8 on EgoGestAR.
_MAX_SWAPPED = 0.6
_MIN_VIDEOS = 3


def mirrored_classes(signatures: np.ndarray, labels: Sequence[str]) -> list[tuple[str, str]]:
    """Find the pairs of classes that are each other's mirror image.

    A leave-one-out nearest-centroid classifier labels each video and its mirror image, once for each of
    ``MIRROR_VIEWS``. Two classes are a pair if mirroring sends over 60% of each one's videos to the other, beyond
    those that are confused anyway. A class that merely prefers one side, such as right-handed golf, has no partner.

    Args:
        signatures: (N,) of dtype ``SIGNATURE``.
        labels: The class of each video. Every class needs at least two videos.
    """
    classes, targets, counts = np.unique(labels, return_inverse=True, return_counts=True)
    rows, is_pair = np.arange(len(targets)), np.zeros((len(classes),) * 2, bool)
    for view in MIRROR_VIEWS:
        original, mirrored = signatures[view].astype(np.float32).swapaxes(0, 1)
        sums = np.zeros((len(classes), original.shape[1]), np.float32)
        np.add.at(sums, targets, original)
        centroids = sums / counts[:, None].astype(np.float32)
        own = (sums[targets] - original) / (counts[targets, None] - 1)
        swapped = np.zeros(is_pair.shape)
        for sign, queries in ((1, mirrored), (-1, original)):
            distances = (centroids**2).sum(axis=1) - 2 * queries @ centroids.T
            distances[rows, targets] = (own * (own - 2 * queries)).sum(axis=1)
            np.add.at(swapped, (targets, distances.argmin(axis=1)), sign)
        is_pair |= np.minimum(swapped / counts[:, None], swapped.T / counts) > _MAX_SWAPPED
    return [(str(classes[a]), str(classes[b])) for a, b in np.argwhere(np.triu(is_pair, 1))]


def check_flips(videos: Sequence[tuple[Sequence[str], str]]) -> tuple[bool, Finding]:
    """Return whether flips are safe, and the finding, given each training video's labels and encoded signature."""
    num_videos = Counter(label for labels, _ in videos for label in labels)
    rows = [(label, signature) for labels, signature in videos if signature for label in labels]
    num_compared = Counter(label for label, _ in rows)
    few = sorted(label for label in num_videos if num_compared[label] < _MIN_VIDEOS)
    off = "With `horizontal_flip: auto`, training clips are not flipped."
    allow = "Set `horizontal_flip: allowed` if a mirrored video keeps its label."
    if few or not rows:
        found = f"Flips could not be checked: that needs {_MIN_VIDEOS} whole, decoded training videos per class."
        return False, Finding("flips", "info", found, sum(map(num_videos.__getitem__, few)), off, allow, first_few(few))
    labels, signatures = zip(*rows, strict=True)
    if pairs := mirrored_classes(decode_signatures(signatures), labels):
        count = sum(num_videos[label] for label in {label for pair in pairs for label in pair})
        found = "Mirrored videos of some classes look like another class."
        return False, Finding("flips", "info", found, count, off, allow, first_few(map(" ↔ ".join, pairs)))
    return True, Finding(
        "flips",
        "info",
        "No class looks like the mirror image of another.",
        len(videos),
        "With `horizontal_flip: auto`, training clips are flipped at random.",
        "Set `horizontal_flip: forbidden` if labels depend on fine detail, such as text.",
    )
