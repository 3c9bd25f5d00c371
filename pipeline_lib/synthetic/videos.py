"""Synthetic videos whose classes differ only in motion.

Each video shows one or more bright, saturated objects on a dark textured background, with varying lighting and slight
camera shake. All appearance factors (texture, color, shape, size, position, lighting, resolution) are sampled
independently of the class. See ``objects`` for why the pose does not leak the class either.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.synthetic.objects import (
    CLASSES,
    PATTERNS,
    SPEEDS,
    Doubles,
    Floats,
    MovingObject,
    colorize,
    pattern,
    pose,
    sample_objects,
    sample_sprite,
)

SUBSETS = ("train", "validation")
FRAME_RATES = (12, 15, 24, 25, 30)
ASPECTS = (1.0, 1.125, 1.25)
"""Ratios of long side to short side."""
ENLARGEMENTS = (1.0, 1.25, 1.5)
"""Multipliers for the configured short side."""
ROTATED_FRACTION = 0.1
"""Fraction of videos stored rotated by 90°, with rotation metadata."""
MULTI_OBJECT_SCALE = 0.6
"""Object scale in multi-object scenes, relative to single-object scenes."""
ABSENT_FRACTION = 0.25
"""Fraction of multi-object videos whose objects are present for only two thirds of the frames."""
_MARGIN = 8
"""Background margin in pixels on each side, revealed by camera shake."""
_SHAKE = 0.12
"""Standard deviation of the per-frame camera shake, in pixels at a short side of 64."""


@dataclass(frozen=True)
class Scene:
    """All parameters needed to render a video and its flow."""

    objects: tuple[MovingObject, ...]
    """Objects in back-to-front order."""
    present: npt.NDArray[np.bool_]
    """(T,) whether the objects are present in each frame."""
    height: int
    width: int
    fps: int
    rotated: bool
    background: Floats
    """(H + 2·margin, W + 2·margin, 3) RGB in [0, 1]."""
    camera: Doubles
    """(T, 2) camera offset as (x, y), in pixels."""
    light: Floats
    """(H, W) spatial brightness multiplier."""
    gain: Doubles
    """(T,) per-frame brightness multiplier."""

    @property
    def num_frames(self) -> int:
        """The number of frames T."""
        return len(self.gain)

    @property
    def label(self) -> str:
        """The first object's class, which is the video label in single-object scenes."""
        return self.objects[0].labels[0]


def _even(value: float) -> int:
    """Round to the nearest even integer, as H.264 with 4:2:0 chroma requires."""
    return 2 * round(value / 2)


def sample_scene(synthetic: SyntheticConfig, subset: str, index: int) -> Scene:
    """Sample the scene of one video, deterministically from the dataset seed, subset and index.

    Args:
        synthetic: The dataset's settings.
        subset: ``train`` or ``validation``. Only training backgrounds can hint at the class.
        index: The video's position in its subset, which also sets its class.
    """
    classes = CLASSES[synthetic.family]
    generator = np.random.default_rng(
        [synthetic.seed, list(CLASSES).index(synthetic.family), SUBSETS.index(subset), index, 20]
    )
    # Round-robin labels keep each subset balanced.
    label = index % len(classes)
    short = _even(synthetic.short_side * generator.choice(ENLARGEMENTS))
    long = _even(short * generator.choice(ASPECTS))
    height, width = (short, long) if generator.integers(2) else (long, short)
    fps = int(generator.choice(FRAME_RATES))
    rotated = bool(generator.random() < ROTATED_FRACTION)

    hue = generator.random()
    saturation = generator.uniform(0.2, 0.4)
    has_spurious_cue = generator.random() < synthetic.misleading_fraction and subset == "train"
    cue = (label + 0.15 * generator.standard_normal()) / len(classes)
    values = (generator.uniform(0.04, 0.1), generator.uniform(0.16, 0.26))
    kind = generator.choice(PATTERNS[synthetic.family])
    gray = pattern(kind, height + 2 * _MARGIN, width + 2 * _MARGIN, short * generator.uniform(0.12, 0.25), generator)
    background = colorize(gray, cue if has_spurious_cue else hue, saturation, values)

    single_object = synthetic.num_objects == 1
    size = float(short) if single_object else MULTI_OBJECT_SCALE * short
    sprite = sample_sprite(synthetic.family, size, generator)

    unit = short / 64
    # Camera shake is a stationary AR(1) process, so it reverts to the center and rarely reaches the margin.
    steps = generator.standard_normal((synthetic.num_frames, 2))
    camera = np.empty_like(steps)
    camera[0] = steps[0] * _SHAKE / np.sqrt(1 - 0.8**2)
    for frame in range(1, synthetic.num_frames):
        camera[frame] = 0.8 * camera[frame - 1] + _SHAKE * steps[frame]
    camera = np.clip(camera * unit, 1 - _MARGIN, _MARGIN - 1)

    slope = generator.uniform(-0.15, 0.15, size=2)
    light = 1 + slope[0] * np.linspace(-1, 1, height)[:, None] + slope[1] * np.linspace(-1, 1, width)
    gain = generator.uniform(0.8, 1.05) * (1 + 0.01 * generator.standard_normal(synthetic.num_frames))

    speed = SPEEDS[synthetic.family]
    trajectory = pose(classes[label], synthetic.num_frames, height, width, speed, generator, size)
    objects: tuple[MovingObject, ...] = (MovingObject((classes[label],), sprite, trajectory),)
    present = np.ones(synthetic.num_frames, np.bool_)
    if not single_object:
        objects = sample_objects(synthetic.family, objects[0], synthetic.num_objects, size, height, width, generator)
        if generator.random() < ABSENT_FRACTION:
            # The objects appear late or disappear early.
            third = synthetic.num_frames // 3
            present[slice(third) if generator.integers(2) else slice(-third, None)] = False
    return Scene(objects, present, height, width, fps, rotated, background, camera, light.astype(np.float32), gain)


