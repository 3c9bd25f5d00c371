"""Importer for the original JHMDB release, with boxes derived from the puppet masks."""

from pathlib import Path

import numpy as np

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import DOCUMENT, annotation, named_sources
from pipeline_lib.data.datasets.ucf101_hmdb51 import read_hmdb51
from pipeline_lib.data.manifest.schema import Box, Keyframe, Listing
from pipeline_lib.tasks.detection.datasets import tube_pickles as tubes
from pipeline_lib.tasks.detection.keyframes_config import EMPTY
from pipeline_lib.utils.errors import UserError


def read(dataset: DatasetConfig) -> Listing:
    """Read ``annotations.boxes`` (``JHMDB-GT.pkl``), or ``annotations.masks`` with ``annotations.splits``.

    ``masks`` is the ``puppet_mask`` directory. It contains ``{class}/{video}/puppet_mask.mat`` or
    ``{class}/{video}.mat``, each with a ``part_mask`` of shape (H, W, T). ``splits`` contains HMDB51-style
    ``{class}_test_split1.txt`` files. Some clips have fewer masks than frames. Frames without a mask are not keyframes
    here, whereas the pickle repeats the last mask.

    Raises:
        UserError: If a file is missing or malformed.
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
        candidates = [folder / video.id / "puppet_mask.mat", folder / f"{video.id}.mat"]
        path = next((candidate for candidate in candidates if candidate.is_file()), None)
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
    """Return the normalized bounding box (x1, y1, x2, y2) of each frame's mask, or None for an empty mask.

    Raises:
        UserError: If the file has no valid ``part_mask``.
    """
    from scipy.io import loadmat

    try:
        masks = np.asarray(loadmat(path, variable_names=["part_mask"])["part_mask"]) > 0
        if masks.ndim == 2:
            masks = masks[..., None]
        height, width, num_frames = masks.shape
    # A corrupt file can raise any exception.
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
        left, right, top, bottom = (int(edge) for edge in (columns[0], columns[-1] + 1, rows[0], rows[-1] + 1))
        extents.append((left / width, top / height, right / width, bottom / height))
    return extents
