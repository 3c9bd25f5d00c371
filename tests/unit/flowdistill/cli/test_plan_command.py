"""Test ``flowdistill estimate``: the workload of a configuration, and its duration under resource limits."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from documents import REPOSITORY
from fake_gpus import pretend_gpus
from snakemake.cli import get_argument_parser

from flowdistill.__main__ import main
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.config.root import Hardware
from pipeline_lib.config.training import Recipe
from pipeline_lib.orchestration.estimate import (
    Limits,
    Speeds,
    StageCost,
    dataset_size,
    frames_per_video,
    required_trainings,
    workload,
)
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.rule_files import rule_names
from pipeline_lib.report.paper_tables.complexity import count


@pytest.fixture
def overlay(tmp_path: Path) -> Path:
    """Write an overlay with 1,200 training videos, 100 validation videos and an empty output root."""
    lists = {}
    for name, first, size in (("train", 0, 1200), ("validation", 5000, 100)):
        path = tmp_path / f"{name}.csv"
        rows = "".join(f"a,{index:011d},0,10,{name}\n" for index in range(first, first + size))
        path.write_text("label,youtube_id,time_start,time_end,split\n" + rows)
        lists[name] = str(path)
    path = tmp_path / "my.yaml"
    dataset = {"annotations": lists, "videos": [str(tmp_path)], "num_shards": 8}
    path.write_text(yaml.safe_dump({"output": str(tmp_path / "output"), "datasets": {"kinetics400": dataset}}))
    return path


@pytest.mark.slow
def test_the_workload_follows_from_annotations_recipes_and_models(repository: Path, overlay: Path) -> None:
    plan = load_plan(repository, [overlay])
    stages = workload(plan, "distill_k400", Speeds(gpu_teraflops=100.0, gpu_pairs=1000.0))
    by_stage = {name: [stage for stage in stages if stage.stage == name] for name in ("frames", "motion", "training")}
    (frames,) = by_stage["frames"]
    assert frames.jobs == 8 and frames.cpu_hours == pytest.approx(1300 * 250 / (250 / (256 * 256 / (340 * 256))) / 3600)
    (motion,) = by_stage["motion"]
    assert motion.gpu_hours == pytest.approx(1300 * 250 * (256 * 256 / (340 * 256)) / 1000 / 3600)
    replicates = required_trainings(plan.replicates(*plan.experiments_of("distill_k400")))
    # Each experiment appears once, and a teacher comes before its student.
    names = [replicate.experiment for replicate in replicates]
    assert len(set(replicates)) == len(replicates) == len(by_stage["training"])
    assert names.index("teacher_k400") < names.index("d3d_k400")
    spec = replicates[names.index("d3d_k400")].training
    forward = [count("s3dg_slim", 64, 224, in_channels=channels).gmacs for channels in (3, 2)]
    clips = spec.recipe.steps * spec.recipe.global_batch_size
    hours = 2e9 * (3 * forward[0] + forward[1]) * clips / 100e12 / 3600
    (student,) = (stage for stage in by_stage["training"] if stage.what == "d3d_k400")
    assert student.gpu_hours == pytest.approx(hours) and student.cpu_hours == 0


@pytest.mark.slow
def test_pretraining_has_no_evaluation_and_shared_flow_is_counted_once(repository: Path, overlay: Path) -> None:
    speeds = Speeds(gpu_teraflops=100.0, gpu_pairs=1000.0)
    stages = workload(load_plan(repository, [overlay]), "modist_k400", speeds)
    assert {stage.stage for stage in stages} == {"manifest", "frames", "motion", "training"}
    assert all(Limits.of_machine(8, Hardware()).days(stage) for stage in stages)
    select = yaml.safe_load(overlay.read_text()) | {"select": ["modist_mini", "modist_flow_mini"]}
    overlay.write_text(yaml.safe_dump(select))
    plan = load_plan(repository, [overlay])
    hours = {stage.what: stage.gpu_hours for stage in workload(plan, plan.selected, speeds)}
    folder = "kinetics400/short256_native"
    assert hours[f"{folder}/flow_edges"] and hours[f"{folder}/raft_back5"] == 0


@pytest.mark.slow
def test_video_duration_comes_from_the_manifest(repository: Path, overlay: Path) -> None:
    assumed = load_plan(repository, [overlay])
    summary = {"digest": "0" * 64, "classes": ["a"], "status": {"accepted": 1300}, "mean_seconds": 25.0}
    write_checked_json(assumed.layout.summary("kinetics400"), summary)
    (frames,) = (stage for stage in workload(assumed, "distill_k400") if stage.stage == "frames")
    assumed.layout.summary("kinetics400").unlink()
    (before,) = (stage for stage in workload(assumed, "distill_k400") if stage.stage == "frames")
    assert frames.gigabytes == pytest.approx(2.5 * before.gigabytes)


@pytest.mark.slow
def test_video_duration_defaults_to_that_of_the_dataset(repository: Path, tmp_path: Path) -> None:
    lists = {name: str(tmp_path / f"{name}.txt") for name in ("train", "validation")}
    for name, path in lists.items():
        urls = (f"http://www.youtube.com/watch?v={name[0]}{number:010d} 1\n" for number in range(100))
        Path(path).write_text("".join(urls))
    sports = {"annotations": lists, "videos": [str(tmp_path)]}
    for probe, hours in (("headers", 200 / 250 / 3600), ("decode", 200 * 336 * 25 / 600 / 3600), ("none", 0.0)):
        datasets = {"sports1m": sports | {"probe": probe}}
        plan = load_plan(repository, [], {"output": str(tmp_path / "output"), "datasets": datasets})
        # Only the cost of the `decode` probe depends on the duration of the videos.
        manifest, frames, *_ = workload(plan, "r2plus1d_34_8f_rgb_sports1m")
        assert manifest.cpu_hours == pytest.approx(hours)
        assert frames_per_video(plan, "sports1m", frames.what.split("/")[1]) == 336 * 25
    # Something-Something v1 is distributed as images at 12 fps, and is stored at that rate.
    write_checked_json(plan.layout.summary("something_v1"), {"digest": "0" * 64, "classes": ["a"]})
    assert frames_per_video(plan, "something_v1", "short256_native") == 4 * 12


@pytest.mark.slow
def test_segment_duration_comes_from_the_annotation_table(repository: Path, tmp_path: Path) -> None:
    rows = [f"{movie}.mp4,{label},{start},{start + 4}" for movie in "abc" for label, start in (("x", 10), ("y", 3596))]
    (tmp_path / "list.csv").write_text("\n".join(["path,label,start,end", *rows]) + "\n")
    movies = {"format": "table", "annotations": {"train": str(tmp_path / "list.csv")}, "videos": [str(tmp_path)]}
    overlay = {
        "output": str(tmp_path / "output"),
        "datasets": {"movies": movies},
        "experiments": {"baseline_demo": {"dataset": "movies"}},
    }
    plan = load_plan(repository, [], overlay)
    manifest, frames, *_ = workload(plan, "baseline_demo")
    assert frames_per_video(plan, "movies", frames.what.split("/")[1]) == 4 * 25
    # All three one-hour movies are decoded to check for corruption.
    assert manifest.cpu_hours == pytest.approx(3 * 3600 * 25 / 600 / 3600)


def num_videos(plan: Plan, dataset: str) -> tuple[int, int, str]:
    size = dataset_size(plan, dataset)
    return size.videos, size.train, size.basis


def test_a_subset_is_counted_within_its_filtered_parent(repository: Path, overlay: Path) -> None:
    reduced = {"kinetics400": {"filter": {"total": {"train": 30, "validation": 5}}}}
    part = {"kinetics400_mini": {"filter": {"total": {"train": 20}}}}
    plan = load_plan(repository, [overlay], {"datasets": reduced | part})
    assert num_videos(plan, "kinetics400_mini") == (25, 20, "the lists")
    plan = load_plan(repository, [overlay], {"datasets": reduced | {"kinetics400_mini": {"filter": {"total": {}}}}})
    assert num_videos(plan, "kinetics400_mini")[0] == 35


def test_videos_are_counted_in_every_annotation_format(repository: Path, tmp_path: Path) -> None:
    table = tmp_path / "list.csv"
    # `init` configures a single list, which is then split automatically.
    table.write_text("path,label\n" + "".join(f"{number}.mp4,{'ab'[number % 2]}\n" for number in range(20)))
    lists = {}
    for subset, numbers in (("train", range(7)), ("validation", range(7, 10))):
        entry = {"annotations": {"label": "a", "segment": [0, 10]}, "subset": subset}
        lists[subset] = str(tmp_path / f"{subset}.json")
        Path(lists[subset]).write_text(json.dumps({f"{number:011d}": entry for number in numbers}))
    mine = {"format": "table", "annotations": {"train": str(table)}, "videos": [str(tmp_path)]}
    kinetics = {"annotations": lists, "videos": [str(tmp_path)]}
    output = str(tmp_path / "output")
    plan = load_plan(repository, [], {"output": output, "datasets": {"mine": mine, "kinetics400": kinetics}})
    assert num_videos(plan, "mine") == (20, 16, "the lists")
    assert num_videos(plan, "kinetics400") == (10, 7, "the lists")
    # This dataset has only the validation list, for evaluating published models.
    assert num_videos(plan, "kinetics400_validation")[:2] == (3, 0)


@pytest.mark.slow
def test_the_seeds_of_an_experiment_are_summed_in_one_row(repository: Path, tmp_path: Path) -> None:
    def training(seeds: list[int]) -> StageCost:
        settings = {"output": str(tmp_path), "experiments": {"baseline_demo": {"seeds": seeds}}}
        stages = workload(load_plan(repository, [], settings), "baseline_demo")
        (actual,) = (stage for stage in stages if stage.stage == "training")
        return actual

    one, three = training([0]), training([0, 1, 2])
    assert (one.jobs, three.jobs) == (1, 3) and three.cpu_hours == pytest.approx(3 * (one.cpu_hours or 0.0))


@pytest.mark.slow
def test_a_detector_is_evaluated_on_every_second_of_the_ava_movies(repository: Path, tmp_path: Path) -> None:
    actions = tmp_path / "actions.pbtxt"
    actions.write_text('label {\n  name: "sit"\n  label_id: 11\n  label_type: PERSON_MOVEMENT\n}\n')
    annotations = {"actions": str(actions)}
    for subset, movies in (("train", 235), ("validation", 64)):
        rows = [f"{subset}{movie},0902,0.1,0.1,0.5,0.9,11,0\n" for movie in range(movies)]
        annotations[subset] = str(tmp_path / f"{subset}.csv")
        Path(annotations[subset]).write_text("".join(rows))
    path = tmp_path / "ava.yaml"
    datasets = {"ava": {"annotations": annotations, "videos": [str(tmp_path)]}}
    path.write_text(yaml.safe_dump({"output": str(tmp_path / "output"), "datasets": datasets}))
    stages = workload(load_plan(repository, [path]), "scratch_ava", Speeds(100.0, 1000.0))
    (evaluated,) = (stage for stage in stages if stage.stage == "evaluation")
    # Each movie has 897 keyframes, which are evaluated uncropped at 256 × 341 pixels.
    assert evaluated.basis.startswith("57,408 keyframes of 64 videos")
    gmacs = count("modist_r50", 8, 224, in_channels=3, options={"dilated_res5": True}).gmacs
    hours = 2e9 * gmacs * 57408 * (256 * 256 * 4 / 3 / 224**2) / 100e12 / 3600
    assert evaluated.gpu_hours == pytest.approx(hours)
    # The published boxes cost nothing, unlike those of a person detector.
    assert "proposals" not in {stage.stage for stage in stages}
    settings = ["experiments.scratch_ava.objective.training_boxes.proposals=persons"]
    settings += ["protocols.ava_boxes_slowfast.proposals=persons"]
    stages = workload(load_plan(repository, [path], {}, settings), "scratch_ava", Speeds(100.0, 1000.0))
    (looked,) = (stage for stage in stages if stage.stage == "proposals")
    assert looked.basis.startswith("268,203 keyframes") and looked.gpu_hours == pytest.approx(0.42, abs=0.01)


D3D = Recipe.model_validate(yaml.safe_load((REPOSITORY / "workflow/recipes/d3d.yaml").read_text(encoding="utf-8")))


def test_duration_follows_from_the_limits_of_the_profile(repository: Path, tmp_path: Path) -> None:
    stage = StageCost("frames", "d/f", jobs=256, cpu_hours=4800.0, rule="extract_frames")
    # On one machine, all cores are used regardless of the number of jobs.
    for jobs in (256, 4, 2):
        assert Limits.of_machine(8, Hardware()).days(replace(stage, jobs=jobs)) == pytest.approx(4800 / 8 / 24)
    limits = Limits.of_profile(repository / "profiles/slurm")
    # 100 jobs at a time, 8 cores each.
    assert limits.days(stage) == pytest.approx(4800 / 800 / 24)
    training = StageCost("training", "t", jobs=1, cpu_hours=0.0, gpu_hours=1920.0, rule="train_teacher", recipe=D3D)
    assert limits.days(training) == pytest.approx(1920 / 8 / 24)
    motion = StageCost("motion", "m", jobs=256, cpu_hours=0.0, gpu_hours=2400.0, rule="extract_motion")
    assert limits.days(motion) == pytest.approx(2400 / 100 / 24)
    # Four jobs at a time, four cores each; a training has one GPU.
    small = Limits.of_profile(repository / "profiles/small")
    assert small.days(stage) == pytest.approx(4800 / 16 / 24)
    assert small.days(training) == pytest.approx(1920 / 24)


def test_local_gpus_are_divided_among_the_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    motion = StageCost("motion", "m", jobs=256, cpu_hours=0.0, gpu_hours=2400.0, rule="extract_motion")
    training = StageCost("training", "t", jobs=1, cpu_hours=0.0, gpu_hours=1920.0, rule="distill", recipe=D3D)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert Limits.of_machine(16, Hardware()).days(motion) == pytest.approx(2400 / 24)
    pretend_gpus(tmp_path, monkeypatch, *(f"{number}, GPU-{number}" for number in range(4)))
    for num_gpus in (1, 2):
        limits = Limits.of_machine(16, Hardware(gpus_per_training=num_gpus))
        assert "16 cores" in limits.about and "4 GPUs" in limits.about
        assert limits.days(motion) == pytest.approx(2400 / 4 / 24)
        # Each run of an experiment gets its own `gpus_per_training` GPUs.
        assert limits.days(training) == pytest.approx(1920 / num_gpus / 24)
        assert limits.days(replace(training, jobs=9)) == pytest.approx(1920 / 4 / 24)


def test_gpus_are_counted_for_any_gres_type_name(tmp_path: Path) -> None:
    asked = {"a": "gpu:8", "b": "gpu:a100:4", "c": "gpu:4090:2", "d": "gpu", "e": "gpu:h100", "f": "license:3"}
    resources = {rule: {"gres": gres, "nodes": 2} for rule, gres in asked.items()}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump({"jobs": 8, "set-resources": resources}))
    limits = map(Limits.of_profile(tmp_path).gpus.limit, asked)
    assert [limit.nodes * limit.gpus_per_node for limit in limits] == [16, 8, 4, 2, 2, 0]


@pytest.mark.parametrize("name", ["slurm", "small"])
def test_a_profile_uses_only_existing_rules_and_snakemake_options(repository: Path, name: str) -> None:
    folder = repository / "profiles" / name
    profile = yaml.safe_load((folder / "config.yaml").read_text(encoding="utf-8"))
    assert {*profile["set-threads"], *profile["set-resources"]} <= rule_names(REPOSITORY)
    options = get_argument_parser([str(folder)]).parse_args([])
    assert options.executor == "slurm"
    # The executor forgets the jobs of an array if more are ready than `jobs` allows.
    assert "slurm-array-jobs" not in profile
    # The memory request must not grow with the attempt, because training is retried after every time limit.
    assert "attempt" not in str(profile["set-resources"]["distill"]["mem_mb"])


@pytest.mark.slow
def test_command_prints_a_table_and_json(
    repository: Path, overlay: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(repository)
    assert (
        main(
            [
                "estimate",
                "distill_k400",
                "--configfile",
                str(overlay),
                "--profile",
                "profiles/slurm",
            ]
        )
        == 0
    )
    text = capsys.readouterr().out
    assert "1,300 videos by the lists" in text and "teacher_k400" in text and "100 jobs at a time" in text
    assert "MB/s" in text
    # Without a target, the estimate covers the selected experiments, like `report`.
    assert main(["estimate", "--configfile", str(overlay), "--set", "select=[distill_k400]", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert {row["stage"] for row in rows} == {"manifest", "frames", "motion", "training", "evaluation"}
    assert main(["estimate", "distill_k400", "--configfile", str(overlay), "--profile", "slurm", "--json"]) == 0
    rows = {row["what"]: row for row in json.loads(capsys.readouterr().out) if row["needs"]}
    assert set(rows) == {"teacher_k400", "baseline_k400", "d3d_k400"}
    fast, slow = (needs["read_megabytes_per_second"] for needs in rows["d3d_k400"]["needs"])
    assert 0 < slow < fast
    assert main(["estimate", "distil_k400"]) == 2
    assert "distill_k400" in capsys.readouterr().err
    assert main(["estimate", "distill_k400"]) == 2
    assert "annotations" in capsys.readouterr().err


@pytest.mark.slow
def test_gpu_hours_are_a_range_until_they_are_measured(
    repository: Path, overlay: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def training(key: str) -> list[float]:
        assert main(["estimate", "d3d_k400", "--configfile", str(overlay), "--cores=1", "--json", *settings]) == 0
        rows = [row for row in json.loads(capsys.readouterr().out) if row["stage"] == "training"]
        return [sum(row[key][bound] for row in rows) for bound in (0, 1)]

    monkeypatch.chdir(repository)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    settings = ["--set", "hardware.device=cuda"]
    # These are the sums of the teacher's and the student's rows in docs/cluster.md.
    assert training("gpu_hours") == pytest.approx([235, 430], rel=0.03)

    rates = {"gpu_teraflops": 40.0, "core_frames": 2000.0}
    write_checked_json(load_plan(repository, [overlay]).layout.speeds(), {"gpu": "A GPU", "rates": rates})
    settings = []
    assert training("gpu_hours") == pytest.approx([320, 320], rel=0.03)
    # The teacher loads one modality and the student both. With one core, data loading is the bottleneck.
    assert training("days") == pytest.approx([3 * 140_000 * 384 * 64 / 2000 / 86400] * 2)


def test_a_video_length_is_assumed_only_until_the_manifest_has_one(repository: Path, overlay: Path) -> None:
    plan = load_plan(repository, [overlay], requested=["d3d_k400", "demo_d3d"])

    def assumptions(target: str) -> list[str]:
        return [stage.basis.partition("assuming ")[2] for stage in workload(plan, target) if "assuming" in stage.basis]

    assert assumptions("d3d_k400") == ["10 s per video"]
    assert assumptions("demo_d3d") == []
    summary = {"digest": "0" * 64, "classes": ["a"], "status": {"accepted": 1300}, "mean_seconds": 25.0}
    write_checked_json(plan.layout.summary("kinetics400"), summary)
    assert assumptions("d3d_k400") == []


def test_the_number_of_cores_must_be_positive(capsys: pytest.CaptureFixture[str]) -> None:
    for value in ("0", "-2"):
        assert main(["estimate", "--cores", value]) == 2
        assert "--cores" in capsys.readouterr().err


def test_annotations_are_counted_before_the_videos_are_downloaded(repository: Path, overlay: Path) -> None:
    plan = load_plan(repository, [overlay], {"datasets": {"kinetics400": {"videos": ["absent"]}}})
    assert num_videos(plan, "kinetics400") == (1300, 1200, "the lists")
