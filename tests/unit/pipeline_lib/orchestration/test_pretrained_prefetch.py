"""Test that RAFT and person detector weights are downloaded before any job runs, and only if they are needed."""

from pathlib import Path
from typing import Any

import pytest
import torch
from ledger_entries import run_jobs, scheduled

from pipeline_lib.orchestration.checks.pretrained import fetch_named_weights
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.utils.errors import UserError

PERSONS = "fasterrcnn_mobilenet_v3_large_320_fpn"


@pytest.fixture
def asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the requested URLs, and serve a weights file for each."""
    addresses: list[str] = []

    def download(url: str, file: str, *_: object, **__: object) -> None:
        addresses.append(url.rpartition("/")[2].rpartition("-")[0])
        torch.save({}, file)

    monkeypatch.setattr(torch.hub, "_hub_dir", str(tmp_path / "hub"))
    monkeypatch.setattr(torch.hub, "download_url_to_file", download)
    return addresses


def _overlay(tmp_path: Path) -> dict[str, Any]:
    return {
        "output": str(tmp_path / "output"),
        "experiments": {"modist_demo": {"motion": "flow_edges"}},
        "proposals": {"persons": {"model": PERSONS}},
        "protocols": {"keyframes": {"proposals": "persons"}},
    }


def fetch(plan: Plan, target: str) -> None:
    fetch_named_weights(plan.configuration, scheduled(plan, plan.layout.report(target)))


def test_weights_are_downloaded_once_for_pending_jobs(planned: Any, tmp_path: Path, asked: list[str]) -> None:
    plan = planned(_overlay(tmp_path))
    fetch(plan, "baseline_demo")
    assert not asked
    for _ in range(2):
        fetch(plan, "modist_demo")
    assert asked == ["raft_large_C_T_V2"]
    fetch(plan, "random_demo_boxes")
    assert asked[1:] == [PERSONS]


@pytest.mark.slow
def test_existing_motion_needs_no_weights(planned: Any, tmp_path: Path) -> None:
    videos = {"family": "directions", "num_train": 1, "num_validation": 1, "num_frames": 8, "short_side": 32}
    overlay = {"datasets": {"synthetic": {"synthetic": videos, "num_shards": 1}}}
    overlay |= {"experiments": {"teacher_demo": {"motion": "farneback"}}}
    plan = planned(overlay, {"output": str(tmp_path / "output")})
    replicate = plan.replicate("teacher_demo")
    assert any(name.startswith("motion/") for name in scheduled(plan, replicate.weights))
    run_jobs(plan, replicate.training_shards[-1])
    assert scheduled(plan, replicate.weights) == [plan.layout.key(replicate.weights)]


def test_a_failed_download_names_its_key(
    planned: Any, tmp_path: Path, asked: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreachable(*_: object, **__: object) -> None:
        raise OSError("no route to host")

    monkeypatch.setattr(torch.hub, "download_url_to_file", unreachable)
    plan = planned(_overlay(tmp_path))
    with pytest.raises(UserError, match=r"motions\.flow_edges: .*C_T_V2.*raft_large.*hub"):
        fetch(plan, "modist_demo")
