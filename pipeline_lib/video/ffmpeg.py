"""Locate ffmpeg, preferring imageio-ffmpeg's so that frames are identical across machines, and limit what it reads.

That binary also starts faster than a distribution's build (13 ms vs. 71 ms), a cost paid once per video.

ffmpeg detects formats by content, so a file called ``x.mp4`` could really be a playlist (HLS, DASH, ffconcat, IMF) that
opens other files and URLs without limit. Every call that reads a file therefore lists the protocols and formats that it
accepts (https://ffmpeg.org/ffmpeg-formats.html, ``format_whitelist``, ``protocol_whitelist``).
"""

import re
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
# Audio formats are allowed so that the manifest can report that a file has no video stream.
_SOUND = "mp3,aac,ac3,eac3,dts,wav,w64,flac,aiff,caf,au,amr,ape,wv,tta,mp2"
FORMATS = f"{_VIDEO},{_SOUND}"
"""The comma-separated demuxers that libavformat may use. A file in any other format fails to open."""
SQUARE_TOLERANCE = 0.01
"""Pixels whose aspect ratio is this close to 1 count as square. Scaling to an even size leaves such ratios."""
START_OFFSET_KEY = "late"
"""The name under which ``start_offset`` is stored. It is part of the digests of existing shards."""
SOURCE_KEYS = ("stream", START_OFFSET_KEY, "min_fps", "interlaced", "hdr_transfer", "hdr_primaries", "unused_bits")
"""What the decoder needs to know from a probe. Shard lists hold those that are not zero."""
DECODER_BYTES = 6 << 30
"""A decoder's memory limit. A malicious file can declare gigabyte frames, and even 8K video needs far less."""
# Timestamps and annotations are often rounded to milliseconds.
ROUNDING_SECONDS = 0.0011


def segment_margin(fps: float | None) -> float:
    """Return the seconds by which a segment is moved earlier, so that a rounded start does not miss its frame."""
    return min(ROUNDING_SECONDS, 0.25 / (fps or 1))


# A red 16 × 16 frame in limited-range YUV 4:2:0 (ITU-R BT.709, items 3.2 and 3.4), and its luma in BT.601.
_RED_BT709 = bytes([63] * 256 + [102] * 64 + [240] * 64)
_RED_LUMA_BT601 = 82
# swscale's tables round by up to 2 levels. Old versions that ignore the color matrix are off by 19.
_TOLERANCE = 2
_SECONDS = 30


def _run(executable: str, *arguments: str, stdin: bytes = b"") -> bytes:
    """Return the output of ffmpeg, or raise ``RuntimeError`` with its last message."""
    result = subprocess.run([executable, *arguments], input=stdin, capture_output=True, timeout=_SECONDS, check=False)
    if result.returncode:
        message = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise RuntimeError(f"it exits with status {result.returncode} ({message})")
    return result.stdout


@cache
def _version(executable: str) -> str:
    return _run(executable, "-version").decode(errors="replace").removeprefix("ffmpeg version ").partition(" ")[0]


def _check(executable: str) -> None:
    """Raise ``RuntimeError`` if an ffmpeg is too old, lacks an option that we use, or converts colors wrongly."""
    version = _version(executable)
    # Builds without a version number are development snapshots.
    match = re.match(r"n?(\d+)\.(\d+)", version)
    if match and (int(match[1]), int(match[2])) < (5, 1):
        raise RuntimeError(f"version {version} is older than 5.1")
    graph = "setparams=colorspace=bt709:range=limited,scale=flags=bicubic:out_color_matrix=bt601,format=yuv420p"
    arguments = ["-v", "error", "-f", "rawvideo", "-pix_fmt", "yuv420p", "-video_size", "16x16", "-i", "pipe:0"]
    arguments += ["-vf", graph, "-fps_mode", "passthrough", "-bsf:v", "setts=ts=N", "-f", "rawvideo", "pipe:1"]
    frame = _run(executable, *arguments, stdin=_RED_BT709)
    if not frame or abs(frame[0] - _RED_LUMA_BT601) > _TOLERANCE:
        raise RuntimeError(f"version {version} produces wrong colors")


@cache
def ffmpeg_executable() -> str:
    """Return the path of ffmpeg, validating it once per process.

    Set IMAGEIO_FFMPEG_EXE to override it. If imageio-ffmpeg has no binary for this platform, the one on PATH is used.
    """
    executable = "ffmpeg"
    try:
        executable = str(imageio_ffmpeg.get_ffmpeg_exe())
        _check(executable)
    except (RuntimeError, OSError, subprocess.SubprocessError) as error:
        raise UserError(
            f"{executable} cannot be used: {error}. Install ffmpeg 5.1 or newer and set IMAGEIO_FFMPEG_EXE to its "
            "path, or unset that environment variable to use the bundled ffmpeg."
        ) from error
    return executable


def ffmpeg_version() -> str:
    """Return ffmpeg's version string (e.g. ``7.0.2-static``) for provenance."""
    return _version(ffmpeg_executable())
