"""Test the conversion of events to states, splits and transitions, on examples that can be checked by hand."""

import copy
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy.ndimage import distance_transform_edt
from synthetic_recordings import APPEARANCE, AUXILIARY, FEATURE, events, fit, labels_of, write_run
from tiny_backbones import tiny_backbone

from flowdistill import RunFeatures, UserError
from flowdistill.encoders.store import FeatureStore
from flowdistill.events import hmm, postprocessing
from flowdistill.events.config import WindowOptions
from flowdistill.events.encoders.appearance import WindowAppearanceEncoder
from flowdistill.events.postprocessing import choose_decoder
from flowdistill.events.steps import GAP_STEPS, Steps, split_steps
from flowdistill.events.thresholds import Thresholds
from flowdistill.events.train import fit_timelines
from flowdistill.events.votes import StepModel, StepTargets
from flowdistill.fitting.classifiers.calibration import FusionWeights
from flowdistill.fitting.classifiers.cross_validation import cross_validate
from flowdistill.fitting.classifiers.heads import Linear
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN
from flowdistill.fitting.run_folder import save_inputs, save_model, unused_files
from flowdistill.runs.options import FitOptions
from pipeline_lib.utils.errors import TooFewLabels


@pytest.fixture(scope="module")
def spec(tmp_path_factory):
    """Write two training recordings, the first annotated only up to 30 s, and one for validation. Steps last 0.5 s."""
    extra = pd.DataFrame({"path": "a.mp4", "label": ["annotated", "b"], "start": [0, 1.05], "end": [30, 1.2]})
    labels = pd.concat([events("a.mp4")[:3], extra, events("b.mp4"), events("c.mp4", "validation")])
    return write_run(tmp_path_factory.mktemp("steps"), labels, missing=[(50, 52)])


@pytest.fixture(scope="module")
def steps(spec) -> Steps:
    return Steps(spec, labels_of(spec), FeatureStore(spec))


def with_states(steps: Steps, *recordings: str) -> Steps:
    """Replace the recordings with new ones, given as one digit per step. ``?`` marks an unknown step."""
    states = np.array([["0123456".find(state)] for state in "".join(recordings)])
    videos = np.repeat(np.arange(len(recordings)), list(map(len, recordings)))
    other = copy.copy(steps)
    other.rows = {str(video): slice(*np.searchsorted(videos, [video, video + 1])) for video in range(len(recordings))}
    other.targets = StepTargets(list(other.rows), videos, videos, states, 7)
    return other


def test_events_have_three_phases_and_unannotated_or_missing_time_is_unknown(steps):
    whole = np.zeros(120, int)
    for number, first in enumerate(range(8, 120, 20)):
        whole[first : first + 6] = np.repeat([1, 2, 3], 2) + 3 * (number % 2)
    whole[99:105] = UNKNOWN
    partial = np.where(np.arange(120) < 60, whole, UNKNOWN)
    # An event between two steps is assigned to the nearest one.
    partial[2] = 6

    expected = np.concatenate([partial, whole, whole])
    np.testing.assert_array_equal(steps.targets.states, expected[:, None])
    np.testing.assert_array_equal(steps.has_event, expected > 0)
    assert steps.targets.shape == (len(hmm.OFFSETS), 1, 7)


