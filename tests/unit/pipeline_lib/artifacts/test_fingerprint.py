"""Test which edits change the code fingerprint of a stage."""

import ast
import json
from pathlib import Path

import pytest

from pipeline_lib.artifacts import fingerprint
from pipeline_lib.artifacts.fingerprint import code_identity, package_hashes, read_lock, source_hashes
from pipeline_lib.utils.errors import UserError

SOURCES = {
    "__init__": "",
    "stage": '"""Stage."""\nfrom pipeline_lib.helper import f\n\ndef run():\n    """Run."""\n    return f()\n',
    "helper": "import pipeline_lib.deep\n\ndef f():\n    return pipeline_lib.deep.value  # a comment\n",
    "deep": "import pipeline_lib.errors\nvalue = 1\n",
    "other": "value = 2\n",
    "errors": "EXCLUDE_FROM_FINGERPRINT = True\nclass UserError(Exception): ...\n",
    "reader": "from pipeline_lib.config.sections import Frames\n",
    "config/__init__": "",
    "config/sections": '''
from pipeline_lib.deep import value
from pipeline_lib.other import value as other

QUALITY = 90
assert True

class Base:
    frozen = True

class Frames(Base):
    quality: int = QUALITY + value
    """JPEG quality."""

class Objective(Base):
    weight: float = 1.0 + other
''',
}


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "pipeline_lib"
    (folder / "config").mkdir(parents=True)
    for name, text in SOURCES.items():
        (folder / f"{name}.py").write_text(text)
    monkeypatch.setattr(fingerprint, "PACKAGE", folder)
    write_lock({"train": 1})
    return folder


def write_lock(versions: dict[str, int]) -> None:
    lock = {"versions": versions, "sources": package_hashes(fingerprint.PACKAGE)}
    (fingerprint.PACKAGE / fingerprint.LOCK).write_text(json.dumps(lock))


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new) + "\n\n")


STAGE = ["pipeline_lib.stage"]


def test_a_syntax_error_is_reported_with_its_file_and_line(package: Path) -> None:
    edit(package / "deep.py", "value = 1", "value = = 1")
    with pytest.raises(UserError, match=r"deep\.py:2"):
        source_hashes(STAGE)


@pytest.mark.usefixtures("package")
def test_hashing_follows_both_import_and_from_import() -> None:
    assert [name for name in source_hashes(STAGE) if name != "pipeline_lib"] == [
        "pipeline_lib.deep",
        "pipeline_lib.helper",
        "pipeline_lib.stage",
    ]


@pytest.mark.parametrize(
    ("name", "old", "new", "changes"),
    [
        ("stage", '"""Run."""', '"""Run the stage; a longer text."""', False),
        ("stage", '"""Stage."""\n', "", False),
        ("helper", "  # a comment", "  # another comment", False),
        ("helper", "return pipeline_lib.deep.value", "return (pipeline_lib.deep.value)", False),
        ("other", "value = 2", "value = 3", False),
        ("errors", "...", "code = 2", False),
        ("deep", "value = 1", "value = 2", True),
        ("helper", "deep.value", "deep.value + 1", True),
        ("stage", "return f()", "f()", True),
    ],
)
def test_only_code_changes_the_fingerprint(package: Path, name: str, old: str, new: str, changes: bool) -> None:
    before = source_hashes(STAGE)
    edit(package / f"{name}.py", old, new)
    assert (source_hashes(STAGE) != before) is changes


@pytest.mark.parametrize(
    ("assignment", "is_excluded"),
    [(" = True", True), (": bool = True", True), (" = False", False), (" = None", False), (": bool", False)],
)
def test_only_the_value_true_excludes_a_module(package: Path, assignment: str, is_excluded: bool) -> None:
    edit(package / "errors.py", " = True", assignment)
    assert ("pipeline_lib.errors" not in source_hashes(STAGE)) is is_excluded


@pytest.mark.parametrize(
    ("name", "old", "new", "changes"),
    [
        ("config/sections", "JPEG quality.", "From 1 to 100.", False),
        ("config/sections", '    """JPEG quality."""\n', "", False),
        ("config/sections", "1.0", "2.0", False),
        ("config/sections", "class Objective", "class New: ...\nclass Objective", False),
        ("other", "2", "3", False),
        ("config/sections", "quality: int", "quality: float", True),
        ("config/sections", "90", "80", True),
        ("config/sections", "frozen = True", "frozen = False", True),
        ("config/sections", "assert True", "assert 1", True),
        ("deep", "1", "2", True),
    ],
)
def test_config_classes_are_hashed_by_definition_without_attribute_docstrings(
    package: Path, name: str, old: str, new: str, changes: bool
) -> None:
    before = code_identity("train", ["pipeline_lib.reader"])
    edit(package / f"{name}.py", old, new)
    assert (code_identity("train", ["pipeline_lib.reader"]) != before) is changes


def test_a_local_edit_changes_the_fingerprint_until_the_lock_is_refreshed(package: Path) -> None:
    shipped = code_identity("train", STAGE)
    assert shipped == {"version": 1, "edits": {}}
    edit(package / "deep.py", "1", "2")
    first = code_identity("train", STAGE)
    assert list(first["edits"]) == ["pipeline_lib.deep"]
    edit(package / "deep.py", "2", "3")
    assert code_identity("train", STAGE) not in (shipped, first)
    write_lock(read_lock()["versions"])
    assert code_identity("train", STAGE) == shipped


