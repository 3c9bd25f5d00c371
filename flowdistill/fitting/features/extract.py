"""Extract the features that are not cached yet, either in this process, in a process pool or on a cluster.

All three call ``Embedder.embed`` on the same requests, so the choice affects only the speed.
"""

import math
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import BrokenExecutor
from contextlib import closing
from functools import cache, partial
from pathlib import Path

import psutil
from pydantic import TypeAdapter

from flowdistill.encoders.backbones import backbone_plugins
from flowdistill.encoders.rows import RowWriter
from flowdistill.encoders.store import stored_features
from flowdistill.fitting.features.embed import Embedder, Resources
from flowdistill.fitting.status import write_fit_status
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.inference.encoder_plugins import encoder_sources, load_encoder_plugins
from flowdistill.runs.spec import FeatureRequest, FitSpec
from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.progress import Progress, hidden_progress
from pipeline_lib.config.base import Section
from pipeline_lib.config.registry import plugin_sources
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.process_pool import map_unordered

EXCLUDE_FROM_FINGERPRINT = True

MIN_WORK_PER_PROCESS = {"clips": 20, "seconds": 60}
"""The minimum amount of video per worker. Starting a worker takes about as long as processing this much."""
_WORK_PER_CLUSTER_JOB = {"clips": 500, "seconds": 3600}
_GPU_BATCH_SIZE = 16
_BYTES_PER_WORKER = 1 << 30
_MAX_THREADS = 4
_POLL_SECONDS = 0.5

Batch = list[FeatureRequest]
"""Requests that share a decoding pass: all requests for one clip, or for all regions of one recording."""


class EmbedJob(Section):
    """Everything that another process needs to compute features."""

    resources: Resources
    plugins: list[str]
    batches: list[Batch]


def missing_batches(spec: FitSpec) -> list[Batch]:
    """List the requests whose features are not in the store, grouped so that each video is decoded once."""
    batches: dict[str, dict[str, FeatureRequest]] = defaultdict(dict)
    for footage in spec.footage.values():
        whole_frame = footage.model_copy(update={"box": None})
        for encoder in spec.encoders.values():
            request = FeatureRequest(footage=footage, encoder=encoder)
            rows = stored_features(spec.layout, request)
            try:
                if rows.is_complete:
                    continue
            except CorruptFileError:
                rows.delete()
            batches[whole_frame.key][request.key] = request

    # Starting with the longest videos keeps all workers busy until the end.
    return sorted((list(batch.values()) for batch in batches.values()), key=_work, reverse=True)


def _work(batch: Batch) -> int:
    """Return the size of a batch in progress bar units: 1 for a clip, or the duration of a recording in seconds."""
    return max(1, round(batch[0].footage.seconds)) if batch[0].encoder.window else 1


class _Tracker:
    """Drives the progress bar and the status file. It reads partial progress from the store, not from the workers."""

    def __init__(self, spec: FitSpec, batches: Sequence[Batch]) -> None:
        self._spec = spec
        self._pending = {batch[0].key: batch for batch in batches}
        self._finished_work = 0
        self._refreshed = -math.inf
        total = sum(map(_work, batches))
        self.bar = Progress("Extracting features", total, "seconds" if spec.window else "clips", self._done())

    def _done(self) -> int:
        done = self._finished_work
        if self._spec.window:
            for batch in self._pending.values():
                num_steps = RowWriter(stored_features(self._spec.layout, batch[0]).path).num_rows
                done += min(_work(batch), int(num_steps * self._spec.window / STEPS_PER_WINDOW))
        return done

    def finish(self, batch: Batch) -> None:
        """Count a batch as done."""
        self._finished_work += _work(self._pending.pop(batch[0].key))
        self.refresh()

    def refresh(self) -> None:
        """Update the display, at most twice per second."""
        if self._pending and time.monotonic() - self._refreshed < _POLL_SECONDS:
            return
        self._refreshed = time.monotonic()
        bar = self.bar
        advance = self._done() - bar.count
        if advance:
            bar.advance(advance)
        write_fit_status(self._spec.run, "features", progress=bar)


def _run_here(job: EmbedJob, on_step: Callable[[], None], on_batch: Callable[[Batch], None]) -> dict[str, str]:
    """Compute the batches of a job in this process, and return the reasons for rejections by ``Footage.key``."""
    embedder = Embedder(job.resources)
    are_clips = job.batches[0][0].encoder.window is None
    group_size = _GPU_BATCH_SIZE if are_clips and embedder.device.type == "cuda" else 1

    rejected: dict[str, str] = {}
    for first in range(0, len(job.batches), group_size):
        group = job.batches[first : first + group_size]
        with hidden_progress():
            rejected |= embedder.embed([request for batch in group for request in batch], on_step)
        for batch in group:
            on_batch(batch)
    return rejected


@cache
def _worker_embedder(resources: Resources, plugins: tuple[str, ...]) -> Embedder:
    load_encoder_plugins(plugins)
    return Embedder(resources)


def _run_in_worker(resources: Resources, plugins: tuple[str, ...], batch: Batch) -> dict[str, str]:
    with hidden_progress():
        return _worker_embedder(resources, plugins).embed(batch)


