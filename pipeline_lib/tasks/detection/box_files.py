"""Read boxes and action tubes from the files of UCF101-24, JHMDB, PySlowFast and MMAction2.

``JHMDB-GT.pkl`` and ``UCF101v2-GT.pkl`` (Kalogeiton et al., Action Tubelet Detector, ICCV 2017) contain ``labels``,
``gttubes`` (video → class index → arrays of 1-based frame, x1, y1, x2, y2), ``nframes``, ``train_videos`` and
``test_videos`` (one list per split) and ``resolution`` (height, width). Coordinates are 0-based, inclusive pixel
indices, so a box extends to x2 + 1 and y2 + 1.

``pyannot.pkl`` holds the corrected UCF101-24 annotations (gurkirt/corrected-UCF101-Annots). It maps each video to
``numf``, ``label`` and ``annotations``, which have ``label``, ``sf`` (first frame, 0-based), ``ef`` (exclusive end) and
``boxes`` (1-based x and y, width and height, in pixels at 320×240, mostly uint8). It has no splits, so it needs
``annotations.splits``.
"""

import csv
import json
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.registry import EMPTY
from pipeline_lib.data.datasets.annotation_files import DOCUMENT, annotation, csv_lines, named_sources
from pipeline_lib.data.datasets.official import official_group, read_hmdb51, read_ucf101_lists
from pipeline_lib.data.manifest.probe_pool import limit_resources, run_in_subprocess
from pipeline_lib.data.manifest.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import ArraysUnpickler
from pipeline_lib.utils.storage import local_copy

_KEYS = ("labels", "gttubes", "nframes", "train_videos", "test_videos", "resolution")
# The classes of UCF101's detection task, sorted by name to match the label indices in pyannot.pkl.
_UCF101_24 = (
    "Basketball BasketballDunk Biking CliffDiving CricketBowling Diving Fencing FloorGymnastics GolfSwing HorseRiding "
    "IceDancing LongJump PoleVault RopeClimbing SalsaSpin SkateBoarding Skiing Skijet SoccerJuggling Surfing "
    "TennisSwing TrampolineJumping VolleyballSpiking WalkingWithDog"
)
_UCF101_SIZE = (240, 320)
# UCF101-24's 6 MB file takes 300 MB to load. A malicious 60-byte pickle can request terabytes.
_MEMORY_BYTES = {"tubes": 4 << 30, "boxes": 8 << 30}
_SECONDS = 600.0


def _load_pickle(path: Path, kind: str) -> dict[str, Any]:
    """Load ``tubes`` or ``boxes`` with a restricted unpickler, in a subprocess with memory and time limits."""
    script = "import sys; from pipeline_lib.tasks.detection.box_files import print_pickle; print_pickle(*sys.argv[1:])"
    try:
        with local_copy(path) as file:
            process = run_in_subprocess(script, [str(file), kind], _SECONDS)
        content: dict[str, Any] = json.loads(process.stdout)
    except subprocess.TimeoutExpired:
        content = {"problem": f"not done in {_SECONDS:g} s"}
    except ValueError:
        cause = f"signal {-process.returncode}" if process.returncode < 0 else f"exit status {process.returncode}"
        content = {"problem": f"reading it crashed ({cause})"}
    if "problem" in content:
        raise UserError(f"{path} cannot be read as {kind} ({content['problem']}); see {DOCUMENT}.")
    return content


def load_tubes(path: Path) -> dict[str, Any]:
    """Load a pickle of ground-truth tubes in ACT's format (see the module's docstring), with lists for arrays."""
    content = _load_pickle(path, "tubes")
    content["gttubes"] = {video: dict(classes) for video, classes in content["gttubes"].items()}
    return content


def print_pickle(path: str, kind: str) -> None:
    """Print a pickle's content, or a ``problem``, as JSON. This is the subprocess entry point of ``_load_pickle``."""
    limit_resources(_MEMORY_BYTES[kind])
    try:
        with open(path, "rb") as file:
            # Some are Python 2 pickles, which need latin1 to load strings and arrays.
            content = ArraysUnpickler(file, encoding="latin1").load()
        if not isinstance(content, dict):
            raise TypeError(f"it holds a {type(content).__name__}, not a dictionary")
        text = json.dumps(_plain_tubes(content) if kind == "tubes" or "gttubes" in content else _plain_boxes(content))
    except MemoryError:
        text = json.dumps({"problem": f"it asks for more than {_MEMORY_BYTES[kind] >> 30} GiB of memory"})
    # A corrupt pickle can raise any exception, with an arbitrarily long message.
    except Exception as error:
        text = json.dumps({"problem": f"{type(error).__name__}: {error}"[:200]})
    print(text)


def _plain_boxes(content: dict[str, Any]) -> dict[str, Any]:
    """Convert MMAction2's proposals to JSON types."""
    boxes = []
    for key, rows in content.items():
        id, _, time = key.rpartition(",")
        boxes.append([id, float(time), np.asarray(rows, np.float64).reshape(-1, 5).tolist()])
    return {"boxes": boxes}


