"""Check that weights files load across versions, or are refused with an error that names the file."""

from pathlib import Path
from typing import Any

import pytest
import torch
from small_tree import CLASSES, make_run, training_spec, with_tiny_model

from flowdistill import load_model
from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import FORMAT_VERSION
from pipeline_lib.config.data import Motion
from pipeline_lib.config.detection import JointDetection
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.config.root import Hardware
from pipeline_lib.evaluation.evaluate import load_replicate
from pipeline_lib.models import io as weights
from pipeline_lib.models.build import load_network
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.utils.errors import UserError

SPEC = with_tiny_model(training_spec("baseline"))


def config_of(**changes: Any) -> dict[str, Any]:
    return InferenceConfig.from_training(SPEC.model_copy(update=changes), CLASSES, {}).model_dump(mode="json")


def test_config_keys_change_only_with_the_format_version() -> None:
    flow = config_of(objective=FlowRegression(ce_weight=0.0), motion_kind=Motion(method="farneback"))
    sections = (
        config_of(protocol=EvalConfig()),
        flow["sampling"],
        flow["frame_format"],
        flow["motion"],
        flow["head"]["options"],
    )
    keys = [
        " ".join(sorted(section)) for section in (*sections, config_of(objective=JointDetection())["head"]["options"])
    ]
    assert FORMAT_VERSION == 6
    assert keys == [
        "classes frame_format has_classifier head modality model motion multi_label num_classes "
        "precision protocol sampling task two_dimensional",
        "crop fps frame_offset num_frames pad_mode resize short_side spacing stride",
        "fps jpeg_quality motion_crop normalize_contrast short_side",
        "bound compress frame_offset jpeg_quality method parameters subtract_median",
        "decoder decoder_width endpoint unit",
        "activation aligned anchor_sizes class_agnostic_boxes endpoint image_depth image_width pool_size temporal_pool",
    ]


def test_config_ignores_runtime_and_training_settings() -> None:
    sampling = SPEC.recipe.sampling.model_copy(update={"flip": False})
    recipe = SPEC.recipe.model_copy(update={"log_every": 3, "save_every": 7, "sampling": sampling})
    assert config_of(recipe=recipe, hardware=Hardware(compile=True, num_threads=7), seed=3) == config_of()


def test_training_keys_of_another_version_do_not_break_loading(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    model, path = make_run(layout, SPEC), layout.weights("baseline", "1", "0")
    tensors, metadata = load_weights(path)
    save_weights(path, tensors, metadata | {"specification": {"renamed": {"epochs": 3}}, "added": 1})
    torch.testing.assert_close(load_replicate(layout, SPEC).network.state_dict(), model.state_dict())
    assert load_model(path).classes == CLASSES
    assert initialize(model, path, CLASSES) == []
    assert main(["export", "baseline", "--root", str(tmp_path), "--no-onnx", "--no-pytorch"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "named"),
    [
        (None, f"version {FORMAT_VERSION + 1}"),
        ({"model": {"name": "videomae"}}, "videomae"),
        ({"model": {"name": "s3dg_slim", "options": {"wings": 2}}}, "wings"),
        ({"head": {"name": "os.system"}}, "os.system"),
        ({"head": {"name": "detection", "options": {"masks": True}}}, "masks"),
        ({"motion": {"method": "farneback", "parameters": {"warp": 1}}}, "warp"),
        ({"task": "captioning"}, "captioning"),
        ({"audio": True}, "audio"),
    ],
)
def test_incompatible_files_are_refused_by_every_entry_point(
    change: dict[str, Any] | None,
    named: str,
    planned: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    plan = planned({"experiments": {"baseline_demo": {"init_from": "imported/mine"}}, "output": str(tmp_path)})
    path = plan.layout.imported("mine")
    if change is None:
        monkeypatch.setattr(weights, "FORMAT_VERSION", FORMAT_VERSION + 1)
    save_weights(path, {"w": torch.zeros(1)}, {"config": config_of() | (change or {})})
    for route in (
        lambda: load_model(path),
        lambda: load_network(path),
        lambda: initialize(torch.nn.Identity(), path),
        lambda: plan.datasets_behind("baseline_demo"),
    ):
        with pytest.raises(UserError, match=rf"mine\.safetensors .*{named}"):
            route()
    assert main(["predict", str(path), "video.mp4"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert str(path) in line
