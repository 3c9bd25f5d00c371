"""Choose how the scores of a split's heads are decoded over time.

Every choice is made on the inner folds of the training data: the encoders to use, the settings of the hidden Markov
model, an offset for each class, and how much each class relies on a threshold on changed pixels.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from flowdistill.events import hmm
from flowdistill.events.metrics import segmental_f1
from flowdistill.events.steps import Steps
from flowdistill.events.thresholds import Thresholds, binary_kappa, fit_thresholds
from flowdistill.events.votes import StepModel
from flowdistill.events.windows import PAIRS_PER_STEP
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.calibration import FusionWeights
from flowdistill.fitting.classifiers.cross_validation import FeatureSource, HeadKey
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN, evenly_spaced, one_hot
from flowdistill.inference.timeline import segments
from flowdistill.runs.spec import FeatureSpec

EVIDENCE_SCALES = (0.5, 0.8, 0.3, 1.2, 0.15, 2.0, 4.0)
"""Candidate scales of the log-likelihoods, which compensate for correlated steps. Smaller scales smooth more."""
BACKGROUND_BIASES = (0.0, 1.0, 2.0, 3.0)
"""Candidate offsets for the log-likelihood of background, which is hard to model. Larger offsets give fewer events."""
CLASS_BIASES = (0.0, 0.25, -0.25, 0.5, -0.5, 1.0, -1.0, 1.5, -1.5, 2.0, -2.0)
"""Candidate offsets for the log-likelihood of a class, which make its predicted total duration match the labels."""
MIN_BIAS_EVENTS = 8
"""A class gets an offset only if the inner folds have this many of its events."""
MIN_BIAS_F1 = 0.5
"""A class that is found less reliably gets no offset, which would only make up for its misses with false alarms."""
MIN_AUXILIARY_GAIN = 0.02
"""Auxiliary encoders are added to the other encoders only if they raise ``_quality`` by this much."""
MIN_AUXILIARY_ONLY_GAIN = 0.1
"""Auxiliary encoders replace the other encoders only if they raise ``_quality`` by this much."""
DURATION_ERROR_WEIGHT = 0.5
"""The weight of the relative error of total durations in ``_quality``, in which each of two F1 scores has weight 1."""
MAX_SUBSTATES = 3
"""The maximum number of substates per phase. Substates enforce a minimum duration, which helps with regular events."""
THRESHOLD_WEIGHTS = (1.0, 0.5, 0.0)
"""Candidate weights of the changed-pixels threshold in the logit of a class. The simplest model wins a tie."""
MIN_THRESHOLD_KAPPA = 0.6
"""A threshold is a candidate only if its agreement with the labels is substantial (Landis and Koch 1977)."""
MIN_UNTESTED_KAPPA = 0.8
"""Without inner folds, a stillness threshold is used only if its training kappa reaches this value."""
MIN_MOVEMENT_GAIN = 0.2
"""A movement threshold also fires on unrelated movement, so it must improve F1@0.5 + kappa by this much."""
_NUM_FINALISTS = 6
_MAX_BATCH_VALUES = 4_000_000
"""The number of state probabilities that are decoded together. Each step of a batch costs one iteration in Python."""
_MAX_THRESHOLD_STEPS = 50_000


class Decoder(NamedTuple):
    """Turns the votes of a split's heads into class probabilities.

    Attributes:
        fusion: The weights that turn votes into log-likelihoods.
        parameters: The keyword arguments of ``hmm.posterior``.
        learns_order: Whether the transition matrix models the order of the classes, in addition to their durations.
        thresholds: The threshold on changed pixels for each event class.
        threshold_weights: The weight (C - 1,) of each class's threshold in ``hmm.refine``.
    """

    fusion: FusionWeights[HeadKey]
    parameters: dict[str, np.ndarray]
    learns_order: bool
    thresholds: Thresholds
    threshold_weights: np.ndarray

    def decode(
        self, steps: Steps, model: StepModel, runs: Sequence[np.ndarray], source: FeatureSource
    ) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Compute the class probabilities of the frame pairs of consecutive steps, as ``predict`` does.

        Args:
            steps: All steps.
            model: The heads of the split.
            runs: The held-out steps to decode. Each run holds consecutive rows, as int (T,).
            source: The features of the steps.

        Yields:
            Each run with its probabilities (4T, C), in order of decreasing length.
        """
        _, num_chains, num_states = steps.targets.shape
        for batch in _batches(runs, self.parameters["substates"]):
            padded = np.zeros((len(batch[0]), num_chains, len(batch), num_states))
            for index, rows in enumerate(batch):
                votes = model.predict_votes(rows, self.fusion, source)
                is_counted = hmm.align_votes(np.broadcast_to(steps.is_observed[rows, None], votes.shape[:2]))
                votes[~is_counted] = 0
                padded[: len(rows), :, index] = votes.sum(axis=1)
            posteriors = hmm.posterior(padded, **self.parameters)

            for index, rows in enumerate(batch):
                probabilities = hmm.class_probabilities(posteriors[: len(rows), :, index])
                threshold_logits = self.thresholds.linear.scores(steps.changed_pixels[rows])
                yield rows, hmm.refine(probabilities, threshold_logits, self.threshold_weights, steps.multi_label)

    def baseline(self, steps: Steps, rows: np.ndarray) -> np.ndarray:
        """Return the classes, bool (4T, C), that the thresholds alone predict for the frame pairs of ``rows``."""
        logits = _pairs(self.thresholds.linear.scores(steps.changed_pixels[rows]))
        is_present = logits > 0
        if not steps.multi_label:
            is_present &= logits.argmax(axis=1, keepdims=True) == np.arange(logits.shape[1])
        return np.column_stack([~is_present.any(axis=1), is_present])

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the hidden Markov model and the thresholds under the names that ``EventModel`` expects."""
        arrays = {f"hmm.{name}": values for name, values in self.parameters.items()}
        if self.threshold_weights.any():
            weight, bias = self.thresholds.linear
            arrays |= {
                "thresholds.weight": weight,
                "thresholds.bias": bias,
                "thresholds.blend_weights": self.threshold_weights,
            }
        return {name: torch.tensor(values, dtype=torch.float32) for name, values in arrays.items()}


class _Setting(NamedTuple):
    """One combination of hyperparameters in the grid search for the hidden Markov model."""

    background_bias: float
    learns_order: bool
    scale: float
    max_substates: int = 1


def _pairs(values: np.ndarray) -> np.ndarray:
    """Flatten an array (T, 4, K) to one row per frame pair."""
    return values.reshape(-1, values.shape[-1])


def _join(runs: Sequence[np.ndarray]) -> np.ndarray:
    """Concatenate boolean labels with a row of background between the runs, so that no two events merge."""
    return np.insert(np.concatenate(runs), np.cumsum(list(map(len, runs))), False, axis=0)


def _substates(transitions: np.ndarray, limit: int) -> np.ndarray:
    """Give each phase (G, S) up to ``limit`` substates, but no more than fit into 3/4 of its mean duration."""
    mean_durations = 1 / (1 - np.diagonal(transitions, axis1=1, axis2=2))
    substates = np.clip(0.75 * mean_durations, 1, limit).astype(int)
    substates[:, 0] = 1
    return np.asarray(substates)


def _batches(runs: Iterable[np.ndarray], substates: np.ndarray) -> Iterator[list[np.ndarray]]:
    """Group runs of similar length into batches whose states fit in memory. The longest run of a batch comes first."""
    pending = sorted(runs, key=len, reverse=True)
    while pending:
        size = max(1, _MAX_BATCH_VALUES // (len(pending[0]) * substates.size * substates.max()))
        yield pending[:size]
        pending = pending[size:]


def _decode_inner_folds(
    steps: Steps, model: StepModel, fusion: FusionWeights[HeadKey], settings: Sequence[_Setting]
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the rows (T,) of each run of the inner folds, with its class probabilities (T, len(settings), C)."""
    split = model.split
    _, num_chains, num_states = steps.targets.shape
    is_background = np.arange(num_states) == 0
    for fold in range(split.inner_folds.max() + 1):
        # Chains are independent, so all settings can be decoded in a single pass as additional chains.
        train = split.train & (split.inner_folds != fold)
        by_order = {learns_order: steps.transitions(train, learns_order) for learns_order in (False, True)}
        transitions = np.concatenate([by_order[setting.learns_order] for setting in settings])
        initial = np.tile(steps.initial(train), (len(settings), 1))
        substates = np.concatenate([_substates(by_order[one.learns_order], one.max_substates) for one in settings])

        runs = itertools.chain.from_iterable(map(heads.blocks, steps.runs(split.inner_folds == fold)))
        for batch in _batches(runs, substates):
            padded = np.zeros((len(batch[0]), len(initial), len(batch), num_states), np.float32)
            for index, rows in enumerate(batch):
                logits = model.logits(rows, fusion)
                scaled = [setting.scale * (logits + setting.background_bias * is_background) for setting in settings]
                padded[: len(rows), :, index] = np.hstack(scaled)
            posteriors = hmm.posterior(padded, transitions, initial, substates)

            for index, rows in enumerate(batch):
                states = posteriors[: len(rows), :, index].reshape(-1, num_chains, num_states)
                yield rows, hmm.class_probabilities(states).reshape(len(rows), len(settings), -1)


