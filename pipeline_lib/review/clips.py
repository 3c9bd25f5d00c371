"""Review the labels of trimmed clips: the Label and Check views."""

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import compress
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from sklearn.preprocessing import MultiLabelBinarizer

from pipeline_lib.artifacts.layout import FUSION_PREDICTIONS, Layout
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.fusions import NAME, FusionSpec
from pipeline_lib.data.labels.edits import ClipKey, Edit, held_out_subset, latest_labels
from pipeline_lib.data.labels.tables import NO_CLASS
from pipeline_lib.data.manifest.build import list_videos
from pipeline_lib.data.manifest.schema import TEST, UNLABELED
from pipeline_lib.fit.embed import Embeddings
from pipeline_lib.review.selection import choose_batch, decisions, label_margins, leave_one_out, project
from pipeline_lib.review.videos import usable_videos

logger = logging.getLogger(__name__)

Labels = tuple[str, ...]


def _is_multi_label(labels: Sequence[Labels]) -> bool:
    return any(len(names) != 1 for names in labels)


def _targets(labels: Sequence[Labels], classes: Sequence[str]) -> np.ndarray:
    return np.asarray(MultiLabelBinarizer(classes=classes).fit_transform(labels), bool)


class Clips:
    """The clips of a run. Each method takes the edits that are in effect, and applies them over the user's labels.

    Attributes:
        videos: The clips that may be edited, by handle. Held-out clips are not among them.
    """

    kind = "clips"
    actions = ("label", "unlabel", "skip")

    def __init__(self, dataset: DatasetConfig, spec: FusionSpec, layout: Layout) -> None:
        _, listed = list_videos(spec.fusion.dataset, dataset)
        self._listed = {video.id: video for video in listed}
        self._held_out_subset = held_out_subset({video.subsets[0] for video in listed})
        self._held_out_groups = {video.group for video in listed if video.subsets[0] == self._held_out_subset} - {""}
        self._usable = {}
        for id, video in usable_videos(spec, layout).items():
            if id in self._listed:
                original = self._listed[id]
                key = ClipKey(video.key.content, original.start, original.end)
                self._usable[id] = video._replace(name=original.names[0], key=key)
        if len(self._usable) < len(listed):
            logger.warning(f"{len(listed) - len(self._usable)} videos are unusable or new since the last `fit`.")

        embeddings = Embeddings(spec, layout)
        editable = [self._usable[id] for id in embeddings.ids if id in self._usable and self._is_editable(id)]
        # The order of the digests is random, and does not change when videos are added or moved.
        self.videos = dict(sorted({video.handle: video for video in editable}.items()))
        self._points = project(embeddings, [video.id for video in self.videos.values()])
        self._is_correct: dict[str, bool] = {}
        predictions = layout.fusion(NAME).with_name(FUSION_PREDICTIONS)
        if predictions.is_file():
            rows = read_table(predictions).select(["id", "label", "prediction"]).to_pylist()
            self._is_correct = {row["id"]: row["label"] == row["prediction"] for row in rows}

    def _is_editable(self, id: str) -> bool:
        """Return false for what measures the model, and for what would leak into training if it were labeled."""
        video = self._listed[id]
        if video.subsets[0] == UNLABELED:
            return video.group not in self._held_out_groups and Path(video.names[0]).parent.name.lower() != TEST
        return video.subsets[0] != self._held_out_subset

    def _labels(self, edits: Sequence[Edit]) -> dict[str, Labels]:
        """Return the current labels by id, of the clips that have them."""
        latest = latest_labels(edits)
        labels = {}
        for id, video in self._usable.items():
            subset = self._listed[id].subsets[0]
            edit = None if subset == self._held_out_subset else latest.get(video.key)
            if edit is None and subset != UNLABELED:
                labels[id] = self._listed[id].labels
            elif edit is not None and edit.action == "label":
                labels[id] = edit.labels
        return labels

    def state(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the labels. Classes keep their order, and so their keys, when others are added."""
        labels = self._labels(edits)
        counts = Counter(name for names in labels.values() for name in names)
        classes = sorted({name for video in self._listed.values() for name in video.labels})
        classes += [name for edit in edits for name in edit.labels]
        num_labeled = sum(video.id in labels for video in self.videos.values())
        return {
            "classes": [{"name": name, "count": counts[name]} for name in dict.fromkeys(classes)],
            "multi_label": _is_multi_label(list(labels.values())),
            "num_unlabeled": len(self.videos) - num_labeled,
            "progress": f"{num_labeled:,} of {len(self.videos):,} labeled",
        }

    def batch(self, edits: Sequence[Edit], size: int) -> list[dict[str, Any]]:
        """Choose the clips to label next. Skipped clips come back only when nothing else is left."""
        labels = self._labels(edits)
        videos = list(self.videos.values())
        is_labeled = np.array([video.id in labels for video in videos])
        skipped = {edit.key for edit in edits}
        is_new = ~is_labeled & [video.key not in skipped for video in videos]
        pool = np.flatnonzero(is_new if is_new.any() else ~is_labeled)
        known = [labels[video.id] for video in videos if video.id in labels]
        classes = sorted({name for names in known for name in names})
        targets = _targets(known, classes)
        clips = []
        for choice in choose_batch(
            self._points, np.flatnonzero(is_labeled), targets, pool, size, _is_multi_label(known)
        ):
            video = videos[choice.row]
            prediction = None if choice.suggestion is None else list(compress(classes, choice.suggestion))
            clips.append(video.describe() | {"reason": choice.reason, "prediction": prediction})
        return clips

    def suspects(self, edits: Sequence[Edit]) -> list[dict[str, Any]]:
        """List the labeled clips, those most likely to be wrong first. Clips that were checked already come last."""
        labels = self._labels(edits)
        videos = [video for video in self.videos.values() if video.id in labels]
        known = [labels[video.id] for video in videos]
        classes = sorted(set().union(*known))
        if len(classes) < 2:
            return []
        targets = _targets(known, classes)
        multi_label = _is_multi_label(known)
        points = self._points[[video.id in labels for video in self.videos.values()]]
        scores = leave_one_out(points, targets, multi_label)
        predictions = decisions(scores, multi_label)
        checked = {key for key, edit in latest_labels(edits).items() if edit.reason == "check"}
        clips = []
        for row in np.argsort(label_margins(scores, targets, multi_label)):
            prediction = list(compress(classes, predictions[row]))
            clip = {"labels": known[row], "prediction": prediction, "reason": "check"}
            clips.append(videos[row].describe() | clip | {"done": videos[row].key in checked})
        return sorted(clips, key=lambda clip: clip["done"])

    def curve_point(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the model's labels and those that it had a say in, and measure its accuracy on the random ones."""
        random = {edit.key for edit in edits if edit.reason == "random"}
        trained = [video for video in self.videos.values() if video.id in self._is_correct]
        random_hits = [self._is_correct[video.id] for video in trained if video.key in random]
        return {
            "num_labels": len(trained),
            "num_chosen": len(latest_labels(edits).keys() - random),
            "num_random": len(random_hits),
            "random_accuracy": fmean(random_hits) if random_hits else None,
        }

    def rows(self, edits: Sequence[Edit]) -> Iterator[dict[str, Any]]:
        """Yield the merged labels as rows of a CSV that ``fit`` reads."""
        labels = self._labels(edits)
        for id, video in sorted(self._usable.items()):
            row = video.describe() | {"group": self._listed[id].group, "subset": UNLABELED}
            if id in labels:
                subset = self._listed[id].subsets[0]
                row["label"] = "|".join(labels[id]) or NO_CLASS
                row["subset"] = "train" if subset == UNLABELED else subset
            yield row
