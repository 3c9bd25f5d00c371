"""Test each option that docs/snakemake.md lists under Compatibility with real Snakemake."""

import csv
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from small_project import Project, wait_for, workers
from snakemake.cli import get_argument_parser
from test_reruns import (
    BASELINE,
    DEMO,
    FLOW,
    FRAMES,
    STUDENT,
    STUDENT_AND_FOLLOWERS,
    STUDENT_METRICS,
    TEACHER,
    append,
    command,
    computed,
    snapshot,
)

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.job_status import JobStatus, read_job_status
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import sidecar_path
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.runtime.flags import _ACTIONS, _UNSUPPORTED, combine_list_options, read_flags
from pipeline_lib.utils.errors import UserError


def made(project: Project) -> set[str]:
    """Return the folders of the results on disk."""
    return {str(path.parent.relative_to(project.folder)) for path in project.output.rglob("*.run.json")}


def with_example(project: Project, repository: Path, name: str) -> tuple[str, ...]:
    """Copy an example into the project, and return the options that select it."""
    shutil.copytree(repository / "examples" / name, project.folder / "examples" / name)
    return ("--snakefile", f"examples/{name}/Snakefile")


# Single stages


@pytest.mark.slow
def test_until_builds_its_stage_from_scratch(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    project.succeed("d3d_demo", options=("--until", "extract_frames"))
    assert made(project) == {"output/manifests/synthetic", FRAMES}
    assert len(list((project.folder / FRAMES).glob("*.h5"))) == 2


@pytest.mark.slow
def test_until_restores_deleted_frames_and_reverted_weights(project: Project) -> None:
    shutil.rmtree(project.folder / FRAMES)
    assert project.succeed("demo", options=("--until", "extract_frames")).jobs == {"extract_frames": 2}

    original = (project.folder / STUDENT).read_bytes()
    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    assert computed(project, "demo", options=("--until", "distill")) == {STUDENT}
    project.edit(DEMO, "weight: 50.0", "weight: 100.0")
    project.succeed("demo", options=("--until", "distill"))
    assert (project.folder / STUDENT).read_bytes() == original


@pytest.mark.slow
def test_a_stage_of_a_target_is_a_target(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    teacher = {"manifest": 1, "extract_frames": 2, "extract_motion": 2, "train_teacher": 1, "demo/teacher": 1}
    assert project.plan("demo/teacher").jobs == teacher
    project.succeed("d3d_demo/flow")
    assert made(project) == {"output/manifests/synthetic", FRAMES, FLOW}
    assert not project.plan("d3d_demo/frames").jobs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "target", "named"),
    [
        (("--until", "extract_motion"), "baseline_demo", "train_baseline"),
        ((), "baseline_demo/teacher", "train_baseline"),
        ((), "demo/flows", "flow,"),
        ((), "distill_k400", "demo_d3d"),
    ],
)
def test_an_unavailable_stage_is_refused_with_the_available_ones(
    project: Project, options: tuple[str, ...], target: str, named: str
) -> None:
    outcome = project.run(target, options=options)
    assert outcome.status != 0 and named in outcome.text and "Traceback" not in outcome.text


@pytest.mark.slow
def test_omit_from_stops_before_its_rule(project: Project) -> None:
    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    assert computed(project, "d3d_demo", options=("--omit-from", "evaluate_run", "features")) == {STUDENT}


@pytest.mark.slow
@pytest.mark.parametrize(("option", "num_shards"), [("--dag", 2), ("--rulegraph", 1)])
def test_a_graph_shows_the_dependencies_and_runs_nothing(sources: Project, option: str, num_shards: int) -> None:
    text = sources.succeed("d3d_demo", options=(option, "dot")).text
    rules = dict(re.findall(r'^\t(\d+)\[label = "(\w+)', text, re.MULTILINE))
    edges = {(rules[first], rules[second]) for first, second in re.findall(r"(\d+) -> (\d+)", text)}
    assert edges >= set(pairwise(["manifest", "extract_frames", "extract_motion", "train_teacher", "distill"]))
    assert list(rules.values()).count("extract_frames") == num_shards
    assert not made(sources)


