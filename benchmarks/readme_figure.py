"""Render the animation of the README: held-out clips with their TV-L1 flow, RAFT flow edges and predicted class.

    python benchmarks/readme_figure.py FOLDER/falls/events.csv --raft-weights raft-small.pth

The table lists events in 23 videos of GMDCSA24 (Alam et al. 2024, MIT license), with the columns path, label, start,
end and group. `fit` is trained on three of its four people. The animation shows the fourth person's first clip of each
class, whether or not the model classifies it correctly.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

import av
import numpy as np
import pandas as pd
import torch
from common import emit, log
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from PIL import Image

from flowdistill import Prediction, compute_flow, fit
from pipeline_lib.config.data import Motion
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.color_wheel import field_to_rgb, flow_to_rgb
from pipeline_lib.report.plotting import COLORS, styled

OUTPUT = Path(__file__).resolve().parents[1] / "docs/images/pipeline.webp"
CLASSES = ("falling", "walking", "sitting")
HELD_OUT = "subject4"
MIN_SECONDS = 1.5
MAX_SECONDS = 2.0
STRIDE = 3
"""The animation shows every third frame."""
MAX_FLOW = 5.0
"""The flow, in pixels, that is drawn at full saturation."""
EDGES_OFFSET = 5
EDGES_BOUND = 10.0
"""MoDist computes flow edges from frame t to frame t − 5, and clamps them to 10."""


def list_clips(events_file: Path) -> pd.DataFrame:
    """Return a clip from the start of each event that is long enough, with the held-out person as the test set."""
    events = pd.read_csv(events_file)
    is_long_enough = events["end"] - events["start"] >= MIN_SECONDS
    clips = events[events["label"].isin(CLASSES) & is_long_enough].copy()
    clips["path"] = [str(events_file.parent / path) for path in clips["path"]]
    clips["end"] = np.minimum(clips["end"], clips["start"] + MAX_SECONDS)
    clips["subset"] = np.where(clips["group"] == HELD_OUT, "test", "train")
    return clips


def read_frames(path: str, start: float, end: float) -> tuple[np.ndarray, float]:
    """Decode the uint8 (T, H, W, 3) RGB frames between two times in seconds, and return them with their rate."""
    with av.open(path) as container:
        stream = container.streams.video[0]
        frames = [frame.to_ndarray(format="rgb24") for frame in container.decode(stream) if start <= frame.time < end]
        assert stream.average_rate is not None
        return np.stack(frames), float(stream.average_rate)


def motion_images(frames: np.ndarray, raft_weights: Path) -> Iterator[list[np.ndarray]]:
    """Yield each frame that is shown together with its TV-L1 flow and its flow edges, as uint8 (H, W, 3) images."""
    raft = {"model": "small", "weights": str(raft_weights)}
    motion = Motion(method="flow_edges", frame_offset=-1, bound=EDGES_BOUND, parameters={"source_parameters": raft})
    edges_method = create_method(motion, torch.device("cpu"), num_threads=1)

    for index in range(EDGES_OFFSET, len(frames) - 1, STRIDE):
        flow = compute_flow(frames[index : index + 2], "tvl1")[0].numpy()
        edges = edges_method.motion(frames[[index - EDGES_OFFSET, index]], frame_offset=-1)[0].numpy()
        yield [frames[index], flow_to_rgb(flow, MAX_FLOW), field_to_rgb(edges, EDGES_BOUND, signed=False)]


def draw_probabilities(axes: Axes, prediction: Prediction, label: str) -> None:
    """Draw a bar for each class. The predicted class is blue if it is correct, and orange otherwise."""
    probabilities = dict(prediction.topk(len(CLASSES)))
    predicted = next(iter(probabilities))
    highlight = COLORS[0] if predicted == label else COLORS[1]
    colors = [highlight if name == predicted else COLORS[-1] for name in CLASSES]
    bars = axes.barh(CLASSES, [probabilities[name] for name in CLASSES], height=0.7, color=colors)
    axes.bar_label(bars, fmt="{:.0%}", padding=3)
    axes.set(xlim=(0, 1.3), ylim=(len(CLASSES) - 0.2, -0.8), xticks=[])
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)


@styled
def render(images: list[np.ndarray], prediction: Prediction, label: str) -> Image.Image:
    """Draw one frame of the animation."""
    figure = Figure(figsize=(9, 2.1), dpi=125)
    *panels, bars = figure.subplots(1, 4, width_ratios=[1, 1, 1, 0.7])
    titles = [f"Held-out clip: {label}", "TV-L1 flow (D3D)", "RAFT flow edges (MoDist)"]
    for axes, image, title in zip(panels, images, titles, strict=True):
        axes.imshow(image)
        axes.set(xticks=[], yticks=[], title=title)
        axes.spines[:].set(visible=True, color=COLORS[-1])
    draw_probabilities(bars, prediction, label)
    bars.set(title="RGB prediction", box_aspect=0.75 / 0.7)

    canvas = FigureCanvasAgg(figure)
    canvas.draw()
    return Image.fromarray(np.asarray(canvas.buffer_rgba())).convert("RGB")


def main() -> None:
    """Train the model, and write the animation."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("events", type=Path, help="The table of events. Its paths are relative to its folder.")
    parser.add_argument("--raft-weights", type=Path, required=True, help="The file raft-small.pth of princeton-vl.")
    parser.add_argument("--run", type=Path, default=Path("output/readme_figure"), help="The output folder of `fit`.")
    arguments = parser.parse_args()

    clips = list_clips(arguments.events.resolve())
    result = fit(clips, arguments.run, kind="clips")

    images = []
    durations = []
    for label in CLASSES:
        clip = clips[(clips["subset"] == "test") & (clips["label"] == label)].iloc[0]
        frames, fps = read_frames(clip["path"], clip["start"], clip["end"])
        prediction = result.model.predict(frames, fps=fps)
        log(f"{clip['path']} at {clip['start']:g} s, {label}: {prediction.topk(1)[0]}")
        for panels in motion_images(frames, arguments.raft_weights):
            images.append(render(panels, prediction, label))
            durations.append(round(1000 * STRIDE / fps))

    images[0].save(OUTPUT, save_all=True, append_images=images[1:], duration=durations, loop=0, quality=70)
    emit("readme_figure", result.metrics["top1"], "top-1", None, conditions=clips["subset"].value_counts().to_dict())


if __name__ == "__main__":
    main()
