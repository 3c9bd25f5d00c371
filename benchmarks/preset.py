"""Compare pretrained networks for `distill` on training clips, and then test the choice once.

    python benchmarks/preset.py tune     # every setting, on held-out training clips
    python benchmarks/preset.py test     # the best settings, the teacher and D3D, on the test videos
    python benchmarks/preset.py report   # the tables of docs/results.md

Each finished training is recorded in benchmarks/results/preset.json and skipped from then on, so the same commands
resume. The whole protocol takes about three CPU hours.

The protocol:

- Data. We use JHMDB's first split, and the first folds of the lips, which only motion decides, and of the fights.
  Tuning holds out a third of the groups of their training clips, and never reads a test video.
- Choice. For each network, the best probe and the best fine-tuning are those with the highest mean top-1 accuracy.
  Between the networks, the accuracy of the student decides, because that is the model which users deploy. During
  tuning, the motion encoder stands in for both of the student's motion models.
- Test. The student averages the fine-tuned network with the motion models that `student.py` has recorded for the same
  videos, and `encoders.py` has recorded the results of `fit`. The workflow trains a small teacher on DIS flow.
  D3D is the chosen setting with the paper's loss, at λ = 1. Neither of the two is tuned. The other network is tested
  too, for information: the test does not change the choice.
- Goals. Averaged over the datasets, fine-tuning is 3 points above its probe, and the student at most 2 below `fit`.

A CPU can afford this only with a shortcut: the frozen layers see one center clip of each video once, and the other
layers train on those activations, without augmentation. D3D likewise uses fixed logits, which are averaged over the
teacher's views. The models, the freezing, the optimizer, the schedule and the losses are those of the trainer, and
tests/unit/pipeline_lib/training/test_preset_benchmark.py compares the gradients.
"""

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import av
import cv2
import numpy as np
import pandas as pd
import torch
from accuracy import MEDIA
from common import log, markdown_table, read_results, update_page
from safetensors import safe_open
from safetensors.torch import save
from sklearn.model_selection import StratifiedGroupKFold
from student import REPOSITORY, fold_table, paired_difference, read_record, run_networks, stored_probabilities
from torch import Tensor, nn

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.training import Recipe, merged
from pipeline_lib.metrics.intervals import Difference
from pipeline_lib.models.backbone import HubNetwork
from pipeline_lib.models.base import LOGITS, StagedNetwork
from pipeline_lib.models.batch_norm import adapt_momentum
from pipeline_lib.models.build import build_model, to_device
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.pretrained.importer import import_checkpoint
from pipeline_lib.objectives.base import cross_entropy
from pipeline_lib.objectives.distillation_loss import DistillationLoss
from pipeline_lib.report.results import signed
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.training.optimizers import build_optimizer, learning_rate, set_lr

RESULTS = REPOSITORY / "benchmarks/results/preset.json"
FIT_RESULTS = REPOSITORY / "benchmarks/results/encoders.json"
DATASETS = ("grid_lips", "surveillance_fights", "jhmdb")
COLUMNS = ("input", "CPU s", "lips", "fights", "JHMDB", "mean")
TEACHER = "teacher"
D3D = "d3d"
LABEL_SMOOTHING = 0.1
RECIPE = {
    "source": "benchmarks/preset.py",
    "optimizer": {"name": "adamw", "weight_decay": 0.05, "weight_decay_norm": 0.0},
    "schedule": {"name": "cosine", "warmup_steps": 20},
    "epochs": 10,
    "min_steps": 150,
    "global_batch_size": 16,
    "dropout": 0.5,
    "sampling": {},
}


@dataclass(frozen=True)
class Network:
    """A pretrained model, the size of its clip, and the endpoints whose activations are cached."""

    title: str
    model: ModelConfig
    num_frames: int
    side: int
    endpoints: tuple[str, ...]


