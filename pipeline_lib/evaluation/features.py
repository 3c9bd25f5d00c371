"""Store pooled per-video features and their t-SNE embedding (S3D-G, section 4.5).

``features.parquet`` has the columns ``id``, ``labels`` (class names), one float32 vector column per layer, and
``tsne/ENDPOINT`` with 2D coordinates, which are null for videos outside the t-SNE sample.

The paper embeds 2,200 Something-Something validation videos with t-SNE (van der Maaten and Hinton 2008), but gives
neither the pooling nor the settings. We average over time, space and clips, reduce to 50 principal components, and use
a perplexity of 30, PCA initialization and a fixed seed.
"""

import functools
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute
import torch
from sklearn.decomposition import PCA
from sklearn.manifold import TSNE

from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import ROWS_AT_A_TIME, write_table
from pipeline_lib.config.job_specs import FeaturesSpec
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.evaluation.evaluate import load_evaluator
from pipeline_lib.evaluation.pooled import pooled_features
from pipeline_lib.evaluation.results import MAP
from pipeline_lib.evaluation.stage_modules import features_modules

logger = logging.getLogger(__name__)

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

    Raises:
        UserError: If an input is missing or unreadable, or the model has no such layer.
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