def test_overlapping_classes_get_a_chain_each_and_one_recording_is_split_by_time(tmp_path):
    labels = pd.concat([events("a.mp4").assign(label="a"), events("a.mp4")[:5].assign(label="b")])
    spec = write_run(tmp_path, labels)
    steps = Steps(spec, labels_of(spec), FeatureStore(spec))
    assert steps.targets.shape[1:] == (2, 4)
    assert steps.targets.states[[7, 8, 10, 13, 14, 108]].T.tolist() == [[0, 1, 2, 3, 0, 1], [0, 1, 2, 3, 0, 0]]
    for probabilities in (steps.initial(steps.targets.is_labeled), steps.transitions(steps.targets.is_labeled, False)):
        np.testing.assert_allclose(probabilities.sum(axis=-1), 1)

    splits, is_split_by_time = split_steps(spec, steps)
    assert is_split_by_time
    assert [fold.held_out.sum() for fold in splits.folds] == [40, 40, 40]
    # The windows that vote on a training step do not overlap those that vote on a held-out step.
    assert GAP_STEPS == 16
    assert list(np.flatnonzero(splits.folds[1].train)) == [*range(40 - GAP_STEPS), *range(80 + GAP_STEPS, 120)]


def test_each_step_is_held_out_once_and_only_known_ones_have_weight(steps, spec):
    splits, is_split_by_time = split_steps(spec, steps)
    assert (is_split_by_time, splits.held_out, len(splits.folds)) == (False, "validation", 2)
    assert (sum(split.held_out.astype(int) for split in splits.all) == 1).all()

    is_known = steps.targets.states[:, 0] != UNKNOWN
    for split in splits.all:
        expected = is_known & ~split.held_out & ((steps.targets.videos < 2) | (split is splits.final))
        np.testing.assert_array_equal(split.head_weights > 0, expected)
        np.testing.assert_array_equal(split.fusion_weights, expected / 4)


def test_the_decoder_recovers_the_held_out_labels_without_depending_on_them(steps, spec):
    store = FeatureStore(spec)
    held_out = steps.targets.videos == 2

    def predict(steps: Steps) -> np.ndarray:
        split = steps.split(~held_out, held_out, class_weights=True)
        model = cross_validate(steps.targets, [split], store, StepModel)[split]
        decoder = choose_decoder(steps, model, store.specs.values())
        [(_, probabilities)] = decoder.decode(steps, model, [np.flatnonzero(held_out)], store)
        return probabilities[1::4]

    probabilities = predict(steps)
    states = steps.targets.states
    assert np.mean(probabilities.argmax(axis=1) == np.ceil(states[held_out, 0] / 3)) > 0.97

    shifted = copy.copy(steps)
    shifted.targets = replace(steps.targets, states=np.where(held_out[:, None], np.roll(states, 4), states))
    np.testing.assert_array_equal(predict(shifted), probabilities)


@pytest.mark.parametrize(("class_weights", "ratio"), [(True, 2), (False, 1)])
def test_a_class_four_times_as_rare_weighs_twice_as_much(steps, class_weights, ratio):
    train = np.ones(15, bool)
    weights = with_states(steps, "123" + "0" * 12).split(train, ~train, class_weights).head_weights
    assert (*weights[:3] / weights[-1], weights.mean()) == pytest.approx((ratio, ratio, ratio, 1))


@pytest.mark.parametrize(
    ("recordings", "expected"),
    [(("010", "010"), [1, 1, 1, 0, 0, 0]), (("110", "044"), [0, 1, 2, 0, 1, 2]), (("100", "004"), [NO_FOLD] * 6)],
    ids=["by_source", "by_time", "none"],
)
def test_inner_folds_must_share_classes(steps, recordings, expected):
    train = np.ones(6, bool)
    folds = with_states(steps, *recordings).split(train, ~train, True).inner_folds
    assert list(folds) in (expected, expected[::-1])
    with pytest.raises(TooFewLabels):
        with_states(steps, "01????").split(train, ~train, True)


def test_transitions_are_counted_within_recordings_between_known_training_steps(steps):
    small = with_states(steps, "0001230?1", "456120066")
    train = np.arange(18) < 16
    counts = np.full((7, 7), 0.05 / 9)
    for before, after in ("00", "00", "01", "12", "23", "30", "45", "56", "61", "12", "20", "00"):
        counts[int(before), int(after)] += 1
    (ordered,) = small.transitions(train, learns_order=True)
    np.testing.assert_allclose(ordered, counts / counts.sum(axis=1, keepdims=True))

    # Without class order, durations are unchanged, and transitions follow the entry counts (two each for 0 and 1).
    (unordered,) = small.transitions(train, learns_order=False)
    for states in (slice(0, 1), slice(1, 4), slice(4, 7)):
        np.testing.assert_allclose(unordered[states, states], ordered[states, states])
    assert unordered[6, :2] == pytest.approx([0.49, 0.49], abs=0.01)


