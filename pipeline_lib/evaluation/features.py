"""Pooled features of videos: stored with their t-SNE embedding (S3D-G, section 4.5), or used for retrieval.

``features.parquet`` has the columns ``id``, ``labels`` (class names), one float32 vector column per layer, and
``tsne/ENDPOINT`` with 2D coordinates, which are null for videos outside the t-SNE sample.

S3D-G's paper embeds 2,200 Something-Something validation videos with t-SNE (van der Maaten and Hinton 2008), but gives
neither the pooling nor the settings. We average over time, space and clips, reduce to 50 principal components, and use
a perplexity of 30, PCA initialization and a fixed seed.

Retrieval follows the usual protocol for self-supervised video models (Xu et al. 2019, "Self-supervised Spatiotemporal
Learning via Video Clip Order Prediction", section 4.4; Han et al. 2020, CoCLR, section 4.3). A video's feature is the
mean over its clips. Validation videos query the training videos by cosine similarity, and R@k is the fraction of
queries with a video of their class among the k nearest. k-NN votes are weighted as in Wu et al. 2018 (section 3.4).
"""

import functools
import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute
import torch
import torch.nn.functional as F
from sklearn.decomposition import PCA
from sklearn.manifold import TSNE
from torch import nn

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.provenance import content_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import ROWS_AT_A_TIME, write_table
from pipeline_lib.config.job_specs import EvaluationSpec, FeaturesSpec
from pipeline_lib.config.stage_modules import features_modules
from pipeline_lib.data.loading.batches import input_clip
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.evaluation.evaluate import load_evaluator
from pipeline_lib.models.base import pooled
from pipeline_lib.tasks.base import Forward, VideoOutputs
from pipeline_lib.tasks.files import MAP, NUM_NEIGHBORS, PartialPredictions, overflow_error, read_metrics

logger = logging.getLogger(__name__)


