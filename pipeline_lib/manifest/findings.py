"""Check a manifest for leakage, misspelled classes, unusable videos, and labels that a flip would change."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Any, Literal, NamedTuple

import numpy as np

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.schema import ACCEPTED, TEST, UNLABELED, Finding, ListedVideo, subset_columns
from pipeline_lib.manifest.summarize import SPLIT, UNUSABLE, rows_by_reason
from pipeline_lib.utils.errors import counted, first_few
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.signatures import MIRROR_VIEWS, decode_signatures

# The closest pair of classes stays below 0.4 on JHMDB, and exceeds 0.8 on EgoGestAR.
_MAX_SWAPPED = 0.6
_MIN_VIDEOS = 3
UNEVEN_SPLIT = "uneven_split"
# These checks count a file once, however many segments it has.
_FILE_CHECKS = ("flips", "second_files")


def sample_unit(listed: Iterable[ListedVideo], dataset: DatasetConfig) -> str:
    """Return ``segment`` if the annotations cut longer videos into samples, and otherwise ``video``.

    Args:
        listed: The rows as the annotations list them. A video that is trimmed later, as by ``max_seconds``, is still
            one video.
        dataset: Gives the format. AVA annotates one part of each movie, which also counts as a video.
    """
    has_segments = not dataset.format_entry.often_pretrimmed and any(video.trim for video in listed)
    return "segment" if has_segments else "video"


def with_unit(findings: Iterable[Finding], unit: str) -> list[Finding]:
    """Set the unit of the findings that count the rows of a manifest, rather than files."""
    return [finding if finding.check in _FILE_CHECKS else replace(finding, unit=unit) for finding in findings]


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
    rows = np.arange(len(targets))
    is_pair = np.zeros((len(classes), len(classes)), bool)
    for view in MIRROR_VIEWS:
        original, mirrored = signatures[view].astype(np.float32).swapaxes(0, 1)
        sums = np.zeros((len(classes), original.shape[1]), np.float32)
        np.add.at(sums, targets, original)
        centroids = sums / counts[:, None].astype(np.float32)
        left_out_centroids = (sums[targets] - original) / (counts[targets, None] - 1)
        swapped = np.zeros(is_pair.shape)
        for sign, queries in ((1, mirrored), (-1, original)):
            distances = (centroids**2).sum(axis=1) - 2 * queries @ centroids.T
            distances[rows, targets] = (left_out_centroids * (left_out_centroids - 2 * queries)).sum(axis=1)
            np.add.at(swapped, (targets, distances.argmin(axis=1)), sign)
        is_pair |= np.minimum(swapped / counts[:, None], swapped.T / counts) > _MAX_SWAPPED
    return [(str(classes[a]), str(classes[b])) for a, b in np.argwhere(np.triu(is_pair, 1))]


def labeled_files(videos: Sequence[ListedVideo], probes: Mapping[str, Probe]) -> list[tuple[Sequence[str], str]]:
    """Return each file's labels and signature. A file's segments count once, and its signature describes none."""
    segment_labels: dict[str, set[str]] = defaultdict(set)
    for video in videos:
        if video.trim:
            segment_labels[video.path].update(video.labels)
    whole = [(video.labels, probes[video.path].signature) for video in videos if not video.trim]
    return [*whole, *((sorted(labels), "") for labels in segment_labels.values())]


def check_flips(videos: Sequence[tuple[Sequence[str], str]]) -> tuple[bool, Finding]:
    """Return whether flips are safe, and the finding, given the training set's :func:`labeled_files`."""

    def count(classes: set[str]) -> int:
        return sum(not classes.isdisjoint(labels) for labels, _ in videos)

    rows = [(label, signature) for labels, signature in videos if signature for label in labels]
    num_compared = Counter(label for label, _ in rows)
    rare_classes = {label for labels, _ in videos for label in labels if num_compared[label] < _MIN_VIDEOS}
    flips_off = "With `horizontal_flip: auto`, training clips are not flipped."
    allow = "Set `horizontal_flip: allowed` if a mirrored video keeps its label."
    if rare_classes or not rows:
        message = f"Flips were not checked, which needs `probe: decode` and {_MIN_VIDEOS} whole videos per class."
        return False, Finding(
            "flips", "info", message, count(rare_classes), flips_off, allow, first_few(sorted(rare_classes))
        )
    labels, signatures = zip(*rows, strict=True)
    pairs = mirrored_classes(decode_signatures(signatures), labels)
    if pairs:
        num_videos = count({label for pair in pairs for label in pair})
        message = "Mirrored videos of some classes look like another class."
        return False, Finding("flips", "info", message, num_videos, flips_off, allow, first_few(map(" ↔ ".join, pairs)))
    flips_on = "With `horizontal_flip: auto`, training clips are flipped at random."
    forbid = "Set `horizontal_flip: forbidden` if labels depend on fine detail, such as text."
    return True, Finding(
        "flips", "info", "No class looks like the mirror image of another.", len(videos), flips_on, forbid
    )


