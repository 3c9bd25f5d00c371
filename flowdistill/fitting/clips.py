"""Train and evaluate a clip classifier: build the targets and splits, predict held-out clips, and compute metrics."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from scipy.special import softmax
from sklearn.preprocessing import MultiLabelBinarizer
from sklearn.utils.class_weight import compute_sample_weight

from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.assemble import Fitted, assemble_model
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.calibration import choose_thresholds
from flowdistill.fitting.classifiers.cross_validation import (
    FeatureSource,
    SplitModel,
    cross_validate,
    group_folds,
    view_weights,
)
from flowdistill.fitting.classifiers.targets import NO_FOLD, Split, Splits, Targets
from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.fitting.features.embed import Embedder
from flowdistill.fitting.labels.reading import read_labels
from flowdistill.fitting.report import clips_report
from flowdistill.fitting.train import LabelKind
from flowdistill.runs.held_out import tabulate_predictions, write_clips
from flowdistill.runs.spec import FeatureSpec, FitSpec
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.schema import ACCEPTED, UNLABELED
from pipeline_lib.metrics.classification import ClassificationResult, evaluate_predictions, per_class
from pipeline_lib.metrics.intervals import paired_interval
from pipeline_lib.utils.errors import TooFewLabels
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import is_remote

NUM_INNER_FOLDS = 10


def inner_folds(groups: np.ndarray, present: np.ndarray) -> np.ndarray:
    """Assign training clips to grouped inner folds, making sure that no fold holds out an entire class.

    A head gives the lowest score to a class that it has never seen, so calibration would conclude that the head is
    useless. A class that falls into a single fold is therefore spread over all folds, and a class with only one clip is
    never held out.

    Args:
        groups: The group of each clip, of shape (N,).
        present: A boolean indicator matrix (N, num_classes) of the classes of each clip.

    Returns:
        The zero-based fold index (N,) of each clip, or ``NO_FOLD`` for a clip that is never held out.
    """
    folds = group_folds(groups, NUM_INNER_FOLDS)
    num_folds = folds.max() + 1 if folds.any() else NUM_INNER_FOLDS
    for is_member in (*present.T, ~present.any(axis=1)):
        rows = np.flatnonzero(is_member)
        if len(set(folds[rows])) == 1:
            # Consecutive clips tend to be the most similar, so they are kept in the same fold.
            folds[rows] = np.arange(len(rows)) * num_folds // len(rows)
    folds[present[:, present.sum(axis=0) == 1].any(axis=1)] = NO_FOLD

    if len(folds) > heads.MAX_DUAL_SAMPLES:
        # With this many clips, a single validation set of about 20% is enough. It is taken from the last folds, because
        # the first fold contains the largest group, which may be most of the data.
        return np.where(folds >= num_folds - 1 - num_folds // 6, 0, NO_FOLD)
    return folds


@dataclass(frozen=True)
class LabeledVideos:
    """The videos that have labels and features.

    Attributes:
        table: The manifest rows of the videos.
        classes: The class names.
        labels: int (N,) class indices or, if any video has several classes or none, bool (N, num_classes).
        groups: The group of each video, of shape (N,).
    """

    table: pd.DataFrame
    classes: list[str]
    labels: np.ndarray
    groups: np.ndarray

    @classmethod
    def from_manifest(cls, table: pd.DataFrame) -> "LabeledVideos":
        """Encode the labels and groups of the rows of a manifest."""
        binarizer = MultiLabelBinarizer(sparse_output=True)
        labels = binarizer.fit_transform(table["labels"]).astype(bool).toarray()
        if set(labels.sum(axis=1)) == {1}:
            labels = labels.argmax(axis=1)
        groups = table["group"].where(table["group"] != "", table["id"]).to_numpy(str)
        return cls(table.reset_index(drop=True), list(binarizer.classes_), labels, groups)

    @property
    def multi_label(self) -> bool:
        """Whether each class has its own sigmoid."""
        return self.labels.ndim == 2

    @property
    def present(self) -> np.ndarray:
        """The classes of each video, as bool (N, num_classes)."""
        return self.labels if self.multi_label else self.labels[:, None] == np.arange(len(self.classes))

    @property
    def targets(self) -> Targets:
        """The labels in the form that heads are fitted on."""
        states = self.labels.astype(np.int8) if self.multi_label else self.labels[:, None]
        num_states = 2 if self.multi_label else len(self.classes)
        return Targets(list(self.table["id"]), np.arange(len(states)), self.groups, states, num_states)

    def split(self, train_rows: np.ndarray, held_out_rows: np.ndarray, class_weights: bool) -> Split:
        """Build a split with its inner folds and sample weights.

        Args:
            train_rows: The positions of the training videos.
            held_out_rows: The positions of the videos to predict.
            class_weights: Give each class the same total weight. Multi-label clips always have equal weights.
        """
        rows = np.arange(len(self.labels))
        train = np.isin(rows, train_rows)
        folds = np.full(len(rows), NO_FOLD)
        folds[train] = inner_folds(self.groups[train], self.present[train])

        weights = train.astype(float)
        if class_weights and not self.multi_label:
            weights[train] = compute_sample_weight("balanced", self.labels[train])
        return Split(train, np.isin(rows, held_out_rows), folds, weights, weights)

    def rows(self, split: int, subset: str) -> np.ndarray:
        """Return the positions of a split's ``train`` or ``validation`` videos."""
        return np.flatnonzero(self.table[f"subset_{split}"] == subset)

    def names(self, labels: np.ndarray) -> list[str]:
        """Format labels or decisions as class names, joined by ``|``."""
        classes = np.array(self.classes)
        return ["|".join(np.atleast_1d(classes[row])) for row in labels]


