"""Test ``weights import`` and ``weights list``: compatibility checks, downloads and file locations."""

import hashlib
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torchvision
from loopback_server import Resource, loopback_server
from small_networks import built

from flowdistill.__main__ import main
from pipeline_lib.artifacts.provenance import FORMAT_VERSION, read_metadata
from pipeline_lib.config.experiments import PUBLISHERS
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.models.pretrained.importer import classes, fit
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.errors import UserError


def test_urls_and_normalizations_match_torchvision() -> None:
    for name, source in SOURCES.items():
        if source.torchvision is not None:
            weights = next(iter(torchvision.models.get_model_weights(source.torchvision)))
            assert source.url == weights.url, name


@pytest.mark.parametrize("name", ["d3d/d3d_kinetics_400", "deepmind/i3d_rgb_imagenet", "kylemin/s3d"])
def test_kinetics_class_names_are_available_for_every_source(name: str) -> None:
    """The notebook released with D3D's weights has abseiling as class 0 and air drumming as class 1."""
    actual = classes(SOURCES[name])
    assert actual is not None
    assert len(actual) == 400 and actual[:2] == ["abseiling", "air drumming"]


def test_an_experiment_can_be_initialized_from_every_source_by_name() -> None:
    assert [name for name in SOURCES if not name.startswith(PUBLISHERS)] == []


def test_a_mismatch_lists_every_key() -> None:
    network = built("r3d_18", width=8)
    tensors = dict(network.state_dict())
    del tensors["stages.conv1.spatial.conv.weight"]
    tensors["head.fc.weight"] = torch.zeros(5, 7)
    tensors["stages.conv9.weight"] = torch.zeros(1)
    with pytest.raises(UserError) as caught:
        fit(tensors, network, ["optimizer.state"])
    text = str(caught.value)
    assert "1 missing" in text
    assert "stages.conv1.spatial.conv.weight" in text
    assert "2 unexpected" in text
    assert "optimizer.state" in text
    assert "stages.conv9.weight" in text
    assert "head.fc.weight: (5, 7)" in text and "(5, 64)" in text


@pytest.mark.slow
def test_weights_of_a_different_network_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "r3d.pth"
    torch.save(torchvision.models.video.r3d_18(weights=None).state_dict(), file)
    out = tmp_path / "out.safetensors"
    assert main(["weights", "import", "torchvision/mc3_18", str(file), "--output", str(out)]) == 2
    assert "stages.conv3_x.0.conv1.spatial.conv.weight: (128, 64, 3, 3, 3)" in capsys.readouterr().err
    assert main(["weights", "import", "torchvision/s3d", str(file), "--output", str(out)]) == 2
    assert (
        main(["weights", "import", "torchvision/mc3_18", str(file), "--output", str(out), "--model", "s3dg_slim"]) == 2
    )
    assert main(["weights", "import", "nowhere/x", str(file), "--output", str(out)]) == 2
    assert not out.exists()


@pytest.mark.slow
def test_non_finite_weights_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state = torchvision.models.video.r3d_18(weights=None).state_dict()
    state["layer1.0.conv1.0.weight"][0, 0] = 1e5
    torch.save({name: tensor.half() for name, tensor in state.items()}, tmp_path / "half.pth")
    out = tmp_path / "out.safetensors"
    assert main(["weights", "import", "torchvision/r3d_18", str(tmp_path / "half.pth"), "--output", str(out)]) == 2
    assert "stages.conv2_x.0.conv1.spatial.conv.weight" in capsys.readouterr().err
    assert not out.exists()


@pytest.mark.slow
def test_imported_weights_initialize_an_experiment(tmp_path: Path) -> None:
    torch.manual_seed(0)
    theirs = torchvision.models.video.mc3_18(weights=None)
    torch.save(theirs.state_dict(), tmp_path / "mc3.pth")
    root = tmp_path / "output"
    command = ["weights", "import", "torchvision/mc3_18", str(tmp_path / "mc3.pth"), "--root", str(root)]
    assert main(command) == 0
    out = root / "imported" / "torchvision" / "mc3_18.safetensors"
    first = out.read_bytes()
    assert read_metadata(out)["format_version"] == FORMAT_VERSION
    metadata = read_metadata(out)["config"]
    assert metadata["model"] == {"name": "torchvision/mc3_18", "options": {}}
    assert metadata["classes"][0] == "abseiling"
    assert len(metadata["classes"]) == metadata["num_classes"] == 400
    network = built("mc3_18", 8)
    assert initialize(network, out) == ["head.fc.bias", "head.fc.weight"]
    tensors, _ = load_weights(out)
    assert torch.equal(
        network.stages["conv3_x"][0].conv1.spatial.conv.weight, tensors["stages.conv3_x.0.conv1.spatial.conv.weight"]
    )
    assert network._rescales
    assert main(command) == 0
    assert out.read_bytes() == first


@pytest.mark.slow
def test_a_classifier_for_different_classes_of_the_same_count_is_reinitialized(tmp_path: Path) -> None:
    source = built("modist_r18", 3, width=8)
    path = tmp_path / "weights.safetensors"
    save_weights(
        path, source.state_dict(), {"config": {"model": {"name": "modist_r18"}, "classes": ["clap", "jump up", "run"]}}
    )
    head = ["head.fc.bias", "head.fc.weight"]
    assert initialize(built("modist_r18", 3, width=8), path, ("cook", "paint", "read")) == head
    assert initialize(built("modist_r18", 3, width=8), path, ("jump up", "clap", "run")) == head
    assert initialize(built("modist_r18", 3, width=8), path, ("clap", "jump_up", "run")) == []


def test_the_offline_error_names_the_file_and_where_to_put_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["weights", "import", "torchvision/s3d", "--offline", "--root", str(tmp_path)]) == 2
    message = capsys.readouterr().err
    assert "https://download.pytorch.org/models/s3d-d76dad2f.pth" in message
    assert str(tmp_path / "imported" / "downloads" / "s3d-d76dad2f.pth") in message
    assert main(["weights", "import", "d3d/d3d_kinetics_400", "--offline", "--root", str(tmp_path)]) == 2
    assert "d3dhelper" in capsys.readouterr().err


def test_a_cached_file_needs_no_network_access(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "imported" / "downloads" / "s3d-d76dad2f.pth"
    path.parent.mkdir(parents=True)
    path.write_bytes(b"not the real one")
    assert main(["weights", "import", "torchvision/s3d", "--offline", "--root", str(tmp_path)]) == 2
    assert "d76dad2f" in capsys.readouterr().err


def test_an_interrupted_download_leaves_no_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise every later run would find the partial file and refuse it."""
    content = bytes(3_000_000)
    file = f"s3d-{hashlib.sha256(content).hexdigest()[:8]}.pth"
    with loopback_server({f"/{file}": Resource(content, drop_after=1_000_000, polite=True, num_drops=1)}) as server:
        source = replace(SOURCES["torchvision/s3d"], url=f"{server.url}/{file}")
        monkeypatch.setitem(SOURCES, "torchvision/s3d", source)
        assert main(["weights", "import", "torchvision/s3d", "--root", str(tmp_path)]) == 2
        assert f"{server.url}/{file}" in capsys.readouterr().err.partition("error:")[2]
        assert not [path for path in tmp_path.rglob("*") if path.is_file()]
        main(["weights", "import", "torchvision/s3d", "--root", str(tmp_path)])
    assert (tmp_path / "imported/downloads" / file).read_bytes() == content


def test_sources_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["weights", "list"]) == 0
    printed = capsys.readouterr().out
    assert all(name in printed for name in SOURCES)