def test_the_initial_distribution_counts_first_steps_and_one_random_start(steps):
    (initial,) = with_states(steps, "001", "100", "440").initial(np.arange(9) < 6)
    assert initial == pytest.approx(([1, 1, 0, 0, 0, 0, 0] + np.array([5, 3, 1, 1, 1, 1, 1]) / 13) / 3)


def test_a_vote_reaches_the_step_at_its_offset_and_the_ends_are_repeated():
    scores = np.zeros((20, len(hmm.OFFSETS), 2, 4))
    scores[:, hmm.OFFSETS.index(0), :, 0] = 20
    scores[[0, 10], hmm.OFFSETS.index(2), 0, 1] = 50
    scores[19, hmm.OFFSETS.index(-2), 1, 3] = 50
    background, first, second = hmm.decode(scores, np.full((2, 4, 4), 0.25), np.full((2, 4), 0.25)).T.round()
    assert (list(np.flatnonzero(first)), list(np.flatnonzero(second))) == ([0, 1, 2, 12], [17, 18, 19])
    np.testing.assert_array_equal(background, 1 - first - second)


@pytest.mark.parametrize(
    ("motion", "activity", "appearance", "used"),
    [(2, 4, 4, "motion"), (0, 4, 0.5, "activity"), (0, 0.5, 4, "appearance")],
)
def test_each_auxiliary_encoder_is_kept_only_if_it_finds_more_events(motion, activity, appearance, used, tmp_path):
    labels = pd.concat([events("a.mp4"), events("b.mp4")])
    spec = write_run(tmp_path, labels, signals={FEATURE: motion, AUXILIARY: activity, APPEARANCE: appearance})
    store = FeatureStore(spec)
    steps = Steps(spec, labels_of(spec), store)
    split = split_steps(spec, steps)[0].final
    model = cross_validate(steps.targets, [split], store, StepModel)[split]
    assert {AUXILIARY, APPEARANCE} <= {key.feature for key in model.fusion().weights}

    decoder = choose_decoder(steps, model, store.specs.values())
    assert [key.feature.encoder for key in decoder.fusion.weights] == [used]


@pytest.mark.slow
def test_a_backbone_that_adds_nothing_is_left_out_of_the_model(tmp_path):
    encoder = WindowAppearanceEncoder(WindowOptions(backbone=str(tiny_backbone("vit", tmp_path / "vit")), window=2))
    feature = APPEARANCE.model_copy(update={"head": encoder.outputs["global"]})
    fitted = fit(tmp_path, pd.concat([events("a.mp4"), events("b.mp4")]), signals={FEATURE: 2, feature: 4})

    assert list(fitted.config.encoders) == ["motion"]


