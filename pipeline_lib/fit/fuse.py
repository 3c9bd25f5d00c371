"""Fuse appearance and motion: evaluate each combination on held-out videos, and write the final model."""

import itertools
import time
from collections import defaultdict
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import torch
from scipy.special import expit
from threadpoolctl import threadpool_limits

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.layout import FUSION_REPORT, FUSION_RESULTS, Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import (
    companion_digests,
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
from pipeline_lib.data.loading.sampling import DEFAULT_FPS
from pipeline_lib.data.video.in_memory import JpegVideo
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.evaluation.evaluate import TrainedNetwork, load_trained
from pipeline_lib.fit.config import FusionSpec
from pipeline_lib.fit.model import Branch, FusedConfig, read_clips
from pipeline_lib.fit.report import report_html
from pipeline_lib.fit.stacking import (
    Statistic,
    bootstrap_interval,
    calibrate,
    choose_thresholds,
    fit_classifier,
    fusion_weights,
    metrics,
    per_class,
)
from pipeline_lib.models.io import save_weights
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.report.parts import MAX_MISTAKES, Clip, Mistake
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

INVERSE_REGULARIZATIONS = (0.001, 0.01, 0.1, 1.0)
"""The values of scikit-learn's ``C`` that are tried."""


class Probe(NamedTuple):
    """A logistic regression on the frozen features ``start:stop``: the global ones, or the motion-pooled ones."""

    start: int
    stop: int
    inverse_regularization: float


Fused = tuple[FusedConfig, dict[str, torch.Tensor], dict[str, float]]
"""A model's config, its tensors and the weight of each branch."""


class Branches:
    """The videos that every branch has, and each branch's logits for the videos that a split holds out.

    Attributes:
        key: Digest of the job.
        roles: The branches of the final model.
        videos: The manifest's rows.
        labels: Their int class indices (N,), or bool (N, num_classes) if the student is multi-label.
        features: Frozen features by video id.
        embedding: The record of how they were computed.
        seconds: Measured inference times per video, by role.
    """

    rows_per_sample = 1

    def __init__(self, spec: FusionSpec, layout: Layout, key: str) -> None:
        self.spec, self.layout, self.key, self.balanced = spec, layout, key, spec.fusion.class_weights
        self.roles = ("student",) if spec.fusion.backbone is None else ("appearance", "student")
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.indexes = {role: self._index(*spec.frames[role]) for role in spec.runs}
        self.classes, self.multi_label = self.indexes["student"].classes, spec.multi_label
        self.rows = {role: {id: row for row, id in enumerate(index.ids)} for role, index in self.indexes.items()}
        videos = read_table(layout.manifest(spec.dataset)).to_pandas().set_index("id").sort_index()
        ids = set.intersection(*map(set, self.rows.values()))
        if spec.fusion.backbone is not None:
            features = pd.concat([read_table(path).to_pandas() for path in spec.embedding_shards(layout)])
            self.features = features.set_index("id")["features"]
            self.embedding = require_record(spec.embedding_shards(layout)[0])
            ids &= set(self.features.index)
        self.videos = videos[videos.index.isin(ids)].copy()
        self.labels = np.array([np.isin(self.classes, labels) for labels in self.videos["labels"]])
        if not self.multi_label and spec.window is None:
            if len(several := self.videos.index[self.labels.sum(axis=1) > 1]):
                raise UserError(f"{several[0]} has several labels. Let `flowdistill fit --force` rewrite the config.")
            self.labels = self.labels.argmax(axis=1)
        self.logits, self.classifier, self.select = cache(self._logits), cache(self._classifier), cache(self._select)

    def folds(self, but: int = 0) -> tuple[int, ...]:
        """Return the folds, without the split that is being evaluated."""
        return tuple(fold for fold in range(1, self.spec.num_folds + 1) if fold != but)

    def _features(self, rows: np.ndarray) -> np.ndarray:
        return np.stack(self.features[self.videos.index[rows]].tolist()).astype(np.float64)

    def _index(self, frame_format: str, motion: str | None) -> ClipIndex:
        spec = self.spec
        shards = (spec.dataset, frame_format, motion, spec.num_shards)
        return build_index(self.layout, *shards, spec.final_split, "train+validation", as_windows=False)

    def subset(self, split: int, name: str = "validation") -> np.ndarray:
        """Return the positions in ``videos`` of a split's subset."""
        return np.flatnonzero(self.videos[f"subset_{split}"] == name)

    def model(self, role: str, split: int) -> TrainedNetwork:
        """Load the model of a member."""
        path = self.layout.weights(self.spec.fusion.members[role], split, self.spec.runs[role][0])
        return load_trained(path, self.spec.device)

    def _training_set(self, split: int) -> tuple[np.ndarray, np.ndarray]:
        train = self.subset(split, "train")
        return self._features(train), self.labels[train]

    def _classifier(self, split: int, probe: Probe) -> tuple[np.ndarray, np.ndarray]:
        """Fit a probe, and return its weight for all features (num_classes, D) and its bias."""
        features, labels = self._training_set(split)
        options = (len(self.classes), probe.inverse_regularization, self.balanced)
        weight, bias = fit_classifier(features[:, probe.start : probe.stop], labels, *options)
        return np.pad(weight, [(0, 0), (probe.start, features.shape[1] - probe.stop)]), bias

    def _logits(self, branch: str | Probe, split: int) -> np.ndarray:
        """Predict a split's held-out videos with a member or a probe."""
        rows = self.subset(split)
        if not isinstance(branch, str):
            weight, bias = self.classifier(split, branch)
            return np.asarray(self._features(rows) @ weight.T + bias)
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

    def clip(self, video: JpegVideo) -> Clip:
        """Return the student's input for a video."""
        frames = read_clips(ClipReader(memory_index(video), ["rgb"]), 0, self.model("student", 1).sampling)["rgb"]
        return Clip(frames[0].numpy(), video.num_frames / (video.fps or DEFAULT_FPS))

    def finish(self) -> dict[str, float]:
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

    def _select(self, roles: tuple[str, ...], folds: tuple[int, ...]) -> dict[str | Probe, float]:
        """Choose the weights of these branches, and each probe's ``C``, on the folds' predictions."""
        labels = self.labels[np.concatenate([self.subset(fold) for fold in folds])]

        def out_of_fold(branch: str | Probe) -> np.ndarray:
            return np.concatenate([self.logits(branch, fold) for fold in folds])

        def loss(probe: Probe) -> float:
            return float(calibrate({probe: out_of_fold(probe)}, labels, self.balanced)[1].mean())

        branches: list[str | Probe] = [role for role in roles if role != "appearance"]
        if "appearance" in roles:
            # One regression on all features would let the weaker kind dilute the stronger one.
            for start, stop in itertools.pairwise(itertools.accumulate(self.embedding["widths"], initial=0)):
                branches.append(min((Probe(start, stop, value) for value in INVERSE_REGULARIZATIONS), key=loss))
        logits = {branch: out_of_fold(branch) for branch in branches}
        return fusion_weights(logits, labels, self.balanced, self.rows_per_sample)

    def fused(self, weights: Mapping[str | Probe, float], split: int) -> np.ndarray:
        """Return the weighted sum of the logits of a split's held-out videos."""
        return np.asarray(np.sum([weight * self.logits(key, split) for key, weight in weights.items()], axis=0))

    def _thresholds(self, weights: Mapping[str | Probe, float], folds: tuple[int, ...]) -> tuple[float, ...]:
        probabilities = expit(np.concatenate([self.fused(weights, fold) for fold in folds]))
        return choose_thresholds(probabilities, self.labels[np.concatenate([self.subset(fold) for fold in folds])])

    def _predictions(self, roles: tuple[str, ...], split: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the scores and decisions for a split's held-out videos, whose labels take no part in any choice."""
        folds = self.folds(but=split)
        if not self.multi_label:
            logits = self.fused(self.select(roles, folds) if "appearance" in roles else {roles[0]: 1.0}, split)
            return logits, logits.argmax(axis=1)
        probabilities = expit(self.fused(weights := self.select(roles, folds), split))
        return probabilities, probabilities >= self._thresholds(weights, folds)

    @staticmethod
    def gain(statistics: Mapping[str, Statistic], final: str, other: str, groups: np.ndarray) -> dict[str, Any]:
        """Compute by how much one model is ahead of another, with a paired 95% interval."""

        def difference(weights: np.ndarray) -> float:
            return statistics[final](weights) - statistics[other](weights)

        mean, interval = difference(np.ones(len(groups))), bootstrap_interval(difference, groups)
        return {"over": other, "mean": mean, "interval": interval}

    def evaluate(self, splits: list[int]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Evaluate each branch and combination on the splits. Return the results, and what only the report shows."""
        final, names = " + ".join(self.roles), list(self.spec.runs)
        names = ["appearance", *names, final, "appearance + teacher"] if len(self.roles) > 1 else names
        rows = np.concatenate([self.subset(split) for split in splits])
        videos, labels, classes = self.videos.iloc[rows], self.labels[rows], np.array(self.classes)
        groups = videos["group"].where(videos["group"] != "", videos.index).to_numpy(str)
        outputs, models, statistics = {}, {}, {}
        for name in names:
            parts = [self._predictions(tuple(name.split(" + ")), split) for split in splits]
            scores, decisions = outputs[name] = tuple(map(np.concatenate, zip(*parts, strict=True)))
            models[name], statistics[name] = metrics(scores, decisions, labels, groups)
        columns = {"label": labels} | {name: decisions for name, (_, decisions) in outputs.items()}
        table = {"id": list(videos.index), "group": groups.tolist()}
        table |= {key: ["|".join(np.atleast_1d(classes[row])) for row in values] for key, values in columns.items()}
        wrong = pd.DataFrame(table).query(f"label != `{final}`").groupby(["label", final])["id"].agg(["first", "count"])
        # One example of each of the most frequent confusions.
        frequent = wrong.sort_values("count", ascending=False, kind="stable").head(MAX_MISTAKES).reset_index()
        mistakes = [
            Mistake(label, predicted or "nothing", f"{count}×, such as {Path(id).name}", self.clip(self.video(id)))
            for label, predicted, id, count in frequent.to_numpy()
        ]
        return {
            "metric": "map" if self.multi_label else "top1",
            "models": models,
            "final": final,
            "gain": self.gain(statistics, final, "appearance" if len(self.roles) > 1 else names[-2], groups),
            "per_class": per_class(self.classes, outputs[final][0], outputs[final][1], labels)
            if self.multi_label
            else None,
            "num_evaluated": len(rows),
            "num_train": len(self.subset(self.spec.final_split, "train")),
            "videos": table,
        }, {"mistakes": mistakes}

    def final_model(self) -> Fused:
        """Assemble the model of the final split."""
        spec, fusion, index = self.spec, self.spec.fusion, self.indexes["student"]
        weights = self.select(self.roles, self.folds())
        fields: dict[str, Any] = {"classes": self.classes, "inputs": {}}
        fields["window"] = float(np.median(index.video_frames / np.where(index.fps > 0, index.fps, DEFAULT_FPS)))
        fields["thresholds"] = self._thresholds(weights, self.folds()) if self.multi_label else None
        tensors: dict[str, torch.Tensor] = {}
        probes = {key: weight for key, weight in weights.items() if isinstance(key, Probe) and weight}
        if probes:
            for position, name in enumerate(("classifier.weight", "classifier.bias")):
                terms = [weight * self.classifier(spec.final_split, key)[position] for key, weight in probes.items()]
                tensors[name] = torch.tensor(np.sum(terms, axis=0), dtype=torch.float32)
            fields["inputs"]["appearance"] = self.embedding["branch"]
            fields["backbone"] = fusion.backbone
        if weight := weights["student"]:
            student = self.model("student", spec.final_split)
            tensors |= student.network.state_dict(prefix="student.") | {"motion_weight": torch.tensor(weight)}
            assert student.config.frame_format is not None
            fields["inputs"]["motion"] = Branch(
                frame_format=student.config.frame_format,
                sampling=student.sampling,
                num_clips=fusion.num_clips,
                zoom=fusion.zoom,
            )
            fields["student"] = student.config
        by_role = {"appearance": sum(probes.values(), 0.0), "student": weight}
        return FusedConfig(**fields), tensors, {role: by_role[role] for role in self.roles}


def fuse(spec: FusionSpec, root: Path, kind: type[Branches] = Branches) -> None:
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
    stage = Stage("fuse", [kind.__module__], output, [results_path, report_path])
    with stage, threadpool_limits(spec.num_threads):
        if stage.reuse(spec.identity, {path: content_digest(path) for path in paths}, versions):
            return
        branches = kind(spec, layout, stage.record["digest"])
        if empty := [fold for fold in branches.folds() if not len(branches.subset(fold))]:
            raise UserError(f"Fold {empty[0]} of {spec.dataset} is empty. Use fewer folds, or add other groups.")
        config, tensors, weights = branches.final_model()
        results, shown = branches.evaluate(splits)
        results |= {
            "held_out": {spec.final_split: "test", spec.num_folds + 1: "validation"}.get(splits[0], "folds"),
            "num_folds": spec.num_folds,
            "classes": config.classes,
            "backbone": spec.fusion.backbone,
            "weights": weights,
        }
        milliseconds = branches.finish()
        write_json(results_path, results)
        write_bytes(report_path, report_html(results, milliseconds, summary.parent, **shown).encode())
        provenance = stage.record | companion_digests([results_path])
        save_weights(output, tensors, {"config": config.model_dump(mode="json"), "provenance": provenance})
        stage.finish({"milliseconds": milliseconds})
