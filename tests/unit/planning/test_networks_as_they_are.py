"""Weights of RAFT and of detectors of people are fetched before anything runs, and only where they will be used."""

from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.errors import UserError

PERSONS = "fasterrcnn_mobilenet_v3_large_320_fpn"


@pytest.fixture
def asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses that are asked for; each gives a file of weights."""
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


def test_they_are_fetched_once_for_what_is_still_to_be_computed(planned: Any, tmp_path: Path, asked: list[str]) -> None:
    plan = planned(_overlay(tmp_path))
    plan.check_fetchable("modist_demo", is_dry=True)
    plan.check_fetchable("baseline_demo", is_dry=False)
    assert not asked
    for _ in range(2):
        plan.check_fetchable("modist_demo", is_dry=False)
    assert asked == ["raft_large_C_T_V2"]
    plan.check_fetchable("random_demo_boxes", is_dry=False)
    assert asked[1:] == [PERSONS]


def test_motion_that_exists_needs_no_weights(planned: Any, tmp_path: Path, asked: list[str]) -> None:
    plan = planned(_overlay(tmp_path))
    layout: Layout = plan.layout
    for shard in plan.run("modist_demo").motion_shards:
        assert shard.is_relative_to(layout.root / "motion")
        shard.parent.mkdir(parents=True, exist_ok=True)
        shard.touch()
    plan.check_fetchable("modist_demo", is_dry=False)
    assert not asked


def test_what_cannot_be_fetched_is_refused_with_its_key(
    planned: Any, tmp_path: Path, asked: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreachable(*_: object, **__: object) -> None:
        raise OSError("no route to host")

    monkeypatch.setattr(torch.hub, "download_url_to_file", unreachable)
    plan = planned(_overlay(tmp_path))
    with pytest.raises(UserError, match=r"motions\.flow_edges: The weights C_T_V2 of raft_large are not in .*hub"):
        plan.check_fetchable("modist_demo", is_dry=False)
