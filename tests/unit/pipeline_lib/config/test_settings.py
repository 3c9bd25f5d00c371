"""Test overrides by dotted key, through ``--set`` and Snakemake's ``--config``, whose types come from the schema."""

import json
from pathlib import Path
from typing import Any

import pytest
from snakemake.cli import parse_config

from flowdistill.__main__ import main
from pipeline_lib.orchestration.load_config import of_snakemake
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.errors import UserError

WEIGHT = "experiments.d3d_demo.objective.distill_weight"


@pytest.mark.slow
def test_dotted_keys_work_the_same_in_commands_and_in_snakemake(repository: Path) -> None:
    settings = [f"{WEIGHT}=10", "experiments.d3d_demo.seeds=[0, 1]", "output=2024"]
    by_set = load_plan(repository, settings=settings).configuration
    experiment = by_set.experiments["d3d_demo"]
    # The schema types these keys as a float, a list of integers and a string.
    assert (experiment.objective.distill_weight, experiment.seeds, by_set.output) == (10.0, [0, 1], "2024")
    # Snakemake parses its command line into either a single key `set` or nested values that have lost their types.
    for words in (
        [f"set={settings[0]} {settings[1]} {settings[2]}"],
        ["experiments={'d3d_demo': {'objective': {'distill_weight': 10}, 'seeds': [0, 1]}}", "output=2024"],
    ):
        assert load_plan(repository, (), parse_config(words)).configuration == by_set
    # Snakemake passes its values to cluster jobs as strings, which must be parsed the same way.
    assert of_snakemake({"set": f"a.b=[1, 2] {WEIGHT}=10 c=two words"}) == (
        {},
        ["a.b=[1, 2]", f"{WEIGHT}=10", "c=two words"],
    )


def test_settings_override_overlays_and_the_last_one_wins(repository: Path, tmp_path: Path) -> None:
    overlay = tmp_path / "my.yaml"
    overlay.write_text("experiments: {d3d_demo: {objective: {distill_weight: 3}}}")
    plan = load_plan(repository, [overlay], {"set": f"{WEIGHT}=4"}, [f"{WEIGHT}=5", f"{WEIGHT}=6"])
    assert plan.configuration.experiments["d3d_demo"].objective.distill_weight == 6.0


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        (
            "experiments.d3d_demo.objective.distill_wieght=1",
            "d3d_demo.objective.distill_wieght:",
        ),
        ("experiments.d3d_dem.objective.distill_weight=1", "`d3d_demo`"),
        ("frame_formats.short64_native.short_side=1", "short64_native.short_side:"),
        (f"{WEIGHT}=heavy", f"--set: {WEIGHT}:"),
        (
            "frame_formats.short64_native.short_side=1",
            "frame_formats.short64_native.short_side:",
        ),
        ("debug_scale", "write KEY=VALUE"),
        ("experiments..seeds=[1]", "write KEY=VALUE"),
        ("debug_scale=[1", "neither JSON nor YAML"),
    ],
)
def test_an_invalid_setting_gives_a_clear_error(repository: Path, setting: str, message: str) -> None:
    with pytest.raises(UserError) as caught:
        load_plan(repository, settings=[setting])
    assert message in str(caught.value) and len(str(caught.value).splitlines()) == 1


def test_commands_that_read_a_configuration_accept_settings(
    repository: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["list", "experiments", "d3d_demo", "--json", "--project", str(repository)]
    assert (
        main([*words, "--set", "experiments.d3d_demo.seeds=[0, 7]", "--set", "experiments.d3d_demo.recipe=demo_flow"])
        == 0
    )
    (entry,) = json.loads(capsys.readouterr().out)
    assert (entry["seeds"], entry["recipe"]) == ([0, 7], "demo_flow")
    commands: list[tuple[Any, ...]] = [
        ("list", "tables"),
        ("estimate",),
        ("results", "demo"),
        ("data", "download", "x"),
    ]
    for command in commands:
        assert main([*command, "--project", str(repository), "--set", "debug_scael=0.1"]) == 2
        message = capsys.readouterr().err
    assert "--set: debug_scael:" in message and "`debug_scale`" in message
