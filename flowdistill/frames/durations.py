"""Probe the files of an observation, and lay them end to end on one clock."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from flowdistill.temporal.observation import Observation
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.utils.caches import private_folder
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import ProbeCache, probe_each, probe_files

END_TOLERANCE_SECONDS = 1.0
"""How far a trial or an event may reach past the end of a video, because people round times up."""


@cache
def _probe_cache(folder: str, decode: bool) -> ProbeCache:
    """Open this machine's cache for the videos of one folder. A single log for all folders would grow without limit."""
    root = private_folder()
    return ProbeCache(root and root / "probes" / f"{digest([folder, decode])}.jsonl", f"decode={decode}")


def _probe(files: Iterable[str], decode: bool) -> dict[str, Probe]:
    """Probe videos through the cache, because a study is read again after every change of its sheet."""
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


def probe_duration(file: str) -> Probe:
    """Apply ``probe_durations`` to a single video."""
    return probe_durations([file])[file]


def is_damaged(file: str) -> bool:
    """Decode a whole video, and return whether the manifest would find it truncated or damaged."""
    return bool(_probe([file], decode=True)[file].problem)


def measure(observation: Observation, probes: Sequence[Probe] | None = None) -> tuple[Observation, float]:
    """Lay the files of an observation end to end, and check that its trial and region fit into them.

    Args:
        observation: The observation to check.
        probes: The result of ``probe_durations`` for each file. By default, the files are probed here.

    Returns:
        The observation with its ``offsets`` filled in, and the time in seconds at which its last file ends.

    Raises:
        UserError: If a file is unreadable, the files differ in size, or the trial or region lies outside them.
    """
    probes = probes or [probe_duration(file) for file in observation.files]
    width = probes[0].width or 0
    height = probes[0].height or 0
    edges = [0.0]
    for file, probe in zip(observation.files, probes, strict=True):
        if not probe.usable or not probe.seconds:
            raise UserError(f"{file} cannot be used ({probe.problem or 'no duration'}).")
        if (probe.width, probe.height) != (width, height):
            raise UserError(
                f"{file} is {probe.width}×{probe.height}, but {observation.files[0]} is {width}×{height}. The files "
                "of one observation must come from the same camera."
            )
        edges.append(round(edges[-1] + probe.start_offset + probe.seconds, 6))

    total = edges.pop()
    end = total if observation.end is None else observation.end
    if not 0 <= observation.start < min(end, total) or end > total + END_TOLERANCE_SECONDS:
        raise UserError(
            f"The trial from {observation.start:g} to {end:g} s does not fit into {observation.name}, which ends at "
            f"{total:.2f} s. Give its start and end as a video player shows them, such as 83.5 or 1:23.5."
        )
    if observation.region:
        observation.region.check_inside(width, height, observation.name)
    return replace(observation, offsets=tuple(edges)), total
