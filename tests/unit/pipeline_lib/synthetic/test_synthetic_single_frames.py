"""Test that a single-frame CNN stays at chance on validation, and learns the misleading cue if it is enabled."""

import cv2
import numpy as np
import pytest
import torch
from scipy import stats

from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.synthetic.objects import CLASSES
from pipeline_lib.synthetic.videos import render_frame, sample_scene

SIDE = 40
Labeled = tuple[torch.Tensor, torch.Tensor]


def _frames(synthetic: SyntheticConfig, subset: str, num_videos: int, frames: tuple[int, ...]) -> dict[int, Labeled]:
    images: dict[int, list[np.ndarray]] = {frame: [] for frame in frames}
    for index in range(num_videos):
        scene = sample_scene(synthetic, subset, index)
        for frame in frames:
            small = cv2.resize(render_frame(scene, frame), (SIDE, SIDE), interpolation=cv2.INTER_AREA)
            images[frame].append(small)
    labels = torch.tensor([index % len(CLASSES[synthetic.family]) for index in range(num_videos)])
    return {
        frame: (torch.from_numpy(np.stack(many)).permute(0, 3, 1, 2).float() / 127.5 - 1, labels)
        for frame, many in images.items()
    }


def _train(num_classes: int, samples: list[Labeled], num_epochs: int) -> torch.nn.Module:
    torch.manual_seed(0)
    layers: list[torch.nn.Module] = []
    for before, after in ((3, 16), (16, 32), (32, 64)):
        convolution = torch.nn.Conv2d(before, after, 3, stride=2, padding=1, bias=False)
        layers += [convolution, torch.nn.BatchNorm2d(after), torch.nn.ReLU()]
    network = torch.nn.Sequential(*layers, torch.nn.Flatten(), torch.nn.Linear(64 * (SIDE // 8) ** 2, num_classes))
    images, labels = (torch.cat(parts) for parts in zip(*samples, strict=True))
    optimizer = torch.optim.Adam(network.parameters(), 1e-3)
    for _ in range(num_epochs):
        for chosen in torch.randperm(len(labels)).split(64):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(network(images[chosen]), labels[chosen]).backward()
            optimizer.step()
    return network.eval()


def _num_correct(network: torch.nn.Module, sample: Labeled) -> int:
    with torch.no_grad():
        return int((network(sample[0]).argmax(1) == sample[1]).sum())


@pytest.mark.slow
@pytest.mark.parametrize("family", CLASSES)
def test_single_frames_carry_no_information_about_the_class(family: str) -> None:
    synthetic, num_classes = SyntheticConfig(family=family), len(CLASSES[family])
    frames = (0, synthetic.num_frames // 2, synthetic.num_frames - 1)
    num_train, num_validation = 100 * num_classes, 75 * num_classes
    train = _frames(synthetic, "train", num_train, frames)
    validation = _frames(synthetic, "validation", num_validation, frames)
    network = _train(num_classes, list(train.values()), num_epochs=4)
    assert (
        sum(_num_correct(network, sample) for sample in train.values()) > 0.5 * 3 * num_train
    )  # It did fit the training set.
    low, high = stats.binom.interval(0.999, num_validation, 1 / num_classes)
    for frame in frames:
        assert low <= _num_correct(network, validation[frame]) <= high, frame


@pytest.mark.slow
def test_the_misleading_hue_helps_in_training_and_hurts_in_validation() -> None:
    misleading = SyntheticConfig(misleading_fraction=0.8)
    train = _frames(misleading, "train", 480, (10,))
    same = _frames(misleading.model_copy(update={"seed": 1}), "train", 240, (10,))
    honest = _frames(misleading, "validation", 240, (10,))
    network = _train(8, list(train.values()), num_epochs=15)
    low, high = stats.binom.interval(0.999, 240, 1 / 8)
    # The same network finds the cue when it is present, so the test above is sensitive enough to detect one.
    assert _num_correct(network, same[10]) > 1.5 * high
    assert low <= _num_correct(network, honest[10]) <= high
