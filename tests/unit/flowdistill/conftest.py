"""Fixtures for tests that load plug-ins or read labels."""

import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

import clock_models
import pytest
from ffmpeg_command import ffmpeg
from plugin_state import forget_plugins

from flowdistill.inference.encoder_plugins import load_encoder_plugins
from pipeline_lib.config.registry import PLUGINS, SOURCES


@pytest.fixture
def write_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], Path]]:
    """Return a function that writes source code to a named file. All such plug-ins are unloaded after the test."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(PLUGINS, "encoder", {})

    def write(name: str, code: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(code)
        return path

    with patch.dict(SOURCES):
        yield write
        forget_plugins(tmp_path)


@pytest.fixture
def clock_model(write_plugin, tmp_path, caplog):
    """Return ``build_clock_model`` for a temporary folder."""
    load_encoder_plugins([write_plugin("clock_encoder.py", clock_models.PLUGIN)])
    caplog.set_level("WARNING", "flowdistill")
    return partial(clock_models.build_clock_model, tmp_path)


@pytest.fixture(scope="session")
def original_videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Make videos at 10 fps, whose frames 20 to 39 are white and the others black."""
    folder = tmp_path_factory.mktemp("originals")
    for name, seconds in (("short", 10), ("long", 125)):
        source = f"color=s=32x32:r=10:d={seconds},drawbox=c=white:t=fill:enable='between(n,20,39)'"
        ffmpeg("-f", "lavfi", "-i", source, "-preset", "veryfast", folder / f"{name}.mp4")
    sound = ("-f", "lavfi", "-t", 13, "-i", "anullsrc=r=8000:cl=mono")
    ffmpeg(*sound, "-itsoffset", 3, "-i", folder / "short.mp4", "-c:v", "copy", folder / "late.mp4")
    # The frame rate halves after the first second.
    slower = ("-vf", "setpts='if(lt(N,10),PTS,2*PTS-1/TB)'", "-fps_mode", "passthrough")
    ffmpeg("-i", folder / "short.mp4", *slower, folder / "variable.mkv")
    return folder


@pytest.fixture
def video_folder(original_videos: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original_videos, tmp_path / "videos"))
