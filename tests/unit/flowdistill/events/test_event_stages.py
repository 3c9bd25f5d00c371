"""Check how the features of recordings are extracted, and how the results of an event model are presented."""

import re
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import psutil
import pytest
import torch
from small_fit import square_frames, write_video
from synthetic_features import motion_spec

from flowdistill.encoders.rows import BLOCK_ROWS, RowWriter
from flowdistill.encoders.store import FeatureStore
from flowdistill.events.config import WindowOptions
from flowdistill.events.embed import WindowEmbedder
from flowdistill.events.evaluation import EventEvaluation
from flowdistill.fitting.features import extract
from flowdistill.fitting.features.extract import extract_features, missing_batches
from flowdistill.fitting.report import (
    evaluations,
    next_commands,
    sentences,
    summary,
    table,
)
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.utils.errors import UserError

RESULTS = EventEvaluation(
    metric="f1_50",
    models={"timeline": {"f1_50": 0.75, "interval": [0.6, 0.9], "false_alarms_per_hour": 2.5}},
    final="timeline",
    num_evaluated=4,
    num_folds=3,
)


def test_an_undecodable_recording_is_left_out(tmp_path):
    videos = [write_video(tmp_path / "good.mp4", square_frames("fall", 0)), tmp_path / "bad.mp4"]
    videos[1].write_text("bad")
    spec = motion_spec(tmp_path, videos, WindowOptions(window=1.0))
    store = FeatureStore(spec.model_copy(update={"rejected": extract_features(spec, 1, WindowEmbedder)}))

    assert (store.ids, list(store.rejected), store.num_rows("good")) == (["good"], ["bad"], 3)
    assert store.timing("good")[:3] == pytest.approx((15, 0, 0.8), abs=0.01)
    assert np.isfinite(store.features(next(iter(store.specs)), ["good"])).all()


@pytest.fixture
def progress_bars(monkeypatch):
    """Collect the progress bars of the feature extraction."""
    bars = []

    def progress(*arguments):
        bars.append(Progress(*arguments))
        return bars[-1]

    monkeypatch.setattr(extract, "Progress", progress)
    return bars


def broken_recordings(folder, *durations):
    """Describe recordings that are rejected immediately, which is enough to see how the work is divided."""
    videos = [folder / f"{seconds}.mp4" for seconds in durations]
    for video in videos:
        video.write_text(video.name)
    spec = motion_spec(folder, videos, WindowOptions(window=2.0), max_failed_fraction=1)
    footage = {id: one.model_copy(update={"seconds": float(id)}) for id, one in spec.footage.items()}
    return spec.model_copy(update={"footage": footage})


def test_the_longest_recording_comes_first_and_the_progress_counts_seconds(tmp_path, progress_bars):
    spec = broken_recordings(tmp_path, 7, 30, 12)
    with patch.object(WindowEmbedder, "embed", autospec=True, side_effect=WindowEmbedder.embed) as embed:
        extract_features(spec, 1, WindowEmbedder)
    assert [call.args[1][0].footage.seconds for call in embed.call_args_list] == [30, 12, 7]
    [bar] = progress_bars
    assert (bar.count, bar.total) == (49, 49)


@pytest.mark.parametrize(
    ("cores", "seconds", "gigabytes", "expected"), [(3, 600, 64, 3), (9, 600, 64, 5), (9, 30, 64, 2), (9, 600, 4.5, 4)]
)
def test_workers_are_limited_by_cores_videos_work_and_memory(
    cores, seconds, gigabytes, expected, tmp_path, monkeypatch
):
    pools = []

    def reject_all(function, batches, num_workers, on_wait):
        pools.append(num_workers)
        return ((batch, {batch[0].footage.key: "broken"}) for batch in batches)

    memory = psutil.virtual_memory()._replace(available=int(gigabytes * 2**30))
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    monkeypatch.setattr(extract, "choose_device", lambda _: torch.device("cpu"))
    monkeypatch.setattr(extract, "map_unordered", reject_all)
    assert len(extract_features(broken_recordings(tmp_path, *range(seconds, seconds + 5)), cores, WindowEmbedder)) == 5
    assert pools == [expected]


def test_an_encoder_that_changes_during_a_fit_is_refused(tmp_path):
    spec = broken_recordings(tmp_path, 7)
    spec.encoders["motion"] = spec.encoders["motion"].model_copy(update={"code": "earlier"})
    with pytest.raises(UserError, match="`motion`"):
        extract_features(spec, 1, WindowEmbedder)


def test_stored_windows_count_as_done_but_are_deleted_if_their_recording_changes(tmp_path, progress_bars):
    spec = broken_recordings(tmp_path, 3600)
    [[request]] = missing_batches(spec)
    writer = RowWriter(spec.layout.video_features(request.key))
    for _ in range(BLOCK_ROWS + 1):
        writer.append({"motion.plain": np.zeros(2)})

    # The changed file stops the extraction before it adds a window.
    (tmp_path / "3600.mp4").write_text("changed")
    with pytest.raises(UserError, match=r"3600\.mp4 changed"):
        extract_features(spec, 1, WindowEmbedder)
    assert progress_bars[0].count == 0.5 * BLOCK_ROWS
    assert RowWriter(spec.layout.video_features(request.key)).num_rows == 0


@pytest.mark.parametrize("weight", [0.0, 1.0])
def test_the_summary_suggests_dropping_a_backbone_with_zero_weight(weight):
    text = sentences(replace(RESULTS, weights={"motion": 1.0, "appearance": weight}))["final"]
    assert ("--backbone none" in text) == (weight == 0)


def test_rates_are_not_shown_as_percentages():
    _, (row,) = table(RESULTS)
    assert re.findall(r"[\d.]+", " ".join(row)) == ["75.0", "60.0", "90.0", "2.5"]


def test_the_summary_mentions_a_split_by_time_and_missing_time():
    results = replace(RESULTS, is_split_by_time=True, missing={"b.mp4": [(3, 7)]})
    assert re.search(r"by time.*b\.mp4.*3\.0.*7\.0", sentences(results)["evaluation"])
    assert "by time" in next(iter(evaluations(results)))
    assert "--timeline" in next_commands(results, "run")[0]


def test_the_summary_names_only_the_classes_that_use_a_threshold():
    results = replace(RESULTS, threshold_weights={"freeze": 0.5, "groom": 0})
    assert [name in " ".join(summary(results)) for name in ("freeze", "groom")] == [True, False]
