"""Read the stored features of a run of ``fit`` as arrays."""

from pathlib import Path

import numpy as np
import pandas as pd

from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.labels.manifest import listed_recordings
from flowdistill.fitting.labels.recording import Recording, active, known
from flowdistill.fitting.run_folder import open_run
from flowdistill.frames.reader import missing_fraction
from flowdistill.frames.views import STEPS_PER_WINDOW, step_times
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import TEST, UNLABELED
from pipeline_lib.utils.errors import UserError, nearest


class RunFeatures:
    """The frozen features of a run of :func:`flowdistill.fit`, as arrays for scikit-learn.

    Args:
        run: The output folder.

    Attributes:
        names: The names of the available features, such as ``motion.plain`` and ``appearance.global``.
        samples: A DataFrame with one row per clip or per window of a recording, and the columns ``id``, ``video``,
            ``group``, ``is_test`` and ``label``. Multiple labels are joined by ``|``, and an unknown label is null. For
            windows, the column ``second`` gives the center time. To avoid leakage, split the samples by ``group``, for
            example with ``GroupKFold``.

    Raises:
        UserError: If the folder is not a run, or its features are not complete.

    Examples:
        ```python
        features = flowdistill.RunFeatures("run")
        RidgeClassifier().fit(features["motion.plain"], features.samples["label"])
        ```
    """

    def __init__(self, run: str | Path) -> None:
        spec = open_run(run)
        self._store = FeatureStore(spec)
        self.names = list(self._store.specs)

        manifest = read_table(spec.manifest / MANIFEST).to_pandas()
        videos = manifest.set_index("id").loc[self._store.ids].reset_index()
        subsets = videos[f"subset_{spec.validation_split}"]
        groups = videos["group"].where(videos["group"] != "", videos["id"])
        paths = [spec.footage[id].file for id in self._store.ids]
        samples = videos[["id"]].assign(video=paths, group=groups, is_test=subsets == TEST)

        if spec.window is None:
            self.samples: pd.DataFrame = samples.assign(label=videos["labels"].map("|".join).mask(subsets == UNLABELED))
        else:
            recordings = listed_recordings(spec.manifest)
            windows = [self._windows(id, recordings[id], spec.window) for id in self._store.ids]
            self.samples = samples.merge(pd.concat(windows), on="id")

    def _windows(self, id: str, recording: Recording, window: float) -> pd.DataFrame:
        """List the windows of a recording with the classes at their centers."""
        timing = self._store.timing(id)
        step = window / STEPS_PER_WINDOW
        times = timing.start + step_times(self._store.num_rows(id), window)
        classes = sorted({BACKGROUND, *recording.unscored, *(event.label for event in recording.events)})

        # A point event gets the nearest window.
        events = []
        for event in recording.events:
            margin = step / 2 if event.start == event.end else 0
            events.append(event._replace(start=event.start - margin, end=event.end + margin))
        labels = pd.Series(["|".join(np.compress(row, classes)) for row in active(events, classes, times)])
        is_known = known(recording, classes, times).all(axis=1) & (missing_fraction(timing.missing, times, step) < 0.5)
        return pd.DataFrame({"id": id, "second": times, "label": labels.where(is_known)})

    def __getitem__(self, name: str) -> np.ndarray:
        """Read the feature ``name`` as a float32 array of shape (len(samples), D)."""
        if name not in self.names:
            raise UserError(f"There are no features `{name}`. {nearest(str(name), self.names)}")
        return self._store.features(name, self._store.ids).astype(np.float32)
