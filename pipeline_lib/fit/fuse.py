"""Fuse appearance and motion: evaluate each combination on held-out videos, and write the final model."""

import time
from collections import defaultdict
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from scipy.optimize import minimize
from scipy.special import log_softmax
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import f1_score, recall_score
from sklearn.preprocessing import StandardScaler
from sklearn.utils.class_weight import compute_sample_weight
from threadpoolctl import threadpool_limits

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.layout import FUSION_REPORT, FUSION_RESULTS, Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import (
    beside_digests,
    content_digest,
    distribution_versions,
    require_record,
    torch_versions,
)
from pipeline_lib.artifacts.stage import Stage, read_sidecar
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.registry import streams
from pipeline_lib.data.loading.batches import input_clip, to_model_input
from pipeline_lib.data.loading.dataset import ClipReader
from pipeline_lib.data.loading.index import ClipIndex, build_index
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.evaluation.evaluate import TrainedNetwork, load_trained
from pipeline_lib.fit.config import FusionSpec
from pipeline_lib.fit.model import Branch, FusedConfig, read_clips
from pipeline_lib.fit.report import report_html
from pipeline_lib.inference.video import JpegFlow, JpegVideo, memory_index
from pipeline_lib.models.io import save_weights
from pipeline_lib.motion.base import create_method
from pipeline_lib.tasks.classification.metrics import wilson_interval
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

INVERSE_REGULARIZATIONS = (0.001, 0.01, 0.1, 1.0)
"""The values of scikit-learn's ``C`` that are tried."""


