"""MoDist's contrastive loss as a module that works in any training loop.

Xiao, Tighe, Modolo, "MoDist: Motion Distillation for Self-supervised Video Representation Learning", section 3.1.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.utils.errors import UserError

VISUAL = "visual"
MOTION = "motion"

TERMS = {
    "visual": [(VISUAL, VISUAL)],
    "motion": [(MOTION, MOTION)],
    "cross": [(VISUAL, MOTION), (MOTION, VISUAL)],
}
"""The pathways of the query and the key in each InfoNCE loss of Lv, Lm and Lmv."""

EMPTY = -1
"""Video index that marks an empty bank entry."""


def embed(features: Tensor) -> Tensor:
    """L2-normalize embeddings (B, D) in float32."""
    return F.normalize(features.float(), dim=1)


def info_nce(queries: Tensor, keys: Tensor, negatives: Tensor, allowed: Tensor, temperature: float) -> Tensor:
    """Compute the mean InfoNCE loss (MoDist, equation 1) of L2-normalized embeddings.

    Args:
        queries: (B, D). Only these receive gradients.
        keys: Each query's positive, (B, D).
        negatives: (N, D).
        allowed: Boolean mask (B, N) of each query's negatives. A query without any contributes zero.
        temperature: τ, 0.1 in the paper.
    """
    positive = (queries * keys.detach()).sum(dim=1, keepdim=True)
    negative = (queries @ negatives.detach().T).masked_fill(~allowed, float("-inf"))
    logits = torch.cat([positive, negative], dim=1) / temperature
    return (torch.logsumexp(logits, dim=1) - logits[:, 0]).mean()


class MemoryBank(nn.Module):
    """FIFO queue of momentum embeddings (65,536 × 128 in the paper) and the index of each one's source video.

    Empty entries are masked, so early steps simply have fewer negatives. We do not wait for the queue to fill, because
    small datasets and debug runs may never fill it.
    """

    embeddings: Tensor
    video_index: Tensor
    labels: Tensor
    cursor: Tensor

    def __init__(self, size: int, dimension: int) -> None:
        super().__init__()
        self.register_buffer("embeddings", torch.zeros(size, dimension))
        self.register_buffer("video_index", torch.full((size,), EMPTY, dtype=torch.int64))
        self.register_buffer("labels", torch.full((size,), EMPTY, dtype=torch.int64))
        self.register_buffer("cursor", torch.zeros((), dtype=torch.int64))

    def allowed(self, video_index: Tensor) -> Tensor:
        """Return a boolean mask (B, size) of the valid negatives for queries from ``video_index`` (int64, (B,))."""
        filled = self.video_index != EMPTY
        other_video = self.video_index != video_index[:, None]
        return filled & other_video

    def centroid(self) -> Tensor:
        """Return the mean (D,) of the embeddings, or zeros if the bank is empty."""
        return self.embeddings.sum(dim=0) / (self.video_index != EMPTY).sum().clamp(min=1)

    @torch.no_grad()
    def enqueue(self, keys: Tensor, video_index: Tensor, labels: Tensor | None = None) -> None:
        """Overwrite the oldest entries. Of a batch that is larger than the bank, only the end is kept.

        Args:
            keys: (B, D), gathered from all ranks to keep their banks equal.
            video_index: Each key's source video, int64 (B,).
            labels: int64 (B,), used only by the k-NN monitor.
        """
        size = len(self.embeddings)
        keys = keys[-size:]
        rows = (self.cursor + torch.arange(len(keys), device=keys.device)) % size
        self.embeddings[rows] = keys.to(self.embeddings.dtype)
        self.video_index[rows] = video_index[-size:]
        self.labels[rows] = EMPTY if labels is None else labels[-size:]
        self.cursor.copy_((self.cursor + len(keys)) % size)


class MoDistLoss(nn.Module):
    """Compute MoDist's loss L = Lv + Lm + Lmv (equations 1 to 3), with one memory bank of negatives per pathway.

    Queries come from your trained encoders, and keys from their momentum encoders, which see another clip of the same
    video. The banks are buffers, so move the module to your device and save its state dict with your checkpoints. They
    start empty, which makes the loss of the first batch zero.

    Args:
        dimension: Size D of the embeddings.
        bank_size: Number of keys in each memory bank.
        temperature: τ of equation 1.
        terms: Any of ``visual`` (Lv), ``motion`` (Lm) and ``cross`` (Lmv).

    Raises:
        UserError: If a term is unknown, or a number is not positive.

    Examples:
        >>> import torch
        >>> from flowdistill import MoDistLoss
        >>> modist_loss = MoDistLoss(dimension=16, bank_size=64)
        >>> queries = {"visual": torch.randn(4, 16), "motion": torch.randn(4, 16)}
        >>> keys = {"visual": torch.randn(4, 16), "motion": torch.randn(4, 16)}
        >>> losses = modist_loss(queries, keys, video_index=torch.arange(4))
        >>> list(losses)
        ['total', 'visual', 'motion', 'cross']
    """

    def __init__(
        self,
        dimension: int = 128,
        bank_size: int = 65536,
        temperature: float = 0.1,
        terms: Sequence[str] = ("visual", "motion", "cross"),
    ) -> None:
        super().__init__()
        if not terms or not set(terms) <= TERMS.keys():
            raise UserError(f"terms must be a list with any of {', '.join(TERMS)}, but is {terms!r}.")
        if min(dimension, bank_size, temperature) <= 0:
            raise UserError("dimension, bank_size and temperature must be positive.")
        self.dimension = dimension
        self.temperature = temperature
        self.terms = [term for term in TERMS if term in terms]

        self.banks: Any = nn.ModuleDict()
        for pathway in (VISUAL, MOTION):
            if pathway in terms or "cross" in terms:
                self.banks[pathway] = MemoryBank(bank_size, dimension)

    def forward(
        self, queries: Mapping[str, Tensor], keys: Mapping[str, Tensor], video_index: Tensor, *, enqueue: bool = True
    ) -> dict[str, Tensor]:
        """Compute the losses of a batch in float32.

        Args:
            queries: Embeddings (B, D) by pathway, ``visual`` and ``motion``. They are L2-normalized here.
            keys: The positives, in the same layout. They receive no gradients.
            video_index: Each row's source video, as a non-negative int64 (B,). Keys of the same video are not
                negatives.
            enqueue: In training mode, add the keys to the banks afterwards. To gather the keys from several GPUs or
                micro-batches first, pass False and call ``enqueue`` after the optimizer step.

        Returns:
            Scalars: ``total``, which you minimize, and its detached terms.

        Raises:
            UserError: If a pathway is missing, or an embedding has the wrong shape.
        """
        self._check("queries", queries, video_index)
        self._check("keys", keys, video_index)
        enqueue = enqueue and self.training
        unit_queries = {pathway: embed(queries[pathway]) for pathway in self.banks}
        unit_keys = {pathway: embed(keys[pathway]) for pathway in self.banks}

        def contrast(query: str, key: str) -> Tensor:
            # Equation 2: negatives come from the query's pathway, even if the key comes from the other one.
            bank = self.banks[query]
            # The backward pass needs the bank as it was before this batch's keys were added.
            negatives = bank.embeddings.clone() if enqueue else bank.embeddings
            allowed = bank.allowed(video_index)
            return info_nce(unit_queries[query], unit_keys[key], negatives, allowed, self.temperature)

        terms = {}
        with torch.autocast(video_index.device.type, enabled=False):
            for term in self.terms:
                terms[term] = torch.stack([contrast(query, key) for query, key in TERMS[term]]).sum()
            total = torch.stack(list(terms.values())).sum()

        if enqueue:
            self.enqueue(keys, video_index)
        return {"total": total, **{name: term.detach() for name, term in terms.items()}}

    @torch.no_grad()
    def enqueue(self, keys: Mapping[str, Tensor], video_index: Tensor, labels: Tensor | None = None) -> None:
        """Replace the oldest entries of the banks with a batch of keys.

        Args:
            keys: Embeddings (B, D) by pathway.
            video_index: Each row's source video, int64 (B,).
            labels: int64 (B,), stored for a k-NN monitor. The loss does not use them.
        """
        for pathway, bank in self.banks.items():
            bank.enqueue(embed(keys[pathway]), video_index, labels)

    def _check(self, name: str, embeddings: Mapping[str, Tensor], video_index: Tensor) -> None:
        shape = (len(video_index), self.dimension)
        for pathway in self.banks:
            if pathway not in embeddings or embeddings[pathway].shape != shape:
                raise UserError(f"{name}[{pathway!r}] must be a tensor of shape {shape}.")
