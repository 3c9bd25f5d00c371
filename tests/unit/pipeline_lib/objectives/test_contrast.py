import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.objectives.modist.contrastive_loss import EMPTY, MemoryBank, MoDistLoss, embed, info_nce
from pipeline_lib.objectives.modist.loss import MoDistModule, update_momentum, vote
from pipeline_lib.utils.distributed import DistContext
from pipeline_lib.utils.errors import UserError


def numpy_info_nce(q: np.ndarray, k: np.ndarray, n: np.ndarray, allowed: np.ndarray, tau: float) -> float:
    losses = []
    for i in range(len(q)):
        positive = np.exp(q[i] @ k[i] / tau)
        negative = sum(np.exp(q[i] @ n[j] / tau) for j in range(len(n)) if allowed[i, j])
        losses.append(-np.log(positive / (positive + negative)))
    return float(np.mean(losses))


@given(
    st.integers(1, 5), st.integers(0, 12), st.integers(1, 6), st.floats(0.05, 2.0), st.integers(0, 2**31), st.booleans()
)
@settings(max_examples=60, deadline=None)
def test_info_nce_equals_the_equation(
    batch: int, num_negatives: int, dimension: int, tau: float, seed: int, mask: bool
) -> None:
    generator = torch.Generator().manual_seed(seed)
    q, k, n = (
        embed(torch.randn(rows, dimension, generator=generator)).double() for rows in (batch, batch, num_negatives)
    )
    allowed = torch.rand(batch, num_negatives, generator=generator) > (0.4 if mask else -1.0)
    expected = numpy_info_nce(q.numpy(), k.numpy(), n.numpy(), allowed.numpy(), tau)
    assert info_nce(q, k, n, allowed, tau).item() == pytest.approx(expected, rel=1e-9, abs=1e-9)


def test_gradient_reaches_queries_only_and_masked_negatives_do_not_matter() -> None:
    torch.manual_seed(0)
    q, k, n = (embed(torch.randn(rows, 8)).requires_grad_() for rows in (3, 3, 5))
    allowed = torch.ones(3, 5, dtype=torch.bool)
    allowed[:, 4] = False
    info_nce(q, k, n, allowed, 0.1).backward()
    assert q.grad is not None and q.grad.abs().sum() > 0
    assert k.grad is None and n.grad is None
    with torch.no_grad():
        assert torch.equal(info_nce(q, k, n, allowed, 0.1), info_nce(q, k, n[:4], allowed[:, :4], 0.1))


@given(st.integers(1, 7), st.lists(st.integers(1, 9), min_size=1, max_size=6))
@settings(max_examples=50, deadline=None)
def test_the_bank_is_a_ring_buffer_of_the_newest_keys(size: int, batches: list[int]) -> None:
    bank = MemoryBank(size, 2)
    pushed: list[int] = []
    for batch in batches:
        new = list(range(len(pushed), len(pushed) + batch))
        pushed += new
        index = torch.tensor(new)
        bank.enqueue(torch.stack([index, -index], dim=1).float(), index, index)
    reference = set(pushed[-size:])
    filled = bank.video_index[bank.video_index != EMPTY]
    assert set(filled.tolist()) == reference
    assert len(filled) == len(reference)
    assert torch.equal(bank.embeddings[bank.video_index != EMPTY][:, 0].long(), filled)


def test_keys_from_the_same_video_and_empty_rows_are_not_negatives() -> None:
    bank = MemoryBank(5, 2)
    bank.enqueue(torch.ones(3, 2), torch.tensor([4, 7, 4]), torch.zeros(3, dtype=torch.int64))
    assert bank.allowed(torch.tensor([4, 7, 9])).tolist() == [
        [False, True, False, False, False],
        [True, False, True, False, False],
        [True, True, True, False, False],
    ]


def test_momentum_is_the_moving_average() -> None:
    torch.manual_seed(0)
    online, momentum = (nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)) for _ in range(2))
    online(torch.randn(8, 3))
    before = {name: value.clone() for name, value in momentum.state_dict().items()}
    update_momentum(online, momentum, 0.75)
    for name, value in momentum.named_parameters():
        torch.testing.assert_close(value.detach(), 0.75 * before[name] + 0.25 * online.state_dict()[name])
    assert torch.equal(momentum[1].running_mean, before["1.running_mean"])


