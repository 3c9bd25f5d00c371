"""Distill a small student on videos of falls, and draw its held-out predictions as the figure of the README.

    python benchmarks/readme_figure.py FOLDER/falls/events.csv

The table lists events in 23 videos of GMDCSA24 (Alam et al. 2024, MIT license), with the columns path, label, start,
end and group. The workflow trains the demo's flow teacher and two-phase student on three of its four people. The figure
shows every clip of the fourth person, whether or not the student classifies it correctly.
"""

import argparse
import sys
from pathlib import Path
from typing import NamedTuple

import av
import numpy as np
import pandas as pd
from common import emit, log
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from flowdistill import Prediction, compute_flow, load_model
from flowdistill.workflow.terminal import run_workflow
from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.motion.color_wheel import flow_to_rgb, full_scale
from pipeline_lib.report.plotting import COLORS, save_figure, styled

REPOSITORY = Path(__file__).resolve().parents[1]
CLASSES = ("falling", "walking", "sitting")
HELD_OUT = "subject4"
MIN_SECONDS = 1.5
MAX_SECONDS = 2.0
FRAME_OFFSET = 2
"""The distance between the two frames of a pair, as in the recipe ``distill_small``."""
STUDENT = "distill_falls_two_phase"
SETTINGS = {"preset": "small", "two_phase": True, "overrides": {"steps": 600}}


class Example(NamedTuple):
    """A held-out clip as uint8 (T, H, W, 3) RGB frames, with its label and the student's prediction."""

    frames: np.ndarray
    label: str
    prediction: Prediction

    @property
    def predicted(self) -> str:
        """The most probable class."""
        name, _ = self.prediction.topk(1)[0]
        return name

    @property
    def is_correct(self) -> bool:
        """Whether the most probable class is the label."""
        return self.predicted == self.label


def list_clips(events_file: Path) -> pd.DataFrame:
    """Return a clip from the start of each event that is long enough, with the held-out person as validation."""
    events = pd.read_csv(events_file)
    is_long_enough = events["end"] - events["start"] >= MIN_SECONDS
    clips = events[events["label"].isin(CLASSES) & is_long_enough].copy()
    clips["end"] = np.minimum(clips["end"], clips["start"] + MAX_SECONDS)
    clips["subset"] = np.where(clips["group"] == HELD_OUT, "validation", "train")
    return clips


def train(clips: pd.DataFrame, videos: Path, root: Path) -> None:
    """Run the workflow from the videos to the student. Finished work is reused."""
    table = root / "clips.csv"
    configfile = root / "falls.yaml"
    dataset = {
        "format": "table",
        "annotations": {"all": str(table)},
        "videos": [str(videos)],
        "horizontal_flip": "allowed",
        "num_shards": 1,
    }
    write_bytes(table, clips.to_csv(index=False).encode())
    write_json(configfile, {"output": str(root), "datasets": {"falls": dataset}, "distillations": {"falls": SETTINGS}})

    if run_workflow(REPOSITORY, [f"{STUDENT}/finetune"], ["--cores", "1", "--configfile", str(configfile)]) != 0:
        sys.exit("The training did not finish. Repeat this command to resume.")


def read_frames(path: Path, start: float, end: float) -> tuple[np.ndarray, float]:
    """Decode the uint8 (T, H, W, 3) RGB frames between two times in seconds, and return them with their rate."""
    with av.open(str(path)) as container:
        stream = container.streams.video[0]
        frames = [frame.to_ndarray(format="rgb24") for frame in container.decode(stream) if start <= frame.time < end]
        assert stream.average_rate is not None
        return np.stack(frames), float(stream.average_rate)


def busiest_moment(frames: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the (H, W, 3) frame with the most motion, and its (2, H, W) flow in pixels."""
    flows = compute_flow(frames, "dis", frame_offset=FRAME_OFFSET).numpy()
    index = np.linalg.norm(flows, axis=1).mean(axis=(1, 2)).argmax()
    return frames[index], flows[index]


def draw_probabilities(axes: Axes, example: Example) -> None:
    """Draw a bar for each class. The predicted class is blue if it is correct, and orange otherwise."""
    probabilities = dict(example.prediction.topk(len(CLASSES)))
    highlight = COLORS[0] if example.is_correct else COLORS[1]
    colors = [highlight if name == example.predicted else COLORS[-1] for name in CLASSES]
    bars = axes.barh(CLASSES, [probabilities[name] for name in CLASSES], height=0.7, color=colors)
    axes.bar_label(bars, fmt="{:.0%}", padding=3)
    axes.set(xlim=(0, 1.25), ylim=(len(CLASSES) - 0.5, -0.5), xticks=[])
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)


@styled
def plot(examples: list[Example]) -> Figure:
    """Draw a column for each clip, with a frame, its flow and the student's prediction."""
    moments = [busiest_moment(example.frames) for example in examples]
    max_magnitude = full_scale(np.stack([flow for _, flow in moments]))

    figure = Figure(figsize=(1.8 * len(examples) + 1, 3.9))
    panels = figure.subplots(3, len(examples), sharey="row", height_ratios=[1, 1, 0.65])
    for column, example, (frame, flow) in zip(panels.T, examples, moments, strict=True):
        for axes, image in zip(column[:2], [frame, flow_to_rgb(flow, max_magnitude)], strict=True):
            axes.imshow(image)
            axes.set(xticks=[], yticks=[])
            axes.spines[:].set(visible=True, color=COLORS[-1])
        column[0].set_title(f"label: {example.label}", fontweight="normal")
        draw_probabilities(column[2], example)

    row_titles = ["Held-out\nvideo", "Optical flow\n(training only)", "Student\n(RGB only)"]
    for axes, title in zip(panels[:, 0], row_titles, strict=True):
        axes.set_ylabel(title, fontweight="bold")
    figure.align_ylabels()
    return figure


def main() -> None:
    """Train the student, classify all held-out clips, and write the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("events", type=Path, help="The table of events. Its paths are relative to its folder.")
    parser.add_argument("--root", type=Path, default=Path("output/readme_figure"), help="The workflow's output folder.")
    arguments = parser.parse_args()
    videos = arguments.events.resolve().parent
    root = arguments.root.resolve()

    clips = list_clips(arguments.events)
    train(clips, videos, root)

    student = load_model(STUDENT, root)
    examples = []
    for clip in clips[clips["subset"] == "validation"].itertuples():
        frames, fps = read_frames(videos / clip.path, clip.start, clip.end)
        prediction = student.predict(frames, fps=fps)
        log(f"{clip.path} at {clip.start:g} s, {clip.label}: {prediction.topk(1)[0]}")
        examples.append(Example(frames, clip.label, prediction))

    save_figure(REPOSITORY / "docs/images/student.png", plot(examples))
    num_correct = sum(example.is_correct for example in examples)
    emit("readme_figure", num_correct, "correct clips", None, conditions=clips["subset"].value_counts().to_dict())


if __name__ == "__main__":
    main()