def _quality(predicted: np.ndarray, truth: np.ndarray) -> float:
    """Score labels (T, C - 1) by F1@0.5, plus the frame-wise F1, minus the relative error of the classes' durations.

    With a few dozen events, F1@0.5 alone is too noisy to choose among many settings, and it tolerates biased totals.
    """
    predicted_totals = predicted.sum(axis=0)
    true_totals = truth.sum(axis=0)
    frame_f1 = 2 * (predicted & truth).sum() / max(predicted_totals.sum() + true_totals.sum(), 1)
    error = np.abs(predicted_totals - true_totals).sum() / max(true_totals.sum(), 1)
    return segmental_f1([predicted], [truth], 0.5) + float(frame_f1 - DURATION_ERROR_WEIGHT * min(error, 1))


def _inner_quality(
    steps: Steps, model: StepModel, fusion: FusionWeights[HeadKey], settings: Sequence[_Setting]
) -> dict[_Setting, float]:
    """Compute the ``_quality`` of each setting on the inner folds, or 0 if there are no inner folds."""
    true_runs = []
    predicted_runs = []
    for rows, probabilities in _decode_inner_folds(steps, model, fusion, settings):
        states = steps.targets.states[rows]
        true_runs.append(steps.active(hmm.class_probabilities(one_hot(states, steps.targets.num_states))))
        active = steps.active(probabilities.reshape(-1, len(steps.classes)))
        predicted_runs.append(active.reshape(len(rows), len(settings), -1) & (states != UNKNOWN)[:, None])
    if not true_runs:
        return dict.fromkeys(settings, 0.0)

    truth = _join(true_runs)
    predicted = _join(predicted_runs)
    return {setting: _quality(predicted[:, index], truth) for index, setting in enumerate(settings)}


