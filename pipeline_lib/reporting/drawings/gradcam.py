"""Grad-CAM to look at: maps over the frames of one or two networks (MoDist, Figure 3).

The colors are viridis: perceptually uniform, readable without red and green, and from dark to light in gray print.
They lie over gray frames, because a frame's own colors would be taken for the map's. A network's maps are scaled
together, by their largest value: the unit of one network's maps has no meaning for another's.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import cv2
import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.evaluation.gradcam_maps import GradCam, read_explained
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.tasks.drawing import STYLE, Drawing, Drawn

COLOR_MAP = "viridis"
OPACITY = 0.6
"""Of the colors over the gray frame; PySlowFast has 0.5, over the frame's own colors."""
MOMENTS = 6
PANEL_INCHES = 1.6


@dataclass(frozen=True)
class Row:
    """One line of pictures: its name, and the picture of a moment."""

    name: str
    cam: GradCam
    overlaid: bool

    def picture(self, second: float) -> np.ndarray:
        """The frame nearest to a time, uint8 (H, W, 3), with its map over it or without."""
        distance = np.abs(self.cam.seconds - second)
        clip, frame = np.unravel_index(int(np.nanargmin(distance)), distance.shape)
        return self.at(int(clip), int(frame))

    def beside(self, first: GradCam, clip: int, frame: int) -> np.ndarray:
        """The picture beside a frame of another network's clips: of the same frame, or of the nearest one."""
        # A looped clip has each of its times several times.
        if np.array_equal(self.cam.seconds, first.seconds, equal_nan=True):
            return self.at(clip, frame)
        return self.picture(float(first.seconds[clip, frame]))

    def at(self, clip: int, frame: int) -> np.ndarray:
        """A frame of a clip, uint8 (H, W, 3), with its map over it or without."""
        image: np.ndarray = self.cam.frames[clip, frame]
        return overlay(image, self.cam.shares[clip, frame]) if self.overlaid else image


def overlay(frame: np.ndarray, share: np.ndarray) -> np.ndarray:
    """Colors of a map over a gray frame.

    Args:
        frame: uint8 (H, W, 3), RGB.
        share: float (H, W) in [0, 1].

    Returns:
        uint8 (H, W, 3), RGB.
    """
    gray = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY)[..., None].astype(np.float32)
    colors = mpl.colormaps[COLOR_MAP](share)[..., :3].astype(np.float32) * 255
    blended: np.ndarray = np.rint(OPACITY * colors + (1 - OPACITY) * gray).astype(np.uint8)
    return blended


def rows_of(cams: Sequence[GradCam]) -> list[Row]:
    """The frames, then each network's maps. The frames are those of the first network."""
    named = [
        Row(f"{cam.experiment}, {cam.endpoint}\n{cam.class_name} ({100 * cam.probability:.0f} %)", cam, True)
        for cam in cams
    ]
    return [Row("frames", cams[0], False), *named]


def color_bar(figure: Figure, axes: Sequence[Axes]) -> None:
    """The colors as they are over mid-gray, which is what the pictures show."""
    colors = mpl.colormaps[COLOR_MAP](np.linspace(0, 1, 64))
    colors[:, :3] = OPACITY * colors[:, :3] + (1 - OPACITY) * 0.5
    shown = ScalarMappable(mpl.colors.Normalize(0, 1), mpl.colors.ListedColormap(colors))
    bar = figure.colorbar(shown, ax=list(axes), fraction=0.03, pad=0.015, aspect=24, ticks=[0, 0.5, 1])
    bar.set_label("speaks for the class\n(largest value = 1)")
    bar.outline.set_linewidth(0.5)


def bare(axes: Axes) -> None:
    """Axes that show a picture and nothing else."""
    axes.set_xticks([])
    axes.set_yticks([])
    for spine in axes.spines.values():
        spine.set_visible(False)


def figure_of(cams: Sequence[GradCam], count: int = MOMENTS) -> Figure:
    """A line of frames and one per network, a column per moment.

    Args:
        cams: of one video, one per network; moments are those of the first, and the others show their nearest frames.
        count: moments, at most.
    """
    rows, moments = rows_of(cams), cams[0].moments(count)
    height, width = cams[0].frames.shape[2:4]
    with mpl.rc_context(STYLE):
        size = (PANEL_INCHES * len(moments) * width / height + 2.9, (PANEL_INCHES + 0.06) * len(rows) + 0.25)
        gaps = ConstrainedLayoutEngine(w_pad=0.02, h_pad=0.02, wspace=0.01, hspace=0.01)
        figure = Figure(figsize=size, layout=gaps)
        grid = figure.subplots(len(rows), len(moments), squeeze=False)
        for line, row in zip(grid, rows, strict=True):
            for axes, (clip, frame) in zip(line, moments, strict=True):
                axes.imshow(row.beside(cams[0], clip, frame), interpolation="none")
                bare(axes)
                if row is rows[0]:
                    axes.set_title(
                        f"{cams[0].seconds[clip, frame]:.2f} s", fontsize=10, fontweight="normal", loc="center"
                    )
            line[0].set_ylabel(row.name, rotation=0, ha="right", va="center", labelpad=8)
        color_bar(figure, [axes for line in grid[1:] for axes in line])
    return figure


def draw(material: Material) -> list[Drawn]:
    """A picture for each video: its frames, and where the networks that the report compares first look."""
    specification, layout = material.report.specification, material.report.layout
    shown = [one for one in specification.experiments if one.name in specification.explained]
    found = [
        read_explained(layout.gradcam(one.name, str(one.splits[0]), str(one.seeds[0]), one.gradcam or ""))
        for one in sorted(shown, key=lambda one: specification.explained.index(one.name))
    ]
    if not found:
        return []
    others = [{one.id: one.cam for one in videos} for videos in found[1:]]
    drawn = []
    for one in found[0]:
        cams = [one.cam, *(videos[one.id] for videos in others if one.id in videos)]
        caption = f"{one.id}, {', '.join(one.labels)}. At each line the class that the network takes it for."
        drawn.append(Drawn(figure_of(cams), f"Grad-CAM of {one.id}", caption))
    return drawn


DRAWING = Drawing("gradcam", "inside", "a trained classifier", draw)
