"""Write the split and the held-out predictions of the deployed student into its folder of ``flowdistill distill``."""

import logging
from pathlib import Path

import numpy as np
import pandas as pd
from scipy.special import expit, softmax

from flowdistill.runs.distill_folder import DATASET, DistillFolder
from flowdistill.runs.held_out import HELD_OUT, tabulate_predictions, write_clips
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.label_tables import NO_CLASS, split_labels
from pipeline_lib.datasets.schema import ACCEPTED
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import is_remote

logger = logging.getLogger(__name__)

SPLIT_TABLE = "split.csv"


def check_tables(folder: DistillFolder, plan: Plan) -> None:
    """Raise ``UserError`` if ``write_tables`` would overwrite the labels, or another file of the user."""
    labels = [Path(file).resolve() for file in plan.annotation_files(DATASET)]
    is_new = not folder.config_file.exists() and not folder.layout.root.exists()
    for path in (folder.path / HELD_OUT, folder.path / SPLIT_TABLE):
        if path.resolve() in labels or (is_new and path.exists()):
            raise UserError(f"`distill` would overwrite {path}. Rename that file, or choose another --output.")


def write_tables(folder: DistillFolder, plan: Plan) -> None:
    """Write ``held_out.csv`` and ``split.csv`` for the first split and seed, with paths relative to the folder."""
    student = plan.replicate(folder.experiment())
    scores = ScoreFile(student.scores(student.entry.protocols[0]))
    is_multi_label = student.members[0].objective.task == "multi_label"

    clips = read_table(plan.layout.manifest(DATASET)).to_pandas().set_index("id")
    clips = clips[clips["status"] == ACCEPTED].copy()
    start = folder.path.resolve()
    clips["video"] = [path if is_remote(path) else relative_path(path, start) for path in clips["path"]]
    clips["label"] = clips["labels"].map("|".join)

    held_out = _predictions(scores, is_multi_label).join(clips)
    # As in the table of `fit`, a clip without a group is named as its own, so that `evaluate` infers no other groups.
    groups = held_out["group"].where(held_out["group"] != "", held_out.index)
    write_clips(folder.path / HELD_OUT, tabulate_predictions(held_out.assign(group=groups), scores.classes))

    # `fit` is tested on exactly the student's clips, so it may train only on the other subsets.
    subsets = clips[f"subset_{student.split}"]
    is_seen = subsets.isin({"train", "validation"} - {plan.configuration.distillations[DATASET].subset})
    split = pd.concat([clips[is_seen].assign(subset=subsets), held_out.assign(subset="test")])
    split = split.assign(path=split["video"], label=split["label"].replace("", NO_CLASS))
    write_clips(folder.path / SPLIT_TABLE, split[["path", "start", "end", "label", "group", "subset"]])

    ambiguous = [name for name in scores.classes if split_labels(name) != [name]]
    if ambiguous:
        logger.warning(
            f"warning: In a table, the class `{ambiguous[0]}` would be read as a list of labels. "
            f"Rename such classes in {folder.path / SPLIT_TABLE} before you pass it to `fit`."
        )


def _predictions(scores: ScoreFile, is_multi_label: bool) -> pd.DataFrame:
    """Return the ``probabilities`` and the ``prediction`` of each evaluated video, indexed by its ID."""
    classes = np.array(scores.classes)
    rows = []
    for clips in scores.clips(scores.ids):
        if is_multi_label:
            probabilities = expit(clips.logits).mean(axis=0)
            prediction = "|".join(classes[probabilities >= 0.5])
        else:
            probabilities = softmax(clips.logits, axis=1).mean(axis=0)
            prediction = classes[probabilities.argmax()]
        rows.append({"probabilities": probabilities, "prediction": prediction})
    return pd.DataFrame(rows, index=list(scores.ids))
