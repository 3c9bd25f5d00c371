"""Review the labels of trimmed clips: the Label and Check views."""

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, compress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from sklearn.preprocessing import MultiLabelBinarizer

from flowdistill.encoders.fitted_model import FusedHeads
from flowdistill.encoders.rows import write_arrays
from flowdistill.encoders.store import FeatureStore
from flowdistill.labels.edits import (
    CLIP_ACTIONS,
    Edit,
    VideoKey,
    accepted_clips,
    current_names,
    edit_clip,
    edits_by_video,
    follow_renames,
    held_out_subset,
    latest_labels,
    logged_renames,
    unapplied_edits,
)
from flowdistill.labels.inventory import list_videos
from flowdistill.review.selection import choose_batch, decisions, label_margins, leave_one_out, project
from flowdistill.review.videos import read_or_recall, usable_videos
from flowdistill.runs.layout import FUSION_PREDICTIONS
from flowdistill.runs.spec import FitSpec, FusedConfig
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.datasets.schema import TEST, UNLABELED, ListedVideo
from pipeline_lib.models.io import load_weights
from pipeline_lib.utils.errors import UserError, first_few

logger = logging.getLogger(__name__)

Labels = tuple[str, ...]


def _is_multi_label(labels: dict[str, Labels]) -> bool:
    return any(len(names) != 1 for names in labels.values())


class _Labeled(NamedTuple):
    """The rows (N,) of the editable clips that have labels, and their labels as bool (N, len(classes))."""

    rows: np.ndarray
    targets: np.ndarray
    classes: list[str]
    multi_label: bool

    def names(self, targets: np.ndarray) -> list[str]:
        return list(compress(self.classes, targets))


