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

import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import torch.nn.functional as F
from sklearn.decomposition import PCA
from sklearn.manifold import TSNE
from sklearn.preprocessing import MultiLabelBinarizer

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import ROWS_AT_A_TIME, write_table
from pipeline_lib.config.job_specs import EvaluationSpec, FeaturesSpec
from pipeline_lib.config.stage_modules import features_modules
from pipeline_lib.evaluation.evaluate import Evaluator
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.tasks.base import VideoOutputs, pooled_features
from pipeline_lib.tasks.files import NUM_NEIGHBORS, TSNE_PREFIX, PartialPredictions, read_metrics

logger = logging.getLogger(__name__)

RANKS = (1, 5, 10)
VOTE_TEMPERATURE = 0.07
QUERIES_AT_ONCE = 512


def _mean_feature(video: VideoOutputs) -> list[np.ndarray]:
    # The built-in sum adds the clips one by one, so the result does not depend on how they were batched.
    return [np.asarray(sum(video.outputs) / len(video.outputs), np.float32)]


def _unit_feature(video: VideoOutputs) -> list[np.ndarray]:
    return [F.normalize(sum(video.outputs), dim=0).float().numpy()]


def neighbor_metrics(
    queries: np.ndarray,
    query_labels: Sequence[list[int]],
    gallery: np.ndarray,
    gallery_labels: Sequence[list[int]],
    num_classes: int,
) -> dict[str, float]:
    """Compute ``recall_at_{1,5,10}`` and ``knn_top1``, in [0, 1].

    Args:
        queries: L2-normalized float32 features (Q, C).
        query_labels: Class indices of each query. Matching any one of them counts.
        gallery: L2-normalized float32 features (G, C). Ties go to the earlier row.
        gallery_labels: Class indices of each gallery video.
        num_classes: Number of classes in the dataset.
    """
    binarizer = MultiLabelBinarizer(classes=range(num_classes))
    gallery_targets = binarizer.fit_transform(gallery_labels).astype(bool)
    query_targets = binarizer.transform(query_labels).astype(bool)

    totals: Counter[str] = Counter()
    for first in range(0, len(queries), QUERIES_AT_ONCE):
        chunk = slice(first, first + QUERIES_AT_ONCE)
        similarity = queries[chunk] @ gallery.T
        nearest = np.argsort(-similarity, axis=1, kind="stable")[:, :NUM_NEIGHBORS]
        hits = (gallery_targets[nearest] & query_targets[chunk, None]).any(axis=2)
        for rank in RANKS:
            totals[f"recall_at_{rank}"] += int(hits[:, :rank].any(axis=1).sum())

        weights = np.exp((np.take_along_axis(similarity, nearest, axis=1).astype(np.float64) - 1.0) / VOTE_TEMPERATURE)
        votes = (weights[:, :, None] * gallery_targets[nearest]).sum(axis=1)
        totals["knn_top1"] += int(query_targets[chunk][range(len(votes)), votes.argmax(axis=1)].sum())
    return {name: total / len(queries) for name, total in totals.items()}


def retrieve(spec: EvaluationSpec, root: Path, output: Path, num_workers: int | None = None) -> dict[str, Any]:
    """Query the training videos with the validation videos, and return the result. An interrupted call resumes.

    Args:
        spec: The replicate, and the protocol that chooses the clips.
        root: The output root, with the weights, the manifest and the shards.
        output: The ``retrieval.json`` to write.
        num_workers: Data loader workers, chosen automatically if None. They do not affect the result.
    """
    training = spec.training
    modules = features_modules(training.model.name, spec.task)
    with Stage("retrieve", modules, output, root=root) as stage:
        evaluator = Evaluator(spec, root, num_workers)
        gallery = evaluator.index("train")
        queries = evaluator.index("validation")
        if stage.reuse(*evaluator.describe(gallery=gallery, queries=queries)):
            return read_metrics(output)

        with PartialPredictions(output, stage.record["digest"]) as part:
            forward = pooled_features(evaluator.trained.network, training.modality)
            evaluator.predict(gallery, forward, _unit_feature, part, "train features")
            evaluator.predict(queries, forward, _unit_feature, part, "validation features")
            gallery_features = np.stack([feature for (feature,) in part.read(gallery.ids)])
            query_features = np.stack([feature for (feature,) in part.read(queries.ids)])
            metrics = neighbor_metrics(
                query_features, queries.labels, gallery_features, gallery.labels, len(gallery.classes)
            )
            part.remove()

        record = evaluator.names() | {
            "manifest": artifact_digest(evaluator.summary),
            "num_queries": len(queries),
            "num_gallery": len(gallery),
            "num_features": gallery_features.shape[1],
            "metrics": metrics,
            "provenance": stage.record,
        }
        write_checked_json(output, record)
        stage.finish({"videos": len(gallery) + len(queries), "resumed_videos": part.resumed})
    return record


