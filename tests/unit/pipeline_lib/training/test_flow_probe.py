"""Test a flow probe from training to metrics, and its compute cost."""

import json
from pathlib import Path

import av
import cv2
import numpy as np
import pytest
import torch
from bare_objectives import objective_of
from packed_set import PackedSet, make_packed_set, tiny_training
from small_tree import write_video
from torch.utils.flop_counter import FlopCounterMode

from flowdistill import load_model
from flowdistill.__main__ import main
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import (
    EvaluationSpec,
    ReportedExperiment,
    ReportSpec,
    TrainingSpec,
)
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.models.build import build_network, load_network
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import load_weights
from pipeline_lib.report.build import write_report
from pipeline_lib.report.plots.flow_probe import filmstrip
from pipeline_lib.report.results_table import results_text
from pipeline_lib.tasks.flow_probe.scores import FlowScores
from pipeline_lib.training.train import train
from pipeline_lib.utils.errors import UserError

KIND = {"method": "farneback", "frame_offset": 1, "bound": 4.0}


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> tuple[PackedSet, TrainingSpec]:
    """Train a probe on an untrained network."""
    packed = make_packed_set(tmp_path_factory.mktemp("probe"), num_train=16, num_validation=8)
    start = tiny_training(packed, recipe={"steps": 1, "schedule": {"lr": 1e-9}})
    assert train(start, packed.root, packed.layout.experiment("tiny", "1", "0"), 0) == 0
    probe = tiny_training(
        packed,
        experiment="probe",
        init_from="tiny/1-0",
        motion="exact",
        motion_kind=KIND,
        objective={"name": "flow_regression", "decoder": "spatial", "ce_weight": 0.0, "freeze_backbone": True},
        recipe={"steps": 20, "schedule": {"lr": 0.1, "milestones": [15]}, "save_every": 100},
    )
    assert train(probe, packed.root, packed.layout.experiment("probe", "1", "0"), 0) == 0
    return packed, probe


@pytest.mark.slow
def test_a_probe_saves_its_decoder_and_leaves_the_network_unchanged(
    trained: tuple[PackedSet, TrainingSpec],
) -> None:
    packed, probe = trained
    tensors, _ = load_weights(packed.layout.weights("probe", "1", "0"))
    before, _ = load_weights(packed.layout.weights("tiny", "1", "0"))
    assert all(torch.equal(tensors[name], tensor) for name, tensor in before.items())
    assert {name.partition(".")[0] for name in set(tensors) - set(before)} == {"aux_head"}
    # A run that is initialized from the probe loads only the network.
    network = build_network(probe.model, 4, "rgb")
    assert initialize(network, packed.layout.weights("probe", "1", "0")) == []


@pytest.mark.slow
def test_the_evaluation_measures_held_out_flow_in_stored_pixels(
    trained: tuple[PackedSet, TrainingSpec],
) -> None:
    packed, probe = trained
    spec = EvaluationSpec(task="flow", training=probe, protocol_name="p", protocol=EvalConfig(num_clips=1))
    folder = packed.layout.evaluation("probe", "1", "0", "p")
    actual = evaluate(spec, packed.root, folder, 0)
    assert (actual["task"], actual["num_videos"], actual["counts"]["evaluated"]) == ("flow", 8, 8)
    metrics = actual["metrics"]
    # The 14 × 14 squares move by 2 pixels. The crop covers 32 × 32 of 36 × 48 pixels, and some squares leave it.
    assert 0.1 < metrics["end_point_error_zeros"] <= 2 * 14**2 / 32**2 + 0.02
    assert metrics["moving_end_point_error"] > metrics["end_point_error"]
    # Recompute the error from the predicted and stored flow of the first video.
    network, _ = load_network(packed.layout.weights("probe", "1", "0"))
    assert network.aux_head.endpoint == "MaxPool_3a_3x3"
    scores = FlowScores(packed.layout.scores("probe", "1", "0", "p"))
    samples = scores.samples()
    assert list(samples) == list(scores.ids[:3])
    for id, sample in samples.items():
        assert sample.frames.shape == (len(sample.seconds), 32, 32, 3) and sample.frames.std() > 10
        error = np.linalg.norm(sample.predicted - sample.reference, axis=1).mean()
        assert error == pytest.approx(scores.means["raw"][id], rel=1e-4)
    # The report shows the metrics with their unit.
    reported = ReportedExperiment(
        name="probe",
        description="",
        stage="finetune",
        dataset=packed.name,
        modality="rgb",
        init_from="tiny",
        objective=probe.objective,
        splits=[1],
        seeds=[0],
        protocols=["p"],
    )
    page = packed.layout.report("flow")
    report = write_report(
        ReportSpec(name="flow", title="Flow", experiments=[reported], compare=[("probe", "probe")]),
        packed.root,
        page,
    )
    text = page.read_text(encoding="utf-8")
    assert all(f"Predicted flow of {id}" in text for id in samples)
    assert "<th>EPE, px</th>" in text and f"<b>{metrics['end_point_error']:.3f}</b>" in text
    row = next(line.split() for line in results_text(report).splitlines() if line.startswith("probe "))
    assert f"{metrics['end_point_error']:.3f}" in row
    lines = [json.loads(line) for line in (packed.layout.training_log("probe", "1", "0")).read_text().splitlines()]
    assert lines[-1]["flow"] < lines[0]["flow"]


