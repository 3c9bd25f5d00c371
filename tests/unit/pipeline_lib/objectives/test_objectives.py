import pytest
import torch
import torch.nn.functional as F
from bare_objectives import objective_of

from pipeline_lib.config.objectives import BUILTIN_DISTANCES, Classification, Distillation
from pipeline_lib.objectives.base import balanced_weights, cross_entropy
from pipeline_lib.objectives.distillation import FeatureAdapter, resampling
from pipeline_lib.objectives.distillation_loss import DistillationLoss
from pipeline_lib.utils.errors import UserError

STUDENT = torch.tensor([[1.0, 2.0, 3.0], [0.0, -1.0, 1.0], [2.0, 2.0, 2.0]])
TEACHER = torch.tensor([[1.0, 0.0, 3.0], [1.0, -1.0, -1.0], [2.0, 5.0, 2.0]])
# The squared differences are 4, 1 + 4 and 9. Their sum of 18 is divided by 9 elements, or by N − 1 = 2.


def fixed(**outputs: torch.Tensor):
    return lambda _clip, names: {name: outputs[name] for name in ("logits", *names)}


def test_equation_2_by_hand():
    assert DistillationLoss("mse")(STUDENT, TEACHER).item() == pytest.approx(18 / 9)
    assert DistillationLoss("mse_literal")(STUDENT, TEACHER).item() == pytest.approx(18 / 2)
    assert DistillationLoss("mse_literal")(STUDENT[:1], TEACHER[:1]).item() == pytest.approx(4.0)


@pytest.mark.parametrize("temperature", [1.0, 2.5])
def test_kl_matches_torch(temperature):
    expected = F.kl_div(
        F.log_softmax(STUDENT / temperature, 1), F.softmax(TEACHER / temperature, 1), reduction="batchmean"
    )
    assert DistillationLoss("kl", temperature=temperature)(STUDENT, TEACHER).item() == pytest.approx(
        temperature**2 * expected.item(), rel=1e-5
    )
    assert DistillationLoss("kl", temperature=temperature)(TEACHER, TEACHER).item() == pytest.approx(0.0, abs=1e-6)


def test_all_builtin_distances_differ():
    names = BUILTIN_DISTANCES
    assert len({round(DistillationLoss(name)(STUDENT, TEACHER).item(), 4) for name in names}) == len(names)


@pytest.mark.parametrize(("weight", "ce_weight"), [(1.0, 1.0), (100.0, 1.0), (1.0, 0.0), (0.3, 2.5)])
def test_equation_1_weights_its_terms_and_trains_only_the_student(weight, ce_weight):
    student, teacher = STUDENT.clone().requires_grad_(), TEACHER.clone().requires_grad_()
    labels = torch.tensor([2, 0, 1])
    objective = objective_of(Distillation(distill_weight=weight, ce_weight=ce_weight))
    batch = {"rgb": torch.zeros(3), "flow": torch.zeros(3), "labels": labels}
    losses = objective.losses(fixed(logits=student), batch, fixed(logits=teacher))
    cross_entropy = F.cross_entropy(STUDENT, labels).item()
    assert losses["action"].item() == pytest.approx(cross_entropy)
    assert losses["distillation"].item() == pytest.approx(2.0)
    assert losses["total"].item() == pytest.approx(ce_weight * cross_entropy + weight * 2.0, rel=1e-6)
    losses["total"].backward()
    assert teacher.grad is None
    expected = weight * 2 * (STUDENT - TEACHER) / 9
    if ce_weight == 0:
        assert torch.allclose(student.grad, expected)
    assert objective.modalities == ("rgb", "flow")


def test_an_endpoint_is_distilled_where_the_shapes_agree():
    settings = Distillation(endpoint="Mixed_4f", distill_weight=100.0)
    objective = objective_of(settings)
    batch = {"rgb": torch.zeros(3), "flow": torch.zeros(3), "labels": torch.tensor([0, 1, 2])}
    features, target = torch.randn(3, 8, 2, 4, 4), torch.randn(3, 8, 2, 4, 4)
    losses = objective.losses(fixed(logits=STUDENT, Mixed_4f=features), batch, fixed(logits=TEACHER, Mixed_4f=target))
    assert losses["distillation"].item() == pytest.approx(((features - target) ** 2).mean().item())
    with pytest.raises(UserError, match=r"Mixed_4f.*\(8, 2, 4, 4\).*\(9, 2, 4, 4\)"):
        wider = torch.randn(3, 9, 2, 4, 4)
        objective.losses(fixed(logits=STUDENT, Mixed_4f=features), batch, fixed(logits=TEACHER, Mixed_4f=wider))


def test_classification_loss_matches_torch_cross_entropy():
    labels = torch.tensor([2, 0, 1])
    objective = objective_of(Classification(label_smoothing=0.1), "flow")
    losses = objective.losses(fixed(logits=STUDENT), {"flow": torch.zeros(3), "labels": labels})
    assert losses["total"].item() == pytest.approx(F.cross_entropy(STUDENT, labels, label_smoothing=0.1).item())
    assert losses["top1"].item() == pytest.approx(1 / 3)
    assert objective.modalities == ("flow",)


@pytest.mark.parametrize(("size", "target"), [(2, 6), (6, 2), (5, 3), (3, 5), (4, 4)])
def test_an_axis_is_averaged_when_shrinking_and_interpolated_when_growing(size, target):
    x = torch.randn(1, 1, size)
    shorter = F.adaptive_avg_pool1d(x, target)
    expected = shorter if target < size else F.interpolate(x, target, mode="linear")
    assert torch.allclose(x @ resampling(size, target).T, expected, atol=1e-6)


