"""Download YouTube videos with yt-dlp and trim them to the annotated segment with ffmpeg."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from pipeline_lib.artifacts.atomic import publish
from pipeline_lib.data.download.session import (
    FailedError,
    Item,
    OutcomeError,
    RefusedError,
    Session,
    StoppedError,
    UnreachableError,
)
from pipeline_lib.data.download.transfer import MAX_BACKOFF_SECONDS
from pipeline_lib.data.video.formats import reading_arguments
from pipeline_lib.utils.errors import NO_ROOM, UserError, is_full

# yt-dlp messages that indicate rate limiting or a bot check.
REFUSALS = re.compile(r"HTTP Error 429|not a bot|rate-limited|unusual traffic", re.IGNORECASE)
# yt-dlp messages that indicate a connection failure.
UNANSWERED = re.compile(
    r"Failed to (resolve|establish)|name resolution|Name or service not known|Network is unreachable|"
    r"Connection refused|Connection to \S+ timed out|: timed out",
    re.IGNORECASE,
)
# Video-specific parts of a message (site and ID prefix, object address suffix), stripped to group failures by cause.
VIDEO_DETAILS = re.compile(r"^\[[^]]+\] [^ ]+: | \(caused by .*")


def trim(ffmpeg: str, source: Path, target: Path, start: float, end: float) -> None:
    """Trim ``source`` to [start, end) seconds and write it to ``target`` as an MP4.

    The video is re-encoded, as in ActivityNet's Kinetics crawler (Crawler/Kinetics/download.py), because a stream copy
    can only cut at keyframes, which may be seconds away from the annotated times.

    Raises:
        FailedError: If the segment is empty or past the end, or ffmpeg cannot read the video.
        StoppedError: If the disk is full.
    """
    if end <= start:
        raise FailedError(f"the interval {start}-{end} s is empty")
    ffmpeg_args = [
        *("-y", "-loglevel", "error", "-progress", "-", *reading_arguments()),
        *("-ss", str(start), "-i", f"file:{source}", "-t", str(end - start)),
        *("-c:v", "libx264", "-crf", "18", "-preset", "fast", "-pix_fmt", "yuv420p", "-c:a", "aac"),
        *("-threads", "1", "-f", "mp4", str(target)),
    ]
    result = subprocess.run(
        [ffmpeg, "-nostdin", *ffmpeg_args], capture_output=True, text=True, errors="replace", check=False
    )
    if result.returncode != 0:
        if any(os.strerror(code) in result.stderr for code in NO_ROOM):
            raise StoppedError(f"no space left on the disk for {target}. Free some space")
        raise FailedError(
            f"ffmpeg cannot cut {start}-{end} s: {(result.stderr.strip() or 'no message').splitlines()[-1]}"
        )
    # When seeking past the end, ffmpeg writes a file with no frames and still exits with 0.
    if not re.search(r"^frame=0*[1-9]", result.stdout, re.MULTILINE):
        raise FailedError(f"the video ends before {start} s")


def arguments(folder: Path, session: Session, ffmpeg: str) -> list[str]:
    """Build the yt-dlp arguments, dividing the rate limits evenly among the workers.

    `--download-archive` is not used because it tracks source videos, and several items may come from one source.
    """
    settings, rates, workers = session.settings, session.rates, session.settings.workers
    height = f"[height<={settings.max_height}]"
    backoff = f"exp={settings.backoff_seconds}:{MAX_BACKOFF_SECONDS}"
    return [
        *("--ignore-config", "--abort-on-error", "--no-playlist", "--no-cache-dir"),
        *("--quiet", "--no-warnings", "--no-progress", "--ffmpeg-location", ffmpeg),
        # Include the format ID, so a partial download is only resumed in the same format.
        *("--paths", str(folder), "--output", "video.%(format_id)s.%(ext)s"),
        *("--format", f"bestvideo{height}+bestaudio/best{height}/best"),
        *("--retries", str(settings.retries), "--extractor-retries", str(settings.retries)),
        *("--retry-sleep", backoff, "--retry-sleep", f"extractor:{backoff}"),
        *("--socket-timeout", str(settings.timeout_seconds)),
        *(("--limit-rate", str(rates["bytes"] / workers)) if rates["bytes"] else ()),
        *(("--sleep-requests", str(workers / rates["requests"])) if rates["requests"] else ()),
    ]


def fetch_clip(item: Item, target: Path, session: Session, ffmpeg: str) -> int:
    """Download a video, trim it to the annotated segment and return its size in bytes.

    Args:
        item: Item whose ``url`` yt-dlp supports. Without start and end times, the whole video is kept.
        target: Output path. Interrupted downloads are kept in ``.{name}.partial`` next to it.
        session: Download session.
        ffmpeg: Path of the ffmpeg executable.

    Raises:
        FailedError: If the video is private, removed, too short, etc. Includes the site's message.
        UnreachableError: If the site cannot be reached.
        RefusedError: If the site blocks this client as a bot.
        StoppedError: If the download is interrupted.
    """
    try:
        import yt_dlp
    except ImportError as error:
        raise UserError("Kind `youtube` needs yt-dlp: pip install -c constraints.txt -e '.[download]'") from error
    session.require_space()
    session.spend("requests")
    folder = target.with_name(f".{target.name}.partial")
    folder.mkdir(exist_ok=True)
    try:
        options = yt_dlp.parse_options(arguments(folder, session, ffmpeg)).ydl_opts
        with yt_dlp.YoutubeDL(options | {"progress_hooks": [lambda _: session.wait()]}) as client:
            downloads = (client.extract_info(item.url) or {}).get("requested_downloads") or []
        if len(downloads) != 1:
            raise FailedError("yt-dlp gave no video")
        clip = Path(downloads[0]["filepath"])
        if len(item.times) == 2:
            trim(ffmpeg, clip, folder / "clip.mp4", item.times["start"], item.times["end"])
            clip = folder / "clip.mp4"
        size = clip.stat().st_size
        publish(clip, target)
        return size
    except yt_dlp.utils.YoutubeDLError as error:
        message = re.sub(r"\x1b\[[0-9;]*m", "", str(error)).removeprefix("ERROR: ").split("\n")[0]
        session.require_space()  # do not blame the video for a full disk
        if is_full(error):
            # An exceeded quota does not show up in the free space.
            raise StoppedError(f"{message}. Free some space") from error
        error_type: type[OutcomeError] = FailedError
        if UNANSWERED.search(message):
            error_type = UnreachableError
        elif REFUSALS.search(message):
            error_type = RefusedError
        raise error_type(VIDEO_DETAILS.sub("", message)) from error
    finally:
        if not session.stop.is_set():
            shutil.rmtree(folder, ignore_errors=True)