MAX_TSNE_VIDEOS = 2200
"""Maximum number of videos in the t-SNE embedding, as in the paper."""
COMPONENTS = 50
PERPLEXITY = 30.0
MIN_TSNE_VIDEOS = 5


def tsne_rows(num_videos: int) -> np.ndarray:
    """Return the rows to embed: all, or a sample of ``MAX_TSNE_VIDEOS`` with a fixed seed."""
    return np.sort(np.random.default_rng(0).permutation(num_videos)[:MAX_TSNE_VIDEOS])


def tsne(features: np.ndarray) -> np.ndarray:
    """Embed features (N, C), N ≥ ``MIN_TSNE_VIDEOS``, as float32 (N, 2). Only local distances are meaningful."""
    values = features.astype(np.float64)
    if not np.ptp(values, axis=0).any():
        # All videos are alike: scikit-learn would divide by their spread, and crash.
        return np.zeros((len(values), 2), np.float32)
    components = PCA(min(COMPONENTS, *values.shape), svd_solver="full").fit_transform(values)
    # The map starts from two components, also where there is one feature.
    components = np.pad(components, ((0, 0), (0, max(0, 2 - components.shape[1]))))
    # As in van der Maaten's code, the perplexity is at most a third of the number of videos.
    perplexity = min(PERPLEXITY, (len(values) - 1) / 3)
    embedding: np.ndarray = TSNE(2, perplexity=perplexity, init="pca", random_state=0).fit_transform(components)
    return embedding.astype(np.float32)


def _vectors(values: np.ndarray) -> pa.Array:
    """Convert float32 (N, C) to a list column, with null for rows of NaN."""
    is_null = pa.array(np.isnan(values).all(axis=1))
    return pa.FixedSizeListArray.from_arrays(values.ravel(), values.shape[1], mask=is_null)


def _read_layers(part: PartialPredictions, ids: Sequence[str], widths: Mapping[str, int]) -> dict[str, np.ndarray]:
    """Return the float32 features (len(ids), C) of each layer."""
    features = np.stack([row for (row,) in part.read(ids)])
    return dict(zip(widths, np.split(features, np.cumsum(list(widths.values()))[:-1], axis=1), strict=True))


def _tables(index: ClipIndex, part: PartialPredictions, widths: Mapping[str, int]) -> Iterator[pa.Table]:
    """Compute each layer's t-SNE embedding and yield the table in chunks."""
    sampled = tsne_rows(len(index))
    maps = {}
    if len(sampled) < MIN_TSNE_VIDEOS:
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
                **{f"{TSNE_PREFIX}{name}": _vectors(points[rows.start : rows.stop]) for name, points in maps.items()},
            }
        )


def store_features(spec: FeaturesSpec, root: Path, output: Path, num_workers: int | None = None) -> dict[str, int]:
    """Store each video's pooled features and t-SNE, and return each layer's width. An interrupted call resumes.

    Args:
        spec: The replicate, the protocol and the endpoints.
        root: The output root, with the weights, the manifest and the shards.
        output: The ``features.parquet`` to write.
        num_workers: Data loader workers, chosen automatically if None. They do not affect the result.
    """
    training = spec.training
    modules = features_modules(training.model.name, spec.task)
    with Stage("features", modules, output, root=root) as stage:
        evaluator = Evaluator(spec, root, num_workers)
        network = evaluator.trained.network
        forward = pooled_features(network, training.modality, spec.endpoints)
        shapes = network.endpoint_shapes(
            spec.endpoints, training.recipe.sampling.num_frames, training.recipe.sampling.crop
        )  # type: ignore[operator]
        widths = {name: shapes[name][0] for name in spec.endpoints}

        index = evaluator.index(spec.protocol.subset)
        parameters, inputs, versions = evaluator.describe(videos=index)
        parameters["endpoints"] = spec.endpoints
        versions |= distribution_versions(["pyarrow", "scikit-learn", "scipy"])
        if stage.reuse(parameters, inputs, versions):
            return widths

        with PartialPredictions(output, stage.record["digest"]) as part:
            evaluator.predict(index, forward, _mean_feature, part, "features")
            write_table(output, _tables(index, part, widths), stage.record)
            part.remove()
        stage.finish({"videos": len(index), "resumed_videos": part.resumed})
    return widths