def fit_classifier(
    features: np.ndarray, labels: np.ndarray, num_classes: int, inverse_regularization: float, balanced: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Fit logistic regression on standardized features.

    Returns:
        The weight (num_classes, D) and bias (num_classes,) for raw features. Classes without a video get a low logit.
    """
    weight, bias = np.zeros((num_classes, features.shape[1])), np.full(num_classes, -5.0)
    if len(set(labels)) == 1:
        bias[labels[0]] = 0.0
        return weight, bias
    scaler = StandardScaler().fit(features)
    model = LogisticRegression(C=inverse_regularization, class_weight="balanced" if balanced else None, max_iter=1000)
    model.fit(scaler.transform(features), labels)
    # For two classes scikit-learn has one row: the difference of their logits.
    signs = np.array([[-0.5], [0.5]]) if len(model.classes_) == 2 else np.ones((1, 1))
    weight[model.classes_] = signs * model.coef_ / scaler.scale_
    bias[model.classes_] = signs[:, 0] * model.intercept_ - weight[model.classes_] @ scaler.mean_
    return weight, bias


def calibrate(logits: Mapping[str, np.ndarray], labels: np.ndarray, balanced: bool) -> tuple[dict, np.ndarray]:
    """Find the non-negative weights of the branches' logits that minimize the cross-entropy of their sum.

    Returns:
        The weights by branch, and the (class-weighted) loss of each video.
    """
    stacked = np.stack(list(logits.values()), axis=-1).astype(np.float64)
    num_videos, num_classes, num_branches = stacked.shape
    # Smoothed as in Platt scaling, so that a branch without mistakes gets a finite weight.
    smoothing = num_classes / (num_classes - 1) / (num_videos + 2)
    targets = np.eye(num_classes)[labels] * (1 - smoothing) + smoothing / num_classes
    sample_weights = compute_sample_weight("balanced" if balanced else None, labels)

    def losses(weights: np.ndarray) -> np.ndarray:
        return np.asarray(-(targets * log_softmax(stacked @ weights, axis=1)).sum(axis=1) * sample_weights)

    # A single branch keeps a positive weight, so that its ranking survives however poor it is.
    bounds = [(0.0 if num_branches > 1 else 0.01, None)] * num_branches
    weights = minimize(lambda weights: losses(weights).mean(), np.ones(num_branches), bounds=bounds).x
    return dict(zip(logits, weights.tolist(), strict=True)), losses(weights)


def fusion_weights(logits: Mapping[str, np.ndarray], labels: np.ndarray, balanced: bool) -> dict[str, float]:
    """Choose calibrated weights from out-of-fold logits.

    The best branch is used alone, unless adding the others lowers the loss by more than one standard error.
    """
    singles = [calibrate({name: values}, labels, balanced) for name, values in logits.items()]
    single, single_losses = min(singles, key=lambda result: result[1].mean())
    joint, joint_losses = calibrate(logits, labels, balanced)
    gains = single_losses - joint_losses
    helps = gains.mean() > max(gains.std() / np.sqrt(len(gains)), 1e-3)
    return dict.fromkeys(logits, 0.0) | (joint if helps else single)


def bootstrap_interval(values: np.ndarray, groups: np.ndarray) -> tuple[float, float]:
    """Return the 95% interval of the mean of per-video values.

    It is the wider of a bootstrap over sources and one over videos, since few sources can agree by chance.
    """
    rng, bounds = np.random.default_rng(0), []
    for units in (np.unique(groups, return_inverse=True)[1], np.arange(len(values))):
        sums, counts = np.bincount(units, values), np.bincount(units)
        samples = (rng.integers(len(sums), size=len(sums)) for _ in range(2000))
        bounds += np.quantile([sums[rows].sum() / counts[rows].sum() for rows in samples], [0.025, 0.975]).tolist()
    return min(bounds), max(bounds)


def metrics(predictions: np.ndarray, labels: np.ndarray, groups: np.ndarray) -> dict[str, Any]:
    """Compute top-1 accuracy with its 95% interval, balanced accuracy and macro-F1, all in [0, 1]."""
    correct = predictions == labels
    # The bootstrap has no width at 100%, where Wilson's interval does.
    bounds = (*bootstrap_interval(correct.astype(float), groups), *wilson_interval(int(correct.sum()), len(correct)))
    options = {"labels": np.unique(labels), "average": "macro", "zero_division": 0}
    return {
        "top1": float(correct.mean()),
        "interval": [min(bounds), max(bounds)],
        "balanced_accuracy": float(recall_score(labels, predictions, **options)),
        "macro_f1": float(f1_score(labels, predictions, **options)),
    }


class Branches:
    """The videos that every branch has, and each branch's logits for the videos that a split holds out.

    Attributes:
        videos: The manifest's rows, with the class index as ``label``.
        seconds: Measured inference times per video, by role.
    """

    def __init__(self, spec: FusionSpec, layout: Layout) -> None:
        self.spec, self.layout = spec, layout
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.indexes = {role: self._index(*spec.frames[role]) for role in spec.runs}
        self.classes = self.indexes["student"].classes
        self.rows = {role: {id: row for row, id in enumerate(index.ids)} for role, index in self.indexes.items()}
        videos = read_table(layout.manifest(spec.dataset)).to_pandas().set_index("id").sort_index()
        ids = set.intersection(*map(set, self.rows.values()))
        if spec.fusion.backbone is not None:
            features = pd.concat([read_table(path).to_pandas() for path in spec.embedding_shards(layout)])
            features = features.set_index("id")["features"]
            ids &= set(features.index)
        self.videos = videos[videos.index.isin(ids)].copy()
        if spec.fusion.backbone is not None:
            self.features = np.stack(features[self.videos.index].tolist()).astype(np.float64)
        if several := [id for id, labels in self.videos["labels"].items() if len(labels) != 1]:
            raise UserError(f"{several[0]} does not have exactly one label, which a fusion needs.")
        self.labels = np.array([self.classes.index(labels[0]) for labels in self.videos["labels"]])
        self.logits, self.classifier = cache(self._logits), cache(self._classifier)

    def _index(self, frame_format: str, motion: str | None) -> ClipIndex:
        spec = self.spec
        shards = (spec.dataset, frame_format, motion, spec.num_shards)
        return build_index(self.layout, *shards, spec.final_split, "train+validation")

    def subset(self, split: int, name: str = "validation") -> np.ndarray:
        """Return the positions in ``videos`` of a split's subset."""
        return np.flatnonzero(self.videos[f"subset_{split}"] == name)

    def model(self, role: str, split: int) -> TrainedNetwork:
        """Load the model of a member."""
        path = self.layout.weights(self.spec.fusion.members[role], split, self.spec.runs[role][0])
        return load_trained(path, self.spec.device)

    def _classifier(self, split: int, inverse_regularization: float) -> tuple[np.ndarray, np.ndarray]:
        train = self.subset(split, "train")
        options = (len(self.classes), inverse_regularization, self.spec.fusion.class_weights)
        return fit_classifier(self.features[train], self.labels[train], *options)

    def _logits(self, branch: str | float, split: int) -> np.ndarray:
        """Predict a split's held-out videos with a member, or with the appearance classifier that has this ``C``."""
        rows = self.subset(split)
        if not isinstance(branch, str):
            weight, bias = self.classifier(split, branch)
            return np.asarray(self.features[rows] @ weight.T + bias)
        trained, logits = self.model(branch, split), []
        reader = ClipReader(self.indexes[branch], streams(trained.config.modality))
        with Progress(f"{branch} {split}", len(rows), "videos") as progress:
            for id in self.videos.index[rows]:
                start = time.perf_counter()
                logits.append(self._forward(trained, reader, self.rows[branch][id]))
                self.seconds[branch].append(time.perf_counter() - start)
                progress.advance()
        return np.reshape(logits, (len(rows), len(self.classes)))

    def _forward(self, trained: TrainedNetwork, reader: ClipReader, row: int) -> np.ndarray:
        clips = read_clips(reader, row, trained.sampling, self.spec.fusion.num_clips, self.spec.fusion.zoom)
        with torch.inference_mode():
            clip = input_clip(to_model_input(clips, trained.device), trained.config.modality)
            return np.asarray(trained.network(clip).mean(dim=0).cpu().numpy())

    def video(self, id: str) -> JpegVideo:
        """Return a video's frames as the student sees them."""
        index, row = self.indexes["student"], self.rows["student"][id]
        shard, first = Shard(index.frames_paths[index.shards[row]]), int(index.frames_first[row])
        jpegs = shard.read_frames(range(first, first + int(index.video_frames[row])))
        return JpegVideo.from_jpegs([bytes(jpeg) for jpeg in jpegs], index.video(row).fps, index.video(row).format_fps)

    def milliseconds(self) -> dict[str, float]:
        """Return the median inference time per video and branch, after decoding. The teacher's includes its flow."""
        teacher, seconds = self.model("teacher", 1), dict(self.seconds)
        if (motion := teacher.config.motion) is not None:
            method = create_method(motion, teacher.device if motion.uses_gpu else torch.device("cpu"), 1)
            seconds["teacher"] = []
            for video in map(self.video, self.videos.index[:: max(1, len(self.videos) // 8)]):
                start, index = time.perf_counter(), memory_index(video, JpegFlow(video, motion, method))
                self._forward(teacher, ClipReader(index, streams(teacher.config.modality)), 0)
                seconds["teacher"].append(time.perf_counter() - start)
        sidecars = [read_sidecar(path).get("figures", {}) for path in self.spec.embedding_shards(self.layout)]
        seconds["appearance"] = [value for figures in sidecars if (value := figures.get("seconds_per_video"))]
        return {name: 1000 * float(np.median(values)) for name, values in seconds.items() if values}

    def select(self, roles: tuple[str, ...], folds: list[int]) -> dict[str | float, float]:
        """Choose the weights of these branches, and the appearance classifier's ``C``, on the folds' predictions."""
        labels, balanced = self.labels[np.concatenate([self.subset(k) for k in folds])], self.spec.fusion.class_weights

        def out_of_fold(branch: str | float) -> np.ndarray:
            return np.concatenate([self.logits(branch, fold) for fold in folds])

        def loss(branch: float) -> float:
            return float(calibrate({"": out_of_fold(branch)}, labels, balanced)[1].mean())

        keys = {role: min(INVERSE_REGULARIZATIONS, key=loss) if role == "appearance" else role for role in roles}
        weights = fusion_weights({role: out_of_fold(key) for role, key in keys.items()}, labels, balanced)
        return {keys[role]: weight for role, weight in weights.items()}

    def predictions(self, roles: tuple[str, ...], split: int) -> np.ndarray:
        """Predict the classes of a split's held-out videos. Their labels take no part in the weights."""
        folds = [fold for fold in range(1, self.spec.num_folds + 1) if fold != split]
        weights = self.select(roles, folds) if "appearance" in roles else {roles[0]: 1.0}
        return np.asarray(np.sum([w * self.logits(key, split) for key, w in weights.items()], axis=0).argmax(axis=1))


def evaluate(branches: Branches, splits: list[int]) -> dict[str, Any]:
    """Compute the metrics of each branch and combination, and their predictions, on the splits' held-out videos."""
    has_backbone = branches.spec.fusion.backbone is not None
    names = ["teacher", "baseline", "student"]
    names = ["appearance", *names, "appearance + student", "appearance + teacher"] if has_backbone else names
    rows = np.concatenate([branches.subset(split) for split in splits])
    videos, labels, classes = branches.videos.iloc[rows], branches.labels[rows], np.array(branches.classes)
    groups = videos["group"].where(videos["group"] != "", videos.index).to_numpy(str)
    predicted = {
        name: np.concatenate([branches.predictions(tuple(name.split(" + ")), split) for split in splits])
        for name in names
    }
    final, other = ("appearance + student", "appearance") if has_backbone else ("student", "baseline")
    gains = (predicted[final] == labels).astype(float) - (predicted[other] == labels)
    columns = {"id": list(videos.index), "group": groups.tolist(), "label": classes[labels].tolist()}
    return {
        "models": {name: metrics(values, labels, groups) for name, values in predicted.items()},
        "final": final,
        "gain": {"over": other, "top1": gains.mean(), "interval": bootstrap_interval(gains, groups)},
        "videos": columns | {name: classes[values].tolist() for name, values in predicted.items()},
    }


def final_model(branches: Branches) -> tuple[FusedConfig, dict[str, torch.Tensor], dict[str, float]]:
    """Assemble the model of the final split. Return its config, its tensors and the weight of each branch."""
    spec, fusion = branches.spec, branches.spec.fusion
    roles = ("student",) if fusion.backbone is None else ("appearance", "student")
    weights = branches.select(roles, list(range(1, spec.num_folds + 1)))
    fields: dict[str, Any] = {"classes": branches.classes, "inputs": {}}
    tensors: dict[str, torch.Tensor] = {}
    for key, weight in weights.items():
        if weight and not isinstance(key, str):
            for name, values in zip(("weight", "bias"), branches.classifier(spec.final_split, key), strict=True):
                tensors[f"classifier.{name}"] = torch.tensor(weight * values, dtype=torch.float32)
            record = require_record(spec.embedding_shards(branches.layout)[0])
            fields["inputs"]["appearance"] = Branch(frame_format=record["frame_format"], sampling=record["sampling"])
            fields["backbone"] = fusion.backbone
        elif weight:
            student = branches.model("student", spec.final_split)
            tensors |= student.network.state_dict(prefix="student.") | {"motion_weight": torch.tensor(weight)}
            assert student.config.frame_format is not None
            fields["inputs"]["motion"] = Branch(
                frame_format=student.config.frame_format,
                sampling=student.sampling,
                num_clips=fusion.num_clips,
                zoom=fusion.zoom,
            )
            fields["student"] = student.config
    return FusedConfig(**fields), tensors, dict(zip(roles, weights.values(), strict=True))


def fuse(spec: FusionSpec, root: Path) -> None:
    """Write a fusion's ``model.safetensors``, ``results.json`` and ``report.html``."""
    layout = Layout(root)
    output, summary = layout.fusion(spec.name), layout.summary(spec.dataset)
    results_path, report_path = output.with_name(FUSION_RESULTS), output.with_name(FUSION_REPORT)
    splits = spec.evaluated_splits(read_summary(summary).subsets)
    torch.set_num_threads(spec.num_threads)
    paths = [summary, *spec.embedding_shards(layout)]
    for role, (seed, trained_splits) in spec.runs.items():
        paths += [layout.weights(spec.fusion.members[role], split, seed) for split in trained_splits]
    versions = torch_versions(choose_device(spec.device).type) | distribution_versions(["scikit-learn", "scipy"])
    with Stage("fuse", [__name__], output, [results_path, report_path]) as stage, threadpool_limits(spec.num_threads):
        if stage.reuse(spec.identity, {path: content_digest(path) for path in paths}, versions):
            return
        branches = Branches(spec, layout)
        config, tensors, weights = final_model(branches)
        held_out = {spec.final_split: "test", spec.num_folds + 1: "validation"}.get(splits[0], "folds")
        results = evaluate(branches, splits) | {
            "held_out": held_out,
            "num_folds": spec.num_folds,
            "num_train": len(branches.subset(spec.final_split, "train")),
            "classes": config.classes,
            "backbone": spec.fusion.backbone,
            "weights": weights,
        }
        milliseconds = branches.milliseconds()
        write_json(results_path, results)
        write_bytes(report_path, report_html(results, milliseconds, summary.parent, branches.video).encode())
        provenance = stage.record | beside_digests([results_path])
        save_weights(output, tensors, {"config": config.model_dump(mode="json"), "provenance": provenance})
        stage.finish({"milliseconds": milliseconds})
