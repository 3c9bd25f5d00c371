"""JHMDB and UCF101-24: ground-truth tubes in the pickle files that action detectors exchange.

``JHMDB-GT.pkl`` and ``UCF101v2-GT.pkl`` (Kalogeiton et al., Action Tubelet Detector, ICCV 2017) hold ``labels``,
``gttubes`` (video → class index → arrays of frame, x1, y1, x2, y2 in pixels, frames counted from 1), ``nframes``,
``train_videos`` and ``test_videos`` (a list per split) and ``resolution`` (height, width). Their corners are numbers of
pixels from 0, both inside the box; so the box ends one pixel further, at x2 + 1 and y2 + 1.

``pyannot.pkl`` is UCF101-24's corrected file as its author publishes it (gurkirt/corrected-UCF101-Annots): video →
``numf``, ``label``, ``annotations`` with ``label``, ``sf`` (first frame, from 0), ``ef`` (one past the last), ``boxes``
(x, y, width and height in pixels of 320×240, x and y from 1; most are bytes, whose sum does not fit into a byte). It
has no lists, which ``annotations.splits`` gives.
"""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.configuration.data import Dataset
from pipeline_lib.configuration.keyframes import EMPTY
from pipeline_lib.errors import UserError
from pipeline_lib.manifests.annotation_files import DOCUMENT, annotation, named_sources
from pipeline_lib.manifests.pool import limit_resources, run_alone
from pipeline_lib.manifests.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.manifests.splits import official_group, read_ucf101_lists
from pipeline_lib.unpickling import ArraysUnpickler

_KEYS = ("labels", "gttubes", "nframes", "train_videos", "test_videos", "resolution")
# The 24 classes of UCF101-24 in the order of pyannot's labels: those of UCF101's detection task, by name.
_UCF101_24 = (
    *(
        "Basketball",
        "BasketballDunk",
        "Biking",
        "CliffDiving",
        "CricketBowling",
        "Diving",
        "Fencing",
        "FloorGymnastics",
    ),
    *("GolfSwing", "HorseRiding", "IceDancing", "LongJump", "PoleVault", "RopeClimbing", "SalsaSpin", "SkateBoarding"),
    *("Skiing", "Skijet", "SoccerJuggling", "Surfing", "TennisSwing", "TrampolineJumping", "VolleyballSpiking"),
    "WalkingWithDog",
)
_UCF101_SIZE = (240, 320)
# UCF101-24's file has 6 MB and takes 300 MB when it is read. A hostile one of 60 bytes may ask for terabytes.
_MEMORY_BYTES = 4 << 30
_SECONDS = 600.0


def load_tubes(path: Path) -> dict[str, Any]:
    """Load such a file in a process of its own, with bounded memory and time, without running any code in it.

    Returns:
        ``labels`` (names), ``gttubes`` (video → class index → lists of rows of frame, x1, y1, x2, y2),
        ``nframes`` (video → number of frames), ``train_videos``, ``test_videos`` (names per split), ``resolution``
        (video → height, width).

    Raises:
        UserError: it is not such a pickle, refers to anything but arrays and plain data, or asks for too much memory.
    """
    script = "import sys; from pipeline_lib.manifests import tubes; tubes.print_tubes(sys.argv[1])"
    try:
        done = run_alone(script, [os.fspath(path)], _SECONDS)
    except subprocess.TimeoutExpired:
        raise UserError(f"{path} cannot be read as ground-truth tubes: not done in {_SECONDS:g} s.") from None
    try:
        content: dict[str, Any] = json.loads(done.stdout)
    except ValueError:
        how = f"signal {-done.returncode}" if done.returncode < 0 else f"exit status {done.returncode}"
        content = {"problem": f"reading it crashed ({how})"}
    if "problem" in content:
        raise UserError(f"{path} cannot be read as ground-truth tubes ({content['problem']}); see {DOCUMENT}.")
    if content["missing"]:
        raise UserError(f"{path} lacks {', '.join(content['missing'])}; see {DOCUMENT}.")
    content["gttubes"] = {video: dict(classes) for video, classes in content["gttubes"].items()}
    return content


def print_tubes(path: str) -> None:
    """Print the content of such a file as JSON, or ``problem``: what ``load_tubes`` runs."""
    limit_resources(_MEMORY_BYTES)
    try:
        with open(path, "rb") as file:
            # Python 2 wrote these files: with latin1 byte strings become text and arrays load.
            text = json.dumps(_plain(ArraysUnpickler(file, encoding="latin1").load()))
    except MemoryError:
        text = json.dumps({"problem": f"it asks for more than {_MEMORY_BYTES >> 30} GiB of memory"})
    # A damaged pickle can raise any error, and its message may have any length.
    except Exception as error:
        text = json.dumps({"problem": f"{type(error).__name__}: {error}"[:200]})
    print(text)


