"""The head of an action detector: from a network's features and boxes to what the people in them do.

MoDist (section 4.4) detects as SlowFast does (Feichtenhofer et al. 2019, section 5): boxes come from elsewhere,
RoIAlign takes each one's features from the last stage, they are max-pooled over space, and a linear layer classifies
them. PySlowFast's ``ResNetRoIHead`` (slowfast/models/head_helper.py) has the details: the mean over time first, 7×7
cells, scale 1/stride, ``sampling_ratio`` 0, aligned, dropout, weights with a standard deviation of 0.01.
"""

import torch
from torch import Tensor, nn
from torchvision.ops import roi_align

from pipeline_lib.configuration.detectors import Detection
from pipeline_lib.configuration.inference import InferenceConfig
from pipeline_lib.models.network import VideoNetwork

# Large enough that every endpoint has several positions.
_SIDE = 256


def box_scores(logits: Tensor, settings: Detection, num_classes: int) -> Tensor:
    """Probabilities (N, C) of a head's logits; with ``sigmoid`` each class has its own."""
    if settings.activation == "sigmoid":
        return logits.sigmoid()
    return logits.softmax(dim=1)[:, :num_classes]


def recognized(scores: Tensor, targets: Tensor) -> Tensor:
    """Whether the most probable class of each box is one of its labels, float32 (N,).

    Of somebody who does nothing that has a class: whether no class has a probability of one half or more.

    Args:
        scores: probabilities (N, C).
        targets: (N, C), 1 for what somebody does.
    """
    highest, best = scores.max(dim=1)
    right = targets.gather(1, best[:, None])[:, 0] > 0
    return torch.where(targets.any(dim=1), right, highest < 0.5).float()


class RoIHead(nn.Module):
    """Classifies boxes by the features at an endpoint.

    Args:
        network: whose features it reads.
        settings: endpoint, pooling and activation.
        num_classes: C.
        dropout: probability of dropping a feature, in [0, 1).

    Attributes:
        endpoint: name of the activation that it reads.
        stride: pixels of the clip between two positions of it.
    """

    def __init__(self, network: VideoNetwork, settings: Detection, num_classes: int, dropout: float) -> None:
        super().__init__()
        self.endpoint, self.settings, self.num_classes = settings.endpoint, settings, num_classes
        side = network.input.side or _SIDE
        channels, _, height, _ = network.endpoint_shapes([self.endpoint], side=side)[self.endpoint]
        self.stride = round(side / height)
        self.dropout = nn.Dropout(dropout)
        # A softmax needs a class for those who do nothing; it is the last one.
        self.fc = nn.Linear(channels, num_classes + (settings.activation == "softmax"))
        nn.init.normal_(self.fc.weight, std=0.01)
        nn.init.zeros_(self.fc.bias)

    def cells(self, features_BCTHW: Tensor, boxes_N5: Tensor) -> Tensor:
        """The features in each box after pooling over time, float32 (N, C, pool_size, pool_size)."""
        features = features_BCTHW.float()
        pooled = features.mean(dim=2) if self.settings.temporal_pool == "mean" else features.amax(dim=2)
        size = self.settings.pool_size
        cells: Tensor = roi_align(pooled, boxes_N5.float(), size, 1.0 / self.stride, aligned=self.settings.aligned)
        return cells

    def forward(self, features_BCTHW: Tensor, boxes_N5: Tensor) -> Tensor:
        """Logits of boxes, float32.

        Args:
            features_BCTHW: at the endpoint.
            boxes_N5: number of the clip, x1, y1, x2, y2 in pixels of the clip.

        Returns:
            (N, C); with ``softmax`` (N, C + 1).
        """
        # In float32 throughout, because RoIAlign's coordinates and its sums lose too much in bfloat16.
        with torch.autocast(features_BCTHW.device.type, enabled=False):
            logits: Tensor = self.fc(self.dropout(self.cells(features_BCTHW, boxes_N5).amax(dim=(2, 3))))
        return logits

    def detect(self, features_BCTHW: Tensor, clip_BCTHW: Tensor, boxes_N5: Tensor) -> list[Tensor]:
        """What ``detect`` of ``region_proposals`` returns, from the features at the endpoint."""
        scores = box_scores(self(features_BCTHW, boxes_N5), self.settings, self.num_classes)
        return list(torch.split(scores, boxes_per_clip(boxes_N5, len(clip_BCTHW))))


def head_of(network: nn.Module) -> RoIHead:
    """The head of a detector."""
    head = network.ending
    assert isinstance(head, RoIHead)
    return head


def boxes_per_clip(boxes_N5: Tensor, num_clips: int) -> list[int]:
    """How many boxes each clip of a batch has."""
    return torch.bincount(boxes_N5[:, 0].long().cpu(), minlength=num_clips).tolist()


def complete(network: VideoNetwork, config: InferenceConfig) -> None:
    """Attach the RoI head that ``config`` describes."""
    settings = config.head_settings
    assert isinstance(settings, Detection)
    network.ending = RoIHead(network, settings, network.num_classes, dropout=0.0)
