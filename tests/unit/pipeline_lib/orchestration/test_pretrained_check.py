"""Test that incompatible or unavailable pretrained weights are reported before any job runs."""

import socket
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline_lib.models.io import save_weights
from pipeline_lib.models.pretrained import hub as availability
from pipeline_lib.orchestration.checks.preflight import Preflight
from pipeline_lib.orchestration.checks.pretrained import unfetchable_weights
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.network import _unreachable, unreachable

GOOGLENET = "torchvision/googlenet"


def preflight(plan: Plan, target: str) -> Preflight:
    """Plan a target as the workflow does before any job has finished."""
    reruns = Reruns(plan)
    reruns.request([plan.layout.report(target)])
    return Preflight(reruns, print)


@pytest.fixture
def offline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(availability, "unreachable", lambda host: "no network")


def starting(init_from: str, name: str = "baseline_demo", **more: Any) -> dict[str, Any]:
    return {"experiments": {name: {"init_from": init_from, **more}}}


def full(**options: Any) -> dict[str, Any]:
    """Return the demo network at full width."""
    return {"name": "s3dg_slim", "options": {"depth_multiplier": 1.0, **options}}


def imported(plan: Plan, name: str, **config: Any) -> Path:
    path = plan.layout.imported(name)
    save_weights(path, {"stages.conv1.conv.weight": torch.zeros(1)}, {"config": config} if config else {})
    return path


def test_a_public_source_is_checked_against_the_network_before_downloading(planned: Any) -> None:
    with pytest.raises(UserError, match=r"experiments\.baseline_demo\.init_from: .*norm_scale.*True.*False"):
        planned(starting(GOOGLENET, model=full())).datasets_behind("baseline_demo")
    with pytest.raises(UserError, match=r"depth_multiplier.*1\.0.*0\.25"):
        planned(starting("imagenet")).datasets_behind("baseline_demo")
    with pytest.raises(UserError, match=r"2D.*ResNet"):
        planned(starting("torchvision/resnet50", model=full())).datasets_behind("baseline_demo")
    with pytest.raises(UserError, match=r"modist_r50.*s3dg_slim"):
        planned(starting("maclr/slow_r50", model=full())).datasets_behind("baseline_demo")
    planned(starting(GOOGLENET, model=full(norm_scale=True))).datasets_behind("baseline_demo")
    planned(starting("imagenet", model=full())).datasets_behind("baseline_demo")


def test_batch_norm_scale_is_inherited_through_a_chain_of_initializations(planned: Any) -> None:
    model = {"name": "s3dg_predicted_flow", "options": {"depth_multiplier": 1.0}}
    overlay = starting("imagenet", "teacher_demo", model=full())
    overlay["experiments"] |= starting("teacher_demo", "d3d_demo_transfer", model=model)["experiments"]
    plan = planned(overlay)
    plan.datasets_behind("d3d_demo_transfer")
    for name in ("teacher_demo", "d3d_demo_transfer"):
        assert plan.replicate(name).training.model.options["norm_scale"] is True
    assert plan.replicate("teacher_demo").first_weights == f"imported/{GOOGLENET}"


def test_an_existing_file_is_checked_by_its_header(planned: Any, tmp_path: Path) -> None:
    plan = planned(starting("imported/mine", model=full()) | {"output": str(tmp_path / "output")})
    image = {"two_dimensional": True, "modality": "rgb"}
    for model, words in (
        ({"name": "i2d", "options": {"norm_scale": True}}, "norm_scale.*True.*False"),
        ({"name": "i2d", "options": {"depth_multiplier": 0.5}}, r"depth_multiplier.*0\.5.*1\.0"),
        ({"name": "resnet_50", "options": {}}, "2D.*ResNet"),
        ({"name": "s3dg_old", "options": {}}, r"mine\.safetensors.*s3dg_old"),
    ):
        imported(plan, "mine", model=model, **image)
        with pytest.raises(UserError, match=words):
            plan.datasets_behind("baseline_demo")
    imported(plan, "mine", model={"name": "i2d", "options": {}}, **image)
    plan.datasets_behind("baseline_demo")
    imported(plan, "mine", model={"name": "s3dg_slim", "options": {}}, modality="flow")
    plan.datasets_behind("baseline_demo")
    imported(plan, "mine", model={"name": "s3dg_slim", "options": {}}, modality="rgb+flow")
    with pytest.raises(UserError, match=r"flow.*rgb"):
        plan.datasets_behind("baseline_demo")
    path = imported(plan, "mine", model={"name": "s3dg_slim", "options": {}}, modality="rgb")
    plan.datasets_behind("baseline_demo")
    path.write_bytes(path.read_bytes()[:20])
    with pytest.raises(UserError, match=r"mine\.safetensors is corrupt"):
        plan.datasets_behind("baseline_demo")


def test_errors_name_the_global_init_from_key_if_it_set_the_value(planned: Any, tmp_path: Path) -> None:
    plan = planned(starting("imagenet", model=full()), changes={"init_from": "imported/mine", "output": str(tmp_path)})
    imported(plan, "mine", model={"name": "resnet_50", "options": {}}, two_dimensional=True)
    with pytest.raises(UserError, match=r"init_from: the weights of `imported/mine`") as caught:
        plan.datasets_behind("baseline_demo")
    assert "experiments.baseline_demo.init_from" not in str(caught.value)


