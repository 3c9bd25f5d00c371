"""Test how make chooses a Python, on a ``PATH`` that has only what each test puts there."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.specifiers import SpecifierSet
from surroundings import require

VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
TOOLS = ("bash", "env", "grep", "make", "mktemp", "rm", "tail")
# This stands for an interpreter of another version, which has no access to the network.
OTHER_PYTHON = """#!/bin/sh
case "$2" in *version_info*) echo {version};; *) exit 1;; esac
"""


@pytest.fixture
def clone(repository: Path, tmp_path: Path) -> Path:
    require("make")
    folder = tmp_path / "my clone"
    (folder / "envs").mkdir(parents=True)
    for name in ("Makefile", "envs/create_venv.sh"):
        shutil.copy(repository / name, folder / name)
    (folder / "bin").mkdir()
    for tool in TOOLS:
        (folder / "bin" / tool).symlink_to(shutil.which(tool))
    return folder


def add_program(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(script)
    path.chmod(0o755)


def make(clone: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PATH": str(clone / "bin"), "UV_OFFLINE": "1"}
    return subprocess.run(["make", "venv", *arguments], cwd=clone, env=environment, capture_output=True, text=True)


def venv_version(clone: Path) -> str:
    script = "import sys, pip; print(*sys.version_info[:2], sep='.', end='')"
    return subprocess.check_output([clone / ".venv/bin/python", "-c", script], text=True)


@pytest.mark.parametrize("version", ["3.1", "3.10", "3.15", "3.14t"])
def test_without_a_usable_python_make_stops_with_a_command(clone: Path, version: str) -> None:
    add_program(clone / "bin/python3", OTHER_PYTHON.format(version=version))
    add_program(clone / "bin/conda", "#!/bin/sh\n")
    done = make(clone)
    assert done.returncode and re.search(r"conda create .* && make venv PYTHON=", done.stderr)
    assert not (clone / ".venv").exists()


@pytest.mark.slow
@pytest.mark.parametrize("path", [f"bin/python{VERSION}", "pyenv/versions/mine/bin/python"])
def test_a_supported_python_is_found_beside_the_default_one(clone: Path, path: str, monkeypatch) -> None:
    monkeypatch.setenv("PYENV_ROOT", str(clone / "pyenv"))
    monkeypatch.setenv("PYTHON", "python3")
    (clone / path).parent.mkdir(parents=True, exist_ok=True)
    add_program(clone / "bin/python3", OTHER_PYTHON.format(version="3.9"))
    (clone / path).symlink_to(Path(sys.executable).resolve())
    # An earlier attempt has left a link to the wrong interpreter.
    add_program(clone / ".venv/bin/python", OTHER_PYTHON.format(version="3.9"))
    assert make(clone).returncode == 0
    assert venv_version(clone) == VERSION


@pytest.mark.slow
def test_uv_provides_a_python_that_is_not_on_the_path(clone: Path) -> None:
    add_program(clone / "bin/python3", OTHER_PYTHON.format(version="3.15"))
    # uv finds this interpreter in place of one that it would download.
    uv = Path(sys.executable).with_name("uv")
    add_program(clone / "bin/uv", f'#!/bin/sh\nPATH="{sys.base_prefix}/bin" UV_OFFLINE=0 exec "{uv}" "$@"\n')
    done = make(clone)
    assert done.returncode == 0, done.stderr
    assert SpecifierSet(">=3.11,<3.15").contains(venv_version(clone))
    assert make(clone).returncode == 0


def test_a_python_that_was_asked_for_is_never_replaced_by_another(clone: Path) -> None:
    (clone / "bin/python3").symlink_to(Path(sys.executable).resolve())
    add_program(clone / "old", OTHER_PYTHON.format(version="3.10"))
    assert make(clone, f"PYTHON={clone}/old").returncode and not (clone / ".venv").exists()

    add_program(clone / ".venv/bin/pip", "")
    add_program(clone / ".venv/bin/python", OTHER_PYTHON.format(version="3.12"))
    for version, is_accepted in (("3.12", True), ("3.13", False)):
        add_program(clone / "other", OTHER_PYTHON.format(version=version))
        assert (make(clone, f"PYTHON={clone}/other").returncode == 0) == is_accepted


def test_an_environment_with_an_unsupported_python_is_refused(clone: Path) -> None:
    add_program(clone / ".venv/bin/pip", "")
    add_program(clone / ".venv/bin/python", OTHER_PYTHON.format(version="3.15"))
    done = make(clone)
    assert done.returncode and "rm -rf .venv" in done.stderr


def test_the_package_make_and_ci_support_the_same_versions(repository: Path) -> None:
    declared = tomllib.loads((repository / "pyproject.toml").read_text("utf-8"))["project"]["requires-python"]
    supported = list(SpecifierSet(declared).filter(f"3.{minor}" for minor in range(30)))

    workflow = yaml.safe_load((repository / ".github/workflows/test.yaml").read_text("utf-8"))
    assert workflow["jobs"]["test"]["strategy"]["matrix"]["python"] == supported
    script = (repository / "envs/create_venv.sh").read_text("utf-8")
    assert sorted(re.findall(r"^versions=\((.*)\)", script, re.MULTILINE)[0].split()) == supported
    assert f'specifier="{declared}"' in script
    for name in ("envs/create_venv.sh", "README.md", "CONTRIBUTING.md", "docs/install.md"):
        assert f"{supported[0]} to {supported[-1]}" in (repository / name).read_text("utf-8"), name
