"""Check that each rule's conda environment has the pinned versions of everything that its stage imports.

After an intended change, run ``PYTHONPATH=tests/helpers python tests/unit/project/test_environments.py`` to update the
files.
"""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterable
from importlib.metadata import distribution, packages_distributions
from pathlib import Path

import pytest
import yaml
from golden_recipes import trained_names
from image_in_root import instructions
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from surroundings import require

from pipeline_lib.artifacts.fingerprint import module_file, source_hashes
from pipeline_lib.config.data import Motion
from pipeline_lib.config.model_registry import INCEPTION, RESNET, SLOW
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.proposals import HubDetector, TorchvisionDetector
from pipeline_lib.config.registry import FORMATS
from pipeline_lib.config.stage_modules import (
    REPORT,
    ensemble_modules,
    evaluation_modules,
    features_modules,
    motion_modules,
    proposal_modules,
    training_modules,
)
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.caches import PACKAGE

REPOSITORY = Path(__file__).resolve().parents[3]
# Imported by every job.
COMMON = ("artifacts", "config")
# These are optional, and are used only if installed.
OPTIONAL = {"triton", "mlflow", "wandb"}
# Indirect dependencies: pandas needs pyarrow for Parquet, torch needs tensorboard, and transformers' DETR needs timm.
BEHIND = {"training": {"pyarrow", "tensorboard", "timm"}, "report": {"pyarrow"}, "proposals": {"pyarrow", "timm"}}
PROPOSALS = (TorchvisionDetector(source="torchvision"), HubDetector(source="hub", model="facebook/detr-resnet-50"))


def _training() -> list[str]:
    plan = load_plan(REPOSITORY)
    modules = {module for name in trained_names(plan) for module in training_modules(plan.replicates(name)[0].training)}
    return [
        *modules,
        *evaluation_modules("s3dg_slim", "classification"),
        *ensemble_modules("classification"),
        *features_modules("s3dg_slim", "classification"),
        "pipeline_lib.evaluation.timing",
        *(module for method in METHODS for module in motion_modules(Motion(method=method))),
        "pipeline_lib.models.backbone",
        INCEPTION,
        RESNET,
        SLOW,
        # Formats the metrics for the log.
        "pipeline_lib.report.tasks.classification",
        "pipeline_lib.report.tasks.detection",
        "pipeline_lib.report.tasks.flow",
        "pipeline_lib.models.pretrained.hub",
        "pipeline_lib.models.pretrained.importer",
    ]


STAGES = {
    "download": ["pipeline_lib.download.stage", "pipeline_lib.video.ffmpeg"],
    "media": [
        "pipeline_lib.synthetic.stage",
        "pipeline_lib.manifest.build",
        *(one.module for one in FORMATS.values() if one.importer is not None),
        "pipeline_lib.video.extract_frames",
    ],
    "flow": [module for method in METHODS for module in motion_modules(Motion(method=method))],
    "proposals": [module for source in PROPOSALS for module in proposal_modules(source)],
    "training": _training(),
    "report": [*REPORT, "pipeline_lib.report.results_table"],
}


