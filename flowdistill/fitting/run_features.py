"""Read the stored features of a run of ``fit`` as arrays."""

from pathlib import Path

import numpy as np
import pandas as pd

from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.run_folder import open_run
from flowdistill.runs.layout import SAMPLES
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.schema import TEST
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
        UserError: If the folder is not a run, or its fit has not finished.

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
        if not (spec.manifest / SAMPLES).is_file():
            raise UserError(f"The fit in {run} has not finished. Run `flowdistill fit` on it, which resumes.")

        manifest = read_table(spec.manifest / MANIFEST).to_pandas()
        videos = manifest.set_index("id").loc[self._store.ids].reset_index()
        subsets = videos[f"subset_{spec.validation_split}"]
        groups = videos["group"].where(videos["group"] != "", videos["id"])
        paths = [spec.footage[id].file for id in self._store.ids]
        samples = videos[["id"]].assign(video=paths, group=groups, is_test=subsets == TEST)
        self.samples: pd.DataFrame = samples.merge(pd.read_parquet(spec.manifest / SAMPLES), on="id")

    def __getitem__(self, name: str) -> np.ndarray:
        """Read the feature ``name`` as a float32 array of shape (len(samples), D)."""
        if name not in self.names:
            raise UserError(f"There are no features `{name}`. {nearest(str(name), self.names)}")
        return self._store.features(name, self._store.ids).astype(np.float32)
