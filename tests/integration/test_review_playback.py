"""Check that previews play each frame and audio sample at the right time, also across consecutive files."""

import io
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest

from flowdistill.study.codings.edits import VideoKey
from flowdistill.study.review.videos import SAMPLE_RATE, Piece, ReviewVideo, audio_preview, frame_times, preview
from flowdistill.temporal.events import Recording
from flowdistill.temporal.observation import Observation
from pipeline_lib.video.decode import DecodingOptions

SOUND = np.random.default_rng(0).integers(-9999, 9999, 4 * SAMPLE_RATE, np.int16)
BACKGROUND = (90, 40, 20)


def write_piece(path: Path, fps: int = 10, video_start: float = 0, audio_start: float | None = None) -> Piece:
    """Write 4 s of video with odd dimensions and a bar at the column of each frame's number, and optionally SOUND."""
    with av.open(path, "w") as container:
        video = container.add_stream("ffv1", fps, width=51, height=35)
        if audio_start is not None:
            audio = container.add_stream("pcm_s16le", SAMPLE_RATE, layout="mono")
            for index, chunk in enumerate(SOUND.reshape(40, 1, -1)):
                frame = av.AudioFrame.from_ndarray(chunk, "s16", "mono")
                frame.sample_rate = SAMPLE_RATE
                frame.pts = round(audio_start * SAMPLE_RATE) + index * chunk.size
                container.mux(audio.encode(frame))

        for index in range(4 * fps):
            image = np.full((35, 51, 3), BACKGROUND, np.uint8)
            image[:, index] = 200
            frame = av.VideoFrame.from_ndarray(image)
            frame.time_base = Fraction(1, fps)
            frame.pts = round(video_start * fps) + index
            container.mux(video.encode(frame))
        container.mux(video.encode())

    start_offset = 0 if audio_start is None else max(0, video_start - audio_start)
    return Piece(str(path), DecodingOptions(64, source_fps=fps, start_offset=start_offset))


@pytest.fixture(scope="module")
def pieces(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Piece]:
    folder = tmp_path_factory.mktemp("pieces")
    return {
        "plain": write_piece(folder / "plain.mkv", audio_start=0),
        "silent": write_piece(folder / "silent.mkv", fps=5),
        "late video": write_piece(folder / "late_video.mkv", video_start=2.5, audio_start=2),
        "late audio": write_piece(folder / "late_audio.mkv", video_start=2, audio_start=2.5),
    }


def consecutive(*pieces: Piece) -> list[Piece]:
    return [piece._replace(start=4 * index, end=4 * index + 4) for index, piece in enumerate(pieces)]


def frame_numbers(content: bytes, fps: float = 10) -> list[int]:
    """Read the number of each frame of a preview, and check its time, size and color."""
    numbers = []
    with av.open(io.BytesIO(content)) as container:
        for index, frame in enumerate(container.decode(video=0)):
            image = frame.to_ndarray(format="rgb24")
            assert frame.time == pytest.approx(index / fps)
            assert image.shape == (34, 50, 3)
            assert image[-1, -1].tolist() == pytest.approx(BACKGROUND, abs=10)
            numbers.append(image.mean(axis=(0, 2)).argmax())
    return numbers


def samples_of(content: bytes) -> np.ndarray:
    with av.open(io.BytesIO(content)) as container:
        return np.hstack([frame.to_ndarray()[0] for frame in container.decode(audio=0)])


def sound(start: float, end: float) -> np.ndarray:
    return SOUND[round(start * SAMPLE_RATE) : round(end * SAMPLE_RATE)]


def silence(seconds: float) -> np.ndarray:
    return np.zeros(round(seconds * SAMPLE_RATE), np.int16)


def test_consecutive_files_play_at_the_frame_rate_of_the_first(pieces: dict[str, Piece]) -> None:
    files = consecutive(pieces["plain"], pieces["silent"])
    assert frame_numbers(preview(files, offset=3.9, seconds=0.7)) == [39, 0, 0, 1, 1, 2, 2]
    assert frame_numbers(preview(files[1:], offset=5.2, seconds=0.4), fps=5) == [6, 7]
    # Less than half a frame of the first file is left.
    assert frame_numbers(preview(files, offset=3.99, seconds=0.41), fps=5) == [0, 1]


def test_the_first_frame_is_held_while_only_audio_plays(pieces: dict[str, Piece]) -> None:
    assert frame_numbers(preview([pieces["late video"]], offset=0.2, seconds=0.6)) == [0, 0, 0, 0, 1, 2]


def test_a_trimmed_clip_plays_from_its_start_at_the_requested_rate(pieces: dict[str, Piece]) -> None:
    clip = pieces["plain"]._replace(decoding=replace(pieces["plain"].decoding, start=1.2, end=2))
    assert frame_numbers(preview([clip], fps=5), fps=5) == [12, 14, 16, 18]


def test_frame_times_count_from_when_the_player_shows_the_first_frame(pieces: dict[str, Piece]) -> None:
    assert frame_times(pieces["late video"].file, 0, 0.5125) == pytest.approx(0.5125 + np.arange(40) / 10)


@pytest.mark.parametrize(
    ("names", "offset", "expected"),
    [
        (["plain"], 0, [sound(0, 0.3)]),
        (["plain"], 1.25, [sound(1.25, 4), silence(0.2)]),
        (["plain"], 7, [silence(0.2)]),
        (["late video"], 0.25, [sound(0.25, 0.7)]),
        (["late audio"], 0.2, [silence(0.3), sound(0, 0.4)]),
        (["plain", "late video"], 3.75, [sound(3.75, 4), sound(0, 0.4)]),
        (["plain", "silent"], 3.75, [sound(3.75, 4), silence(0.4)]),
    ],
)
def test_audio_is_exact_to_the_sample(
    pieces: dict[str, Piece], names: list[str], offset: float, expected: list[np.ndarray]
) -> None:
    samples = np.concatenate(expected)
    content = audio_preview(consecutive(*map(pieces.get, names)), offset, len(samples) / SAMPLE_RATE)
    np.testing.assert_array_equal(samples_of(content), samples)


def test_a_recording_has_no_audio_if_its_first_file_has_none(pieces: dict[str, Piece]) -> None:
    assert audio_preview([pieces["silent"]], 1.5, 2) == b""


def test_only_the_files_that_overlap_a_part_are_played(pieces: dict[str, Piece]) -> None:
    file = pieces["plain"].file
    recording = Recording(Observation((file,) * 3, offsets=(0, 4, 8)), "", "", 12)
    video = ReviewVideo("a", "a", file, VideoKey("a"), pieces["plain"].decoding, trial=recording)

    assert [(piece.start, piece.end) for piece in video.pieces(4, 4)] == [(4, 8)]
    assert [piece.start for piece in video.pieces(3.5, 0.75)] == [0, 4]
    assert [piece.start for piece in video.pieces(9, 30)] == [8]
    np.testing.assert_array_equal(samples_of(audio_preview(video.pieces(9.5, 0.3), 9.5, 0.3)), sound(1.5, 1.8))