def test_steps_and_stored_windows_count_from_the_first_frame(tmp_path):
    rows = [("a", 4, 7), ("b", 10.3, 10.3), ("unscored:b", 12, 13)]
    labels = pd.DataFrame(rows, columns=["label", "start", "end"]).assign(path="a.mp4")
    spec = write_run(tmp_path, labels, start=3, missing=[(14.4, 15.3)])

    steps = Steps(spec, labels_of(spec), FeatureStore(spec))
    expected = with_states(steps, "001122330000045600??00????").targets.states
    np.testing.assert_array_equal(steps.targets.states[:26], expected)
    assert list(np.flatnonzero(steps.pair_labels[..., 0])) == list(range(8, 32))
    assert list(np.flatnonzero(steps.pair_labels[..., 1])) == list(range(52, 64))
    assert steps.known_pairs(np.array([17, 18])).tolist() == [[True, True]] * 4 + [[False, False]] * 4

    options = FitOptions(labels=str(tmp_path / "events.csv"))
    save_inputs(spec, options)
    with pytest.raises(UserError, match="not finished"):
        RunFeatures(spec.run)
    save_model(spec, options, fit_timelines(spec, labels_of(spec)))
    features = RunFeatures(spec.run)
    assert list(features.samples["second"][:2]) == [3.25, 3.75]
    assert (
        "".join(features.samples["label"][:26].fillna("?").replace("background", ".")) == "..aaaaaa......b...??...??."
    )
    with pytest.raises(UserError, match=FEATURE.name):
        features["motion.plane"]


def test_only_the_features_of_removed_videos_are_unused(spec):
    assert unused_files(spec) == []
    everything = unused_files(spec.model_copy(update={"footage": {}}))
    assert (
        len(everything)
        == 3 * len(unused_files(spec.model_copy(update={"footage": {id: spec.footage[id] for id in "ab"}})))
        > 0
    )
    with pytest.raises(UserError):
        unused_files(spec.model_copy(update={"encoders": {}}))


def test_training_needs_a_decodable_recording_and_events_outside_the_validation_set(steps, spec):
    broken = spec.model_copy(update={"rejected": dict.fromkeys("abc", "truncated")})
    with pytest.raises(UserError, match="truncated"):
        Steps(broken, labels_of(broken), FeatureStore(broken))

    few = copy.copy(steps)
    few.has_event = steps.has_event & (steps.targets.videos > 0)
    splits, is_split_by_time = split_steps(spec, few)
    assert is_split_by_time
    assert (sum(split.held_out.astype(int) for split in splits.all) == 1).all()
    few.has_event &= steps.targets.videos == 2
    with pytest.raises(TooFewLabels):
        split_steps(spec, few)


def test_runs_and_folds_by_time_follow_the_known_steps_of_each_recording(steps):
    small = with_states(steps, "?00??0000", "000", "??")
    is_known = small.targets.is_labeled
    assert list(map(list, small.runs(is_known))) == [[1, 2], [5, 6, 7, 8], [9, 10, 11]]
    assert "".join(map(str, small.folds_by_time(is_known, 3))) == "00000112201200"


@pytest.fixture(scope="module")
def model(steps, spec):
    """Return the heads that were trained without the validation recording."""
    split = split_steps(spec, steps)[0].validation
    return cross_validate(steps.targets, [split], FeatureStore(spec), StepModel)[split]


@pytest.fixture
def small_grid(monkeypatch):
    monkeypatch.setattr(postprocessing, "EVIDENCE_SCALES", (0.3,))
    monkeypatch.setattr(postprocessing, "BACKGROUND_BIASES", (1.5,))
    monkeypatch.setattr(postprocessing, "CLASS_BIASES", (0.0,))


def test_the_decoder_has_the_best_scale_and_counts_the_prior_once(steps, model, small_grid, monkeypatch):
    monkeypatch.setattr(postprocessing, "EVIDENCE_SCALES", (0.001, 0.3, 0.002))
    decoder = choose_decoder(steps, model, [FEATURE])

    rows = model.scored_rows
    likelihoods = model.logits(rows, model.fusion()) - model.log_prior
    np.testing.assert_allclose(model.logits(rows, decoder.fusion), 0.3 * (likelihoods + 1.5 * np.eye(7)[0]), atol=1e-5)
    assert (decoder.learns_order, decoder.parameters["substates"].max()) == (False, 1)
    assert not any(name.startswith("thresholds") for name in decoder.tensors())


