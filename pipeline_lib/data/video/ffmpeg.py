"""Locate ffmpeg, preferring imageio-ffmpeg's so that frames are identical across machines, and limit what it reads.

That binary also starts faster than a distribution's build (13 ms vs. 71 ms), a cost paid once per video.

A playlist (HLS, DASH, ffconcat, IMF) that is called ``x.mp4`` would be opened by its content. It makes the reader open
other files and addresses, and repeats them without a bound. So every call that reads a file names the protocols and the
formats that it accepts (https://ffmpeg.org/ffmpeg-formats.html, ``format_whitelist``, ``protocol_whitelist``).
"""

import re
import resource
import subprocess
from functools import cache

import imageio_ffmpeg

from pipeline_lib.utils.errors import UserError

PROTOCOLS = "file,pipe"
_VIDEO = (
    "mov,matroska,avi,mpeg,mpegts,mpegtsraw,mpegvideo,flv,live_flv,kux,asf,asf_o,ogg,nut,ivf,mxf,gxf,dv,rm,wtv,dxa,"
    "dhav,pva,nsv,nuv,swf,gif,apng,m4v,h261,h263,h264,hevc,vvc,evc,av1,obu,vc1,vc1test,cavsvideo,avs2,avs3,dirac,"
    "dnxhd,mjpeg,mjpeg_2000,yuv4mpegpipe,smjpeg,avr,ea,roq,film_cpk,flic,bink,smk,amv,mv,mvi,viv,vivo,xmv,thp,"
    "webp_anim,jpegxl_anim,iv8,lxf,mtv"
)
# Sound alone is no video, and the manifest says so. It opens these to find it out.
_SOUND = "mp3,aac,ac3,eac3,dts,wav,w64,flac,aiff,caf,au,amr,ape,wv,tta,mp2"
FORMATS = f"{_VIDEO},{_SOUND}"
"""Names of libavformat's demuxers that may open a file, with commas between; others are an error of opening."""
SQUARE_TOLERANCE = 0.01
"""Pixels whose aspect ratio is this close to 1 count as square. Scaling to an even size leaves such ratios."""
START_OFFSET_KEY = "late"
"""The name under which ``start_offset`` is stored. It is part of the digests of existing shards."""
SOURCE_KEYS = ("stream", START_OFFSET_KEY, "min_fps", "interlaced", "hdr_transfer", "hdr_primaries", "unused_bits")
"""What the decoder needs to know from a probe. Shard lists hold those that are not zero."""
DECODER_BYTES = 6 << 30
"""A decoder's memory limit. A malicious file can declare gigabyte frames, and even 8K video needs far less."""


def reading_arguments(formats: str = FORMATS) -> list[str]:
    """Return ffmpeg's options in front of ``-i``, which let only these demuxers open the input."""
    return ["-protocol_whitelist", PROTOCOLS, "-format_whitelist", formats]


def limit_memory(pid: int, num_bytes: int) -> None:
    """Limit a process's address space. A lower hard limit (ulimit -v, a cluster scheduler) cannot be raised."""
    # macOS has no prlimit, and does not enforce a limit on the address space.
    if not hasattr(resource, "prlimit"):
        return
    hard = resource.prlimit(pid, resource.RLIMIT_AS)[1]
    soft = num_bytes if hard == resource.RLIM_INFINITY else min(num_bytes, hard)
    resource.prlimit(pid, resource.RLIMIT_AS, (soft, hard))


_MIN_VERSION = (5, 1)
# Test colors as (Y, U, V): limited-range BT.709 (ITU-R BT.709, items 3.2 and 3.4) → limited-range BT.601.
_COLORS = {(63, 102, 240): (82, 90, 240), (173, 42, 26): (145, 54, 34), (100, 128, 128): (100, 128, 128)}
_SIDE = 16
# swscale's tables round by up to 2 levels. Old versions that ignore the color matrix are off by 14.
_TOLERANCE = 2
_SECONDS = 30


def _flat(color: tuple[int, int, int]) -> bytes:
    luma, *chroma = color
    return bytes([luma]) * _SIDE**2 + b"".join(bytes([level]) * (_SIDE // 2) ** 2 for level in chroma)


@cache
def _version(executable: str) -> str:
    """Return the version string of an executable, or raise ``UserError`` if it does not run."""
    try:
        result = subprocess.run(
            [executable, "-version"], capture_output=True, text=True, errors="replace", check=True, timeout=_SECONDS
        )
        words = result.stdout.split()
        return words[2] if words[:2] == ["ffmpeg", "version"] else result.stdout.splitlines()[0]
    except (OSError, subprocess.SubprocessError, IndexError) as error:
        raise UserError(f"{executable} does not run: {error}") from error


def _problem(executable: str) -> str:
    """Check the version and color conversion, and return a description of the problem or an empty string."""
    try:
        version = _version(executable)
    except UserError as error:
        return str(error)
    # Builds without a version number are development snapshots.
    match = re.match(r"n?(\d+)\.(\d+)", version)
    if match is not None and (int(match[1]), int(match[2])) < _MIN_VERSION:
        return f"version {version} is older than {'.'.join(map(str, _MIN_VERSION))}"
    graph = "setparams=colorspace=bt709:range=limited,scale=flags=bicubic:out_color_matrix=bt601,format=yuv420p"
    command = [executable, "-nostdin", "-v", "error", *reading_arguments("rawvideo"), "-f", "rawvideo"]
    command += ["-pix_fmt", "yuv420p", "-video_size", f"{_SIDE}x{_SIDE}", "-i", "pipe:0", "-filter_complex", graph]
    command += ["-fps_mode", "passthrough", "-bsf:v", "setts=ts=N", "-f", "yuv4mpegpipe", "-strict", "-1", "pipe:1"]
    try:
        result = subprocess.run(
            command, input=b"".join(map(_flat, _COLORS)), capture_output=True, timeout=_SECONDS, check=False
        )
    except (OSError, subprocess.SubprocessError) as error:
        return f"version {version} does not run: {error}"
    frames = result.stdout.split(b"FRAME\n")[1:]
    if result.returncode != 0 or len(frames) != len(_COLORS):
        stderr_lines = result.stderr.decode(errors="replace").strip().splitlines() or ["no message"]
        return f"version {version} cannot convert a test frame: {stderr_lines[-1]}"
    plane_offsets = (0, _SIDE**2, _SIDE**2 + (_SIDE // 2) ** 2)
    for frame, color in zip(frames, _COLORS.values(), strict=True):
        actual = tuple(frame[offset] for offset in plane_offsets)
        if max(abs(a - b) for a, b in zip(actual, color, strict=True)) > _TOLERANCE:
            return f"version {version} gives wrong colors: Y, U, V {actual} instead of {color}"
    return ""


@cache
def ffmpeg_executable() -> str:
    """Return the path of ffmpeg, validating it once per process.

    Set IMAGEIO_FFMPEG_EXE to override it. If imageio-ffmpeg has no binary for this platform, the one on PATH is used.
    """
    try:
        executable: str = imageio_ffmpeg.get_ffmpeg_exe()
        problem = _problem(executable)
    except RuntimeError:
        executable = "ffmpeg"
        problem = "there is none on this machine"
    if problem:
        raise UserError(
            f"{executable} cannot be used: {problem}. Install ffmpeg {'.'.join(map(str, _MIN_VERSION))} or newer, and "
            "name it in the environment variable IMAGEIO_FFMPEG_EXE; or remove that variable."
        )
    return executable


def ffmpeg_version() -> str:
    """Return ffmpeg's version string (e.g. ``7.0.2-static``) for provenance."""
    return _version(ffmpeg_executable())
