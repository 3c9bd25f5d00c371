"""What is particular to recordings in ``fit``: their targets and splits, decoding over time, and their metrics.

All arrays have one row per step of all recordings in turn. States are those of ``models.hmm`` (docs/method.md).
"""

import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from scipy.ndimage import maximum_filter1d

from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.fit import FeatureSpec, FitSpec
from pipeline_lib.data.datasets.events import listed_recordings
from pipeline_lib.data.labels.classes import class_colors
from pipeline_lib.data.labels.events import (
    BACKGROUND,
    Event,
    Span,
    active,
    is_multi_label,
    known,
    point_classes,
    unassisted,
    widen_points,
)
from pipeline_lib.data.video.reader import MAX_MISSING_FRACTION, missing_fraction
from pipeline_lib.data.video.views import STEPS_PER_WINDOW, step_times
from pipeline_lib.encoders.fitted_model import FusedHeads
from pipeline_lib.encoders.store import FeatureStore
from pipeline_lib.fit import heads
from pipeline_lib.fit.assemble import Fitted, assemble_model
from pipeline_lib.fit.calibration import FusionWeights
from pipeline_lib.fit.cross_validation import HeadKey, SplitModel, cross_validate, group_folds, view_weights
from pipeline_lib.fit.targets import NO_FOLD, UNKNOWN, Split, Splits, Targets, evenly_spaced, one_hot
from pipeline_lib.fit.timeline_report import Comparison, summarize, timelines_report
from pipeline_lib.inference.timeline import Timeline, find_unfamiliar, timelines_table
from pipeline_lib.measures.ethogram import Ethogram
from pipeline_lib.measures.study import StudyResults, combine_results
from pipeline_lib.measures.validation import estimate_errors
from pipeline_lib.metrics.segmentation import segmental_f1, segments
from pipeline_lib.models import hmm
from pipeline_lib.utils.errors import TooFewLabels, UserError

NUM_INNER_FOLDS = 3
_NUM_FINALISTS = 6
EVIDENCE_SCALES = (0.5, 0.8, 0.3, 1.2, 0.15, 2.0)
"""Neighboring steps share their evidence, so it is scaled. Less means fewer changes of class. The first wins a tie."""
BACKGROUND_BIASES = (0.0, 1.0, 2.0)
"""Added to the log-likelihood of background, which is more varied than the heads can model. More means fewer events."""
MAX_SUBSTATES = 3
"""If events are of similar length, each phase has a minimum duration of up to this many steps."""
GAP_STEPS = 2 * max(hmm.OFFSETS) + STEPS_PER_WINDOW
"""In a split by time, training keeps this distance from the held-out steps."""


