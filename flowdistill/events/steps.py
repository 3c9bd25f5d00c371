"""Turn labeled recordings into training samples, and split them for cross-validation.

Each position of the sliding window is one sample, called a step. Arrays have one row per step, with the
recordings concatenated in order. The label of a step is a state of the hidden Markov model in ``hmm`` (see
docs/method.md).
"""

import itertools
from collections.abc import Sequence

import numpy as np
from scipy.ndimage import maximum_filter1d

from flowdistill.encoders.store import FeatureStore
from flowdistill.events import hmm
from flowdistill.events.config import CHANGED_PIXELS
from flowdistill.events.labels import EventLabels
from flowdistill.events.recording import active, is_multi_label, known, point_classes, widen_points
from flowdistill.events.sampling import NO_EVENT, calibration_weights, sample_steps
from flowdistill.events.votes import StepTargets
from flowdistill.events.windows import PAIRS_PER_STEP, pair_times, step_times
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.cross_validation import group_folds
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN, Split, Splits, one_hot
from flowdistill.frames.reader import MAX_MISSING_FRACTION, missing_fraction
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.inference.events import Event
from flowdistill.inference.timeline import Timeline, segments
from flowdistill.runs.spec import FitSpec
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.utils.errors import TooFewLabels, UserError, first_few

NUM_INNER_FOLDS = 3
_SINGLE_FOLD_EVENTS = 500
"""A training set with thousands of events has a single inner fold, which holds about this many of them."""
GAP_STEPS = 2 * max(hmm.OFFSETS) + STEPS_PER_WINDOW
"""The gap between training and held-out steps in a split by time. It keeps their windows from sharing frames."""


