"""JHMDB from the dataset's own files: the official lists and a puppet mask per clip, whose extent is the box."""

from pathlib import Path

import numpy as np

from pipeline_lib.configuration.data import Dataset
from pipeline_lib.configuration.keyframes import EMPTY
from pipeline_lib.errors import UserError
from pipeline_lib.manifests import tubes
from pipeline_lib.manifests.annotation_files import DOCUMENT, annotation, named_sources
from pipeline_lib.manifests.schema import Box, Keyframe, Listing
from pipeline_lib.manifests.splits import read_hmdb51


def read(dataset: Dataset) -> Listing:
    """Read ``annotations.boxes`` (``JHMDB-GT.pkl``), or ``annotations.masks`` with ``annotations.splits``.

    ``masks`` is the folder ``puppet_mask`` with ``{class}/{video}/puppet_mask.mat`` (or ``{class}/{video}.mat``), key
    ``part_mask``, (H, W, T). ``splits`` has the files ``{class}_test_split1.txt`` …, as HMDB51's. Some clips have fewer
    masks than frames: frames without a mask are no keyframes. (The authors of the pickle hold the last mask instead.)

    Raises:
        UserError: a file is missing or is not in the format.
    """
    if dataset.annotations.get("boxes"):
        return tubes.read(dataset)
    if not dataset.annotations.get("masks") or not dataset.annotations.get("splits"):
        raise UserError(
            f"jhmdb needs annotations.boxes (JHMDB-GT.pkl), or annotations.masks and .splits; see {DOCUMENT}."
        )
    listing = read_hmdb51(dataset)
    folder = annotation(dataset, "masks")
    paths, boxes, keyframes, videos = [], [], [], []
    for video in listing.videos:
        places = [folder / video.id / "puppet_mask.mat", folder / f"{video.id}.mat"]
        path = next((place for place in places if place.is_file()), None)
        if path is None:
            videos.append(video._replace(reason="missing mask: no puppet_mask.mat of this clip"))
            continue
        paths.append(path)
        videos.append(video)
        for frame, corners in enumerate(mask_extents(path)):
            if corners is None:
                keyframes.append(Keyframe(video.id, float(frame), EMPTY))
            else:
                boxes.append(Box(video.id, float(frame), *corners, video.labels[0], 0))
    sources = named_sources([*listing.sources.values(), *paths])
    return Listing(videos, sources, listing.classes, boxes, keyframes, counts_frames=True)


def mask_extents(path: Path) -> list[tuple[float, float, float, float] | None]:
    """The extent of the mask in each frame, as shares of width and height; None where the mask is empty.

    Raises:
        UserError: it is not a file with ``part_mask``.
    """
    from scipy.io import loadmat

    try:
        masks = np.asarray(loadmat(path, variable_names=["part_mask"])["part_mask"]) > 0
        if masks.ndim == 2:
            masks = masks[..., None]
        height, width, num_frames = masks.shape
    # A damaged file can raise any error.
    except Exception as error:
        raise UserError(
            f"{path} holds no part_mask ({type(error).__name__}: {error!s:.200}); see {DOCUMENT}."
        ) from error
    extents: list[tuple[float, float, float, float] | None] = []
    for frame in range(num_frames):
        rows, columns = (np.flatnonzero(masks[..., frame].any(axis=axis)) for axis in (1, 0))
        if not len(rows):
            extents.append(None)
            continue
        left, right, top, bottom = (int(place) for place in (columns[0], columns[-1] + 1, rows[0], rows[-1] + 1))
        extents.append((left / width, top / height, right / width, bottom / height))
    return extents
