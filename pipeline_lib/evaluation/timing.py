"""Measure the time from a video file to a network's scores, with the steps that inference takes.

Nothing is read from the shards. Each video is decoded again, and its flow is computed for the sampled frames only.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from statistics import median
from typing import Any

import psutil
import torch

from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.manifest_summary import shard_owner
from pipeline_lib.config.job_specs import EvaluationSpec, FramesSpec, TimingSpec
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.registry import streams
from pipeline_lib.evaluation.evaluate import load_replicate
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.tasks.base import load_task, video_outputs
from pipeline_lib.tasks.files import PredictionsFile
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.storage import as_path, local_copy
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.extract_frames import extract_video
from pipeline_lib.video.file_frames import read_formats
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.timing import VideoError

logger = logging.getLogger(__name__)

NUM_VIDEOS = 7
MAX_SECONDS = 30.0
"""No further video is started after this time, because a large network can take minutes per video on a CPU."""


def cpu_seconds() -> float:
    """Return the CPU time of this process and its decoders. Unlike the wall time, it hardly depends on other jobs."""
    process = psutil.Process()
    times = process.cpu_times()
    seconds = time.process_time() + times.children_user + times.children_system
    for child in process.children():
        with suppress(psutil.NoSuchProcess):
            times = child.cpu_times()
            seconds += times.user + times.system
    return float(seconds)


def _decode(video: dict[str, Any], specs: Sequence[FramesSpec]) -> list[JpegVideo]:
    """Read a shard list entry in several frame formats, as ``predict`` does."""
    path = as_path(video["path"])
    if video.get("end") is None and not path.is_dir():
        # A dataset with `on_decode_error: keep` may have videos that `predict` refuses.
        with suppress(VideoError), local_copy(path) as file:
            return read_formats(file, [spec.frames for spec in specs])

    videos = []
    for spec in specs:
        encoded = extract_video(video, spec)
        videos.append(JpegVideo.from_jpegs(encoded.frames, encoded.fps, spec.frames.fps))
    return videos


def _sample_videos(layout: Layout, spec: TimingSpec) -> list[dict[str, Any]]:
    """Return the shard list entries of evenly spaced videos that all networks have been evaluated on."""
    evaluated = [set(PredictionsFile(layout.scores(*evaluation.path_parts)).ids) for evaluation in spec.evaluations]
    ids = sorted(set.intersection(*evaluated))
    sample = {ids[position * len(ids) // NUM_VIDEOS] for position in range(NUM_VIDEOS)}

    training = spec.evaluations[0].training
    owner = shard_owner(layout, training.dataset)
    videos = []
    for shard in shard_names(training.num_shards):
        videos += [video for video in read_shard_list(layout.shard_list(owner, shard)) if video["id"] in sample]
    # The videos of a dataset with `keep_manifest` may have been deleted.
    return [video for video in videos if as_path(video["path"]).exists()]


def _load_classifier(layout: Layout, spec: EvaluationSpec) -> Callable[[JpegVideo], None] | None:
    """Return a function that runs a network on a decoded video, or None if its flow comes from another program."""
    trained = load_replicate(layout, spec.training)
    motion = trained.config.motion
    if motion is not None and METHODS[motion.method].reads_files:
        return None

    method = None
    if motion is not None:
        method = create_method(motion, trained.device if motion.uses_gpu else torch.device("cpu"), num_threads=1)
    task = load_task(spec.task)
    forward = trained.computed(task.forward(trained.network, trained.config.modality))

    def classify(video: JpegVideo) -> None:
        index = memory_index(video, JpegFlow(video, motion, method) if motion and method else None)
        clips = task.clips(index, spec.protocol, trained.sampling, streams(trained.config.modality))
        # The outputs are copied to the CPU, so the GPU has finished when they arrive.
        list(video_outputs(clips, forward, trained.device))

    return classify


def time_inference(spec: TimingSpec, root: Path) -> dict[str, Any]:
    """Measure the median seconds per video, as the CPU time of one thread or as the wall time with a GPU.

    Args:
        spec: The networks and their evaluation protocols.
        root: The output root, with the weights, the scores and the manifest.

    Returns:
        The ``device``, the seconds of ``decoding`` by frame format (``a+b`` for both at once), and the ``networks`` by
        experiment. Each has its ``frame_format``, and the ``seconds`` for its flow, preprocessing and forward passes.
    """
    layout = Layout(root)
    videos = _sample_videos(layout, spec)
    if not videos:
        logger.warning("warning: the time per video is not measured, because the videos have been deleted")
        return {"networks": {}}

    classifiers = {}
    for evaluation in spec.evaluations:
        classify = _load_classifier(layout, evaluation)
        if classify is not None:
            classifiers[evaluation.training.experiment, evaluation.training.frame_format] = classify

    on_gpu = choose_device(spec.evaluations[0].training.hardware.device).type == "cuda"
    clock = time.perf_counter if on_gpu else cpu_seconds
    torch.set_num_threads(1)

    # The members of an ensemble share one pass over the video, so each combination of formats has its own time.
    format_sets: list[tuple[str, ...]] = []
    for size in range(len(spec.frames)):
        format_sets += combinations(sorted(spec.frames), size + 1)

    decoding_seconds = defaultdict(list)
    network_seconds = defaultdict(list)
    # The first round only warms up: it compiles the flow's kernels, and allocates the memory.
    for position, video in enumerate([videos[0], *videos]):
        decoded: dict[str, JpegVideo] = {}
        for names in format_sets:
            start = clock()
            decoded.update(zip(names, _decode(video, [spec.frames[name] for name in names]), strict=True))
            decoding_seconds["+".join(names)].append(clock() - start)

        for (experiment, frame_format), classify in classifiers.items():
            start = clock()
            classify(decoded[frame_format])
            network_seconds[experiment, frame_format].append(clock() - start)

        if position == 0:
            deadline = clock() + MAX_SECONDS
        elif clock() > deadline:
            break

    networks = {}
    for (experiment, frame_format), seconds in network_seconds.items():
        networks[experiment] = {"frame_format": frame_format, "seconds": median(seconds[1:])}
    return {
        "device": torch.cuda.get_device_name() if on_gpu else "one CPU core",
        "decoding": {frame_format: median(seconds[1:]) for frame_format, seconds in decoding_seconds.items()},
        "networks": networks,
    }
