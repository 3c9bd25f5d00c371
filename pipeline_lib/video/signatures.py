"""Summarize what a video shows in about a kilobyte."""

import base64
from collections.abc import Sequence

import numpy as np

_NUM_PAIRS = 16
_NUM_PARTS = 4
_GRID = 8
_SCENE_SIDE = 28
_VIEWS = {"direction": 4, "course": 2 * _NUM_PARTS, "place": 16, "turn": 1, "spin": 1, "layout": 16}
SIGNATURE = np.dtype(
    [
        ("scene", "i1", (_SCENE_SIDE, _SCENE_SIDE)),
        ("change", "i1", (_NUM_PARTS, _GRID, _GRID)),
        *((name, "i1", (2, size)) for name, size in _VIEWS.items()),
    ]
)
"""``scene`` holds the edges of the static background, and ``change`` how each quarter of the video differs from its
mean. The other fields (``MIRROR_VIEWS``) describe the video in row 0 and its mirror image in row 1."""
MIRROR_VIEWS = tuple(_VIEWS)


def _resample(images: np.ndarray, side: int, sigma: float = 0.4) -> np.ndarray:
    """Resize (…, H, W) to (…, side, side) with a Gaussian kernel of ``sigma`` output pixels."""

    def weights(size: int) -> np.ndarray:
        distances = (np.arange(size) + 0.5) * side / size - (np.arange(side)[:, None] + 0.5)
        kernel = np.exp(-0.5 * np.minimum((distances / max(sigma, 0.5 * side / size)) ** 2, 60)).astype(np.float32)
        return np.asarray(kernel / kernel.sum(axis=1, keepdims=True))

    return np.asarray(weights(images.shape[-2]) @ images @ weights(images.shape[-1]).T)


