"""Train and evaluate a model that finds events in recordings.

Start at ``fit_timelines``. It builds the samples (``steps``), fits the heads of each split (``votes``),
chooses how to decode their scores (``postprocessing``), and scores the held-out predictions (``evaluation``).
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
import torch

from flowdistill.encoders.fitted_model import Familiarity
from flowdistill.encoders.store import FeatureStore
from flowdistill.events import hmm
from flowdistill.events.config import CHANGED_PIXELS, EventConfig
from flowdistill.events.embed import WindowEmbedder
from flowdistill.events.evaluation import HeldOutSpan, compare, summarize
from flowdistill.events.labels import EventLabels, read_recordings
from flowdistill.events.postprocessing import Decoder, choose_decoder
from flowdistill.events.recording import Recording, active, known
from flowdistill.events.report import render_timelines
from flowdistill.events.steps import Steps, split_steps
from flowdistill.events.votes import StepModel
from flowdistill.events.windows import PAIRS_PER_STEP, step_times
from flowdistill.fitting.assemble import Fitted, assemble_model
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.cross_validation import cross_validate, view_weights
from flowdistill.fitting.classifiers.familiarity import fit_detectors
from flowdistill.fitting.classifiers.targets import Split, Splits, evenly_spaced
from flowdistill.fitting.report import page_context
from flowdistill.fitting.train import LabelKind
from flowdistill.frames.reader import missing_fraction
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.inference.events import Span
from flowdistill.inference.timeline import Timeline
from flowdistill.inference.timeline_files import write_events
from flowdistill.runs.spec import FitSpec
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import is_remote

_SCREENING_REFERENCES = 100


class CrossValidation(NamedTuple):
    """The model of each split, and the predictions for the steps that it holds out.

    Attributes:
        models: The heads of each split.
        decoders: The decoder of each split.
        timelines: The held-out predictions by recording id, with one row per frame pair.
        baselines: The held-out predictions of the thresholds on changed pixels alone.
    """

    models: dict[Split, StepModel]
    decoders: dict[Split, Decoder]
    timelines: dict[str, Timeline]
    baselines: dict[str, Timeline]


def _held_out_familiarity(model: StepModel, decoder: Decoder, store: FeatureStore) -> np.ndarray:
    """Compare the held-out steps of a split with its training steps. Return their familiarity, which is at most 0."""
    rows = np.flatnonzero(model.split.held_out)
    familiarity = np.zeros(len(rows))
    for feature, (references, threshold) in fit_detectors(model, decoder.fusion, store).items():
        # Almost every step is close to one of a few references, and then need not be compared with the rest.
        screening, detector = [
            Familiarity(torch.from_numpy(subset), torch.tensor(threshold), feature.head)
            for subset in (evenly_spaced(references, _SCREENING_REFERENCES), references)
        ]
        for block in heads.blocks(np.arange(len(rows))):
            features = torch.from_numpy(store.features(feature.name, model.targets.ids, rows[block])).float()
            margins = screening(features)
            margins[margins < 0] = detector(features[margins < 0])
            familiarity[block] = np.minimum(familiarity[block], margins.numpy())
    return familiarity


def predict_held_out(steps: Steps, splits: Sequence[Split], store: FeatureStore) -> CrossValidation:
    """Train a model for each split, and predict its held-out steps. All other steps get probabilities of 0.

    Args:
        steps: All steps and their labels.
        splits: Splits whose held-out steps do not overlap.
        store: The features of the steps.
    """
    models = cross_validate(steps.targets, splits, store, StepModel)
    decoders = {}
    with Progress("decoders", len(models), "splits") as progress:
        for split, model in models.items():
            decoders[split] = choose_decoder(steps, model, store.specs.values())
            progress.advance()

    shape = (PAIRS_PER_STEP, len(steps.classes))
    probabilities = np.zeros((len(steps.targets.states), *shape), np.float32)
    baseline = np.zeros_like(probabilities)
    familiarity = np.zeros(len(probabilities))
    with Progress("predictions", sum(int(split.held_out.sum()) for split in splits), "windows") as progress:
        for split, decoder in decoders.items():
            for rows, decoded in decoder.decode(steps, models[split], steps.runs(split.held_out), store):
                probabilities[rows] = decoded.reshape(-1, *shape)
                baseline[rows] = decoder.baseline(steps, rows).reshape(-1, *shape)
                progress.advance(len(rows))
            if split.held_out.any():
                familiarity[split.held_out] = _held_out_familiarity(models[split], decoder, store)
    familiarity *= steps.is_observed

    timelines = _timelines(steps, probabilities, familiarity)
    return CrossValidation(models, decoders, timelines, _timelines(steps, baseline, familiarity))


def _timelines(steps: Steps, probabilities: np.ndarray, familiarity: np.ndarray) -> dict[str, Timeline]:
    """Cut the probabilities (N, 4, C) and the familiarity (N,) of all steps into a timeline for each recording."""
    timelines = {}
    for id, recording in steps.recordings.items():
        scores = familiarity[steps.rows[id]]
        timelines[id] = Timeline(
            video=recording.file,
            classes=steps.classes,
            probabilities=probabilities[steps.rows[id]].reshape(-1, len(steps.classes)),
            unfamiliar=hmm.find_unfamiliar(scores).repeat(PAIRS_PER_STEP),
            fps=steps.fps * PAIRS_PER_STEP,
            start=steps.timings[id].start,
            multi_label=steps.multi_label,
            point_classes=steps.point_classes,
            missing=tuple(itertools.starmap(Span, steps.timings[id].missing)),
        )
    return timelines


def _comparisons(steps: Steps, splits: Splits, timelines: Mapping[str, Timeline]) -> list[HeldOutSpan]:
    """Align the held-out predictions with the labels, frame by frame, for each annotated span."""
    is_evaluated = np.any([split.held_out for split in splits.evaluated], axis=0) & steps.targets.is_labeled
    comparisons = []
    for id, recording in steps.recordings.items():
        if is_evaluated[steps.rows[id]].any():
            timing = steps.timings[id]
            comparisons += compare(id, recording, timelines[id].resample(timing.fps, timing.duration))
    return comparisons


def _list_windows(id: str, recording: Recording, window: float, store: FeatureStore) -> pd.DataFrame:
    """List the windows of a recording with the classes at their centers."""
    timing = store.timing(id)
    step = window / STEPS_PER_WINDOW
    times = timing.start + step_times(store.num_rows(id), window)
    classes = sorted({BACKGROUND, *recording.unscored, *(event.label for event in recording.events)})

    # A point event gets the nearest window.
    events = []
    for event in recording.events:
        margin = step / 2 if event.start == event.end else 0
        events.append(event._replace(start=event.start - margin, end=event.end + margin))
    labels = pd.Series(["|".join(np.compress(row, classes)) for row in active(events, classes, times)])
    is_known = known(recording, classes, times).all(axis=1) & (missing_fraction(timing.missing, times, step) < 0.5)
    return pd.DataFrame({"id": id, "second": times, "label": labels.where(is_known)})


@dataclass(frozen=True)
class FittedEvents(Fitted):
    """An event model. Its ``predictions`` are the held-out timelines of the recordings."""

    predictions: list[Timeline]

    def write_held_out(self, path: Path, run: Path) -> None:
        """Write a row for each predicted event."""
        # `write_events` keeps absolute paths, and expects the others to start at the working directory.
        timelines = []
        for timeline in self.predictions:
            video = timeline.video if is_remote(timeline.video) else relative_path(timeline.video, Path.cwd())
            timelines.append(replace(timeline, video=video))
        with path.open("w", encoding="utf-8", newline="") as file:
            write_events(file, timelines, run)


def fit_timelines(spec: FitSpec, labels: EventLabels) -> FittedEvents:
    """Train and evaluate an event detector on the cached features.

    Args:
        spec: The videos and the encoders.
        labels: The events in the videos.

    Raises:
        TooFewLabels: If no model can be both trained and evaluated.
    """
    store = FeatureStore(spec)
    steps = Steps(spec, labels, store)
    splits, is_split_by_time = split_steps(spec, steps)
    models, decoders, timelines, baselines = predict_held_out(steps, splits.all, store)

    decoder = decoders[splits.final]
    extra = (store.specs[CHANGED_PIXELS],) if decoder.threshold_weights.any() else ()
    thresholds = (0.5,) * len(steps.classes) if steps.multi_label else None
    config, tensors = assemble_model(
        spec, models[splits.final], decoder.fusion, store, steps.classes, thresholds, extra
    )
    config = EventConfig(**dict(config) | {"window": labels.window, "point_classes": steps.point_classes})
    tensors |= decoder.tensors()

    comparisons = _comparisons(steps, splits, timelines)
    results = replace(
        summarize(comparisons, _comparisons(steps, splits, baselines)),
        held_out=splits.held_out,
        num_folds=len(splits.folds),
        is_split_by_time=is_split_by_time and splits.held_out == "folds",
        num_train=sum(bool(splits.final.train[rows].any()) for rows in steps.rows.values()),
        classes=steps.classes,
        backbone=spec.backbone,
        rejected=store.rejected,
        missing={id: timing.missing for id, timing in steps.timings.items() if timing.missing},
        unfamiliar={id: timeline.unfamiliar_spans for id, timeline in timelines.items() if timeline.unfamiliar.any()},
        weights=view_weights(decoder.fusion, store.specs),
        learns_order=decoder.learns_order,
        threshold_weights=dict(zip(steps.classes[1:], decoder.threshold_weights.tolist(), strict=True)),
    )
    report = render_timelines(comparisons, **page_context(results, spec))

    recordings = labels.usable_recordings(spec.manifest)
    samples = pd.concat([_list_windows(id, recordings[id], labels.window, store) for id in store.ids])
    return FittedEvents(config, tensors, results, report, samples, list(timelines.values()))


RECORDINGS = LabelKind(read_recordings, WindowEmbedder, fit_timelines)
"""The steps of a fit on recordings."""
