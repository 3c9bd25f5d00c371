"""Check that the full-size demos of the papers' recipes do not collapse or stay at chance."""

import json

import pytest
from small_project import copy_sources

from pipeline_lib.report.results import EvaluatedReplicate, Result


@pytest.mark.soak
@pytest.mark.parametrize(("target", "experiments"), [("demo_d3d", "*"), ("demo_modist", "modist_demo_linear")])
def test_a_demo_neither_collapses_nor_ends_at_chance(target, experiments, repository, tmp_path):
    project = copy_sources(repository, tmp_path / "project")
    # A collapse or a constant teacher fails its job. MoDist's controls are allowed to be at chance.
    project.succeed(target, seconds=7000)

    paths = list(project.output.glob(f"evaluations/{experiments}/*/*/metrics.json"))
    assert paths
    for path in paths:
        replicate = EvaluatedReplicate(1, 0, json.loads(path.read_text()), path.with_name("scores.h5"))
        assert Result(None, path.parent.name, [replicate]).at_chance == [False], path