def _plain_tubes(content: dict[str, Any]) -> dict[str, Any]:
    """Convert the fields that are used to JSON types, raising ``TypeError`` for unexpected content."""
    if content and all(isinstance(entry, dict) and "annotations" in entry for entry in content.values()):
        content = _corrected(content)
    missing = [key for key in _KEYS if key not in content]
    if missing:
        return {"problem": f"it lacks {', '.join(missing)}"}
    plain: dict[str, Any] = {"labels": list(map(_name, content["labels"])), "gttubes": {}}
    for video, classes in content["gttubes"].items():
        tubes_by_class = []
        for label, tubes in classes.items():
            rows = [np.asarray(tube, dtype=np.float64)[:, :5].tolist() for tube in tubes]
            tubes_by_class.append((int(label), rows))
        plain["gttubes"][_name(video)] = tubes_by_class
    plain["nframes"] = {_name(video): int(number) for video, number in content["nframes"].items()}
    plain["resolution"] = {_name(video): list(map(float, size)) for video, size in content["resolution"].items()}
    for key in _KEYS[3:5]:
        plain[key] = [list(map(_name, split)) for split in content[key]]
    return plain


def _corrected(content: dict[str, Any]) -> dict[str, Any]:
    """Convert ``pyannot.pkl`` to the ACT format, with empty splits."""
    tubes: dict[str, dict[int, list[np.ndarray]]] = {}
    for video, entry in content.items():
        by_class = tubes.setdefault(video, {})
        for tube in entry["annotations"]:
            # Cast first: in uint8, x + width would overflow.
            x, y, width, height = np.asarray(tube["boxes"]).astype(np.float64).reshape(-1, 4).T
            frames = np.arange(int(tube["sf"]), int(tube["ef"]))[: len(x)] + 1.0
            inclusive = np.stack([frames, x - 1, y - 1, x + width - 2, y + height - 2], axis=1)
            by_class.setdefault(int(tube["label"]), []).append(inclusive)
    return {
        "labels": _UCF101_24.split(),
        "gttubes": tubes,
        "nframes": {video: entry["numf"] for video, entry in content.items()},
        "resolution": dict.fromkeys(content, _UCF101_SIZE),
        "train_videos": [],
        "test_videos": [],
    }


def _name(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"a {type(value).__name__} stands in the place of a name")
    return value


def read_ucf101_24(dataset: DatasetConfig) -> Listing:
    """Read tubes as videos, keyframes and boxes. The test sets become ``validation``.

    Every frame is a keyframe, with the status ``empty`` if it has no tube. A box's ``time`` is its 0-based frame index,
    and ``person`` is the index of its tube in the video. Videos are looked up as ``Class/name`` or ``name``. For a file
    without splits, ``annotations.splits`` is a directory with UCF101's ``trainlist01.txt`` and ``testlist01.txt``.
    """
    path = annotation(dataset, "boxes")
    content = load_tubes(path)
    paths = [path]
    if dataset.annotations.get("splits"):
        official = read_ucf101_lists(annotation(dataset, "splits"), dataset.num_splits)
        paths += official.paths
        for key, subset in (("train_videos", "train"), ("test_videos", "validation")):
            content[key] = []
            for split in range(dataset.num_splits):
                names = [name for name, subsets in official.subsets.items() if subsets[split] == subset]
                content[key].append([name.rsplit(".", 1)[0] for name in names])
    try:
        return _listing(dataset, paths, content)
    except (KeyError, TypeError, ValueError, IndexError, AttributeError) as error:
        raise UserError(
            f"{path} does not hold tubes in the format ({type(error).__name__}: {error}); see {DOCUMENT}."
        ) from error


def _listing(dataset: DatasetConfig, paths: list[Path], content: dict[str, Any]) -> Listing:
    labels: list[str] = [str(label) for label in content["labels"]]
    by_subset = {"train": content["train_videos"], "validation": content["test_videos"]}
    if any(len(splits) < dataset.num_splits for splits in by_subset.values()):
        hint = (
            ""
            if by_subset["train"]
            else "; annotations.splits must name the folder with trainlist01.txt and testlist01.txt"
        )
        raise UserError(
            f"{paths[0]} has {len(by_subset['train'])} split(s), num_splits asks for {dataset.num_splits}{hint}."
        )
    subsets: dict[str, list[str]] = {str(video): [""] * dataset.num_splits for video in content["gttubes"]}
    for subset, splits in by_subset.items():
        for split in range(dataset.num_splits):
            for video in splits[split]:
                if video in subsets:
                    subsets[video][split] = subset
    videos = []
    boxes = []
    keyframes = []
    for video, members in sorted(subsets.items()):
        height, width = content["resolution"][video]
        scale = np.array([width, height, width, height], dtype=np.float64)
        tubes = content["gttubes"][video]
        names = tuple(sorted(labels[index] for index in tubes))
        folder, _, stem = video.rpartition("/")
        videos.append(ListedVideo(video, names, tuple(members), (video, stem), group=official_group(folder, stem)))
        keyframes += [Keyframe(video, float(frame), EMPTY) for frame in range(content["nframes"][video])]
        person = 0
        for index in sorted(tubes):
            for tube in tubes[index]:
                rows = np.asarray(tube, dtype=np.float64)
                # x2 and y2 are inclusive.
                corners = np.clip((rows[:, 1:5] + (0, 0, 1, 1)) / scale, 0.0, 1.0).tolist()
                for frame, (x1, y1, x2, y2) in zip(rows[:, 0].tolist(), corners, strict=True):
                    boxes.append(Box(video, frame - 1.0, x1, y1, x2, y2, labels[index], person))
                person += 1
    return Listing(videos, named_sources(paths), labels, boxes, keyframes, counts_frames=True)


