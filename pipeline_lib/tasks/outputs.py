"""Batched inference over clips, with the outputs regrouped by video."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from pipeline_lib.data.loading.batches import to_model_input
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.gpu_decoding import decoded
from pipeline_lib.data.loading.sampling import ClipRequest

Forward = Callable[[dict[str, torch.Tensor]], Any]
"""Maps a batch from ``to_model_input`` to a sequence or tensor with one output per clip, on the CPU."""


class VideoOutputs(NamedTuple):
    """Model outputs for the clips of one video.

    Attributes:
        row: row of the video in the index.
        requests: its clips, with the crops of each start frame consecutive.
        num_crops: crops per start frame.
        outputs: one per clip, in the same order.
    """

    row: int
    requests: list[ClipRequest]
    num_crops: int
    outputs: list[Any]


def video_outputs(
    clips: ProtocolClips,
    forward: Forward,
    device: torch.device,
    num_workers: int = 0,
    is_done: Callable[[int], bool] = lambda _: False,
) -> Iterator[VideoOutputs]:
    """Run inference and yield each video as soon as its clips are done. Identical clips are computed once.

    Args:
        clips: the videos and their clips.
        forward: computes one batch.
        device: inference device.
        num_workers: data loader workers. 0 decodes in the main process.
        is_done: whether to skip the video at a row. It is still computed if it shares a forward pass with others.
    """
    pending: dict[int, dict[int, Any]] = {}
    for keys, loaded in clips.loader(num_workers, device, is_done):
        for computed, batch in clips.passes(keys, decoded(loaded, device)):
            outputs = forward(to_model_input(batch, device))
            for (row, clip), output in zip(computed, outputs, strict=True):
                pending.setdefault(row, {})[clip] = output
        for row in dict.fromkeys(row for row, _ in keys):
            source_clips = clips.firsts(row)
            if len(pending[row]) == len(set(source_clips)):
                by_clip = pending.pop(row)
                if not is_done(row):
                    yield VideoOutputs(
                        row, clips.of(row), clips.num_crops, [by_clip[source] for source in source_clips]
                    )
