"""The reference of timeline.py: frozen ResNet-18 features, MS-TCN (Abu Farha and Gall 2019), and a hidden Markov model.

For each held-out group, the number of epochs and the weight of the evidence are chosen on the other groups. Then the
network is trained again on all of those.
"""

import itertools
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import timm
import torch
import torch.nn.functional as F
from common import log
from torch import Tensor, nn

from flowdistill.events.hmm import posterior
from flowdistill.events.metrics import segmental_f1
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.inference.timeline import Timeline
from pipeline_lib.config.data import FrameFormat

FPS = 2
SIZE = (128, 96)
WIDTH = 64
EPOCHS = (10, 20, 30, 40)
EVIDENCE_SCALES = (0.2, 0.5, 1.0, 2.0)


def resnet_features(videos: list[str], cache: Path) -> dict[str, Tensor]:
    """Return the last feature map of each video's frames, pooled to 2 × 2, as (2048, T)."""
    model = timm.create_model("resnet18.a1_in1k", pretrained=True).eval().to(memory_format=torch.channels_last)
    mean = torch.tensor(model.pretrained_cfg["mean"])
    std = torch.tensor(model.pretrained_cfg["std"])
    cache.mkdir(parents=True, exist_ok=True)
    features = {}
    for number, video in enumerate(videos):
        path = cache / f"{number}_{Path(video).stem}.npy"
        if not path.exists():
            # Every second frame at twice the rate lies in the middle of a step.
            frames = itertools.islice(VideoReader(Path(video), 1).frames(2 * FPS, FrameFormat()), 1, None, 2)
            pixels = np.stack([cv2.resize(frame, SIZE, interpolation=cv2.INTER_AREA) for frame in frames])
            rows = []
            for batch in torch.from_numpy(pixels).split(16):
                with torch.inference_mode():
                    maps = model.forward_features(((batch / 255 - mean) / std).permute(0, 3, 1, 2))
                rows.append(F.adaptive_avg_pool2d(maps, 2).flatten(1))
            np.save(path, torch.cat(rows).numpy())
        features[video] = torch.from_numpy(np.load(path)).T
    return features


class Stage(nn.Module):
    """Residual dilated convolutions that map (in_channels, T) to logits (num_classes, T)."""

    def __init__(self, in_channels: int, num_classes: int) -> None:
        super().__init__()
        self.stem = nn.Conv1d(in_channels, WIDTH, 1)
        self.layers = nn.ModuleList()
        for dilation in (1, 2, 4, 8, 16):
            convolution = nn.Conv1d(WIDTH, WIDTH, 3, padding=dilation, dilation=dilation)
            self.layers.append(nn.Sequential(convolution, nn.ReLU(), nn.Conv1d(WIDTH, WIDTH, 1), nn.Dropout(0.5)))
        self.head = nn.Conv1d(WIDTH, num_classes, 1)

    def forward(self, x: Tensor) -> Tensor:
        """Compute the logits."""
        x = self.stem(x)
        for layer in self.layers:
            x = x + layer(x)
        return self.head(x)


class Model(nn.Module):
    """Two stages, with the normalization and the transitions of some training videos."""

    def __init__(self, features: list[Tensor], targets: list[Tensor], num_classes: int) -> None:
        super().__init__()
        self.std, self.mean = torch.std_mean(torch.cat(features, dim=1), dim=1, keepdim=True)
        self.dropout = nn.Dropout1d(0.3)
        self.first = Stage(len(self.mean), num_classes)
        self.second = Stage(num_classes, num_classes)
        counts = np.full((num_classes, num_classes), 0.05)
        for states in targets:
            np.add.at(counts, (states[:-1].numpy(), states[1:].numpy()), 1)
        self.transitions = counts / counts.sum(axis=1, keepdims=True)

    def forward(self, features: Tensor) -> list[Tensor]:
        """Return the logits of each stage."""
        logits = self.first(self.dropout((features - self.mean) / (self.std + 1e-3)))
        return [logits, self.second(logits.softmax(dim=0))]

    @torch.inference_mode()
    def probabilities(self, features: Tensor, scale: float) -> np.ndarray:
        """Decode the logits times ``scale`` to probabilities (T, num_classes)."""
        logits = self.eval()(features)[-1].T.numpy()
        uniform = np.full((1, len(self.transitions)), 1 / len(self.transitions))
        return posterior(scale * logits[:, None], self.transitions[None], uniform)[:, 0]


def train(features: list[Tensor], targets: list[Tensor], num_classes: int) -> Iterator[Model]:
    """Yield the model after each epoch, with the loss and the optimizer of MS-TCN."""
    torch.manual_seed(0)
    model = Model(features, targets, num_classes)
    optimizer = torch.optim.Adam(model.parameters(), lr=5e-4, fused=True)
    while True:
        model.train()
        for index in torch.randperm(len(features)).tolist():
            loss = 0
            for logits in model(features[index]):
                logs = logits.log_softmax(dim=0)
                smoothness = (logs[:, 1:] - logs[:, :-1].detach()).square().clamp(max=16).mean()
                loss += F.nll_loss(logs.T, targets[index]) + 0.15 * smoothness
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        yield model


def predict_held_out(labels: dict[str, Timeline], groups: dict[str, str], cache: Path) -> list[Timeline]:
    """Predict each video with a model of the other groups. At least three are needed, and events must not overlap."""
    features = resnet_features(list(labels), cache)
    targets = {}
    for video, timeline in labels.items():
        steps = timeline.resample(FPS, features[video].shape[1] / FPS)
        targets[video] = torch.from_numpy(steps.probabilities.argmax(axis=1))
    one_hot = np.eye(len(timeline.classes), dtype=bool)[:, 1:]

    def epochs(videos: list[str]) -> Iterator[Model]:
        return train([features[video] for video in videos], [targets[video] for video in videos], len(one_hot))

    timelines = []
    names = sorted(set(groups.values()))
    for position, group in enumerate(names):
        training = [video for video in labels if groups[video] != group]
        validation = [video for video in training if groups[video] == names[position - 1]]
        truth = [one_hot[targets[video]] for video in validation]
        models = epochs([video for video in training if video not in validation])
        scores = {}
        for epoch, model in zip(range(1, max(EPOCHS) + 1), models, strict=False):
            for scale in EVIDENCE_SCALES if epoch in EPOCHS else ():
                states = [model.probabilities(features[video], scale).argmax(axis=1) for video in validation]
                scores[epoch, scale] = segmental_f1([one_hot[row] for row in states], truth, 0.5)
        epoch, scale = max(scores, key=scores.get)
        log(f"TCN without {group}: {epoch} epochs, evidence times {scale}")
        model = next(itertools.islice(epochs(training), epoch - 1, None))
        for video in sorted(labels.keys() - training):
            probabilities = model.probabilities(features[video], scale)
            unfamiliar = np.zeros(len(probabilities), bool)
            timelines.append(replace(labels[video], probabilities=probabilities, unfamiliar=unfamiliar, fps=FPS))
    return timelines
