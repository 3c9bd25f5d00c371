"""Run the bundled ffmpeg to make test videos."""

import subprocess

from pipeline_lib.video.ffmpeg import ffmpeg_executable


def ffmpeg(*arguments: object) -> None:
    subprocess.run([ffmpeg_executable(), "-v", "error", *map(str, arguments)], check=True)
