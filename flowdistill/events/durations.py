"""Probe the durations of recordings, and cache them on this machine."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.utils.caches import private_folder
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import ProbeCache, probe_each, probe_files

END_TOLERANCE_SECONDS = 1.0
"""How far an event may reach past the end of a video, because people round times up."""


@cache
def _probe_cache(folder: str, decode: bool) -> ProbeCache:
    """Open this machine's cache for the videos of one folder. A single log for all folders would grow without limit."""
    root = private_folder()
    return ProbeCache(root and root / "probes" / f"{digest([folder, decode])}.jsonl", f"decode={decode}")


def _probe(files: Iterable[str], decode: bool) -> dict[str, Probe]:
    """Probe videos through the cache, because every refit reads all of its recordings again."""
    folders: dict[str, dict[str, Path]] = defaultdict(dict)
    for file in files:
        path = as_path(file)
        folders[str(path.absolute().parent)][file] = path

    probes: dict[str, Probe] = {}
    for folder, paths in folders.items():
        try:
            probes |= probe_files(paths, _probe_cache(folder, decode), 0, decode)[0]
        except OSError:
            # The temporary folder may be full.
            probes |= probe_each(paths, 0, decode)
    return probes


def probe_durations(files: Sequence[str]) -> dict[str, Probe]:
    """Probe the headers of videos, and decode a video only if its header does not state the duration."""
    probes = _probe(files, decode=False)
    probes |= _probe([file for file, probe in probes.items() if probe.usable and not probe.seconds], decode=True)
    return {file: probes[file] for file in files}