class Steps:
    """The steps of all recordings, with their labels.

    Attributes:
        fps: Steps per second.
        recordings: The decodable recordings by id. ``timings`` and ``rows`` have the same keys.
        manifest: The manifest row of each decodable recording.
        classes: ``background``, then the classes of events.
        point_classes: The classes without a duration. In ``recordings``, their events last one step per phase.
        multi_label: Whether events can overlap, in which case each class is modeled by a separate Markov chain.
        targets: The state of each step, which is ``UNKNOWN`` where the video is unannotated or frames are missing.
        is_observed: bool (N,), false where too much of a step's window is missing.
        pair_labels: bool (N, 4, C - 1), the event classes in each of the four frame pairs of a step.
        changed_pixels: float32 (N, 4, K), the output of ``ChangeEncoder`` for each frame pair.
    """

    def __init__(self, spec: FitSpec, labels: EventLabels, store: FeatureStore) -> None:
        self.fps = STEPS_PER_WINDOW / labels.window
        listed = labels.usable_recordings(spec.manifest)
        self.point_classes = tuple(point_classes(listed.values()))
        listed = {id: widen_points(recording, hmm.PHASES / self.fps) for id, recording in listed.items()}
        self.recordings = {id: recording for id, recording in listed.items() if id not in store.rejected}
        if not self.recordings:
            reasons = [f"{id} ({reason})" for id, reason in store.rejected.items()]
            raise UserError(f"None of the recordings could be decoded: {first_few(reasons)}.")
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
        pair_labels = []
        for id, recording in self.recordings.items():
            timing = self.timings[id]
            times = timing.start + step_times(store.num_rows(id), labels.window)
            states = self._states(recording.events, times)
            # With a single chain, the state is known during an event and wherever all classes were annotated. The
            # background column has exactly this mask.
            is_known = known(recording, self.classes, times)
            states[~(is_known[:, 1:] if self.multi_label else is_known[:, :1])] = UNKNOWN
            observed.append(missing_fraction(timing.missing, times, labels.window) <= MAX_MISSING_FRACTION)
            states[~observed[-1]] = UNKNOWN

            centers = timing.start + pair_times(len(times), labels.window)
            pair_labels.append(active(recording.events, self.classes, centers)[:, 1:].astype(bool))
            first = sum(map(len, parts))
            self.rows[id] = slice(first, first + len(times))
            parts.append(states)

        videos = np.repeat(np.arange(len(parts)), list(map(len, parts)))
        groups = np.array([recording.group for recording in self.recordings.values()])[videos]
        num_states = 1 + hmm.PHASES * (1 if self.multi_label else len(self.classes) - 1)
        self.targets = StepTargets(list(self.recordings), videos, groups, np.concatenate(parts), num_states)
        self.has_event = (self.targets.states > 0).any(axis=1)
        self.is_observed = np.concatenate(observed)

        shape = (len(videos), PAIRS_PER_STEP, -1)
        self.pair_labels = np.concatenate(pair_labels).reshape(shape)
        self.changed_pixels = heads.to_float(store.features(CHANGED_PIXELS, self.targets.ids)).reshape(shape)

    def known_pairs(self, rows: np.ndarray) -> np.ndarray:
        """Return which event classes are annotated in each frame pair of ``rows``, as bool (4 · len(rows), C - 1)."""
        is_known = np.broadcast_to(self.targets.states[rows] != UNKNOWN, (len(rows), len(self.classes) - 1))
        return is_known.repeat(PAIRS_PER_STEP, axis=0)

    def _states(self, events: Sequence[Event], times: np.ndarray) -> np.ndarray:
        """Return the states (T, G) of the steps of one recording."""
        states = np.zeros((len(times), len(self.classes) - 1 if self.multi_label else 1), int)
        for label, start, end, _ in events:
            # An event that is shorter than a step could fall between two steps, so it is assigned to the nearest one.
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
        """Split the steps in a boolean mask (N,) into runs of consecutive rows. No run spans two recordings."""
        runs = []
        for rows in self.rows.values():
            for first, end, _ in segments(mask[rows, None]).tolist():
                runs.append(rows.start + np.arange(first, end))
        return runs

    def folds_by_time(self, mask: np.ndarray, num_folds: int) -> np.ndarray:
        """Assign each step to a fold (N,) by cutting each recording into contiguous parts.

        Within a recording, every part contains about the same number of the steps in ``mask``.
        """
        folds = np.zeros(len(mask), int)
        for rows in self.rows.values():
            counts = mask[rows].cumsum()
            folds[rows] = np.maximum(counts - 1, 0) * num_folds // max(counts[-1], 1)
        return folds

    def split(self, train: np.ndarray, held_out: np.ndarray, class_weights: bool) -> Split:
        """Build a split and its inner folds. Frequent labels are subsampled, which bounds memory and time.

        Args:
            train: bool (N,), the steps to train on. Unlabeled steps are ignored.
            held_out: bool (N,), the steps to predict.
            class_weights: Weight each label by the inverse square root of its frequency.

        Raises:
            TooFewLabels: If there are fewer labeled steps than inner folds.
        """
        train = train & self.targets.is_labeled
        rows = np.flatnonzero(train)
        if len(rows) < NUM_INNER_FOLDS:
            raise TooFewLabels(
                "There is not enough annotated time to both train and evaluate a model. Label events in more groups, "
                f"or annotate at least {6 * GAP_STEPS / self.fps:.0f} s of a single recording."
            )

        label_sets = np.unique(self._event_classes(rows), axis=0, return_inverse=True)[1].ravel()
        events = self._event_numbers(rows)
        head_weights = np.zeros(len(train))
        head_weights[rows] = sample_steps(label_sets, events, class_weights)

        if np.count_nonzero(head_weights) <= heads.MAX_DUAL_SAMPLES:
            folds = self._inner_folds(train, NUM_INNER_FOLDS)
        else:
            # This many samples need the linear-time solver, which fits a single inner fold.
            folds = self._inner_folds(train, max(NUM_INNER_FOLDS, events.max() // _SINGLE_FOLD_EVENTS))
            event_folds = folds[rows[events != NO_EVENT]]
            sizes = np.bincount(event_folds[event_folds != NO_FOLD], minlength=1)
            filled = np.flatnonzero(sizes)
            typical = filled[sizes[filled].argsort(kind="stable")[(len(filled) - 1) // 2]] if len(filled) else 0
            folds = np.where(folds == typical, 0, NO_FOLD)

        # Overlapping windows are not independent samples.
        fusion_weights = train / STEPS_PER_WINDOW
        is_inner = folds != NO_FOLD
        fusion_weights[is_inner] *= calibration_weights((self.targets.states[is_inner] > 0).any(axis=1))
        return Split(train, held_out, folds, head_weights, fusion_weights)

    def _event_classes(self, rows: np.ndarray) -> np.ndarray:
        """Return the class (len(rows), G) in each chain, which is 0 for background and for unknown states."""
        return self.targets.classes_of(self.targets.states[rows]).clip(min=0)

    def _event_numbers(self, rows: np.ndarray) -> np.ndarray:
        """Return the number of the event that each of the ascending ``rows`` lies in, or else ``NO_EVENT``."""
        states = self.targets.states[rows]
        continues = (np.diff(rows) == 1) & (np.diff(self.targets.videos[rows]) == 0)
        # Within an event, the classes stay the same and their phases never go back.
        continues &= ((np.diff(self._event_classes(rows), axis=0) == 0) & (np.diff(states, axis=0) >= 0)).all(axis=1)
        has_event = (states > 0).any(axis=1)
        return np.where(has_event, np.cumsum(has_event & np.append(True, ~continues)) - 1, NO_EVENT)

    def _inner_folds(self, train: np.ndarray, num_folds: int) -> np.ndarray:
        """Assign the training steps to folds (N,) by group, or else by time. All other steps get ``NO_FOLD``."""
        folds = np.full(len(train), NO_FOLD)
        folds[train] = group_folds(self.targets.groups[train], num_folds)
        if not self._shares_classes(folds):
            folds[train] = self.folds_by_time(train, num_folds)[train]
        if not self._shares_classes(folds):
            # With one event per class, held-out scores would only suggest that the heads are useless.
            folds[:] = NO_FOLD
        return folds

    def _shares_classes(self, folds: np.ndarray) -> bool:
        """Check that most event steps belong to a class that occurs in more than one fold."""
        present = hmm.class_probabilities(one_hot(self.targets.states, self.targets.num_states))[:, 1:]
        counts = one_hot(folds, folds.max() + 1).T @ present
        is_shared = (counts > 0).sum(axis=0) > 1
        return bool(counts[:, is_shared].sum() > counts.sum() / 2)

    def transitions(self, train: np.ndarray, learns_order: bool) -> np.ndarray:
        """Estimate the transition matrices (G, S, S). Without ``learns_order``, the order of classes is ignored."""
        _, num_chains, num_states = self.targets.shape
        rows = np.flatnonzero(train[:-1] & train[1:] & (np.diff(self.targets.videos) == 0))
        before = self.targets.states[rows]
        after = self.targets.states[rows + 1]
        counts = np.full((num_chains, num_states, num_states), 0.05 / hmm.PHASES**2)
        np.add.at(counts, (np.arange(num_chains), before, after), (before != UNKNOWN) & (after != UNKNOWN))

        if not learns_order:
            # Keep each state's exit probability, but choose the next state by how often it is entered overall.
            labels = self.targets.classes_of(np.arange(num_states))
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
        # Smooth with a pseudocount of one recording that starts at a random time, so that no probability is zero.
        frequencies = states.sum(axis=0) + 1
        counts = states[is_first].sum(axis=0) + frequencies / frequencies.sum(axis=1, keepdims=True)
        return np.asarray(counts / counts.sum(axis=1, keepdims=True))

    def active(self, probabilities: np.ndarray) -> np.ndarray:
        """Map class probabilities (T, C) to the classes of events that are predicted, as bool (T, C - 1)."""
        unfamiliar = np.zeros(len(probabilities), bool)
        return Timeline("", self.classes, probabilities, unfamiliar, self.fps, multi_label=self.multi_label).active


def split_steps(spec: FitSpec, steps: Steps) -> tuple[Splits, bool]:
    """Build the splits that the manifest defines. Each step is held out by exactly one split.

    Returns:
        The splits, and whether the recordings had to be split by time because too few groups have events.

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
        raise TooFewLabels("The training recordings have no events. Annotate a few, or change the `subset` column.")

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