def _run_in_pool(job: EmbedJob, num_workers: int, tracker: _Tracker) -> dict[str, str]:
    """Compute the batches of a job in worker processes, each of which builds the encoders once."""
    function = partial(_run_in_worker, job.resources, tuple(job.plugins))
    rejected: dict[str, str] = {}
    try:
        with closing(map_unordered(function, job.batches, num_workers, tracker.refresh)) as results:
            for batch, reasons in results:
                rejected |= reasons
                tracker.finish(batch)
    except BrokenExecutor as error:
        raise UserError(
            "A worker process died while extracting features, probably because the machine ran out of memory. Run the "
            "same command with fewer --cores. Finished features are kept."
        ) from error
    return rejected


def run_cluster_job(job_file: Path, output: Path, num_threads: int) -> None:
    """Run one job of ``rules/fit.smk``. A retry skips the features that an earlier attempt has finished.

    Args:
        job_file: An ``EmbedJob`` as JSON.
        output: The JSON file to which the reasons for rejected videos are written.
        num_threads: The number of threads that decode video.
    """
    job = EmbedJob.model_validate_json(job_file.read_bytes())
    load_encoder_plugins(job.plugins)
    job = job.model_copy(update={"resources": job.resources.model_copy(update={"decoder_threads": num_threads})})
    with artifact_lock(output), Progress("Extracting features", len(job.batches), "videos") as bar:
        write_json(output, _run_here(job, lambda: None, lambda _: bar.advance()))


def _run_on_cluster(job: EmbedJob, num_jobs: int, profile: Path, folder: Path) -> dict[str, str]:
    """Divide the batches among Snakemake jobs, which run with the executor and the resources of a profile."""
    # Snakemake's scheduling needs POSIX, whereas the rest of `fit` also runs on Windows.
    from flowdistill.inference.batch import submit

    shutil.rmtree(folder, ignore_errors=True)
    for index in range(num_jobs):
        part = job.model_copy(update={"batches": job.batches[index::num_jobs]})
        write_bytes(folder / f"{index}.job.json", part.model_dump_json().encode())
    outputs = [f"{index}.rejected.json" for index in range(num_jobs)]
    submit("rules/fit.smk", folder, outputs, profile)

    rejected: dict[str, str] = {}
    for output in outputs:
        rejected |= TypeAdapter(dict[str, str]).validate_json((folder / output).read_bytes())
    return rejected


def _check_rejections(spec: FitSpec, rejected: Mapping[str, str]) -> None:
    """Raise ``UserError`` if too many videos are undecodable. A single bad file never stops a fit."""
    files = {footage.files for footage in spec.footage.values()}
    bad_files = {spec.footage[id].files for id in rejected}
    if len(bad_files) > max(1, spec.dataset.max_failed_fraction * len(files)):
        id, reason = next(iter(rejected.items()))
        raise UserError(
            f"{len(bad_files)} of {len(files)} videos cannot be decoded, such as {id} ({reason}). Run the same command "
            f"to retry them. To skip them, set `dataset: {{max_failed_fraction: 1}}` in {spec.layout.config()}."
        )


def extract_features(spec: FitSpec, num_cores: int, profile: Path | None = None) -> dict[str, str]:
    """Extract the features of a run that are not cached yet. Finished videos are kept if the call is interrupted.

    Args:
        spec: The videos and the encoders.
        num_cores: The number of CPU cores to use on this machine.
        profile: A Snakemake profile with which to compute the features on a cluster instead.

    Returns:
        The reason why each undecodable video was rejected, by its id.

    Raises:
        UserError: If an encoder fails, or if too many videos are undecodable.
    """
    batches = missing_batches(spec)
    if not batches:
        return {}

    unit = "seconds" if spec.window else "clips"
    work = sum(map(_work, batches))

    # The number of threads can affect rounding, so it must not depend on how much work is left. Each worker holds its
    # own copy of a backbone, which makes fewer workers with several threads the better choice on a large machine.
    num_threads = min(_MAX_THREADS, max(1, num_cores // _MAX_THREADS)) if spec.backbone else 1
    memory_limit = psutil.virtual_memory().available // (_BYTES_PER_WORKER * (2 if spec.backbone else 1))
    num_workers = max(1, min(num_cores // num_threads, len(batches), work // MIN_WORK_PER_PROCESS[unit], memory_limit))
    if not profile and choose_device("auto").type == "cuda":
        num_workers = 1
    decoder_threads = min(_MAX_THREADS, num_cores // num_workers)
    resources = Resources(
        run=spec.run, backbone=spec.backbone, num_threads=num_threads, decoder_threads=decoder_threads
    )
    plugins = [*encoder_sources(spec.encoders), *plugin_sources(*backbone_plugins(spec.backbone))]
    job = EmbedJob(resources=resources, plugins=plugins, batches=batches)

    if profile:
        write_fit_status(spec.run, "features")
        num_jobs = min(len(batches), math.ceil(work / _WORK_PER_CLUSTER_JOB[unit]))
        reasons = _run_on_cluster(job, num_jobs, profile, spec.layout.cluster_jobs())
    else:
        tracker = _Tracker(spec, batches)
        with tracker.bar:
            tracker.refresh()
            if num_workers == 1:
                reasons = _run_here(job, tracker.refresh, tracker.finish)
            else:
                reasons = _run_in_pool(job, num_workers, tracker)

    rejected = {id: reasons[footage.key] for id, footage in spec.footage.items() if footage.key in reasons}
    _check_rejections(spec, rejected)
    return rejected
