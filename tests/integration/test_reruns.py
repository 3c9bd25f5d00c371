"""Check which jobs Snakemake reruns after each kind of change to a finished small demo."""

import json
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from small_project import Project, copy_sources, wait_for, workers

from pipeline_lib import __version__
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.shards import Shard

TEACHER, STUDENT, BASELINE = (
    f"output/experiments/{name}_demo/1-0/weights.safetensors" for name in ("teacher", "d3d", "baseline")
)
STUDENT_METRICS = "output/evaluations/d3d_demo/1-0/two_clips/metrics.json"
FRAMES = "output/frames/synthetic/short64_native"
FLOW = "output/motion/synthetic/short64_native/tvl1_small"
DEMO = "workflow/experiments/demo.yaml"
STUDENT_AND_FOLLOWERS = {
    "experiments/d3d_demo/1-0",
    "evaluations/d3d_demo/1-0/two_clips",
    "experiments/d3d_demo_transfer/1-0",
    "evaluations/d3d_demo_transfer/1-0/two_clips",
    "report",
}


def computed(project: Project, *arguments: str, options: tuple[str, ...] = ()) -> set[str]:
    """Run Snakemake, and return the artifacts that were actually recomputed, as shown by their new sidecars."""
    before = {path.read_text() for path in project.output.rglob("*.run.json")}
    project.succeed(*arguments, options=options)
    sidecars = [path for path in project.output.rglob("*.run.json") if path.read_text() not in before]
    return {str(path.relative_to(project.folder)).removesuffix(".run.json") for path in sidecars}


def snapshot(folder: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_ctime_ns) for path in folder.rglob("*")}


