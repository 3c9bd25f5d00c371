"""A detector that finds its own boxes: the Faster R-CNN over clips of S3D-G (section 5.3) and D3D (section 5.5).

A 2D ResNet sees the keyframe, and a region proposal network says on its features where somebody may be. The features of
the video network are pooled in each proposal "at the same spatial locations over all time steps"; from their mean come
the actions, and corrections of the box: one for each action in S3D-G, one for all in D3D.

S3D-G takes "all the other model parameters" from TensorFlow's Object Detection API, here TF-OD. The constants below are
those of its configuration for AVA (research/object_detection/samples/configs/faster_rcnn_resnet101_ava_v2.1.config in
tensorflow/models), of the defaults behind it (protos/faster_rcnn.proto), and of its target assigner
(core/target_assigner.py). Known differences: TF-OD trains on no anchor that leaves the frame; it pools 14×14 cells, of
which it takes the largest of four; and an image network's last block follows on them. None of it is said of the 3D
features, which are averaged here.
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torchvision.models.detection._utils import BalancedPositiveNegativeSampler, BoxCoder
from torchvision.models.detection.anchor_utils import AnchorGenerator
from torchvision.models.detection.image_list import ImageList
from torchvision.models.detection.rpn import RegionProposalNetwork, RPNHead
from torchvision.ops import Conv2dNormActivation, batched_nms, clip_boxes_to_image

from pipeline_lib.configuration.detectors import JointDetection
from pipeline_lib.configuration.inference import InferenceConfig
from pipeline_lib.models import slow_resnet
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.models.roi_head import RoIHead, box_scores, head_of

IMAGE_ENDPOINT, IMAGE_STRIDE = "res4", 16
"""``first_stage_features_stride: 16``; the third block of TF-OD's ResNets is our res4."""
ASPECT_RATIOS = (0.5, 1.0, 2.0)
PROPOSAL_CHANNELS = 512
"""``first_stage_box_predictor_depth``."""
CODE_WEIGHTS = (10.0, 10.0, 5.0, 5.0)
"""Of the center and of the logarithm of the size, in both stages (``FasterRcnnBoxCoder``)."""
ANCHOR_IOU, BACKGROUND_IOU = 0.7, 0.3
"""An anchor that overlaps somebody by more than the first is one of his, by less than the second background."""
ANCHORS, ANCHORS_ON_PEOPLE = 256, 0.5
"""Anchors of a keyframe that the losses read, and the largest share of them on people."""
PROPOSAL_NMS_IOU, NUM_PROPOSALS = 0.7, 300
NMS_IOU, MOST_PER_CLASS, MOST_DETECTIONS = 0.6, 100, 300
"""``second_stage_post_processing``: what overlaps a better box of its class by more is left out; how many are kept."""


def sampled(labels: Tensor, sampler: BalancedPositiveNegativeSampler, seed: int) -> Tensor:
    """Which of a keyframe's anchors or proposals the losses read: a function of the arguments alone.

    torchvision's sampler draws from torch's generator of the device, so that its choice would depend on what else was
    drawn, and on the device.

    Args:
        labels: (N,), 1 for people, 0 for background, −1 for what is never read.
        sampler: how many, and how many of them people.
        seed: in [0, 2⁶³).

    Returns:
        bool (N,).
    """
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        (people,), (background,) = sampler([labels.detach().cpu()])
    chosen: Tensor = (people | background).bool().to(labels.device)
    return chosen


def box_distance(codes: Tensor, wanted: Tensor) -> Tensor:
    """Smooth L1 distance of coded boxes (N, 4), summed over the four codes: (N,), ``WeightedSmoothL1`` of TF-OD."""
    return F.smooth_l1_loss(codes, wanted, reduction="none").sum(dim=1)


