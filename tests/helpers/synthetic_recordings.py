"""Annotated recordings whose stored features are random numbers with a known signal, for the timelines of `fit`."""

import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from small_fit import write_video

from flowdistill.encoders.base import encoder_code
from flowdistill.encoders.rows import RowWriter
from flowdistill.encoders.store import feature_attributes
from flowdistill.events.labels import EventLabels, read_recordings
from flowdistill.events.train import FittedEvents, fit_timelines
from flowdistill.fitting.train import make_spec
from flowdistill.frames.sliding_windows import Timing
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import EncoderRecord, FeatureRequest, FeatureSpec, FitSpec, HeadOptions

SECONDS = 60
FEATURE = FeatureSpec(
    encoder="motion", view="motion", output="plain", head=HeadOptions(standardize=False, familiarity=True)
)
AUXILIARY = FeatureSpec(encoder="activity", view="activity", output="context", head=HeadOptions(auxiliary=True))
APPEARANCE = FeatureSpec(encoder="appearance", view="appearance", output="global", head=HeadOptions(auxiliary=True))
CHANGE = FeatureSpec(encoder="change", view="change", output="counts", head=HeadOptions(ridge=False))


def events(path: str, subset: str = "train") -> pd.DataFrame:
    """List six events of 3 s, in which the features of every recording change."""
    starts = np.arange(4, SECONDS, 10)
    return pd.DataFrame({"path": path, "label": ["a", "b"] * 3, "start": starts, "end": starts + 3, "subset": subset})


@cache
def _gray_video(level: int, suffix: str) -> bytes:
    frames = np.full((15 * SECONDS, 32, 32, 3), level, np.uint8)
    with tempfile.TemporaryDirectory() as folder:
        return write_video(Path(folder, f"gray{suffix}"), frames).read_bytes()


def write_run(
    folder: Path,
    labels: pd.DataFrame,
    unrelated: str = "",
    undecodable: str = "",
    signals: dict[FeatureSpec, float] | None = None,
    missing: Sequence[tuple[float, float]] = (),
    start: float = 0,
) -> FitSpec:
    """Write the manifest and the features of labeled recordings.

    Args:
        folder: Where the recordings and their features are written.
        labels: The events.
        unrelated: The stem of a recording whose features are unlike the others.
        undecodable: The stem of one that is rejected.
        signals: How much each kind of features changes in an event.
        missing: The missing time of every recording.
        start: The time of the first frame of every recording.
    """
    signals = (signals or {FEATURE: 2}) | {CHANGE: 0}
    paths = labels["path"].unique()
    for number, path in enumerate(paths):
        video = folder / path
        video.parent.mkdir(parents=True, exist_ok=True)
        video.write_bytes(_gray_video(2 * number, video.suffix))
    labels.to_csv(folder / "events.csv", index=False)

    options = FitOptions(labels=str(folder / "events.csv"), window=2, folds=3)
    spec = make_spec(folder / "run", options, read_recordings(options), 1)
    names = [feature.encoder for feature in signals]
    encoders = {
        name: EncoderRecord(name=name, identity={}, code=encoder_code(name, spec.encoder_options)) for name in names
    }
    spec = spec.model_copy(update={"encoders": encoders, "rejected": {undecodable: "broken"} if undecodable else {}})

    random = np.random.RandomState(0)
    for path in paths:
        id = Path(path).stem
        for feature, signal in signals.items():
            features = random.normal(2 if feature == CHANGE else 0, 0.3, (2 * SECONDS, 16))
            features[:, 3 if id == unrelated else 2] += 5
            for event in events(path).itertuples():
                features[2 * event.start : 2 * event.end, "ab".index(event.label)] += signal

            request = FeatureRequest(footage=spec.footage[id], encoder=encoders[feature.encoder])
            writer = RowWriter(spec.layout.video_features(request.key))
            for row in features.astype(np.float16):
                writer.append({feature.name: row})
            writer.finish(feature_attributes([feature], Timing(15, start, SECONDS, missing)))
    return spec


def labels_of(spec: FitSpec) -> EventLabels:
    """Read the labels that ``write_run`` has written."""
    return read_recordings(FitOptions(labels=str(spec.run.with_name("events.csv")), window=2))


def fit(folder: Path, labels: pd.DataFrame, **options: Any) -> FittedEvents:
    """Fit on the result of ``write_run``."""
    spec = write_run(folder, labels, **options)
    return fit_timelines(spec, labels_of(spec))
