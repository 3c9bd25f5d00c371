"""Test that every command finds the same model by the same name."""

from pathlib import Path

import pytest
import torch
import yaml

from flowdistill.cli.app import run
from flowdistill.encoders.backbones import pin_backbone
from flowdistill.runs.distill_folder import DistillFolder
from flowdistill.runs.model_names import is_hub_model, is_published, locate_model, locate_network
from flowdistill.workflow.distill_config import updated_config, write_config
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.experiments import PUBLISHERS
from pipeline_lib.models.io import save_weights
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.errors import UserError


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def save_network(path: Path) -> Path:
    config = SOURCES["torchvision/r3d_18"].config().model_dump(mode="json")
    save_weights(path, {"weight": torch.zeros(1)}, {"config": config})
    return path.resolve()


def distill_folder(name: str) -> Path:
    """Create a folder of ``distill`` whose baseline has been evaluated, and return the baseline's weights."""
    for label in ("jump", "run"):
        Path("clips", label).mkdir(parents=True)
        for number in range(5):
            Path("clips", label, f"{label}{number}.mp4").touch()
    folder = DistillFolder(Path(name))
    write_config(folder.config_file, updated_config(folder, [Path("clips")], None))
    write_checked_json(folder.layout.metrics("distill_mine_baseline", 1, 0, "one"), {"metrics": {}})
    return save_network(folder.layout.weights("distill_mine_baseline", 1, 0))


@pytest.mark.parametrize("prefix", PUBLISHERS)
def test_a_folder_is_never_mistaken_for_a_publisher(prefix: str) -> None:
    baseline = distill_folder(prefix)
    exported = save_network(Path(prefix, "export/model.safetensors"))
    for name, expected in {f"{prefix}baseline": baseline, f"{prefix}export": exported}.items():
        assert not is_published(name) and not is_hub_model(name)
        assert locate_model(name).resolve() == Path(pin_backbone(name)).resolve() == expected
    with pytest.raises(UserError, match="baseline"):
        locate_model(f"{prefix}baselin")

    # The publisher's own names still work next to the folder.
    for name in SOURCES:
        if name.startswith(prefix):
            imported = save_network(Layout(Path("output")).imported(name))
            assert locate_model(name).resolve() == imported


def test_all_names_of_a_network_lead_to_its_weights() -> None:
    weights = save_network(Layout(Path("output")).weights("student", 1, 0))
    for name in ("student", weights, weights.parent, "output/experiments/student"):
        assert locate_network(name).resolve() == weights

    exported = save_network(Path("student/model.safetensors"))
    assert locate_network("student").resolve() == weights
    assert locate_network("./student").resolve() == exported


@pytest.mark.parametrize("name", ["d3d/baseline", "./d3d/baseline"])
def test_a_training_starts_from_a_model_of_distill(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    baseline = distill_folder("d3d")
    with pytest.raises(UserError, match="d3d/baseline"):
        run(["distill", "clips", "-o", "next", "--init-from", "d3d", "--dry-run"])

    # The weights are a placeholder, so the command stops at the configuration that it would plan.
    def stop(_, text: str, *__) -> None:
        raise InterruptedError(text)

    monkeypatch.setattr("flowdistill.cli.distill._validated_plan", stop)
    with pytest.raises(InterruptedError) as caught:
        run(["distill", "clips", "-o", "next", "--init-from", name])
    assert yaml.safe_load(str(caught.value))["distillations"]["mine"]["init_from"] == str(baseline)


@pytest.mark.parametrize(
    ("name", "may_be_hub_id"),
    [("timm/resnet18.a1_in1k", True), ("runs/first/export", False), ("/export", False), ("run/a.safetensors", False)],
)
def test_only_a_possible_hub_id_is_referred_to_fit(name: str, may_be_hub_id: bool) -> None:
    with pytest.raises(UserError) as error:
        locate_model(name)

    assert ("--backbone" in str(error.value)) == may_be_hub_id
