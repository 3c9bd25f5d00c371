"""The parameters and inputs in a manifest's provenance."""

from typing import Any

from pipeline_lib.artifacts.digest import digest
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.data.datasets.annotation_files import source_digests
from pipeline_lib.data.manifest.filters import filter_identity
from pipeline_lib.data.manifest.schema import ListedVideo, Listing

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