def _pool(images: np.ndarray, side: int) -> np.ndarray:
    """Average (…, H, W) over side × side blocks."""
    height, width = images.shape[-2:]
    rows = images.reshape(*images.shape[:-2], side, height // side, width).mean(axis=-2)
    return np.asarray(rows.reshape(*rows.shape[:-1], side, width // side).mean(axis=-1))


def _unit(values: np.ndarray) -> np.ndarray:
    return np.asarray(values / (np.linalg.norm(values) + 1e-9))


def _scene(median: np.ndarray) -> np.ndarray:
    """Return the background's edges in [−1, 1], saturated so that a high-contrast subject cannot dominate."""
    for _ in range(2):
        # Letterbox bars would make unrelated videos look alike.
        is_flat = np.ptp(median, axis=1) < 3
        bar = min(int(is_flat.argmin()), int(is_flat[::-1].argmin()), len(median) // 3)
        median = median[bar + 1 : -bar - 1].T if bar else median.T
    small = _resample(median, _SCENE_SIDE + 4)
    edges = np.tanh((small - _resample(small, len(small), 1.5))[2:-2, 2:-2] / 4)
    return np.asarray((edges - edges.mean()) / (1 + abs(edges.mean())))


def _coarse_flow(pairs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Estimate u and v on a (T, 8, 8) grid from (T, 2, H, W) frame pairs, by regularized Lucas-Kanade."""
    smooth = _resample(pairs, pairs.shape[-1], 1.5)
    dy, dx = np.gradient(smooth.mean(axis=1), axis=(1, 2))
    dt = smooth[:, 1] - smooth[:, 0]
    xx, yy, xy, xt, yt = (_pool(product, _GRID) for product in (dx * dx, dy * dy, dx * dy, dx * dt, dy * dt))
    ridge = 0.5 + 0.05 * (xx + yy)
    xx += ridge
    yy += ridge
    determinant = xx * yy - xy * xy
    return (xy * yt - yy * xt) / determinant, (xy * xt - xx * yt) / determinant


def _views(u: np.ndarray, v: np.ndarray, median: np.ndarray) -> dict[str, np.ndarray]:
    """Describe the ways in which a video can differ from its mirror image, each in [−1, 1]."""
    speed = np.hypot(u, v)
    energy = np.stack([u, -u, v, -v]).clip(0) ** 2
    # The subject's velocity over time, as complex numbers.
    velocity = ((u + 1j * v) * speed).mean(axis=(1, 2))
    velocity = _unit(velocity / np.sqrt(abs(velocity) + 1e-9))
    course = velocity.reshape(_NUM_PARTS, -1).sum(axis=1)
    weights = speed**2 / ((speed**2).sum(axis=(1, 2), keepdims=True) + 1e-9)
    y, x = (axis - (weights * axis).sum(axis=(1, 2), keepdims=True) for axis in np.mgrid[:_GRID, :_GRID])
    layout = _pool(median, 4)
    return {
        "direction": _unit(np.sqrt(energy.mean(axis=(1, 2, 3)))),
        "course": _unit(np.concatenate([course.real, course.imag])),
        "place": _unit(np.sqrt(_pool(energy.mean(axis=1), 2))),
        "turn": np.mean([np.vdot(velocity[:-lag], velocity[lag:]).imag for lag in (1, 2, 3)], keepdims=True),
        "spin": np.array((weights * (x * v - y * u)).sum() / ((weights * np.hypot(x, y) * speed).sum() + 1e-9)),
        "layout": _unit(layout - layout.mean()),
    }


class SignatureBuilder:
    """Collects a video's thumbnails, and keeps 16 to 32 evenly spaced frame pairs however long the video is."""

    def __init__(self) -> None:
        self._pairs: list[list[np.ndarray]] = []
        self._coarse: list[np.ndarray] = []
        self._stride = 1

    def add(self, gray: np.ndarray) -> None:
        """Add the next frame, as an upright float32 (64, 64) image in 8-bit gray levels."""
        if self._pairs and len(self._pairs[-1]) == 1:
            self._pairs[-1].append(gray)
        if len(self._coarse) % self._stride == 0:
            if len(self._pairs) == 2 * _NUM_PAIRS:
                self._pairs = self._pairs[::2]
                self._stride *= 2
            self._pairs.append([gray])
        self._coarse.append(_pool(gray, _GRID))

    def encode(self) -> str:
        """Return the ``SIGNATURE`` in Base64, or "" if the video has too few frames."""
        if len(self._coarse) < _NUM_PARTS:
            return ""
        complete = [pair for pair in self._pairs if len(pair) == 2]
        pairs = np.array([complete[round(index)] for index in np.linspace(0, len(complete) - 1, _NUM_PAIRS)])
        # Thermal and 12-bit cameras use a small part of the range.
        pairs *= max(1.0, 128 / max(float(np.ptp(pairs)), 0.5))
        median = np.median(pairs[:, 0], axis=0)
        u, v = _coarse_flow(pairs)
        # Repeat each frame, so that the parts have the same bounds at any frame rate.
        change = np.repeat(self._coarse, _NUM_PARTS, axis=0).reshape(_NUM_PARTS, -1, _GRID, _GRID).mean(axis=1)
        change -= change.mean(axis=0)
        change -= change.mean(axis=(1, 2), keepdims=True)
        original = _views(u, v, median)
        mirrored = _views(-u[..., ::-1], v[..., ::-1], median[:, ::-1])
        fields = [_scene(median), change / max(abs(change).max(), 0.01)]
        for name in MIRROR_VIEWS:
            fields += [original[name], mirrored[name]]
        values = np.concatenate([field.ravel() for field in fields])
        return base64.b64encode(np.rint(127 * values).astype(np.int8).tobytes()).decode()


def decode_signatures(texts: Sequence[str]) -> np.ndarray:
    """Convert N encoded signatures to an (N,) array of dtype ``SIGNATURE``. An empty text gives zeros."""
    data = b"".join(base64.b64decode(text) or bytes(SIGNATURE.itemsize) for text in texts)
    return np.frombuffer(data, SIGNATURE)
