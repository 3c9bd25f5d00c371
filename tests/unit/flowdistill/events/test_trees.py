"""Test the boosted trees: their tensors against LightGBM, and models that have to know where a subject is."""

import re
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from arena import wander
from small_fit import write_video

import flowdistill
from flowdistill.encoders.fitted_model import _TreeHead
from flowdistill.events.metrics import segmental_f1
from flowdistill.fitting.classifiers.targets import UNKNOWN
from flowdistill.fitting.classifiers.trees import fit_trees
from flowdistill.inference.timeline import segments

FPS = 15


@pytest.mark.parametrize("num_samples", [5, 40, 400])
def test_the_saved_trees_give_the_scores_of_lightgbm(num_samples):
    rng = np.random.default_rng(num_samples)
    # Coarse values often equal the threshold of a split.
    features = (rng.integers(-4, 5, (num_samples, 6)) / 2).astype(np.float32)
    labels = np.column_stack([features[:, 0] * features[:, 1] > 0, np.zeros(num_samples), features[:, 2] > 0])
    weight = rng.normal(size=(3, 5)).astype(np.float32)
    trees = fit_trees(features, labels.astype(int), rng.uniform(1, 2, num_samples), weight)

    queries = (rng.integers(-9, 10, (50, 6)) / 4).astype(np.float32)
    head = _TreeHead(*map(torch.from_numpy, trees.arrays()))
    np.testing.assert_allclose([head(row) for row in torch.from_numpy(queries)], trees.scores(queries), atol=1e-4)


def test_unknown_labels_are_not_negative_examples():
    features = np.random.default_rng(0).normal(size=(600, 1)).astype(np.float32)
    labels = (features > 0).astype(int)
    labels[100:] = UNKNOWN
    weight = np.ones((1, 1), np.float32)
    expected = fit_trees(features[:100], labels[:100], np.ones(100), weight).scores(features)
    np.testing.assert_array_equal(fit_trees(features, labels, np.ones(600), weight).scores(features), expected)
    assert np.mean((expected > 0) == (features > 0)) > 0.95


@pytest.fixture(scope="module")
def exploration(tmp_path_factory):
    """Fit a model of short events that only the place of the subject defines. The camera shifts between trials."""
    folder = tmp_path_factory.mktemp("exploration")
    rows = []
    for seed in range(4):
        frames, is_exploring = wander(seed, 30 * FPS)
        path = write_video(folder / f"{'abcd'[seed]}.mp4", frames)
        for start, end, _ in segments(is_exploring[:, None]):
            rows.append({"path": str(path), "label": "explore", "start": start / FPS, "end": end / FPS})
    return flowdistill.fit(pd.DataFrame(rows), folder / "run", folds=2, cores=1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")
def test_a_behavior_that_is_defined_by_a_place_is_found_in_files_streams_and_exports(exploration, tmp_path):
    model = exploration.model
    assert model.config.window == 0.5
    frames, is_exploring = wander(9, 20 * FPS)
    timeline = model.timeline(write_video(tmp_path / "video.mp4", frames))
    assert segmental_f1([timeline.active], [is_exploring[:, None]], 0.5) > 0.8

    streamed = list(model.stream(frames, fps=FPS, every=0.125))
    expected = np.interp([prediction.second for prediction in streamed], timeline.times, timeline.probabilities[:, 1])
    assert np.mean(np.abs([prediction.probabilities[1] for prediction in streamed] - expected)) < 0.1

    model.export(tmp_path)
    script = re.findall(r"```python\n(.*?)```", (tmp_path / "README.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("print(timeline(", 'numpy.savez("out.npz", *timeline(')
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True)
    probabilities, _ = np.load(tmp_path / "out.npz").values()
    exported = np.interp(timeline.times, (np.arange(len(probabilities)) + 0.5) / 32, probabilities[:, 1])
    np.testing.assert_allclose(exported, timeline.probabilities[:, 1], atol=0.02)
