"""Evaluate features by nearest-neighbor retrieval and k-NN classification.

This is the usual protocol for self-supervised video models (Xu et al. 2019, "Self-supervised Spatiotemporal Learning
via Video Clip Order Prediction", section 4.4; Han et al. 2020, CoCLR, section 4.3). A video's feature is the mean over
its clips. Validation videos query the training videos by cosine similarity, and R@k is the fraction of queries with a
video of their class among the k nearest. k-NN votes are weighted as in Wu et al. 2018 (section 3.4).
"""

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import content_digest
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.evaluation.evaluate import Evaluator, load_evaluator
from pipeline_lib.evaluation.pooled import pooled_features
from pipeline_lib.evaluation.results import NUM_NEIGHBORS, read_metrics, write_metrics
from pipeline_lib.evaluation.stage_modules import retrieval_modules
from pipeline_lib.utils.errors import UserError

RANKS = (1, 5, 10)
VOTE_TEMPERATURE = 0.07
QUERIES_AT_ONCE = 512


def _add_features(run: Evaluator, index: ClipIndex, subset: str, journal: Journal) -> None:
    """Append each unfinished video's L2-normalized mean clip feature, float32 (C,), to the journal."""
    training = run.specification.training
    forward = pooled_features(run.trained.network, training.modality)
    done = {entry.item["id"] for entry in journal.entries if entry.item["subset"] == subset}
    with Progress(f"{subset} features {training.experiment}", len(index), "videos", initial=len(done)) as progress:
        for video_outputs in run.outputs(index, forward, done):
            # The clips are added one by one, because the sum must not depend on how they are divided into batches.
            unit = F.normalize(functools.reduce(torch.add, video_outputs.outputs), dim=0)
            journal.append(
                {"subset": subset, "id": index.ids[video_outputs.row]}, [unit.numpy().astype("<f4").tobytes()]
            )
            progress.advance()


def _features(journal: Journal, index: ClipIndex, subset: str) -> np.ndarray:
    """Return the features of all videos in index order, float32 (N, C)."""
    places = {(entry.item["subset"], entry.item["id"]): place for place, entry in enumerate(journal.entries)}
    stored = np.memmap(journal.blob, "<f4", "r").reshape(len(journal.entries), -1)
    features: np.ndarray = stored[[places[subset, id] for id in index.ids]]
    return features


def neighbor_figures(
    queries: np.ndarray,
    query_labels: Sequence[tuple[int, ...]],
    gallery: np.ndarray,
    gallery_labels: Sequence[tuple[int, ...]],
    num_classes: int,
) -> dict[str, float]:
    """Compute retrieval and k-NN metrics. Ties go to the earlier gallery video.

    Args:
        queries: L2-normalized float32 (Q, C).
        query_labels: The classes of each query. Matching any one of them counts.
        gallery: L2-normalized float32 (G, C), G ≥ 1.
        gallery_labels: The classes of each gallery video.
        num_classes: Number of classes.

    Returns:
        ``recall_at_1``, ``recall_at_5``, ``recall_at_10`` and ``knn_top1``, each in [0, 1].
    """
    marks = np.zeros((len(gallery), num_classes), dtype=np.float64)
    for row, labels in enumerate(gallery_labels):
        marks[row, list(labels)] = 1.0
    is_query_class = np.zeros((len(queries), num_classes), dtype=bool)
    for row, labels in enumerate(query_labels):
        is_query_class[row, list(labels)] = True
    num_hits = dict.fromkeys(RANKS, 0)
    right = 0
    depth = min(max(*RANKS, NUM_NEIGHBORS), len(gallery))
    for first in range(0, len(queries), QUERIES_AT_ONCE):
        chunk = slice(first, first + QUERIES_AT_ONCE)
        similarity = queries[chunk] @ gallery.T
        nearest = np.argsort(-similarity, axis=1, kind="stable")[:, :depth]
        hits: np.ndarray = (marks[nearest] * is_query_class[chunk, None, :]).sum(axis=2) > 0.0
        for rank in RANKS:
            num_hits[rank] += int(hits[:, :rank].any(axis=1).sum())
        voters = nearest[:, :NUM_NEIGHBORS]
        weights = np.exp((np.take_along_axis(similarity, voters, axis=1).astype(np.float64) - 1.0) / VOTE_TEMPERATURE)
        votes = (weights[:, :, None] * marks[voters]).sum(axis=1)
        right += int(np.take_along_axis(is_query_class[chunk], votes.argmax(axis=1)[:, None], axis=1).sum())
    figures = {f"recall_at_{rank}": num_hits[rank] / len(queries) for rank in RANKS}
    return {**figures, "knn_top1": right / len(queries)}


def retrieve(specification: EvaluationSpec, root: Path, output: Path, num_workers: int | None = None) -> dict[str, Any]:
    """Write a run's ``retrieval.json`` and return its content. An interrupted call resumes.

    ``output`` is the file to write. The other arguments are as in ``evaluate``.
    """
    training = specification.training
    modules = retrieval_modules(training.model.name, specification.task)
    with Stage("retrieve", modules, output, root=root) as stage:
        run = load_evaluator(specification, root, num_workers)
        gallery, queries = (run.index(subset) for subset in ("train", "validation"))
        if gallery.classes != queries.classes:
            raise UserError(f"{run.summary}: train and validation differ in their classes.")
        parameters = run.parameters(gallery=gallery, queries=queries)
        if stage.reuse(parameters, run.inputs(gallery, queries), run.versions()):
            return read_metrics(output)
        with Journal(output, stage.record["digest"]) as journal:
            subsets = {"train": gallery, "validation": queries}
            for subset, index in subsets.items():
                _add_features(run, index, subset, journal)
            known, asked = (_features(journal, index, subset) for subset, index in subsets.items())
            figures = neighbor_figures(asked, queries.labels, known, gallery.labels, len(gallery.classes))
            resumed = journal.num_resumed
            journal.remove()
        record = run.names() | {
            "manifest": content_digest(run.summary),
            "num_queries": len(queries),
            "num_gallery": len(gallery),
            "num_features": int(known.shape[1]),
            "metrics": figures,
            "provenance": stage.record,
        }
        write_metrics(output, record)
        stage.finish({"videos": len(gallery) + len(queries), "resumed_videos": resumed})
    return record