@pytest.mark.usefixtures("package")
@pytest.mark.parametrize(
    ("versions", "expected"),
    [({"train": 2}, [True, True]), ({"pipeline_lib.stage": 1}, [True, False]), ({"report": 2}, [False, False])],
)
def test_a_version_bump_affects_its_stage_or_the_stages_that_use_its_module(
    versions: dict[str, int], expected: list[bool]
) -> None:
    entries = (STAGE, ["pipeline_lib.other"])
    before = [code_identity("train", modules) for modules in entries]
    write_lock({"train": 1} | versions)
    assert [code_identity("train", modules) != old for modules, old in zip(entries, before, strict=True)] == expected


def test_editing_a_data_file_changes_the_fingerprint_of_its_readers(package: Path) -> None:
    (package / "deep.py").write_text('DATA_FILES = ("page.css",)\nvalue = 1\n')
    (package / "page.css").write_text("a {}")
    before, other = source_hashes(STAGE), source_hashes(["pipeline_lib.other"])
    (package / "page.css").write_text("b {}")
    assert source_hashes(STAGE) != before
    assert source_hashes(["pipeline_lib.other"]) == other


@pytest.mark.usefixtures("package")
@pytest.mark.parametrize(
    ("scope", "expected"),
    [
        ("train:class_weights", [2, 1, 1]),
        ("train:optimizer.name=adamw", [1, 2, 1]),
        ("train:sync_bn=false", [1, 1, 2]),
        ("train:weights", [1, 1, 1]),
        ("evaluate:class_weights", [1, 1, 1]),
    ],
)
def test_an_option_version_affects_only_jobs_that_set_the_option(scope: str, expected: list[int]) -> None:
    jobs = [
        {"objective": {"name": "adamw", "class_weights": "balanced"}},
        {"objective": {"class_weights": None}, "recipe": {"optimizer": {"name": "adamw"}}},
        {"recipe": {"sync_bn": False, "optimizer": {"name": "sgd"}}},
    ]
    write_lock({"train": 1, scope: 1})
    assert [code_identity("train", STAGE, parameters)["version"] for parameters in jobs] == expected


def test_checking_the_lock_fails_after_an_edit_and_writes_nothing(
    package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", ["fingerprint", "--check"])
    fingerprint.main()
    before = read_lock()
    (package / "deep.py").write_text("EDITED = 1\n")
    with pytest.raises(SystemExit, match=r"pipeline_lib\.deep"):
        fingerprint.main()
    assert read_lock() == before


def test_every_non_python_file_in_the_package_is_a_declared_data_file() -> None:
    folder = fingerprint.PACKAGE
    named = {
        (path.parent / name).resolve()
        for path in folder.rglob("*.py")
        if b"DATA_FILES" in path.read_bytes()
        for name in fingerprint._analyze("", path, path.read_bytes())["data_files"]
    }
    # py.typed is a marker for type checkers, and no code reads it.
    others = {path for path in folder.rglob("*.*") if path.is_file() and path.suffix not in (".py", ".typed", ".lock")}
    actual = {path for path in others if path.parent.name != "__pycache__"}
    assert actual == named and actual


def test_the_fingerprint_survives_moving_the_repository(
    package: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = source_hashes(STAGE)
    moved = tmp_path / "elsewhere/pipeline_lib"
    moved.parent.mkdir()
    package.rename(moved)
    monkeypatch.setattr(fingerprint, "PACKAGE", moved)
    assert source_hashes(STAGE) == before


def test_relative_imports_are_refused(package: Path) -> None:
    (package / "deep.py").write_text("from . import other\n")
    with pytest.raises(ValueError, match="relative import"):
        source_hashes(STAGE)


@pytest.mark.usefixtures("package")
def test_an_unknown_module_is_refused() -> None:
    with pytest.raises(ValueError, match="not a module"):
        source_hashes(["pipeline_lib.absent"])


def test_the_package_has_no_relative_or_unexpected_dynamic_imports() -> None:
    """The fingerprint cannot follow dynamic imports, so only components selected by name may use them."""
    dynamic = set()
    for path in fingerprint.PACKAGE.rglob("*.py"):
        text = path.read_text()
        if not any(word in text for word in ("from .", "import_module", "__import__")):
            continue
        tree = ast.parse(text)
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom):
                assert node.level == 0, path
            if (isinstance(node, ast.Attribute) and node.attr == "import_module") or (
                isinstance(node, ast.Name) and node.id == "__import__"
            ):
                dynamic.add(path.relative_to(fingerprint.PACKAGE).parts[0])
    # These modules load commands and public names, or components whose modules are roots of their stages (importers,
    # proposal sources, motion methods, networks, tasks and objectives). The report also builds networks to count their
    # parameters, but it reruns whenever their weights change.
    known = {"plugins.py"}
    known |= {"datasets", "motion", "models", "tasks", "training", "report", "stages"}
    assert dynamic <= known


def test_a_corrupt_source_cache_is_recomputed(package: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fingerprint, "private_folder", lambda: tmp_path)
    fingerprint._analysis.cache_clear()
    right = source_hashes(STAGE)
    kept = sorted((tmp_path / "sources").iterdir())
    assert len(kept) >= 3
    for damage in (b"", b"{}", kept[0].read_bytes().replace(b'"": ["', b'"": ["0')):
        for file in kept:
            file.write_bytes(damage)
        fingerprint._analysis.cache_clear()
        assert source_hashes(STAGE) == right
    # An intact cache is reused.
    monkeypatch.setattr(fingerprint, "_analyze", None)
    fingerprint._analysis.cache_clear()
    assert source_hashes(STAGE) == right
