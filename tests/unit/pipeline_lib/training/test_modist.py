import json

import numpy as np
import pytest
import torch
from bare_objectives import objective_of
from packed_set import PackedSet, make_packed_set, measure_strengths, tiny_modist, tiny_training
from real_processes import train_in_processes
from test_distributed import losses

from pipeline_lib.config.data import Motion
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.index import build_index
from pipeline_lib.models.build import build_network, load_network
from pipeline_lib.models.io import load_weights
from pipeline_lib.objectives.modist import loss as modist
from pipeline_lib.objectives.modist.loss import MoDistModule
from pipeline_lib.training.checkpoints import Checkpoints
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.distributed import DistContext


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    made = make_packed_set(tmp_path_factory.mktemp("modist"), lengths=(12, 16))
    measure_strengths(made)
    return made


def attached(spec: TrainingSpec) -> tuple[modist.MotionDistillationObjective, MoDistModule]:
    torch.manual_seed(0)
    objective = modist.build(spec)
    network = build_network(spec.model, 4, "rgb", 0.0)
    module = objective.attach(network)
    assert isinstance(module, MoDistModule)
    return objective, module


def batches(packed: PackedSet, spec: TrainingSpec, count: int) -> list[dict[str, torch.Tensor]]:
    arguments = (packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    clips = training_clips(build_index(*arguments, with_strengths=True), modist.build(spec), spec)
    rows = [list(range(4 * step, 4 * step + 4)) for step in range(count)]
    return [to_model_input(clips.__getitems__(samples), torch.device("cpu")) for samples in rows]


class Bank:
    """A reference memory bank in plain Python, which keeps the newest rows in order of insertion."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.rows: list[tuple[np.ndarray, int]] = []

    def enqueue(self, keys: np.ndarray, videos: list[int]) -> None:
        self.rows = (self.rows + list(zip(keys, videos, strict=True)))[-self.size :]

    def info_nce(self, queries: np.ndarray, keys: np.ndarray, videos: list[int], temperature: float) -> float:
        losses = []
        for query, key, video in zip(queries, keys, videos, strict=True):
            positive = np.exp(query @ key / temperature)
            negative = sum(np.exp(query @ row / temperature) for row, row_video in self.rows if row_video != video)
            losses.append(-np.log(positive / (positive + negative)))
        return float(np.mean(losses))


@pytest.mark.slow
@pytest.mark.parametrize("terms", [["visual", "motion", "cross"], ["visual", "cross"], ["visual"]])
def test_the_loss_matches_equation_3_with_same_video_negatives_masked(packed, terms):
    spec = tiny_modist(packed, objective={"losses": terms, "temperature": 0.2})
    objective, module = attached(spec)
    # With frozen statistics, an embedding depends only on its own clip.
    module.eval()
    pathways = ["visual", "motion"] if "cross" in terms else ["visual"]
    banks = {name: Bank(10) for name in pathways}
    masked = 0
    for batch in batches(packed, spec, 8):
        module.begin_step()
        clips = {"visual": batch["rgb"].split(4), "motion": batch["flow"].split(4) if "flow" in batch else ()}
        videos = batch["videos"].tolist()
        with torch.no_grad():
            online = {"visual": module.network, "motion": module.motion}
            embedded = {}
            for name in pathways:
                slow = module.momentum[name]
                query = module.projections[name](online[name](clips[name][0]))
                key = slow["projection"](slow["backbone"](clips[name][1]))
                embedded[name] = [(x / x.norm(dim=1, keepdim=True)).double().numpy() for x in (query, key)]
        (vq, vk), (mq, mk) = embedded["visual"], embedded.get("motion", (None, None))
        expected = {"visual": banks["visual"].info_nce(vq, vk, videos, 0.2)}
        if "motion" in terms:
            expected["motion"] = banks["motion"].info_nce(mq, mk, videos, 0.2)
        if "cross" in terms:
            first = banks["visual"].info_nce(vq, mk, videos, 0.2)
            expected["cross"] = first + banks["motion"].info_nce(mq, vk, videos, 0.2)
        masked += sum(row_video in videos for _, row_video in banks["visual"].rows)
        actual = objective.losses(module, batch)
        assert {name: actual[name].item() for name in expected} == pytest.approx(expected, rel=1e-4, abs=1e-5)
        assert actual["total"].item() == pytest.approx(sum(expected.values()), rel=1e-4, abs=1e-5)
        module.end_step(DistContext())
        for name in pathways:
            banks[name].enqueue(embedded[name][1], videos)
    assert masked > 0, "no batch had its own videos in the bank, so the masks were not tested"


def test_gradients_reach_both_online_encoders_and_no_momentum_encoder(packed):
    spec = tiny_modist(packed)
    objective, module = attached(spec)
    module.train()
    before = {name: value.clone() for name, value in module.momentum.named_parameters()}
    first, second = batches(packed, spec, 2)
    for batch in (first, second):
        module.begin_step()
        losses = objective.losses(module, batch)
        if batch is first:
            # There are no negatives yet, because the empty rows of the banks are masked.
            assert losses["total"].item() == pytest.approx(0.0, abs=1e-6)
            module.end_step(DistContext())
    losses["total"].backward()
    online = {name: value for name, value in module.named_parameters() if not name.startswith("momentum.")}
    assert {name.split(".")[0] for name in online} == {"network", "motion", "projections"}
    assert all(parameter.grad is not None for parameter in online.values())
    assert sum(float(parameter.grad.abs().sum() > 0) for parameter in online.values()) > 0.9 * len(online)
    assert all(parameter.grad is None and not parameter.requires_grad for parameter in module.momentum.parameters())
    with torch.no_grad():
        for parameter in online.values():
            parameter += 1.0
    module.begin_step()
    for name, value in module.momentum.named_parameters():
        assert torch.allclose(value, before[name] + 0.1, atol=1e-5), name


@pytest.mark.slow
def test_pretraining_saves_the_visual_backbone(packed, tmp_path):
    spec = tiny_modist(packed, recipe={"steps": 12, "precise_bn_batches": 2})
    assert train(spec, packed.root, tmp_path / "a", 0) == 0
    assert train(spec, packed.root, tmp_path / "b", 2) == 0
    assert (tmp_path / "a" / "weights.safetensors").read_bytes() == (tmp_path / "b/weights.safetensors").read_bytes()
    tensors, _ = load_weights(tmp_path / "a" / "weights.safetensors")
    assert not any(name.startswith(("head.", "motion.", "momentum.", "loss.banks.")) for name in tensors)
    network, _ = load_network(tmp_path / "a" / "weights.safetensors")
    _, metadata = load_weights(tmp_path / "a" / "weights.safetensors")
    assert metadata["provenance"]["stage"] == "train"
    features = network(torch.rand(2, 3, 4, 32, 32))
    assert features.shape == (2, 64)
    lines = [json.loads(line) for line in (tmp_path / "a" / "metrics.jsonl").read_text().splitlines()]
    assert {"total", "visual", "motion", "cross", "positive", "knn_top1"} <= set(lines[-1])


class StoppedError(Exception):
    pass


@pytest.mark.slow
def test_a_resumed_run_matches_an_uninterrupted_one_including_the_banks(packed, tmp_path, monkeypatch):
    spec = tiny_modist(packed, recipe={"steps": 9, "save_every": 4})
    finals: list[dict[str, torch.Tensor]] = []
    original = Trainer.final_network

    def final(self):
        finals.append({name: value.clone() for name, value in self.module.state_dict().items()})
        return original(self)

    monkeypatch.setattr(Trainer, "final_network", final)
    assert train(spec, packed.root, tmp_path / "whole", 0) == 0

    step = Trainer._train_step

    def stop(self, *arguments):
        if self.step == 6:
            raise StoppedError
        return step(self, *arguments)

    monkeypatch.setattr(Trainer, "_train_step", stop)
    with pytest.raises(StoppedError):
        train(spec, packed.root, tmp_path / "cut", 0)
    header = json.loads(next((tmp_path / "cut/checkpoints").glob("step_*.pt")).open("rb").readline())
    actual = Checkpoints(tmp_path / "cut/checkpoints", header["digest"], 2).latest()
    assert actual is not None and actual[0] == 4
    state = actual[1]["module"]
    assert sorted(set(state["loss.banks.visual.video_index"].tolist())) == sorted(
        set(state["loss.banks.motion.video_index"].tolist())
    )
    assert int(state["loss.banks.visual.cursor"]) == 16 % 10
    monkeypatch.setattr(Trainer, "_train_step", step)
    assert train(spec, packed.root, tmp_path / "cut", 0) == 0
    whole, resumed = finals
    assert {name for name in whole if name.startswith("loss.banks.")} == {
        f"loss.banks.{pathway}.{part}"
        for pathway in ("visual", "motion")
        for part in ("embeddings", "video_index", "labels", "cursor")
    }
    for name, value in whole.items():
        assert torch.equal(value, resumed[name]), name
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (tmp_path / "whole" / name).read_bytes() == (tmp_path / "cut" / name).read_bytes()


@pytest.mark.slow
def test_losses_on_two_ranks_match_one_process(packed, tmp_path):
    # The bank size of 10 is not a multiple of the batch size of 4, so gathering keys in the wrong order would overwrite
    # different rows and change the losses.
    batch_norm = {"sync_bn": False, "micro_batch_size": 2, "precise_bn_batches": 2}
    spec = tiny_modist(packed, recipe={"steps": 8, "schedule": {"milestones": [20]}, **batch_norm})
    train(spec, packed.root, tmp_path / "one", 0)
    printed = train_in_processes(spec, packed, tmp_path / "two", 2)
    assert "2 processes" in printed
    assert losses(tmp_path / "two") == pytest.approx(losses(tmp_path / "one"), rel=1e-3, abs=1e-4)
    assert losses(tmp_path / "one")[-1] > 1.0
    one, two = (load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("one", "two"))
    for name, tensor in one.items():
        assert torch.allclose(two[name].float(), tensor.float(), rtol=1e-2, atol=1e-3), name


@pytest.mark.slow
@pytest.mark.parametrize("normalize_features", [False, True])
def test_a_linear_probe_leaves_the_backbone_unchanged(packed, tmp_path, monkeypatch, normalize_features):
    pretraining = tiny_modist(packed, recipe={"steps": 4})
    source = packed.layout.experiment("modist_tiny", "1", "0")
    train(pretraining, packed.root, source, 0)
    spec = tiny_training(
        packed,
        experiment="linear",
        stage="finetune",
        model=pretraining.model.model_dump(),
        init_from="modist_tiny/1-0",
        objective={"name": "classification", "freeze_backbone": True, "normalize_features": normalize_features},
        recipe={"steps": 4, "dropout": 0.0, "batch_norm_momentum": None},
    )
    clip = torch.rand(3, 3, 8, 32, 32)
    trained_with = {}

    def final(self):
        trained_with["logits"] = self.module.eval()(clip, ("logits",))["logits"].detach()
        return original(self)

    original = Trainer.final_network
    monkeypatch.setattr(Trainer, "final_network", final)
    train(spec, packed.root, tmp_path / "linear", 0)
    backbone, _ = load_weights(source / "weights.safetensors")
    trained, metadata = load_weights(tmp_path / "linear" / "weights.safetensors")
    assert {name for name in trained if name not in backbone} == {"head.fc.weight", "head.fc.bias"}
    for name, value in backbone.items():
        assert torch.equal(value, trained[name]), name
    assert trained["head.fc.weight"].abs().sum() > 0 and trained["head.fc.bias"].abs().sum() > 0
    assert any(key.startswith("experiments/") for key in metadata["provenance"]["inputs"])
    # The saved classifier is a single linear layer with the same outputs as the trained module.
    network, _ = load_network(tmp_path / "linear" / "weights.safetensors")
    assert torch.allclose(network(clip), trained_with["logits"], atol=1e-4)


@pytest.mark.slow
def test_a_linear_probe_does_not_depend_on_the_scale_of_the_features(packed, tmp_path, monkeypatch):
    spec = tiny_training(
        packed,
        model={"name": "modist_r18", "options": {"width": 8, "zero_init_final_norm": False}},
        objective={"name": "classification", "freeze_backbone": True, "normalize_features": True},
        recipe={"steps": 8, "dropout": 0.0, "batch_norm_momentum": None},
    )
    clip = torch.rand(3, 3, 8, 32, 32)
    logits = []
    for scale in (1.0, 20.0, 0.001):
        monkeypatch.setattr("pipeline_lib.models.base.pooled", lambda x, scale=scale: scale * x.mean(dim=(2, 3, 4)))
        train(spec, packed.root, tmp_path / str(scale), 0)
        logits.append(load_network(tmp_path / str(scale) / "weights.safetensors")[0](clip))
    torch.testing.assert_close(logits[1:], [logits[0]] * 2, atol=1e-3, rtol=1e-3)


CLIPS = {"num_frames": 4, "crop": 32, "short_side": [36, 40]}


@pytest.mark.slow
def test_videos_below_the_motion_threshold_are_counted_in_the_log_and_the_weights_file(packed, tmp_path, capsys):
    # Squares of 14 × 14 in 36 × 48 frames move by 2 px along one of two axes, which averages 0.11 px in every frame.
    for name, threshold, none in (("low", 0.05, 0), ("high", 0.5, 24)):
        spec = tiny_modist(packed, objective={"threshold": threshold}, recipe={"steps": 1})
        train(spec, packed.root, tmp_path / name, 0)
        assert f"{none} of 24 videos" in "".join(capsys.readouterr())
        metadata = load_weights(tmp_path / name / "weights.safetensors")[1]
        counts = metadata["motion_starts"]
        assert (counts["videos"], counts["none_allowed"], counts["one_allowed"]) == (24, none, 0)
        assert counts["starts_allowed"] == (0 if none else counts["starts"]) and counts["starts"] > 48
        sidecar = json.loads((tmp_path / name / "weights.safetensors.run.json").read_text())
        assert sidecar["figures"]["motion_starts"] == metadata["motion_starts"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"objective": {"losses": ["visual", "motion"]}}, "cross"),
        ({"objective": {"threshold": 1.0, "threshold_of": "clip_fraction"}}, "threshold.*below 1"),
    ],
)
def test_settings_that_cannot_work_are_refused(packed, changes, words):
    with pytest.raises(ValueError, match=words):
        tiny_modist(packed, **changes)


@pytest.mark.slow
def test_the_motion_pathway_takes_any_kind_of_motion():
    settings = MotionDistillation(motion_network={"name": "modist_motion_r50", "options": {"depth": 18, "width": 8}})
    for method, channels in (("flow_edges", 1), ("frame_difference", 1), ("tvl1", 2), ("raft", 2)):
        kind = Motion(method=method, frame_offset=1, bound=10.0)
        torch.manual_seed(0)
        objective = objective_of(settings, motion=kind)
        network = build_network(ModelConfig(name="modist_r18", options={"width": 8}), 4, "rgb")
        module = objective.attach(network)
        assert module.motion.input.channels == channels


@pytest.mark.slow
def test_a_model_is_compiled_once_for_all_micro_batches(packed: PackedSet) -> None:
    spec = tiny_modist(packed, objective={"losses": ["visual"]})
    objective, module = attached(spec)
    compiled = []

    def note(graph: torch.fx.GraphModule, _inputs: object) -> torch.fx.GraphModule:
        compiled.append(graph)
        return graph

    student = torch.compile(module, backend=note)
    counts = []
    for batch in batches(packed, spec, 2):
        objective.losses(student, batch)
        counts.append(len(compiled))
    assert len(module._pending) == 2 and counts[1] == counts[0] > 0


@pytest.mark.parametrize("mode", ["allowed", "by_label", "forbidden"])
def test_views_are_flipped_only_if_that_is_safe_for_every_class(packed: PackedSet, mode: str) -> None:
    spec = tiny_modist(packed).model_copy(update={"horizontal_flip": mode})
    objective = modist.build(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    assert clips.__getitems__(range(8))["flip"].any() == (mode == "allowed")


@pytest.mark.parametrize(("threshold", "expected"), [(0.0, None), (0.05, 0), (0.5, 24)])
def test_the_summary_counts_the_videos_below_the_motion_threshold(packed, threshold, expected):
    spec = tiny_modist(packed, objective={"threshold": threshold})
    objective = modist.build(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    assert objective.summarize_clips(clips).get("motion_starts", {}).get("none_allowed") == expected


@pytest.mark.parametrize("projection_norm", [False, True])
def test_normalization_is_suggested_against_a_collapse_only_if_it_is_off(projection_norm):
    objective = objective_of(MotionDistillation(projection_norm=projection_norm))
    symptom = objective.collapse_symptom({"positive": 0.9, "negative": 0.89, "spread": 0.1})
    assert ("objective.projection_norm" in symptom) != projection_norm
