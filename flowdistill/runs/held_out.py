"""Write the table of held-out clips, which the output folders of ``fit`` and ``distill`` have in common."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.atomic import atomic_path

EXCLUDE_FROM_FINGERPRINT = True

HELD_OUT = "held_out.csv"


def write_clips(path: Path, clips: pd.DataFrame) -> None:
    """Write a table of clips as CSV. The columns ``start`` and ``end`` are left out if all clips are whole files."""
    if clips["start"].isna().all():
        clips = clips.drop(columns=["start", "end"])
    with atomic_path(path) as temporary:
        clips.to_csv(temporary, index=False)


def tabulate_predictions(predictions: pd.DataFrame, classes: Sequence[str]) -> pd.DataFrame:
    """Return the table of predictions for labeled clips, with one probability column per class.

    Args:
        predictions: The columns ``video``, ``start`` and ``end`` (seconds, or null for a whole file), ``group``,
            ``label``, ``prediction`` and ``probabilities``, which holds a (C,) array per clip.
        classes: The names of the C classes.
    """
    values = np.stack(predictions["probabilities"].tolist()).round(5)
    probabilities = pd.DataFrame(values, predictions.index, [f"probability_{name}" for name in classes])
    return predictions[["video", "start", "end", "group", "label", "prediction"]].join(probabilities)
