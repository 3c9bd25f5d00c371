"""Probe the files of an observation, and lay them end to end on one clock."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from flowdistill.study.observation import Observation
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.video.content import file_identity
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import probe_in_turn

END_TOLERANCE_SECONDS = 1.0
"""How far a trial or an event may reach past the end of a video, because people round times up."""
# Probing starts a process, and a study is read again after every change of its sheet.
_PROBES: dict[object, Probe] = {}


def probe_durations(files: Sequence[str]) -> dict[str, Probe]:
    """Probe the headers of videos, and decode a video only if its header does not state the duration."""
    keys = {file: (file, file_identity(Path(file))) for file in files if not is_remote(file) and Path(file).is_file()}
    probes = probe_in_turn([file for file in files if keys.get(file) not in _PROBES], decode=False)
    probes |= probe_in_turn([file for file, probe in probes.items() if probe.usable and not probe.seconds], decode=True)

    for file, probe in probes.items():
        if file in keys and probe.usable:
            _PROBES[keys[file]] = probe
    return {file: probes[file] if file in probes else _PROBES[keys[file]] for file in files}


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
