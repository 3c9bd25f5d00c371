"""Provide fixtures that load the project's configuration with overrides."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from pipeline_lib.orchestration.plan import Plan, load_plan

Planned = Callable[..., Plan]


@pytest.fixture
def planned(repository: Path, tmp_path: Path) -> Planned:
    """Return a function that builds the project's plan with an overlay ``my.yaml`` and ``--config`` values."""

    def plan(overlay: dict[str, Any] | None = None, changes: dict[str, Any] | None = None) -> Plan:
        path = tmp_path / "my.yaml"
        path.write_text(yaml.safe_dump(overlay or {}), encoding="utf-8")
        return load_plan(repository, [path], changes)

    return plan


@pytest.fixture(autouse=True)
def seed_torch() -> None:
    """Seed the global generator, so that a test does not depend on which tests ran before it."""
    torch.default_generator.manual_seed(0)