Columns = Mapping[str, Sequence[Any]]
_LISTS = ("train", "validation")


def one_sided_classes(rows: Iterable[tuple[str, Sequence[str]]]) -> dict[str, set[str]]:
    """Find the classes that have no video in train or none in validation, given each one's subset and labels.

    Returns:
        Subset → classes missing from it. Empty if either subset has no videos.
    """
    classes: dict[str, set[str]] = defaultdict(set)
    for subset, labels in rows:
        classes[subset].update(labels)
    if not all(classes[subset] for subset in _LISTS):
        return {}
    return {subset: classes[other] - classes[subset] for subset, other in (_LISTS, _LISTS[::-1])}


def _accepted(columns: Columns, *names: str) -> Iterator[tuple[Any, ...]]:
    rows = zip(*(columns[name] for name in names), strict=True)
    return (row for row, status in zip(rows, columns["status"], strict=True) if status == ACCEPTED)


def _class_findings(columns: Columns, num_splits: int, num_pooled: int, unit: str) -> Iterator[Finding]:
    """Name the classes that the training or the validation subset of any split lacks."""
    by_split = [one_sided_classes(_accepted(columns, name, "labels")) for name in subset_columns(num_splits)]
    for missing in by_split[:num_pooled]:
        # The predictions of these folds are evaluated together, so another fold covers the class.
        missing.pop("validation", None)
    where = " of a fold" if num_splits > 1 else ""
    for subset, effect in zip(_LISTS, ("learned", "evaluated"), strict=True):
        absent = {name for missing in by_split for name in missing.get(subset, ())}
        if not absent:
            continue
        yield Finding(
            f"classes_without_{subset}",
            "warning",
            f"Some classes have no {unit} in the {subset} subset{where}.",
            sum(not absent.isdisjoint(labels) for (labels,) in _accepted(columns, "labels")),
            f"They are kept, but cannot be {effect} there.",
            f"Check their spelling or their numbers, or label them in {unit}s from more sources.",
            first_few(sorted(absent), 10),
        )


class SplitOrigin(NamedTuple):
    """How a split was made. All texts are whole sentences, or empty.

    Attributes:
        summary: How the videos were divided.
        details: What keeps videos together.
        doubt: Why the split may leak even if no group is divided.
        is_recorded: Whether it was drawn automatically, and ``split.json`` preserves it for later builds.
        is_official: Whether it is a published dataset's.
        is_checked: Whether groups, file names or scenes could reveal videos of one source.
        num_pooled: How many of the first splits are folds whose held-out predictions are evaluated together.
    """

    summary: str
    details: str = ""
    doubt: str = ""
    is_recorded: bool = False
    is_official: bool = False
    is_checked: bool = True
    num_pooled: int = 0


def _split_finding(columns: Columns, num_splits: int, origin: SplitOrigin, unit: str) -> Finding:
    """Say how the split was made, and name the groups that have videos on both sides of it."""
    leaked = {}
    leaks_into_validation = False
    for name in subset_columns(num_splits):
        used = {row for row in _accepted(columns, "group", name) if row[0]}
        for id, group, subset in _accepted(columns, "id", "group", name):
            # Validation videos guide the choice of a model, so they can leak into the test set too.
            if subset in ("validation", TEST) and any((group, other) in used for other in _LISTS if other != subset):
                leaked[id] = group
                leaks_into_validation |= subset == "validation"

    if not leaked and not origin.doubt and not origin.is_checked:
        message = f"{origin.summary} Leakage was not checked: nothing tells which {unit}s share a source."
        return Finding(SPLIT, "skipped", message, 0, origin.details)
    if not leaked:
        message = f"{origin.summary} {origin.doubt or 'No leakage was found.'}"
        num_videos = columns["status"].count(ACCEPTED)
        return Finding(SPLIT, "warning" if origin.doubt else "info", message, num_videos, origin.details)
    groups = sorted(set(leaked.values()))
    message = (
        f"{origin.summary} The metrics are inflated: the split divides {counted(len(groups), 'group')}, which affects "
        f"{counted(len(leaked), f'held-out {unit}')}."
    )
    advice = "Move each group into a single subset, or remove the subsets to get an automatic split."
    if origin.is_official:
        advice = "The official split is kept for comparability. Check that its lists come from the same release."
    elif origin.is_recorded and leaks_into_validation:
        # A new split never moves a test video, so it cannot remove a leak into the test set.
        advice += f" If new {unit}s have joined earlier groups, delete split.json beside the manifest to split anew."
    return Finding(SPLIT, "warning", message, len(leaked), origin.details, advice, first_few(groups, 10))


