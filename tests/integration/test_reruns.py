"""What runs again after which edit, and what does not: on a finished small demo."""

import re
import shutil
from pathlib import Path

from small_project import Outcome, Project

from pipeline_lib.media.shards import Shard

FINAL = ("experiments", "evaluations", "frames", "motion")


def made(outcome: Outcome) -> set[str]:
    """Experiments, shards and evaluations that a run makes, by the folders that name them."""
    return {"/".join(path.split("/")[1:-1]) for path in outcome.outputs if path.startswith("output/")}


def when_trained(project: Project) -> dict[Path, str]:
    """The sidecars of all trainings, which say when they ended."""
    return {path: path.read_text() for path in project.output.glob("experiments/*/*/weights.safetensors.run.json")}


D3D_AND_FOLLOWERS = {
    "experiments/d3d_demo/1-0",
    "evaluations/d3d_demo/1-0/two_clips",
    "experiments/d3d_demo_transfer/1-0",
    "evaluations/d3d_demo_transfer/1-0/two_clips",
    "report",
}


def test_a_finished_run_has_nothing_to_do(project: Project) -> None:
    before = {path: path.stat().st_mtime_ns for path in project.output.rglob("*.h5")}
    outcome = project.succeed("demo")
    assert "Nothing to be done" in outcome.text
    assert not outcome.jobs
    assert before == {path: path.stat().st_mtime_ns for path in project.output.rglob("*.h5")}


def test_lists_as_new_as_a_fresh_clones_rerun_nothing(project: Project) -> None:
    # Without its memory Snakemake has only the files' times.
    shutil.rmtree(project.folder / ".snakemake")
    for path in (project.folder / "data").glob("*.csv"):
        path.touch()
    assert "Nothing to be done" in project.plan("demo").text


def test_another_weight_reruns_that_distillation_and_what_follows_from_it(project: Project) -> None:
    project.edit("workflow/experiments/demo.yaml", "weight: 100.0", "weight: 50.0")
    outcome = project.plan("demo")
    assert made(outcome) == D3D_AND_FOLLOWERS
    assert outcome.jobs["distill"] == 1
    assert outcome.jobs["finetune"] == 1
    assert not {"train_teacher", "train_baseline", "extract_frames", "extract_motion", "ensemble"} & set(outcome.jobs)


def test_an_ensemble_follows_its_members(project: Project) -> None:
    project.edit(
        "workflow/experiments/demo.yaml", "members: [baseline_demo, teacher_demo]", "members: [d3d_demo, teacher_demo]"
    )
    assert made(project.plan("demo")) == {"evaluations/rgb_flow_demo/1-0/two_clips", "report"}
    project.succeed("demo")
    project.edit("workflow/experiments/demo.yaml", "weight: 100.0", "weight: 50.0")
    assert made(project.plan("demo")) == D3D_AND_FOLLOWERS | {"evaluations/rgb_flow_demo/1-0/two_clips"}


def test_flow_code_reruns_flow_and_what_follows_but_no_frames(project: Project) -> None:
    file = project.folder / "pipeline_lib/flow/quantization.py"
    file.write_text(file.read_text() + "\nEDITED = 1\n")
    outcome = project.plan("demo")
    jobs = set(outcome.jobs)
    assert outcome.jobs["extract_motion"] == 2
    assert {"train_teacher", "distill", "finetune"} <= jobs
    assert not {"generate_videos", "manifest", "extract_frames", "train_baseline"} & jobs


def test_docstrings_and_comments_rerun_nothing(project: Project) -> None:
    for name in ("flow/quantization", "training/trainer", "media/frames_stage", "models/inception3d"):
        path = f"pipeline_lib/{name}.py"
        project.edit(path, '"""', '"""Edited: ')
        file = project.folder / path
        file.write_text(file.read_text() + "\n# Another comment.\n")
    outcome = project.plan("demo")
    assert not outcome.jobs, outcome.text


def test_a_trial_never_replaces_a_longer_training(project: Project) -> None:
    outcome = project.run("demo", options=("--config", "trial=0.1"))
    assert outcome.status != 0 and "Traceback" not in outcome.text
    assert re.search(r"error: trial: 0\.1 would replace .* output=output_trial", outcome.text)
    assert project.plan("output/frames/generated/short64_native/000.h5", options=("--config", "trial=0.1")).jobs == {}


def test_a_description_reruns_only_the_report(project: Project) -> None:
    project.edit("workflow/experiments/demo.yaml", "Temporal stream (TV-L1 flow), the teacher", "The teacher")
    assert made(project.plan("demo")) == {"report"}


def test_a_deleted_shard_is_made_again_with_what_needs_it(project: Project) -> None:
    shard = project.output / "frames/generated/short64_native/000.h5"
    original = shard.read_bytes()
    shard.unlink()
    outcome = project.plan("demo")
    assert outcome.jobs["extract_frames"] == 1
    assert outcome.jobs["extract_motion"] == 1
    assert "manifest" not in outcome.jobs
    trained = when_trained(project)
    assert project.succeed("demo").jobs["distill"] >= 1
    assert shard.read_bytes() == original
    # The trainings behind it found that they had been done.
    assert trained and trained == when_trained(project)


