"""A model and tiny videos for ``predict`` and ``features``."""

from pathlib import Path

from small_tree import HEIGHT, WIDTH, frames_of, make_run, training_spec, write_video

from flowdistill import load_model
from pipeline_lib.artifacts.layout import Layout

NUM_VIDEOS = 28
BAD = "videos/03_bad.mp4"
PREDICT = ("predict", "b", "videos", "--clips", "1", "--top", "1")


def make_videos(folder: Path) -> dict[str, tuple[str, float]]:
    """Write the experiment ``b`` and ``videos``. Return each good video's top class, as the Python API predicts it."""
    make_run(Layout(folder / "output"), training_spec("b"))
    predictor = load_model("b", folder / "output", device="cpu")
    (folder / "videos").mkdir()
    (folder / BAD).write_text("<html>not found</html>")
    expected = {}
    for number in range(NUM_VIDEOS):
        frames = frames_of(number, 8, HEIGHT, WIDTH)
        name = f"videos/{number:02d}.mkv"
        write_video(frames, 25.0, folder / name)
        label, probability = predictor.predict(frames, num_clips=1).topk(1)[0]
        expected[name] = (label, probability)
    return expected


def check_rows(table, expected: dict[str, tuple[str, float]]) -> None:
    """Check a data frame of ``PREDICT`` against the result of ``make_videos``."""
    assert list(table["video"]) == sorted([*expected, BAD])
    for row in table.itertuples():
        if row.video == BAD:
            assert row.problem.startswith("not a video")
        else:
            assert row.label == expected[row.video][0] and abs(row.probability - expected[row.video][1]) < 1e-4
