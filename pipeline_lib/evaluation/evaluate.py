"""Load a trained model, run it on every validation video under a protocol, and compute the metrics.

Only the modalities that the model and the task need are read, so an RGB model needs no motion shards.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import METRICS, PREDICTIONS, SCORES, Layout
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions, read_metadata, torch_versions
from pipeline_lib.artifacts.stage import Inputs, Stage
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.base import non_default
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import EvaluationSpec, TrainingSpec
from pipeline_lib.config.registry import TASKS, eval_modalities
from pipeline_lib.config.stage_modules import evaluation_modules
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.index import ClipIndex, build_index
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import autocast, load_network, to_device
from pipeline_lib.tasks.base import Forward, VideoOutputs, load_task, video_outputs
from pipeline_lib.tasks.files import ExportOptions, PartialPredictions, export_predictions, read_metrics, task_module
from pipeline_lib.utils.device import choose_device, loader_workers
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class TrainedNetwork:
    """A frozen model in eval mode on its device.

    Attributes:
        network: The model, in ``channels_last_3d`` memory format.
        config: Its architecture, classes and preprocessing.
        name: The experiment or pretrained source it came from, for messages and plots.
        device: The device it is on.
    """

    network: VideoNetwork
    config: InferenceConfig
    name: str
    device: torch.device

    @property
    def classes(self) -> tuple[str, ...]:
        """Class names in logit order. Classes without a name are numbered."""
        return self.config.classes or tuple(f"class {label}" for label in range(self.network.num_classes))

    @property
    def sampling(self) -> SamplingConfig:
        """How clips are sampled and resized."""
        assert self.config.sampling is not None
        return self.config.sampling

    def computed(self, forward: Forward) -> Forward:
        """Wrap ``forward`` in inference mode and, on a GPU, in the autocast precision of the training."""

        # Enter the modes per batch: a generator that held them would leak them to its caller.
        def run(batch: dict[str, torch.Tensor]) -> Any:
            with torch.inference_mode(), autocast(self.device, self.config.precision):
                return forward(batch)

        return run


def load_trained(path: Path, device: str = "auto") -> TrainedNetwork:
    """Load trained or imported weights onto a device (``auto``, ``cpu`` or ``cuda``)."""
    network, config = load_network(path)
    metadata = read_metadata(path)
    if config.sampling is None:
        raise UserError(
            f"{path}: its publisher does not document how clips are sampled, so it cannot predict. Fine-tune it by "
            "naming it as the `init_from` of an experiment (docs/models.md)."
        )
    name = metadata.get("source") or metadata.get("specification", {}).get("experiment") or path.stem
    torch_device = choose_device(device)
    return TrainedNetwork(to_device(network, torch_device), config, name, torch_device)


def load_replicate(layout: Layout, spec: TrainingSpec, weights: Path | None = None) -> TrainedNetwork:
    """Load a replicate's final or other ``weights``, and make CPU inference bitwise reproducible for this process."""
    path = weights or layout.weights(spec.experiment, spec.split, spec.seed)
    trained = load_trained(path, spec.hardware.device)
    expected = {"experiment": spec.experiment, "split": spec.split, "seed": spec.seed}
    saved = expected | read_metadata(path).get("specification", {})
    is_same_model = non_default(trained.config.model) == non_default(spec.model)
    if not is_same_model or any(saved[key] != value for key, value in expected.items()):
        remedy = "train it again" if weights is None else "select the run and the configuration that they are from"
        raise UserError(
            f"{path} holds {saved['experiment']} {saved['split']}-{saved['seed']} ({trained.config.model.name}), not "
            f"{spec.experiment} {spec.split}-{spec.seed} ({spec.model.name}): {remedy}."
        )
    if trained.device.type == "cpu":
        # The thread count determines the order of float sums, and so the last bits.
        torch.set_num_threads(spec.hardware.num_threads)
        # Equivalent to `use_deterministic_algorithms(True)`, but does not import the compiler, which takes seconds.
        torch.set_deterministic_debug_mode("error")
        # Deterministic mode fills every new tensor by default, which is slow.
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    return trained