def uneven_split_findings(videos: Sequence[ListedVideo], dataset: DatasetConfig, unit: str) -> list[Finding]:
    """Report an automatic split that holds out less than half, or more than twice, the requested number of videos.

    Args:
        videos: The usable videos that were split, with their final groups and subsets.
        dataset: The requested split.
        unit: What to call a row (:func:`sample_unit`).
    """
    num_folds = dataset.num_splits
    requested = len(videos) / num_folds if num_folds > 1 else round(len(videos) * dataset.validation_fraction, 6)
    sizes = held_out_sizes(videos, num_folds)
    # However small a dataset is, each class may give one video.
    num_classes = len({label for video in videos for label in video.labels or [""]})
    if all(requested / 2 <= size <= max(2 * requested, num_classes) for size in sizes):
        return []

    group_sizes = Counter(video.source for video in videos)
    found = f"The split holds out {' + '.join(map(str, sizes))} of {len(videos)} {unit}s instead of about "
    found += f"{requested:.0f} per fold." if num_folds > 1 else f"{requested:.0f}."
    reason = f"They form {counted(len(group_sizes), 'group')}, of which the largest has {max(group_sizes.values())}."
    advice = "Use fewer folds" if num_folds > 1 else "Change the dataset's `validation_fraction`"
    advice += ", add videos from more sources, or list your own split (docs/labels.md)."
    if dataset.infers_groups and len(group_sizes) < len(videos):
        advice += " If similar scenes or names have joined unrelated videos, set the dataset's `infer_groups: false`."
    advice += " If you have removed videos, delete split.json beside the manifest."
    return [Finding(UNEVEN_SPLIT, "warning", found, 0, reason, advice)]


def held_out_sizes(videos: Sequence[ListedVideo], num_splits: int) -> list[int]:
    """Count the validation videos of each split."""
    return [sum(video.subsets[split] == "validation" for video in videos) for split in range(num_splits)]


