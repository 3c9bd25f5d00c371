"""Test that the pinned dependencies install without a compiler on every platform that docs/install.md supports."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

WINDOWS = "x86_64-pc-windows-msvc"
APPLE_SILICON = "aarch64-apple-darwin"
# These are pure Python, but are only published as source.
SOURCE_ONLY = ["connection-pool"]


def resolve(repository: Path, platform: str, python: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--constraints", "constraints.txt"]
    command += ["--python-platform", platform, "--python-version", python, "--no-annotate", "--only-binary", ":all:"]
    command += ["--no-python-downloads", *(f"--no-binary={name}" for name in SOURCE_ONLY)]
    if python == "3.14":
        # It has no wheel for this version, and the Makefile installs its Python implementation instead.
        command.append("--no-binary=immutables")
    return subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13", "3.14"])
@pytest.mark.parametrize("platform", ["x86_64-manylinux_2_28", "aarch64-manylinux_2_28", APPLE_SILICON, WINDOWS])
def test_dependencies_resolve_on_supported_platforms(
    repository: Path, monkeypatch: pytest.MonkeyPatch, platform: str, python: str
) -> None:
    monkeypatch.setenv("MACOSX_DEPLOYMENT_TARGET", "14.0")
    result = resolve(repository, platform, python)
    assert result.returncode == 0, result.stderr
    assert ("snakemake-executor-plugin-slurm" in result.stdout) == (platform != WINDOWS)


@pytest.mark.parametrize(
    ("platform", "macos"),
    [(APPLE_SILICON, "13.0"), ("x86_64-apple-darwin", "15.0"), ("aarch64-pc-windows-msvc", "")],
)
def test_dependencies_do_not_resolve_on_unsupported_platforms(
    repository: Path, monkeypatch: pytest.MonkeyPatch, platform: str, macos: str
) -> None:
    monkeypatch.setenv("MACOSX_DEPLOYMENT_TARGET", macos)
    assert "No solution found" in resolve(repository, platform, "3.11").stderr, "update docs/install.md"