def command(project: Project, *words: str) -> str:
    done = subprocess.run(project.cli(*words), cwd=project.folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def refresh_lock(project: Project) -> None:
    """Refresh the stage lock, as a maintainer does before a commit."""
    subprocess.run([sys.executable, "-m", "pipeline_lib.artifacts.fingerprint"], cwd=project.folder, check=True)


def append(project: Project, path: str, text: str) -> None:
    with open(project.folder / path, "a") as file:
        file.write(text)


def add_video(project: Project, subset: str) -> None:
    append(project, f"data/{subset}.csv", (project.folder / "data/left_out.csv").read_text())


# Nothing changed


def test_another_clone_with_any_file_times_has_nothing_to_do(finished: Project, tmp_path: Path) -> None:
    clone = copy_sources(finished.folder, tmp_path / "clone")
    subprocess.run(["cp", "-a", "small.yaml", "data", "output", clone.folder], cwd=finished.folder, check=True)
    rng = random.Random(0)
    for path in clone.folder.rglob("*"):
        if not path.is_relative_to(clone.folder / "pipeline_lib"):
            os.utime(path, (rng.uniform(1e9, 1.7e9),) * 2)
    before = snapshot(clone.output)
    assert not clone.succeed("demo").jobs
    assert snapshot(clone.output) == before
    # The output contains no links, so every way of copying it works and takes the same space.
    assert all(
        not path.is_symlink() and (path.is_dir() or path.stat().st_nlink == 1) for path in finished.output.rglob("*")
    )


@pytest.mark.slow
def test_planning_writes_nothing(project: Project) -> None:
    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    add_video(project, "train")
    before = snapshot(project.output)
    assert project.plan("demo").jobs["manifest"] == 1
    assert "extract_frames" in project.succeed("demo", options=("--rulegraph", "dot")).text
    assert snapshot(project.output) == before
    project.plan("demo", options=("--config", "output=new"))
    assert not (project.folder / "new").exists()


def change_what_does_not_matter(project: Project) -> None:
    """Apply an upstream refactoring, edit docstrings and runtime options, and update a library."""
    append(project, "pipeline_lib/training/trainer.py", "\nREFACTORED = True\n")
    append(project, "pipeline_lib/video/shards.py", "\nREFACTORED = True\n")
    project.edit("pipeline_lib/config/training.py", "\n    mixup:", "\n    new_option: int = 3\n    mixup:")
    project.edit(
        "pipeline_lib/config/model_options.py",
        "\n    depth_multiplier:",
        "\n    new_switch: bool = False\n    depth_multiplier:",
    )
    refresh_lock(project)
    project.edit("pipeline_lib/motion/quantize.py", '"""', '"""Edited. ')
    project.edit("pipeline_lib/config/training.py", "new_option: int = 3\n", 'new_option: int = 3\n    """A text."""\n')
    append(project, "pipeline_lib/models/inception3d.py", "\n# A comment.\n")
    project.edit("small.yaml", "    save_every: 2\n", "    save_every: 7\n    log_every: 3\n")
    append(project, "small.yaml", "hardware: {compile: false, num_threads: 1, gpus_per_training: 4, device: cpu}\n")
    (project.folder / "installed/numpy-9.9.dist-info").mkdir(parents=True)
    (project.folder / "installed/numpy-9.9.dist-info/METADATA").write_text("Name: numpy\nVersion: 9.9\n")


def test_updates_docstrings_and_runtime_options_rerun_nothing(project: Project) -> None:
    change_what_does_not_matter(project)
    project.edit("small.yaml", "compile: false, num_threads: 1", "compile: true, num_threads: 2")
    outcome = project.plan("demo")
    assert not outcome.jobs, outcome.text


@pytest.mark.slow
def test_a_killed_training_resumes_after_updates_and_after_another_configuration(project: Project) -> None:
    steps = "  baseline_demo: {overrides: {steps: 20}, "
    project.edit("small.yaml", "  baseline_demo: {", steps)
    project.succeed(BASELINE)
    expected = load_file(project.folder / BASELINE)
    (project.folder / BASELINE).unlink()
    with project.start(BASELINE) as snakemake:
        wait_for(lambda: len(list((project.folder / BASELINE).parent.glob("checkpoints/step_*.pt"))) > 1)
        for worker in workers(project, "train"):
            worker.kill()
        snakemake.communicate(timeout=120)
    assert snakemake.returncode != 0, "the kill came too late"
    project.edit("small.yaml", "{steps: 20}", "{steps: 9}")
    project.succeed(BASELINE)
    project.edit("small.yaml", "{steps: 9}", "{steps: 20}")
    change_what_does_not_matter(project)
    project.succeed(BASELINE)
    assert project.resumed_step("baseline_demo") >= 4
    np.testing.assert_equal(load_file(project.folder / BASELINE), expected)
    record = read_record(project.folder / BASELINE)
    assert record and (record["versions"]["numpy"], record["version"]) == ("9.9", __version__)


# Parameters and code


def test_a_parameter_reruns_what_depends_on_it_and_reverting_it_computes_nothing(project: Project) -> None:
    original = {path: (project.folder / path).read_bytes() for path in (STUDENT, STUDENT_METRICS)}
    project.edit(DEMO, "weight: 100.0", "weight: 50.0")
    outcome = project.plan("demo")
    assert outcome.folders == STUDENT_AND_FOLLOWERS
    assert "objective.distill_weight: 100.0 → 50.0" in outcome.text
    assert computed(project, STUDENT_METRICS) == {STUDENT, STUDENT_METRICS.replace("metrics.json", "scores.h5")}
    assert (project.folder / STUDENT).read_bytes() != original[STUDENT]

    project.edit(DEMO, "weight: 50.0", "weight: 100.0")
    assert project.succeed("demo").jobs == {"restore": 2, "demo": 1}
    assert {path: (project.folder / path).read_bytes() for path in original} == original

    # `gc` lists the model of the other setting, unless another configuration needs it.
    (stored,) = project.output.glob("experiments/d3d_demo/1-0/.versions/*/*/weights.safetensors")
    (project.folder / "other.yaml").write_text(
        (project.folder / "small.yaml")
        .read_text()
        .replace("  d3d_demo: {", "  d3d_demo: {objective: {distill_weight: 50.0}, ")
    )
    name = str(stored.parent.relative_to(project.folder))
    assert name not in command(project, "gc", "--configfile", "small.yaml", "--keep", "other.yaml", "--yes")
    listing = command(project, "gc", "--configfile", "small.yaml", "--yes")
    assert name in listing and "no record" not in listing and stored.exists()
    assert not project.plan("demo").jobs


def test_gc_lists_an_experiment_that_the_configuration_no_longer_has(project: Project) -> None:
    project.edit("small.yaml", "  d3d_demo: {", "  d3d_demo: {seeds: [5], ")
    project.edit("small.yaml", ", seeds: [0]}", "}")
    before = set(project.output.glob("[ef]*/**/*"))
    append(project, "config.yaml", "\nexperiments: {d3d_demo: {seeds: [5]}}\n")
    assert " MB " not in command(project, "gc", "--yes"), "a forgotten --configfile must not cost results"
    listing = command(project, "gc", "--configfile", "small.yaml", "--yes")
    listed = {line.split()[0] for line in listing.splitlines() if line.startswith("output/")}
    assert listed == {"output/experiments/d3d_demo/1-0", "output/evaluations/d3d_demo/1-0/two_clips"}
    assert set(project.output.glob("[ef]*/**/*")) == before


@pytest.mark.slow
def test_a_description_change_reruns_the_report_and_an_ensemble_follows_its_members(project: Project) -> None:
    project.edit(DEMO, "Temporal stream (TV-L1 flow), the teacher", "The teacher")
    assert project.plan("demo").folders == {"report"}
    project.edit(DEMO, "members: [baseline_demo, teacher_demo]", "members: [d3d_demo, teacher_demo]")
    assert project.plan("demo").folders == {"evaluations/rgb_flow_demo/1-0/two_clips", "report"}


@pytest.mark.slow
def test_editing_the_settings_class_of_the_students_objective_reruns_only_the_student(project: Project) -> None:
    project.edit(
        "pipeline_lib/config/objectives.py",
        "teacher_endpoint or self.endpoint",
        "teacher_endpoint or str(self.endpoint)",
    )
    outcome = project.plan("demo")
    assert outcome.jobs["distill"] == 1 and "config.objectives:Distillation" in outcome.text
    assert outcome.folders == STUDENT_AND_FOLLOWERS


@pytest.mark.slow
def test_a_new_stage_version_reruns_that_stage(project: Project) -> None:
    lock = json.loads((project.folder / "pipeline_lib/stages.lock").read_text())
    lock["versions"]["pipeline_lib.objectives.distillation"] = 100
    (project.folder / "pipeline_lib/stages.lock").write_text(json.dumps(lock))
    assert project.plan("demo").folders == STUDENT_AND_FOLLOWERS


@pytest.mark.slow
def test_the_version_of_an_option_recomputes_only_the_jobs_that_set_it(project: Project) -> None:
    lock = json.loads((project.folder / "pipeline_lib/stages.lock").read_text())
    lock["versions"] |= {"train:class_weights": 1, "train:objective.distill_weight": 1}
    (project.folder / "pipeline_lib/stages.lock").write_text(json.dumps(lock))
    assert project.plan("demo").folders == STUDENT_AND_FOLLOWERS
    assert computed(project, STUDENT) == {STUDENT}


@pytest.mark.slow
def test_a_code_edit_reruns_its_stage_and_identical_output_stops_the_rerun_there(project: Project) -> None:
    append(project, "pipeline_lib/motion/quantize.py", "\nEDITED = 1\n")
    outcome = project.plan("demo")
    assert outcome.jobs["extract_motion"] == 2 and "pipeline_lib.motion.quantize" in outcome.text
    assert {"train_teacher", "distill", "finetune"} <= set(outcome.jobs)
    assert not {"generate_videos", "manifest", "extract_frames", "train_baseline"} & set(outcome.jobs)
    assert computed(project, STUDENT) == {f"{FLOW}/000.h5", f"{FLOW}/001.h5"}


# Videos


@pytest.mark.parametrize("options", [(), ("--persistence-backend", "db")])
@pytest.mark.slow
def test_a_new_video_recomputes_one_shard_per_stage(project: Project, options: tuple[str, ...]) -> None:
    add_video(project, "train")
    jobs = project.succeed(TEACHER, options=options).jobs
    assert jobs == {"manifest": 1, "extract_frames": 1, "extract_motion": 1, "train_teacher": 1}


@pytest.mark.slow
def test_a_new_validation_video_trains_nothing(project: Project) -> None:
    add_video(project, "validation")
    assert project.succeed(BASELINE).jobs == {"manifest": 1, "extract_frames": 1}


def test_a_replaced_video_with_the_same_name_and_mtime_is_detected(project: Project) -> None:
    first, second = sorted((project.folder / "data/train").rglob("*.mp4"))[:2]
    times = first.stat()
    first.write_bytes(second.read_bytes())
    os.utime(first, ns=(times.st_atime_ns, times.st_mtime_ns))
    outcome = project.succeed(f"{FRAMES}/000.h5", f"{FRAMES}/001.h5")
    assert outcome.jobs == {"manifest": 1, "extract_frames": 1} and "videos changed" in outcome.text


def test_moved_videos_and_a_corrected_validation_label_do_not_retrain(project: Project) -> None:
    rows = (project.folder / "data/validation.csv").read_text().splitlines()
    project.edit("data/validation.csv", rows[1], f"{rows[1].split(',')[0]},{rows[2].split(',')[1]}")
    (project.folder / "data").rename(project.folder / "moved")
    overlay = project.folder / "small.yaml"
    overlay.write_text(overlay.read_text().replace("data/", "moved/").replace("[data]", "[moved]"))
    assert project.succeed(STUDENT_METRICS).jobs == {"manifest": 1, "evaluate_run": 1}


@pytest.mark.slow
def test_a_corrected_training_label_retrains_and_keeps_the_shards(project: Project) -> None:
    rows = (project.folder / "data/train.csv").read_text().splitlines()
    project.edit("data/train.csv", rows[1], f"{rows[1].split(',')[0]},{rows[2].split(',')[1]}")
    assert computed(project, TEACHER) == {"output/manifests/synthetic/summary.json", TEACHER}


@pytest.mark.slow
def test_a_video_that_moves_to_the_training_subset_gets_the_motion_that_only_training_reads(project: Project) -> None:
    shards = [f"output/motion/synthetic/short64_native/frame_difference/00{shard}.h5" for shard in (0, 1)]
    train, validation = (project.folder / "data" / f"{name}.csv" for name in ("train", "validation"))

    def assert_motion_of_training_videos() -> None:
        stored = {Path(video.id).stem for path in shards for video in Shard(project.folder / path).videos}
        assert stored == {Path(row.split(",")[0]).stem for row in train.read_text().splitlines()[1:]}

    project.succeed(*shards)
    assert_motion_of_training_videos()
    head, moved, *rest = validation.read_text().splitlines()
    validation.write_text("\n".join([head, *rest]) + "\n")
    train.write_text(train.read_text() + f"{moved}\n")
    assert project.succeed(*shards).jobs == {"manifest": 1, "extract_motion_on_cpu": 1}
    assert_motion_of_training_videos()


@pytest.mark.slow
@pytest.mark.media
def test_a_folder_dataset_notices_a_new_class_and_forgets_it_again(
    sources: Project, media: Path, tmp_path: Path
) -> None:
    project, summary = sources.copy(tmp_path / "project"), "output/manifests/mine/summary.json"
    (project.folder / "small.yaml").write_text("datasets: {mine: {format: folder, videos: [videos]}}")
    clips = sorted((media / "jhmdb").rglob("*.mp4"))[:5]
    for clip, label in zip(clips, "aabbc", strict=True):
        (project.folder / "videos" / label).mkdir(parents=True, exist_ok=True)
        if label == "c":
            project.succeed(summary)
        shutil.copyfile(clip, project.folder / "videos" / label / clip.name)
    assert project.plan(summary).jobs == {"manifest": 1}
    shutil.rmtree(project.folder / "videos/c")
    assert not project.plan(summary).jobs


# Lost and forced results


@pytest.mark.slow
def test_a_lost_or_corrupt_shard_recomputes_only_itself(project: Project) -> None:
    frames, flow = project.folder / FRAMES / "000.h5", project.folder / FLOW / "001.h5"
    original = frames.read_bytes(), flow.read_bytes()
    frames.unlink()
    flow.write_bytes(original[1][:3000])
    outcome = project.succeed("demo", f"{FRAMES}/000.h5")
    assert outcome.jobs == {"extract_frames": 1, "extract_motion": 1, "demo": 1}
    assert (frames.read_bytes(), flow.read_bytes()) == original


@pytest.mark.slow
def test_deleting_frames_and_flow_keeps_results_finished(project: Project) -> None:
    command(project, "gc", "--configfile", "small.yaml", "--intermediates")
    assert list(project.output.glob("frames/*/*/*.h5"))
    command(project, "gc", "--configfile", "small.yaml", "--intermediates", "--yes")
    assert not list(project.output.glob("frames/*")) and not list(project.output.glob("motion/*"))
    assert not project.plan("demo").jobs
    # A new RGB evaluation needs its frames again, but no flow and no training.
    (project.folder / STUDENT_METRICS).unlink()
    jobs = project.succeed("demo").jobs
    assert jobs == {"extract_frames": 2, "evaluate_run": 1, "write_report": 1, "demo": 1}


@pytest.mark.slow
def test_forcerun_trains_again_with_the_same_result(project: Project) -> None:
    original = (project.folder / STUDENT).read_bytes()
    assert computed(project, "demo", options=("--forcerun", "distill")) == {STUDENT}
    assert (project.folder / STUDENT).read_bytes() == original
    assert not project.plan("demo").jobs


@pytest.mark.slow
def test_a_failed_forcerun_loses_nothing(project: Project) -> None:
    original = (project.folder / STUDENT).read_bytes()
    failing = ("--forcerun", "distill", "--set-resources", "distill:launcher=false", "--keep-going")
    assert project.run("demo", options=failing).status != 0
    assert (project.folder / STUDENT).read_bytes() == original
    assert not computed(project, "demo")


@pytest.mark.slow
def test_a_canceled_forcerun_is_undone(project: Project) -> None:
    weights = project.folder / STUDENT
    original = weights.read_bytes()
    with project.start("demo", options=("--forcerun", "distill")) as snakemake:
        wait_for(lambda: not weights.exists())
        for worker in workers(project, "train"):
            worker.kill()
        snakemake.communicate(timeout=120)
    assert snakemake.returncode != 0, "the kill came too late"
    command(project, "gc", "--configfile", "small.yaml", "--yes")
    assert project.succeed("demo").jobs == {"restore": 1, "demo": 1}
    assert weights.read_bytes() == original


@pytest.mark.slow
def test_a_shard_that_is_rebuilt_with_different_videos_reruns_its_consumers(project: Project) -> None:
    frames, flow = f"{FRAMES}/000.h5", f"{FLOW}/000.h5"
    (project.folder / frames).unlink()
    listed = read_shard_list(project.output / "manifests/synthetic/shards/000.json")
    video, away = project.folder / listed[0]["path"], project.folder / "away"
    with project.start(frames) as snakemake:
        # Remove the video after planning has seen it, and before the job reads it.
        assert snakemake.stdout is not None
        next(line for line in snakemake.stdout if "Job stats" in line)
        video.rename(away)
        snakemake.communicate(timeout=120)
    away.rename(video)
    assert len(Shard(project.folder / frames).rejected) == 1, "the video was removed too late"
    assert project.succeed(flow).jobs == {"extract_motion": 1}
    (project.folder / frames).unlink()
    project.succeed(frames)
    project.succeed(flow)
    assert len(Shard(project.folder / flow).videos) == len(listed)


@pytest.mark.slow
def test_a_job_whose_inputs_another_run_replaces_is_not_recorded(project: Project) -> None:
    (project.folder / BASELINE).unlink()
    with project.start(BASELINE) as snakemake:
        wait_for(lambda: list((project.folder / BASELINE).parent.glob("checkpoints/digest")))
        (worker,) = workers(project, "train")
        worker.suspend()
        other = ("--config", "set=frame_formats.short64_native.jpeg_quality=50")
        try:
            refused = project.run(f"{FRAMES}/000.h5", options=other)
            assert refused.status != 0 and "kill -INT" in refused.text
            # Without `onstart`, as in a workflow that imports this one as a module, nothing refuses the second run.
            project.succeed(f"{FRAMES}/000.h5", options=(*other, "--no-hooks"))
        finally:
            worker.resume()
        snakemake.communicate(timeout=300)
    assert snakemake.returncode != 0
    assert project.plan(BASELINE).jobs["train_baseline"] == 1


@pytest.mark.slow
def test_an_ensemble_counts_a_rejected_video_although_its_members_predict_the_same(project: Project) -> None:
    metrics = "output/evaluations/rgb_rgb_demo/1-0/two_clips/metrics.json"
    label = (project.folder / "data/validation.csv").read_text().splitlines()[1].split(",")[1]
    append(project, "data/validation.csv", f"absent.mp4,{label}\n")
    project.succeed(metrics)
    assert json.loads((project.folder / metrics).read_text())["counts"]["missing"] == 1


# Refusals


@pytest.mark.parametrize(
    ("options", "target", "named"),
    [(("--config", "output=s3://bucket/output"), "demo", "s3://bucket/output"), ((), "d3d_dmeo", "d3d_demo")],
)
def test_a_configuration_mistake_gives_a_single_error_message(
    project: Project, options: tuple[str, ...], target: str, named: str
) -> None:
    outcome = project.run(target, options=options)
    assert outcome.status != 0 and named in outcome.text and "Traceback" not in outcome.text
    assert not (project.folder / "s3:").exists()
