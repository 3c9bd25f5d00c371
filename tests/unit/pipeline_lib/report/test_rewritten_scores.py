"""Test that a process which builds several reports notices a new evaluation."""

from pathlib import Path

import numpy as np

from pipeline_lib.report.tasks.classification import PRESENTATION
from pipeline_lib.tasks.classification.scores import ClipScores, LabeledVideo, write_scores


def test_mistakes_follow_a_rewritten_score_file(tmp_path: Path) -> None:
    path = tmp_path / "scores.h5"
    videos = [LabeledVideo("video", "validation", ("jump",))]
    for logits, num_mistakes in (([1.0, 0.0], 0), ([0.0, 1.0], 1)):
        clips = ClipScores(starts=np.zeros(1, int), crops=np.zeros(1, int), logits=np.array([logits]))
        write_scores(path, videos, ["jump", "run"], np.array([1]), [clips], {})
        assert len(PRESENTATION.mistakes(path)) == num_mistakes
