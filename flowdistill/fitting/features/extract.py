"""Extract the features that are not cached yet, either in this process or in a process pool.

Both call ``Embedder.embed`` on the same requests, so the choice affects only the speed.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import BrokenExecutor
from contextlib import closing
from functools import cache, partial

import psutil

from flowdistill.encoders.backbones import backbone_plugins
from flowdistill.encoders.store import stored_features
from flowdistill.fitting.features.embed import Embedder, Resources
from flowdistill.inference.encoder_plugins import encoder_sources, load_encoder_plugins
from flowdistill.runs.spec import FeatureRequest, FitSpec
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.progress import Progress, hidden_progress
from pipeline_lib.config.registry import plugin_sources
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.process_pool import map_unordered

EXCLUDE_FROM_FINGERPRINT = True

_BYTES_PER_WORKER = 1 << 30
_MAX_THREADS = 4
_POLL_SECONDS = 0.5

Batch = list[FeatureRequest]
"""The requests for one clip or recording, which share a decoding pass."""


def missing_batches(spec: FitSpec) -> list[Batch]:
    """List the requests whose features are not in the store, grouped so that each video is decoded once."""
    batches: dict[str, dict[str, FeatureRequest]] = defaultdict(dict)
    for footage in spec.footage.values():
        for encoder in spec.encoders.values():
            request = FeatureRequest(footage=footage, encoder=encoder)
            rows = stored_features(spec.layout, request)
            try:
                if rows.is_complete:
                    continue
            except CorruptFileError:
                rows.delete()
            batches[footage.key][request.key] = request
    return [list(batch.values()) for batch in batches.values()]


class _Tracker:
    """Drives the progress bar. It reads partial progress from the store, not from the workers."""

    def __init__(self, spec: FitSpec, batches: Sequence[Batch], embedder_type: type[Embedder]) -> None:
        self._finished_part = partial(embedder_type.finished_work, spec.layout)
        self._work = embedder_type.work
        self._pending = {batch[0].key: batch[0] for batch in batches}
        self._finished_work = 0
        self._refreshed = -math.inf
        total = sum(self._work(batch[0].footage) for batch in batches)
        self.bar = Progress("Extracting features", total, embedder_type.unit, self._done())

    def _done(self) -> int:
        done = self._finished_work
        for request in self._pending.values():
            done += min(self._work(request.footage), self._finished_part(request))
        return done

    def finish(self, batch: Batch) -> None:
        """Count a batch as done."""
        self._finished_work += self._work(self._pending.pop(batch[0].key).footage)
        self.refresh()

    def refresh(self) -> None:
        """Update the display, at most twice per second."""
        if self._pending and time.monotonic() - self._refreshed < _POLL_SECONDS:
            return
        self._refreshed = time.monotonic()
        advance = self._done() - self.bar.count
        if advance:
            self.bar.advance(advance)


def _run_here(embedder: Embedder, batches: Sequence[Batch], tracker: _Tracker) -> dict[str, str]:
    """Compute batches in this process, and return the reasons for rejections by ``Footage.key``."""
    group_size = embedder.gpu_batch_size if embedder.device.type == "cuda" else 1

    rejected: dict[str, str] = {}
    for first in range(0, len(batches), group_size):
        group = batches[first : first + group_size]
        with hidden_progress():
            rejected |= embedder.embed([request for batch in group for request in batch], tracker.refresh)
        for batch in group:
            tracker.finish(batch)
    return rejected


@cache
def _worker_embedder(embedder_type: type[Embedder], resources: Resources, plugins: tuple[str, ...]) -> Embedder:
    load_encoder_plugins(plugins)
    return embedder_type(resources)


def _run_in_worker(get_embedder: Callable[[], Embedder], batch: Batch) -> dict[str, str]:
    with hidden_progress():
        return get_embedder().embed(batch)


def _run_in_pool(
    get_embedder: Callable[[], Embedder], batches: Sequence[Batch], num_workers: int, tracker: _Tracker
) -> dict[str, str]:
    """Compute batches in worker processes, each of which builds the encoders once."""
    function = partial(_run_in_worker, get_embedder)
    rejected: dict[str, str] = {}
    try:
        with closing(map_unordered(function, batches, num_workers, tracker.refresh)) as results:
            for batch, reasons in results:
                rejected |= reasons
                tracker.finish(batch)
    except BrokenExecutor as error:
        raise UserError(
            "A worker process died while extracting features, probably because the machine ran out of memory. Run the "
            "same command with fewer --cores. Finished features are kept."
        ) from error
    return rejected


def _check_rejections(spec: FitSpec, rejected: Mapping[str, str]) -> None:
    """Raise ``UserError`` if too many videos are undecodable. A single bad file never stops a fit."""
    files = {footage.file for footage in spec.footage.values()}
    bad_files = {spec.footage[id].file for id in rejected}
    if len(bad_files) > max(1, spec.dataset.max_failed_fraction * len(files)):
        id, reason = next(iter(rejected.items()))
        raise UserError(
            f"{len(bad_files)} of {len(files)} videos cannot be decoded, such as {id} ({reason}). Run the same command "
            f"to retry them. To skip them, set `dataset: {{max_failed_fraction: 1}}` in {spec.layout.config()}."
        )


def extract_features(spec: FitSpec, num_cores: int, embedder_type: type[Embedder] = Embedder) -> dict[str, str]:
    """Extract the features of a run that are not cached yet. Finished videos are kept if the call is interrupted.

    Args:
        spec: The videos and the encoders.
        num_cores: The number of CPU cores to use.
        embedder_type: The class that computes the features.

    Returns:
        The reason why each undecodable video was rejected, by its id.

    Raises:
        UserError: If an encoder fails, or if too many videos are undecodable.
    """
    batches = missing_batches(spec)
    if not batches:
        return {}

    # Starting with the longest videos keeps all workers busy until the end.
    batches.sort(key=lambda batch: embedder_type.work(batch[0].footage), reverse=True)
    work = sum(embedder_type.work(batch[0].footage) for batch in batches)
    work_limit = work // embedder_type.min_work_per_process

    # The number of threads can affect rounding, so it must not depend on how much work is left. Each worker holds its
    # own copy of a backbone, which makes fewer workers with several threads the better choice on a large machine.
    num_threads = min(_MAX_THREADS, max(1, num_cores // _MAX_THREADS)) if spec.backbone else 1
    memory_limit = psutil.virtual_memory().available // (_BYTES_PER_WORKER * (2 if spec.backbone else 1))
    num_workers = max(1, min(num_cores // num_threads, len(batches), work_limit, memory_limit))
    if choose_device("auto").type == "cuda":
        num_workers = 1
    decoder_threads = min(_MAX_THREADS, num_cores // num_workers)
    resources = Resources(
        run=spec.run, encoder_options=spec.encoder_options, num_threads=num_threads, decoder_threads=decoder_threads
    )

    tracker = _Tracker(spec, batches, embedder_type)
    with tracker.bar:
        tracker.refresh()
        if num_workers == 1:
            reasons = _run_here(embedder_type(resources), batches, tracker)
        else:
            plugins = (*encoder_sources(spec.encoders), *plugin_sources(*backbone_plugins(spec.backbone)))
            get_embedder = partial(_worker_embedder, embedder_type, resources, plugins)  # type: ignore[arg-type]
            reasons = _run_in_pool(get_embedder, batches, num_workers, tracker)

    rejected = {id: reasons[footage.key] for id, footage in spec.footage.items() if footage.key in reasons}
    _check_rejections(spec, rejected)
    return rejected
