"""Probe the files of an observation, and lay them end to end on one clock."""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path

import av

from flowdistill.temporal.observation import Observation
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.utils.caches import private_folder
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.video.content import file_identity
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import probe_in_turn

END_TOLERANCE_SECONDS = 1.0
"""How far a trial or an event may reach past the end of a video, because people round times up."""
_MIN_STORED_BYTES = 2**20
"""Smaller videos are probed so quickly that their probes are not worth a file."""
# Probing starts a process, and a study is read again after every change of its sheet.
_PROBES: dict[object, Probe] = {}


@cache
def _probing_code() -> str:
    return digest([code_identity("manifest", [Probe.__module__]), av.__version__])


def _cache_file(file: str, identity: tuple[int, int]) -> Path | None:
    """Return the file in which this machine keeps the probe of a video, until the video or the code changes."""
    folder = private_folder()
    if folder is None or identity[0] < _MIN_STORED_BYTES:
        return None
    path = Path(file).resolve()
    return folder / "probes" / digest([_probing_code(), str(path), path.stat().st_ino, identity])


def _recall(file: str, identity: tuple[int, int]) -> Probe | None:
    """Return the probe of an unchanged video from this process or from an earlier one."""
    cache_file = None if (file, identity) in _PROBES else _cache_file(file, identity)
    if cache_file:
        with suppress(OSError, ValueError, TypeError, KeyError):
            _PROBES[file, identity] = Probe.from_json(json.loads(cache_file.read_bytes()))
    return _PROBES.get((file, identity))


def _remember(file: str, identity: tuple[int, int], probe: Probe) -> None:
    _PROBES[file, identity] = probe
    with suppress(OSError):
        cache_file = _cache_file(file, identity)
        if cache_file:
            write_bytes(cache_file, json.dumps(probe.to_json()).encode())


def probe_durations(files: Sequence[str]) -> dict[str, Probe]:
    """Probe the headers of videos, and decode a video only if its header does not state the duration."""
    identities = {file: file_identity(Path(file)) for file in files if not is_remote(file) and Path(file).is_file()}
    known = {file: _recall(file, identity) for file, identity in identities.items()}
    probes = probe_in_turn([file for file in files if not known.get(file)], decode=False)
    probes |= probe_in_turn([file for file, probe in probes.items() if probe.usable and not probe.seconds], decode=True)

    for file, probe in probes.items():
        if file in identities and probe.usable and not probe.transient:
            _remember(file, identities[file], probe)
    return {file: known.get(file) or probes[file] for file in files}


def probe_duration(file: str) -> Probe:
    """Apply ``probe_durations`` to a single video."""
    return probe_durations([file])[file]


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