class Proposals(RegionProposalNetwork):  # type: ignore[misc]
    """torchvision's network, with TF-OD's losses: each keyframe counts alike, and draws anchors by a seed of its own.

    So the losses of a step do not depend on how its clips fall to processes and micro-batches. In training each target
    has ``boxes`` float32 (P, 4), pixels, and ``seed`` int64 ().

    Args:
        channels: of the features.
        sizes: sides of the square anchors, pixels.
    """

    def __init__(self, channels: int, sizes: tuple[int, ...]) -> None:
        num_anchors = len(sizes) * len(ASPECT_RATIOS)
        inner = min(channels, PROPOSAL_CHANNELS)
        head = RPNHead(inner, num_anchors)
        # torchvision's convolution has as many channels as the features.
        head.conv = nn.Sequential(Conv2dNormActivation(channels, inner, kernel_size=3, norm_layer=None))
        nn.init.normal_(head.conv[0][0].weight, std=0.01)
        nn.init.zeros_(head.conv[0][0].bias)
        # All boxes take part in the suppression.
        before, after = (dict.fromkeys(("training", "testing"), count) for count in (1_000_000, NUM_PROPOSALS))
        super().__init__(
            AnchorGenerator((sizes,), (ASPECT_RATIOS,)),
            head,
            ANCHOR_IOU,
            BACKGROUND_IOU,
            ANCHORS,
            ANCHORS_ON_PEOPLE,
            before,
            after,
            PROPOSAL_NMS_IOU,
        )
        self.box_coder = BoxCoder(CODE_WEIGHTS)

    def assign_targets_to_anchors(
        self, anchors: list[Tensor], targets: list[dict[str, Tensor]]
    ) -> tuple[list[Tensor], list[Tensor]]:
        """As torchvision's; anchors that are not drawn get the label −1 too."""
        labels, boxes = super().assign_targets_to_anchors(anchors, targets)
        for own, target in zip(labels, targets, strict=True):
            own[~sampled(own, self.fg_bg_sampler, int(target["seed"]))] = -1.0
        return labels, boxes

    def compute_loss(
        self, objectness: Tensor, pred_bbox_deltas: Tensor, labels: list[Tensor], regression_targets: list[Tensor]
    ) -> tuple[Tensor, Tensor]:
        """Losses of objectness and of boxes: means over the drawn anchors of each keyframe, then over keyframes."""
        all_labels, wanted = torch.stack(labels), torch.stack(regression_targets)
        is_read, on_people = (all_labels >= 0).float(), (all_labels > 0).float()
        share = is_read.sum(dim=1).clamp(min=1) * len(labels)
        surprise = F.binary_cross_entropy_with_logits(
            objectness.view_as(all_labels), all_labels.clamp(min=0), reduction="none"
        )
        distance = box_distance(pred_bbox_deltas, wanted.flatten(0, 1)).view_as(all_labels)
        return ((surprise * is_read).sum(dim=1) / share).sum(), ((distance * on_people).sum(dim=1) / share).sum()


def suppressed(corners_NC4: Tensor, scores_NC: Tensor) -> Tensor:
    """The scores (N, C) of boxes after non-maximum suppression within each class: 0 for what is left out."""
    num_boxes, num_classes = scores_NC.shape
    scores, label = scores_NC.flatten(), torch.arange(num_classes, device=scores_NC.device).repeat(num_boxes)
    kept = batched_nms(corners_NC4.flatten(0, 1), scores, label, NMS_IOU)
    # They come by falling score.
    place = F.one_hot(label[kept], num_classes).cumsum(dim=0).gather(1, label[kept][:, None])[:, 0]
    kept = kept[place <= MOST_PER_CLASS][:MOST_DETECTIONS]
    found = torch.zeros_like(scores)
    found[kept] = scores[kept]
    return found.view_as(scores_NC)


def with_clip(boxes: list[Tensor]) -> Tensor:
    """The boxes of each clip as RoIAlign takes them: number of the clip, x1, y1, x2, y2; float32 (N, 5)."""
    return torch.cat([F.pad(own, (1, 0), value=float(number)) for number, own in enumerate(boxes)])