@pytest.mark.slow
def test_predicted_flow_for_any_video_is_drawn_next_to_its_reference(
    trained: tuple[PackedSet, TrainingSpec], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    packed, _ = trained
    video, png, mp4 = tmp_path / "video.mkv", tmp_path / "flow.png", tmp_path / "flow.mp4"
    random = np.random.default_rng(0)
    background = random.integers(0, 255, (36, 80, 3)).astype(np.uint8)
    frames = np.stack([background[:, 2 * t : 2 * t + 48] for t in range(10)])
    write_video(frames, 25.0, video)
    arguments = ["visualize", "predicted-flow", "probe", str(video), "--root", str(packed.root)]
    assert main([*arguments, "--output", str(png), "--num-columns", "2"]) == 0
    assert "probe at MaxPool_3a_3x3: end-point error" in capsys.readouterr().out
    assert cv2.imread(str(png)).std() > 10
    assert main([*arguments, "--output", str(mp4), "--clips", "all_frames"]) == 0
    with av.open(str(mp4)) as container:
        assert sum(1 for _ in container.decode(video=0)) == 5
    actual = load_model("probe", packed.root).flow(frames)
    assert actual.predicted.shape == actual.reference.shape == (4, 2, 4, 4)
    # The whole frame moves left by 2 pixels per frame.
    assert np.median(actual.reference[:, 0]) == pytest.approx(-2.0, abs=0.3)
    # If the video is shorter than the clip, each decoder step is still shown next to the matching frame.
    short = load_model("probe", packed.root).flow(frames[:3])
    steps = np.arange(len(short.seconds), dtype=np.float32).reshape(-1, 1, 1, 1)
    numbered = short._replace(predicted=np.broadcast_to(steps, short.predicted.shape))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pipeline_lib.report.plots.flow_probe.flow_to_rgb", lambda field, _: field[0, 0, 0])
        assert [filmstrip([numbered]).images_at(step)[2] for step in range(len(steps))] == steps.ravel().tolist()
    with pytest.raises(UserError, match="not a video classifier"):
        load_model("probe", packed.root).predict(frames)
    with pytest.raises(UserError, match="no flow decoder"):
        load_model("tiny", packed.root).flow(frames)


@pytest.mark.parametrize(("freeze", "trains"), [(True, 0), (False, 1)])
def test_a_probes_cost_includes_only_the_layers_up_to_its_endpoint(freeze: bool, trains: int) -> None:
    """S3D-G up to 3A takes 33.9 of the network's 64 billion MACs (64 frames of 224²)."""
    with torch.device("meta"):
        network = build_network(ModelConfig(name="s3dg_slim"), 400, "rgb")
        clip, flow = torch.empty(1, 3, 64, 224, 224), torch.empty(1, 2, 64, 224, 224)
        with FlopCounterMode(display=False) as forward, torch.no_grad():
            network.forward_features(clip, ["MaxPool_3a_3x3"])
        settings = FlowRegression(decoder="simple", ce_weight=0.0, freeze_backbone=freeze)
        module = objective_of(settings, bound=20.0).attach(network).train()
        with FlopCounterMode(display=False) as step:
            module(clip, ())["predicted_flow"].sum().backward()
    backbone = forward.get_total_flops() / 2e9
    assert backbone == pytest.approx(33.9, abs=0.1)
    assert flow.shape[2] == 64
    # The decoder applies 3 × 192 weights at 32 × 28² positions, forward and backward. A fine-tuned backbone also needs
    # a backward pass, except for the gradient of the input.
    if freeze:
        assert step.get_total_flops() / 2e9 == pytest.approx(backbone, abs=0.05)
    else:
        assert 2.2 * backbone < step.get_total_flops() / 2e9 < 3 * backbone
    assert any(parameter.grad is not None for parameter in network.stages.parameters()) == bool(trains)
    assert all(parameter.requires_grad is False for parameter in network.stages["Mixed_5c"].parameters())