# The clips of the two candidates cost about the same, 35 GFLOPs.
XCLIP = ModelConfig(name="hub", options={"backbone": "microsoft/xclip-base-patch32"})
NETWORKS = {
    "xclip": Network("X-CLIP", XCLIP, 4, 224, ("stage3", "stage4", "features")),
    "i3d": Network("I3D", ModelConfig(name="i3d"), 32, 128, ("Mixed_4d", "Mixed_4f", "Mixed_5c")),
    "encoder": Network("motion encoder", ModelConfig(name="motion_fisher"), 16, 96, ("features",)),
}
CANDIDATES = ("xclip", "i3d")


@dataclass(frozen=True)
class Setting:
    """One way to train a network. It is a linear probe if ``freeze_until`` is the network's last endpoint."""

    network: str
    freeze_until: str
    lr: float
    head_lr_scale: float = 1.0
    epochs: int = 10

    @property
    def name(self) -> str:
        """The key of its records."""
        return f"{self.network} {self.freeze_until} lr={self.lr:g} head_lr_scale={self.head_lr_scale:g}"

    @property
    def is_probe(self) -> bool:
        """Whether only the classifier is trained."""
        return self.freeze_until == NETWORKS[self.network].endpoints[-1]

    @property
    def recipe(self) -> Recipe:
        """Its recipe. A probe is so cheap that it trains three times as long."""
        changes = {
            "freeze_until": self.freeze_until,
            "epochs": self.epochs,
            "min_steps": 15 * self.epochs,
            "schedule": {"lr": self.lr},
            "optimizer": {"head_lr_scale": self.head_lr_scale},
        }
        if self.network == "encoder":
            # As in workflow/recipes/motion_fisher.yaml.
            optimizer = {"beta2": 0.99, "weight_decay": 0.01}
            changes |= {"epochs": 6, "min_steps": 60, "dropout": 0.0, "optimizer": optimizer}
            changes["schedule"] = {"lr": self.lr, "warmup_steps": 0}
        elif self.is_probe:
            changes |= {"epochs": 30, "min_steps": 450}
        return Recipe(**merged(RECIPE, changes))


ENCODER = Setting("encoder", "features", 0.03)
SETTINGS = (
    *(Setting("xclip", "features", lr) for lr in (1e-4, 3e-4, 1e-3, 3e-3, 1e-2)),
    # This trains X-CLIP's temporal transformer, which is the only part that knows the order of the frames.
    Setting("xclip", "stage4", 3e-5, 10),
    Setting("xclip", "stage4", 3e-5, 100),
    Setting("xclip", "stage4", 1e-4, 10),
    Setting("xclip", "stage4", 3e-4, 10),
    *(Setting("i3d", "Mixed_5c", lr) for lr in (3e-4, 1e-3, 3e-3, 1e-2)),
    Setting("i3d", "Mixed_4f", 3e-4, 10),
    Setting("i3d", "Mixed_4f", 1e-3, 3),
    Setting("i3d", "Mixed_4f", 3e-3, 1),
    # These train more layers, and have half the schedule because each step costs much more.
    Setting("i3d", "Mixed_4d", 3e-4, 10, epochs=5),
    Setting("xclip", "stage3", 3e-5, 100, epochs=5),
)


# Frozen layers


def frame_positions(name: str, length: int, fps: float) -> np.ndarray:
    """Return the frames that a network sees of a video with ``length`` frames, in temporal order."""
    num_frames = NETWORKS[name].num_frames
    if name == "i3d":
        # A central window at 25 fps. I3D's authors loop a video that is too short.
        offsets = np.arange(num_frames) * fps / 25
        start = max(0, (length - 1 - offsets[-1]) / 2)
        return (start + offsets + 0.5).astype(int) % length

    centers = (np.arange(num_frames) + 0.5) / num_frames
    if name == "xclip":
        return (centers * length).astype(int)
    gap = max(1, round(fps / 15))
    firsts = (centers * (length - gap)).astype(int)
    return np.stack([firsts, firsts + gap], axis=1).ravel()


