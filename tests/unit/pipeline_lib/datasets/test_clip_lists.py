"""Check the tables of clips that `predict` reads."""

import pytest

from pipeline_lib.datasets.clip_lists import Segment, read_clips
from pipeline_lib.utils.errors import UserError


@pytest.fixture
def read(tmp_path):
    for name in ("day1/a.mp4", "day1/b.mp4", "day2/b.mp4"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()

    def write_and_read(text):
        (tmp_path / "clips.csv").write_text(text)
        return read_clips(tmp_path / "clips.csv")

    return write_and_read


def test_paths_start_at_the_table_and_labels_and_times_are_optional(read, tmp_path):
    video = (tmp_path / "day1/a.mp4").as_posix()
    assert read("path\nday1/a.mp4\ngone.mp4\n") == [video, (tmp_path / "gone.mp4").as_posix()]
    assert read("Video;label;start;end\nday1\\a.mp4;x;1,5;1:02\nday1/a;;;\n") == [Segment(video, 1.5, 62), video]
    assert read("video,probability_start,probability_stop\nday1/a.mp4,0.3,0.7\n") == [video]


@pytest.mark.parametrize(
    "text", ["name\na.mp4", "path\nb.mp4", "path,start\na.mp4,1", "path,start,end\na,2,1", "path,onset,offset\na,1,2"]
)
def test_a_table_that_leaves_a_clip_open_to_guessing_is_refused(read, text):
    with pytest.raises(UserError):
        read(text)