class Layer(NamedTuple):
    """One wrapped copy of the object ``number``: its (x, y) center in pixels, and its float32 (H, W, 4) image."""

    number: int
    center: tuple[float, float]
    rgba: Floats


def _wrapped_positions(position: float, reach: float, side: int) -> list[float]:
    """Return the positions along one axis of an object's wrapped copies that come within ``reach`` of the frame."""
    copies = [position % side + offset for offset in (-side, 0, side)]
    return [copy for copy in copies if -reach < copy < side + reach]


def layers(scene: Scene, frame: int) -> Iterator[Layer]:
    """Render the copies of the objects that overlap the frame, from back to front, with premultiplied alpha."""
    if not scene.present[frame]:
        return
    shift_x, shift_y = scene.camera[frame]
    for number, moving in enumerate(scene.objects):
        radius = moving.pose.radius[frame]
        angle = moving.pose.angle[frame]
        scale = radius / (len(moving.sprite) / 2 - 2)
        cos = scale * np.cos(angle)
        sin = scale * np.sin(angle)
        middle = (len(moving.sprite) - 1) / 2
        xs = _wrapped_positions(moving.pose.x[frame] + shift_x, radius + 2, scene.width)
        ys = _wrapped_positions(moving.pose.y[frame] + shift_y, radius + 2, scene.height)
        for y, x in product(ys, xs):
            offset_x = x - cos * middle + sin * middle
            offset_y = y - sin * middle - cos * middle
            matrix = np.array([[cos, -sin, offset_x], [sin, cos, offset_y]])
            rgba = cv2.warpAffine(moving.sprite, matrix, (scene.width, scene.height))
            yield Layer(number, (x, y), np.asarray(rgba))


def render_frame(scene: Scene, frame: int) -> npt.NDArray[np.uint8]:
    """Render one frame as uint8 (H, W, 3) RGB in display orientation."""
    dx, dy = scene.camera[frame] - _MARGIN
    matrix = np.array([[1, 0, dx], [0, 1, dy]])
    image = cv2.warpAffine(
        scene.background, matrix, (scene.width, scene.height), flags=cv2.INTER_CUBIC, borderMode=cv2.BORDER_REFLECT
    )
    for _, _, rgba in layers(scene, frame):
        image = image * (1 - rgba[..., 3:]) + rgba[..., :3]
    image = image * (scene.light * np.float32(255 * scene.gain[frame]))[..., None]
    return np.asarray(image.round().clip(0, 255), np.uint8)


def render(scene: Scene) -> npt.NDArray[np.uint8]:
    """Render all frames as uint8 (T, H, W, 3) RGB in display orientation."""
    return np.stack([render_frame(scene, frame) for frame in range(scene.num_frames)])


KEYFRAME_GAP = 4
"""Keyframe interval in frames. The first keyframe is at half this interval."""
EXCLUDED_FRACTION = 0.05
"""Fraction of keyframes excluded from evaluation."""
HEADER = "path,frame,x1,y1,x2,y2,label,person,status"


class ObjectBox(NamedTuple):
    """An object's index and its normalized bounding box."""

    number: int
    x1: float
    y1: float
    x2: float
    y2: float


def object_boxes(scene: Scene, frame: int) -> list[ObjectBox]:
    """Return the boxes of the objects that are at least half visible.

    Objects wrap around the frame and can occlude each other, so an object gets a box only if a single copy shows at
    least half its area. As in human annotations, boxes are amodal: they cover all of that copy's in-frame pixels with
    alpha ≥ 0.5, occluded or not.
    """
    masks: list[list[np.ndarray]] = [[] for _ in scene.objects]
    for number, _, rgba in layers(scene, frame):
        masks[number].append(rgba[..., 3] >= 0.5)
    boxes = []
    occluded = np.zeros((scene.height, scene.width), bool)
    for number in reversed(range(len(masks))):
        area = np.sum(masks[number])
        for mask in masks[number]:
            if 2 * np.sum(mask & ~occluded) >= area > 0:
                x, y, width, height = cv2.boundingRect(mask.view(np.uint8))
                corners = x / scene.width, y / scene.height, (x + width) / scene.width, (y + height) / scene.height
                boxes.append(ObjectBox(number, *corners))
                break
        occluded = np.logical_or.reduce([occluded, *masks[number]])
    return boxes[::-1]


def keyframe_rows(scene: Scene, path: str, generator: np.random.Generator) -> list[str]:
    """Return a video's annotation rows in the ``boxes`` CSV format, without newlines.

    Args:
        scene: The video's objects.
        path: The value of the ``path`` column.
        generator: Chooses the keyframes that are marked as excluded.
    """
    lines = []
    for frame in range(KEYFRAME_GAP // 2, scene.num_frames, KEYFRAME_GAP):
        excluded = generator.random() < EXCLUDED_FRACTION
        boxes = [] if excluded else object_boxes(scene, frame)
        for box in boxes:
            corners = ",".join(f"{value:.6f}" for value in box[1:])
            lines.append(f"{path},{frame},{corners},{'|'.join(scene.objects[box.number].labels)},{box.number},")
        if not boxes:
            lines.append(f"{path},{frame},,,,,,,{'excluded' if excluded else ''}")
    return lines