class Predictions(NamedTuple):
    """The float32 class probabilities (N, num_classes) and the predicted labels of the videos in ``rows``."""

    rows: np.ndarray
    probabilities: np.ndarray
    decisions: np.ndarray

    @classmethod
    def concatenate(cls, parts: Iterable["Predictions"]) -> "Predictions":
        """Join the predictions of several folds."""
        return cls(*map(np.concatenate, zip(*parts, strict=True)))


def split_videos(spec: FitSpec, videos: LabeledVideos) -> Splits:
    """Read the splits of the manifest.

    Raises:
        TooFewLabels: If there are fewer than two classes, or no model can be both trained and evaluated.
    """
    if len(videos.classes) < 2:
        raise TooFewLabels(f"A model needs two classes, but the usable videos have {len(videos.classes)}.")

    def is_usable(number: int) -> bool:
        return len(videos.rows(number, "train")) >= 2 and len(videos.rows(number, "validation")) >= 1

    def split(number: int) -> Split:
        return videos.split(videos.rows(number, "train"), videos.rows(number, "validation"), spec.class_weights)

    folds = [split(number) for number in spec.folds if is_usable(number)]
    has_test_set = is_usable(spec.final_split)
    validation = split(spec.validation_split) if is_usable(spec.validation_split) and not has_test_set else None
    if not (folds or validation or has_test_set):
        raise TooFewLabels(
            f"The labeled videos ({len(videos.table)}) are from too few sources ({len(set(videos.groups))}) to "
            "train on some and evaluate on others. Label more videos, from another subject, scene or day."
        )

    splits = Splits(folds, validation, split(spec.final_split), has_test_set)
    present = videos.present
    if present[splits.final.train].any(axis=0).sum() < 2:
        raise TooFewLabels("A model needs two classes, but the videos outside the test set have fewer.")
    if not any(present[one.train].any(axis=0) @ present[one.held_out].any(axis=0) for one in splits.evaluated):
        raise TooFewLabels(
            "No held-out video has a class that is in its training set, because each class comes from a single source. "
            "Label each class in a second source, or correct the `group` column."
        )
    return splits