def test_the_saved_tensors_decode_like_the_decoder_and_missing_windows_do_not_vote(steps, model, spec, small_grid):
    decoder = choose_decoder(steps, model, [FEATURE])
    tensors = {name: tensor.numpy() for name, tensor in model.tensors(decoder.fusion).items()}
    scores = FeatureStore(spec).features(FEATURE.name, ["c"]) @ tensors[f"{FEATURE.name}.weight"].T
    scores = scores.reshape(120, *steps.targets.shape) + tensors["bias"]
    scores[99:105] = 0

    expected = hmm.refine(hmm.decode(scores, **decoder.parameters), np.zeros((120, 4, 2)), np.zeros(2), False)
    [(_, probabilities)] = decoder.decode(steps, model, [np.arange(240, 360)], FeatureStore(spec))
    np.testing.assert_allclose(probabilities, expected, atol=1e-4)

    # Batching a run with a longer one does not change its result.
    short = np.arange(250, 300)
    [(_, alone)] = decoder.decode(steps, model, [short], FeatureStore(spec))
    _, (rows, batched) = decoder.decode(steps, model, [short, np.arange(300, 360)], FeatureStore(spec))
    assert rows is short
    np.testing.assert_allclose(batched, alone, atol=1e-6)


def test_the_batched_search_equals_decoding_each_run_with_the_labels_of_the_other_folds(steps, model):
    settings = [postprocessing._Setting(1.5, True, 0.03), postprocessing._Setting(0.5, False, 0.08)]
    runs = list(postprocessing._decode_inner_folds(steps, model, model.fusion(), settings))
    assert sorted(np.concatenate([rows for rows, _ in runs])) == list(np.flatnonzero(model.split.train))

    for rows, probabilities in runs:
        others = model.split.train & (steps.targets.videos != steps.targets.videos[rows[0]])
        for index, (bias, learns_order, scale, _) in enumerate(settings):
            logits = scale * (model.logits(rows, model.fusion()) + bias * np.eye(7)[0])
            states = hmm.posterior(logits, steps.transitions(others, learns_order), steps.initial(others))
            np.testing.assert_allclose(probabilities[:, index], hmm.class_probabilities(states), atol=1e-4)


@pytest.mark.parametrize("error", [-1, 1])
def test_each_class_gets_an_offset_that_corrects_its_total_duration(error, steps, model, monkeypatch):
    monkeypatch.setattr(postprocessing, "MIN_BIAS_EVENTS", 1)
    # The evidence for a class rises and falls gradually, and is biased for the first class only.
    distances = np.column_stack([_signed_distance(column) for column in steps.pair_labels[:, 1].T.astype(bool)])
    logits = np.column_stack([np.zeros(len(distances)), (distances + [1.2 * error, 0]).repeat(hmm.PHASES, axis=1)])
    biased = copy.copy(model)
    biased.logits = lambda rows, fusion: logits[rows, None] + fusion.bias

    setting = postprocessing._Setting(0.0, False, 20.0)
    fusion = postprocessing._match_durations(steps, biased, FusionWeights({}, np.zeros((1, 7))), setting)
    np.testing.assert_allclose(fusion.bias[0], [0, *[-error] * 3, 0, 0, 0], atol=0.01)


def _signed_distance(mask: np.ndarray) -> np.ndarray:
    return np.where(mask, distance_transform_edt(mask) - 0.5, 0.5 - distance_transform_edt(~mask))


def test_adjacent_events_of_one_class_are_told_apart_and_no_event_spans_two_recordings(steps):
    small = with_states(steps, "01231?23", "3345600")
    numbers = small._event_numbers(np.flatnonzero(small.targets.is_labeled))
    assert numbers.tolist() == [-1, 0, 0, 0, 1, 2, 2, 3, 3, 4, 4, 4, -1, -1]


