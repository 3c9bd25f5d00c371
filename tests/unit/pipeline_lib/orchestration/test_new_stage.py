"""Test that the rules' path patterns define the jobs, and that a stage needs only a rule and one module."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from documents import REPOSITORY, blocks
from ledger_entries import decide, update
from small_project import copy_sources
from tiny_lab import ROWS, Lab

from flowdistill.__main__ import main
from pipeline_lib import stages
from pipeline_lib.orchestration.jobs import Jobs, UnknownArtifactError
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import UserError

RULE, MODULE = (
    block.text for block in blocks(REPOSITORY / "docs/snakemake.md") if "test_new_stage" in str(block.reason)
)
COUNTS = "analysis/mine/classes_train.csv"
FLOW = "motion/synthetic/short64_native/tvl1_small/000.h5"


def with_rules(plan: Plan, folder: Path, file: str, old: str, new: str) -> Plan:
    """Make a plan read a copy of the rules with one edit."""
    shutil.copytree(REPOSITORY / "rules", folder / "rules", dirs_exist_ok=True)
    path = folder / "rules" / file
    text = path.read_text(encoding="utf-8")
    assert old in text
    path.write_text(text.replace(old, new, 1), encoding="utf-8")
    plan.base = folder / plan.base.name
    return plan


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Plan:
    changes = {"output": str(tmp_path_factory.mktemp("output"))}
    return load_plan(REPOSITORY, changes=changes, requested=["demo_d3d", "modist_demo"])


@pytest.fixture
def plan(demo: Plan) -> Iterator[Plan]:
    base = demo.base
    yield demo
    demo.base = base


def test_the_patterns_of_a_rule_decide_what_its_job_depends_on_and_receives(plan: Plan, tmp_path: Path) -> None:
    old = 'frames="frames/{dataset}/{frame_format}/{shard}.h5"'
    job, words, _ = Jobs(with_rules(plan, tmp_path, "data.smk", old, old.replace("{shard}", "001"))).build(FLOW)
    frames = "frames/synthetic/short64_native/001.h5"
    assert [source.name for source in job.inputs] == [frames]
    assert words[words.index("--frames") + 1] == str(plan.layout.root / frames)

    jobs = Jobs(with_rules(plan, tmp_path, "data.smk", 'writes("motion/', 'writes("flow/'))
    assert jobs.build(FLOW.replace("motion/", "flow/")).job.stage == "extract_motion"
    with pytest.raises(UnknownArtifactError):
        jobs.build(FLOW)


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ('frames="frames/{dataset}/', 'frames="frames/{owner}/', "owner"),
        ('frames="frames/{dataset}/', 'frames=ROOT + "frames/{dataset}/', "extract_motion"),
        ('frames="frames/{dataset}/', 'images="frames/{dataset}/', "frames"),
        ('stage_arguments("extract_motion")', 'stage_arguments("absent")', "stages/absent.py"),
        ('stage_arguments("extract_motion")', 'stage_arguments("extract_frames")', "extract_frames"),
    ],
)
def test_a_mistake_in_a_rule_is_named(plan: Plan, tmp_path: Path, old: str, new: str, named: str) -> None:
    with pytest.raises(UserError, match=named):
        Jobs(with_rules(plan, tmp_path, "data.smk", old, new)).build(FLOW)


@pytest.mark.parametrize("target", ["demo_d3d", "modist_demo"])
def test_the_rules_declare_the_files_that_the_stages_find_through_the_layout(plan: Plan, target: str) -> None:
    reruns = Reruns(plan)

    def check(output: Path, inputs: list[Path]) -> None:
        assert set(reruns.upstream(reruns.jobs.name(output))) == set(map(reruns.jobs.name, inputs))

    summaries = list(map(plan.layout.summary, plan.datasets_behind(target)))
    check(plan.layout.report(target), [*summaries, *plan.report_inputs(target)])
    for replicate in plan.replicates(*plan.experiments_of(target)):
        if not replicate.members:
            summary = plan.layout.summary(replicate.dataset)
            check(replicate.weights, [summary, *replicate.training_shards, *replicate.source_weights])
            for metrics in replicate.metrics:
                check(metrics, [summary, replicate.weights, *replicate.evaluation_shards])


@pytest.mark.slow
def test_a_training_stops_if_its_rule_names_other_files_than_it_reads(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = Lab(REPOSITORY, tmp_path).plan({"motions": {"other": {"method": "farneback", "bound": 4.0}}})
    weights = plan.replicate("teacher_demo").weights
    update(plan, *plan.replicate("teacher_demo").training_shards)

    with pytest.raises(AssertionError, match="teacher_demo"):
        update(with_rules(plan, tmp_path, "train.smk", "{motion}/*.h5", "other/*.h5"), weights)
    assert "motion/mine/short64_native/mine/*.h5" in capsys.readouterr().err
    assert not weights.exists()


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return the file of a stage ``count_classes`` that is importable, but outside the repository."""
    (tmp_path / "stages").mkdir()
    monkeypatch.setattr(stages, "__path__", [*stages.__path__, str(tmp_path / "stages")])
    yield tmp_path / "stages" / "count_classes.py"
    sys.modules.pop("pipeline_lib.stages.count_classes", None)


