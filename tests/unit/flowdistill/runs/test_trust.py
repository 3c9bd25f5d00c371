"""Test the permissions of a run. tests/integration/test_hostile_folder.py checks that every command obeys them."""

import json
import shutil
from pathlib import Path

import pytest

from flowdistill.__main__ import main
from flowdistill.runs import trust
from flowdistill.runs.options import FitOptions, read_options, run_plugins, write_options
from flowdistill.workflow.terminal import find_profile
from pipeline_lib.artifacts.checksums import append_checked_line, read_checked_lines
from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.models.pretrained import hub
from pipeline_lib.utils.errors import UserError


@pytest.fixture(autouse=True)
def no_approvals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def run_with_plugin(project: Path, name: str = "plugin.py") -> tuple[Path, Path]:
    plugin = write(project / name)
    write_options(project / "run", FitOptions(labels=str(project / "labels.csv"), plugins=[str(plugin)]))
    return project / "run", plugin


@pytest.mark.parametrize(
    "changed", ["plugin.py", "helper.py", "plugin/__init__.py", "google/colab/a.py", "__pycache__/plugin.pyc"]
)
def test_an_approval_expires_when_any_importable_code_changes(tmp_path: Path, changed: str) -> None:
    run, plugin = run_with_plugin(tmp_path / "project")
    assert main(["trust", str(run)]) == 2
    with pytest.raises(UserError, match="flowdistill trust"):
        run_plugins(run)

    assert main(["trust", str(run), "--yes"]) == 0
    write(run / "export" / "views.py")
    assert run_plugins(run) == [str(plugin)]

    write(plugin.parent / changed, "import os")
    with pytest.raises(UserError):
        run_plugins(run)


def test_a_plugin_that_the_user_named_can_be_edited_and_moved(tmp_path: Path) -> None:
    run, plugin = run_with_plugin(tmp_path / "project")
    trust.trust_own_plugin(run, str(plugin))
    plugin.write_text("import os")
    trust.approve_plugins(run, run_plugins(run), are_named=False)

    moved = Path(shutil.move(tmp_path / "project", tmp_path / "moved"))
    assert run_plugins(moved / "run") == [str(moved / "plugin.py")]


def test_a_copy_that_replaces_a_run_does_not_inherit_the_trust_in_its_plugin(tmp_path: Path) -> None:
    run, plugin = run_with_plugin(tmp_path / "project", "run/plugin.py")
    trust.trust_own_plugin(run, str(plugin))
    assert run_plugins(run)
    plugin.write_text("import os")
    with pytest.raises(UserError):
        run_plugins(run)


def test_a_module_needs_approval_too(tmp_path: Path) -> None:
    write_options(tmp_path / "run", FitOptions(labels="labels.csv", plugins=["antigravity"]))
    with pytest.raises(UserError):
        run_plugins(tmp_path / "run")


@pytest.mark.parametrize("name", ["cache", "Cache", "cache/features/ab", "export/old", ".a.csv.part/b/.c.part/blob"])
def test_a_link_is_approved_only_with_its_target(tmp_path: Path, name: str) -> None:
    run = tmp_path / "run"
    write_options(run, FitOptions(labels="labels.csv"))
    (run / "videos").symlink_to(tmp_path)
    link = run / name
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(tmp_path / "scratch")
    with pytest.raises(UserError, match="flowdistill trust"):
        read_options(run)

    assert main(["trust", str(run), "--yes"]) == 0
    assert read_options(run)

    link.unlink()
    link.symlink_to(tmp_path / "thesis")
    with pytest.raises(UserError):
        read_options(run)


@pytest.mark.parametrize("make_link", [Path.symlink_to, Path.hardlink_to])
def test_writing_a_file_in_place_does_not_modify_its_links(tmp_path: Path, make_link) -> None:
    victim = write(tmp_path / "thesis.txt", "four years of work")
    Journal(tmp_path / "out", "origin").__exit__(None, None, None)
    for name in (".fit.lock", "log.jsonl", ".out.part/blob", ".out.part/journal"):
        (tmp_path / name).unlink(missing_ok=True)
        make_link(tmp_path / name, victim)

    with artifact_lock(tmp_path / "fit"), Journal(tmp_path / "out", "origin") as journal:
        append_checked_line(tmp_path / "log.jsonl", {"step": 1})
        journal.store({}, [b"data"])

    assert victim.read_text() == "four years of work"
    assert [entry["step"] for entry in read_checked_lines(tmp_path / "log.jsonl")] == [1]


@pytest.mark.parametrize("key", ["attn_implementation", "_attn_implementation_internal", "experts_implementation"])
def test_a_backbone_cannot_name_a_kernel_on_the_hub(tmp_path: Path, key: str) -> None:
    config = {"pretrained_cfg": {}, "vision_config": {key: "stranger/kernel"}}
    write(tmp_path / "config.json", json.dumps(config))
    write(tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="stranger/kernel"):
        hub.fetch(str(tmp_path))


def test_a_folder_cannot_replace_a_built_in_profile(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "slurm" / "config.yaml")
    with pytest.raises(UserError):
        find_profile(repository, Path("slurm"))
    assert find_profile(repository, tmp_path / "slurm") == tmp_path / "slurm"
