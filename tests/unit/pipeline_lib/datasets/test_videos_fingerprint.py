"""Test which changes to a video folder make the workflow rebuild the manifest."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from pipeline_lib.datasets import matching
from pipeline_lib.datasets.matching import videos_fingerprint


def write(path: Path, content: bytes, mtime: int = 1000) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    os.utime(path, (mtime, mtime))


@pytest.mark.parametrize(
    ("change", "small", "large"),
    [
        pytest.param(lambda video: write(video.with_name("c.mp4"), b"new"), True, True, id="added"),
        pytest.param(Path.unlink, True, True, id="removed"),
        pytest.param(lambda video: video.rename(video.with_name("c.mp4")), True, True, id="renamed"),
        pytest.param(lambda video: write(video, b"longer"), True, True, id="resized"),
        pytest.param(lambda video: write(video, b"new", 2000), True, True, id="replaced"),
        pytest.param(lambda video: write(video, b"new"), True, False, id="replaced with its time"),
        pytest.param(lambda video: write(video, b"old", 2000), False, True, id="touched"),
        pytest.param(lambda video: write(video.with_name("notes.txt"), b""), False, False, id="no video"),
    ],
)
def test_small_datasets_are_hashed_by_content_and_large_ones_by_size_and_mtime(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[Path], object], small: bool, large: bool
) -> None:
    for limit, expected in ((10, small), (0, large)):
        monkeypatch.setattr(matching, "_MAX_FILES_READ", limit)
        root = tmp_path / str(limit)
        for name in "ab":
            write(root / f"run/{name}.mp4", b"old")
        before = videos_fingerprint([str(root)])
        change(root / "run/a.mp4")
        assert (videos_fingerprint([str(root)]) != before) is expected, limit


def test_a_new_frame_or_video_changes_the_fingerprint_of_frame_folders(tmp_path: Path) -> None:
    write(tmp_path / "run/a/img_00001.jpg", b"frame")
    os.utime(tmp_path / "run/a", (1000, 1000))
    fingerprints = {videos_fingerprint([str(tmp_path)], folders=True) for _ in range(2)}
    assert len(fingerprints) == 1
    for frame in ("run/a/img_00002.jpg", "run/b/img_00001.jpg"):
        write(tmp_path / frame, b"frame")
        fingerprints.add(videos_fingerprint([str(tmp_path)], folders=True))
    assert len(fingerprints) == 3


def test_a_stray_image_does_not_hide_frame_folders(tmp_path: Path) -> None:
    for name in ("preview_1.png", "preview_2.png", "preview_3.png"):
        write(tmp_path / name, b"image")
    fingerprints = set()
    for number in range(12):
        write(tmp_path / f"video{number}/img_00001.jpg", b"frame")
        fingerprints.add(videos_fingerprint([str(tmp_path)], folders=True))
    assert len(fingerprints) == 12
