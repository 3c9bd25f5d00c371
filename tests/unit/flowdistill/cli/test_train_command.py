"""Test training and evaluation by experiment name, and overrides that must not touch existing artifacts."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
import yaml
from packed_set import make_packed_set

from flowdistill.__main__ import main
from flowdistill.cli.common import plan_experiment
from pipeline_lib.config.objectives import Classification
from pipeline_lib.orchestration.load_config import split_settings
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.utils.errors import UserError


def named_replicate(repository: Path, name: str, settings: Sequence[str]) -> Replicate:
    plan, name = plan_experiment(name, repository, (), settings)
    return plan.replicate(name)


def test_an_experiment_name_resolves_to_the_same_spec_as_in_the_workflow(
    repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan, calls = load_plan(repository), []
    monkeypatch.setattr("pipeline_lib.stages.evaluate.describe", str)
    for stage in ("train", "evaluate"):
        monkeypatch.setattr(f"pipeline_lib.stages.{stage}.run", lambda spec, root, *_, **__: calls.append((spec, root)))
    assert main(["train", "--project", str(repository), "baseline_demo", "--seed", "1"]) == 0
    assert main(["evaluate", "--project", str(repository), "d3d_demo", "--root", "elsewhere"]) == 0
    assert calls == [
        (plan.replicate("baseline_demo", 1, 1).training, repository / "output"),
        (plan.replicate("d3d_demo", 1, 0).evaluation("two_clips"), Path("elsewhere")),
    ]


def test_overrides_are_parsed_to_the_types_of_the_configuration(repository: Path) -> None:
    settings = ["recipe.steps=20", "recipe.schedule.lr=1e-3"]
    settings += ["recipe.schedule.name=step", "recipe.schedule.milestones=[5, 10]"]
    settings += ["objective.distill_weight=7", "model.options.depth_multiplier=0.5", "description=Some words"]
    replicate = named_replicate(repository, "d3d_demo", settings)
    training = replicate.training
    assert (training.recipe.steps, training.recipe.schedule.lr) == (20, 0.001)
    assert training.recipe.schedule.milestones == [5, 10]
    assert training.objective.distill_weight == 7.0 and training.objective.endpoint == "Mixed_4f"
    assert training.model.options["depth_multiplier"] == 0.5
    # The overrides do not affect the teacher.
    assert training.teacher == load_plan(repository).replicate("d3d_demo").training.teacher


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("recipe.stepz=20", r"^--set recipe\.stepz: .*`steps`"),
        ("recipe.steps=many", r"^--set recipe\.steps: .*'many'"),
        (
            "objective.distill_wieght=1",
            r"^--set objective\.distill_wieght: .*`distill_weight`",
        ),
        ("model.options.depth_multiplyer=1", r"^--set model\.options\.depth_multiplyer: .*`depth_multiplier`"),
        ("recipe.steps", "KEY=VALUE"),
        ("recipe.steps=[1", r"recipe\.steps.*YAML"),
    ],
)
def test_an_invalid_override_is_reported_with_a_hint(repository: Path, setting: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        named_replicate(repository, "d3d_demo", [setting])


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("train d3d_dmo --set recipe.steps=1", "`d3d_demo`"),
        ("evaluate d3d_demo --protocol two_clip", "`two_clips`"),
        ("train d3d_demo --split 4", "splits [1]"),
    ],
)
def test_a_misspelled_name_gets_the_closest_match_as_a_hint(
    line: str, hint: str, repository: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*line.split(), "--project", str(repository)]) == 2
    assert hint in capsys.readouterr().err


def test_global_overrides_are_separated_from_experiment_overrides() -> None:
    settings = ["recipe.steps=2", "recipe=other", "init_from=random", "hardware.device=cpu", "experiments.a.seeds=[1]"]
    assert split_settings(settings, "x") == (
        ["hardware.device=cpu", "experiments.a.seeds=[1]"],
        ["experiments.x.overrides.steps=2", "experiments.x.recipe=other", "experiments.x.init_from=random"],
    )


def test_a_trial_also_accepts_global_overrides(repository: Path) -> None:
    settings = ["experiments.d3d_demo.objective.distill_weight=7", "recipe.steps=20", "hardware.num_threads=3"]
    training = named_replicate(repository, "d3d_demo", settings).training
    assert (training.objective.distill_weight, training.recipe.steps, training.hardware.num_threads) == (7.0, 20, 3)


@pytest.mark.slow
def test_a_trial_does_not_write_to_the_experiment_folder(repository: Path, tmp_path: Path) -> None:
    root = tmp_path / "output"
    packed = make_packed_set(root)
    experiment = {
        "description": "A test",
        "stage": "train_baseline",
        "dataset": packed.name,
        "frame_format": "short36",
        "model": {"name": "s3dg_slim", "options": {"depth_multiplier": 0.0625, "min_depth": 4}},
        "recipe": "demo_rgb",
        "overrides": {
            "steps": 2,
            "global_batch_size": 4,
            "sampling": {"num_frames": 8, "crop": 32, "short_side": [36, 36]},
            "precise_bn_batches": 0,
        },
        "protocols": ["two_clips"],
    }
    overlay = {
        "output": str(root),
        "hardware": {"device": "cpu"},
        "datasets": {packed.name: {"format": "table", "num_shards": packed.num_shards, "horizontal_flip": "allowed"}},
        "frame_formats": {"short36": {"short_side": 36}},
        "experiments": {"squares": experiment},
    }
    configfile = tmp_path / "my.yaml"
    configfile.write_text(yaml.safe_dump(overlay))
    words = ["squares", "--project", str(repository), "--configfile", str(configfile)]
    assert main(["train", *words, "--overfit", "4", "--set", "recipe.steps=3"]) == 0
    trial = root / "trials/squares/1-0"
    log = [json.loads(line) for line in (trial / "metrics.jsonl").read_text().splitlines()]
    assert (trial / "weights.safetensors").is_file() and log[-1]["step"] == 3
    assert not (root / "experiments").exists()
    # Without overrides, the command uses the same spec and folder as the workflow.
    assert main(["train", *words]) == 0
    replicate = load_plan(repository, [configfile]).replicate("squares")
    assert json.loads((replicate.folder / "specification.json").read_text()) == replicate.training.model_dump(
        mode="json"
    )
    assert main(["evaluate", *words, "--num-workers", "0"]) == 0
    (metrics,) = replicate.metrics
    assert json.loads(metrics.read_text())["num_videos"] == 8
    assert main(["train", *words, "--overfit", "0"]) == 2


def test_an_option_of_the_default_objective_can_be_set_without_naming_it(repository: Path) -> None:
    replicate = named_replicate(repository, "baseline_demo", ["objective.label_smoothing=0.1"])
    assert replicate.training.objective == Classification(label_smoothing=0.1)
