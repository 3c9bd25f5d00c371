"""Review the labels of trimmed clips: the Label and Check views."""

import logging
from collections import Counter
from collections.abc import Iterator
from itertools import chain, compress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from sklearn.preprocessing import MultiLabelBinarizer

from flowdistill.encoders.fitted_model import FusedHeads
from flowdistill.encoders.rows import write_arrays
from flowdistill.encoders.store import FeatureStore
from flowdistill.labels.inventory import list_videos
from flowdistill.runs.layout import FUSION_PREDICTIONS
from flowdistill.runs.spec import FitSpec, FusedConfig
from flowdistill.study.codings.clips import ClipCodings
from flowdistill.study.codings.edits import CLIP_ACTIONS, held_out_subset
from flowdistill.study.codings.file_format import ClipRecord, CodedVideo
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.review.selection import choose_batch, decisions, label_margins, leave_one_out, project
from flowdistill.study.review.videos import ReviewVideo, read_or_recall, usable_videos
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.datasets.schema import TEST, UNLABELED, ListedVideo
from pipeline_lib.models.io import load_weights
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import read_shard_list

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

    Attributes:
        videos: The clips that may be edited, by handle. Held-out clips are excluded.
        codings: The current labels.
    """

    kind = "clips"
    actions = CLIP_ACTIONS

    def __init__(self, spec: FitSpec, weights: Path | None, coding_store: CodingStore) -> None:
        usable = usable_videos(spec)
        listed = read_or_recall(spec.run, lambda: list_videos(spec.dataset)[1], list[ListedVideo], usable.values())
        self._listed = {video.id: video for video in listed}
        files = {entry["id"]: CodedVideo(**entry["coded_video"]) for entry in read_shard_list(spec.video_list)}
        self.codings = ClipCodings(coding_store, listed, [files.get(video.id) for video in listed])
        self._targets = {video.id: target for target, video in enumerate(listed)}
        self._held_out_subset = held_out_subset({video.subsets[0] for video in listed})
        self._held_out_groups = {video.group for video in listed if video.subsets[0] == self._held_out_subset} - {""}

        self._usable = {}
        for id, video in usable.items():
            if id in self._listed:
                key = self.codings.keys[self._targets[id]].video
                self._usable[id] = video._replace(name=self._listed[id].names[0], key=key)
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

    def target(self, video: ReviewVideo) -> int:
        """Return the position of a clip in ``codings``."""
        return self._targets[video.id]

    def _labels(self) -> dict[str, Labels]:
        """Return the current labels of the labeled clips, by id."""
        labels = {id: self.codings.labels(self._targets[id]) for id in self._usable}
        return {id: names for id, names in labels.items() if names is not None}

    def _records(self) -> dict[str, ClipRecord]:
        """Return the records of the clips that have been shown, by id."""
        records = {id: self.codings.record(self._targets[id]) for id in self._usable}
        return {id: record for id, record in records.items() if record and record.was_shown}

    def state(self) -> dict[str, Any]:
        """Count the labels."""
        labels = self._labels()
        num_labeled = len(labels.keys() & self._ids)
        return {
            "counts": Counter(chain(*labels.values())),
            "multi_label": _is_multi_label(labels),
            "num_unlabeled": len(self.videos) - num_labeled,
            "progress": f"{num_labeled:,} of {len(self.videos):,} labeled",
        }

    def _labeled(self) -> _Labeled:
        labels = self._labels()
        by_row = {row: labels[id] for row, id in enumerate(self._ids) if id in labels}
        binarizer = MultiLabelBinarizer()
        targets = binarizer.fit_transform(by_row.values()).astype(bool)
        return _Labeled(np.array(list(by_row), int), targets, list(binarizer.classes_), _is_multi_label(labels))

    def batch(self, size: int) -> list[dict[str, Any]]:
        """Choose the clips to label next. Skipped clips come back only when nothing else is left."""
        labeled = self._labeled()
        videos = list(self.videos.values())
        skipped = self._records()
        unlabeled = np.delete(np.arange(len(videos)), labeled.rows)
        pool = np.array([row for row in unlabeled if videos[row].id not in skipped] or unlabeled)

        clips = []
        for choice in choose_batch(self._points, labeled.rows, labeled.targets, pool, size, labeled.multi_label):
            prediction = None
            # The random sample measures the model's accuracy, so the model must not suggest its labels.
            if choice.suggestion is not None and choice.reason != "random":
                prediction = labeled.names(choice.suggestion)
            clips.append(videos[choice.row].describe(reason=choice.reason, prediction=prediction))
        return clips

    def suspects(self) -> list[dict[str, Any]]:
        """Rank the labeled clips by how likely their labels are to be wrong. Checked clips come last."""
        labeled = self._labeled()
        if len(labeled.classes) < 2:
            return []

        videos = list(self.videos.values())
        scores = leave_one_out(self._points[labeled.rows], labeled.targets, labeled.multi_label)
        predictions = decisions(scores, labeled.multi_label)
        checked = {id for id, record in self._records().items() if record.reason == "check"}

        clips = []
        for index in np.argsort(label_margins(scores, labeled.targets, labeled.multi_label)):
            video = videos[labeled.rows[index]]
            labels = labeled.names(labeled.targets[index])
            prediction = labeled.names(predictions[index])
            clips.append(video.describe(labels=labels, prediction=prediction, reason="check", done=video.id in checked))
        return sorted(clips, key=lambda clip: clip["done"])

    def curve_point(self) -> dict[str, Any]:
        """Count the training labels, the model-assisted ones, and the correct predictions on the random sample."""
        records = self._records().values()
        random = {record.key.video for record in records if record.was_random}
        accepted = {record.key.video for record in records if record.is_accepted}
        edited = {record.key.video for record in records if record.has_labels}
        trained = [video for video in self.videos.values() if video.id in self._is_correct]
        random_hits = [self._is_correct[video.id] for video in trained if video.key in random]
        return {
            "num_labels": len({video.key for video in trained} | accepted),
            "num_chosen": len(edited - random),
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

    def results(self) -> pd.DataFrame:
        """Return one row per clip, whose ``source`` is ``hand``, ``accepted``, ``predicted`` or ``unknown``."""
        labels = self._labels()
        self._predict(self._usable.keys() - labels.keys())
        names = self.codings.current_names(set(chain(*self._predictions.values())))
        predictions = {}
        for id, predicted in self._predictions.items():
            if names.keys() >= set(predicted):
                predictions[id] = sorted({names[label] for label in predicted})

        accepted = {id for id, record in self._records().items() if record.is_accepted}
        rows = []
        for id, video in sorted(self._usable.items()):
            row = video.describe(subject=self._listed[id].group, clip=video.name, label="", source="unknown")
            if id in labels:
                row.update(label="|".join(labels[id]) or NO_CLASS, source="accepted" if id in accepted else "hand")
            elif id in predictions:
                row.update(label="|".join(predictions[id]) or NO_CLASS, source="predicted")
            rows.append(row)
        table = pd.DataFrame(rows, columns=["subject", "clip", "start", "end", "label", "source"])
        return table.dropna(axis="columns", how="all")

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield the merged labels as rows of a CSV that ``fit`` reads."""
        labels = self._labels()
        for id, video in sorted(self._usable.items()):
            row = video.describe(group=self._listed[id].group, subset=UNLABELED)
            if id in labels:
                subset = self._listed[id].subsets[0]
                row["label"] = "|".join(labels[id]) or NO_CLASS
                row["subset"] = "train" if subset == UNLABELED else subset
            yield row