def imported(modules: list[str]) -> set[str]:
    """Return the distributions that the modules import, including inside functions."""
    # A stage's fingerprint follows the names that it uses, but Python runs every top-level import of their modules.
    queue, files = [name.partition(":")[0] for name in source_hashes(modules)], set()
    while queue:
        if (file := module_file(queue.pop())) is None or file in files:
            continue
        files.add(file)
        for node in ast.parse(file.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith(PACKAGE.name):
                queue += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    for room in COMMON:
        files.update((PACKAGE / room).glob("*.py"))
    return imported_by(files)


def imported_by(files: Iterable[Path]) -> set[str]:
    """Return the distributions that the files import, including inside functions."""
    names: set[str] = set()
    for file in files:
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                names.update(alias.name.split(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module:
                names.add(node.module.split(".")[0])
    known = packages_distributions()
    # annotationlib is new in Python 3.14.
    outside = names - {*sys.stdlib_module_names, "annotationlib"} - {"pipeline_lib", "flowdistill"} - OPTIONAL
    return {canonicalize_name(known[name][0]) for name in outside}


def with_requirements(names: set[str]) -> set[str]:
    """Return the distributions and their transitive requirements on this machine."""
    visited: set[tuple[str, str]] = set()
    waiting = [(name, "") for name in names]
    while waiting:
        name, extra = waiting.pop()
        if (name, extra) in visited:
            continue
        visited.add((name, extra))
        for text in distribution(name).requires or []:
            requirement = Requirement(text)
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                below = canonicalize_name(requirement.name)
                waiting += [(below, ""), *((below, one) for one in requirement.extras)]
    return {name for name, _ in visited}


def pins() -> dict[str, str]:
    lines = (REPOSITORY / "constraints.txt").read_text(encoding="utf-8").splitlines()
    return {
        canonicalize_name(line.partition("==")[0]): line.strip()
        for line in lines
        if line.strip() and not line.startswith("#")
    }


def expected(name: str) -> list[str]:
    constraints = pins()
    # setuptools is installed along with pip.
    needed = with_requirements(imported(STAGES[name]) | BEHIND.get(name, set())) - {"setuptools"}
    assert needed <= set(constraints), f"constraints.txt does not pin {sorted(needed - set(constraints))}"
    return sorted(constraints[one] for one in needed)


def path(name: str) -> Path:
    return REPOSITORY / "envs" / f"{name}.yaml"


@pytest.mark.slow
@pytest.mark.parametrize("name", STAGES)
def test_each_environment_pins_what_its_stages_import(name: str) -> None:
    content = yaml.safe_load(path(name).read_text(encoding="utf-8"))
    assert content["channels"] == ["conda-forge"]
    python, pip, packages = content["dependencies"]
    assert (python, pip) == ("python=3.11", "pip")
    listed = packages["pip"]
    assert listed == sorted(set(listed))
    assert set(listed) <= set(pins().values())
    # A CPU build of torch has fewer requirements than the environment lists.
    assert set(expected(name)) <= set(listed), "see this file's head"


@pytest.mark.slow
def test_the_package_requires_what_it_imports() -> None:
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    required = {canonicalize_name(Requirement(text).name) for text in (*project["dependencies"], *extras["download"])}
    # These are dependencies of Jinja and pydantic, which pin compatible versions.
    parts = {"markupsafe", "pydantic-core"}
    assert imported_by([*PACKAGE.rglob("*.py"), *PACKAGE.with_name("flowdistill").rglob("*.py")]) - parts <= required


def copy_makefile(folder: Path) -> None:
    require("make")
    (folder / "envs").mkdir()
    for name in ("Makefile", "envs/create_venv.sh"):
        shutil.copy(REPOSITORY / name, folder / name)


@pytest.mark.slow
def test_a_partial_installation_is_repaired(tmp_path: Path) -> None:
    copy_makefile(tmp_path)
    (tmp_path / "constraints.txt").touch()
    # pip fails on this, so nothing is installed.
    (tmp_path / "pyproject.toml").write_text("no TOML", encoding="utf-8")
    # This is what Debian leaves behind if python3-venv is missing.
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / ".venv"], check=True)
    command = ["make", "install", f"PYTHON={sys.executable}"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"PIP_NO_INDEX": "1"}, capture_output=True, check=False)
    subprocess.run([tmp_path / ".venv/bin/python", "-m", "pip", "--version"], check=True)


@pytest.mark.parametrize(
    ("installed", "pins"),
    [
        ("2.0+cu126", "numpy==1 torch==2.0+cu126"),
        ("1.5", "numpy==1 torch==1.5"),
        ("1.9", "numpy==1 torch==2.0 triton==3"),
    ],
    ids=["another build", "another version", "an earlier pin"],
)
def test_make_keeps_a_pytorch_that_the_user_has_installed(installed: str, pins: str, tmp_path: Path) -> None:
    copy_makefile(tmp_path)
    (tmp_path / "constraints.txt").write_text("numpy==1\ntorch==2.0\ntriton==3\n")
    (tmp_path / "pyproject.toml").touch()
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / ".venv"], check=True)
    (tmp_path / ".venv/bin/pip").touch()
    (tmp_path / ".venv/.torch-pin").write_text("torch==1.9\n")
    package = next(tmp_path.glob(".venv/lib/*/site-packages")) / f"torch-{installed}.dist-info"
    package.mkdir()
    (package / "METADATA").write_text(f"Name: torch\nVersion: {installed}\n")

    printed = subprocess.check_output(["make", "install", "PIP=true", "UV=echo"], cwd=tmp_path, text=True).split()
    assert (tmp_path / printed[printed.index("--constraint") + 1]).read_text().split() == pins.split()


@pytest.mark.slow
def test_the_decoding_environment_does_not_need_torch() -> None:
    assert not any(line.startswith("torch") for line in expected("media"))
    assert any(line.startswith("torch==") for line in expected("training"))


