"""Decode, resize and crop JPEG frames: on the CPU, or on the GPU for machines with few cores per GPU.

For GPU decoding, dataloader workers send the stored JPEGs and the crop parameters. The GPU decodes (nvJPEG via
torchvision), resizes and crops. Pixel values differ from CPU decoding by a few levels.
"""

from collections.abc import Iterator, Sequence
from typing import TypeAlias

import cv2
import numpy as np
import simplejpeg
import torch
from torch.nn.functional import interpolate

from pipeline_lib.data.loading.index import FrameSource
from pipeline_lib.data.loading.sampling import PADDING, ClipRequest, Cut
from pipeline_lib.data.video.shards import padded, unstack_channels
from pipeline_lib.utils.errors import UserError, gpu_is_full

Encoded: TypeAlias = Sequence[memoryview | None]
"""The JPEGs of a clip in order, with None for padded frames (``pad_mode: pad``)."""
FrameCache: TypeAlias = dict[object, np.ndarray]
"""Decoded frames by their JPEG and how it was decoded."""


def read_encoded(shard: FrameSource, first: int, video_frames: int, requests: Sequence[ClipRequest]) -> list[Encoded]:
    """Read the JPEGs for clips of one video, with one contiguous read per clip.

    A frame that occurs more than once is read once and returned as the same object.
    """
    encoded: dict[int, memoryview | None] = {PADDING: None}
    clips: list[Encoded] = []
    for request in requests:
        indices = request.indices(video_frames).tolist()
        missing = sorted(set(indices).difference(encoded))
        if missing:
            encoded.update(zip(missing, shard.read_frames([first + index for index in missing]), strict=True))
        jpegs = [encoded[index] for index in indices]
        clips.append(jpegs[::-1] if request.reverse else jpegs)
    return clips


def _resize(image: np.ndarray, height: int, width: int) -> np.ndarray:
    """Resize bilinearly, or by area averaging when downscaling by more than 2×.

    Bilinear is 5× faster. On three real clips, both reach 38 to 42 dB PSNR against antialiased bicubic down to scale
    0.75. At scale 0.5, area averaging is up to 2.4 dB better.
    """
    if 2 * height >= image.shape[0] and 2 * width >= image.shape[1]:
        return image if (height, width) == image.shape[:2] else cv2.resize(image, (width, height))
    smaller = min(height, image.shape[0]), min(width, image.shape[1])
    if smaller != image.shape[:2]:
        image = cv2.resize(image, smaller[::-1], interpolation=cv2.INTER_AREA)
    if smaller != (height, width):
        image = cv2.resize(image, (width, height), interpolation=cv2.INTER_LINEAR)
    return image


def _scaled(image: np.ndarray, cut: Cut, shape: tuple[int, int]) -> np.ndarray:
    """Extract and resize the cut's rectangle.

    ``shape`` is the stored frame size. If the rectangle covers the whole frame, ``image`` may already be downscaled.
    """
    if cut.rectangle == (0, 0, *shape):
        return _resize(image, *cut.resized)
    top, left, height, width = cut.rectangle
    return _resize(image[top : top + height, left : left + width], *cut.resized)


def _cropped(scaled: np.ndarray, cut: Cut, size: tuple[int, int]) -> np.ndarray:
    top, left = cut.corner
    return scaled[top : top + size[0], left : left + size[1]]


def cut(image: np.ndarray, request: ClipRequest) -> np.ndarray:
    """Apply the request's resize and crop to a stored (H, W, …) frame."""
    shape = image.shape[0], image.shape[1]
    geometry = request.cut(*shape)
    return _cropped(_scaled(image, geometry, shape), geometry, request.size)


Place: TypeAlias = tuple[int, int]
"""(clip index, frame position within the clip)."""