def with_stage(lab: Lab) -> Plan:
    return with_rules(lab.plan(), lab.folder, "evaluate.smk", "rule write_report:", f"{RULE}\n\nrule write_report:")


@pytest.mark.slow
def test_a_recorded_stage_follows_its_inputs_and_restores_its_results(module: Path, tmp_path: Path) -> None:
    module.write_text(MODULE)
    lab = Lab(REPOSITORY, tmp_path)
    plan = with_stage(lab)
    output = plan.layout.root / COUNTS
    assert update(plan, output)[-1] == COUNTS
    assert output.read_text().split()[1:] == ["a,2", "b,2"]
    assert not update(plan, output)
    modified = output.stat().st_mtime_ns

    lab.write_list(ROWS | {"train0": ("b", "train")})
    update(plan, output)
    assert output.read_text().split()[1:] == ["a,1", "b,3"]
    lab.write_list(ROWS)
    update(plan, output)
    assert output.stat().st_mtime_ns == modified
    assert main(["verify", str(plan.layout.root)]) == 0

    output.unlink()
    assert decide(plan, output).action == "run"
    update(plan, output)
    assert output.read_text().split()[1:] == ["a,2", "b,2"]


@pytest.mark.slow
def test_a_result_without_provenance_is_not_recorded(module: Path, tmp_path: Path) -> None:
    module.write_text(MODULE.replace("@recorded\n", ""))
    plan = with_stage(Lab(REPOSITORY, tmp_path))
    output = plan.layout.root / COUNTS
    output.parent.mkdir(parents=True)
    with pytest.raises(AssertionError, match=COUNTS):
        update(plan, output)
    assert output.is_file() and decide(plan, output).action == "run"


@pytest.mark.slow
def test_the_stage_of_the_documentation_runs_in_snakemake(tmp_path: Path) -> None:
    project = copy_sources(REPOSITORY, tmp_path / "project")
    (project.folder / "small.yaml").write_text("datasets: {synthetic: {synthetic: {num_train: 8, num_validation: 8}}}")
    project.edit("rules/evaluate.smk", "rule write_report:", f"{RULE}\n\nrule write_report:")
    module = "pipeline_lib/stages/count_classes.py"
    (project.folder / module).write_text(MODULE)
    target = "output/analysis/synthetic/classes_train.csv"

    def total() -> int:
        return sum(int(line.rpartition(",")[2]) for line in (project.folder / target).read_text().splitlines()[1:])

    assert project.succeed(target).jobs == {"generate_videos": 1, "manifest": 1, "count_classes": 1}
    assert total() == 8
    assert not project.succeed(target).jobs

    project.edit(module, ".to_csv(", ".mul(2).to_csv(")
    assert project.succeed(target).jobs == {"count_classes": 1}
    assert total() == 16
    project.edit(module, ".mul(2)", "")
    assert project.succeed(target).jobs == {"restore": 1}
    assert total() == 8