class JointHead(RoIHead):
    """Proposes boxes on the keyframe, corrects them, and says what the people in them do.

    Args:
        network: the video network.
        settings: of the objective.
        num_classes: C.
        dropout: probability of dropping a feature, in [0, 1).

    Attributes:
        image_network: a ResNet that sees the keyframe.
        proposals: the region proposal network on its features.
        box_coder: between proposals and corrected boxes.
    """

    settings: JointDetection

    def __init__(self, network: VideoNetwork, settings: JointDetection, num_classes: int, dropout: float) -> None:
        super().__init__(network, settings, num_classes, dropout)
        # Fast R-CNN (Girshick 2015), section 2.3.
        self.correction = nn.Linear(self.fc.in_features, 4 * (1 if settings.class_agnostic_boxes else num_classes))
        nn.init.normal_(self.correction.weight, std=0.001)
        nn.init.zeros_(self.correction.bias)
        self.image_network = slow_resnet.build(1, 3, **settings.frame_network.options)
        self.image_network.end_in_features()
        channels = self.image_network.endpoint_shapes([IMAGE_ENDPOINT])[IMAGE_ENDPOINT][0]
        self.proposals = Proposals(channels, tuple(settings.anchor_sizes))
        self.box_coder = BoxCoder(CODE_WEIGHTS)

    def propose(
        self, clip_BCTHW: Tensor, targets: list[dict[str, Tensor]] | None = None
    ) -> tuple[list[Tensor], dict[str, Tensor]]:
        """Where somebody may be on the keyframe of each clip, its element T/2.

        Args:
            clip_BCTHW: float in [-1, 1]; its first three channels are RGB.
            targets: who is there, for the losses; see ``Proposals``.

        Returns:
            For each clip float32 (N, 4), pixels of the clip, without a gradient; in training the losses
            ``loss_objectness`` and ``loss_rpn_box_reg`` too.
        """
        num_clips, _, num_frames, height, width = clip_BCTHW.shape
        keyframe = clip_BCTHW[:, :3, num_frames // 2, None]
        # torchvision takes the distance of two anchors from the sizes of frame and grid, so the grid must fill it.
        padded = F.pad(keyframe, (0, -width % IMAGE_STRIDE, 0, -height % IMAGE_STRIDE))
        features = self.image_network.forward_features(padded, [IMAGE_ENDPOINT])[IMAGE_ENDPOINT].squeeze(2)
        with torch.autocast(clip_BCTHW.device.type, enabled=False):
            images = ImageList(padded.squeeze(2).float(), [(height, width)] * num_clips)
            boxes, losses = self.proposals(images, {"0": features.float()}, targets)
        return boxes, losses

    def judge(self, features_BCTHW: Tensor, boxes_N5: Tensor) -> tuple[Tensor, Tensor]:
        """Logits of the actions in some boxes, as ``forward`` gives them, and the boxes' corrections.

        These are coded, (N, 1, 4), or (N, C, 4) if each action has its own.
        """
        with torch.autocast(features_BCTHW.device.type, enabled=False):
            pooled = self.dropout(self.cells(features_BCTHW, boxes_N5).mean(dim=(2, 3)))
            return self.fc(pooled), self.correction(pooled).unflatten(1, (-1, 4))

    def forward(self, features_BCTHW: Tensor, boxes_N5: Tensor) -> Tensor:
        """See ``RoIHead.forward``."""
        return self.judge(features_BCTHW, boxes_N5)[0]

    def detect(self, features_BCTHW: Tensor, clip_BCTHW: Tensor, boxes_N5: Tensor) -> list[Tensor]:  # noqa: ARG002
        """See ``detect`` below: corrected boxes of its own; ``boxes_N5`` is not read."""
        height, width = clip_BCTHW.shape[-2:]
        proposed, _ = self.propose(clip_BCTHW)
        logits, codes = self.judge(features_BCTHW, with_clip(proposed))
        scores = box_scores(logits, self.settings, self.num_classes)
        decoded = self.box_coder.decode(codes.flatten(1), proposed).view_as(codes)
        corners = clip_boxes_to_image(decoded, (height, width))
        found, counts = [], [len(own) for own in proposed]
        for own, own_scores in zip(torch.split(corners, counts), torch.split(scores, counts), strict=True):
            left = suppressed(own.expand(-1, self.num_classes, -1), own_scores)
            if not self.settings.class_agnostic_boxes:
                # Each box shows one action.
                own, left = own.flatten(0, 1), left.diag_embed().flatten(0, 1)
            rows = torch.cat([own.reshape(-1, 4) / own.new_tensor([width, height, width, height]), left], dim=1)
            found.append(rows[left.any(dim=1)])
        return found


def detect(network: VideoNetwork, clip_BCTHW: Tensor, boxes_N5: Tensor) -> list[Tensor]:
    """What the people in some boxes do, or who is where if the network finds its own boxes.

    Args:
        network: its ``ending`` is a ``RoIHead``.
        clip_BCTHW: what it sees, float in [-1, 1].
        boxes_N5: number of the clip, x1, y1, x2, y2 in pixels of the clip. A network that finds its own does not read
            them.

    Returns:
        For each clip probabilities float32 (N, C) of its boxes. Of a network that finds its own boxes float32
        (N, 4 + C): x1, y1, x2, y2 as shares of the clip's width and height, and then the probabilities, 0 where
        another box shows the same.
    """
    head = head_of(network)
    features = network.forward_features(clip_BCTHW, [head.endpoint])[head.endpoint]
    return head.detect(features, clip_BCTHW, boxes_N5)


def complete(network: VideoNetwork, config: InferenceConfig) -> None:
    """Attach the proposal network and RoI head that ``config`` describes."""
    settings = config.head_settings
    assert isinstance(settings, JointDetection)
    network.ending = JointHead(network, settings, network.num_classes, dropout=0.0)
