"""Check that the documentation refers only to things that exist."""

import ast
import importlib.util
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

REPOSITORY = Path(__file__).parents[3]
DOCUMENTS = [*sorted((REPOSITORY / "docs").glob("*.md")), REPOSITORY / "README.md"]
PACKAGES = ("pipeline_lib", "flowdistill")
FOLDERS = "flowdistill|pipeline_lib|docs|tests|benchmarks|workflow|profiles|rules|envs"
SUBPACKAGES = "|".join(path.parent.name for name in PACKAGES for path in (REPOSITORY / name).glob("*/__init__.py"))


def anchors(path: Path) -> set[str]:
    """Return the GitHub anchors of a document's headings."""
    headings = re.findall(r"^#+ (.*)$", path.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def exists(name: str) -> bool:
    """Check whether a dotted name under ``pipeline_lib`` is a module, an attribute or a field."""
    words = name.split(".")
    for count in range(len(words), 0, -1):
        try:
            attribute: Any = importlib.import_module(".".join(["pipeline_lib", *words[:count]]))
        except ModuleNotFoundError:
            continue
        for word in words[count:]:
            fields = getattr(attribute, "__annotations__", {}) | getattr(attribute, "model_fields", {})
            if not hasattr(attribute, word) and word not in fields:
                return False
            attribute = getattr(attribute, word, None)
        return True
    return False


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)
def test_links_and_paths_resolve(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    for link in re.findall(r"\]\((?!http)([^)]+)\)", text):
        file, _, anchor = link.partition("#")
        target = path.parent / file if file else path
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link
    for code in re.findall(rf"`((?:{FOLDERS})/[^\s`]*)", text):
        name = code.split("::")[0].rstrip("/,")
        if not re.search(r"[*{}]|[A-Z]{3}", name):
            assert (REPOSITORY / name).exists(), code
    for name in re.findall(rf"`((?:{SUBPACKAGES})/[\w/]+\.py)`", text):
        assert any((REPOSITORY / package / name).exists() for package in PACKAGES), name
    for name in re.findall(r"\bdocs/\w+\.md", text):
        assert (REPOSITORY / name).exists(), name
    for name in re.findall(r"`pipeline_lib\.([\w.]+)", text):
        assert exists(name), name


def test_code_and_settings_refer_to_documents_that_exist() -> None:
    files = [path for folder in FOLDERS.split("|") for path in (REPOSITORY / folder).rglob("*")]
    for path in [*files, REPOSITORY / "Snakefile", REPOSITORY / "config.yaml"]:
        if path.suffix in (".py", ".smk", ".yaml", "") and path.is_file():
            for name in re.findall(r"\bdocs/\w+\.md", path.read_text(encoding="utf-8")):
                assert (REPOSITORY / name).exists(), f"{path}: {name}"


@pytest.mark.parametrize("path", sorted((REPOSITORY / "benchmarks").glob("*.py")), ids=lambda path: path.stem)
@pytest.mark.slow
def test_benchmark_imports_exist(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(path.parent))
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    names = {node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module}
    names |= {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    # The extras `fuse` and `mutation` are installed only on demand.
    names = {name for name in names if not name.startswith(("cosmic_ray", "coverage", "mfusepy"))}
    assert not [name for name in sorted(names) if importlib.util.find_spec(name) is None]


def test_the_readme_stays_short() -> None:
    assert len((REPOSITORY / "README.md").read_text(encoding="utf-8").splitlines()) <= 80


@pytest.mark.slow
def test_the_site_builds_with_its_generated_references(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", tmp_path], cwd=REPOSITORY, check=True)
    for page, word in {
        "keys": "micro_batch_size",
        "model-options": "gate_pooling",
        "cli": "--timeline",
        "api": "compute_flow",
        "tables": "d3d_k400",
    }.items():
        assert word in (tmp_path / page / "index.html").read_text(encoding="utf-8")
