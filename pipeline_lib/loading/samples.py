"""Describe what the loader reads and returns for one training sample, without opening a shard.

The trainer sizes its prefetching with these figures, and the estimate derives the decoding time, the read bandwidth and
the host memory from them.
"""

from functools import cache

import numpy as np

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.registry import CHANNELS, streams
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.sampling import PADDING, StoredVideo, num_uniform, random_request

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


def num_channels(spec: TrainingSpec, modality: str) -> int:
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
            sizes[modality] += _clip_length(sampling, modality) * height * width * num_channels(spec, modality)
    return sizes


def decoded_frames(spec: TrainingSpec, modality: str, video: StoredVideo) -> float:
    """Estimate the mean number of stored frames that one sample reads and decodes.

    A clip that is longer than its video repeats frames, which are decoded once, and an interpolated frame needs both of
    its neighbors. The few frames that two views have in common by chance are counted twice.

    Args:
        spec: The training.
        modality: One of its ``loaded_modalities``.
        video: A video of typical length and frame rate.
    """
    return sum(_distinct_frames(sampling, modality, video) for sampling in _views(spec, modality))


@cache
def _distinct_frames(sampling: SamplingConfig, modality: str, video: StoredVideo) -> float:
    """Count the stored frames of a clip, on average over clips that the loader's own sampler draws."""
    num_frames = 0
    for uniform in np.random.default_rng(0).random((_NUM_DRAWS, num_uniform(sampling))):
        request = random_request(sampling, uniform, video, sample=0, label=-1, mirrored=False)
        if modality == "rgb":
            request = request.as_pairs(video.num_frames) if request.frame_offset else request
            positions = request.positions(video.num_frames)
        else:
            positions = request.indices(video.num_frames)
        neighbors = np.union1d(np.floor(positions), np.ceil(positions))
        num_frames += int(np.count_nonzero(neighbors != PADDING))
    return num_frames / _NUM_DRAWS