def test_every_rule_with_a_command_names_an_environment_that_exists() -> None:
    # The jobs of `doctor --profile` run in the environment of that command.
    for file in set((REPOSITORY / "rules").glob("*.smk")) - {REPOSITORY / "rules/doctor.smk"}:
        text = file.read_text(encoding="utf-8")
        named = re.findall(r'^ +"\.\./envs/(\w+)\.yaml"$', text, re.MULTILINE)
        assert len(named) == len(re.findall(r"^ +shell:$", text, re.MULTILINE)), file
        assert set(named) <= set(STAGES), file


PIPELINE = "/opt/pipeline/"


def apptainer() -> tuple[str, dict[str, str], list[str]]:
    """Return the base image, the copied files with their targets, and the commands of envs/pipeline.def."""
    text = (REPOSITORY / "envs/pipeline.def").read_text(encoding="utf-8")
    (base,) = re.findall(r"^From: (\S+)$", text, re.MULTILINE)
    sections = dict(re.findall(r"^%(\w+)\n((?:    .*\n|\n)+)", text, re.MULTILINE))
    files = dict(line.split() for line in sections["files"].strip().splitlines())
    return base, files, [line.strip() for line in sections["post"].strip().splitlines()]


def docker() -> tuple[str, dict[str, str], list[str]]:
    """Return the base image, the copied files with their targets, and the commands of the Dockerfile."""
    steps = list(instructions((REPOSITORY / "Dockerfile").read_text(encoding="utf-8")))
    (base,) = (rest for name, rest in steps if name == "FROM")
    files = {}
    for *sources, target in (rest.split() for name, rest in steps if name == "COPY"):
        # Docker copies files into a target that ends in a slash, and copies a folder's contents rather than the folder.
        files |= {source: target + source if target.endswith("/") else target for source in sources}
    return base, files, [part.strip() for name, rest in steps if name == "RUN" for part in rest.split("&&")]


@pytest.mark.parametrize("container", [apptainer, docker])
def test_a_container_installs_this_project_with_the_same_pins(
    container: Callable[[], tuple[str, dict[str, str], list[str]]],
) -> None:
    base, files, commands = container()
    assert all((REPOSITORY / source).exists() and target == PIPELINE + source for source, target in files.items())
    # All files needed to build the package are copied, and every installation uses the constraints.
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))
    assert {"constraints.txt", "pyproject.toml", "pipeline_lib", "LICENSE"} <= set(files)
    assert project["project"].get("readme", "README.md") in files
    (install,) = (command for command in commands if "pip install" in command)
    assert f"--constraint {PIPELINE}constraints.txt" in install
    (extras,) = re.findall(r"/opt/pipeline\[([\w,]+)\]", install)
    assert set(extras.split(",")) <= set(project["project"]["optional-dependencies"])
    python = yaml.safe_load((REPOSITORY / "envs/training.yaml").read_text(encoding="utf-8"))["dependencies"][0]
    assert base.startswith(f"python:{python.removeprefix('python=')}-")


def test_both_container_definitions_agree() -> None:
    (base, _, commands), (other_base, _, other_commands) = apptainer(), docker()
    assert base == other_base
    # The Dockerfile has extra steps in between, for the empty package and for world-writable folders.
    assert [command for command in other_commands if command in commands] == commands
    assert not [command for command in other_commands if "install " in command and command not in commands]


def test_the_dockerfile_copies_the_whole_project_and_runs_it_as_an_ordinary_user() -> None:
    _, files, _ = docker()
    assert {"Snakefile", "bootstrap.smk", "config.yaml", "rules", "workflow", "profiles", "pipeline_lib"} <= set(files)
    # Anything not on this list, especially the output folder, is excluded from the build context.
    listed = (REPOSITORY / ".dockerignore").read_text(encoding="utf-8").splitlines()
    assert "*" in listed and {line[1:] for line in listed if line.startswith("!")} == {
        file.partition("/")[0] for file in files
    }
    steps = dict(instructions((REPOSITORY / "Dockerfile").read_text(encoding="utf-8")))
    # A numeric user ID lets the container runtime verify that it is not root.
    assert int(steps["USER"]) > 0


def test_the_dockerfile_passes_the_linter() -> None:
    linter = Path(sys.executable).with_name("hadolint")
    outcome = subprocess.run([linter, REPOSITORY / "Dockerfile"], capture_output=True, text=True, check=False)
    assert outcome.returncode == 0 and not outcome.stdout, outcome.stdout


if __name__ == "__main__":
    for stage in STAGES:
        document = {
            "channels": ["conda-forge"],
            "dependencies": ["python=3.11", "pip", {"pip": expected(stage)}],
        }
        path(stage).write_text(yaml.safe_dump(document, sort_keys=False), encoding="utf-8")