def test_an_adapter_projects_the_channels_and_resamples_the_grid():
    adapter = FeatureAdapter((3, 4, 7, 7), (5, 2, 14, 7))
    x = torch.randn(2, 3, 4, 7, 7)
    projected = F.conv3d(x, adapter.convolution.weight, adapter.convolution.bias)
    expected = F.interpolate(projected, (4, 14, 7), mode="trilinear").unflatten(2, (2, 2)).mean(3)
    assert torch.allclose(adapter(x), expected, atol=1e-5)
    assert set(adapter.state_dict()) == {"convolution.weight", "convolution.bias"}
    # Ranks broadcast their buffers before validation, and NCCL requires contiguous tensors.
    assert all(buffer.is_contiguous() for buffer in adapter.buffers())


def test_pooled_features_only_need_to_match_the_teachers_channels():
    settings = Distillation(endpoint="a", teacher_endpoint="b", pooled=True, adapter="none")
    objective = objective_of(settings)
    batch = {"rgb": torch.zeros(3), "flow": torch.zeros(3), "labels": torch.tensor([0, 1, 2])}
    features, target = torch.randn(3, 8, 2, 4, 4), torch.randn(3, 8, 1, 7, 7)
    losses = objective.losses(fixed(logits=STUDENT, a=features), batch, fixed(logits=TEACHER, b=target))
    expected = F.mse_loss(features.mean((2, 3, 4)), target.mean((2, 3, 4)))
    assert losses["distillation"].item() == pytest.approx(expected.item())


def test_logits_can_only_be_distilled_from_logits():
    with pytest.raises(ValueError, match="teacher_endpoint: "):
        Distillation(endpoint="blocks.1", teacher_endpoint="logits")
    with pytest.raises(ValueError, match="teacher_endpoint: "):
        Distillation(teacher_endpoint="Mixed_4f")


def test_class_weights_scale_clip_losses_without_changing_the_smoothed_targets() -> None:
    labels, weights = torch.tensor([0, 0, 1]), torch.tensor([0.5, 1.0, 100.0])
    targets = 0.9 * torch.eye(3)[labels] + 0.1 / 3
    logits = targets.log().requires_grad_()
    cross_entropy(logits, {"labels": labels, "class_weights": weights}, 0.1).backward()
    assert logits.grad.abs().max() < 1e-6


@pytest.mark.parametrize("micro_batch_size", [1, 6, 150])
def test_a_rare_class_gets_half_of_the_gradient(micro_batch_size: int) -> None:
    labels = (torch.arange(150) % 50 == 0).long()
    weights = balanced_weights(labels[:, None].tolist(), num_classes=3)
    logits = torch.zeros(150, 3, requires_grad=True)

    batches = [{"labels": part, "class_weights": weights} for part in labels.split(micro_batch_size)]
    loss = torch.stack(list(map(cross_entropy, logits.split(micro_batch_size), batches))).mean()
    loss.backward()

    assert logits.grad[labels == 1].abs().sum() / logits.grad.abs().sum() == pytest.approx(0.5, rel=1e-5)
    torch.testing.assert_close(loss, torch.nn.functional.cross_entropy(logits, labels, weights))


def test_class_weights_are_inverse_frequencies_even_for_a_single_video():
    assert balanced_weights([[0], [0, 2], [0], [0]], num_classes=4)[[0, 2]].tolist() == [5 / 8, 5 / 2]


def test_equation_2_is_the_same_for_micro_batches():
    parts = [DistillationLoss("mse_literal", global_batch_size=3)(STUDENT[[row]], TEACHER[[row]]) for row in range(3)]
    assert torch.stack(parts).mean().item() == pytest.approx(18 / 2)
    assert DistillationLoss("mse_literal")(STUDENT[:2] / 2, TEACHER[:2] / 2).item() == pytest.approx(9 / 4)


def test_the_teacher_computes_only_the_distilled_layer():
    assert objective_of(Distillation(endpoint="a", teacher_endpoint="b", adapter="none")).teacher_endpoints == ("b",)
    assert objective_of(Classification()).teacher_endpoints == ("logits",)


def test_the_distillation_loss_takes_a_function_and_gives_it_float32_without_the_teachers_gradient():
    student, teacher = STUDENT.bfloat16().requires_grad_(), TEACHER.clone().requires_grad_()
    loss = DistillationLoss(F.l1_loss)(student, teacher)
    loss.backward()
    assert (loss.dtype, loss.item()) == (torch.float32, pytest.approx(8 / 9))
    assert teacher.grad is None


@pytest.mark.parametrize("arguments", [{"distance": "l2"}, {"temperature": 2}, {"distance": "kl", "temperature": 0}])
def test_the_distillation_loss_refuses_arguments_that_it_would_ignore(arguments):
    with pytest.raises(UserError):
        DistillationLoss(**arguments)


def test_the_distillation_loss_does_not_broadcast():
    with pytest.raises(UserError):
        DistillationLoss()(STUDENT, TEACHER[:1])


@pytest.mark.parametrize("shape", [(2,), (2, 1)])
def test_the_kl_of_a_single_logit_is_binary_or_refused(shape):
    teacher = torch.tensor([5.0, -5.0]).view(shape)
    with pytest.raises(UserError, match="multi_label=True"):
        DistillationLoss("kl")(-teacher, teacher)

    distributions = [torch.distributions.Bernoulli(logits=logits / 4) for logits in (teacher, -teacher)]
    expected = 4**2 * torch.distributions.kl_divergence(*distributions).mean()
    torch.testing.assert_close(DistillationLoss("kl", temperature=4, multi_label=True)(-teacher, teacher), expected)


def test_one_of_the_loss_weights_must_be_positive():
    with pytest.raises(ValueError, match="distill_weight"):
        Distillation(ce_weight=0.0, distill_weight=0.0)
