"""Clip reader, training dataset and dataloader.

Workers decode uint8 batches, which ``pipeline_lib.loading.batches.to_model_input`` flips and normalizes on the
device.
"""

import multiprocessing
import os
import re
import signal
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeAlias

import cv2
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, get_worker_info

from pipeline_lib.config.training import MixupConfig, SamplingConfig
from pipeline_lib.loading.augmentations import (
    mix_colors,
    rand_augment,
    sample_colors,
    sample_erasing,
    sample_mixup,
)
from pipeline_lib.loading.index import FLOW_STORED, ClipIndex, OpenShards
from pipeline_lib.loading.jpeg import (
    Encoded,
    FrameCache,
    StoredFrameError,
    decode_motion,
    decode_rgb,
    read_encoded,
    stored_clips,
)
from pipeline_lib.loading.sampling import (
    AUGMENTATION,
    BALANCING,
    COLOR_MIXING,
    COLORS,
    PADDING,
    ClipRequest,
    StoredVideo,
    epoch_order,
    generator,
    num_uniform,
    random_request,
)
from pipeline_lib.loading.transport import empty_clips, receive_batches, shared, use_shared_buffers
from pipeline_lib.utils.cpu import worker_context
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.names import as_words
from pipeline_lib.utils.platforms import STOP_SIGNALS
from pipeline_lib.utils.temporary import shared_folder

Batch: TypeAlias = dict[str, Tensor]

# From this many videos (8 MB), the epoch permutation is shared between workers.
_MMAP_MIN_VIDEOS = 1_000_000
# A training set of at most this size is decoded only once. Decoding is a sixth of a small network's step.
_CACHED_BYTES = 2**30
# Memory budget for prefetched batches: four per worker for D3D, one for MoDist (0.5 GB per batch on 8 GPUs).
_WAITING_BYTES = 6 * 2**30
# How many videos of a batch are read at a time.
_READ_THREADS = 32


class ClipReader:
    """Reads clip requests into batches. Cheap to send to workers, because shards are opened lazily.

    The ``modalities``, ``rgb``, ``flow`` or both, share frame indices, crop and flip.
    """

    def __init__(self, index: ClipIndex, modalities: Sequence[str]) -> None:
        self.index = index
        self.modalities = tuple(modalities)
        self._shards = index.in_memory or OpenShards()
        self.cache: FrameCache | None = None

    def read(self, requests: Sequence[ClipRequest], modalities: Sequence[str] | None = None) -> Batch:
        """Read clips of equal ``num_frames`` and ``size``, in all of the reader's modalities or in the given ones.

        Returns:
            A dict of tensors. Clips are not flipped yet.

            - ``rgb``: uint8 (B, T, H, W, 3).
            - ``flow``: uint8 (B, T, H, W, C). Optical flow has C = 2 and zero point 128.
            - ``flow_scale``: float32 (B, 2) resize factors for u and v.
            - ``flow_compress``: float32 (B, 1) ε as a fraction of the bound, only for compressed flow.
            - ``flow_stored``: int64 (2,) zero point and scale, only for motion other than flow.
            - ``flip``: bool (B,).
            - ``rgb_padding``, ``flow_padding``: bool (B, T), only if ``pad_mode: pad`` padded any frame.
            - ``labels``, ``videos`` (index rows), ``samples``: int64 (B,).
        """
        index = self.index
        batch = {
            "labels": torch.tensor([request.label for request in requests]),
            "videos": torch.tensor([request.video for request in requests]),
            "samples": torch.tensor([request.sample for request in requests]),
            "flip": torch.tensor([request.flip for request in requests]),
        }

        selected = modalities or self.modalities
        padding = np.zeros((len(requests), requests[0].num_frames), bool)
        if "rgb" in selected and requests[0].frame_offset:
            pairs = [request.as_pairs(int(index.video_frames[request.video])) for request in requests]
            batch["rgb"] = self._pixels("rgb", 3, pairs, padding.repeat(2, axis=1))
        elif "rgb" in selected:
            batch["rgb"] = self._pixels("rgb", 3, requests, padding)

        if "flow" in selected:
            num_channels, *zero_and_scale = index.motion_stored
            batch["flow"] = self._pixels("flow", num_channels, requests, padding)
            cuts = [request.cut(*self._shape(request.video)) for request in requests]
            batch["flow_scale"] = torch.tensor([cut.factors for cut in cuts], dtype=torch.float32)
            if index.motion_compress:
                batch["flow_compress"] = torch.full((len(requests), 1), index.motion_compress / index.motion_bound)
            if index.motion_stored != FLOW_STORED:
                batch["flow_stored"] = torch.tensor(zero_and_scale)

        if padding.any():
            batch |= {f"{name}_padding": torch.from_numpy(padding) for name in selected}
        return batch

    def _shape(self, video: int) -> tuple[int, int]:
        """Return the (height, width) of a video's stored frames."""
        return int(self.index.heights[video]), int(self.index.widths[video])

    def _pixels(self, name: str, num_channels: int, requests: Sequence[ClipRequest], padding: np.ndarray) -> Tensor:
        """Read one modality, and fill in ``padding``."""
        index = self.index
        paths = index.motion_paths if name == "flow" else index.frames_paths
        first = index.motion_first if name == "flow" else index.frames_first
        tensor = empty_clips((len(requests), requests[0].num_frames, *requests[0].size, num_channels))
        pixels = tensor.numpy()
        # Each worker would hold its own copy.
        cache = None if get_worker_info() else self.cache

        # Grouping by video lets overlapping clips share decoded frames.
        by_video = defaultdict(list)
        for position, request in enumerate(requests):
            by_video[request.video].append(position)

        def read_jpegs(video: int) -> list[Encoded]:
            video_frames = int(index.video_frames[video])
            clips: Sequence[ClipRequest] = [requests[i] for i in by_video[video]]
            if name == "rgb":
                clips = stored_clips(clips, video_frames)
            return read_encoded(self._shards[paths[index.shards[video]]], int(first[video]), video_frames, clips)

        # A strided clip takes one read per frame, and on a shared file system each read waits for a disk. Threads
        # overlap those waits. A single video, or a dataset that fits into memory, is faster without them.
        with ThreadPoolExecutor(_READ_THREADS) as pool:
            map_videos = pool.map if len(by_video) > 1 and self.cache is None else map
            jpegs = list(map_videos(read_jpegs, by_video))

        for (video, batch_indices), clips in zip(by_video.items(), jpegs, strict=True):
            video_requests = [requests[i] for i in batch_indices]
            video_frames = int(index.video_frames[video])
            for batch_index, request in zip(batch_indices, video_requests, strict=True):
                if request.pad_mode == "pad":
                    is_padded = request.indices(video_frames) == PADDING
                    padding[batch_index] = is_padded[::-1] if request.reverse else is_padded

            out = [pixels[i] for i in batch_indices]
            try:
                if name == "flow":
                    decode_motion(clips, *self._shape(video), video_requests, out, cache)
                else:
                    decode_rgb(clips, video_frames, video_requests, out, cache)
            except StoredFrameError as error:
                raise UserError(
                    f"{paths[index.shards[video]]}: {error}. Delete the shard, and run the same target again."
                ) from error

        pixels[padding] = 0
        return tensor


