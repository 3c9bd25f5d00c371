"""Test the contents of the files that `predict --timeline` writes."""

import re
from dataclasses import replace
from pathlib import Path

import av
import numpy as np
import pytest
from matplotlib import font_manager
from small_fit import write_video

from flowdistill.inference import captions
from flowdistill.inference.timeline import Timeline
from flowdistill.inference.timeline_files import write

EVENTS = [("a<b", 1.0, 2.0), ("rest", 2.0, 2.4), ("a<b", 2.4, 4.4)]


@pytest.fixture
def timeline(tmp_path: Path) -> Timeline:
    """Return ``EVENTS`` with probability 0.8 in 6 s of gray video, and an uncertain event in the last second."""
    video = write_video(tmp_path / "gray.mp4", np.full((90, 64, 96, 3), 128, np.uint8))
    classes = ("background", "a<b", "rest")
    probabilities = np.zeros((90, 3), np.float32)
    for label, start, end in EVENTS:
        probabilities[round(15 * start) : round(15 * end), classes.index(label)] = 0.8
    probabilities[75:, 2] = 0.2
    probabilities[:, 0] = 1 - probabilities.sum(axis=1)
    return Timeline(str(video), classes, probabilities, np.zeros(90, bool), fps=15)


def test_the_threshold_trades_missed_events_for_false_alarms(timeline: Timeline) -> None:
    assert [event[:3] for event in timeline.events] == EVENTS
    assert [event[:3] for event in replace(timeline, threshold=0.1).events] == [*EVENTS, ("rest", 5, 6)]
    assert replace(timeline, threshold=0.9).events == []


def test_a_class_named_background_may_have_a_threshold(timeline: Timeline) -> None:
    events = replace(timeline, multi_label=True, threshold=(0.1, 0.9, 0.5)).events
    assert [event[:3] for event in events] == [EVENTS[1]]


def test_ffmpeg_reads_the_subtitles(timeline: Timeline, tmp_path: Path) -> None:
    write(tmp_path / "a.vtt", [timeline])
    with av.open(tmp_path / "a.vtt") as container:
        cues = [(bytes(cue), cue.pts, cue.duration) for cue in container.demux() if cue.size]
    assert cues == [(b"a&lt;b (80%)", 1000, 1000), (b"rest (80%)", 2000, 400), (b"a&lt;b (80%)", 2400, 2000)]


def test_the_page_shows_the_score_of_each_event_and_names_the_model(timeline: Timeline, tmp_path: Path) -> None:
    write(tmp_path / "a.html", [replace(timeline, threshold=0.1, model="d3d/<baseline>", window=0.64)])
    page = (tmp_path / "a.html").read_text("utf-8")
    assert sorted(map(float, re.findall(r'<rect [^>]*height="(.*?)"', page))) == [0.2, 0.8, 0.8, 0.8]
    assert all(text in page for text in ("<td>0.20</td>", "d3d/&lt;baseline&gt;", "0.64 s"))


@pytest.mark.parametrize("is_installed", [False, True])
def test_captions_use_a_font_with_their_characters_or_get_a_warning(is_installed, monkeypatch, caplog) -> None:
    # The default font lacks these letters, but the STIX font that comes with Matplotlib has them.
    names = ("\N{MATHEMATICAL FRAKTUR CAPITAL A}", "\N{MATHEMATICAL FRAKTUR CAPITAL B}")
    monkeypatch.setattr(captions, "_system_fonts", lambda: [font_manager.findfont("STIXGeneral")] * is_installed)
    captions._find_font.cache_clear()
    captions.caption_font.cache_clear()

    captions.warn_of_unreadable(["rest", *names])
    assert len(caplog.records) == (not is_installed) and "rest" not in caplog.text