def _decode_size(height: int, width: int, requests: Sequence[ClipRequest]) -> tuple[int, int]:
    """Return the minimum (height, width) to decode at, or (0, 0) for full resolution.

    libjpeg's DCT scaling (1/2, 1/4, 1/8) more than halves the time to decode and resize. PSNR against antialiased
    bicubic is 37 to 48 dB, except for odd sizes, where half a pixel is repeated.
    """
    if any(request.rectangle is not None for request in requests):
        return 0, 0
    shapes = [request.resized(height, width) for request in requests]
    min_size = max(rows for rows, _ in shapes), max(columns for _, columns in shapes)
    return min_size if min_size[0] <= (height + 1) // 2 and min_size[1] <= (width + 1) // 2 else (0, 0)


def _decoded(
    clips: Sequence[Encoded],
    color: str,
    what: str,
    requests: Sequence[ClipRequest] = (),
    cache: FrameCache | None = None,
) -> Iterator[tuple[list[Place], np.ndarray, tuple[int, int]]]:
    """Yield (destinations, image, stored shape) per unique frame. The image buffer is reused between frames.

    If ``requests`` are given, frames are decoded only at the resolution they need.
    """
    frames: dict[int, tuple[memoryview, list[Place]]] = {}
    for clip, encoded in enumerate(clips):
        for position, jpeg in enumerate(encoded):
            if jpeg is not None:
                frames.setdefault(id(jpeg), (jpeg, []))[1].append((clip, position))
    scratch, shape, min_size = None, (0, 0), (0, 0)
    try:
        for jpeg, destinations in frames.values():
            if scratch is None:
                height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg)
                shape = height, width
                min_size = _decode_size(height, width, requests) if requests else min_size
                rows, columns, _, _ = simplejpeg.decode_jpeg_header(jpeg, *min_size)
                # Reuse one buffer to avoid page faults from per-frame allocation.
                scratch = np.empty((rows, columns, 3 if color == "RGB" else 1), dtype=np.uint8)
            key = None if cache is None else (bytes(jpeg), color, min_size)
            if cache is None or (image := cache.get(key)) is None:
                image = simplejpeg.decode_jpeg(
                    jpeg, colorspace=color, min_height=min_size[0], min_width=min_size[1], buffer=scratch
                )
                if cache is not None:
                    cache[key] = image.copy()
            yield destinations, image, shape
    except ValueError as error:
        raise UserError(
            f"{what}: a stored frame is not a valid JPEG ({error}). Delete the shard and run the same target again to "
            "rebuild it."
        ) from error


def _write(
    planes: Sequence[np.ndarray],
    places: Sequence[Place],
    shape: tuple[int, int],
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
) -> None:
    """Interleave a frame's planes into all its destinations, resizing once for clips that differ only in their crop."""
    scaled: dict[tuple[object, ...], list[np.ndarray]] = {}
    for clip, position in places:
        geometry = requests[clip].cut(*shape)
        key = geometry.rectangle, geometry.resized
        if key not in scaled:
            scaled[key] = [_scaled(plane, geometry, shape) for plane in planes]
        crops = [_cropped(plane, geometry, requests[clip].size) for plane in scaled[key]]
        if len(crops) == 1:
            out[clip][position] = np.atleast_3d(crops[0])
        else:
            # Vectorized, whereas NumPy writes strided bytes one at a time.
            cv2.merge(crops, out[clip][position])


def decode_frames(
    clips: Sequence[Encoded],
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
    what: str,
    cache: FrameCache | None = None,
) -> None:
    """Decode, resize and crop the RGB clips of one video.

    Args:
        clips: JPEGs of each clip. Repeated objects (looping, overlapping clips, multi-crop) are decoded once.
        requests: One request per clip, all with the same ``size``.
        out: One uint8 (T, H, W, 3) output array per clip. Padded frames are left untouched.
        what: Name of the video for error messages.
        cache: Where to keep decoded frames, if anywhere.
    """
    for destinations, image, shape in _decoded(clips, "RGB", what, requests, cache):
        _write([image], destinations, shape, requests, out)


