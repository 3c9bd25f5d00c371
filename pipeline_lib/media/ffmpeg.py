"""Which ffmpeg is used: the one that comes with imageio-ffmpeg, so that frames are the same on every machine.

That binary also starts in a fifth of the time of a distribution's (13 ms, not 71), which counts with every video.
"""

import re
import subprocess
from functools import cache

import imageio_ffmpeg

from pipeline_lib.containers import reading_arguments
from pipeline_lib.errors import UserError

_OLDEST = (5, 1)
# Flat pictures in limited BT.709 (ITU-R BT.709, items 3.2 and 3.4) and the same colors in limited BT.601: Y, U, V.
_COLORS = {(63, 102, 240): (82, 90, 240), (173, 42, 26): (145, 54, 34), (100, 128, 128): (100, 128, 128)}
_SIDE = 16
# Two levels are the rounding of swscale's tables; an old version that overlooks the matrix is 14 levels off.
_TOLERANCE = 2
_SECONDS = 30


def _flat(color: tuple[int, int, int]) -> bytes:
    luma, *chroma = color
    return bytes([luma]) * _SIDE**2 + b"".join(bytes([level]) * (_SIDE // 2) ** 2 for level in chroma)


@cache
def _version(executable: str) -> str:
    """The version as ffmpeg prints it.

    Raises:
        UserError: the executable does not run.
    """
    try:
        result = subprocess.run(
            [executable, "-version"], capture_output=True, text=True, errors="replace", check=True, timeout=_SECONDS
        )
        words = result.stdout.split()
        return words[2] if words[:2] == ["ffmpeg", "version"] else result.stdout.splitlines()[0]
    except (OSError, subprocess.SubprocessError, IndexError) as error:
        raise UserError(f"{executable} does not run: {error}") from error


def _problem(executable: str) -> str:
    """Why an ffmpeg is not used, or an empty string: its version, and a small picture whose colors are known."""
    try:
        version = _version(executable)
    except UserError as error:
        return str(error)
    # Builds without a number are snapshots of the development.
    found = re.match(r"n?(\d+)\.(\d+)", version)
    if found is not None and (int(found[1]), int(found[2])) < _OLDEST:
        return f"version {version} is older than {'.'.join(map(str, _OLDEST))}"
    graph = "setparams=colorspace=bt709:range=limited,scale=flags=bicubic:out_color_matrix=bt601,format=yuv420p"
    command = [executable, "-nostdin", "-v", "error", *reading_arguments("rawvideo"), "-f", "rawvideo"]
    command += ["-pix_fmt", "yuv420p", "-video_size", f"{_SIDE}x{_SIDE}", "-i", "pipe:0", "-filter_complex", graph]
    command += ["-fps_mode", "passthrough", "-bsf:v", "setts=ts=N", "-f", "yuv4mpegpipe", "-strict", "-1", "pipe:1"]
    try:
        done = subprocess.run(
            command, input=b"".join(map(_flat, _COLORS)), capture_output=True, timeout=_SECONDS, check=False
        )
    except (OSError, subprocess.SubprocessError) as error:
        return f"version {version} does not run: {error}"
    pictures = done.stdout.split(b"FRAME\n")[1:]
    if done.returncode != 0 or len(pictures) != len(_COLORS):
        said = done.stderr.decode(errors="replace").strip().splitlines() or ["no message"]
        return f"version {version} cannot convert a small picture: {said[-1]}"
    places = (0, _SIDE**2, _SIDE**2 + (_SIDE // 2) ** 2)
    for picture, color in zip(pictures, _COLORS.values(), strict=True):
        got = tuple(picture[place] for place in places)
        if max(abs(one - other) for one, other in zip(got, color, strict=True)) > _TOLERANCE:
            return f"version {version} gives wrong colors: Y, U, V {got} instead of {color}"
    return ""


@cache
def ffmpeg_executable() -> str:
    """Path of the ffmpeg to run; it is checked once in a process.

    The variable IMAGEIO_FFMPEG_EXE names another one. Where imageio-ffmpeg has no binary for the machine, it takes the
    one on the PATH.

    Raises:
        UserError: there is none, it is too old, or its colors are wrong.
    """
    try:
        executable: str = imageio_ffmpeg.get_ffmpeg_exe()
        problem = _problem(executable)
    except RuntimeError:
        executable, problem = "ffmpeg", "there is none on this machine"
    if problem:
        raise UserError(
            f"{executable} cannot be used: {problem}. Install ffmpeg {'.'.join(map(str, _OLDEST))} or newer, and "
            "name it in the environment variable IMAGEIO_FFMPEG_EXE; or remove that variable."
        )
    return executable


def ffmpeg_version() -> str:
    """The version as ffmpeg prints it (``7.0.2-static``), for the provenance of what it made.

    Raises:
        UserError: there is no ffmpeg that can be used.
    """
    return _version(ffmpeg_executable())