class Clips:
    """The clips of a run.

    Each method takes the edits that are in effect, and applies them over the user's labels.

    Attributes:
        videos: The clips that may be edited, by handle. Held-out clips are excluded.
        classes: The classes in the user's label files.
    """

    kind = "clips"
    actions = CLIP_ACTIONS

    def __init__(self, spec: FitSpec, weights: Path | None) -> None:
        usable = usable_videos(spec)
        listed = read_or_recall(spec.run, lambda: list_videos(spec.dataset)[1], list[ListedVideo], usable.values())
        self._listed = {video.id: video for video in listed}
        self.classes = sorted({name for video in listed for name in video.labels})
        self._held_out_subset = held_out_subset({video.subsets[0] for video in listed})
        self._held_out_groups = {video.group for video in listed if video.subsets[0] == self._held_out_subset} - {""}

        self._usable = {}
        for id, video in usable.items():
            if id in self._listed:
                original = self._listed[id]
                key = VideoKey(video.key.content, original.start, original.end)
                self._usable[id] = video._replace(name=original.names[0], key=key)
        if len(self._usable) < len(listed):
            logger.warning(
                f"{len(listed) - len(self._usable)} videos are not shown because they are unusable or were added "
                "after the last `fit`."
            )

        # Clips that were added since the last fit have no features. This is an error only if no clip has any.
        store = FeatureStore(spec, allow_missing=True)
        if not store.ids:
            raise UserError(f"{spec.run} has no features yet. Run `flowdistill fit` on it, which resumes.")
        editable = [self._usable[id] for id in store.ids if id in self._usable and self._is_editable(id)]
        # Sorting by content hash gives a random order that stays the same when videos are added or moved.
        self.videos = dict(sorted({video.handle: video for video in editable}.items()))
        self._ids = [video.id for video in self.videos.values()]

        # Reading the features of 20,000 clips takes a minute, so the projection is cached across retrainings.
        footage_keys = [spec.footage[id].key for id in self._ids]
        encoder_keys = [encoder.key for encoder in spec.encoders.values()]
        version = digest(footage_keys + encoder_keys)
        cache = spec.layout.root / "points.npz"
        if not cache.is_file() or version not in np.load(cache):
            logger.info(f"Reading the features of {len(self._ids):,} clips")
            write_arrays(cache, {version: project(store, self._ids)})
        self._points = np.load(cache)[version]

        self._spec = spec
        self._weights = weights
        self._predictions: dict[str, Labels] = {}
        self._is_correct: dict[str, bool] = {}
        if weights:
            predictions = weights.with_name(FUSION_PREDICTIONS)
            rows = read_table(predictions).select(["id", "label", "prediction"]).to_pylist()
            self._is_correct = {row["id"]: row["label"] == row["prediction"] for row in rows}

    def _is_editable(self, id: str) -> bool:
        """Return whether a clip may be labeled. Held-out clips and unlabeled clips in held-out groups are locked."""
        video = self._listed[id]
        if video.subsets[0] == UNLABELED:
            return video.group not in self._held_out_groups and Path(video.names[0]).parent.name.lower() != TEST
        return video.subsets[0] != self._held_out_subset

    def _labels(self, edits: Sequence[Edit]) -> dict[str, Labels]:
        """Return the current labels of the labeled clips, by id."""
        histories = edits_by_video(edits, (video.key for video in self._usable.values()))
        labels = {}
        for id, video in self._usable.items():
            edited = edit_clip(self._listed[id], histories[video.key], self._held_out_subset)
            if edited.subsets[0] != UNLABELED:
                labels[id] = edited.labels
        return labels

    def match_classes(self, edits: Sequence[Edit]) -> list[Edit]:
        """Rewrite the edits of classes that the user has since renamed in the label files."""
        return follow_renames(edits, logged_renames(self.classes, edits))

    def state(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the labels, and warn about edits that have no effect."""
        labels = self._labels(edits)
        num_labeled = len(labels.keys() & self._ids)
        unapplied = unapplied_edits(edits, {video.key for video in self.videos.values()}, CLIP_ACTIONS)
        warning = f"Edits of missing, changed or held-out clips are not applied: {first_few(unapplied, 3)}."
        return {
            "warnings": [warning] if unapplied else [],
            "counts": Counter(chain(*labels.values())),
            "multi_label": _is_multi_label(labels),
            "num_unlabeled": len(self.videos) - num_labeled,
            "progress": f"{num_labeled:,} of {len(self.videos):,} labeled",
        }

    def _labeled(self, edits: Sequence[Edit]) -> _Labeled:
        labels = self._labels(edits)
        by_row = {row: labels[id] for row, id in enumerate(self._ids) if id in labels}
        binarizer = MultiLabelBinarizer()
        targets = binarizer.fit_transform(by_row.values()).astype(bool)
        return _Labeled(np.array(list(by_row), int), targets, list(binarizer.classes_), _is_multi_label(labels))

    def batch(self, edits: Sequence[Edit], size: int) -> list[dict[str, Any]]:
        """Choose the clips to label next. Skipped clips come back only when nothing else is left."""
        labeled = self._labeled(edits)
        videos = list(self.videos.values())
        skipped = {edit.key for edit in edits}
        unlabeled = np.delete(np.arange(len(videos)), labeled.rows)
        pool = np.array([row for row in unlabeled if videos[row].key not in skipped] or unlabeled)

        clips = []
        for choice in choose_batch(self._points, labeled.rows, labeled.targets, pool, size, labeled.multi_label):
            prediction = None
            # The random sample measures the model's accuracy, so the model must not suggest its labels.
            if choice.suggestion is not None and choice.reason != "random":
                prediction = labeled.names(choice.suggestion)
            clips.append(videos[choice.row].describe(reason=choice.reason, prediction=prediction))
        return clips

    def suspects(self, edits: Sequence[Edit]) -> list[dict[str, Any]]:
        """Rank the labeled clips by how likely their labels are to be wrong. Checked clips come last."""
        labeled = self._labeled(edits)
        if len(labeled.classes) < 2:
            return []

        videos = list(self.videos.values())
        scores = leave_one_out(self._points[labeled.rows], labeled.targets, labeled.multi_label)
        predictions = decisions(scores, labeled.multi_label)
        checked = {key for key, edit in latest_labels(edits).items() if edit.reason == "check"}

        clips = []
        for index in np.argsort(label_margins(scores, labeled.targets, labeled.multi_label)):
            video = videos[labeled.rows[index]]
            labels = labeled.names(labeled.targets[index])
            prediction = labeled.names(predictions[index])
            clips.append(
                video.describe(labels=labels, prediction=prediction, reason="check", done=video.key in checked)
            )
        return sorted(clips, key=lambda clip: clip["done"])

    def curve_point(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the training labels, the model-assisted ones, and the correct predictions on the random sample."""
        random = {edit.key for edit in edits if edit.reason == "random"}
        trained = [video for video in self.videos.values() if video.id in self._is_correct]
        random_hits = [self._is_correct[video.id] for video in trained if video.key in random]
        return {
            "num_labels": len({video.key for video in trained} | accepted_clips(edits)),
            "num_chosen": len(latest_labels(edits).keys() - random),
            "num_random": len(random_hits),
            "num_random_correct": sum(random_hits),
        }

    def _predict(self, ids: set[str]) -> None:
        """Classify the given clips from their stored features, and cache the results in ``_predictions``."""
        if self._weights is None:
            return
        tensors, metadata = load_weights(self._weights)
        config = FusedConfig.model_validate(metadata["config"])
        heads = FusedHeads(config, tensors)
        # A restored model must get the features of its own encoders, which may differ from those of the latest fit.
        pending = {id: self._spec.footage[id] for id in ids - self._predictions.keys()}
        spec = self._spec.model_copy(update={"footage": pending, "encoders": config.encoders})
        store = FeatureStore(spec, allow_missing=True)

        for id in store.ids:
            scores = heads.classify({name: store.features(name, [id])[0] for name in heads.inputs})["scores"]
            is_present = scores >= np.array(config.thresholds or scores.max())
            self._predictions[id] = tuple(compress(config.classes, is_present))

    def results(self, edits: Sequence[Edit]) -> pd.DataFrame:
        """Return one row per clip, whose ``source`` is ``hand``, ``accepted``, ``predicted`` or ``unknown``."""
        labels = self._labels(edits)
        self._predict(self._usable.keys() - labels.keys())
        names = current_names(set(chain(*self._predictions.values())), self.classes, edits)
        predictions = {}
        for id, predicted in self._predictions.items():
            if names.keys() >= set(predicted):
                predictions[id] = sorted({names[label] for label in predicted})

        accepted = accepted_clips(edits)
        rows = []
        for id, video in sorted(self._usable.items()):
            row = video.describe(subject=self._listed[id].group, clip=video.name, label="", source="unknown")
            if id in labels:
                row.update(
                    label="|".join(labels[id]) or NO_CLASS, source="accepted" if video.key in accepted else "hand"
                )
            elif id in predictions:
                row.update(label="|".join(predictions[id]) or NO_CLASS, source="predicted")
            rows.append(row)
        table = pd.DataFrame(rows, columns=["subject", "clip", "start", "end", "label", "source"])
        return table.dropna(axis="columns", how="all")

    def rows(self, edits: Sequence[Edit]) -> Iterator[dict[str, Any]]:
        """Yield the merged labels as rows of a CSV that ``fit`` reads."""
        labels = self._labels(edits)
        for id, video in sorted(self._usable.items()):
            row = video.describe(group=self._listed[id].group, subset=UNLABELED)
            if id in labels:
                subset = self._listed[id].subsets[0]
                row["label"] = "|".join(labels[id]) or NO_CLASS
                row["subset"] = "train" if subset == UNLABELED else subset
            yield row