class Evaluator:
    """A replicate's trained model with its evaluation settings, shared by evaluation, retrieval and feature extraction.

    Args:
        spec: The replicate and the protocol.
        root: The output root, from which the model is loaded.
        num_workers: Data loader workers. None chooses them for the device.
        weights: A weights file of this replicate, to use instead of its final weights.
    """

    def __init__(self, spec: EvaluationSpec, root: Path, num_workers: int | None, weights: Path | None = None) -> None:
        training = spec.training
        self.spec = spec
        self.layout = Layout(root)
        self.trained = load_replicate(self.layout, training, weights)
        self.num_workers = loader_workers(num_workers, self.trained.device)
        self.task = load_task(spec.task)
        self.modalities = eval_modalities(self.task.name, training.modality)
        self.weights = weights or self.layout.weights(training.experiment, training.split, training.seed)
        self.summary = self.layout.summary(training.dataset)

    def index(self, subset: str) -> ClipIndex:
        """Index a subset. Raise ``UserError`` if it is empty or the model was trained on other classes."""
        training = self.spec.training
        index = build_index(
            self.layout,
            training.dataset,
            training.frame_format,
            training.motion if "flow" in self.modalities else None,
            training.num_shards,
            training.split,
            subset,
            with_keyframes=TASKS[self.task.name].needs_keyframes,
            proposals=self.spec.protocol.proposals,
        )
        self.task.check(self.trained.classes, index, f"{self.weights} on {training.dataset}")
        return index.with_whole_frames() if training.objective.proposes_boxes else index

    def predict(
        self,
        index: ClipIndex,
        forward: Forward,
        arrays: Callable[[VideoOutputs], Sequence[np.ndarray]],
        part: PartialPredictions,
        title: str,
    ) -> None:
        """Run the model on the protocol's clips, and store the results video by video.

        Args:
            index: The videos.
            forward: Maps a batch to the outputs of its clips.
            arrays: Reduces the outputs of one video to the arrays to store.
            part: Receives them. Videos that it already holds are skipped.
            title: Label of the progress bar.
        """
        done = part.done.intersection(index.ids)
        training = self.spec.training
        clips = self.task.clips(index, self.spec.protocol, self.trained.sampling, self.modalities)
        forward = self.trained.computed(forward)
        device = self.trained.device
        if device.type == "cuda" and training.recipe.steps != 0:
            # The training has shown that this many clips fit in memory.
            batch_size = training.recipe.micro_batch_size or training.recipe.global_batch_size
            clips.clips_per_pass = min(clips.clips_per_pass, batch_size)

        def is_done(row: int) -> bool:
            return index.ids[row] in done

        with Progress(f"{title} {training.experiment}", len(index), "videos", initial=len(done)) as progress:
            batches = clips.loader(self.num_workers, device, is_done)
            for video in video_outputs(clips, forward, device, batches, is_done):
                part.add(index.ids[video.row], *arrays(video))
                progress.advance()

    def describe(self, **indices: ClipIndex) -> tuple[dict[str, Any], Inputs, dict[str, str]]:
        """Return the parameters, inputs and library versions that determine the predictions on the given indices."""
        training = self.spec.training
        parameters: dict[str, Any] = {
            "task": self.spec.task,
            **training.model_dump(include={"experiment", "split", "seed", "dataset", "frame_format", "modality"}),
            "protocol": self.spec.protocol.model_dump(mode="json"),
            "sampling": training.recipe.sampling.model_dump(mode="json"),
        }
        inputs: dict[Path | str, str] = {path: artifact_digest(path) for path in (self.summary, self.weights)}
        for name, index in indices.items():
            parameters[name] = index.digest
            inputs |= index.inputs
        versions = distribution_versions(["simplejpeg", "opencv-contrib-python-headless", "h5py", "numpy"])
        return parameters, inputs, torch_versions(self.trained.device.type) | versions

    def names(self) -> dict[str, Any]:
        """Return the fields that identify the replicate in its metrics file."""
        names = self.spec.training.model_dump(include={"experiment", "split", "seed", "dataset"})
        return names | {"protocol": self.spec.protocol_name}


def subset_counts(layout: Layout, dataset: str, split: int, subset: str, num_evaluated: int) -> dict[str, int]:
    """Count a subset's videos by status. ``rejected_later`` were accepted, but unusable in a later stage.

    Args:
        layout: Locates the manifest.
        dataset: The dataset's name.
        split: The split's number, from 1.
        subset: Such as ``validation``.
        num_evaluated: Number of videos that have predictions.
    """
    column = f"subset_{split}"
    table = read_table(layout.manifest(dataset), ["status", column]).to_pandas()
    statuses = Counter(table.loc[table[column] == subset, "status"])
    return {
        "listed": statuses.total(),
        **{name: statuses[name] for name in ("accepted", "rejected", "missing")},
        "evaluated": num_evaluated,
        "rejected_later": statuses["accepted"] - num_evaluated,
    }


def evaluate(
    spec: EvaluationSpec, root: Path, output: Path, num_workers: int | None = None, weights: Path | None = None
) -> dict[str, Any]:
    """Evaluate a trained model and return its metrics. An interrupted call resumes.

    Args:
        spec: The replicate and the protocol.
        root: The output root, with the weights, the manifest and the shards.
        output: The folder that receives ``scores.h5`` and ``metrics.json``.
        num_workers: Data loader workers, chosen automatically if None. They do not affect the result.
        weights: A weights file of this replicate, to evaluate instead of its final weights.
    """
    training = spec.training
    subset = spec.protocol.subset
    scores = output / SCORES
    metrics = output / METRICS
    modules = evaluation_modules(training.model.name, spec.task)
    export = spec.protocol.export

    with Stage("evaluate", modules, scores, [metrics, output / PREDICTIONS] if export else [metrics], root) as stage:
        evaluator = Evaluator(spec, root, num_workers, weights)
        index = evaluator.index(subset)
        if stage.reuse(*evaluator.describe(clips=index)):
            return read_metrics(metrics)

        with PartialPredictions(scores, stage.record["digest"]) as part:
            forward = evaluator.task.forward(evaluator.trained.network, training.modality)
            evaluator.predict(index, forward, evaluator.task.arrays, part, "evaluate")
            evaluator.task.write(part, index, subset, evaluator.trained.classes, stage.record)
            part.remove()
        if export:
            export_predictions(scores, output / PREDICTIONS, export, ExportOptions(top=5))

        counts = subset_counts(evaluator.layout, training.dataset, training.split, subset, len(index))
        record = evaluator.names() | {"subset": subset, "task": spec.task, "counts": counts}
        record |= task_module(spec.task, "metrics").compute_metrics(scores)
        write_checked_json(metrics, record)
        stage.finish({"videos": len(index), "resumed_videos": part.resumed})
    return record
