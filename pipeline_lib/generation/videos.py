"""Generated videos: classes that only motion tells apart, with exact optical flow.

A video shows a bright, saturated object, or several, over a dark textured background, in changing light and through a
camera that shakes a little. Everything that a single frame shows (texture, color, shape, size, place, light, frame
size) is drawn independently of the class; ``motion_classes`` explains why the pose does not tell the class either.
"""

from dataclasses import dataclass

import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.configuration.data import Generated
from pipeline_lib.generation.motion_classes import CLASSES, SPEEDS, pose
from pipeline_lib.generation.objects import MovingObject, centers, draw_others, draw_sprite, layer
from pipeline_lib.generation.textures import PATTERNS, Floats, colorize, pattern

SUBSETS = ("train", "validation")
FRAME_RATES = (12, 15, 24, 25, 30)
ASPECTS = (1.0, 1.125, 1.25)
"""Long side over short side."""
ENLARGEMENTS = (1.0, 1.25, 1.5)
"""Short side over the configured one."""
ROTATED_FRACTION = 0.1
"""Share of videos that are stored turned by 90°, with a rotation flag."""
COMPANY_SIZE = 0.6
"""Size of an object in company, as a share of what it has alone."""
ABSENT_FRACTION = 0.25
"""Share of the videos with several objects in which these are there for two thirds of the time only."""
_MARGIN = 8
"""Pixels of background beyond each edge of the frame, which show when the camera shakes."""
_SHAKE = 0.12
"""Standard deviation of the camera's steps, pixels at a short side of 64."""


@dataclass(frozen=True)
class Scene:
    """All that determines one video's frames and flow."""

    objects: tuple[MovingObject, ...]
    """From the back to the front; each hides what is behind it."""
    present: npt.NDArray[np.bool_]
    """(T,) whether the objects are there at all."""
    height: int
    width: int
    fps: int
    rotated: bool
    background: Floats
    """(H + 2·margin, W + 2·margin, 3) RGB in [0, 1]."""
    camera: npt.NDArray[np.float64]
    """(T, 2) displacement of the whole picture in x and y, pixels."""
    light: Floats
    """(H, W) factor of the brightness."""
    gain: npt.NDArray[np.float64]
    """(T,) factor of the brightness."""

    @property
    def num_frames(self) -> int:
        """T."""
        return len(self.gain)

    @property
    def label(self) -> str:
        """The class of the first object: of the video, if it is the only one."""
        return self.objects[0].labels[0]


def _even(value: float) -> int:
    """The nearest even number: H.264 with 4:2:0 chroma has no odd sizes."""
    return 2 * round(value / 2)


def label_index(generated: Generated, index: int) -> int:
    """The label of a subset's video: classes take turns, so that each subset is balanced."""
    return index % len(CLASSES[generated.family])


def draw_scene(generated: Generated, subset: str, index: int) -> Scene:
    """Draw one video.

    Args:
        generated: parameters of the dataset.
        subset: ``train`` or ``validation``.
        index: number of the video in its subset; with the seed it determines everything.

    Raises:
        ValueError: an unknown subset.
    """
    classes = CLASSES[generated.family]
    generator = np.random.default_rng(
        [generated.seed, list(CLASSES).index(generated.family), SUBSETS.index(subset), index, 20]
    )
    number = label_index(generated, index)
    short = _even(generated.short_side * ENLARGEMENTS[generator.integers(len(ENLARGEMENTS))])
    long = _even(short * ASPECTS[generator.integers(len(ASPECTS))])
    height, width = (short, long) if generator.integers(2) else (long, short)
    fps = FRAME_RATES[generator.integers(len(FRAME_RATES))]
    rotated = bool(generator.random() < ROTATED_FRACTION)

    patterns = PATTERNS[generated.family]
    hue, saturation = generator.random(), generator.uniform(0.2, 0.4)
    misled = generator.random() < generated.misleading_fraction and subset == "train"
    cue = (number + 0.15 * generator.standard_normal()) / len(classes)
    values = (generator.uniform(0.04, 0.1), generator.uniform(0.16, 0.26))
    kind = patterns[generator.integers(len(patterns))]
    gray = pattern(kind, height + 2 * _MARGIN, width + 2 * _MARGIN, short * generator.uniform(0.12, 0.25), generator)
    background = colorize(gray, cue if misled else hue, saturation, values)

    alone = generated.num_objects == 1
    size = float(short) if alone else COMPANY_SIZE * short
    sprite, sprite_radius = draw_sprite(generated.family, size, generator)

    unit = short / 64
    # The shake is a stationary AR(1) process: it returns to the center and rarely reaches the margin.
    steps = generator.standard_normal((generated.num_frames, 2))
    camera = np.empty_like(steps)
    camera[0] = steps[0] * _SHAKE / np.sqrt(1 - 0.8**2)
    for frame in range(1, generated.num_frames):
        camera[frame] = 0.8 * camera[frame - 1] + _SHAKE * steps[frame]
    camera = np.clip(camera * unit, 1 - _MARGIN, _MARGIN - 1)
    slope = generator.uniform(-0.15, 0.15, size=2)
    light = 1 + slope[0] * np.linspace(-1, 1, height)[:, None] + slope[1] * np.linspace(-1, 1, width)
    gain = generator.uniform(0.8, 1.05) * (1 + 0.01 * generator.standard_normal(generated.num_frames))
    speed = SPEEDS[generated.family]
    path = pose(classes[number], generated.num_frames, height, width, speed, generator, size)
    objects: tuple[MovingObject, ...] = (MovingObject((classes[number],), sprite, sprite_radius, path),)
    present = np.ones(generated.num_frames, np.bool_)
    if not alone:
        objects = draw_others(generated.family, objects[0], generated.num_objects, size, height, width, generator)
        if generator.random() < ABSENT_FRACTION:
            # They come late or leave early.
            third = generated.num_frames // 3
            present[slice(third) if generator.integers(2) else slice(-third, None)] = False
    return Scene(
        objects=objects,
        present=present,
        height=height,
        width=width,
        fps=fps,
        rotated=rotated,
        background=background,
        camera=camera,
        light=light.astype(np.float32),
        gain=gain,
    )