def read_jhmdb(dataset: DatasetConfig) -> Listing:
    """Read ``annotations.boxes`` (``JHMDB-GT.pkl``), or ``annotations.masks`` with ``annotations.splits``.

    ``masks`` is the ``puppet_mask`` directory. It contains ``{class}/{video}/puppet_mask.mat`` or
    ``{class}/{video}.mat``, each with a ``part_mask`` of shape (H, W, T). ``splits`` contains HMDB51-style
    ``{class}_test_split1.txt`` files. Some clips have fewer masks than frames. Frames without a mask are not keyframes
    here, whereas the pickle repeats the last mask.
    """
    if dataset.annotations.get("boxes"):
        return read_ucf101_24(dataset)
    if not dataset.annotations.get("masks") or not dataset.annotations.get("splits"):
        raise UserError(
            f"jhmdb needs annotations.boxes (JHMDB-GT.pkl), or annotations.masks and .splits; see {DOCUMENT}."
        )
    listing = read_hmdb51(dataset)
    folder = annotation(dataset, "masks")
    paths = []
    boxes = []
    keyframes = []
    videos = []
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
    """Return the normalized bounding box (x1, y1, x2, y2) of each frame's mask, or None for an empty mask."""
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


class DetectedBox(NamedTuple):
    """A detected box at a video timestamp, with corners normalized to [0, 1]."""

    id: str
    time: float
    x1: float
    y1: float
    x2: float
    y2: float
    score: float


def read_boxes(path: Path, ids: Iterable[str]) -> Iterator[DetectedBox]:
    """Read the boxes of the videos ``ids`` from a PySlowFast CSV, an MMAction2 pickle or a tube pickle."""
    if not path.is_file():
        raise UserError(f"proposals: the file {path} does not exist.")
    video_ids = frozenset(ids)
    with path.open("rb") as file:
        is_pickle = file.read(1) in (b"\x80", b"(")
    return _check_normalized(_from_pickle(path, video_ids) if is_pickle else _from_csv(path, video_ids), path)


def _check_normalized(boxes: Iterable[DetectedBox], path: Path) -> Iterator[DetectedBox]:
    """Check that corners are normalized, with some slack for boxes that extend past the frame."""
    for box in boxes:
        if not all(-0.5 <= corner <= 1.5 for corner in box[2:6]):
            raise UserError(
                f"{path}: {box.id}, {box.time:g}: the corners {', '.join(f'{corner:g}' for corner in box[2:6])} "
                f"must be fractions of the frame's width and height, not pixels; see {DOCUMENT}."
            )
        yield box


def _from_csv(path: Path, wanted: frozenset[str]) -> Iterator[DetectedBox]:
    for line, row in enumerate(csv.reader(csv_lines(path)), 1):
        if not row or row[0] not in wanted:
            continue
        try:
            values = [float(row[column]) for column in (1, 2, 3, 4, 5, 7)]
        except (ValueError, IndexError):
            raise UserError(
                f"{path}:{line}: eight columns are needed: video, second, x1, y1, x2, y2, action or none, score; "
                f"see {DOCUMENT}."
            ) from None
        # In AVA's annotation files the eighth column is a person id, which must not pass for a score.
        if not 0 <= values[-1] <= 1:
            raise UserError(
                f"{path}:{line}: the score {values[-1]:g} does not lie in [0, 1]. In AVA's own lists this column "
                "is the number of a person: they are annotations, not detections."
            )
        yield DetectedBox(row[0], *values)


def _from_pickle(path: Path, wanted: frozenset[str]) -> Iterator[DetectedBox]:
    content = _load_pickle(path, "boxes")
    if "boxes" in content:
        yield from (DetectedBox(id, time, *row) for id, time, rows in content["boxes"] if id in wanted for row in rows)
        return
    for id in sorted(wanted & content["gttubes"].keys()):
        height, width = content["resolution"][id]
        for _, tubes in content["gttubes"][id]:
            for frame, x1, y1, x2, y2 in (row for tube in tubes for row in tube):
                # Frame numbers are 1-based and corners are inclusive.
                yield DetectedBox(id, frame - 1, x1 / width, y1 / height, (x2 + 1) / width, (y2 + 1) / height, 1.0)
