"""The parameters and inputs in a manifest's provenance."""

from typing import Any

from pipeline_lib.artifacts.digest import digest
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.data.datasets.annotation_files import source_digests
from pipeline_lib.data.manifest.filters import filter_identity
from pipeline_lib.data.manifest.schema import ListedVideo, Listing

VIDEOS = "videos"
"""The name of the folders' content as an input, where no annotation file lists the videos."""


def manifest_parameters(specification: ManifestSpec) -> dict[str, Any]:
    """The parameters of a manifest's record. The filter's lists enter as digests, because it holds no path."""
    return specification.model_dump(
        mode="json", exclude={"dataset": {"annotations", "videos", "replacements", "filter"}}
    ) | {"filter": filter_identity(specification.dataset.filter)}


def listing_digest(videos: list[ListedVideo]) -> str:
    """Digest of which videos are listed, with their classes and lists."""

    def text(name: str) -> str:
        # A name on the disk need not be UTF-8.
        return name.encode("utf-8", "backslashreplace").decode()

    return digest([[text(video.id), list(map(text, video.labels)), list(video.subsets)] for video in videos])


def listed_inputs(listing: Listing) -> dict[str, str]:
    """Name → digest of each annotation file; of a folder of videos, of which videos it holds."""
    return source_digests(listing.sources) if listing.sources else {VIDEOS: listing_digest(listing.videos)}
