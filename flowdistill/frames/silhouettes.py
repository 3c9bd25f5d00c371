"""Measure where the subjects are in front of a fixed camera, how they are oriented, and what they are close to.

This file needs only NumPy and OpenCV, because an export ships it as its preprocessing.

Subjects are found by background subtraction, and have no identity. The background is estimated from earlier frames
only, so a stream gives the same signals as a file. Internally, a point is a complex number x + iy in pixels.
"""

import cmath
import itertools
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import cv2
import numpy as np

NUM_PIXELS = 160 * 120
"""Frames are resized to this area, which preserves their aspect ratio. Lengths are in pixels of the resized frame."""

_NUM_KEYFRAMES = 21
_MIN_KEYFRAME_SECONDS = 0.5
_MAX_KEYFRAME_SECONDS = 8.0
_RESTING_KEYFRAME_SECONDS = 30.0
_RESTART_SECONDS = 3.0
_MAX_SUBJECT_FRACTION = 0.3
_MAX_GAIN = 1.6
_MAX_CANDIDATES = 4
_MIN_AREA = 4
_MIN_SECOND_AREA_RATIO = 0.3
_FAR = 120.0
_CHANGE_RADIUS = 6
_DISK_3 = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (3, 3))
_DISK_5 = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (5, 5))


class Posture(NamedTuple):
    """The signals of a subject that matter over time. They are 0 if there is no subject.

    The front is the end that is opposite to a tail, or else the more pointed end. An object is a compact region of
    the background that differs from its surroundings, and ``object_…`` refers to the one nearest to the front.
    """

    x: float = 0
    y: float = 0
    size: float = 0
    elongation: float = 0
    roughness: float = 0
    front_x: float = 0
    front_y: float = 0
    front_length: float = 0
    sharpness: float = 0
    speed: float = 0
    front_speed: float = 0
    forward_speed: float = 0
    front_to_object: float = 0
    center_to_object: float = 0
    outline_to_object: float = 0
    front_beyond_outline: float = 0
    contact_position: float = 0
    head_faces_object: float = 0
    body_faces_object: float = 0
    front_to_object_center: float = 0
    front_to_edge: float = 0


class Details(NamedTuple):
    """The signals of a subject that matter only at one moment. They are 0 if there is no subject."""

    heading_x: float = 0
    heading_y: float = 0
    contrast: float = 0
    tail: float = 0
    skew: float = 0
    back_length: float = 0
    back_to_object: float = 0
    center_to_edge: float = 0
    object_x: float = 0
    object_y: float = 0
    object_size: float = 0


class Relation(NamedTuple):
    """The distances between two subjects, which do not depend on their order. Subjects that touch count as one."""

    num_subjects: float = 0
    gap: float = 0
    center_to_center: float = 0
    front_to_front: float = 0
    front_to_back: float = 0
    front_to_outline: float = 0
    alignment: float = 0


class Change(NamedTuple):
    """The strongest local change since the previous frame. It shows movements that leave the silhouette as it is."""

    x: float = 0
    y: float = 0
    peak: float = 0
    mean: float = 0
    concentration: float = 0
    brightening: float = 0
    flow_x: float = 0
    flow_y: float = 0
    flow_fit: float = 0
    difference_from_background: float = 0


TEMPORAL_SIGNALS = (*Posture._fields, *Relation._fields, *(f"change_{name}" for name in Change._fields))
_SECOND_SIGNALS = tuple(f"second_{name}" for name in (*Posture._fields, *Details._fields))
SIGNALS = (*TEMPORAL_SIGNALS, *Details._fields, *_SECOND_SIGNALS, "foreground")
"""The names of the values that ``silhouette_signals`` yields. ``foreground`` is a fraction of the frame's area."""


