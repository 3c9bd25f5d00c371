"""Test which data an event model is trained and evaluated on."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from synthetic_recordings import FEATURE, events, fit, labels_of, write_run

from flowdistill.encoders import base
from flowdistill.encoders.store import FeatureStore
from flowdistill.events import hmm
from flowdistill.events.model import EventModel
from flowdistill.events.sampling import sample_steps
from flowdistill.events.train import FittedEvents, fit_timelines
from pipeline_lib.artifacts import fingerprint


@pytest.fixture
def no_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the report, because plotting dominates the run time of such a small fit."""
    monkeypatch.setattr("flowdistill.events.train.render_timelines", lambda *_, **__: "")


@pytest.mark.slow
@pytest.mark.parametrize("subset", ["test", "validation"])
def test_a_held_out_set_is_scored_by_a_model_that_never_saw_its_labels(subset: str, tmp_path: Path) -> None:
    held_out = events("held.mp4", subset)
    held_out["label"] = ["b", "a"] * 3
    fitted = fit(tmp_path, pd.concat([events("one.mp4"), events("two.mp4"), held_out]))
    assert fitted.results.held_out == subset
    assert fitted.results.num_train == (2 if subset == "test" else 3)
    assert fitted.results.num_evaluated == 1
    # Every event is found with its true class, which these labels contradict.
    alarms = fitted.results.thresholds["0.5"]
    assert (alarms["recall"], alarms["false_alarms_per_hour"]) == (0, pytest.approx(6 * 60))


@pytest.mark.slow
def test_only_annotated_time_is_scored_but_all_time_is_predicted(tmp_path: Path) -> None:
    span = pd.DataFrame([{"path": "one.mp4", "label": "annotated", "start": 0, "end": 20}])
    others = pd.DataFrame({"path": ["same.mp4", "other.mp4"], "subset": "unlabeled"})
    labels = pd.concat([events("one.mp4")[:2], span, events("two.mp4"), events("bad.mp4"), others])
    fitted = fit(tmp_path, labels, unrelated="other", undecodable="bad")
    assert fitted.results.rejected == {"bad": "broken"}
    alarms = fitted.results.thresholds["0.5"]
    assert (alarms["events"], alarms["recall"], alarms["false_alarms_per_hour"]) == (8, 1, 0)

    timelines = {Path(timeline.video).stem: timeline for timeline in fitted.predictions}
    for id in ("one", "same"):
        middles = 2 * events(id)["start"] + 3
        assert list(timelines[id].probabilities.argmax(axis=1)[4 * middles]) == [1, 2] * 3
    unfamiliar = {id: np.mean(timeline.unfamiliar) for id, timeline in timelines.items()}
    assert unfamiliar == {"one": 0, "two": 0, "same": 0, "other": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("first_start", "state"), [(4, 0), (0, 1)])
def test_the_initial_distribution_follows_how_recordings_start(first_start: int, state: int, tmp_path: Path) -> None:
    labels = pd.concat([events("one.mp4"), events("two.mp4")]).replace({"start": {4: first_start}})
    (initial,) = fit(tmp_path, labels).tensors["hmm.initial"]
    assert initial[state] > 2 / 3 and initial.min() > 0


def fit_with_test_set(folder: Path, held_out: pd.DataFrame) -> FittedEvents:
    """Fit on one labeled recording, in a folder that also has an unrelated and an undecodable recording."""
    others = pd.DataFrame({"path": ["other.mp4", "bad.mp4"], "subset": "unlabeled"})
    labels = pd.concat([events("one.mp4"), held_out, others])
    return fit(folder, labels, unrelated="other", undecodable="bad", missing=[(59, 60)])


@pytest.fixture(scope="module")
def fitted(tmp_path_factory: pytest.TempPathFactory) -> FittedEvents:
    return fit_with_test_set(tmp_path_factory.mktemp("fitted"), events("held.mp4", "test"))


def test_every_decodable_recording_is_predicted_and_an_unrelated_one_is_flagged(fitted: FittedEvents) -> None:
    unfamiliar = {Path(timeline.video).stem: np.mean(timeline.unfamiliar) for timeline in fitted.predictions}
    assert unfamiliar == pytest.approx({"one": 0, "held": 0, "other": 1}, abs=0.05)
    assert (list(fitted.results.rejected), fitted.results.missing.keys()) == (["bad"], unfamiliar.keys())