def test_thousands_of_events_all_have_weight_and_are_tuned_on_one_inner_fold(steps):
    large = with_states(steps, *["0012300456" * 200] * 12)
    train = np.ones(24_000, bool)
    split = large.split(train, ~train, class_weights=True)

    assert (split.head_weights.reshape(-1, 5)[:, 2:] > 0).any(axis=1).all()
    assert set(split.inner_folds) == {NO_FOLD, 0}
    assert not set(large.targets.groups[split.inner_folds == 0]) & set(large.targets.groups[split.inner_folds != 0])


def test_only_long_phases_get_a_minimum_duration():
    mean_durations = np.array([50, 1.2, 2.5, 3, 3.8, 40])
    assert postprocessing._substates(np.diag(1 - 1 / mean_durations)[None], 3).tolist() == [[1, 1, 1, 2, 2, 3]]


@pytest.mark.parametrize(("heads", "threshold_weights"), [("good", [1, 0]), ("muted", [1, 1]), ("untested", [1, 0])])
def test_a_movement_threshold_must_beat_the_heads_but_a_stillness_threshold_need_not(
    heads, threshold_weights, steps, model, spec, small_grid, monkeypatch
):
    # Few pixels change during the first class, and many during the second.
    steps = copy.copy(steps)
    steps.changed_pixels = (4 + steps.pair_labels @ [[-3], [3]]).astype(np.float32)
    if heads == "muted":
        monkeypatch.setattr(postprocessing, "EVIDENCE_SCALES", (0.001,))
    if heads == "untested":
        split = replace(model.split, inner_folds=np.full(360, NO_FOLD))
        model = cross_validate(steps.targets, [split], FeatureStore(spec), StepModel)[split]

    decoder = choose_decoder(steps, model, [FEATURE])
    assert decoder.tensors()["thresholds.blend_weights"].tolist() == threshold_weights
    assert bool(decoder.fusion.weights) == (heads != "muted")
    rows = np.flatnonzero(model.split.held_out)
    [(_, probabilities)] = decoder.decode(steps, model, [rows], FeatureStore(spec))
    np.testing.assert_array_equal(probabilities[:, 1] > 0.5, steps.pair_labels[rows, :, 0].ravel())


@pytest.mark.parametrize("multi_label", [False, True])
def test_the_baseline_keeps_the_strongest_class_unless_classes_overlap(multi_label, steps):
    steps = copy.copy(steps)
    steps.multi_label = multi_label
    steps.changed_pixels = np.array([[[1.5, 1], [2.5, 1], [3, 4], [4, 3]]])
    above_two = Thresholds(Linear(np.eye(2), np.full(2, -2)), np.ones(2))
    decoder = postprocessing.Decoder(FusionWeights({}, np.zeros((1, 7))), {}, False, above_two, np.zeros(2))
    assert decoder.baseline(steps, np.arange(1)).tolist() == [
        [1, 0, 0],
        [0, 1, 0],
        [0, multi_label, 1],
        [0, 1, multi_label],
    ]


def test_a_long_recording_keeps_every_second_step_of_an_event_and_every_fourth_of_background(steps):
    long = with_states(steps, "000112233000" * 250)
    train = np.ones(3000, bool)
    is_kept = long.split(train, ~train, class_weights=False).head_weights > 0
    assert list(np.bincount(long.targets.states[is_kept, 0] > 0)) == [1500 / 4, 1500 / 2]


def test_a_mediocre_threshold_is_not_used_without_inner_folds(steps, model, spec, small_grid):
    is_still = steps.pair_labels[:, :, :1].astype(bool)
    is_still[::3] = False
    steps = copy.copy(steps)
    steps.changed_pixels = np.where(is_still, 1, 4).astype(np.float32)
    split = replace(model.split, inner_folds=np.full(360, NO_FOLD))
    model = cross_validate(steps.targets, [split], FeatureStore(spec), StepModel)[split]

    decoder = choose_decoder(steps, model, [FEATURE])
    assert 0.6 < decoder.thresholds.kappas[0] < 0.8
    assert not decoder.threshold_weights.any()
