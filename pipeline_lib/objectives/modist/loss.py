"""MoDist: self-supervised contrastive learning within and across a visual and a motion pathway.

Xiao, Tighe, Modolo, "MoDist: Motion Distillation for Self-supervised Video Representation Learning", section 3.1,
equations 1 to 3, which ``contrastive_loss`` computes. Only the visual pathway is exported.
"""

import copy
import logging
from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.loading.dataset import Batch, ClipReader
from pipeline_lib.models.base import LOGITS, ProjectionHead, VideoNetwork
from pipeline_lib.models.build import build_model
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective, TrainModule
from pipeline_lib.objectives.modist.contrastive_loss import EMPTY, MOTION, VISUAL, MemoryBank, MoDistLoss, embed
from pipeline_lib.objectives.modist.views import PairedClips
from pipeline_lib.utils.distributed import DistContext

logger = logging.getLogger(__name__)

MIN_MARGIN = 0.05
"""The embeddings have collapsed if a query's cosine with its key exceeds that with the bank by less than this."""

NUM_NEIGHBORS = 20
"""The k of the k-NN monitor."""
VOTE_TEMPERATURE = 0.07
"""Weights the k-NN monitor's votes as in Wu et al. 2018 (Instance Discrimination, section 3.4)."""


@torch.no_grad()
def vote(bank: MemoryBank, queries: Tensor, video_index: Tensor) -> Tensor:
    """Classify queries by k-NN with the weights exp(cosine / 0.07), to monitor the training.

    Args:
        bank: The labeled neighbors.
        queries: L2-normalized (B, D).
        video_index: Each query's source video, int64 (B,). Entries from the same video do not vote.

    Returns:
        int64 labels (B,), ``EMPTY`` for a query without neighbors.
    """
    similarity = (queries @ bank.embeddings.T).masked_fill(~bank.allowed(video_index), float("-inf"))
    nearest = similarity.topk(min(NUM_NEIGHBORS, similarity.shape[1]), dim=1)
    # Subtract the maximum cosine of 1 to avoid overflow. Masked entries get weight 0.
    weights = torch.exp((nearest.values - 1.0) / VOTE_TEMPERATURE)

    votes = bank.labels[nearest.indices]
    same_label = votes[:, :, None] == votes[:, None, :]
    label_scores = (same_label * weights[:, None, :]).sum(dim=2)
    winner = votes.gather(1, label_scores.argmax(dim=1, keepdim=True)).squeeze(1)
    return winner.masked_fill(weights.amax(dim=1) == 0.0, EMPTY)


@torch.no_grad()
def update_momentum(online: nn.Module, momentum: nn.Module, coefficient: float) -> None:
    """Update the momentum encoder's parameters: θ′ ← m θ′ + (1 − m) θ.

    Args:
        online: The trained encoder, θ.
        momentum: Its copy, θ′. As in MoCo, it keeps its own BatchNorm statistics.
        coefficient: m, which MoDist calls λ and sets to 0.999.
    """
    torch._foreach_lerp_(tuple(momentum.parameters()), tuple(online.parameters()), 1.0 - coefficient)


