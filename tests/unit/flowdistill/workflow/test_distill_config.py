"""Test that ``flowdistill distill`` changes only what its options name in an existing configuration."""

import shutil
from pathlib import Path

import pytest
import yaml

from flowdistill.runs.distill_folder import DistillFolder
from flowdistill.workflow.distill_config import updated_config, write_config
from pipeline_lib.utils.errors import UserError


def update(folder: Path, source: Path, video_folder: Path | None, settings: dict) -> str:
    return updated_config(DistillFolder(folder), [source], video_folder, [{"distillations": {"mine": settings}}])


def save(folder: Path, source: Path, video_folder: Path | None, settings: dict) -> Path:
    path = DistillFolder(folder).config_file
    write_config(path, update(folder, source, video_folder, settings))
    return path


@pytest.fixture
def table(tmp_path: Path) -> Path:
    path = tmp_path / "my: data" / "labels.csv"
    path.parent.mkdir()
    path.touch()
    return path


def test_edits_and_comments_survive_a_second_call(table: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    path = save(folder, table, None, {"seeds": [0, 1]})
    edited = path.read_text().replace("overrides: {}", "overrides: {epochs: 5, schedule: {lr: 1e-3}}") + "# my note\n"
    path.write_text(edited.replace("videos: [", "videos: [../more, "))
    expected = yaml.safe_load(path.read_text())

    text = save(folder, table, None, {"distill_weight": [1.0, 10.0]}).read_text()
    expected["distillations"]["mine"]["distill_weight"] = [1.0, 10.0]
    assert yaml.safe_load(text) == expected
    assert text.count("#") == edited.count("#")


def test_the_file_follows_moved_videos_and_a_moved_folder(table: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    save(folder, table, None, {})
    (folder / "output").mkdir()
    moved = folder.rename(tmp_path / "moved")

    config = yaml.safe_load(update(moved, table.parent, None, {}))
    dataset = config["datasets"]["mine"]
    assert config["output"] == str(moved / "output")
    assert (dataset["format"], dataset["videos"], dataset.get("annotations")) == ("folder", [str(table.parent)], None)


def test_a_copy_gets_its_own_results_and_a_renamed_table_keeps_its_videos(table: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    (tmp_path / "videos").mkdir()
    save(folder, table, tmp_path / "videos", {})
    copy = shutil.copytree(folder, tmp_path / "copy")

    config = yaml.safe_load(update(copy, table.rename(table.with_name("new.csv")), None, {}))
    assert config["output"] == str(copy / "output")
    assert config["datasets"]["mine"]["videos"] == [str(tmp_path / "videos")]


def test_another_configuration_is_never_overwritten(table: Path, tmp_path: Path) -> None:
    (tmp_path / "distill.yaml").write_text("datasets: {other: {format: folder}}\n")
    with pytest.raises(UserError, match=r"distill\.yaml"):
        update(tmp_path, table, None, {})


def test_the_latest_length_replaces_the_earlier_one(table: Path, tmp_path: Path) -> None:
    save(tmp_path / "run", table, None, {"overrides": {"steps": 50, "dropout": 0.1}})
    config = yaml.safe_load(update(tmp_path / "run", table, None, {"overrides": {"epochs": 3}}))
    assert config["distillations"]["mine"]["overrides"] == {"dropout": 0.1, "epochs": 3}


def test_files_are_saved_with_relative_paths_but_names_are_kept(table: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, expected in (("start.pth", "../start.pth"), ("random", "random")):
        Path(name).touch()
        config = yaml.safe_load(save(Path("run"), table, None, {"init_from": name}).read_text())
        assert config["distillations"]["mine"]["init_from"] == expected
