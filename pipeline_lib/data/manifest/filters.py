"""Dataset filters (by video ID, class, class size or seeded sampling), and a manifest's provenance parameters."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence, Set
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.sealing import digest, file_digest
from pipeline_lib.config.data import Filter
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.data.datasets.annotation_files import read_lines, source_digests
from pipeline_lib.data.manifest.matching import YOUTUBE_ID_LENGTH
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.utils.errors import UserError


def _lines(path: str) -> set[str]:
    try:
        lines = read_lines(Path(path))
    except UnicodeDecodeError as error:
        raise UserError(f"{path} is not a text file; it must have one name a line.") from error
    return {line for line in lines if not line.startswith("#")}


def _draw(
    videos: Sequence[ListedVideo],
    counts: dict[Any, int],
    rank: Callable[[ListedVideo], Any],
    part: Callable[[ListedVideo], object],
) -> list[ListedVideo]:
    """Keep the ``counts[subset]`` videos with the smallest ``rank`` in each ``(subset, part)`` bucket."""
    buckets: dict[tuple[str, object], list[ListedVideo]] = defaultdict(list)
    for video in videos:
        buckets[video.subsets[0], part(video)].append(video)
    kept: set[str] = set()
    for (subset, _), members in buckets.items():
        ranked = sorted(members, key=rank)
        kept.update(video.id for video in ranked[: counts.get(subset, len(ranked))])
    return [video for video in videos if video.id in kept]


def _largest_classes(videos: Sequence[ListedVideo], num_classes: int) -> set[str]:
    """Return the classes with the most training videos in the first split, breaking ties by name."""
    counts = Counter(label for video in videos if video.subsets[0] == "train" for label in set(video.labels))
    return set(sorted(counts, key=lambda label: (-counts[label], label))[:num_classes])


def apply_filter(
    videos: Sequence[ListedVideo], settings: Filter, unusable: Set[str] = frozenset()
) -> list[ListedVideo]:
    """Return the videos that pass the filter, in their original order.

    Sampling is from the annotations, not the files on disk, so the result does not depend on which files are missing.

    Args:
        videos: Videos with unique IDs.
        settings: The filter. Its ``ids`` may be video IDs or 11-character YouTube IDs, which match all their segments.
        unusable: IDs of missing and rejected videos, which ``prefer_usable`` samples last after all.
    """

    def rank(video: ListedVideo) -> tuple[bool, bytes]:
        is_last = settings.prefer_usable and video.id in unusable
        return is_last, hashlib.sha256(f"{settings.seed}:{video.id}".encode()).digest()

    kept = list(videos)
    if settings.ids is not None:
        ids = {Path(line).stem if line.endswith((".mp4", ".mkv", ".webm")) else line for line in _lines(settings.ids)}
        # An exact video ID matches only that video, even if it has the length of a YouTube ID.
        youtube_ids = {id for id in ids if len(id) == YOUTUBE_ID_LENGTH} - {video.id for video in kept}
        kept = [video for video in kept if video.id in ids or video.id[:YOUTUBE_ID_LENGTH] in youtube_ids]
    if settings.classes is not None:
        names = _lines(settings.classes)
        unknown = names - {label for video in videos for label in video.labels}
        if unknown:
            raise UserError(
                f"{settings.classes}: no video of the dataset has the label(s) {', '.join(sorted(unknown)[:5])}; "
                "one class name a line, spelled as in the annotations."
            )
        kept = [video for video in kept if names.intersection(video.labels)]
    if settings.largest_classes is not None:
        names = _largest_classes(kept, settings.largest_classes)
        if len(names) < settings.largest_classes:
            raise UserError(
                f"filter.largest_classes: {settings.largest_classes} classes are wanted, but only {len(names)} have "
                "training videos."
            )
        kept = [video for video in kept if names.intersection(video.labels)]
    if settings.per_class:
        kept = _draw(kept, dict(settings.per_class), rank, lambda video: video.labels)
    if settings.total:
        kept = _draw(kept, dict(settings.total), rank, lambda _: None)
    if videos and not kept:
        raise UserError(
            f"the filter leaves no video: ids {settings.ids}, classes {settings.classes}, "
            f"largest_classes {settings.largest_classes}, per_class {dict(settings.per_class)}, "
            f"total {dict(settings.total)}."
        )
    return kept


def filter_identity(settings: Filter) -> dict[str, Any]:
    """Serialize the filter for the manifest's digest, replacing file paths with their digests."""
    identity = settings.model_dump()
    for key in ("ids", "classes"):
        if identity[key] is not None:
            identity[key] = file_digest(Path(identity[key]))
    return identity


VIDEOS = "videos"
"""The input name for the folder listing, used when no annotation file lists the videos."""


def manifest_parameters(specification: ManifestSpec) -> dict[str, Any]:
    """Return a manifest's provenance parameters. The filter's files enter as digests rather than paths."""
    return specification.model_dump(
        mode="json", exclude={"dataset": {"annotations", "videos", "replacements", "filter"}}
    ) | {"filter": filter_identity(specification.dataset.filter)}


def listing_digest(videos: list[ListedVideo]) -> str:
    """Digest the listed videos with their classes and subsets."""

    def text(name: str) -> str:
        # A name on the disk need not be UTF-8.
        return name.encode("utf-8", "backslashreplace").decode()

    return digest([[text(video.id), list(map(text, video.labels)), list(video.subsets)] for video in videos])


def listed_inputs(listing: Listing) -> dict[str, str]:
    """Return the digest of each annotation file, or of a video folder's listing, by name."""
    return source_digests(listing.sources) if listing.sources else {VIDEOS: listing_digest(listing.videos)}