def read_clip(path: Path, name: str) -> Tensor:
    """Decode a network's clip of a video, as float32 (1, 3, T, H, W) in [-1, 1]."""
    with av.open(path) as container:
        fps = float(container.streams.video[0].average_rate)
        frames = list(container.decode(video=0))

    side = NETWORKS[name].side
    images = []
    for position in frame_positions(name, len(frames), fps):
        image = frames[position].to_ndarray(format="rgb24")
        short_side = min(image.shape[:2])
        if name != "encoder":
            top, left = ((length - short_side) // 2 for length in image.shape[:2])
            image = image[top : top + short_side, left : left + short_side]
        interpolation = cv2.INTER_AREA if short_side > side else cv2.INTER_LINEAR
        images.append(cv2.resize(image, (side, side), interpolation=interpolation))
    return torch.from_numpy(np.stack(images))[None].permute(0, 4, 1, 2, 3) / 127.5 - 1


def num_frozen_layers(network: HubNetwork, endpoint: str) -> int:
    """Return the number of X-CLIP's layers up to one of its four stages."""
    return len(network.backbone.model.encoder.layers) * (network.endpoints.index(endpoint) + 1) // 4


@torch.no_grad()
def frozen_activations(network: StagedNetwork, clips: Tensor, endpoints: Sequence[str]) -> dict[str, Tensor]:
    """Return all that the layers after each endpoint need to know of some clips (B, 3, T, H, W)."""
    if not isinstance(network, HubNetwork):
        return network.forward_features(clips, endpoints)

    # X-CLIP's endpoints leave out the class token, so hooks collect the tokens (B, T, N, D).
    tokens = {}
    hooks = []
    for endpoint in set(endpoints) - {"features"}:

        def keep(_layer: nn.Module, _inputs: Any, output: Tensor, endpoint: str = endpoint) -> None:
            tokens[endpoint] = output.unflatten(0, (len(clips), -1))

        layer = network.backbone.model.encoder.layers[num_frozen_layers(network, endpoint) - 1]
        hooks.append(layer.register_forward_hook(keep))
    activations = network.compute(clips, ["features"]) | tokens
    for hook in hooks:
        hook.remove()

    # Only the class token of the last layer is read.
    activations["stage4"] = activations["stage4"][:, :, :1]
    return activations


class Skipped(nn.Module):
    """An identity that accepts the options of the layer that it replaces."""

    def forward(self, activations: Tensor, **_options: Any) -> Tensor:
        """Return the input."""
        return activations


def without_frozen_layers(network: StagedNetwork, endpoint: str) -> Callable[[Tensor], Tensor]:
    """Remove the layers up to an endpoint, and return a function from its ``frozen_activations`` to the logits."""
    if endpoint == network.endpoints[-2]:
        return network.head

    if isinstance(network, HubNetwork):
        model = network.backbone.model
        del model.encoder.layers[: num_frozen_layers(network, endpoint)]
        model.embeddings = Skipped()
        model.pre_layernorm = Skipped()
        network.backbone.normalize = Skipped().forward
    else:
        for name in network.endpoints[: network.endpoints.index(endpoint) + 1]:
            network.stages[name] = Skipped()
    return lambda activations: network.compute(activations, [LOGITS])[LOGITS]


@dataclass(frozen=True)
class Folders:
    """The folders of the datasets, of DeepMind's checkpoint ``rgb_scratch``, and of the cache."""

    media: Path
    i3d: Path
    cache: Path

    def pretrained(self, name: str, num_classes: int, dropout: float) -> StagedNetwork:
        """Build a pretrained network with a new classifier."""
        torch.manual_seed(0)
        network = build_model(NETWORKS[name].model, num_classes, 3, dropout)
        if name == "i3d":
            weights = self.cache / "i3d.safetensors"
            if not weights.is_file():
                import_checkpoint("deepmind/i3d_rgb_scratch", self.i3d, weights)
            initialize(network, weights)
        return to_device(network, torch.device("cpu"))

    def activations(self, name: str, videos: Sequence[str], endpoint: str) -> Tensor:
        """Return the float16 activations of videos at an endpoint, and compute those that are not cached."""
        network = None
        rows = []
        for video in videos:
            path = self.cache / "activations" / name / f"{video}.safetensors"
            if not path.is_file():
                network = network or self.pretrained(name, 2, 0.0).eval()
                activations = frozen_activations(network, read_clip(self.media / video, name), NETWORKS[name].endpoints)
                write_bytes(path, save({key: value[0].half().contiguous() for key, value in activations.items()}))
            with safe_open(path, "pt") as file:
                rows.append(file.get_tensor(endpoint))
        return torch.stack(rows)


# Training


def shuffled_batches(num_videos: int, batch_size: int, num_steps: int) -> Iterator[Tensor]:
    """Yield the rows of each step's batch, passing through all videos in every epoch."""
    generator = torch.Generator().manual_seed(0)
    num_epochs = num_steps * batch_size // num_videos + 1
    rows = torch.cat([torch.randperm(num_videos, generator=generator) for _ in range(num_epochs)])
    yield from rows.split(batch_size)[:num_steps]


def train_and_predict(
    folders: Folders,
    setting: Setting,
    train: pd.DataFrame,
    held_out: pd.DataFrame,
    classes: Sequence[str],
    teacher_logits: Tensor | None = None,
) -> tuple[np.ndarray, float]:
    """Train a setting. Return its probabilities (held-out videos, classes), and the CPU seconds of its steps.

    With ``teacher_logits`` (training videos, classes), the loss is D3D's.
    """
    inputs = folders.activations(setting.network, train["video"], setting.freeze_until)
    held_out_inputs = folders.activations(setting.network, held_out["video"], setting.freeze_until)
    labels = torch.tensor([classes.index(label) for label in train["label"]])
    recipe = setting.recipe.in_steps(len(train))

    network = folders.pretrained(setting.network, len(classes), recipe.dropout)
    network.freeze_until(setting.freeze_until)
    adapt_momentum(network, recipe.num_steps)
    optimizer = build_optimizer(network, recipe.optimizer, recipe.schedule.lr)
    classify = without_frozen_layers(network, setting.freeze_until)

    start = time.process_time()
    network.train()
    for step, rows in enumerate(shuffled_batches(len(train), recipe.global_batch_size, recipe.num_steps)):
        set_lr(optimizer, learning_rate(recipe.schedule, step, recipe.num_steps))
        logits = classify(as_input(inputs[rows]))
        loss = cross_entropy(logits, {"labels": labels[rows]}, LABEL_SMOOTHING)
        if teacher_logits is not None:
            loss = loss + DistillationLoss()(logits, teacher_logits[rows])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    seconds = time.process_time() - start

    network.eval()
    with torch.no_grad():
        logits = torch.cat([classify(as_input(batch)) for batch in held_out_inputs.split(recipe.global_batch_size)])
    return logits.softmax(dim=1).numpy(), seconds


def as_input(activations: Tensor) -> Tensor:
    """Convert cached activations to float32, and feature maps to the memory format of the kernels."""
    memory_format = torch.channels_last_3d if activations.ndim == 5 else torch.contiguous_format
    return activations.to(torch.float32, memory_format=memory_format)


# The protocol


@cache
def split_videos(media: Path, dataset: str, stage: str) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the training videos and the held-out videos of the stage ``tune`` or ``test``."""
    table = fold_table(media, dataset)
    table["video"] = dataset + "/" + table["path"]
    train = table[table["subset_1"] == "train"]
    if stage == "test":
        return train, table[table["subset_1"] == "validation"]

    splitter = StratifiedGroupKFold(3, shuffle=True, random_state=0)
    train_rows, held_out_rows = next(splitter.split(train, train["label"], train["group"]))
    return train.iloc[train_rows], train.iloc[held_out_rows]


def classes_of(media: Path, dataset: str) -> list[str]:
    """Return the classes of a dataset in the order of the logits."""
    return sorted(set(fold_table(media, dataset)["label"]))


@cache
def motion_probabilities(folders: Folders, dataset: str, stage: str) -> list[np.ndarray]:
    """Return the probabilities of the student's two motion models for the held-out videos of a stage."""
    train, held_out = split_videos(folders.media, dataset, stage)
    if stage == "test":
        record = read_record(dataset, 1, held_out)
        return [record["two_phase"], record["encoder"]]
    probabilities, _ = train_and_predict(folders, ENCODER, train, held_out, classes_of(folders.media, dataset))
    return [probabilities, probabilities]


def is_recorded(stage: str, name: str, dataset: str) -> bool:
    """Return whether a training has finished."""
    return dataset in read_results(RESULTS).get(stage, {}).get(name, {})


def record(media: Path, stage: str, name: str, dataset: str, seconds: float, **models: np.ndarray) -> None:
    """Record the cost of a training, and which held-out videos each of the given probabilities classify correctly."""
    labels = split_videos(media, dataset, stage)[1]["label"]
    classes = np.array(classes_of(media, dataset))
    entry: dict[str, Any] = {"cpu_seconds": round(seconds, 1)}
    for model, probabilities in models.items():
        # The probabilities of a video that the workflow has rejected are NaN, which counts as a mistake.
        is_correct = (labels == classes[probabilities.argmax(axis=1)]) & ~np.isnan(probabilities).any(axis=1)
        entry[model] = "".join(str(int(flag)) for flag in is_correct)
        log(f"{stage}, {name}, {dataset}: {model} {100 * is_correct.mean():.1f}")
    write_json(RESULTS, merged(read_results(RESULTS), {stage: {name: {dataset: entry}}}))


def measure(folders: Folders, stage: str, setting: Setting) -> None:
    """Train a setting on each dataset, and record it together with its student."""
    for dataset in DATASETS:
        if is_recorded(stage, setting.name, dataset):
            continue

        train, held_out = split_videos(folders.media, dataset, stage)
        baseline, seconds = train_and_predict(folders, setting, train, held_out, classes_of(folders.media, dataset))
        student = np.mean([baseline, *motion_probabilities(folders, dataset, stage)], axis=0)
        record(folders.media, stage, setting.name, dataset, seconds, baseline=baseline, student=student)


def measure_teacher(folders: Folders, dataset: str) -> ScoreFile:
    """Train a small teacher with the workflow, record it, and return its scores of the training videos."""
    distillation = {"preset": "small", "splits": [1], "protocols": ["one_clip", "training_clips"]}
    # The teacher sees the flow of the frames that X-CLIP would get.
    distillation |= {"frame_format": "distill_gpu_256", "motion": "dis_compressed"}
    distillation["overrides"] = {"sampling": {"num_frames": 8}}
    settings = {
        "hardware": {"device": "cpu"},
        "protocols": {"training_clips": {"num_clips": 1, "subset": "train"}},
        "distillations": {"mine": distillation},
        "experiments": {"distill_mine_teacher": {"views": "twelve_views"}},
    }
    plan = run_networks(folders.media, dataset, ["teacher"], settings, folders.cache / "teacher" / dataset, "all")
    (teacher,) = plan.replicates("distill_mine_teacher")

    held_out = split_videos(folders.media, dataset, "test")[1]
    probabilities = stored_probabilities(teacher, held_out, classes_of(folders.media, dataset))
    seconds = read_sidecar(teacher.weights)["figures"]["cpu_seconds"]
    record(folders.media, "test", TEACHER, dataset, seconds, baseline=probabilities)
    return ScoreFile(teacher.scores("training_clips"))


def measure_distillation(folders: Folders, setting: Setting) -> None:
    """Train the teacher on each dataset, and then distill it into a setting with D3D."""
    for dataset in DATASETS:
        if is_recorded("test", f"{D3D} {setting.name}", dataset):
            continue

        train, held_out = split_videos(folders.media, dataset, "test")
        classes = classes_of(folders.media, dataset)
        scores = measure_teacher(folders, dataset)
        assert list(scores.classes) == classes

        # D3D cannot train on the videos that the workflow has rejected.
        ids = train["path"].str.rpartition(".")[0]
        is_usable = ids.isin(scores.ids)
        logits = torch.tensor(np.stack([clips.logits.mean(axis=0) for clips in scores.clips(list(ids[is_usable]))]))
        student, seconds = train_and_predict(folders, setting, train[is_usable], held_out, classes, logits.float())
        record(folders.media, "test", f"{D3D} {setting.name}", dataset, seconds, baseline=student)


Outcomes = dict[str, np.ndarray]
"""For each dataset, 1 for every held-out video that a model classifies correctly, and 0 for the others."""


def as_array(flags: str) -> np.ndarray:
    """Convert a string of 0s and 1s to an array."""
    return np.array(list(flags), int)


def records_of(stage: str, name: str) -> dict[str, Any]:
    """Return the records of a training by dataset, and exit unless they are complete."""
    if not all(is_recorded(stage, name, dataset) for dataset in DATASETS):
        raise SystemExit(f"`{name}` has not been measured. Run `python benchmarks/preset.py {stage}` first.")
    return read_results(RESULTS)[stage][name]


def outcomes(stage: str, name: str, model: str = "baseline") -> Outcomes:
    """Return the outcomes of a trained network, or with ``model="student"`` those of the student that contains it."""
    records = records_of(stage, name)
    return {dataset: as_array(records[dataset][model]) for dataset in DATASETS}


def mean_accuracy(correct: Outcomes) -> float:
    """Average the top-1 accuracy over the datasets, in percent."""
    return 100 * float(np.mean([flags.mean() for flags in correct.values()]))


def best_settings(network: str) -> tuple[Setting, Setting]:
    """Return a network's best probe and its best fine-tuning on the held-out training clips."""
    settings = [setting for setting in SETTINGS if setting.network == network]
    ranking = sorted(settings, key=lambda setting: mean_accuracy(outcomes("tune", setting.name)), reverse=True)
    probe = next(setting for setting in ranking if setting.is_probe)
    fine_tuning = next(setting for setting in ranking if not setting.is_probe)
    return probe, fine_tuning


def ranked_networks() -> list[tuple[Setting, Setting]]:
    """Return each network's best probe and fine-tuning. The first has the best student on held-out training clips."""
    pairs = [best_settings(network) for network in CANDIDATES]
    return sorted(pairs, key=lambda pair: mean_accuracy(outcomes("tune", pair[1].name, "student")), reverse=True)


# Report


def fit_outcomes(media: Path) -> Outcomes:
    """Return the outcomes of `fit` on the test videos. Its records begin with the first fold, in the same order."""
    correct = {}
    for dataset in DATASETS:
        flags = read_results(FIT_RESULTS)[dataset]["correct"]["appearance+motion"]
        correct[dataset] = as_array(flags[: len(split_videos(media, dataset, "test")[1])])
    return correct


def lead(media: Path, first: Outcomes, second: Outcomes) -> str:
    """Format the mean difference in test accuracy between two models, with its paired 95% interval over groups."""
    differences = []
    for dataset in DATASETS:
        groups = dataset + "/" + split_videos(media, dataset, "test")[1]["group"].astype(str)
        differences.append(paired_difference(first[dataset], second[dataset], groups))
    mean = Difference.of_splits(differences)
    return f"{signed(100 * mean.mean)} ({signed(100 * mean.low)} to {signed(100 * mean.high)})"


def accuracy_cells(correct: Outcomes) -> list[str]:
    """Format the accuracy on each dataset, and the mean."""
    return [*(f"{100 * flags.mean():.1f}" for flags in correct.values()), f"{mean_accuracy(correct):.1f}"]


def cpu_seconds(stage: str, name: str) -> str:
    """Format the CPU time of a network's training steps on all datasets."""
    return f"{sum(entry['cpu_seconds'] for entry in records_of(stage, name).values()):,.0f}"


def input_size(setting: Setting) -> str:
    """Format the number of frames and their size."""
    network = NETWORKS[setting.network]
    return f"{network.num_frames} × {network.side}²"


def tuning_table() -> str:
    """Format the best setting for each network and number of frozen layers, on the held-out training clips."""
    rows = []
    for (network, endpoint), settings in groupby(SETTINGS, attrgetter("network", "freeze_until")):
        setting = max(settings, key=lambda setting: mean_accuracy(outcomes("tune", setting.name)))
        trained = "probe" if setting.is_probe else f"frozen until `{endpoint}`"
        cells = [f"{NETWORKS[network].title}, {trained}", input_size(setting), cpu_seconds("tune", setting.name)]
        student = mean_accuracy(outcomes("tune", setting.name, "student"))
        rows.append([*cells, *accuracy_cells(outcomes("tune", setting.name)), f"{student:.1f}"])
    return markdown_table(["training clips", *COLUMNS, "its student"], rows)


def majority_outcomes(media: Path) -> Outcomes:
    """Return the outcomes of always predicting the most frequent training class."""
    correct = {}
    for dataset in DATASETS:
        train, test = split_videos(media, dataset, "test")
        correct[dataset] = (test["label"] == train["label"].mode()[0]).to_numpy(int)
    return correct


class Row(NamedTuple):
    """A model in the table of the test, and the name of the row that it is compared with."""

    correct: Outcomes
    input: str = ""
    seconds: str = ""
    compared_with: str = ""


def trained_row(name: str, input: str, compared_with: str = "") -> Row:
    """Return the row of a recorded training."""
    return Row(outcomes("test", name), input, cpu_seconds("test", name), compared_with)


def motion_seconds(media: Path) -> float:
    """Return the CPU time that the student's two motion models took to train on all datasets."""
    seconds = 0.0
    for dataset in DATASETS:
        motion = read_record(dataset, 1, split_videos(media, dataset, "test")[1])
        seconds += sum(motion[f"{role}_seconds"] for role in ("teacher", "stem", "two_phase", "encoder"))
    return seconds


def final_table(media: Path) -> str:
    """Format the results on the test videos, with the differences that the goals are about, and D3D's."""
    rows = {"majority": Row(majority_outcomes(media))}
    rows["`fit`"] = Row(fit_outcomes(media), "8 × 224², 64 × 128 × 96")
    rows["teacher"] = trained_row(TEACHER, "8 × 48² of flow")
    for rank, (probe, fine_tuning) in enumerate(ranked_networks()):
        title = NETWORKS[probe.network].title
        size = input_size(probe)
        rows[f"{title} probe"] = trained_row(probe.name, size)
        rows[f"{title} baseline"] = trained_row(fine_tuning.name, size, f"{title} probe")
        if rank == 0:
            rows[f"{title} D3D"] = trained_row(f"{D3D} {fine_tuning.name}", size, f"{title} baseline")
        student = outcomes("test", fine_tuning.name, "student")
        rows[f"{title} student"] = Row(student, "+ 8 × 48², 32 × 96²", f"+ {motion_seconds(media):,.0f}", "`fit`")

    cells = []
    for name, row in rows.items():
        difference = ""
        if row.compared_with:
            interval = lead(media, row.correct, rows[row.compared_with].correct)
            difference = f"{interval} vs. {row.compared_with.split()[-1]}"
        cells.append([name, row.input, row.seconds, *accuracy_cells(row.correct), difference])
    return markdown_table(["test videos", *COLUMNS, "difference"], cells)


def main() -> None:
    """Run one step of the protocol."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["tune", "test", "report"])
    parser.add_argument("--media", type=Path, default=MEDIA, help="The folder of the datasets.")
    parser.add_argument("--i3d", type=Path, default=MEDIA.parent / "weights/i3d_rgb_scratch", help="I3D's checkpoint.")
    parser.add_argument("--output", type=Path, default=Path("output/preset"), help="The folder for the caches.")
    arguments = parser.parse_args()

    folders = Folders(arguments.media.resolve(), arguments.i3d, arguments.output.resolve())
    if arguments.command == "tune":
        for setting in SETTINGS:
            measure(folders, "tune", setting)
    elif arguments.command == "test":
        for rank, (probe, fine_tuning) in enumerate(ranked_networks()):
            measure(folders, "test", probe)
            measure(folders, "test", fine_tuning)
            if rank == 0:
                measure_distillation(folders, fine_tuning)
    else:
        update_page("results.md", "benchmarks/preset.py test", final_table(folders.media))
        update_page("results.md", "benchmarks/preset.py tune", tuning_table())


if __name__ == "__main__":
    main()