def _likelihoods(model: StepModel, encoders: Collection[str] | None = None) -> FusionWeights[HeadKey]:
    """Fuse the heads of ``encoders``, and remove the class prior, because the transitions already contain it."""
    fusion = model.fusion(encoders)
    return fusion._replace(bias=fusion.bias - model.log_prior)


def _finalists(steps: Steps, model: StepModel) -> list[_Setting]:
    """Search the whole grid with all heads, and return the best few settings. Earlier settings win ties."""
    orders = (False, True) if steps.targets.num_states > 1 + hmm.PHASES else (False,)
    settings = [_Setting(*values) for values in itertools.product(BACKGROUND_BIASES, orders, EVIDENCE_SCALES)]
    scores = _inner_quality(steps, model, _likelihoods(model), settings)
    return sorted(scores, key=scores.__getitem__, reverse=True)[:_NUM_FINALISTS]


def _select_encoders(
    steps: Steps, model: StepModel, features: Collection[FeatureSpec], settings: Sequence[_Setting]
) -> FusionWeights[HeadKey]:
    """Find the set of encoders with the highest ``_quality`` on the inner folds, at the best of ``settings``.

    An auxiliary encoder can recognize a class from the scene or from what usually precedes it. Such shortcuts should
    not overrule equally good heads that see the event itself, so the other encoders are preferred.
    """
    everything = _likelihoods(model)
    primary = {feature.encoder for feature in features if feature.head.ridge and not feature.head.auxiliary}
    auxiliary = sorted({key.feature.encoder for key in everything.weights} - primary)
    if not auxiliary:
        return everything

    # Smaller sets come first, so they win ties.
    subsets = [set(names) for size in range(len(auxiliary) + 1) for names in itertools.combinations(auxiliary, size)]
    candidates = [(primary | subset, MIN_AUXILIARY_GAIN * bool(subset)) for subset in subsets if primary | subset]
    candidates += [(subset, MIN_AUXILIARY_ONLY_GAIN) for subset in subsets if subset and primary]

    best = everything
    best_score = 0.0
    for encoders, handicap in candidates:
        fusion = _likelihoods(model, encoders)
        score = max(_inner_quality(steps, model, fusion, settings).values()) - handicap
        if score > best_score:
            best = fusion
            best_score = score
    return best


