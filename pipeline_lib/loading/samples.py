"""Describe what the loader reads and returns for one training sample, without opening a shard.

The trainer sizes its prefetching with these figures, and the estimate derives the decoding time, the reads and the
host memory from them.
"""

from functools import cache
from typing import NamedTuple

import numpy as np

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.registry import CHANNELS, streams
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.jpeg import stored_clips
from pipeline_lib.loading.sampling import PADDING, StoredVideo, num_uniform, random_request
from pipeline_lib.video.shards import MAX_UNUSED

# The number of distinct frames varies between clips only where they are interpolated or sampled from short segments.
_NUM_DRAWS = 32


def loaded_modalities(spec: TrainingSpec) -> tuple[str, ...]:
    """Return what a batch must contain for the model, the teacher and the loss: ``rgb``, ``flow`` or both."""
    modalities = streams(spec.modality)
    if spec.teacher is not None:
        modalities += streams(spec.teacher.modality)
    return tuple(dict.fromkeys(modalities + spec.objective.loss_modalities))


def _views(spec: TrainingSpec, modality: str) -> list[SamplingConfig]:
    """Return the sampling of each clip that a sample has in a modality."""
    if spec.teacher is not None and spec.objective.resamples_for_teacher and modality not in streams(spec.modality):
        return [spec.teacher.recipe.sampling]
    return spec.objective.views(modality, spec.recipe.sampling)


def _num_channels(spec: TrainingSpec, modality: str) -> int:
    """Return the channels of a modality's frames. Motion other than flow, such as flow edges, can have one."""
    if modality == "flow" and spec.motion_kind is not None:
        return len(spec.motion_kind.channels)
    return CHANNELS[modality]


def returned_frames(spec: TrainingSpec, modality: str) -> int:
    """Count the frames that a sample has in a modality, including repeated ones."""
    return sum(_clip_length(sampling, modality) for sampling in _views(spec, modality))


def _clip_length(sampling: SamplingConfig, modality: str) -> int:
    has_pairs = modality == "rgb" and sampling.frame_offset
    return 2 * sampling.num_frames if has_pairs else sampling.num_frames


def sample_bytes(spec: TrainingSpec) -> dict[str, int]:
    """Return the size of one sample's uint8 pixels in bytes, by modality."""
    sizes = dict.fromkeys(loaded_modalities(spec), 0)
    for modality in sizes:
        for sampling in _views(spec, modality):
            whole_frame = sampling.resize if spec.objective.uses_whole_frames else None
            height, width = whole_frame or (sampling.crop, sampling.crop)
            sizes[modality] += _clip_length(sampling, modality) * height * width * _num_channels(spec, modality)
    return sizes


class SampleReads(NamedTuple):
    """The mean number of stored frames that one sample reads and decodes, and of the requests that this takes."""

    frames: float
    requests: float


@cache
def _clip_reads(sampling: SamplingConfig, modality: str, video: StoredVideo) -> SampleReads:
    """Average the reads of a clip over clips that the loader's own sampler draws."""
    num_frames = 0
    num_requests = 0
    for uniform in np.random.default_rng(0).random((_NUM_DRAWS, num_uniform(sampling))):
        request = random_request(sampling, uniform, video, sample=0, label=-1, mirrored=False)
        if modality == "rgb" and request.frame_offset:
            request = request.as_pairs(video.num_frames)
        clips = stored_clips([request], video.num_frames) if modality == "rgb" else [request]
        frames = np.setdiff1d([clip.indices(video.num_frames) for clip in clips], [PADDING])

        is_dense = np.ptp(frames) + 1 <= (1 + MAX_UNUSED) * len(frames)
        num_frames += len(frames)
        num_requests += 1 if is_dense else 1 + int(np.count_nonzero(np.diff(frames) > 1))
    return SampleReads(num_frames / _NUM_DRAWS, num_requests / _NUM_DRAWS)


def sample_reads(spec: TrainingSpec, modality: str, video: StoredVideo) -> SampleReads:
    """Estimate the reads of one sample, apart from those of the shard's small tables.

    A clip that is longer than its video repeats frames, which are decoded once, and an interpolated frame needs both of
    its neighbors. The few frames that two views have in common by chance are counted twice.

    Args:
        spec: The training.
        modality: One of its ``loaded_modalities``.
        video: A video of typical length and frame rate.
    """
    clips = [_clip_reads(sampling, modality, video) for sampling in _views(spec, modality)]
    return SampleReads(sum(clip.frames for clip in clips), sum(clip.requests for clip in clips))