def _probabilities(model: SplitModel, rows: np.ndarray, encoders: Collection[str] | None) -> np.ndarray:
    """Return the class probabilities (len(rows), num_classes) using only the heads of ``encoders``."""
    states = softmax(model.logits(rows, model.fusion(encoders)), axis=2).astype(np.float32)
    is_one_softmax = states.shape[1] == 1
    return np.asarray(states[:, 0] if is_one_softmax else states[:, :, 1])


def thresholds(
    videos: LabeledVideos, model: SplitModel, encoders: Collection[str] | None = None
) -> tuple[float, ...] | None:
    """Choose the decision threshold of each class on the inner folds.

    Args:
        videos: The labeled videos.
        model: The heads of one split.
        encoders: The encoders to fuse. The default is all.

    Returns:
        A probability per class, or None if each video has exactly one class.
    """
    if not videos.multi_label:
        return None
    rows = np.flatnonzero(model.split.inner_folds != NO_FOLD)
    return choose_thresholds(_probabilities(model, rows, encoders), videos.labels[rows])


def predict_held_out(videos: LabeledVideos, model: SplitModel, encoders: Collection[str] | None = None) -> Predictions:
    """Predict the held-out videos of a split.

    Args:
        videos: The labeled videos.
        model: The heads of the split.
        encoders: The encoders to fuse. The default is all.
    """
    rows = np.flatnonzero(model.split.held_out)
    probabilities = _probabilities(model, rows, encoders)
    cutoffs = thresholds(videos, model, encoders)
    decisions = probabilities.argmax(axis=1) if cutoffs is None else probabilities >= cutoffs
    return Predictions(rows, probabilities, decisions)


@dataclass(frozen=True)
class ClipModels:
    """The fitted model of each split, together with the clips and the features that were available for training."""

    videos: LabeledVideos
    splits: Splits
    models: dict[Split, SplitModel]
    specs: dict[str, FeatureSpec]

    @classmethod
    def fit(cls, spec: FitSpec, videos: LabeledVideos, source: FeatureSource) -> "ClipModels":
        """Fit the heads of each split of the manifest.

        Args:
            spec: The run's settings, which define the split numbers and whether classes are balanced.
            videos: The labeled videos.
            source: The features of the videos.

        Raises:
            TooFewLabels: If no model can be both trained and evaluated.
        """
        splits = split_videos(spec, videos)
        return cls(videos, splits, cross_validate(videos.targets, splits.all, source, SplitModel), source.specs)

    @property
    def final(self) -> SplitModel:
        """The model that is saved."""
        return self.models[self.splits.final]

    def predict(self, encoders: Collection[str] | None = None) -> Predictions:
        """Predict the videos of the evaluation using ``encoders``. The default of all gives the reported result."""
        models = [self.models[split] for split in self.splits.evaluated]
        return Predictions.concatenate(predict_held_out(self.videos, model, encoders) for model in models)

    def evaluate(self, predictions: Predictions) -> ClassificationResult:
        """Compute the metrics of held-out predictions."""
        labels = self.videos.labels[predictions.rows]
        groups = self.videos.groups[predictions.rows]
        return evaluate_predictions(predictions.probabilities, predictions.decisions, labels, groups)