def test_the_model_stores_only_the_features_that_it_uses(fitted: FittedEvents) -> None:
    assert (fitted.results.score, fitted.results.threshold_weights) == (1, {"a": 0, "b": 0})
    assert (fitted.config.features, fitted.config.thresholds) == ((FEATURE,), None)


@pytest.mark.usefixtures("no_report")
def test_test_labels_do_not_affect_the_weights(fitted: FittedEvents, tmp_path: Path) -> None:
    held_out = events("held.mp4", "test")
    relabeled = pd.concat([held_out.assign(label="a"), held_out.assign(label="b", end=held_out["end"] + 4)])
    second = fit_with_test_set(tmp_path, relabeled)
    assert (fitted.results.num_train, fitted.results.num_evaluated) == (1, 1)
    assert fitted.config == second.config
    for name, tensor in fitted.tensors.items():
        assert tensor.equal(second.tensors[name]), name


@pytest.mark.slow
def test_held_out_probabilities_are_those_of_the_saved_model_without_the_missing_windows(tmp_path: Path) -> None:
    spec = write_run(tmp_path, pd.concat([events("one.mp4"), events("held.mp4", "test")]), missing=[(23, 28)])
    fitted = fit_timelines(spec, labels_of(spec))
    model = EventModel(fitted.config, fitted.tensors, torch.device("cpu"))
    features = FeatureStore(spec).features(FEATURE.name, ["held"])
    scores = np.stack([model.heads.classify({FEATURE.name: row})["scores"] for row in features])
    # More than a quarter of the windows around 22.75 to 28.25 s is missing.
    scores[45:57] = 0
    expected = hmm.refine(hmm.decode(scores, **model.hmm), np.zeros((120, 4, 2)), model.threshold_weights, False)

    (timeline,) = [timeline for timeline in fitted.predictions if timeline.video.endswith("held.mp4")]
    np.testing.assert_allclose(timeline.probabilities, expected.reshape(timeline.probabilities.shape), atol=1e-3)


def test_a_model_warns_once_the_code_of_its_features_has_changed(
    fitted: FittedEvents, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    EventModel(fitted.config, fitted.tensors, torch.device("cpu"))
    assert not caplog.records

    lock = fingerprint.read_lock()
    lock["versions"]["embed"] += 1
    monkeypatch.setattr(fingerprint, "read_lock", lambda: lock)
    # A new process would not have cached the digest.
    monkeypatch.setattr(base, "_code_digest", base._code_digest.__wrapped__)
    EventModel(fitted.config, fitted.tensors, torch.device("cpu"))
    assert FEATURE.encoder in caplog.text


@pytest.mark.parametrize(
    ("sizes", "kept", "totals"),
    [
        ([400, 100], [400, 100], [400, 100]),
        ([3000, 800, 60], [750, 400, 60], [3000, 800, 60]),
        ([43_000, 90], [3910, 90], [3910, 90]),
        ([20_000, 9000, 90], [2606, 1303, 90], [2606, 1303, 90]),
        ([1600, 200], [800, 200], [1600, 200]),
    ],
    ids=["small", "thinned", "capped", "both_capped", "partly_thinned"],
)
def test_frequent_labels_are_subsampled_and_keep_their_total_weight(sizes: list, kept: list, totals: list) -> None:
    labels = np.repeat(np.arange(len(sizes)), sizes)
    weights = sample_steps(labels, labels - 1, class_weights=False)
    assert list(np.bincount(labels, weights > 0)) == kept
    assert np.bincount(labels, weights) == pytest.approx(totals)
    assert np.diff(np.flatnonzero(weights)).max() <= 1.5 * np.ceil(sizes[0] / kept[0]) + 1


@pytest.mark.usefixtures("no_report")
def test_overlapping_events_are_all_scored(tmp_path: Path) -> None:
    labels = pd.concat([events("one.mp4"), events("held.mp4", "test")])
    fitted = fit(tmp_path, pd.concat([labels, labels.assign(label="any")]))
    alarms = fitted.results.thresholds["0.5"]
    assert (alarms["events"], alarms["recall"]) == (12, 1)
    assert fitted.config.thresholds == (0.5,) * 4
    assert (fitted.results.held_out, fitted.results.is_split_by_time) == ("test", False)
