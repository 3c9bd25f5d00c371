"""Test zero-setup prediction with public weights: importing a downloaded checkpoint, and the error if there is none."""

import hashlib
from pathlib import Path

import numpy as np
import pytest
import torch
import torchvision
from small_tree import HEIGHT, WIDTH, frames_of, write_video

from flowdistill import create_model, load_model
from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.models.pretrained import hub as availability
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.utils.errors import UserError

NAME = "torchvision/r2plus1d_18"


@pytest.fixture(scope="module")
def network() -> torch.nn.Module:
    """Build torchvision's R(2+1)D with random weights, scaled so that the logits differ clearly."""
    torch.manual_seed(3)
    model = torchvision.models.video.r2plus1d_18(weights=None)
    with torch.no_grad():
        model.fc.weight.mul_(40)
    return model.eval()


@pytest.fixture
def root(tmp_path: Path, network: torch.nn.Module, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Build an output root with the checkpoint in the download folder, named after its digest."""
    folder = Layout(tmp_path / "output").public_checkpoints()
    folder.mkdir(parents=True)
    torch.save(network.state_dict(), folder / "x.pth")
    digits = hashlib.sha256((folder / "x.pth").read_bytes()).hexdigest()[:8]
    url = f"https://download.pytorch.org/models/r2plus1d_18-{digits}.pth"
    (folder / "x.pth").rename(folder / url.rpartition("/")[2])
    source = SOURCES[NAME]
    monkeypatch.setitem(SOURCES, NAME, type(source)(**{**vars(source), "url": url}))
    monkeypatch.setattr(availability, "unreachable", lambda host: "no network")
    return tmp_path / "output"


@pytest.mark.slow
def test_a_public_network_matches_torchvision(
    root: Path, network: torch.nn.Module, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    # With 16 frames at 15 fps, one clip covers the whole video.
    frames = frames_of(1, 16, 128, 171)
    public = load_model(NAME, root, device="cpu")
    names = torchvision.models.video.R2Plus1D_18_Weights.DEFAULT.meta["categories"]
    assert public.classes == tuple(names)
    actual = public.features(frames, layer="logits", fps=15.0, num_clips=1)
    preset = torchvision.models.video.R2Plus1D_18_Weights.DEFAULT.transforms()
    with torch.no_grad():
        expected = network(preset(torch.from_numpy(frames).permute(0, 3, 1, 2))[None])
    # The tolerance allows for our JPEG compression at quality 95.
    assert float((actual - expected).abs().max()) < 0.1 * float(expected.std())
    assert int(actual.argmax()) == int(expected.argmax())
    assert Layout(root).imported(NAME).is_file()
    trainable = create_model(NAME, pretrained=True, root=root)
    torch.testing.assert_close(trainable.state_dict(), public.model.state_dict())
    assert trainable.training and all(parameter.requires_grad for parameter in trainable.parameters())
    write_video(frames, 15.0, tmp_path / "x.mkv")
    words = ["predict", NAME, str(tmp_path / "x.mkv"), "--root", str(root), "--clips", "1"]
    assert main([*words, "--device", "cpu"]) == 0
    assert names[int(expected.argmax())] in capsys.readouterr().out.splitlines()[3]
    np.testing.assert_allclose(next(public.stream(frames)).probabilities.sum(), 1.0, atol=1e-6)


def test_an_offline_download_error_explains_how_to_import_the_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(availability, "unreachable", lambda host: "no network")
    write_video(frames_of(1, 8, HEIGHT, WIDTH), 25.0, tmp_path / "x.mkv")
    assert main(["predict", NAME, str(tmp_path / "x.mkv"), "--root", str(tmp_path / "output")]) == 2
    message = capsys.readouterr().err
    assert "https://download.pytorch.org" in message and "no network" in message
    assert f"flowdistill weights import {NAME} FILE --root {tmp_path}/output" in message


@pytest.mark.slow
def test_weights_without_a_video_classifier_are_refused(tmp_path: Path) -> None:
    torch.manual_seed(0)
    torch.save(torchvision.models.resnet18(weights=None).state_dict(), tmp_path / "mine.pth")
    root = str(tmp_path / "output")
    assert main(["weights", "import", "torchvision/resnet18", str(tmp_path / "mine.pth"), "--root", root]) == 0
    with pytest.raises(UserError, match="has no video classifier"):
        load_model("torchvision/resnet18", root)


@pytest.mark.slow
def test_torchvision_networks_use_the_published_evaluation_protocol(repository: Path) -> None:
    plan = load_plan(repository)
    names = plan.configuration.targets["public_k400"].experiments
    assert {f"torchvision/{name.removeprefix('public_')}" for name in names} == {
        name for name, source in SOURCES.items() if source.torchvision and source.clip
    }
    for name in names:
        replicate = Replicate(name, 1, 0, plan.configuration)
        source = SOURCES[replicate.first_weights.removeprefix("imported/")]
        assert source.clip is not None and source.torchvision is not None
        taken = replicate.recipe.sampling.model_dump()
        assert {key: taken[key] for key in source.clip} == source.clip
        entry = torchvision.models.get_model_weights(source.torchvision).DEFAULT.meta
        (protocol,) = replicate.trained.protocols
        assert f"`clips_per_video={plan.configuration.protocols[protocol].num_clips}`" in entry["_docs"]
        assert source.protocol == plan.configuration.protocols[protocol]
        printed = entry["_metrics"]["Kinetics-400"]["acc@1"]
        assert replicate.trained.description.endswith(f", published with {printed:.1f} %")
