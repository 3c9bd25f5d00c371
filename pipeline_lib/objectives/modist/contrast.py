"""InfoNCE with memory banks that exclude negatives from the query's own video (MoDist, section 3.1)."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

EMPTY = -1
"""Video index that marks an empty bank entry."""

NUM_NEIGHBORS, VOTE_TEMPERATURE = 20, 0.07
"""Settings of the k-NN monitor. The weighting follows Wu et al. 2018 (Instance Discrimination, section 3.4)."""


def info_nce(queries: Tensor, keys: Tensor, negatives: Tensor, allowed: Tensor, temperature: float) -> Tensor:
    """Compute the InfoNCE loss (MoDist, equation 1), averaged over the batch.

    Args:
        queries: L2-normalized embeddings (B, D). The only input that receives gradients.
        keys: L2-normalized positives (B, D).
        negatives: L2-normalized memory bank entries (N, D).
        allowed: Boolean mask (B, N), False for negatives to exclude (same video or empty entry).
        temperature: τ > 0. The paper uses 0.1.

    Returns:
        A scalar. Queries without any allowed negatives contribute zero.
    """
    positive = (queries * keys.detach()).sum(dim=1, keepdim=True)
    negative = (queries @ negatives.detach().T).masked_fill(~allowed, float("-inf"))
    logits = torch.cat([positive, negative], dim=1) / temperature
    return (torch.logsumexp(logits, dim=1) - logits[:, 0]).mean()


class MemoryBank(nn.Module):
    """FIFO queue of momentum embeddings and the index of each one's source video.

    Empty entries are masked, so early steps simply have fewer negatives. We do not wait for the queue to fill, because
    small datasets and debug runs may never fill it.

    Args:
        size: Number of entries (65,536 in the paper).
        dimension: Embedding dimension D (128 in the paper).
    """

    embeddings: Tensor
    video_index: Tensor
    labels: Tensor
    cursor: Tensor

    def __init__(self, size: int, dimension: int) -> None:
        super().__init__()
        if size < 1:
            raise ValueError(f"a memory bank of {size} rows")
        self.register_buffer("embeddings", torch.zeros(size, dimension))
        self.register_buffer("video_index", torch.full((size,), EMPTY, dtype=torch.int64))
        self.register_buffer("labels", torch.full((size,), EMPTY, dtype=torch.int64))
        self.register_buffer("cursor", torch.zeros((), dtype=torch.int64))

    def allowed(self, video_index: Tensor) -> Tensor:
        """Return a boolean mask (B, size) of the valid negatives for queries from ``video_index`` (int64, (B,))."""
        filled = self.video_index != EMPTY
        other_video = self.video_index[None, :] != video_index[:, None]
        return filled[None, :] & other_video

    @torch.no_grad()
    def enqueue(self, keys: Tensor, video_index: Tensor, labels: Tensor | None = None) -> None:
        """Overwrite the oldest entries with ``keys`` (B, D).

        ``video_index`` and ``labels`` are int64 (B,). Labels are only used by ``vote``. Gather the keys of all ranks
        first to keep the banks in sync. If the batch is larger than the bank, only its last entries are kept.
        """
        size = self.embeddings.shape[0]
        keys, video_index = keys[-size:], video_index[-size:]
        rows = (self.cursor + torch.arange(keys.shape[0], device=keys.device)) % size
        self.embeddings[rows] = keys.to(self.embeddings.dtype)
        self.video_index[rows] = video_index
        self.labels[rows] = EMPTY if labels is None else labels[-size:]
        self.cursor.copy_((self.cursor + keys.shape[0]) % size)


@torch.no_grad()
def vote(bank: MemoryBank, queries: Tensor, video_index: Tensor) -> Tensor:
    """Predict labels by weighted k-NN over the memory bank, to monitor self-supervised training.

    The ``NUM_NEIGHBORS`` nearest entries from other videos vote with weight exp(cosine / 0.07).

    Args:
        bank: Memory bank with labels.
        queries: L2-normalized embeddings (B, D).
        video_index: Source video of each query, int64 (B,).

    Returns:
        Labels as int64 (B,), ``EMPTY`` for queries without valid neighbors.
    """
    similarity = (queries.detach() @ bank.embeddings.T).masked_fill(~bank.allowed(video_index), float("-inf"))
    nearest = similarity.topk(min(NUM_NEIGHBORS, similarity.shape[1]), dim=1)
    # Subtract the maximum cosine of 1 to avoid overflow. Masked entries get weight 0.
    weights = torch.exp((nearest.values - 1.0) / VOTE_TEMPERATURE)
    votes = bank.labels[nearest.indices]
    same_label = votes[:, :, None] == votes[:, None, :]
    label_scores = torch.where(same_label, weights[:, None, :], weights.new_zeros(())).sum(dim=2)
    label_scores = label_scores.masked_fill(weights == 0.0, -1.0)
    best = label_scores.argmax(dim=1, keepdim=True)
    winner = votes.gather(1, best).squeeze(1)
    return torch.where(weights.amax(dim=1) > 0.0, winner, torch.full_like(winner, EMPTY))


@torch.no_grad()
def update_momentum(online: nn.Module, momentum: nn.Module, coefficient: float) -> None:
    """Update the momentum encoder's parameters: θ′ ← m θ′ + (1 − m) θ.

    ``coefficient`` is m (λ = 0.999 in MoDist). As in MoCo, buffers are not copied: the momentum encoder tracks its own
    BatchNorm statistics on the keys.
    """
    momentum_params: list[Tensor] = list(momentum.parameters())
    torch._foreach_lerp_(momentum_params, [p.detach() for p in online.parameters()], 1.0 - coefficient)


def embed(features: Tensor) -> Tensor:
    """L2-normalize embeddings (B, D) in float32."""
    return F.normalize(features.float(), dim=1)
