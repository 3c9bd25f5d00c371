"""Classify videos with an exported model, exactly as it was evaluated, and print the labels as CSV.

    pip install onnxruntime opencv-python-headless av simplejpeg scipy
    python predict.py VIDEO_OR_FOLDER... > labels.csv

`flowdistill export` copies this file as predict.py, together with the modules that it imports. None of them needs
PyTorch or flowdistill.
"""

import argparse
import codecs
import csv
import io
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import av
import numpy as np
import onnxruntime
import simplejpeg

from flowdistill.frames.reader import VideoError, open_video
from flowdistill.inference.averaging import average_members, to_probabilities
from pipeline_lib.loading.jpeg import read_rgb
from pipeline_lib.loading.sampling import PADDING, ClipRequest, StoredVideo, first_duplicates, video_requests
from pipeline_lib.video.timing import stored_fps


class Video:
    """The frames of a video file, resampled, scaled and compressed as the training videos were."""

    def __init__(self, path: str | Path, frame_format: Any) -> None:
        reader = open_video(str(Path(path).absolute()))
        fps = frame_format.fps and stored_fps(reader.fps, frame_format.fps, frame_format.decimate)
        frames = reader.stored_planes(
            fps, frame_format.short_side, frame_format.square, frame_format.normalize_contrast
        )
        self.jpegs = [simplejpeg.encode_jpeg_yuv_planes(*planes, frame_format.jpeg_quality) for planes in frames]

        height, width, _, _ = simplejpeg.decode_jpeg_header(self.jpegs[0])
        fps = fps or reader.timing.fps
        assert fps is not None
        self.info = StoredVideo(0, len(self.jpegs), height, width, fps, format_fps=frame_format.fps)
        self.frame_format = frame_format

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the JPEGs at the given frame indices."""
        return [memoryview(self.jpegs[position]) for position in positions]

    def clip(self, view: ClipRequest) -> np.ndarray:
        """Return a network's input for one view, as float32 (1, 3, T, H, W) in [-1, 1]."""
        num_frames = self.info.num_frames
        if view.frame_offset:
            view = view.as_pairs(num_frames)
        pixels = np.zeros((view.num_frames, *view.size, 3), np.uint8)
        read_rgb(self, 0, num_frames, [view], [pixels])

        clip = pixels.astype(np.float32) / 127.5 - 1
        is_padded = view.indices(num_frames) == PADDING
        clip[is_padded[::-1] if view.reverse else is_padded] = 0
        return clip.transpose(3, 0, 1, 2)[None]


class Network:
    """An ONNX file, whose metadata holds its classes and its preprocessing settings."""

    def __init__(self, path: Path) -> None:
        self.session = onnxruntime.InferenceSession(path)
        metadata = self.session.get_modelmeta().custom_metadata_map
        self.classes = json.loads(metadata["classes"])
        self.config = json.loads(metadata["config"], object_hook=lambda values: SimpleNamespace(**values))

    def predict(self, video: Video) -> np.ndarray:
        """Return the probabilities of each view, (views, num_classes). Identical views are computed once."""
        views = video_requests(self.config.protocol, self.config.sampling, video.info)
        originals = first_duplicates(views, video.info.height, video.info.width)
        logits = {
            index: self.session.run(["logits"], {"clip": video.clip(views[index])})[0] for index in set(originals)
        }
        return to_probabilities(np.concatenate([logits[index] for index in originals]), self.config.multi_label)


class Classifier:
    """The network or the ensemble in an export folder, which defaults to the folder of this file."""

    def __init__(self, folder: str | Path = Path(__file__).parent) -> None:
        folder = Path(folder)
        if (folder / "ensemble.json").is_file():
            self.ensemble = json.loads((folder / "ensemble.json").read_bytes())
            members = [folder / "members" / str(number) for number in range(len(self.ensemble["weights"]))]
        else:
            self.ensemble = {"weights": [1.0], "average": "scores", "per_view": False}
            members = [folder]

        self.networks = [Network(member / "model.onnx") for member in members]
        self.classes = self.networks[0].classes
        self.multi_label = self.networks[0].config.multi_label

    def predict(self, path: str | Path) -> np.ndarray:
        """Return the probabilities of a video file, as float64 (num_classes,) in the order of ``classes``."""
        video = None
        by_member = []
        for network in self.networks:
            if video is None or video.frame_format != network.config.frame_format:
                video = Video(path, network.config.frame_format)
            by_member.append(network.predict(video))

        options = {key: self.ensemble[key] for key in ("weights", "average", "per_view")}
        return average_members(by_member, multi_label=self.multi_label, **options)

    def labels(self, path: str | Path, top: int | None = None) -> list[tuple[str, float]]:
        """Return the ``top`` (class, probability) pairs of a video file, most probable first.

        The default is the five most probable classes or, for a multi-label model, all classes that are present.
        """
        ranked = sorted(zip(self.classes, self.predict(path).tolist(), strict=True), key=lambda pair: -pair[1])
        if self.multi_label and top is None:
            return [(name, probability) for name, probability in ranked if probability >= 0.5]
        return ranked[: top or 5]


def find_videos(path: Path, suffixes: Sequence[str]) -> list[Path]:
    """List the videos in a .txt file, or the visible ones below a folder. Return the path itself if it has none."""
    if path.suffix == ".txt" and path.is_file():
        content = path.read_bytes()
        # PowerShell redirects output as UTF-16.
        encoding = "utf-16" if content.startswith(codecs.BOM_UTF16_LE) else "utf-8-sig"
        lines = content.decode(encoding, "surrogateescape").splitlines()
        return [Path(line.strip()) for line in lines if line.strip()] or [path]

    videos = []
    for file in sorted(path.rglob("*")) if path.is_dir() else ():
        is_hidden = any(part.startswith(".") for part in file.relative_to(path).parts)
        if file.suffix.lower() in suffixes and not is_hidden:
            videos.append(file)
    return videos or [path]


def main() -> int:
    """Classify the videos on the command line, and return 1 if any of them cannot be read."""
    parser = argparse.ArgumentParser(description="Classify videos, and print their labels as CSV.")
    parser.add_argument(
        "videos", nargs="+", type=Path, help="video files, folders, or .txt files with one path per line"
    )
    parser.add_argument("--top", type=int, help="classes per video (default: 5, or all that a multi-label model finds)")
    arguments = parser.parse_args()
    if arguments.top is not None and arguments.top < 1:
        parser.error("--top must be at least 1")

    classifier = Classifier()
    suffixes = classifier.networks[0].config.video_suffixes
    videos = [video for path in arguments.videos for video in find_videos(path, suffixes)]

    # Windows would encode redirected output in a legacy code page, which lacks most characters.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")
    table = csv.DictWriter(sys.stdout, ["video", "rank", "label", "probability", "problem"], lineterminator="\n")
    table.writeheader()
    status = 0
    for video in videos:
        try:
            labels = classifier.labels(video, arguments.top)
        except (av.FFmpegError, VideoError) as error:
            print(f"{video}: {error}", file=sys.stderr)
            table.writerow({"video": video, "problem": error})
            status = 1
            continue

        if not labels:
            table.writerow({"video": video})
        for rank, (label, probability) in enumerate(labels, 1):
            table.writerow({"video": video, "rank": rank, "label": label, "probability": round(probability, 6)})
    return status


if __name__ == "__main__":
    sys.exit(main())