def directional_labels(classes: Sequence[str]) -> frozenset[int]:
    """Return the labels whose class name contains "left" or "right", which a horizontal flip would invalidate."""
    return frozenset(
        label for label, name in enumerate(classes) if re.search(r"(?<![a-z])(left|right)(?![a-z])", as_words(name))
    )


# Two permutations are kept, because batches can straddle an epoch boundary.
@lru_cache(maxsize=2)
def _cached_order(seed: int, epoch: int, num_videos: int, folder: Path | None) -> np.ndarray:
    """Return the permutation of an epoch, memory-mapped from ``folder`` if there is one."""
    if folder is None:
        return epoch_order(seed, epoch, num_videos)
    path = folder / f"{epoch}.npy"
    if not path.exists():
        tmp_path = path.with_name(f"{epoch}.{os.getpid()}.npy")
        np.save(tmp_path, epoch_order(seed, epoch, num_videos))
        tmp_path.replace(path)
    mapped: np.ndarray = np.load(path, mmap_mode="r")
    return mapped


class EpochOrders:
    """Maps global sample indices to videos, reshuffling every epoch.

    With N videos, sample g is element g mod N of the permutation of epoch g // N. Large permutations are memory-mapped,
    since every worker would otherwise hold two of them at 8 bytes per video.
    """

    def __init__(self, seed: int, num_videos: int) -> None:
        self.seed = seed
        self.num_videos = num_videos
        self._folder = shared_folder(self) if num_videos >= _MMAP_MIN_VIDEOS else None

    def video(self, sample: int) -> int:
        """Return the video row for a global sample index."""
        epoch, offset = divmod(sample, self.num_videos)
        return int(_cached_order(self.seed, epoch, self.num_videos, self._folder)[offset])


class BalancedVideos:
    """Class-balanced sampling: each sample draws a class uniformly, and then one of that class's videos.

    Args:
        seed: The replicate's seed.
        labels: Class indices of each video. A video with several labels belongs to each of their classes.
    """

    def __init__(self, seed: int, labels: Sequence[Sequence[int]]) -> None:
        self.seed = seed
        by_class = defaultdict(list)
        for video, video_labels in enumerate(labels):
            for label in video_labels:
                by_class[label].append(video)
        self.videos = {label: np.array(by_class[label]) for label in sorted(by_class)}
        self.labels = list(self.videos)

    def draw(self, sample: int) -> tuple[int, int]:
        """Return the video row and the label for a global sample index."""
        rng = generator(self.seed, BALANCING, sample)
        label = self.labels[rng.integers(len(self.labels))]
        return int(rng.choice(self.videos[label])), label


