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

from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import content_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import ROWS_AT_A_TIME, write_table
from pipeline_lib.config.job_specs import EvaluationSpec, FeaturesSpec
from pipeline_lib.config.stage_modules import features_modules
from pipeline_lib.data.loading.batches import input_clip
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.evaluation.evaluate import Evaluator, load_evaluator
from pipeline_lib.models.base import pooled
from pipeline_lib.tasks.base import Forward
from pipeline_lib.tasks.files import MAP, NUM_NEIGHBORS, read_metrics, write_metrics
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def pooled_features(network: nn.Module, seen: str, endpoints: Sequence[str] = ()) -> Forward:
    """Return a function that maps a batch to its pooled features, a float64 CPU tensor of shape (B, C).

    Args:
        network: Model in eval mode.
        seen: Input modality of the model.
        endpoints: Layers whose features are concatenated. Defaults to the last layer before the logits.

    Raises:
        UserError: If a layer does not exist. The returned function raises it if a feature is not finite.
    """
    last: str = network.endpoints[-2]  # type: ignore[index, assignment]
    names: list[str] = network.check_names(list(dict.fromkeys(endpoints or [last])))  # type: ignore[operator]

    def features(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        outputs: dict[str, torch.Tensor] = network.forward_features(input_clip(batch, seen), names)  # type: ignore[operator]
        rows = torch.cat([pooled(outputs[name].float()) for name in names], dim=1).cpu().double()
        if not rows.isfinite().all():
            raise UserError(
                "the network's features are not finite numbers: its activations overflow. Train it with a lower "
                "recipe.schedule.lr, or evaluate other weights."
            )
        return rows

    return features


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
    modules = features_modules(training.model.name, specification.task)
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


class _Stored:
    """Features in a journal, in the order in which their videos were finished."""

    def __init__(self, journal: Journal, index: ClipIndex, widths: Mapping[str, int]) -> None:
        places = {entry.item["id"]: place for place, entry in enumerate(journal.entries)}
        self.places = np.array([places[id] for id in index.ids], dtype=np.int64)
        self.widths, self.width = widths, sum(widths.values())
        self._blob = np.memmap(journal.blob, "<f4", "r").reshape(-1, self.width)

    def read(self, rows: np.ndarray) -> dict[str, np.ndarray]:
        """Return float32 features (rows, C) by layer."""
        ends = np.cumsum(list(self.widths.values()))[:-1]
        return dict(zip(self.widths, np.split(self._blob[self.places[rows]], ends, axis=1), strict=True))


def _rows(index: ClipIndex, stored: _Stored, maps: Mapping[str, np.ndarray]) -> Iterator[pa.Table]:
    """Yield the table in chunks. ``maps`` has each layer's t-SNE coordinates, float32 (N, 2)."""
    for first in range(0, len(index), ROWS_AT_A_TIME):
        rows = range(first, min(first + ROWS_AT_A_TIME, len(index)))
        labels = [[index.classes[label] for label in index.labels[row]] for row in rows]
        yield pa.table(
            {
                "id": pa.array([index.ids[row] for row in rows], pa.string()),
                "labels": pa.array(labels, pa.list_(pa.string())),
                **{name: _vectors(values) for name, values in stored.read(np.array(rows)).items()},
                **{f"{MAP}{name}": _vectors(places[rows.start : rows.stop]) for name, places in maps.items()},
            }
        )


def store_features(
    specification: FeaturesSpec, root: Path, output: Path, num_workers: int | None = None
) -> dict[str, int]:
    """Write a run's ``features.parquet`` and return each layer's feature size. An interrupted call resumes.

    ``output`` is the file to write. The other arguments are as in ``evaluate``.
    """
    training = specification.training
    modules = features_modules(training.model.name, specification.task)
    with Stage("features", modules, output, root=root) as stage:
        run = load_evaluator(specification, root, num_workers)
        network = run.trained.network
        forward = pooled_features(network, training.modality, specification.endpoints)
        shapes = network.endpoint_shapes(
            specification.endpoints, training.recipe.sampling.num_frames, training.recipe.sampling.crop
        )  # type: ignore[operator]
        widths = {name: shapes[name][0] for name in specification.endpoints}
        index = run.index(specification.protocol.subset)
        parameters = run.parameters(videos=index) | {"endpoints": specification.endpoints}
        versions = run.versions() | distribution_versions(["pyarrow", "scikit-learn", "scipy"])
        if stage.reuse(parameters, run.inputs(index), versions):
            return widths
        with Journal(output, stage.record["digest"]) as journal:
            done = {entry.item["id"] for entry in journal.entries}
            name = f"features {training.experiment}"
            with Progress(name, len(index), "videos", initial=journal.num_resumed) as progress:
                for video_outputs in run.outputs(index, forward, done):
                    # The clips are added one by one: the sum must not depend on how they are divided into batches.
                    mean = functools.reduce(torch.add, video_outputs.outputs) / len(video_outputs.outputs)
                    journal.append({"id": index.ids[video_outputs.row]}, [mean.numpy().astype("<f4").tobytes()])
                    progress.advance()
            stored = _Stored(journal, index, widths)
            write_table(output, _rows(index, stored, _maps(stored, len(index))), stage.record)
            resumed = journal.num_resumed
            del stored
            journal.remove()
        stage.finish({"videos": len(index), "resumed_videos": resumed})
    return widths


def _maps(stored: _Stored, num_videos: int) -> dict[str, np.ndarray]:
    """Return t-SNE coordinates by layer, NaN for unsampled videos; empty if there are too few videos."""
    rows = on_map(num_videos)
    if len(rows) < FEWEST_ON_MAP:
        logger.warning(f"{num_videos} videos are too few for t-SNE")
        return {}
    maps = {}
    for name, values in stored.read(rows).items():
        maps[name] = np.full((num_videos, 2), np.nan, np.float32)
        maps[name][rows] = tsne(values)
    return maps