def test_a_failing_training_leaves_finished_weights_where_they_are(finished: Project, tmp_path: Path) -> None:
    project = finished.copy(tmp_path / "clones" / "own" / "project")
    # Snakemake's copy of these would lie below the project's own output.
    shutil.copytree(project.output, tmp_path / "clones" / "output")
    weights = "output/experiments/baseline_demo/1-0/weights.safetensors"
    places = [project.folder / weights, tmp_path / "clones" / weights]
    before = [path.read_bytes() for path in places]
    options = ("--config", "output=../../output", "--forcerun", "extract_frames")
    outcome = project.run(f"../../{weights}", options=(*options, "--set-resources", "train_baseline:launcher=false"))
    assert outcome.status != 0 and outcome.jobs["train_baseline"] == 1, outcome.text
    assert [path.exists() and path.read_bytes() for path in places] == before


def test_forcerun_does_what_it_says(project: Project) -> None:
    outcome = project.plan("demo", options=("--forcerun", "distill"))
    assert made(outcome) == D3D_AND_FOLLOWERS
    before, weights = when_trained(project), "output/experiments/d3d_demo/1-0/weights.safetensors"
    project.succeed(weights, options=("--forcerun", "distill"))
    changed = {path for path, sidecar in when_trained(project).items() if sidecar != before[path]}
    assert changed == {project.folder / f"{weights}.run.json"}, "trained anew, although nothing has changed"


def test_forced_trainings_lose_their_weights_only_when_they_begin(project: Project) -> None:
    before = when_trained(project)
    options = ("--forceall", "--set-resources", "extract_frames:max_failed_fraction=none", "--until", "train_baseline")
    outcome = project.run("demo", options=options)
    assert outcome.status != 0 and outcome.jobs["extract_frames"] and not outcome.jobs["train_baseline"], outcome.text
    assert all(Path(str(path).removesuffix(".run.json")).exists() for path in before)


def test_one_more_video_redoes_one_shard_per_stage(project: Project) -> None:
    """For real, since within one run Snakemake's triggers differ from those between runs."""
    left_out = (project.folder / "data" / "left_out.csv").read_text()
    train = project.folder / "data" / "train.csv"
    train.write_text(train.read_text() + left_out)
    motion = sorted((project.output / "motion/generated/short64_native/tvl1_small").glob("0*.h5"))
    before = {path: path.stat().st_ino for path in motion}
    outcome = project.succeed("output/experiments/teacher_demo/1-0/weights.safetensors")
    assert outcome.jobs == {"manifest": 1, "extract_frames": 1, "extract_motion": 1, "train_teacher": 1}
    assert sum(path.stat().st_ino != before[path] for path in motion) == 1


def test_a_video_that_comes_to_the_training_list_gets_the_motion_that_only_trainings_read(project: Project) -> None:
    place = "output/motion/generated/short64_native/frame_difference"
    shards = [
        f"{place}/{path.name}" for path in sorted((project.output / "frames/generated/short64_native").glob("0*.h5"))
    ]
    lists = [project.folder / "data" / f"{name}.csv" for name in ("train", "validation")]

    def trained_on() -> set[str]:
        return {Path(row.split(",")[0]).stem for row in lists[0].read_text().splitlines()[1:]}

    def with_motion() -> set[str]:
        return {Path(video.id).stem for path in shards for video in Shard(project.folder / path).videos}

    project.succeed(*shards)
    assert with_motion() == trained_on()
    head, moved, *rest = lists[1].read_text().splitlines()
    lists[1].write_text("\n".join([head, *rest]) + "\n")
    lists[0].write_text(lists[0].read_text() + f"{moved}\n")
    assert project.succeed(*shards).jobs == {"manifest": 1, "extract_motion_on_cpu": 1}
    assert with_motion() == trained_on()


def test_a_corrected_label_trains_again_after_an_interruption_too(project: Project) -> None:
    """The manifest is made with the new labels and nothing else is, as after Ctrl-C; no frame has changed."""
    summary = "output/manifests/generated/summary.json"
    rows = (project.folder / "data/validation.csv").read_text().splitlines()
    project.edit("data/validation.csv", rows[1], f"{rows[1].split(',')[0]},{rows[2].split(',')[1]}")
    project.succeed(summary)
    jobs = set(project.plan("demo").jobs)
    assert "evaluate_run" in jobs and not {"train_teacher", "distill"} & jobs
    rows = (project.folder / "data/train.csv").read_text().splitlines()
    project.edit("data/train.csv", rows[1], f"{rows[1].split(',')[0]},{rows[2].split(',')[1]}")
    project.succeed(summary)
    jobs = set(project.plan("demo").jobs)
    assert {"train_teacher", "distill"} <= jobs and not {"extract_frames", "extract_motion"} & jobs


def test_videos_that_lie_elsewhere_now_keep_all_that_was_made_from_them(project: Project) -> None:
    """For real, because a dry run cannot know that the new manifest will say the same."""
    (project.folder / "data").rename(project.folder / "elsewhere")
    lists = "{train: data/train.csv, validation: data/validation.csv}"
    project.edit("small.yaml", lists, lists.replace("data", "elsewhere"))
    project.edit("small.yaml", "videos: [data]", "videos: [elsewhere]")
    assert set(project.succeed("demo").jobs) == {"manifest", "demo"}
    # The page names the manifest's table, which says where the videos lie.
    assert set(project.plan("demo").jobs) <= {"write_report", "demo"}