def _best_setting(
    steps: Steps, model: StepModel, fusion: FusionWeights[HeadKey], finalists: Sequence[_Setting]
) -> _Setting:
    """Choose among the finalists, with and without substates. Substates are too slow to decode for the whole grid."""
    scores = _inner_quality(steps, model, fusion, finalists)
    with_substates = [setting._replace(max_substates=MAX_SUBSTATES) for setting in finalists]
    scores |= _inner_quality(steps, model, fusion, with_substates)
    return max(scores, key=scores.__getitem__)


def _score_classes(
    steps: Steps, model: StepModel, fusion: FusionWeights[HeadKey], settings: Sequence[_Setting]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Evaluate each class of events on the frame pairs of the inner folds.

    Returns:
        The F1@0.5 and the absolute relative error of the total duration, both (len(settings), C - 1), and the number
        of events (C - 1,).
    """
    runs = list(_decode_inner_folds(steps, model, fusion, settings))
    is_known = _join([steps.known_pairs(rows) for rows, _ in runs])
    truth = _join([_pairs(steps.pair_labels[rows]) for rows, _ in runs]) & is_known

    f1 = np.zeros((len(settings), truth.shape[1]))
    errors = np.zeros_like(f1)
    for index in range(len(settings)):
        predicted_runs = [steps.active(hmm.interpolate(values[:, index], PAIRS_PER_STEP)) for _, values in runs]
        predicted = _join(predicted_runs) & is_known
        errors[index] = np.abs(predicted.sum(axis=0) / np.maximum(truth.sum(axis=0), 1) - 1)
        for column in range(truth.shape[1]):
            f1[index, column] = segmental_f1([predicted[:, [column]]], [truth[:, [column]]], 0.5)
    return f1, errors, np.bincount(segments(truth)[:, 2], minlength=truth.shape[1])


def _match_durations(
    steps: Steps, model: StepModel, fusion: FusionWeights[HeadKey], setting: _Setting
) -> FusionWeights[HeadKey]:
    """Add an offset to each class that maximizes its F1@0.5 minus the relative error of its total duration.

    Each candidate is first tried for all classes at once, by lowering the background instead. Classes also compete with
    each other, so the chosen offsets are kept only if they help in combination too.
    """
    if (model.split.inner_folds == NO_FOLD).all():
        return fusion

    settings = [setting._replace(background_bias=setting.background_bias - bias) for bias in CLASS_BIASES]
    f1, errors, num_events = _score_classes(steps, model, fusion, settings)
    scores = f1 - errors
    is_reliable = (num_events >= MIN_BIAS_EVENTS) & (f1[0] >= MIN_BIAS_F1)
    biases = np.where(is_reliable, np.take(CLASS_BIASES, scores.argmax(axis=0)), 0)
    if not biases.any():
        return fusion

    bias = fusion.bias.copy()
    bias[:, 1:] += biases.repeat(hmm.PHASES).reshape(len(bias), -1)
    matched = fusion._replace(bias=bias)
    f1, errors, _ = _score_classes(steps, model, matched, [setting])
    return matched if num_events @ (f1[0] - errors[0] - scores[0]) > 0 else fusion


def _choose_threshold_weights(
    steps: Steps, model: StepModel, fusion: FusionWeights[HeadKey], setting: _Setting, thresholds: Thresholds
) -> np.ndarray:
    """Choose the weight of each class's threshold. The criterion is segmental F1@0.5 plus frame-wise kappa."""
    threshold_weights = np.zeros(len(thresholds.kappas))
    columns = np.flatnonzero(thresholds.kappas >= MIN_THRESHOLD_KAPPA)
    if not len(columns):
        return threshold_weights
    runs = list(_decode_inner_folds(steps, model, fusion, [setting]))
    if not runs:
        return np.asarray(thresholds.detects_stillness & (thresholds.kappas >= MIN_UNTESTED_KAPPA), float)

    is_known = _join([steps.known_pairs(rows) for rows, _ in runs])
    truth = _join([_pairs(steps.pair_labels[rows]) for rows, _ in runs]) & is_known

    def score() -> float:
        # All classes are scored, because a threshold can take time away from a different class.
        predicted_runs = []
        for rows, probabilities in runs:
            logits = thresholds.linear.scores(steps.changed_pixels[rows])
            predicted_runs.append(
                steps.active(hmm.refine(probabilities[:, 0], logits, threshold_weights, steps.multi_label))
            )
        predicted = _join(predicted_runs) & is_known
        kappa = binary_kappa((predicted & truth)[is_known].mean(), predicted[is_known].mean(), truth[is_known].mean())
        return segmental_f1([predicted], [truth], 0.5) + float(kappa)

    for column in columns:
        scores = {}
        for weight in THRESHOLD_WEIGHTS:
            threshold_weights[column] = weight
            scores[weight] = score()
        if not thresholds.detects_stillness[column]:
            scores[0.0] += MIN_MOVEMENT_GAIN
        threshold_weights[column] = max(scores, key=scores.__getitem__)
    return threshold_weights


def choose_decoder(steps: Steps, model: StepModel, features: Collection[FeatureSpec]) -> Decoder:
    """Choose the encoders, the hidden Markov model and the thresholds of a split, using only its training labels.

    Args:
        steps: All steps and their labels.
        model: The heads of the split.
        features: The available features.
    """
    train = model.split.train
    finalists = _finalists(steps, model)
    fusion = _select_encoders(steps, model, features, finalists)
    setting = _best_setting(steps, model, fusion, finalists)
    fusion = _match_durations(steps, model, fusion, setting)

    rows = evenly_spaced(np.flatnonzero(train), _MAX_THRESHOLD_STEPS)
    signals = _pairs(steps.changed_pixels[rows])
    thresholds = fit_thresholds(signals, _pairs(steps.pair_labels[rows]), steps.known_pairs(rows))
    threshold_weights = _choose_threshold_weights(steps, model, fusion, setting, thresholds)

    weights = {key: setting.scale * values for key, values in fusion.weights.items()}
    if (threshold_weights == 1).all():
        # The heads have no effect, so `predict` does not have to run their encoders.
        weights = {}
    bias = fusion.bias.copy()
    bias[:, 0] += setting.background_bias

    transitions = steps.transitions(train, setting.learns_order)
    parameters = {
        "transitions": transitions,
        "initial": steps.initial(train),
        "substates": _substates(transitions, setting.max_substates),
    }
    return Decoder(
        FusionWeights(weights, setting.scale * bias), parameters, setting.learns_order, thresholds, threshold_weights
    )
