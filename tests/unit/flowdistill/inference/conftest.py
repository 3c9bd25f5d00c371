"""Fixtures for tests that load plug-ins."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from plugin_state import forget_plugins

from pipeline_lib.config.registry import PLUGINS, SOURCES


@pytest.fixture
def write_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], Path]]:
    """Return a function that writes source code to a named file. All such plug-ins are unloaded after the test."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(PLUGINS, "encoder", {})

    def write(name: str, code: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(code)
        return path

    with patch.dict(SOURCES):
        yield write
        forget_plugins(tmp_path)