def test_an_offline_run_is_refused_with_three_remedies(
    planned: Any, tmp_path: Path, offline: None, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = planned(starting("imagenet", model=full()) | {"output": str(tmp_path)})
    with pytest.raises(UserError) as caught:
        preflight(plan, "baseline_demo").fetch_weights()
    text = str(caught.value)
    for words in (
        "experiments.baseline_demo.init_from",
        "no network",
        "https://download.pytorch.org/models/googlenet-1378be20.pth",
        f"flowdistill weights import torchvision/googlenet FILE --root {tmp_path}",
        "--config init_from=FILE",
        "--config init_from=random",
    ):
        assert words in text
    checks = preflight(plan, "baseline_demo")
    for _ in range(2):
        checks.warn_about_missing_weights()
    assert capsys.readouterr().out.count("warning: experiments.baseline_demo.init_from") == 1
    # These pass: a target that does not need the file, a file already in the download cache, and an imported file.
    preflight(plan, "teacher_demo").fetch_weights()
    path = plan.layout.public_checkpoints() / "googlenet-1378be20.pth"
    path.parent.mkdir(parents=True)
    path.touch()
    preflight(plan, "baseline_demo").fetch_weights()
    path.unlink()
    imported(plan, GOOGLENET, model={"name": "i2d", "options": {"norm_scale": True}}, two_dimensional=True)
    preflight(plan, "baseline_demo").fetch_weights()


def test_a_file_without_a_download_url_is_reported_as_missing(planned: Any, tmp_path: Path, offline: None) -> None:
    for init_from, words in (
        (
            "slim/inception_v1",
            "inception_v1_2016_08_28.*`init_from: FILE`",
        ),
        ("imported/mine", r"weights import SOURCE FILE --output .*mine\.safetensors"),
    ):
        plan = planned(starting(init_from, model=full()) | {"output": str(tmp_path)})
        with pytest.raises(UserError, match=words):
            preflight(plan, "baseline_demo").fetch_weights()


def test_random_init_is_not_suggested_when_nothing_is_trained(planned: Any, tmp_path: Path, offline: None) -> None:
    plan = planned({"output": str(tmp_path)})
    (problem,) = unfetchable_weights(plan.replicates(*plan.experiments_of("public_s3d")))
    assert "public_s3d" in problem and "random" not in problem.replace(str(tmp_path), "")


def test_one_error_lists_all_experiments_that_need_a_missing_file(planned: Any, tmp_path: Path, offline: None) -> None:
    both = starting("imagenet", model=full())
    both["experiments"] |= starting("imagenet", "teacher_demo", model=full())["experiments"]
    plan = planned(both | {"output": str(tmp_path)})
    with pytest.raises(UserError) as caught:
        preflight(plan, "rgb_flow_demo").fetch_weights()
    assert all(f"experiments.{name}.init_from" in str(caught.value) for name in ("baseline_demo", "teacher_demo"))
    assert str(caught.value).count("--config init_from=random") == 1


def test_a_file_from_an_older_version_must_be_imported_again(planned: Any, tmp_path: Path) -> None:
    plan = planned(starting("imported/mine", model=full()) | {"output": str(tmp_path)})
    imported(plan, "mine", model={"name": "s3dg_slim", "options": {"gating": True}})
    with pytest.raises(UserError, match=r"mine\.safetensors .*gating"):
        plan.datasets_behind("baseline_demo")


def test_the_reachability_check_uses_the_proxy_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{server.getsockname()[1]}")
        monkeypatch.delenv("no_proxy", raising=False)
        _unreachable.cache_clear()
        assert unreachable("weights.example.org") is None
    _unreachable.cache_clear()
    assert "refused" in str(unreachable("weights.example.org"))
    _unreachable.cache_clear()


def test_rgb_weights_can_initialize_a_flow_model_that_is_trained(planned: Any) -> None:
    changes = starting("torchvision/mc3_18", "teacher_demo")
    changes["experiments"]["flow"] = {"extends": "teacher_demo", "model": {"name": "torchvision/mc3_18"}}
    planned(changes).datasets_behind("flow")

    changes["experiments"]["flow"]["recipe"] = "public"
    with pytest.raises(UserError, match=r"experiments\.flow\.init_from: .*rgb, not flow"):
        planned(changes).datasets_behind("flow")


def test_a_checkpoint_file_is_identified_by_its_content(planned: Any, tmp_path: Path) -> None:
    def identity(name: str, content: bytes) -> dict[str, Any]:
        (tmp_path / name).write_bytes(content)
        plan = planned(starting(str(tmp_path / name)))
        replicate = plan.replicate("baseline_demo")
        assert plan.checkpoint_file(replicate.first_weights.removeprefix("imported/"))[0] == tmp_path / name
        return replicate.training.identity

    assert identity("first.pth", b"weights") == identity("moved.pth", b"weights")
    assert identity("first.pth", b"weights") != identity("first.pth", b"other weights")
    with pytest.raises(UserError, match=r"experiments\.baseline_demo\.init_from: .*absent\.pth"):
        preflight(planned(starting(str(tmp_path / "absent.pth"))), "baseline_demo").check()


@pytest.mark.slow
def test_a_checkpoint_file_that_does_not_fit_is_refused_before_any_job(planned: Any, tmp_path: Path) -> None:
    torch.save({"some.weight": torch.zeros(1)}, tmp_path / "own.pth")
    with pytest.raises(UserError, match=r"(?s)baseline_demo\.init_from: .*some\.weight"):
        preflight(planned(starting(str(tmp_path / "own.pth"))), "baseline_demo").check()
