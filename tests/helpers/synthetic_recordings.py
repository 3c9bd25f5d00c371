"""Annotated recordings whose stored features are random numbers with a known signal, for the timelines of `fit`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from small_fit import write_video

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.rows import RowWriter
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.fit import FeatureSpec, Fusion, FusionSpec, HeadOptions
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.data.manifest.build import build_manifest
from pipeline_lib.data.video.recording import Timing
from pipeline_lib.encoders.base import encoder_code
from pipeline_lib.encoders.store import feature_attributes
from pipeline_lib.fit.assemble import Fitted
from pipeline_lib.fit.timelines import fit_timelines

SECONDS = 60
FEATURE = FeatureSpec(
    encoder="motion", view="motion", output="plain", head=HeadOptions(standardize=False, familiarity=True)
)
AUXILIARY = FeatureSpec(encoder="activity", view="activity", output="context", head=HeadOptions(auxiliary=True))
APPEARANCE = FeatureSpec(encoder="appearance", view="appearance", output="global", head=HeadOptions(auxiliary=True))
SPEC = FusionSpec(
    name="m", fusion=Fusion(dataset="d", frame_format="f"), num_shards=1, num_folds=3, window=2, num_threads=1
)


def events(path: str, subset: str = "train") -> pd.DataFrame:
    """List six events of 3 s, in which the features of every recording change."""
    starts = np.arange(4, SECONDS, 10)
    return pd.DataFrame({"path": path, "label": ["a", "b"] * 3, "start": starts, "end": starts + 3, "subset": subset})


def write_run(
    folder: Path,
    labels: pd.DataFrame,
    unrelated: str = "",
    undecodable: str = "",
    signals: dict[FeatureSpec, float] | None = None,
    missing: Sequence[tuple[float, float]] = (),
) -> Layout:
    """Write the manifest and the features of labeled recordings.

    Args:
        folder: Where the recordings and their features are written.
        labels: The events.
        unrelated: The stem of a recording whose features are unlike the others.
        undecodable: The stem of one that is rejected.
        signals: How much each kind of features changes in an event.
        missing: The missing time of every recording.
    """
    signals = signals or {FEATURE: 2}
    layout = Layout(folder / "output")
    random = np.random.RandomState(0)
    rows = []
    for number, path in enumerate(labels["path"].unique()):
        write_video(folder / path, np.full((15 * SECONDS, 32, 32, 3), number, np.uint8))
        id = Path(path).stem
        rows.append({"id": id, "reason": "broken" if id == undecodable else ""})
        for feature, signal in signals.items():
            features = random.normal(0, 0.3, (2 * SECONDS, 16))
            features[:, 3 if id == unrelated else 2] += 5
            for event in events(path).itertuples():
                features[2 * event.start : 2 * event.end, "ab".index(event.label)] += signal

            key = rows[-1][feature.encoder] = f"{id}-{feature.encoder}"
            writer = RowWriter(layout.video_features(key))
            for row in features.astype(np.float16):
                writer.append({feature.name: row})
            writer.finish(feature_attributes([feature], Timing(15, 0, SECONDS, missing)))
    write_table(SPEC.embedding_shards(layout)[0], pa.Table.from_pylist(rows))

    labels.to_csv(folder / "events.csv", index=False)
    dataset = DatasetConfig(
        format="events",
        annotations={"events": str(folder / "events.csv")},
        videos=[str(folder)],
        window=SPEC.window,
        cross_validation=SPEC.num_folds,
        probe="headers",
    )
    build_manifest(ManifestSpec(name="d", dataset=dataset), layout.manifest_folder("d"), 1)
    return layout


def fit(folder: Path, labels: pd.DataFrame, **options: Any) -> Fitted:
    """Fit on the result of ``write_run``."""
    layout = write_run(folder, labels, **options)
    names = [FEATURE.encoder, AUXILIARY.encoder, APPEARANCE.encoder]
    encoders = {name: {"identity": {}, "code": encoder_code(name), "key": ""} for name in names}
    return fit_timelines(SPEC, layout, {"frames": {"frames": {}}, "encoders": encoders})
