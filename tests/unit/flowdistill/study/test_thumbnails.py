"""Test that a copy of a video is recognized by its images, and that another trial in the same arena is not."""

from pathlib import Path

import av
import numpy as np
import pytest
from small_fit import write_video

from flowdistill.study.thumbnails import ThumbnailStore, compare_video, find_copy, take_thumbnails


def render(path: Path, seed: int, fps: int = 10, start: float = 0, width: int = 96, **options: str) -> str:
    """Render 8 s of a small, faint animal. All trials have the same floor and the same bright, blinking lamp."""
    floor = np.random.default_rng(0).uniform(60, 120, (8, 12)).repeat(8, 0).repeat(8, 1)
    phases = np.random.default_rng(seed).uniform(0, 6, 2)
    with av.open(path, "w") as video:
        options = {"crf": "18", "preset": "ultrafast", "threads": "1"} | options
        stream = video.add_stream("libx264", fps, options, width=width, height=width * 2 // 3)
        for second in start + np.arange(8 * fps) / fps:
            x, y = np.round([44, 28] + [36, 22] * np.sin(second * np.array([0.7, 0.5]) + phases)).astype(int)
            image = floor.copy()
            image[y : y + 7, x : x + 7] += 40
            image[:8, :8] = 255 * (second % 3 < 1)
            video.mux(stream.encode(av.VideoFrame.from_ndarray(image.astype(np.uint8), format="gray")))
        video.mux(stream.encode())
    return str(path)


@pytest.mark.parametrize("keyframe_interval", ["5", "250"])
def test_only_a_file_with_the_same_images_at_the_same_times_is_a_copy(tmp_path: Path, keyframe_interval: str) -> None:
    original = render(tmp_path / "trial1.mp4", 1, g=keyframe_interval)
    store = ThumbnailStore(tmp_path)
    store.put("content", take_thumbnails(original))
    thumbnails = store.get("content")

    copy = render(tmp_path / "small.mkv", 1, fps=15, width=72, crf="28")
    others = [
        render(tmp_path / "trial1.mkv", 2),
        render(tmp_path / "trial2.mp4", 3),
        render(tmp_path / "late.mp4", 1, start=3),
    ]
    assert compare_video(thumbnails, copy) == "same"
    assert [compare_video(thumbnails, other) for other in others] == ["different"] * 3
    assert find_copy(thumbnails, original, [*others, copy]) == copy
    assert find_copy(thumbnails, original, others) is None


def test_still_or_unreadable_videos_confirm_nothing(tmp_path: Path) -> None:
    still = np.random.default_rng(0).integers(0, 255, (8, 12, 3), np.uint8).repeat(8, 0).repeat(8, 1)
    video = str(write_video(tmp_path / "still.mp4", np.stack([still] * 30)))
    (tmp_path / "broken.mp4").write_text("no video")

    assert compare_video(take_thumbnails(video), video) == "unknown"
    assert compare_video(take_thumbnails(video), str(tmp_path / "broken.mp4")) == "unknown"
    assert take_thumbnails(str(tmp_path / "broken.mp4")) is None


def test_a_copy_is_recognized_in_front_of_a_plain_background(tmp_path: Path) -> None:
    frames = np.full((30, 64, 96, 3), 90, np.uint8)
    for index, frame in enumerate(frames):
        frame[20:32, 2 * index : 2 * index + 12] = 200
    noise = np.random.default_rng(0).integers(0, 4, frames.shape, np.uint8)
    thumbnails = take_thumbnails(str(write_video(tmp_path / "original.mp4", frames)))

    assert compare_video(thumbnails, str(write_video(tmp_path / "copy.mp4", frames + noise))) == "same"
    assert compare_video(thumbnails, str(write_video(tmp_path / "reversed.mp4", frames[::-1].copy()))) == "different"