def subsample_frequent_labels(labels: np.ndarray, count: int) -> np.ndarray:
    """Return at most ``count`` ascending positions in int ``labels``. Rare labels keep all of theirs."""
    kept = []
    sizes = np.bincount(labels)
    for rank, label in enumerate(np.argsort(sizes, kind="stable")):
        kept.append(evenly_spaced(np.flatnonzero(labels == label), count // (len(sizes) - rank)))
        count -= len(kept[-1])
    return np.sort(np.concatenate(kept))


def _labels(states: np.ndarray) -> np.ndarray:
    """Drop the phases of states. Background and unknown states become 0."""
    return (states + hmm.PHASES - 1) // hmm.PHASES


class Steps:
    """The steps of all recordings, with their labels.

    Attributes:
        fps: Steps per second.
        recordings: The decodable recordings by id. ``timings`` and ``rows`` have the same keys.
        originals: All recordings by id, as they were labeled: point events are not widened.
        manifest: Their rows of the manifest.
        classes: ``background``, then the classes of events.
        point_classes: The classes without a duration. In ``recordings``, their events last one step per phase.
        multi_label: Whether each class has a chain of its own.
        targets: The states of the steps. They are unknown in time that is not annotated, or is missing.
        is_observed: bool (N,), false where too much of a step's window is missing.
    """

    def __init__(self, spec: FitSpec, store: FeatureStore) -> None:
        assert spec.window is not None
        self.fps = STEPS_PER_WINDOW / spec.window
        listed = listed_recordings(spec.manifest)
        self.originals = listed
        self.point_classes = tuple(point_classes(listed.values()))
        listed = {id: widen_points(recording, hmm.PHASES / self.fps) for id, recording in listed.items()}
        self.recordings = {id: recording for id, recording in listed.items() if id not in store.rejected}
        if not self.recordings:
            raise UserError(f"No recording can be decoded: {store.rejected}.")
        self.timings = {id: store.timing(id) for id in self.recordings}

        events = [recording.events for recording in self.recordings.values()]
        self.classes = (BACKGROUND, *sorted({event.label for event in itertools.chain(*events)}))
        manifest = read_table(spec.manifest / MANIFEST).to_pandas().set_index("id")
        self.manifest = manifest.loc[list(self.recordings)]
        is_trained_on = self.manifest[f"subset_{spec.final_split}"] == "train"
        self.multi_label = is_multi_label(itertools.compress(self.recordings.values(), is_trained_on))

        self.rows: dict[str, slice] = {}
        parts: list[np.ndarray] = []
        observed = []
        for id, recording in self.recordings.items():
            timing = self.timings[id]
            times = timing.start + step_times(store.num_rows(id), spec.window)
            states = self._states(recording.events, times)
            # A single chain is known wherever background is: during an event, or if all classes were scored.
            is_known = known(recording, self.classes, times)
            states[~(is_known[:, 1:] if self.multi_label else is_known[:, :1])] = UNKNOWN
            observed.append(missing_fraction(timing.missing, times, spec.window) <= MAX_MISSING_FRACTION)
            states[~observed[-1]] = UNKNOWN

            first = sum(map(len, parts))
            self.rows[id] = slice(first, first + len(times))
            parts.append(states)

        videos = np.repeat(np.arange(len(parts)), list(map(len, parts)))
        groups = np.array([recording.group for recording in self.recordings.values()])[videos]
        num_states = 1 + hmm.PHASES * (1 if self.multi_label else len(self.classes) - 1)
        self.targets = Targets(list(self.recordings), videos, groups, np.concatenate(parts), num_states, hmm.OFFSETS)
        self.has_event = (self.targets.states > 0).any(axis=1)
        self.is_observed = np.concatenate(observed)

    @property
    def colors(self) -> tuple[str, ...]:
        """The color of each class of events."""
        colors = class_colors(self.classes) | next(iter(self.recordings.values())).colors
        return tuple(colors[label] for label in self.classes[1:])

    def _states(self, events: Sequence[Event], times: np.ndarray) -> np.ndarray:
        """Return the states (T, G) of the steps of one recording."""
        states = np.zeros((len(times), len(self.classes) - 1 if self.multi_label else 1), int)
        for label, start, end, _ in events:
            # An event that is shorter than a step could lie between two of them, so it gets the nearest.
            middle = (start + end) / 2
            length = max(end - start, 1 / self.fps)
            phases = np.floor(hmm.PHASES * ((times - middle) / length + 0.5)).astype(int)
            is_inside = (phases >= 0) & (phases < hmm.PHASES)
            index = self.classes.index(label) - 1
            if self.multi_label:
                states[is_inside, index] = 1 + phases[is_inside]
            else:
                states[is_inside, 0] = 1 + index * hmm.PHASES + phases[is_inside]
        return states

    def runs(self, mask: np.ndarray) -> list[np.ndarray]:
        """Return the rows of each run of consecutive steps of one recording in a mask."""
        runs = []
        for rows in self.rows.values():
            for first, end, _ in segments(mask[rows, None]).tolist():
                runs.append(rows.start + np.arange(first, end))
        return runs

    def folds_by_time(self, mask: np.ndarray, num_folds: int) -> np.ndarray:
        """Return a fold (N,) for each step, such that each fold gets the same share of a mask in each recording."""
        folds = np.zeros(len(mask), int)
        for rows in self.rows.values():
            counts = mask[rows].cumsum()
            folds[rows] = np.maximum(counts - 1, 0) * num_folds // max(counts[-1], 1)
        return folds

    def split(self, train: np.ndarray, held_out: np.ndarray, class_weights: bool) -> Split:
        """Build a split and its inner folds. Frequent labels are subsampled, which bounds memory and time.

        Args:
            train: bool (N,), the steps to train on, as far as they are labeled.
            held_out: bool (N,), the steps to predict.
            class_weights: Weight each label by the inverse square root of its frequency.

        Raises:
            TooFewLabels: If there are fewer labeled steps than inner folds.
        """
        train = train & self.targets.is_labeled
        rows = np.flatnonzero(train)
        if len(rows) < NUM_INNER_FOLDS:
            raise TooFewLabels(
                f"Too little is annotated to hold any of it out. Annotate {6 * GAP_STEPS / self.fps:.0f} s or more."
            )

        folds = np.full(len(train), NO_FOLD)
        folds[train] = group_folds(self.targets.groups[train], NUM_INNER_FOLDS)
        if not self._shares_classes(folds):
            folds[train] = self.folds_by_time(train, NUM_INNER_FOLDS)[train]
        if not self._shares_classes(folds):
            # With one event per class, held-out scores would only suggest that the heads are useless.
            folds[:] = NO_FOLD

        label_sets = np.unique(_labels(self.targets.states[rows]), axis=0, return_inverse=True)[1].ravel()
        kept = subsample_frequent_labels(label_sets, heads.MAX_DUAL_SAMPLES)
        weights = np.bincount(label_sets[kept])[label_sets[kept]] ** (-0.5 if class_weights else 0.0)
        head_weights = np.zeros(len(train))
        head_weights[rows[kept]] = weights / weights.mean()
        # Overlapping windows are not independent samples.
        return Split(train, held_out, folds, head_weights, fusion_weights=train / STEPS_PER_WINDOW)

    def _shares_classes(self, folds: np.ndarray) -> bool:
        """Return whether most steps of events have a class that also occurs in another fold."""
        present = hmm.class_probabilities(one_hot(self.targets.states, self.targets.num_states))[:, 1:]
        counts = one_hot(folds, folds.max() + 1).T @ present
        is_shared = (counts > 0).sum(axis=0) > 1
        return bool(counts[:, is_shared].sum() > counts.sum() / 2)

    def transitions(self, train: np.ndarray, learns_order: bool) -> np.ndarray:
        """Estimate the transitions (G, S, S). Unless ``learns_order``, only how long each class lasts is learned."""
        _, num_chains, num_states = self.targets.shape
        rows = np.flatnonzero(train[:-1] & train[1:] & (np.diff(self.targets.videos) == 0))
        before = self.targets.states[rows]
        after = self.targets.states[rows + 1]
        counts = np.full((num_chains, num_states, num_states), 0.05 / hmm.PHASES**2)
        np.add.at(counts, (np.arange(num_chains), before, after), (before != UNKNOWN) & (after != UNKNOWN))

        if not learns_order:
            # Keep how often each state is left, but not where it leads.
            labels = _labels(np.arange(num_states))
            is_switch = labels[:, None] != labels
            switches = counts * is_switch
            num_exits = switches.sum(axis=2, keepdims=True)
            entries = switches.sum(axis=1, keepdims=True) * is_switch
            counts = np.where(is_switch, num_exits * entries / entries.sum(axis=2, keepdims=True), counts)
        return np.asarray(counts / counts.sum(axis=2, keepdims=True))

    def initial(self, train: np.ndarray) -> np.ndarray:
        """Estimate the initial distribution (G, S) from the first steps of the recordings."""
        states = one_hot(self.targets.states[train], self.targets.num_states)
        is_first = np.diff(self.targets.videos, prepend=-1)[train] != 0
        # One more recording that starts at a random moment keeps every state possible.
        frequencies = states.sum(axis=0) + 1
        counts = states[is_first].sum(axis=0) + frequencies / frequencies.sum(axis=1, keepdims=True)
        return np.asarray(counts / counts.sum(axis=1, keepdims=True))

    def active(self, probabilities: np.ndarray) -> np.ndarray:
        """Map class probabilities (T, C) to the classes of events that are predicted, as bool (T, C - 1)."""
        unfamiliar = np.zeros(len(probabilities), bool)
        return Timeline("", self.classes, probabilities, unfamiliar, self.fps, multi_label=self.multi_label).active


def split_steps(spec: FitSpec, steps: Steps) -> tuple[Splits, bool]:
    """Read the splits of the manifest. Each step is held out by exactly one of them.

    Returns:
        The splits, and whether their folds cut each recording by time, because too few sources have events.

    Raises:
        TooFewLabels: If no model can be both trained and evaluated.
    """
    is_labeled = steps.targets.is_labeled

    def subset(split: int, name: str) -> np.ndarray:
        is_member = steps.manifest[f"subset_{split}"] == name
        return np.asarray(is_member.to_numpy()[steps.targets.videos])

    folds = [subset(fold, "validation") for fold in spec.folds]
    folds = [fold for fold in folds if (fold & is_labeled).any()]
    pool = np.any([np.zeros_like(is_labeled), *folds], axis=0)
    if not (pool & steps.has_event).any():
        raise TooFewLabels("No training recording has an event. Annotate some, or change the `subset` column.")

    is_split_by_time = bool(sum((fold & steps.has_event).any() for fold in folds) < 2)
    gap = 0
    if is_split_by_time:
        parts = steps.folds_by_time(is_labeled, spec.num_folds)
        folds = [pool & (parts == fold) for fold in range(spec.num_folds)]
        gap = GAP_STEPS

    class_weights = spec.class_weights
    is_validation = subset(spec.validation_split, "validation") & ~pool
    splits = Splits(
        folds=[steps.split(pool & ~maximum_filter1d(fold, 2 * gap + 1), fold, class_weights) for fold in folds],
        validation=steps.split(pool, is_validation, class_weights) if is_validation.any() else None,
        final=steps.split(subset(spec.final_split, "train"), ~pool & ~is_validation, class_weights),
        has_test_set=bool(subset(spec.final_split, "validation").any()),
    )
    return splits, is_split_by_time


class Decoder(NamedTuple):
    """The weights that turn votes into log-likelihoods, and the keyword arguments of ``hmm.posterior``."""

    fusion: FusionWeights[HeadKey]
    parameters: dict[str, np.ndarray]
    learns_order: bool

    def decode(self, model: SplitModel, rows: np.ndarray, is_observed: np.ndarray) -> np.ndarray:
        """Compute the class probabilities (T, C) of consecutive steps, as ``predict`` does.

        Args:
            model: The heads that scored the steps.
            rows: The steps, int (T,).
            is_observed: bool (T,). The windows of the other steps do not vote.
        """
        votes = model.votes(rows, self.fusion)
        is_counted = hmm.align_votes(np.broadcast_to(is_observed[:, None], votes.shape[:2]))
        votes[~is_counted] = 0
        return hmm.class_probabilities(hmm.posterior(votes.sum(axis=1), **self.parameters))


class _Setting(NamedTuple):
    """A point of the grid on which decoders are tuned."""

    background_bias: float
    learns_order: bool
    scale: float
    max_substates: int = 1


def _substates(transitions: np.ndarray, limit: int) -> np.ndarray:
    """Give each phase (G, S) up to ``limit`` substates, but no more than fit into 3/4 of its mean duration."""
    mean_durations = 1 / (1 - np.diagonal(transitions, axis1=1, axis2=2))
    substates = np.clip(0.75 * mean_durations, 1, limit).astype(int)
    substates[:, 0] = 1
    return np.asarray(substates)


def _decode_inner_folds(
    steps: Steps, model: SplitModel, fusion: FusionWeights[HeadKey], settings: Sequence[_Setting]
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the labels (T, C) of each run of the inner folds, and its predictions (T, len(settings), C), as bool."""
    split = model.split
    _, num_chains, num_states = steps.targets.shape
    is_background = np.arange(num_states) == 0
    for fold in range(split.inner_folds.max() + 1):
        # Chains are independent, so one pass decodes all settings side by side.
        train = split.train & (split.inner_folds != fold)
        by_order = {learns_order: steps.transitions(train, learns_order) for learns_order in (False, True)}
        transitions = np.concatenate([by_order[setting.learns_order] for setting in settings])
        initial = np.tile(steps.initial(train), (len(settings), 1))
        substates = np.concatenate([_substates(by_order[one.learns_order], one.max_substates) for one in settings])

        runs = steps.runs(split.inner_folds == fold)
        for rows in itertools.chain.from_iterable(map(heads.blocks, runs)):
            logits = model.logits(rows, fusion)
            scaled = [setting.scale * (logits + setting.background_bias * is_background) for setting in settings]
            posteriors = hmm.posterior(np.hstack(scaled), transitions, initial, substates)
            predicted = steps.active(hmm.class_probabilities(posteriors.reshape(-1, num_chains, num_states)))

            states = steps.targets.states[rows]
            truth = steps.active(hmm.class_probabilities(one_hot(states, num_states)))
            yield truth, predicted.reshape(len(rows), len(settings), -1) & (states != UNKNOWN)[:, None]


def _inner_f1(
    steps: Steps, model: SplitModel, fusion: FusionWeights[HeadKey], settings: Sequence[_Setting]
) -> dict[_Setting, float]:
    """Compute the F1@0.5 of each setting on the inner folds, or 0 if there are none."""
    runs = list(_decode_inner_folds(steps, model, fusion, settings))
    truth = [labels for labels, _ in runs]
    scores = {}
    for index, setting in enumerate(settings):
        predicted = [predictions[:, index] for _, predictions in runs]
        scores[setting] = segmental_f1(predicted, truth, 0.5) if runs else 0.0
    return scores


def _tune_decoder(steps: Steps, model: SplitModel, fusion: FusionWeights[HeadKey]) -> tuple[Decoder, float]:
    """Return the decoder of a fusion that has the highest F1@0.5 on the inner folds, and that score."""
    # The transitions hold the prior, so it is taken out of the votes.
    fusion = fusion._replace(bias=fusion.bias - model.log_prior)
    orders = (False, True) if steps.targets.num_states > 1 + hmm.PHASES else (False,)
    settings = [_Setting(*values) for values in itertools.product(BACKGROUND_BIASES, orders, EVIDENCE_SCALES)]
    scores = _inner_f1(steps, model, fusion, settings)

    # Substates are slow to decode, so only the best few settings get them.
    finalists = sorted(scores, key=scores.__getitem__, reverse=True)[:_NUM_FINALISTS]
    scores |= _inner_f1(steps, model, fusion, [setting._replace(max_substates=MAX_SUBSTATES) for setting in finalists])
    best = max(scores, key=scores.__getitem__)

    weights = {key: best.scale * values for key, values in fusion.weights.items()}
    bias = fusion.bias.copy()
    bias[:, 0] += best.background_bias
    transitions = steps.transitions(model.split.train, best.learns_order)
    parameters = {
        "transitions": transitions,
        "initial": steps.initial(model.split.train),
        "substates": _substates(transitions, best.max_substates),
    }
    return Decoder(FusionWeights(weights, best.scale * bias), parameters, best.learns_order), scores[best]


def choose_decoder(steps: Steps, model: SplitModel, features: Collection[FeatureSpec]) -> Decoder:
    """Choose the heads and the decoder of a split by the F1@0.5 of its inner folds.

    Each auxiliary encoder has to raise that score. It can tell a class by its scene or by what usually precedes it, and
    would overrule equally good heads that see the event itself.

    Args:
        steps: The labels.
        model: The heads of the split.
        features: What they were fitted on.
    """
    fusion = model.fusion()
    decoder, f1 = _tune_decoder(steps, model, fusion)
    primary = {feature.encoder for feature in features if not feature.head.auxiliary}
    if not primary or f1 == 0:
        return decoder

    # Smaller subsets come later, and win a tie.
    auxiliary = sorted({key.feature.encoder for key in fusion.weights} - primary)
    for size in reversed(range(len(auxiliary))):
        for subset in itertools.combinations(auxiliary, size):
            candidate, candidate_f1 = _tune_decoder(steps, model, model.fusion(primary.union(subset)))
            if candidate_f1 >= f1:
                decoder, f1 = candidate, candidate_f1
    return decoder


def _with_familiarity(fusion: FusionWeights[HeadKey], features: Collection[FeatureSpec]) -> FusionWeights[HeadKey]:
    """Add heads of weight 0, so that an encoder that does not help to find events still tells unfamiliar video."""
    weights = dict(fusion.weights)
    for feature in features:
        if feature.head.familiarity and not any(key.feature.view == feature.view for key in weights):
            weights[HeadKey(feature)] = np.zeros(len(hmm.OFFSETS))
    return fusion._replace(weights=weights)


def _familiarity(final: FusedHeads, store: FeatureStore, id: str) -> np.ndarray:
    """Return the familiarity (T,) of the steps of a recording to the final model."""
    margins = np.ones(store.num_rows(id))
    for feature, familiarity in zip(final.config.familiarity, final.familiarities, strict=True):
        for rows in heads.blocks(np.arange(len(margins))):
            features = torch.from_numpy(store.features(feature.name, [id], rows)).float()
            margins[rows] = np.minimum(margins[rows], familiarity(features).numpy())
    return margins


def _timelines(steps: Steps, probabilities: np.ndarray, final: FusedHeads, store: FeatureStore) -> dict[str, Timeline]:
    """Cut the probabilities (N, C) of all steps into a timeline for each recording."""
    timelines = {}
    for id, recording in steps.recordings.items():
        timelines[id] = Timeline(
            video=recording.file,
            classes=steps.classes,
            probabilities=probabilities[steps.rows[id]],
            unfamiliar=find_unfamiliar(_familiarity(final, store, id)),
            fps=steps.fps,
            start=steps.timings[id].start,
            multi_label=steps.multi_label,
            point_classes=steps.point_classes,
            colors=steps.colors,
            region=recording.region.name if recording.region else "",
            missing=tuple(itertools.starmap(Span, steps.timings[id].missing)),
        )
    return timelines


def _comparisons(steps: Steps, splits: Splits, timelines: Mapping[str, Timeline]) -> list[Comparison]:
    """Put the held-out predictions beside the labels, frame by frame, for each hand-coded span."""
    is_evaluated = np.any([split.held_out for split in splits.evaluated], axis=0) & steps.targets.is_labeled
    comparisons = []
    for id in steps.recordings:
        if not is_evaluated[steps.rows[id]].any():
            continue
        recording = widen_points(unassisted(steps.originals[id]), hmm.PHASES / steps.fps)
        timing = steps.timings[id]
        predicted = timelines[id].resample(timing.fps, timing.duration)
        truth = replace(
            predicted, probabilities=active(recording.events, steps.classes, predicted.times), multi_label=True
        )
        for span in recording.annotated:
            cropped = predicted.crop(span)
            if len(cropped.probabilities):
                is_known = known(recording, steps.classes, cropped.times)[:, 1:]
                comparisons.append(
                    Comparison(id, recording.group, cropped, truth.crop(span), is_known, steps.point_classes)
                )

    if not comparisons:
        raise TooFewLabels(
            "Accepted suggestions cannot be used to evaluate a model, and no held-out time was coded without them. "
            "Code part of a recording by hand, and mark it as done."
        )
    return comparisons


def _study_results(steps: Steps, timelines: Mapping[str, Timeline], is_split_by_time: bool) -> StudyResults:
    """Combine the labels with the held-out predictions, and estimate the error of each predicted measure."""
    predictions: list[Ethogram | None] = []
    for id, recording in steps.originals.items():
        if id in timelines:
            frames = timelines[id].resample(steps.timings[id].fps, steps.timings[id].duration)
            predictions.append(Ethogram.from_timeline(frames, recording.observation))
        else:
            predictions.append(None)

    recordings = list(steps.originals.values())
    # The colors list the user's classes in the order of the review page, including those without any event.
    classes = list(dict.fromkeys([*recordings[0].colors, *steps.classes[1:]]))
    study = combine_results(recordings, classes, predictions)
    return replace(study, errors=estimate_errors(study.held_out, steps.classes[1:], is_split_by_time))


def fit_timelines(spec: FitSpec) -> Fitted:
    """Fit and evaluate a model of events on the stored features.

    Args:
        spec: The labeled videos and the encoders.
    """
    store = FeatureStore(spec)
    steps = Steps(spec, store)
    splits, is_split_by_time = split_steps(spec, steps)
    models = cross_validate(steps.targets, splits.all, store)
    decoders = {split: choose_decoder(steps, model, store.specs.values()) for split, model in models.items()}

    decoder = decoders[splits.final]
    fusion = _with_familiarity(decoder.fusion, store.specs.values())
    thresholds = (0.5,) * len(steps.classes) if steps.multi_label else None
    config, tensors = assemble_model(spec, models[splits.final], fusion, store, steps.classes, thresholds)
    config = config.model_copy(update={"point_classes": steps.point_classes, "colors": steps.colors})
    for name, values in decoder.parameters.items():
        tensors[f"hmm.{name}"] = torch.tensor(values, dtype=torch.float32)

    probabilities = np.zeros((len(steps.targets.states), len(steps.classes)), np.float32)
    for split, model in models.items():
        for rows in steps.runs(split.held_out):
            probabilities[rows] = decoders[split].decode(model, rows, steps.is_observed[rows])
    timelines = _timelines(steps, probabilities, FusedHeads(config, tensors), store)

    comparisons = _comparisons(steps, splits, timelines)
    results = replace(
        summarize(comparisons),
        held_out=splits.held_out,
        num_folds=len(splits.folds),
        is_split_by_time=is_split_by_time and splits.held_out == "folds",
        num_train=len(set(steps.targets.videos[splits.final.train])),
        classes=steps.classes,
        backbone=spec.backbone,
        rejected=store.rejected,
        missing={id: timing.missing for id, timing in steps.timings.items() if timing.missing},
        weights=view_weights(decoder.fusion, store.specs),
        learns_order=decoder.learns_order,
    )
    study = _study_results(steps, timelines, results.is_split_by_time)
    results = replace(results, errors=tuple(study.errors))
    config = config.model_copy(update={"errors": results.errors})
    report = timelines_report(results, comparisons, study, spec.manifest)
    return Fitted(config, tensors, results, timelines_table(timelines.values()), report)