@given(st.integers(1, 40), st.integers(0, 30), st.integers(0, 2**31))
@settings(max_examples=40, deadline=None)
def test_the_knn_monitor_votes_among_the_nearest_keys_from_other_videos(size: int, filled: int, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    bank = MemoryBank(size, 4)
    keys = embed(torch.randn(filled, 4, generator=generator))
    videos = torch.randint(0, 12, (filled,), generator=generator)
    bank.enqueue(keys, videos, videos % 3)
    queries, video_ids = embed(torch.randn(5, 4, generator=generator)), torch.arange(5)
    rows = list(zip(keys.double().numpy(), videos.tolist(), strict=True))[-size:]
    expected = []
    for query, video in zip(queries.double().numpy(), video_ids.tolist(), strict=True):
        others = sorted(((query @ key, other % 3) for key, other in rows if other != video), reverse=True)[:20]
        votes = {
            label: sum(np.exp(c / 0.07) for c, neighbor_label in others if neighbor_label == label)
            for _, label in others
        }
        expected.append(max(votes, key=lambda label: votes[label]) if votes else EMPTY)
    assert vote(bank, queries, video_ids).tolist() == expected


@pytest.mark.parametrize("terms", [["visual"], ["visual", "cross"], ["visual", "motion", "cross"]])
def test_losses_and_monitors_compare_queries_with_the_keys_of_earlier_steps(terms: list[str]) -> None:
    torch.manual_seed(0)
    visual, motion = (
        StagedNetwork({"stem": nn.Conv3d(3, 6, 1)}, PooledHead(6, 2, 0.0), ClipInput(3), 2) for _ in range(2)
    )
    options = MotionDistillation(losses=terms, dimension=4, hidden_width=8, bank_size=7, temperature=0.3)
    module = MoDistModule(visual, options, motion if "cross" in terms else None, global_batch_size=5).eval()
    rgb, flow = 9 * torch.randn(2, 10, 3, 1, 1, 1).expand(-1, -1, -1, 2, 16, 16)
    batch = {"rgb": rgb, "flow": flow, "videos": torch.arange(5), "samples": torch.arange(10, 15)}

    module(batch | {"labels": torch.zeros(5, dtype=torch.int64)})
    module.end_step(DistContext())
    with torch.no_grad():
        losses = module(batch | {"labels": torch.tensor([0, 0, 1, -1, 0])})
        vq, vk = embed(module.projections["visual"](visual(rgb))).view(2, 5, 4).numpy()
    # A pass without gradients, as in validation, must not fill the bank.
    module.end_step(DistContext())
    assert module.loss.banks["visual"].video_index.tolist() == [0, 1, 2, 3, 4, EMPTY, EMPTY]

    others = ~np.eye(5, dtype=bool)
    expected = {"visual": numpy_info_nce(vq, vk, vk, others, 0.3)}
    if "cross" in terms:
        mq, mk = embed(module.projections["motion"](motion(flow))).view(2, 5, 4).detach().numpy()
        expected["cross"] = numpy_info_nce(vq, mk, vk, others, 0.3) + numpy_info_nce(mq, vk, mk, others, 0.3)
    if "motion" in terms:
        expected["motion"] = numpy_info_nce(mq, mk, mk, others, 0.3)
    expected["total"] = sum(expected.values())
    cosines = vq @ vk.T
    expected |= {"positive": cosines.diagonal().mean(), "negative": cosines.mean()}
    expected |= {"spread": np.sqrt(vk.var(axis=0).sum()), "knn_top1": 3 / 5}
    assert {name: loss.item() for name, loss in losses.items()} == pytest.approx(expected, rel=1e-3)

    for label, accuracy in [(2, 2 / 5), (-1, 0)]:
        module.loss.banks["visual"].labels.fill_(label)
        assert module(batch | {"labels": torch.tensor([2, 0, 3, -1, 2])})["knn_top1"].item() == pytest.approx(accuracy)


def test_the_centroid_of_an_empty_bank_is_zero_and_that_of_one_key_is_the_key() -> None:
    bank = MemoryBank(3, 2)
    assert bank.centroid().tolist() == [0, 0]
    bank.enqueue(torch.tensor([[0.6, 0.8]]), torch.tensor([0]), torch.tensor([0]))
    assert bank.centroid().tolist() == pytest.approx([0.6, 0.8])


def test_in_a_plain_loop_the_loss_normalizes_its_inputs_and_keeps_its_own_banks() -> None:
    torch.manual_seed(0)
    modist_loss = MoDistLoss(dimension=4, bank_size=3, temperature=0.2)
    old_vk, old_mk, vq, vk, mq, mk = 5 * torch.randn(6, 3, 4)
    old_keys = {"visual": old_vk, "motion": old_mk}
    assert modist_loss(old_keys, old_keys, torch.arange(3))["total"] == 0
    modist_loss.eval()(old_keys, {"visual": vk, "motion": mk}, torch.arange(3))

    query = vq.clone().requires_grad_()
    losses = modist_loss.train()({"visual": query, "motion": mq}, {"visual": vk, "motion": mk}, torch.arange(3))
    losses["total"].backward()

    old_vk, old_mk, vq, vk, mq, mk = (embed(x).numpy() for x in (old_vk, old_mk, vq, vk, mq, mk))
    triples = [(vq, vk, old_vk), (mq, mk, old_mk), (vq, mk, old_vk), (mq, vk, old_mk)]
    expected = sum(numpy_info_nce(*triple, ~np.eye(3, dtype=bool), 0.2) for triple in triples)
    assert losses["total"].item() == pytest.approx(expected, rel=1e-5)
    assert query.grad is not None
    np.testing.assert_allclose(modist_loss.banks["motion"].embeddings, mk)


def test_the_loss_refuses_unknown_terms_and_missing_pathways() -> None:
    with pytest.raises(UserError):
        MoDistLoss(terms="visual")
    visual_only = {"visual": torch.ones(2, 4)}
    with pytest.raises(UserError, match="motion"):
        MoDistLoss(4, 8)(visual_only, visual_only, torch.arange(2))
