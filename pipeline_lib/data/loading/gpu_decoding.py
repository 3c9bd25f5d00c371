"""GPU JPEG decoding, for machines with few CPU cores per GPU.

Dataloader workers send the stored JPEGs and the crop parameters. The GPU decodes (nvJPEG via torchvision), resizes and
crops. Pixel values differ from CPU decoding by a few levels.
"""

from collections.abc import Sequence

import numpy as np
import simplejpeg
import torch
from torch.nn.functional import interpolate

from pipeline_lib.data.loading.decoding import Encoded
from pipeline_lib.data.loading.sampling import ClipRequest
from pipeline_lib.data.video.motion_frames import padded
from pipeline_lib.utils.errors import UserError, gpu_is_full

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
