"""Videos that ffmpeg has cut or joined without encoding them again, as people do when they assemble a dataset."""

import random
import subprocess
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.video.ffmpeg import ffmpeg_executable

_X264 = "-c:v libx264 -preset veryfast -g 24"
_X265 = "-c:v libx265 -preset ultrafast -x265-params log-level=none:pools=none:keyint=24"
# The options of each encoder, and the containers that can hold its output. The first one holds the recording.
CODECS = {
    "h264": (f"{_X264} -bf 3 -b_strategy 0", "mp4 mov mkv ts flv avi"),
    "h264-8-b-frames": (f"{_X264} -bf 8 -b_strategy 0", "mp4 mov mkv ts flv"),
    "h264-open-gop": (f"{_X264} -b_strategy 0 -x264-params open-gop=1", "mp4 mov mkv ts"),
    "h264-baseline": (f"{_X264} -bf 0", "mp4 mov mkv ts flv avi"),
    "h264-interlaced": (f"{_X264} -b_strategy 0 -flags +ildct", "mp4 mkv ts"),
    "hevc-open-gop": (_X265, "mp4 mov mkv ts"),
    "hevc": (f"{_X265}:open-gop=0", "mp4 mov mkv ts"),
    "mpeg4": ("-c:v mpeg4 -bf 2 -g 24", "mp4 mov mkv avi"),
    "mpeg2": ("-c:v mpeg2video -bf 2 -g 15", "mov mkv ts mpg"),
    "vp9": ("-c:v libvpx-vp9 -deadline realtime -cpu-used 8 -g 24", "mkv webm mp4 ivf"),
    "av1": ("-c:v libaom-av1 -usage realtime -cpu-used 8 -g 24", "mp4 mkv webm"),
    "mjpeg": ("-c:v mjpeg -pix_fmt yuvj420p", "mov avi mkv"),
    "wmv": ("-c:v wmv2 -g 24", "wmv avi mkv"),
}
EDITS = {
    "seek": "-ss {start} -i {source} -t {seconds}",
    "skip": "-i {source} -ss {start} -t {seconds}",
    "head": "-i {source} -t {seconds}",
    "tail": "-ss {start} -i {source}",
    "from-zero": "-ss {start} -i {source} -t {seconds} -avoid_negative_ts make_zero",
    "same-clock": "-ss {start} -t {seconds} -i {source} -copyts",
    "fragments": "-ss {start} -i {source} -t {seconds} -movflags frag_keyframe",
    "front-index": "-ss {start} -i {source} -t {seconds} -movflags faststart",
}


def _succeeds(arguments: str, folder: Path) -> bool:
    """Run ffmpeg, and return whether it reports no error."""
    command = [ffmpeg_executable(), "-nostdin", "-y", "-v", "error", *arguments.split()]
    result = subprocess.run(command, cwd=folder, capture_output=True, check=False)
    return not result.returncode and not result.stderr


class EditedVideo(NamedTuple):
    """A part of a recording of 5 s. With ``join``, it is repeated by ffmpeg's ``concat`` demuxer or protocol."""

    codec: str
    container: str
    edit: str
    start: float
    seconds: float
    fps: float = 30
    has_sound: bool = False
    join: str = ""

    def __str__(self) -> str:
        return "_".join(map(str, self))

    @classmethod
    def sample(cls, seed: int) -> "EditedVideo":
        """Draw a random combination."""
        rng = random.Random(seed)
        codec = rng.choice(list(CODECS))
        container = rng.choice(CODECS[codec][1].split())
        joins = ["", "", "demuxer", "protocol" if container in ("ts", "mpg") else ""]
        return cls(
            codec,
            container,
            edit=rng.choice(list(EDITS)),
            start=round(rng.uniform(0, 2.5), 2),
            seconds=round(rng.uniform(1, 2.5), 2),
            fps=rng.choice([25, 29.97]),
            has_sound=container not in ("webm", "ivf") and rng.random() < 0.5,
            join=rng.choice(joins),
        )

    def make(self, folder: Path) -> Path | None:
        """Write the video. Return None if ffmpeg itself cannot write it, or cannot decode it without an error."""
        options, containers = CODECS[self.codec]
        source = f"{self.codec}-{self.fps}.{containers.split()[0]}"
        if not (folder / source).exists():
            inputs = f"-f lavfi -i testsrc2=size=96x64:rate={self.fps}:duration=5 -f lavfi -i sine=duration=5"
            assert _succeeds(f"{inputs} -threads 1 {options} -c:a libmp3lame {source}", folder)

        name = f"{self}.{self.container}"
        part = f"part-{name}" if self.join else name
        edit = EDITS[self.edit].format(source=source, start=self.start, seconds=self.seconds)
        commands = [f"{edit} -c copy {'' if self.has_sound else '-an'} {part}"]
        if self.join == "demuxer":
            (folder / "parts.txt").write_text(f"file {part}\n" * 2)
            commands.append(f"-f concat -i parts.txt -c copy {name}")
        elif self.join == "protocol":
            commands.append(f"-i concat:{part}|{part} -c copy {name}")
        # Numbering the frames keeps the output from complaining about their timestamps.
        commands.append(f"-threads 1 -i {name} -map 0:v -bsf:v setts=ts=N -abort_on empty_output -f null -")
        return folder / name if all(_succeeds(command, folder) for command in commands) else None