@dataclass(eq=False)
class TrainingClips(Dataset[Batch]):
    """Training dataset addressed by global sample index.

    Sample g is a pure function of (seed, g) and the index, regardless of the number of workers, the world size or
    resuming.

    Attributes:
        balanced: If set, it chooses the labeled videos.
        resampled: For each modality that a teacher takes at another size and stride, the function that converts a
            request for the student's clip to one for the teacher's.
    """

    reader: ClipReader
    sampling: SamplingConfig
    seed: int
    horizontal_flip: bool
    no_flip_labels: frozenset[int] = frozenset()
    mixup: MixupConfig | None = None
    global_batch_size: int = 1

    def __post_init__(self) -> None:
        index = self.reader.index
        self.orders = EpochOrders(self.seed, len(index))
        num_channels = sum(3 if name == "rgb" else 2 for name in self.reader.modalities)
        if num_channels * (index.video_frames * index.heights * index.widths).sum() <= _CACHED_BYTES:
            self.reader.cache = {}
        self.class_weights: Tensor | None = None
        self.multi_label = False
        self.balanced: BalancedVideos | None = None
        self.resampled: dict[str, Callable[[ClipRequest, StoredVideo], ClipRequest]] = {}

    def request(self, sample: int) -> ClipRequest:
        """Return the clip request for a global sample index."""
        video = self.orders.video(sample)
        labels = self.reader.index.labels
        # Unlabeled videos keep their share of the samples.
        if self.balanced is None or not labels[video]:
            return self._random_clip(video, sample, labels[video])
        video, label = self.balanced.draw(sample)
        return replace(self._random_clip(video, sample, labels[video]), label=label)

    def _random_clip(self, video: int, sample: int, labels: Sequence[int], stream: int = 0) -> ClipRequest:
        """Sample a clip of a video, and one of ``labels``. Each RNG ``stream`` of a sample gives another clip."""
        uniform = generator(self.seed, AUGMENTATION, sample, stream).random(num_uniform(self.sampling))
        # Multi-label videos (Sports-1M) train on one random label, resampled every epoch.
        label = labels[int(uniform[5] * len(labels))] if labels else -1
        can_flip = self.horizontal_flip and self.no_flip_labels.isdisjoint(labels)
        return random_request(self.sampling, uniform, self.reader.index.video(video), sample, label, can_flip)

    def __getitem__(self, sample: int) -> Batch:
        return self.__getitems__([sample])

    def __getitems__(self, samples: Sequence[int]) -> Batch:
        """Load a whole micro-batch at once, which avoids a collation copy.

        Returns:
            The output of ``ClipReader.read``, plus these entries if the augmentation is enabled:

            - ``targets``: float32 (B, num_classes), 1 for each of a video's labels, if ``multi_label`` is set.
            - ``colors``: (B, 5) parameters from ``sample_colors``.
            - ``erased``: int64 (B, 4) as (top, left, height, width).
            - ``partners``: int64 (B,) batch index of each clip's MixUp or CutMix partner. Partners from other
                micro-batches are appended after the B clips.
            - ``mixup``: float64 (5,), λ followed by the CutMix box (−1 for MixUp).
        """
        to_read, mix_params = self._with_partners(samples)
        batch = self._read([self.request(sample) for sample in to_read])

        sampling = self.sampling
        if "rgb" in batch:
            for clip, sample in zip(batch["rgb"].numpy(), to_read, strict=True):
                if sampling.rand_augment is not None:
                    clip[:] = rand_augment(clip, sampling.rand_augment, self.seed, sample)
                if sampling.color_mixing:
                    clip[:] = mix_colors(clip, generator(self.seed, COLOR_MIXING, sample))
            jitter = sampling.color_jitter
            if jitter is not None:
                colors = [sample_colors(generator(self.seed, COLORS, sample), jitter) for sample in to_read]
                batch["colors"] = torch.tensor(colors, dtype=torch.float32)
        if sampling.random_erasing is not None:
            rectangles = [
                sample_erasing(sampling.random_erasing, sampling.crop, self.seed, sample) for sample in to_read
            ]
            batch["erased"] = torch.tensor(rectangles)

        if self.multi_label:
            index = self.reader.index
            targets = [np.bincount(index.labels[row], minlength=len(index.classes)) for row in batch["videos"].tolist()]
            batch["targets"] = torch.from_numpy(np.stack(targets)).clamp_(max=1).float()
        if self.class_weights is not None:
            batch["class_weights"] = self.class_weights
        return batch | mix_params

    def _read(self, requests: Sequence[ClipRequest]) -> Batch:
        index = self.reader.index
        batch = self.reader.read(requests, [name for name in self.reader.modalities if name not in self.resampled])
        for modality, resample in self.resampled.items():
            own_requests = [resample(request, index.video(request.video)) for request in requests]
            batch |= self.reader.read(own_requests, [modality])
        return batch

    def _with_partners(self, samples: Sequence[int]) -> tuple[list[int], Batch]:
        """Return the samples to read and, if the step is mixed, the batch's ``partners`` and ``mixup``.

        As in torchvision, partners are the global batch rolled by one, so a micro-batch needs at most one extra clip.
        """
        size = self.global_batch_size
        step = samples[0] // size
        mixture = None if self.mixup is None else sample_mixup(self.mixup, self.sampling.crop, self.seed, step)
        if mixture is None:
            return list(samples), {}
        partners = [step * size + (sample - 1) % size for sample in samples]
        to_read = [*samples, *(partner for partner in dict.fromkeys(partners) if partner not in samples)]
        return to_read, {
            "partners": torch.tensor([to_read.index(partner) for partner in partners]),
            "mixup": torch.tensor([mixture.lam, *(mixture.box or (-1, -1, -1, -1))], dtype=torch.float64),
        }