@pytest.mark.slow
def test_a_job_that_ends_together_with_a_manifest_does_not_cut_the_run_short(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    options = ("--set-threads", "manifest=1", "generate_videos=1")
    layout = Layout(project.output)
    videos, manifest = "media/synthetic_transfer/synthetic.json", "manifests/synthetic/summary.json"

    def pause(name: str) -> JobStatus:
        wait_for(lambda: read_job_status(layout, name), 300)
        status = read_job_status(layout, name)
        os.kill(status.pid, signal.SIGSTOP)
        return status

    log = tmp_path / "run.log"
    with log.open("w") as output, project.start("demo/frames", options=options, output=output) as run:
        with ThreadPoolExecutor() as pool:
            videos_job, manifest_job = pool.map(pause, (videos, manifest))
        # As on a cluster, the token exists before Snakemake learns that its job has ended.
        layout.token(videos, videos_job.token).touch()
        os.kill(manifest_job.pid, signal.SIGCONT)
        try:
            wait_for(lambda: "Updating checkpoint dependencies" in log.read_text(), 300)
        finally:
            os.kill(videos_job.pid, signal.SIGCONT)
        assert run.wait(600) == 0
    assert {FRAMES, "output/frames/synthetic_transfer/short64_native"} <= made(project)


# Looking at the results


def summary(project: Project, target: str, options: tuple[str, ...] = ("--summary",)) -> dict[str, dict[str, str]]:
    """Parse the table of ``--summary`` into a row for each file."""
    lines = [line for line in project.succeed(target, options=options).text.splitlines() if "\t" in line]
    rows = list(csv.DictReader(lines, delimiter="\t"))
    assert len({row["output_file"] for row in rows}) == len(rows)
    return {row["output_file"]: row for row in rows}


@pytest.mark.slow
def test_a_finished_target_ends_with_its_results_and_its_dry_run_has_no_warning(finished: Project) -> None:
    text = finished.succeed("demo").text
    assert "d3d_demo_transfer" in text and text.rstrip().endswith("output/report/demo.html")
    assert "metadata" not in finished.plan("demo").text


@pytest.mark.slow
def test_summary_list_changes_and_a_dry_run_describe_the_real_results(project: Project, repository: Path) -> None:
    options = with_example(project, repository, "own_rule")
    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    before = snapshot(project.output)

    rows = summary(project, "weight_norms", (*options, "--detailed-summary"))
    pending = {file for file, row in rows.items() if row["plan"] == "update pending"}
    assert pending == {STUDENT, "analysis/weight_norms.csv"} and "100.0 → 50.0" in rows[STUDENT]["status"]
    assert rows[f"{FRAMES}/000.h5"]["status"] == "ok" and TEACHER in rows[STUDENT]["input-file(s)"]

    text = project.succeed("demo", options=("--list-changes", "params")).text
    assert re.findall(r"^output/experiments/.*", text, re.MULTILINE) == [STUDENT]
    table = project.plan("demo").text.rpartition("\n\n")[2]
    assert re.search(r"^distill +1 .*100.0 → 50.0", table, re.MULTILINE) and "train_teacher" not in table
    assert snapshot(project.output) == before


@pytest.mark.slow
def test_the_report_of_snakemake_contains_ours_unless_it_is_stale(project: Project) -> None:
    project.succeed("demo", options=("--report", "all.zip"))
    with zipfile.ZipFile(project.folder / "all.zip") as archive:
        (name,) = (name for name in archive.namelist() if name.endswith("/demo.html"))
        assert archive.read(name) == (project.output / "report/demo.html").read_bytes()
    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    assert project.run("demo", options=("--report", "stale.zip")).status != 0


@pytest.mark.slow
def test_the_delete_options_delete_the_results_of_their_target(project: Project) -> None:
    project.succeed("demo", options=("--delete-temp-output",))
    assert not {FRAMES, FLOW} & made(project) and not project.plan("demo").jobs
    project.succeed("teacher_demo", options=("--delete-all-output",))
    assert not (project.folder / TEACHER).exists() and (project.folder / STUDENT).exists()
    assert len(list((project.folder / "data").rglob("*.mp4"))) == 25


# Code edits


def edit_trainer(project: Project) -> None:
    append(project, "pipeline_lib/training/trainer.py", "\nUNUSED = 1\n")


def suggested_commands(text: str) -> list[str]:
    return re.findall(r"^  ((?:snakemake|flowdistill run) .*)$", text, re.MULTILINE)


def paste(project: Project, command: str) -> str:
    """Run a suggested command without the fork server, whose libraries do not shut down as a user's do."""
    words = [sys.executable, "-m", *shlex.split(command)]
    done = subprocess.run(words, cwd=project.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.slow
def test_an_expensive_code_edit_stops_the_run_and_both_suggested_commands_work(project: Project) -> None:
    sidecar = read_sidecar(project.folder / BASELINE)
    sidecar["figures"]["training_seconds"] = 50 * 3600
    write_checked_json(sidecar_path(project.folder / BASELINE), sidecar)
    edit_trainer(project)

    outcome = project.run("demo")
    assert outcome.status != 0 and not outcome.jobs and re.search(r"training\.trainer.* 50\.0 hours", outcome.text)
    _, keep = suggested_commands(outcome.text)
    assert outcome.text.rstrip().endswith(keep)
    assert "still have to run" not in paste(project, keep)
    assert not project.plan("demo").jobs
    assert "chose to keep" in command(project, "provenance", STUDENT_METRICS)

    # The choice covers only that edit.
    edit_trainer(project)
    run = project.cli("run", BASELINE, "--configfile", "small.yaml")
    recompute, _ = suggested_commands(subprocess.run(run, cwd=project.folder, capture_output=True, text=True).stderr)
    paste(project, recompute)
    assert "pipeline_lib.training.trainer" in read_record(project.folder / BASELINE)["code"]["edits"]
    assert "chose to recompute" in command(project, "provenance", BASELINE)


@pytest.mark.slow
def test_touch_lets_an_interrupted_training_resume_after_a_code_edit(project: Project) -> None:
    project.edit("small.yaml", "  baseline_demo: {", "  baseline_demo: {overrides: {steps: 60}, ")
    checkpoints = (project.folder / BASELINE).with_name("checkpoints")
    with project.start(BASELINE) as run:
        wait_for(lambda: any(checkpoints.glob("step_*.pt")), 300)
        workers(project, "train")[0].kill()
        run.communicate()

    edit_trainer(project)
    project.succeed(BASELINE, options=("--touch",))
    project.succeed(BASELINE)
    assert project.resumed_step("baseline_demo") > 0 and not project.plan(BASELINE).jobs


# Forcing


@pytest.mark.slow
def test_forcerun_updates_the_dependents_of_a_new_result_in_the_same_run(project: Project) -> None:
    # Make training give different results, as it would on a GPU. This module is not part of any job's key.
    project.edit(
        "pipeline_lib/orchestration/runner.py",
        "    result = validate_call(",
        "    from torch.optim.optimizer import register_optimizer_step_post_hook\n"
        "    register_optimizer_step_post_hook(lambda self, *_: self.param_groups[0]['params'][0].data.mul_(1.01))\n"
        "    result = validate_call(",
    )
    results = computed(project, "demo", options=("--forcerun", "distill"))
    assert {str(Path(path).parent.relative_to("output")) for path in results} == STUDENT_AND_FOLLOWERS
    assert not project.plan("demo").jobs


@pytest.mark.slow
def test_a_file_or_everything_can_be_forced(project: Project) -> None:
    frames = f"{FRAMES}/000.h5"
    assert computed(project, frames, options=("--force",)) == {frames}
    assert project.plan("demo", options=("--forcerun", STUDENT)).folders == STUDENT_AND_FOLLOWERS
    assert computed(project, frames, options=("--forceall",)) == {"output/manifests/synthetic/summary.json", frames}
    assert not project.plan("demo").jobs


# Custom rules


@pytest.mark.slow
def test_a_custom_rule_follows_its_input_through_a_revert(project: Project, repository: Path) -> None:
    options = with_example(project, repository, "own_rule")

    def assert_table_is_current() -> None:
        assert project.succeed("weight_norms", options=options).jobs["weight_norms"] == 1
        rows = (project.folder / "analysis/weight_norms.csv").read_text().splitlines()[1:]
        norms = {name: float(norm) for name, norm in (row.split(",") for row in rows)}
        expected = {name: np.linalg.norm(tensor) for name, tensor in load_file(project.folder / STUDENT).items()}
        assert norms == pytest.approx(expected, rel=1e-5)

    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    assert_table_is_current()
    project.edit(DEMO, "weight: 50.0", "weight: 100.0")
    assert project.succeed("demo").jobs["restore"]
    assert_table_is_current()
    assert not project.succeed("weight_norms", options=options).jobs


@pytest.mark.slow
def test_the_workflow_can_be_imported_as_a_module(project: Project, repository: Path) -> None:
    options = with_example(project, repository, "module")
    (project.output / "evaluations/d3d_demo/1-0/two_clips/scores.h5").unlink()
    assert project.succeed("compare", options=options).jobs == {"evaluate_run": 1, "compare": 1}
    rows = (project.folder / "analysis/top1.csv").read_text().splitlines()
    assert [row.split(",")[0] for row in rows[1:]] == ["d3d_demo", "baseline_demo"]
    assert not project.plan("compare", options=options).jobs
    forced = project.plan("compare", options=(*options, "--forcerun", "distill"))
    assert forced.jobs == {"distill": 1, "evaluate_run": 1, "compare": 1}


# Unsupported options

UNSUPPORTED = [
    ["--list-untracked"],
    ["--archive", "all.tar"],
    ["--report-after-run", "--report", "run.html"],
    ["--until", STUDENT],
    ["--groups", "extract_frames=shard", "extract_motion=shard"],
]


@pytest.mark.slow
@pytest.mark.parametrize("options", UNSUPPORTED, ids=lambda options: options[0])
def test_an_unsupported_option_stops_with_a_one_line_error(finished: Project, options: list[str]) -> None:
    before = snapshot(finished.output)
    outcome = finished.run("demo", options=tuple(options))
    assert outcome.status != 0 and re.search(f"^error: {options[0]} ", outcome.text, re.MULTILINE)
    assert "Traceback" not in outcome.text and snapshot(finished.output) == before


def test_the_guide_names_every_unsupported_option(repository: Path) -> None:
    guide = (repository / "docs/snakemake.md").read_text(encoding="utf-8")
    assert all(f"`{options[0]}" in guide for options in UNSUPPORTED)


def test_options_are_found_in_every_spelling_and_in_a_profile(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("groups: {extract_frames: a, extract_motion: a}")
    for words in (["--lu"], ["--archive=a.tar"], ["--profile", str(tmp_path)]):
        with pytest.raises(UserError):
            read_flags(["snakemake", *words])
    words = ["-nq", "-stest.smk", "-call", "--list", "--groups", "a=a", "b=b", "-pR", "distill", "--unt", "finetune"]
    flags = read_flags(["snakemake", *words, "--", "demo"])
    assert (flags.forced, flags.until) == ({"distill"}, {"finetune"})


@pytest.mark.parametrize(
    ("words", "action"),
    [
        (["-nt"], "touch"),
        (["-Sc1"], "summary"),
        (["--detailed"], "detailed-summary"),
        (["--li"], "list-changes"),
        (["--reporter", "html"], "report"),
        (["--report=a.html"], "report"),
        (["--delete-all"], "delete-all"),
        (["-n", "--dag"], "graph"),
        (["--list"], "other"),
        (["--debug", "--report-stylesheet", "a.css", "--conda-prefix", "envs", "-d", "work"], "run"),
    ],
)
def test_the_action_is_found_in_every_spelling(words: list[str], action: str) -> None:
    assert read_flags(["snakemake", *words, "--", "demo"]).action == action


@pytest.mark.slow
def test_no_option_of_snakemake_is_mistaken_for_an_abbreviation_of_another() -> None:
    options = set(re.findall(r"--[a-z][a-z0-9-]+", get_argument_parser().format_usage()))
    actions = {option: action for action, names in _ACTIONS.items() for option in names.split()}
    for option in options - {"--profile", *" ".join(_UNSUPPORTED).split()}:
        assert read_flags(["snakemake", option, "1"]).action == actions.get(option, "run"), option


@pytest.mark.parametrize(
    "words",
    [
        ["--forcerun", "manifest", "--forcerun", "distill"],
        ["-nR", "manifest", "--cores", "1", "--forcer=distill"],
        ["-Rmanifest", "--force", "-R", "distill"],
        ["--until", "manifest", "-U", "distill"],
        ["--set-threads", "manifest=1", "--set-threads", "distill=2"],
    ],
)
def test_a_repeated_list_option_is_refused_or_combined(words: list[str]) -> None:
    with pytest.raises(UserError, match="more than once"):
        read_flags(["snakemake", *words])
    combined = combine_list_options(words)
    read_flags(["snakemake", *combined])
    options = get_argument_parser().parse_args(combined)
    assert set(options.forcerun or options.until or options.set_threads) == {"manifest", "distill"}