def decode_motion(
    clips: Sequence[Encoded],
    height: int,
    width: int,
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
    what: str,
    cache: FrameCache | None = None,
) -> None:
    """Decode, resize and crop the motion clips of one video.

    Each motion frame is a grayscale JPEG with its channels stacked vertically.

    Args:
        clips: JPEGs of each clip, as in ``decode_frames``.
        height: Stored RGB frame height in pixels.
        width: Stored RGB frame width in pixels.
        requests: One request per clip, all with the same ``size``.
        out: One contiguous uint8 (T, H, W, C) array per clip, with (u, v) if C = 2. Padded frames are left untouched.
        what: Name of the video for error messages.
        cache: Where to keep decoded frames, if anywhere.
    """
    num_channels = out[0].shape[-1]
    expected = (num_channels * padded(height), width)
    for destinations, decoded, _ in _decoded(clips, "GRAY", what, cache=cache):
        image = decoded[..., 0]
        if image.shape != expected:
            raise UserError(f"{what}: a motion frame has the shape {image.shape}, {expected} was expected")
        _write(list(unstack_channels(image, height)), destinations, (height, width), requests, out)


_MODALITIES = ("rgb", "flow")
_PARTS = ("jpegs", "sizes", "frames", "cuts")


class EncodedClips:
    """Packs the JPEGs of one modality of a batch into tensors that a dataloader can transfer.

    ``size`` is the (height, width) of the output clips in pixels.
    """

    def __init__(self, num_clips: int, num_frames: int, size: tuple[int, int]) -> None:
        self._size = size
        self._jpegs: list[np.ndarray] = []
        self._frames = np.full((num_clips, num_frames), -1, dtype=np.int64)
        self._cuts = np.empty((num_clips, 11), dtype=np.int64)

    def add(
        self,
        places: Sequence[int],
        clips: Sequence[Encoded],
        requests: Sequence[ClipRequest],
        shape: tuple[int, int],
        what: str,
    ) -> None:
        """Add the clips of one video.

        Args:
            places: Batch index of each clip.
            clips: JPEGs of each clip. Repeated objects are transferred and decoded once.
            requests: One request per clip.
            shape: Stored frame (height, width) in pixels.
            what: Name of the video for error messages.
        """
        jpeg_indices: dict[int, int] = {}
        for batch_index, clip, request in zip(places, clips, requests, strict=True):
            cut = request.cut(*shape)
            self._cuts[batch_index] = (shape[0], *cut.rectangle, *cut.resized, *cut.corner, *self._size)
            for position, jpeg in enumerate(clip):
                if jpeg is None:
                    continue
                if id(jpeg) not in jpeg_indices:
                    if not simplejpeg.is_jpeg(jpeg):
                        raise UserError(
                            f"{what}: a stored frame is not a JPEG. Delete the shard and run the same target again to "
                            "rebuild it."
                        )
                    jpeg_indices[id(jpeg)] = len(self._jpegs)
                    self._jpegs.append(np.frombuffer(jpeg, dtype=np.uint8))
                self._frames[batch_index, position] = jpeg_indices[id(jpeg)]

    def tensors(self, name: str) -> dict[str, torch.Tensor]:
        """Return the tensors that ``decoded`` expects for the modality ``name``.

        Returns:
            ``NAME_jpegs``, the concatenated uint8 JPEGs; ``NAME_sizes``, their int64 sizes in bytes; ``NAME_frames``,
            int64 (B, T) JPEG indices with −1 for padding; and ``NAME_cuts``, int64 (B, 11) crop parameters.
        """
        sizes = np.array([len(jpeg) for jpeg in self._jpegs], dtype=np.int64)
        parts = (np.concatenate(self._jpegs), sizes, self._frames, self._cuts)
        return {f"{name}_{part}": torch.from_numpy(value) for part, value in zip(_PARTS, parts, strict=True)}


def decoded(batch: dict[str, torch.Tensor], device: torch.device) -> dict[str, torch.Tensor]:
    """Decode the JPEGs in a ``ClipReader.read`` batch to uint8 (B, T, H, W, C) clips on the device.

    An already decoded batch is returned unchanged.
    """
    result = dict(batch)
    for name in _MODALITIES:
        if f"{name}_{_PARTS[0]}" in batch:
            jpegs, sizes, frames, cuts = (result.pop(f"{name}_{part}") for part in _PARTS)
            result[name] = _pixels(jpegs, sizes, frames, cuts, name == "flow", device)
    return result


