"""Classify videos with an exported model, exactly as it was evaluated, and print the labels as CSV.

    python predict.py VIDEO_OR_FOLDER... > labels.csv

`flowdistill export` copies this file as predict.py, together with the modules that it imports. None of them needs
PyTorch or flowdistill. README.md lists the packages that they do need.
"""

# ruff: noqa: E402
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

from flowdistill.inference.requirements import check_requirements

# With older packages, the imports below could already fail.
check_requirements()

import av
import numpy as np
import onnxruntime

from flowdistill.frames.views import View, sample_views
from flowdistill.inference.averaging import average_members, to_probabilities
from flowdistill.inference.limits import Limits, VideoProperties, WarningSummary
from flowdistill.inference.prediction import Prediction
from pipeline_lib.loading.jpeg import decode_rgb, read_encoded, stored_clips
from pipeline_lib.loading.sampling import PADDING, ClipRequest, StoredVideo, first_duplicates, video_requests
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.single_pass import Track, decode_once
from pipeline_lib.video.timing import VideoError

COLUMNS = ("video", "rank", "label", "probability", "unfamiliar", "problem", "warning")


class Video(JpegVideo):
    """The frames of a video file, resampled, scaled and compressed as the training videos were."""

    def __init__(self, track: Track, frame_format: Any) -> None:
        super().__init__(track.jpegs.__getitem__, len(track.jpegs), track.fps, frame_format.fps)
        self.info = StoredVideo(0, self.num_frames, self.height, self.width, self.fps, format_fps=self.format_fps)

    def clip(self, view: ClipRequest) -> np.ndarray:
        """Return a network's input for one view, as float32 (1, 3, T, H, W) in [-1, 1]."""
        num_frames = self.num_frames
        if view.frame_offset:
            view = view.as_pairs(num_frames)
        pixels = np.zeros((view.num_frames, *view.size, 3), np.uint8)
        jpegs = read_encoded(self, 0, num_frames, stored_clips([view], num_frames))
        decode_rgb(jpegs, num_frames, [view], [pixels])

        clip = pixels.astype(np.float32) / 127.5 - 1
        is_padded = view.indices(num_frames) == PADDING
        clip[is_padded[::-1] if view.reverse else is_padded] = 0
        return clip.transpose(3, 0, 1, 2)[None]


def read_video(path: str | Path, formats: Sequence[Any]) -> tuple[list[Video], VideoProperties]:
    """Decode a file once, and return its frames in each frame format, and its properties."""
    distinct = [one for position, one in enumerate(formats) if one not in formats[:position]]
    # A playlist must not make the decoder open a network connection.
    with decode_once(Path(path), distinct, {"protocol_whitelist": "file"}) as (tracks, (width, height), scan):
        source = scan.result()

    videos = [Video(tracks[distinct.index(frame_format)], frame_format) for frame_format in formats]
    seconds = len(tracks[0].jpegs) / tracks[0].fps
    return videos, VideoProperties(seconds, source.fps, width / height, source.problem)


class Network:
    """An ONNX file, whose metadata holds its classes and its preprocessing settings."""

    def __init__(self, path: Path) -> None:
        options = onnxruntime.SessionOptions()
        # This hides harmless warnings about constant folding.
        options.log_severity_level = 3
        self.session = onnxruntime.InferenceSession(path, options)
        metadata = self.session.get_modelmeta().custom_metadata_map
        self.classes = tuple(json.loads(metadata["classes"]))
        self.config = json.loads(metadata["config"], object_hook=lambda values: SimpleNamespace(**values))
        self.limits = Limits(**vars(self.config.limits))

    def predict(self, video: Video) -> tuple[np.ndarray, bool | None]:
        """Return the probabilities of each clip, (clips, num_classes), and whether the video is unfamiliar."""
        if not hasattr(self.config, "views"):
            return self._classify_clips(video), None

        # A model from `fit` takes all views of the video in one call.
        views = {name: View(*fields) for name, fields in vars(self.config.views).items()}
        probabilities, familiarity = self.session.run(None, sample_views(video, video.fps, views))
        return probabilities[None].astype(np.float64), bool(familiarity < 0)

    def _classify_clips(self, video: Video) -> np.ndarray:
        """Run the network on the clips of its evaluation protocol. Identical clips are computed once."""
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
        self.limits = Limits.strictest(network.limits for network in self.networks)
        thresholds = [network.config.thresholds for network in self.networks]
        self.thresholds = tuple(np.average(thresholds, axis=0, weights=self.ensemble["weights"]).tolist())

    def predict(self, path: str | Path) -> Prediction:
        """Classify a video file."""
        videos, properties = read_video(path, [network.config.frame_format for network in self.networks])
        by_member, flags = zip(*map(Network.predict, self.networks, videos), strict=True)
        options = {key: self.ensemble[key] for key in ("weights", "average", "per_view")}
        probabilities = average_members(by_member, multi_label=self.multi_label, **options)
        return Prediction(
            self.classes,
            probabilities,
            num_clips=len(by_member[0]),
            num_frames=videos[0].num_frames,
            thresholds=self.thresholds if self.multi_label else None,
            unfamiliar=max((flag for flag in flags if flag is not None), default=None),
            warning=self.limits.check(properties),
        )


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
    if any(path.suffix.lower() == ".csv" for path in arguments.videos):
        parser.error("a table of clips needs `flowdistill predict`. Pass videos, folders or a .txt list instead")

    classifier = Classifier()
    suffixes = classifier.networks[0].config.video_suffixes
    videos = [video for path in arguments.videos for video in find_videos(path, suffixes)]

    # Windows would encode redirected output in a legacy code page, which lacks most characters.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")
    table = csv.DictWriter(sys.stdout, COLUMNS, lineterminator="\n")
    table.writeheader()
    status = 0
    summary = WarningSummary()
    for video in videos:
        try:
            prediction = classifier.predict(video)
        except (av.FFmpegError, OSError, VideoError) as error:
            print(f"{video}: {error}", file=sys.stderr)
            table.writerow({"video": video, "problem": error})
            status = 1
            continue

        summary.add(str(video), prediction.warning, prediction.unfamiliar)
        row = {"video": video, "unfamiliar": prediction.unfamiliar, "warning": prediction.warning}
        ranked = prediction.ranked(arguments.top)
        if not ranked:
            table.writerow(row)
        for rank, (label, probability) in enumerate(ranked, 1):
            table.writerow(row | {"rank": rank, "label": label, "probability": round(probability, 6)})

    summary.print()
    return status


if __name__ == "__main__":
    sys.exit(main())