def sampled_median(image: np.ndarray) -> float:
    """Estimate the median of an image (H, W) from every ninth pixel."""
    values = np.sort(image[::3, ::3].astype(np.float32), axis=None)
    return float(values[len(values) // 2])


def _color_difference(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Return the largest absolute difference (H, W) over the channels. An object can be as bright as the floor."""
    red, green, blue = cv2.split(cv2.absdiff(first, second))
    return np.asarray(cv2.max(cv2.max(red, green), blue))


def _threshold(image: np.ndarray, level: float) -> np.ndarray:
    """Return a uint8 mask that is 1 where a uint8 image exceeds ``level``."""
    return np.asarray(cv2.threshold(image, level, 1, cv2.THRESH_BINARY)[1])


def _open(mask: np.ndarray, disk: np.ndarray) -> np.ndarray:
    """Remove the parts of a mask that are narrower than the disk."""
    return np.asarray(cv2.morphologyEx(mask, cv2.MORPH_OPEN, disk, borderType=cv2.BORDER_CONSTANT, borderValue=(0,)))


def _value_at(image: np.ndarray, point: complex) -> float:
    return float(image[int(point.imag), int(point.real)])


def _unit(vector: complex) -> complex:
    return vector / abs(vector) if vector else 0j


def _dot(first: complex, second: complex) -> float:
    return (first * second.conjugate()).real


class _Scene:
    """An estimate of the empty scene, with the objects and edges in it.

    Distances to these move with the camera, so unlike coordinates they are not affected by a shift between recordings.
    """

    def __init__(self, image: np.ndarray) -> None:
        self.image = image
        self.gray = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
        self.brightness = sampled_median(self.gray) + 8
        self.gradient = cv2.morphologyEx(self.gray, cv2.MORPH_GRADIENT, _DISK_3)

        # The narrow median filter removes the texture of the floor, and the wide one also removes the objects.
        height, width = self.gray.shape
        smooth = cv2.medianBlur(image, 5)
        coarse = cv2.resize(smooth, (math.ceil(width / 4), math.ceil(height / 4)), interpolation=cv2.INTER_AREA)
        floor = cv2.resize(cv2.medianBlur(coarse, 13), (width, height))
        residual = _color_difference(smooth, floor)
        objects = _open(_threshold(residual, 0.12 * self.brightness + 3 * sampled_median(residual) + 3), _DISK_5)

        distances, self.nearest_object = cv2.distanceTransformWithLabels(1 - objects, cv2.DIST_L2, 5)
        self.object_distances = distances.clip(0, _FAR)
        rows, columns = np.nonzero(objects)
        labels = self.nearest_object[rows, columns]
        self.object_areas = np.bincount(labels, minlength=self.nearest_object.max() + 1)
        sums = [np.bincount(labels, values, len(self.object_areas)) for values in (columns, rows)]
        self.object_centers = (sums[0] + 1j * sums[1]) / np.maximum(self.object_areas, 1)

        edges = cv2.Canny(smooth, 0.6 * self.brightness + 15, 1.2 * self.brightness + 30)
        self.edge_distances = cv2.distanceTransform(255 - edges, cv2.DIST_L2, 5).clip(0, _FAR)


class _Comparison(NamedTuple):
    """How an image differs from a scene, once its exposure has been matched to that of the scene.

    Attributes:
        gray: The image after matching, as uint8 (H, W).
        difference: The uint8 color difference (H, W).
        noise: The difference above which a pixel is foreground.
        foreground: A uint8 mask (H, W).
        is_other_scene: Whether the difference is too widespread to be caused by the subjects.
    """

    gray: np.ndarray
    difference: np.ndarray
    noise: float
    foreground: np.ndarray
    is_other_scene: bool


def _compare(image: np.ndarray, previous: np.ndarray, scene: _Scene) -> _Comparison:
    """Compare a uint8 RGB image with a scene. The previous image shows how much of the difference is sensor noise."""
    gain = scene.brightness / (sampled_median(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)) + 8)
    exposed = image if abs(gain - 1) < 0.03 else cv2.convertScaleAbs(image, alpha=gain)
    difference = _color_difference(exposed, scene.image)
    typical = sampled_median(difference)
    noise = 0.08 * scene.brightness + 3 * typical + 1
    foreground = _threshold(difference, noise)

    excess = typical - 0.08 * scene.brightness
    is_other_scene = (
        not 1 / _MAX_GAIN < gain < _MAX_GAIN
        or cv2.countNonZero(foreground) > _MAX_SUBJECT_FRACTION * foreground.size
        or (excess > 0 and excess > sampled_median(_color_difference(image, previous)))
    )
    return _Comparison(cv2.cvtColor(exposed, cv2.COLOR_RGB2GRAY), difference, noise, foreground, is_other_scene)


class _Background:
    """Estimates the empty scene as the per-pixel median of keyframes.

    Keyframes are frequent at first, so that a subject in the first frame is soon forgotten. Later they span minutes,
    so that a subject that lingers at an object does not become part of the scene. After a lasting change of the light
    or of the camera's position, the estimate starts over.
    """

    def __init__(self, image: np.ndarray) -> None:
        self._keyframes = deque[np.ndarray](maxlen=_NUM_KEYFRAMES)
        self._restart(image, 0.0)

    def _restart(self, image: np.ndarray, second: float) -> None:
        self.scene = _Scene(image)
        self._keyframes.clear()
        self._keyframes.append(image)
        self._started = self._updated = self._recognized = second

    def update(self, image: np.ndarray, second: float, comparison: _Comparison) -> None:
        """Consider the uint8 RGB image at this second as a keyframe."""
        if comparison.is_other_scene:
            if second - self._recognized >= _RESTART_SECONDS:
                self._restart(image, second)
            return
        self._recognized = second

        interval = min(max((second - self._started) / 16, _MIN_KEYFRAME_SECONDS), _MAX_KEYFRAME_SECONDS)
        elapsed = second - self._updated
        if elapsed < interval:
            return

        area = min(cv2.countNonZero(comparison.foreground), 0.03 * NUM_PIXELS)
        moved_area = cv2.countNonZero(_threshold(_color_difference(image, self._keyframes[-1]), comparison.noise))
        if moved_area >= 0.7 * area or elapsed >= _RESTING_KEYFRAME_SECONDS:
            self._updated = second
            self._keyframes.append(image)
            # NumPy sorts 16-bit integers much faster than bytes.
            ranked = np.sort(np.stack(self._keyframes, axis=-1, dtype=np.int16))
            self.scene = _Scene(ranked[..., len(self._keyframes) // 2].astype(np.uint8))


class _Body(NamedTuple):
    """The geometry of a silhouette, without thin parts such as a tail. ``heading`` is a unit vector."""

    outline: np.ndarray
    area: float
    center: complex
    heading: complex
    front_index: int
    back: complex
    elongation: float
    tail: float
    skew: float
    contrast: float

    @property
    def front(self) -> complex:
        """The point of the outline that is farthest ahead."""
        return complex(self.outline[self.front_index])


def _find_body(
    contour: np.ndarray, difference: np.ndarray, gradient: np.ndarray, scene: _Scene, noise: float
) -> _Body | None:
    """Find the body in a region of the foreground. Return None if the region is too thin, or is a ghost.

    A ghost is a place that a subject has left, but where the estimate of the background still shows the subject.
    """
    left, top, width, height = cv2.boundingRect(contour)
    region = np.zeros((height, width), np.uint8)
    cv2.drawContours(region, [contour], 0, (1,), cv2.FILLED, offset=(-left, -top))
    strength = difference[top : top + height, left : left + width] * region

    # Thresholds relative to the region's own contrast cut off its shadow.
    peak = float(cv2.blur(strength, (3, 3)).max())
    whole = _threshold(strength, max(noise, 0.3 * peak))
    core = _open(_threshold(strength, max(noise, 0.5 * peak)), _DISK_3)
    contours, _ = cv2.findContours(core, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_NONE, offset=(left, top))
    if not contours:
        return None
    largest = max(contours, key=cv2.contourArea)
    moments = cv2.moments(largest)
    area = moments["m00"]
    columns, rows = largest[:, 0].T
    is_ghost = gradient[rows, columns].sum() < 0.6 * scene.gradient[rows, columns].sum()
    if area < _MIN_AREA or is_ghost:
        return None

    center = complex(moments["m10"], moments["m01"]) / area
    spread = complex(moments["mu20"] - moments["mu02"], 2 * moments["mu11"])
    axis = cmath.sqrt(_unit(spread)) or 1 + 0j
    outline = columns + 1j * rows
    along = ((outline - center) * axis.conjugate()).real

    thin = cv2.moments(whole & (1 - cv2.dilate(_open(whole, _DISK_5), _DISK_3)))
    thin_moment = complex(thin["m10"], thin["m01"]) + thin["m00"] * (complex(left, top) - center)
    tail = _dot(thin_moment, axis) / area**1.5
    skew = float(along.max() + along.min()) / math.sqrt(area)
    sign = 1 if 0.3 * skew >= tail else -1

    radii = np.abs(outline - center)
    return _Body(
        outline=outline,
        area=area,
        center=center,
        heading=sign * axis,
        front_index=int((radii + sign * along / 2).argmax()),
        back=complex(outline[(radii - sign * along / 2).argmax()]),
        elongation=abs(spread) / (moments["mu20"] + moments["mu02"]),
        tail=-sign * tail,
        skew=sign * skew,
        contrast=peak / scene.brightness,
    )


def _find_bodies(comparison: _Comparison, scene: _Scene) -> list[_Body]:
    """Find up to two bodies of similar size. The one whose front is nearer to an object comes first."""
    gray, difference, noise, foreground, _ = comparison
    contours, _ = cv2.findContours(foreground, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    gradient = cv2.morphologyEx(gray, cv2.MORPH_GRADIENT, _DISK_3)
    bodies = []
    for contour in sorted(contours, key=cv2.contourArea, reverse=True)[:_MAX_CANDIDATES]:
        if cv2.contourArea(contour) >= _MIN_AREA and (body := _find_body(contour, difference, gradient, scene, noise)):
            bodies.append(body)

    bodies.sort(key=lambda body: body.area, reverse=True)
    similar = [body for body in bodies[:2] if body.area > _MIN_SECOND_AREA_RATIO * bodies[0].area]
    return sorted(similar, key=lambda body: _value_at(scene.object_distances, body.front))


def _describe(body: _Body, scene: _Scene, previous_bodies: Sequence[_Body]) -> tuple[Posture, Details]:
    """Measure a body. Its speeds are relative to the nearest body of the previous frame."""
    front = body.front
    size = math.sqrt(body.area)
    previous = min(previous_bodies, key=lambda other: abs(other.center - body.center), default=body)

    # The head points from the middle of two neighboring points on the outline to the front.
    reach = max(1, len(body.outline) // 8)
    head = front - complex(body.outline.take([body.front_index - reach, body.front_index + reach], mode="wrap").mean())

    distances = scene.object_distances[body.outline.imag.astype(int), body.outline.real.astype(int)]
    contact = complex(body.outline[distances.argmin()])
    nearest = int(_value_at(scene.nearest_object, front))
    object_center = complex(scene.object_centers[nearest])
    toward_object = _unit(object_center - front)

    posture = Posture(
        x=body.center.real,
        y=body.center.imag,
        size=size,
        elongation=body.elongation,
        roughness=len(body.outline) / size,
        front_x=front.real,
        front_y=front.imag,
        front_length=abs(front - body.center),
        sharpness=abs(head) / reach,
        speed=abs(body.center - previous.center),
        front_speed=abs(front - previous.front),
        forward_speed=_dot(body.center - previous.center, body.heading),
        front_to_object=distances[body.front_index],
        center_to_object=_value_at(scene.object_distances, body.center),
        outline_to_object=distances.min(),
        front_beyond_outline=distances[body.front_index] - distances.min(),
        contact_position=_dot(contact - body.center, body.heading) / size,
        head_faces_object=_dot(toward_object, _unit(head)),
        body_faces_object=_dot(toward_object, body.heading),
        front_to_object_center=abs(object_center - front),
        front_to_edge=_value_at(scene.edge_distances, front),
    )
    details = Details(
        heading_x=body.heading.real,
        heading_y=body.heading.imag,
        contrast=body.contrast,
        tail=body.tail,
        skew=body.skew,
        back_length=abs(body.back - body.center),
        back_to_object=_value_at(scene.object_distances, body.back),
        center_to_edge=_value_at(scene.edge_distances, body.center),
        object_x=object_center.real,
        object_y=object_center.imag,
        object_size=math.sqrt(scene.object_areas[nearest]),
    )
    return posture, details


def _relate(bodies: Sequence[_Body]) -> Relation:
    if len(bodies) < 2:
        return Relation(len(bodies))
    first, second = bodies
    return Relation(
        num_subjects=2,
        gap=np.abs(first.outline[::2, None] - second.outline[::2]).min(),
        center_to_center=abs(first.center - second.center),
        front_to_front=abs(first.front - second.front),
        front_to_back=min(abs(first.front - second.back), abs(second.front - first.back)),
        front_to_outline=min(np.abs(second.outline - first.front).min(), np.abs(first.outline - second.front).min()),
        alignment=_dot(first.heading, second.heading),
    )


def _measure_change(previous: np.ndarray, current: np.ndarray, difference: np.ndarray, brightness: float) -> Change:
    """Compare two uint8 gray images around their largest difference. The flow is that of Lucas and Kanade (1981)."""
    change = cv2.absdiff(current, previous)
    _, peak, _, (x, y) = cv2.minMaxLoc(cv2.boxFilter(change, cv2.CV_32F, (5, 5)))
    if not peak:
        return Change()

    side = 2 * _CHANGE_RADIUS + 1
    before, after = (
        cv2.getRectSubPix(image, (side, side), (x, y), patchType=cv2.CV_32F) for image in (previous, current)
    )
    middle = (before + after) / 2
    gradients = np.stack([cv2.Sobel(middle, -1, *order, scale=1 / 8).ravel() for order in ((1, 0), (0, 1))])
    delta = (after - before).ravel()
    # The damping keeps the flow small where there is no texture.
    correlation = -gradients @ delta
    flow = np.linalg.solve(gradients @ gradients.T + side**2 * np.eye(2), correlation)

    mean = cv2.mean(change)[0]
    return Change(
        x=x,
        y=y,
        peak=peak / brightness,
        mean=mean / brightness,
        concentration=peak / (mean + 0.1),
        brightening=delta.sum() / (np.abs(delta).sum() + 1),
        flow_x=flow[0],
        flow_y=flow[1],
        flow_fit=flow @ correlation / (delta @ delta + 1),
        difference_from_background=cv2.getRectSubPix(difference, (5, 5), (x, y)).mean() / brightness,
    )


def _resize(frame: np.ndarray) -> np.ndarray:
    height, width = frame.shape[:2]
    scale = math.sqrt(NUM_PIXELS / (height * width))
    interpolation = cv2.INTER_AREA if scale < 1 else cv2.INTER_LINEAR
    return cv2.resize(frame, (max(2, round(scale * width)), max(2, round(scale * height))), interpolation=interpolation)


def silhouette_signals(frames: Iterable[np.ndarray], fps: float) -> Iterator[np.ndarray]:
    """Describe the position and posture of up to two subjects, and their distances from objects and from each other.

    Args:
        frames: Evenly spaced uint8 RGB frames (H, W, 3) from a fixed camera. None is read ahead.
        fps: Their frame rate.

    Yields:
        float32 (len(SIGNALS),) for each frame. Lengths are in pixels at ``NUM_PIXELS``, and speeds are per frame.

    Examples:
        >>> frames = np.full((20, 120, 160, 3), 200, np.uint8)
        >>> frames[-1, 50:61, 30:51] = 0
        >>> signals = dict(zip(SIGNALS, list(silhouette_signals(frames, 2.0))[-1].tolist()))
        >>> signals["x"], signals["y"], signals["num_subjects"]
        (40.0, 55.0, 1.0)
    """
    images = map(_resize, frames)
    previous = next(images, None)
    if previous is None:
        return
    background = _Background(previous)
    previous_gray = background.scene.gray
    previous_bodies: list[_Body] = []

    for index, image in enumerate(itertools.chain([previous], images)):
        scene = background.scene
        comparison = _compare(image, previous, scene)
        bodies = _find_bodies(comparison, scene)

        subjects = [_describe(body, scene, previous_bodies) for body in bodies]
        subjects += [(Posture(), Details())] * (2 - len(bodies))
        (posture, details), (second_posture, second_details) = subjects
        change = _measure_change(previous_gray, comparison.gray, comparison.difference, scene.brightness)
        foreground = cv2.countNonZero(comparison.foreground) / comparison.foreground.size
        signals = [*posture, *_relate(bodies), *change, *details, *second_posture, *second_details, foreground]
        yield np.array(signals, np.float32)

        background.update(image, index / fps, comparison)
        previous = image
        previous_gray = comparison.gray
        previous_bodies = bodies
