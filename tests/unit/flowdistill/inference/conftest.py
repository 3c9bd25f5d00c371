"""Fixtures for tests that load plug-ins."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from flowdistill.inference.encoder_plugins import load_encoder_plugins
from pipeline_lib.config.registry import PLUGINS, SOURCES


@pytest.fixture
def write_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], Path]]:
    """Return a function that writes source code to a named file. All such plug-ins are unloaded after the test."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(PLUGINS, "encoder", {})
    paths = set()

    def write(name: str, code: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(code)
        paths.add(path)
        return path

    with patch.dict(SOURCES):
        yield write
    for path in paths:
        path.unlink(missing_ok=True)
        sys.modules.pop(path.stem, None)
    load_encoder_plugins([])