def _plain(content: Any) -> dict[str, Any]:
    """The parts of the file that are used, as lists, numbers and names; anything else in their place is a TypeError."""
    if not isinstance(content, dict):
        raise TypeError(f"it holds a {type(content).__name__}, not a dictionary")
    if content and all(isinstance(one, dict) and "annotations" in one for one in content.values()):
        content = _corrected(content)
    missing = [key for key in _KEYS if key not in content]
    if missing:
        return {"missing": missing}
    tubes = {
        _name(video): [
            (int(index), [np.asarray(tube, dtype=np.float64)[:, :5].tolist() for tube in members])
            for index, members in classes.items()
        ]
        for video, classes in content["gttubes"].items()
    }
    sizes = {_name(video): [float(side) for side in size] for video, size in content["resolution"].items()}
    frames = {_name(video): int(number) for video, number in content["nframes"].items()}
    lists = {key: [[_name(name) for name in split] for split in content[key]] for key in _KEYS[3:5]}
    labels = [_name(label) for label in content["labels"]]
    return {"missing": missing, "labels": labels, "gttubes": tubes, "nframes": frames, "resolution": sizes, **lists}


def _corrected(content: dict[str, Any]) -> dict[str, Any]:
    """``pyannot.pkl`` in the other files' form; its lists are empty."""
    tubes: dict[str, dict[int, list[np.ndarray]]] = {}
    for video, one in content.items():
        own = tubes.setdefault(video, {})
        for tube in one["annotations"]:
            # As bytes, x + width would wrap around at 256.
            x, y, width, height = np.asarray(tube["boxes"]).astype(np.float64).reshape(-1, 4).T
            frames = np.arange(int(tube["sf"]), int(tube["ef"]))[: len(x)] + 1.0
            inclusive = np.stack([frames, x - 1, y - 1, x + width - 2, y + height - 2], axis=1)
            own.setdefault(int(tube["label"]), []).append(inclusive)
    return {
        "labels": list(_UCF101_24),
        "gttubes": tubes,
        "nframes": {video: one["numf"] for video, one in content.items()},
        "resolution": dict.fromkeys(content, _UCF101_SIZE),
        "train_videos": [],
        "test_videos": [],
    }


def _name(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"a {type(value).__name__} stands in the place of a name")
    return value


def read(dataset: Dataset) -> Listing:
    """Read the tubes as a manifest (one row per video, test lists as ``validation``), keyframes and boxes.

    Every frame is a keyframe, those without a tube are ``empty``. A box's ``time`` is its frame, counted from 0;
    ``person`` numbers the tubes of a video. Videos are looked for as ``Class/name`` or ``name``. ``annotations.splits``
    is a folder with UCF101's ``trainlist01.txt`` and ``testlist01.txt``, for a file that has no lists.

    Raises:
        UserError: the file is not in the format, or has fewer splits than ``num_splits``.
    """
    path = annotation(dataset, "boxes")
    content = load_tubes(path)
    paths = [path]
    if dataset.annotations.get("splits"):
        lists = read_ucf101_lists(annotation(dataset, "splits"), dataset.num_splits)
        paths += lists.paths
        for key, subset in (("train_videos", "train"), ("test_videos", "validation")):
            content[key] = [
                [name.rsplit(".", 1)[0] for name, row in lists.subsets.items() if row[split] == subset]
                for split in range(dataset.num_splits)
            ]
    try:
        return _listing(dataset, paths, content)
    except (KeyError, TypeError, ValueError, IndexError, AttributeError) as error:
        raise UserError(
            f"{path} does not hold tubes in the format ({type(error).__name__}: {error}); see {DOCUMENT}."
        ) from error


def _listing(dataset: Dataset, paths: list[Path], content: dict[str, Any]) -> Listing:
    labels: list[str] = [str(label) for label in content["labels"]]
    lists = {"train": content["train_videos"], "validation": content["test_videos"]}
    if any(len(splits) < dataset.num_splits for splits in lists.values()):
        why = (
            ""
            if lists["train"]
            else "; annotations.splits must name the folder with trainlist01.txt and testlist01.txt"
        )
        raise UserError(
            f"{paths[0]} has {len(lists['train'])} split(s), num_splits asks for {dataset.num_splits}{why}."
        )
    subsets: dict[str, list[str]] = {str(video): [""] * dataset.num_splits for video in content["gttubes"]}
    for subset, splits in lists.items():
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
                # The last pixel belongs to the box.
                corners = np.clip((rows[:, 1:5] + (0, 0, 1, 1)) / scale, 0.0, 1.0).tolist()
                for frame, (x1, y1, x2, y2) in zip(rows[:, 0].tolist(), corners, strict=True):
                    boxes.append(Box(video, frame - 1.0, x1, y1, x2, y2, labels[index], person))
                person += 1
    return Listing(videos, named_sources(paths), labels, boxes, keyframes, counts_frames=True)