def summarize(fitted: ClipModels) -> FitEvaluation:
    """Evaluate each encoder separately, and the late fusion of all encoders, on the held-out videos."""
    videos = fitted.videos
    encoders = sorted({feature.encoder for feature in fitted.specs.values()})
    scored = {encoder: fitted.evaluate(fitted.predict([encoder])) for encoder in encoders}

    fusion = fitted.final.fusion()
    final = " + ".join(sorted({key.feature.encoder for key in fusion.weights}))
    predictions = fitted.predict()
    if len(encoders) > 1:
        if final in scored:
            # Each fold selects its own encoders, so these metrics can differ from the single-encoder metrics.
            final = f"{final} (selected)"
        scored[final] = fitted.evaluate(predictions)

    gain = None
    if {"appearance", "motion"} <= set(encoders):
        # A plug-in's gain must not be credited to motion.
        both = scored[final] if len(encoders) == 2 else fitted.evaluate(fitted.predict(["appearance", "motion"]))
        difference = paired_interval(both.estimate, scored["appearance"].estimate)
        gain = {"mean": difference.value, "interval": [difference.low, difference.high]}

    class_metrics = None
    if videos.multi_label:
        labels = videos.labels[predictions.rows]
        class_metrics = per_class(videos.classes, predictions.probabilities, predictions.decisions, labels)

    return FitEvaluation(
        metric="map" if videos.multi_label else "top1",
        models={name: result.metrics | {"interval": result.interval[1:]} for name, result in scored.items()},
        final=final,
        gain=gain,
        per_class=class_metrics,
        held_out=fitted.splits.held_out,
        num_folds=len(fitted.splits.folds),
        num_evaluated=len(predictions.rows),
        num_train=int(fitted.splits.final.train.sum()),
        classes=videos.classes,
        weights=view_weights(fusion, fitted.specs),
    )


def predictions_table(fitted: ClipModels) -> pd.DataFrame:
    """List the held-out predictions of the fused model that the metrics are computed from, sorted by id.

    The columns are ``id``, ``video`` (the file), ``start`` and ``end`` (NaN for a whole file), ``group``, ``label``,
    ``prediction`` and ``probabilities``.
    """
    videos = fitted.videos
    predictions = fitted.predict()
    rows = videos.table.iloc[predictions.rows]
    table = rows[["id", "path", "start", "end"]].rename(columns={"path": "video"})
    table["group"] = videos.groups[predictions.rows]
    table["label"] = videos.names(videos.labels[predictions.rows])
    table["prediction"] = videos.names(predictions.decisions)
    table["probabilities"] = list(predictions.probabilities.astype(np.float32))
    return table.sort_values("id", ignore_index=True)


@dataclass(frozen=True)
class FittedClips(Fitted):
    """A clip classifier. Its ``predictions`` are the result of ``predictions_table``."""

    predictions: pd.DataFrame

    def write_held_out(self, path: Path, run: Path) -> None:
        """Write a row for each held-out clip."""
        videos = [video if is_remote(video) else relative_path(video, run) for video in self.predictions["video"]]
        write_clips(path, tabulate_predictions(self.predictions.assign(video=videos), self.results.classes))


def fit_clips(spec: FitSpec) -> FittedClips:
    """Train and evaluate a clip classifier on the cached features.

    Args:
        spec: The labeled videos and the encoders.

    Raises:
        TooFewLabels: If no model can be both trained and evaluated.
    """
    manifest = read_table(spec.manifest / MANIFEST).to_pandas()
    store = FeatureStore(spec)
    is_labeled = manifest[f"subset_{spec.final_split}"].isin(["train", "validation"])
    is_usable = (manifest["status"] == ACCEPTED) & manifest["id"].isin(store.ids)
    videos = LabeledVideos.from_manifest(manifest[is_labeled & is_usable])

    fitted = ClipModels.fit(spec, videos, store)
    final = fitted.final
    config, tensors = assemble_model(
        spec, final, final.fusion(), store, tuple(videos.classes), thresholds(videos, final)
    )

    results = replace(summarize(fitted), backbone=spec.backbone, rejected=store.rejected)
    predictions = predictions_table(fitted)
    report = clips_report(results, predictions, store, spec)
    is_unlabeled = manifest[f"subset_{spec.validation_split}"] == UNLABELED
    samples = manifest[["id"]].assign(label=manifest["labels"].map("|".join).mask(is_unlabeled))
    return FittedClips(config, tensors, results, report, samples, predictions)


CLIPS = LabelKind(read_labels, Embedder, lambda spec, _: fit_clips(spec))
"""The steps of a fit on clips, whose labels are all in the manifest."""