def copies(scene: Scene, frame: int) -> list[list[tuple[float, float]]]:
    """Centers of the copies of each object that reach into a frame, pixels."""
    shift, there = scene.camera[frame], bool(scene.present[frame])
    return [centers(one, frame, shift, scene.height, scene.width) if there else [] for one in scene.objects]


def opacities(scene: Scene, frame: int) -> list[Floats]:
    """Opacity of each object in a frame, (H, W), as if nothing stood before it."""
    found = []
    for one, places in zip(scene.objects, copies(scene, frame), strict=True):
        layers = [layer(one, frame, center, scene.height, scene.width)[..., 3] for center in places]
        found.append(np.max(layers, axis=0) if layers else np.zeros((scene.height, scene.width), np.float32))
    return found


def render_frame(scene: Scene, frame: int) -> npt.NDArray[np.uint8]:
    """One frame: uint8 (H, W, 3) RGB in display orientation."""
    dx, dy = scene.camera[frame] - _MARGIN
    matrix = np.array([[1, 0, dx], [0, 1, dy]])
    picture = cv2.warpAffine(
        scene.background, matrix, (scene.width, scene.height), flags=cv2.INTER_CUBIC, borderMode=cv2.BORDER_REFLECT
    )
    for one, places in zip(scene.objects, copies(scene, frame), strict=True):
        for center in places:
            front = layer(one, frame, center, scene.height, scene.width)
            picture = picture * (1 - front[..., 3:]) + front[..., :3]
    picture = picture * (scene.light * np.float32(255 * scene.gain[frame]))[..., None]
    rounded: npt.NDArray[np.uint8] = np.clip(np.rint(picture), 0, 255).astype(np.uint8)
    return rounded


def render(scene: Scene) -> npt.NDArray[np.uint8]:
    """All frames: uint8 (T, H, W, 3) RGB in display orientation."""
    return np.stack([render_frame(scene, frame) for frame in range(scene.num_frames)])


def displacement(scene: Scene, frame: int) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.int64]]:
    """How far every point of a frame moves until the next one, whether it is still seen there or not.

    Returns:
        flow: (H, W, 2), u (right) and v (down) in pixels, in display orientation.
        shown: (H, W), what a pixel shows: an object's number from 1, or 0 for the background.
    """
    flow = np.empty((scene.height, scene.width, 2))
    flow[:] = scene.camera[frame + 1] - scene.camera[frame]
    shown = np.zeros(flow.shape[:2], np.int64)
    for number, (one, places) in enumerate(zip(scene.objects, copies(scene, frame), strict=True), 1):
        path = one.pose
        growth = path.radius[frame + 1] / path.radius[frame]
        turn = path.angle[frame + 1] - path.angle[frame]
        cos, sin = growth * np.cos(turn), growth * np.sin(turn)
        track = np.stack([path.x, path.y], axis=1)[frame : frame + 2] + scene.camera[frame : frame + 2]
        step = track[1] - track[0]
        for center in places:
            rows, columns = np.nonzero(layer(one, frame, center, scene.height, scene.width)[..., 3] >= 0.5)
            x, y = columns - center[0], rows - center[1]
            flow[rows, columns, 0] = step[0] + cos * x - sin * y - x
            flow[rows, columns, 1] = step[1] + sin * x + cos * y - y
            shown[rows, columns] = number
    return flow, shown


def true_flow(scene: Scene) -> tuple[Floats, npt.NDArray[np.bool_]]:
    """The exact displacement of every pixel from each frame to the next.

    Returns:
        flow: float32 (T − 1, H, W, 2), u (right) and v (down) in pixels, in display orientation.
        valid: bool (T − 1, H, W), where the point is visible in both frames.
    """
    rows, columns = np.mgrid[0 : scene.height, 0 : scene.width].astype(np.float64)
    flow = np.empty((scene.num_frames - 1, scene.height, scene.width, 2), dtype=np.float32)
    valid = np.empty(flow.shape[:3], dtype=np.bool_)
    solid = [opacities(scene, frame) for frame in range(scene.num_frames)]
    nothing = np.zeros((scene.height, scene.width), np.float32)
    for frame in range(scene.num_frames - 1):
        moved, shown = displacement(scene, frame)
        target_x, target_y = columns + moved[..., 0], rows + moved[..., 1]
        valid[frame] = (
            (target_x >= 0) & (target_x <= scene.width - 1) & (target_y >= 0) & (target_y <= scene.height - 1)
        )
        if scene.present[frame] != scene.present[frame + 1]:
            valid[frame] &= shown == 0
        place = target_x.astype(np.float32), target_y.astype(np.float32)
        for number in range(len(scene.objects) + 1):
            before = np.max([nothing, *solid[frame + 1][number:]], axis=0)
            covered = cv2.remap(before, *place, cv2.INTER_LINEAR) >= 0.5
            valid[frame] &= (shown != number) | ~covered
        flow[frame] = moved
    return flow, valid