def with_frames(batch: dict[str, torch.Tensor], frames: torch.Tensor) -> dict[str, torch.Tensor]:
    """Gather B clips from the frames of a single-clip batch, decoded or not.

    Args:
        batch: Output of ``ClipReader.read`` for one clip.
        frames: int64 (B, T) frame indices into that clip.
    """
    gathered = {name: batch[name][0][frames] for name in _MODALITIES if name in batch}
    for name in _MODALITIES:
        if f"{name}_{_PARTS[0]}" in batch:
            gathered |= {f"{name}_{part}": batch[f"{name}_{part}"] for part in _PARTS}
            gathered[f"{name}_frames"] = batch[f"{name}_frames"][0][frames]
            gathered[f"{name}_cuts"] = batch[f"{name}_cuts"].repeat(len(frames), 1)
    return gathered


def _pixels(
    jpegs: torch.Tensor,
    sizes: torch.Tensor,
    frames: torch.Tensor,
    cuts: torch.Tensor,
    is_motion: bool,
    device: torch.device,
) -> torch.Tensor:
    # Imported lazily because torchvision is slow to import.
    from torchvision.io import ImageReadMode, decode_jpeg

    mode = ImageReadMode.GRAY if is_motion else ImageReadMode.RGB
    if device.type == "cuda":
        # nvJPEG does not wait for the stream and can overwrite freed memory that pending kernels still read.
        torch.cuda.current_stream(device).synchronize()
    try:
        images = decode_jpeg(list(torch.split(jpegs, sizes.tolist())), mode, device)
    except RuntimeError as error:
        reason = str(error).splitlines()[0]
        # torchvision raises RuntimeError for everything, including OOM. nvJPEG status 5 is an allocation failure.
        if gpu_is_full(error) or reason.endswith(": 5"):
            # The data is not corrupt, so let the caller report the OOM.
            raise torch.OutOfMemoryError(reason) from error
        raise UserError(
            f"the GPU cannot decode a stored frame ({reason}). `flowdistill verify` finds corrupt shards; set "
            "hardware.decode_on_gpu: false if there are none."
        ) from error
    clips = []
    for jpeg_indices, (height, top, left, rows, columns, *resized, crop_top, crop_left, crop_h, crop_w) in zip(
        frames.tolist(), cuts.tolist(), strict=True
    ):
        valid = [position for position, jpeg_index in enumerate(jpeg_indices) if jpeg_index >= 0]
        stack = torch.stack([images[jpeg_indices[position]] for position in valid])
        if is_motion:
            # Channels are stacked vertically (see `unstack_channels`).
            stack = stack.reshape(len(valid), -1, padded(height), stack.shape[-1])[:, :, :height]
        scaled = _resized(stack[..., top : top + rows, left : left + columns], *resized)
        pixels = scaled[..., crop_top : crop_top + crop_h, crop_left : crop_left + crop_w].permute(0, 2, 3, 1)
        clip = pixels.new_zeros((len(jpeg_indices), *pixels.shape[1:]))
        clip[valid] = pixels
        clips.append(clip)
    return torch.stack(clips)


def _resized(frames: torch.Tensor, height: int, width: int) -> torch.Tensor:
    """Resize uint8 (T, C, H, W) frames with the same interpolation as ``decoding._resize``."""
    if frames.shape[-2:] == (height, width):
        return frames
    values = frames.float()
    if 2 * height < frames.shape[-2] or 2 * width < frames.shape[-1]:
        values = interpolate(values, (min(height, frames.shape[-2]), min(width, frames.shape[-1])), mode="area")
    if values.shape[-2:] != (height, width):
        values = interpolate(values, (height, width), mode="bilinear", align_corners=False)
    return values.round_().to(torch.uint8)