def pooled_features(network: nn.Module, modality: str, endpoints: Sequence[str] = ()) -> Forward:
    """Return a function that maps a batch to its pooled features, a float64 CPU tensor of shape (B, C).

    The features of ``endpoints`` are concatenated. The default is the last layer before the logits.
    """
    last: str = network.endpoints[-2]  # type: ignore[index, assignment]
    names: list[str] = network.check_names(list(dict.fromkeys(endpoints or [last])))  # type: ignore[operator]

    def features(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        outputs: dict[str, torch.Tensor] = network.forward_features(input_clip(batch, modality), names)  # type: ignore[operator]
        rows = torch.cat([pooled(outputs[name].float()) for name in names], dim=1).cpu().double()
        if not rows.isfinite().all():
            raise overflow_error("the features")
        return rows

    return features


RANKS = (1, 5, 10)
VOTE_TEMPERATURE = 0.07
QUERIES_AT_ONCE = 512


def _clip_sum(video: VideoOutputs) -> torch.Tensor:
    """Add up the clips one by one, so that the sum does not depend on how they are divided into batches."""
    total: torch.Tensor = functools.reduce(torch.add, video.outputs)
    return total


def _unit_feature(video: VideoOutputs) -> list[np.ndarray]:
    return [F.normalize(_clip_sum(video), dim=0).float().numpy()]


def _multi_hot(labels: Sequence[tuple[int, ...]], num_classes: int) -> np.ndarray:
    targets = np.zeros((len(labels), num_classes), dtype=bool)
    for row, classes in enumerate(labels):
        targets[row, list(classes)] = True
    return targets


def neighbor_metrics(
    queries: np.ndarray,
    query_labels: Sequence[tuple[int, ...]],
    gallery: np.ndarray,
    gallery_labels: Sequence[tuple[int, ...]],
    num_classes: int,
) -> dict[str, float]:
    """Compute ``recall_at_{1,5,10}`` and ``knn_top1``, in [0, 1], from L2-normalized features.

    They are float32 (Q, C) and (G, C). Matching any one label of a query counts. Ties go to the earlier gallery video.
    """
    marks = _multi_hot(gallery_labels, num_classes)
    is_query_class = _multi_hot(query_labels, num_classes)
    num_hits = dict.fromkeys(RANKS, 0)
    right = 0
    depth = min(max(*RANKS, NUM_NEIGHBORS), len(gallery))
    for first in range(0, len(queries), QUERIES_AT_ONCE):
        chunk = slice(first, first + QUERIES_AT_ONCE)
        similarity = queries[chunk] @ gallery.T
        nearest = np.argsort(-similarity, axis=1, kind="stable")[:, :depth]
        hits: np.ndarray = (marks[nearest] & is_query_class[chunk, None, :]).any(axis=2)
        for rank in RANKS:
            num_hits[rank] += int(hits[:, :rank].any(axis=1).sum())
        voters = nearest[:, :NUM_NEIGHBORS]
        weights = np.exp((np.take_along_axis(similarity, voters, axis=1).astype(np.float64) - 1.0) / VOTE_TEMPERATURE)
        votes = (weights[:, :, None] * marks[voters]).sum(axis=1)
        right += int(np.take_along_axis(is_query_class[chunk], votes.argmax(axis=1)[:, None], axis=1).sum())
    metrics = {f"recall_at_{rank}": num_hits[rank] / len(queries) for rank in RANKS}
    return {**metrics, "knn_top1": right / len(queries)}


def retrieve(spec: EvaluationSpec, root: Path, output: Path, num_workers: int | None = None) -> dict[str, Any]:
    """Write a run's ``retrieval.json`` and return its content. An interrupted call resumes.

    ``output`` is the file to write. The other arguments are as in ``evaluate``.
    """
    training = spec.training
    modules = features_modules(training.model.name, spec.task)
    with Stage("retrieve", modules, output, root=root) as stage:
        run = load_evaluator(spec, root, num_workers)
        gallery, queries = (run.index(subset) for subset in ("train", "validation"))
        parameters = run.parameters(gallery=gallery, queries=queries)
        if stage.reuse(parameters, run.inputs(gallery, queries), run.versions()):
            return read_metrics(output)
        with PartialPredictions(output, stage.record["digest"]) as part:
            forward = pooled_features(run.trained.network, training.modality)
            run.predict(gallery, forward, _unit_feature, part, "train features")
            run.predict(queries, forward, _unit_feature, part, "validation features")
            gallery_features = np.stack([feature for (feature,) in part.read(gallery.ids)])
            query_features = np.stack([feature for (feature,) in part.read(queries.ids)])
            metrics = neighbor_metrics(
                query_features, queries.labels, gallery_features, gallery.labels, len(gallery.classes)
            )
            part.journal.remove()
        record = run.names() | {
            "manifest": content_digest(run.summary),
            "num_queries": len(queries),
            "num_gallery": len(gallery),
            "num_features": int(gallery_features.shape[1]),
            "metrics": metrics,
            "provenance": stage.record,
        }
        write_checked_json(output, record)
        stage.finish({"videos": len(gallery) + len(queries), "resumed_videos": part.resumed})
    return record


MOST_ON_MAP = 2200
"""Maximum number of videos in the t-SNE embedding, as in the paper."""
COMPONENTS = 50
PERPLEXITY = 30.0
FEWEST_ON_MAP = 5


def on_map(num_videos: int) -> np.ndarray:
    """Return the rows to embed: all, or a sample of ``MOST_ON_MAP`` with a fixed seed."""
    return np.sort(np.random.default_rng(0).permutation(num_videos)[:MOST_ON_MAP])


def tsne(features: np.ndarray) -> np.ndarray:
    """Embed features (N, C), N ≥ ``FEWEST_ON_MAP``, as float32 (N, 2). Only local distances are meaningful."""
    values = features.astype(np.float64)
    if not np.ptp(values, axis=0).any():
        # All videos are alike: scikit-learn would divide by their spread, and crash.
        return np.zeros((len(values), 2), np.float32)
    components = PCA(min(COMPONENTS, *values.shape), svd_solver="full").fit_transform(values)
    # The map starts from two components, also where there is one feature.
    components = np.pad(components, ((0, 0), (0, max(0, 2 - components.shape[1]))))
    # Fewer neighbors than the perplexity cannot be: a third of the videos, as van der Maaten's own code has it.
    perplexity = min(PERPLEXITY, (len(values) - 1) / 3)
    embedding: np.ndarray = TSNE(2, perplexity=perplexity, init="pca", random_state=0).fit_transform(components)
    return embedding.astype(np.float32)


def _vectors(values: np.ndarray) -> pa.Array:
    """Convert float32 (N, C) to a list column, with null for rows of NaN."""
    rows = pa.FixedSizeListArray.from_arrays(pa.array(values.reshape(-1), pa.float32()), values.shape[1])
    missing = np.isnan(values).all(axis=1)
    return pa.compute.if_else(pa.array(~missing), rows, pa.scalar(None, rows.type)) if missing.any() else rows


def _read_layers(part: PartialPredictions, ids: Sequence[str], widths: Mapping[str, int]) -> dict[str, np.ndarray]:
    """Return the float32 features (len(ids), C) of each layer."""
    features = np.stack([row for (row,) in part.read(ids)])
    return dict(zip(widths, np.split(features, np.cumsum(list(widths.values()))[:-1], axis=1), strict=True))


def _tables(index: ClipIndex, part: PartialPredictions, widths: Mapping[str, int]) -> Iterator[pa.Table]:
    """Compute each layer's t-SNE embedding and yield the table in chunks."""
    sampled = on_map(len(index))
    maps = {}
    if len(sampled) < FEWEST_ON_MAP:
        logger.warning(f"{len(index)} videos are too few for t-SNE")
    else:
        for name, values in _read_layers(part, [index.ids[row] for row in sampled], widths).items():
            maps[name] = np.full((len(index), 2), np.nan, np.float32)
            maps[name][sampled] = tsne(values)
    for first in range(0, len(index), ROWS_AT_A_TIME):
        rows = range(first, min(first + ROWS_AT_A_TIME, len(index)))
        ids = [index.ids[row] for row in rows]
        labels = []
        for row in rows:
            labels.append([index.classes[label] for label in index.labels[row]])
        yield pa.table(
            {
                "id": pa.array(ids, pa.string()),
                "labels": pa.array(labels, pa.list_(pa.string())),
                **{name: _vectors(values) for name, values in _read_layers(part, ids, widths).items()},
                **{f"{MAP}{name}": _vectors(points[rows.start : rows.stop]) for name, points in maps.items()},
            }
        )


def _mean_feature(video: VideoOutputs) -> list[np.ndarray]:
    return [(_clip_sum(video) / len(video.outputs)).float().numpy()]


def store_features(spec: FeaturesSpec, root: Path, output: Path, num_workers: int | None = None) -> dict[str, int]:
    """Write a run's ``features.parquet`` and return each layer's feature size. An interrupted call resumes.

    ``output`` is the file to write. The other arguments are as in ``evaluate``.
    """
    training = spec.training
    modules = features_modules(training.model.name, spec.task)
    with Stage("features", modules, output, root=root) as stage:
        run = load_evaluator(spec, root, num_workers)
        network = run.trained.network
        forward = pooled_features(network, training.modality, spec.endpoints)
        shapes = network.endpoint_shapes(
            spec.endpoints, training.recipe.sampling.num_frames, training.recipe.sampling.crop
        )  # type: ignore[operator]
        widths = {name: shapes[name][0] for name in spec.endpoints}
        index = run.index(spec.protocol.subset)
        parameters = run.parameters(videos=index) | {"endpoints": spec.endpoints}
        versions = run.versions() | distribution_versions(["pyarrow", "scikit-learn", "scipy"])
        if stage.reuse(parameters, run.inputs(index), versions):
            return widths
        with PartialPredictions(output, stage.record["digest"]) as part:
            run.predict(index, forward, _mean_feature, part, "features")
            write_table(output, _tables(index, part, widths), stage.record)
            part.journal.remove()
        stage.finish({"videos": len(index), "resumed_videos": part.resumed})
    return widths