class MoDistModule(TrainModule):
    """Training wrapper with the online encoders, momentum encoders and memory banks.

    Attributes:
        network: Visual backbone, which outputs pooled features. Only this is exported.
        projections: Online projection heads by pathway.
        motion: Motion backbone, or None without a motion pathway.
        momentum: Momentum encoders (backbone and projection head) by pathway. They receive no gradients.
        loss: The loss with its memory banks. They are only updated after an optimizer step, so the negatives do not
            depend on the world size or on gradient accumulation.
    """

    def __init__(
        self, network: VideoNetwork, settings: MotionDistillation, motion: VideoNetwork | None, global_batch_size: int
    ) -> None:
        super().__init__(network)
        self.settings = settings
        self.motion = motion
        self.global_batch_size = global_batch_size

        backbones = {VISUAL: network} if motion is None else {VISUAL: network, MOTION: motion}
        self.projections = nn.ModuleDict()
        self.momentum: Any = nn.ModuleDict()
        for name, backbone in backbones.items():
            backbone.remove_classifier()
            channels = backbone.endpoint_shapes([LOGITS])[LOGITS][0]
            self.projections[name] = ProjectionHead(
                channels, settings.dimension, settings.num_hidden, settings.hidden_width, settings.projection_norm
            )
            encoder = {"backbone": copy.deepcopy(backbone), "projection": copy.deepcopy(self.projections[name])}
            self.momentum[name] = nn.ModuleDict(encoder).requires_grad_(False)
        self.loss = MoDistLoss(settings.dimension, settings.bank_size, settings.temperature, settings.losses)
        self._pending: list[dict[str, Tensor]] = []

    def _backbone(self, name: str) -> nn.Module:
        return self.network if name == VISUAL else cast(nn.Module, self.motion)

    def _online(self, name: str, clips: Tensor) -> Tensor:
        return cast(Tensor, self.projections[name](self._backbone(name)(clips)))

    @torch.no_grad()
    def _keys(self, name: str, clips: Tensor) -> Tensor:
        encoder = self.momentum[name]
        return cast(Tensor, encoder["projection"](encoder["backbone"](clips))).float()

    def forward(self, batch: Tensor | Outputs, names: tuple[str, ...] = ()) -> Outputs:
        """Compute the losses of a ``PairedClips`` batch, whose ``rgb`` and ``flow`` hold B queries, then B keys.

        Returns:
            Scalars: ``total``, its terms (``visual``, ``motion``, ``cross``), and the values of ``_monitors``.
        """
        assert isinstance(batch, dict) and not names
        videos = batch["videos"]
        clips = {VISUAL: batch["rgb"]}
        if self.motion is not None:
            clips[MOTION] = batch["flow"]

        batch_size = len(videos)
        queries = {name: self._online(name, views[:batch_size]) for name, views in clips.items()}
        keys = {name: self._keys(name, views[batch_size:]) for name, views in clips.items()}
        if torch.is_grad_enabled():
            sample_info = {name: batch[name] for name in ("samples", "videos", "labels")}
            self._remember({**sample_info, **keys})
        losses: Outputs = self.loss(queries, keys, videos, enqueue=False)
        with torch.autocast(videos.device.type, enabled=False):
            return losses | self._monitors(embed(queries[VISUAL]), embed(keys[VISUAL]), batch)

    @torch.no_grad()
    def _monitors(self, queries: Tensor, keys: Tensor, batch: Outputs) -> Outputs:
        """Measure the visual embeddings (B, D) for the log. Nothing else uses the labels.

        Returns:
            ``positive`` and ``negative``, the mean cosine of a query with its key and with the bank; ``spread``, the
            RMS distance of the bank's embeddings from their mean, from 0 (collapsed) to 1; and ``knn_top1``, the k-NN
            accuracy of the queries.
        """
        bank = self.loss.banks[VISUAL]
        centroid = bank.centroid()
        correct = (vote(bank, queries, batch["videos"]) == batch["labels"]) & (batch["labels"] >= 0)
        return {
            "positive": (queries * keys).sum(dim=1).mean(),
            "negative": (queries * centroid).sum(dim=1).mean(),
            "spread": (1 - centroid.square().sum()).clamp(min=0).sqrt(),
            "knn_top1": correct.float().mean(),
        }

    # torch.compile would recompile for every list length, i.e. for every gradient accumulation step.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _remember(self, keys: Outputs) -> None:
        self._pending.append(keys)

    def begin_step(self) -> None:
        """Update the momentum encoders, once per step and before its keys are computed."""
        self._pending.clear()
        for name, encoder in self.momentum.items():
            update_momentum(self._backbone(name), encoder["backbone"], self.settings.momentum)
            update_momentum(self.projections[name], encoder["projection"], self.settings.momentum)

    @torch.no_grad()
    def end_step(self, ranks: DistContext) -> None:
        """Gather the step's keys from all ranks and enqueue them in global batch order."""
        if not self._pending:
            return
        local = {name: torch.cat([entry[name] for entry in self._pending]) for name in self._pending[0]}
        rows = local.pop("samples") % self.global_batch_size
        gathered = {name: ranks.gather_rows(values, rows, self.global_batch_size) for name, values in local.items()}

        self.loss.enqueue(gathered, gathered["videos"], gathered["labels"])
        self._pending.clear()


class MotionDistillationObjective(TrainingObjective):
    """MoDist's loss L = Lv + Lm + Lmv (equation 3), or a subset of its terms."""

    settings: MotionDistillation

    def training_clips(self, reader: ClipReader, flip: bool, no_flip_labels: frozenset[int]) -> PairedClips:  # noqa: ARG002
        """Build the dataset of two views per video."""
        # Without labels we cannot tell which clips are safe to flip, so flip only if all are.
        flip = flip and self.spec.horizontal_flip == "allowed"
        return PairedClips(reader, self.spec.recipe.sampling, self.spec.seed, flip, settings=self.settings)

    def summarize_clips(self, clips: Dataset[Batch]) -> dict[str, Any]:
        """Log and return how many motion clips pass the threshold γ."""
        assert isinstance(clips, PairedClips)
        starts = clips.start_counts()
        if starts is None:
            return {}
        logger.info(
            f"motion threshold: {starts.starts_allowed} of {starts.starts} clips pass; {starts.none_allowed} of "
            f"{starts.videos} videos have none and use their strongest clips; {starts.one_allowed} have one, which "
            "serves as both motion views"
        )
        return {"motion_starts": starts._asdict()}

    def collapse_symptom(self, means: Mapping[str, float]) -> str | None:
        """Report a collapse if queries are as close to other videos as to their own.

        The spread alone would not do, because BatchNorm in the heads also spreads embeddings that are pure noise.
        """
        if means["positive"] - means["negative"] >= MIN_MARGIN:
            return None
        advice = "" if self.settings.projection_norm else "; objective.projection_norm: true may prevent this"
        return (
            f"the embeddings did not tell videos apart (cosine {means['positive']:.3f} within a video and "
            f"{means['negative']:.3f} between videos, spread {means['spread']:.3f}){advice}"
        )

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Remove the classifier and add the motion pathway, projection heads, momentum encoders and memory banks."""
        motion = None
        if self.settings.reads_motion:
            kind = self.spec.motion_kind
            assert kind is not None
            motion = build_model(self.settings.motion_network, num_classes=1, in_channels=len(kind.channels))
        return MoDistModule(network, self.settings, motion, self.spec.recipe.global_batch_size)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return ``total``, its terms ``visual``, ``motion`` and ``cross``, and the collapse and k-NN monitors.

        Args:
            student: The ``MoDistModule``.
            batch: From ``PairedClips``. ``rgb`` and ``flow`` are (2B, C, T, H, W), with the queries before the keys.
            teacher: Must be None.
        """
        assert teacher is None
        inputs = {name: batch[name] for name in (*self.modalities, "samples", "videos", "labels")}
        return student(inputs, ())  # type: ignore[arg-type]


build = MotionDistillationObjective