def footage_findings(videos: Mapping[str, Probe]) -> list[Finding]:
    """Describe what is unusual in the timing and the pixels of the videos, given their probes by id."""
    findings = []

    def add(
        check: str,
        describe: Callable[[Probe], Any],
        message: str,
        effect: str,
        advice: str = "",
        option: str = "",
        level: Literal["info", "warning"] = "info",
    ) -> None:
        """Add a finding about the videos that ``describe`` has something to say about."""
        examples = [f"{id} ({describe(probe)})" for id, probe in videos.items() if describe(probe)]
        if examples:
            findings.append(
                Finding(check, level, message, len(examples), effect, advice, first_few(examples, 3), option)
            )

    rates = sorted(probe.fps for probe in videos.values() if probe.fps) or [0.0]
    median = median_low(rates)
    is_extreme = rates[-1] > 4 * rates[0]
    add(
        "frame_rates",
        lambda probe: probe.fps and not 0.9 < probe.fps / median < 1.1 and f"{probe.fps:.4g} fps",
        f"The frame rates range from {rates[0]:.4g} to {rates[-1]:.4g} fps.",
        "`fit` and `distill` compensate for the difference, and so does any frame format with `fps`.",
        "Use a frame format with `fps`.",
        option="fps",
        level="warning" if is_extreme else "info",
    )
    add(
        "wrong_frame_rate",
        lambda probe: probe.stated_fps and f"{probe.stated_fps:.4g} instead of {probe.fps:.4g} fps",
        "Some headers state a wrong frame rate.",
        "The timestamps are used.",
    )
    add(
        "variable_frame_rate",
        lambda probe: probe.min_fps and f"sustains {probe.min_fps:.4g} fps",
        "Some videos pause, or change their frame rate or size.",
        "`fit` and a frame format with `fps` sample them by time. A pause holds its frame, as in a player.",
    )
    num_repeats = sum(probe.num_repeats for probe in videos.values())
    num_frames = sum(probe.num_frames or 0 for probe in videos.values())
    add(
        "duplicate_frames",
        lambda probe: probe.num_repeats and f"{probe.num_repeats} of {probe.num_frames}",
        f"{num_repeats / max(num_frames, 1):.1%} of the frames are duplicates of the previous frame.",
        "Where optical flow is computed, it skips them and spreads the motion over their time.",
        "If you have the original recordings, use those instead of exports at a higher frame rate.",
    )
    add(
        "flat_frames",
        lambda probe: probe.is_flat and f"{probe.contrast:.0f} of 255 gray levels",
        "Some videos have very little contrast.",
        "`fit` stretches their gray levels, and so does a frame format with `normalize_contrast`.",
        "Set `normalize_contrast: true` in the frame format, or their motion is hard to see.",
        option="normalize_contrast",
        level="warning",
    )
    add(
        "unused_bits",
        lambda probe: probe.unused_bits and f"{16 - probe.unused_bits} bits",
        "Some videos use only the low bits of 16-bit samples.",
        "Each is scaled up from the smallest of 8, 10, 12 or 14 bits that holds its brightest pixel.",
    )
    add(
        "hdr",
        lambda probe: {16: "PQ", 18: "HLG"}.get(probe.hdr_transfer),
        "Some videos are HDR.",
        "They are tone-mapped to SDR.",
    )
    add(
        "pixel_aspect",
        lambda probe: probe.pixel_aspect != 1 and f"{probe.pixel_aspect:.3g}:1",
        "Some videos have non-square pixels.",
        "They are stretched as in a player.",
    )
    add(
        "interlaced",
        lambda probe: probe.interlaced and f"{probe.width}×{probe.height}",
        "Some videos are interlaced.",
        "They are deinterlaced.",
    )
    return findings


NO_CLASS = "no_class"
"""The check for videos that show none of the classes."""
ROW_CHECKS = (SPLIT, "classes_without_train", "classes_without_validation", "several_labels", NO_CLASS, "unusable")
"""The checks that ``manifest_findings`` computes from the rows of a manifest."""


def manifest_findings(
    columns: Columns, num_splits: int, expects_several: bool, origin: SplitOrigin, unit: str
) -> list[Finding]:
    """Check the split, the classes and the rejections, which needs only the manifest's columns.

    Args:
        columns: The manifest's values by column name.
        num_splits: Number of subset columns.
        expects_several: Whether a video may have several labels without a warning.
        origin: How the split was made.
        unit: What to call a row (:func:`sample_unit`).
    """
    findings = [_split_finding(columns, num_splits, origin, unit)]
    findings += _class_findings(columns, num_splits, origin.num_pooled, unit)

    multi_label_ids = [id for id, labels in _accepted(columns, "id", "labels") if len(labels) > 1]
    if multi_label_ids and not expects_several:
        message = f"Some {unit}s have several labels."
        effect = "A softmax classifier trains on one of them at a time, and any of them counts as correct."
        advice = "Set `multi_label: true` in the objective to train a sigmoid per class and to report mAP."
        examples = first_few(multi_label_ids)
        findings.append(
            Finding("several_labels", "warning", message, len(multi_label_ids), effect, advice, examples, "multi_label")
        )

    rows = _accepted(columns, "id", "labels", "subset_1")
    negative_ids = [id for id, labels, subset in rows if not labels and subset != UNLABELED]
    if negative_ids and not expects_several:
        message = f"Some {unit}s show none of the classes."
        effect = "They are negative examples of every class."
        advice = "Set `multi_label: true` in the objective, or give them a class of their own."
        examples = first_few(negative_ids)
        findings.append(
            Finding(NO_CLASS, "warning", message, len(negative_ids), effect, advice, examples, "multi_label")
        )

    unusable = rows_by_reason(columns["reason"])
    if unusable:
        examples = "; ".join(
            f"{len(rows)} × {code}, such as {columns['id'][rows[0]]}" for code, rows in unusable.items()
        )
        message = f"Some {unit}s are missing or unusable."
        num_videos = sum(map(len, unusable.values()))
        findings.append(Finding(UNUSABLE, "warning", message, num_videos, "They are left out.", examples=examples))
    return findings