def micro_batch_samples(steps: range, global_batch_size: int, slices: Sequence[tuple[int, int]]) -> Iterator[list[int]]:
    """Yield the global sample indices of each of a rank's micro-batches.

    Args:
        steps: The optimizer steps.
        global_batch_size: G, so that step s covers the samples [s·G, (s + 1)·G).
        slices: (offset in the global batch, size) of the micro-batches that this rank takes from every step.
    """
    for step in steps:
        for offset, num_clips in slices:
            first = step * global_batch_size + offset
            yield list(range(first, first + num_clips))


@dataclass(eq=False)
class _WholeBatches(Dataset[Any]):
    """Loads a batch per item. A ``UserError`` is returned, since a worker would wrap a raised one in a traceback."""

    dataset: Any

    def __getitem__(self, keys: Sequence[Any]) -> Any:
        try:
            return self.dataset.__getitems__(keys)
        except UserError as error:
            return error


def _exit_with_parent() -> None:
    main = multiprocessing.parent_process()
    assert main is not None
    main.join()
    os._exit(1)


def _prepare_worker(_worker: int) -> None:
    """Limit a worker to one thread and tie its lifetime to the main process.

    Workers ignore process-group signals (Ctrl-C, preemption), since the main process needs them to finish its step.
    """
    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    # torch only watches the process that forked the worker, which may be a fork server.
    threading.Thread(target=_exit_with_parent, daemon=True).start()

    cv2.setNumThreads(1)
    torch.set_num_threads(1)
    use_shared_buffers()


def prefetch_factor(num_workers: int, batch_bytes: int) -> int:
    """Return how many batches of this size each worker may load in advance, from 1 to 4."""
    return max(1, min(4, _WAITING_BYTES // max(1, num_workers * batch_bytes)))


class ClipLoader:
    """Loads whole batches with a DataLoader, in order. The workers start as soon as an iterator is created.

    Args:
        dataset: Its ``__getitems__`` returns a collated batch.
        batches: The argument of ``__getitems__`` for each batch.
        num_workers: Number of worker processes. With 0, this process decodes.
        pin_memory: Whether to pin the batches for a faster copy to the GPU.
        batch_bytes: Size of the largest batch, which limits the prefetch factor.
        persistent_workers: Whether to keep the workers for the next iteration, until the loader is deleted.
    """

    def __init__(
        self,
        dataset: Dataset[Batch],
        batches: Iterable[Any],
        num_workers: int,
        pin_memory: bool = False,
        batch_bytes: int = 0,
        persistent_workers: bool = False,
    ) -> None:
        if num_workers:
            # Stop OpenCV's threads. A forked worker inherits their locks but not the threads, and would deadlock.
            cv2.setNumThreads(1)
        # Numba's threads have the same problem but cannot be stopped, so avoid forking from this process.
        context = worker_context() if num_workers and "numba" in sys.modules else None

        self._loader = DataLoader(
            _WholeBatches(dataset),
            batch_size=None,
            sampler=batches,
            multiprocessing_context=context,
            num_workers=num_workers,
            collate_fn=shared if num_workers else lambda batch: batch,  # type: ignore[arg-type]
            pin_memory=pin_memory,
            prefetch_factor=prefetch_factor(num_workers, batch_bytes) if num_workers else None,
            worker_init_fn=_prepare_worker,
            persistent_workers=persistent_workers and num_workers > 0,
        )

    def __iter__(self) -> Iterator[Batch]:
        return receive_batches(self._loader)
