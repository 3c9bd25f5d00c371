"""Test that the committed JSON schemas match the models, accept every project file and reject mistakes."""

import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from flowdistill.__main__ import main
from pipeline_lib.config.root import FOLDER, schemas

FILES = [
    ("config.yaml", "config.json"),
    ("workflow/presets/*.yaml", "config.json"),
    ("workflow/targets.yaml", "targets.json"),
    ("workflow/experiments/*.yaml", "experiments.json"),
    ("workflow/recipes/*.yaml", "recipe.json"),
]


def problems(repository: Path, schema: str, document: Any) -> list[str]:
    content = json.loads((repository / FOLDER / schema).read_text(encoding="utf-8"))
    jsonschema.Draft202012Validator.check_schema(content)
    return [error.message for error in jsonschema.Draft202012Validator(content).iter_errors(document)]


@pytest.mark.slow
def test_the_committed_schemas_match_the_models(repository: Path) -> None:
    committed = {path.name: path.read_text(encoding="utf-8") for path in (repository / FOLDER).glob("*.json")}
    assert committed == schemas(), "run: flowdistill schema --write"


@pytest.mark.slow
@pytest.mark.parametrize(("pattern", "schema"), FILES)
def test_every_project_file_declares_and_matches_its_schema(repository: Path, pattern: str, schema: str) -> None:
    paths = sorted(repository.glob(pattern))
    assert paths
    for path in paths:
        text = path.read_text(encoding="utf-8")
        assert problems(repository, schema, yaml.safe_load(text)) == [], path
        named = text.splitlines()[0].removeprefix("# yaml-language-server: $schema=")
        assert (path.parent / named).resolve() == (repository / FOLDER / schema).resolve(), path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schema", "document"),
    [
        ("config.json", {"frame_formats": {"small": {"short_sidee": 64}}}),
        ("config.json", {"hardware": {"device": "gpu"}}),
        ("config.json", {"debug_scale": 2}),
        ("config.json", {"experiments": {"d3d_demo": {"objective": {"distill_wieght": 1}}}}),
        ("config.json", {"experiments": {"d3d_demo": {"objective": {"name": "distillation", "layer": "a"}}}}),
        ("experiments.json", {"mine": {"description": "neither complete nor an extension"}}),
        ("recipe.json", {"steps": 3}),
        ("experiments.json", {"mine": {"stage": "distil"}}),
        ("experiments.json", {"mine": {"description": "two", "members": ["one"]}}),
        ("targets.json", {"mine": {"experiments": ["d3d_demo"]}}),
    ],
)
def test_the_schema_rejects_mistakes(repository: Path, schema: str, document: Any) -> None:
    assert problems(repository, schema, document)


def test_an_overlay_may_set_a_single_key_of_an_experiment(repository: Path) -> None:
    overlay = {
        "experiments": {
            "d3d_k400": {"objective": {"name": "distillation", "distill_weight": 10.0}},
            "two_stream_k400": {"members": ["baseline_k400", "teacher_k400"]},
        },
        "datasets": {"kinetics400": {"videos": ["/data/k400"]}},
    }
    assert problems(repository, "config.json", overlay) == []


def test_the_schema_accepts_plugin_names_and_extensions(repository: Path) -> None:
    example = yaml.safe_load((repository / "examples" / "plugin" / "my_lab.yaml").read_text(encoding="utf-8"))
    example["experiments"]["fused"] = {"extends": "rgb_flow_demo", "members": ["tiny_teacher", "tiny_cosine"]}
    assert problems(repository, "config.json", example) == []
    assert problems(repository, "experiments.json", example["experiments"]) == []


def test_schema_keys_have_descriptions() -> None:
    recipe = json.loads(schemas()["recipe.json"])
    assert recipe["properties"]["global_batch_size"]["description"]


@pytest.mark.slow
def test_the_schema_command_checks_and_writes_the_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["schema", "--project", str(tmp_path)]) == 1
    assert "recipe.json" in capsys.readouterr().out
    assert main(["schema", "--project", str(tmp_path), "--write"]) == 0
    assert main(["schema", "--project", str(tmp_path)]) == 0
    (tmp_path / FOLDER / "recipe.json").write_text("{}\n")
    assert main(["schema", "--project", str(tmp_path)]) == 1
    (outdated,) = [line for line in capsys.readouterr().out.splitlines()[-5:] if "outdated" in line]
    assert "recipe.json" in outdated
