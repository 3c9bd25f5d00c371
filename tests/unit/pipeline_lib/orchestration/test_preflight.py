"""Test that predictable errors stop a run before any job starts, and that the suggested remedies work."""

import re
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import yaml
from fake_gpus import pretend_gpus
from tiny_backbones import tiny_backbone, tiny_timm_backbone

from flowdistill.__main__ import main
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.plugin_files import frozen_path
from pipeline_lib.config.registry import PLUGINS, SOURCES
from pipeline_lib.config.training import merged
from pipeline_lib.orchestration.checks import preflight
from pipeline_lib.orchestration.distill_summary import describe_cost, describe_distillation
from pipeline_lib.orchestration.estimate import remaining_cost
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import Flags, read_flags
from pipeline_lib.utils.errors import UserError

LOCAL = Flags(is_local=True)
DRY_RUN = Flags(is_local=True, is_dry_run=True)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def check(target: str, flags: Flags = LOCAL, **changes: Any) -> None:
    """Check a target as the workflow does: at its start, and after the manifests of the listed datasets are built."""
    plan = load_plan(None, changes=changes, requested=[target])
    reruns = Reruns(plan, flags)
    reruns.request([plan.layout.report(target)])
    checks = preflight.Preflight(reruns, print)
    checks.check()
    for dataset in changes.get("datasets", ()):
        name = f"manifests/{dataset}/summary.json"
        assert main(reruns.arguments(name, "run-test", 1)) == 0
        reruns.manifest_built(name)
    checks.check()


def listed(name: str, **labels: str) -> dict[str, Any]:
    """Configure a dataset without files, which has one video for each letter of each subset's ``labels``."""
    rows = [f"{subset}_{label}.mp4,{label},{subset}" for subset in labels for label in labels[subset]]
    Path(f"{name}.csv").write_text("\n".join(["path,label,subset", *rows]))
    return {name: {"format": "table", "annotations": {"train": f"{name}.csv"}, "probe": "none"}}


@pytest.mark.slow
@pytest.mark.parametrize("gpus", [[], ["0, GPU-a"]])
def test_a_paper_size_target_does_not_fall_back_to_the_cpu(
    gpus: list[str], repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_gpus(Path.cwd(), monkeypatch, *gpus, problem="The driver is too old")
    datasets = listed("kinetics400", train="ab", validation="ab")
    with pytest.raises(UserError, match="device: cpu"):
        check("distill_k400", read_flags(["snakemake", "--cores", "all"]), datasets=datasets)
    check("distill_k400", datasets=datasets, hardware={"device": "cpu"})
    check("distill_k400", read_flags(["snakemake", "--profile", f"{repository}/profiles/slurm"]), datasets=datasets)
    check("demo")


def fine_tuning(**overrides: Any) -> Reruns:
    """Request the preset ``gpu`` on four videos and two cores."""
    distillations = {"mine": {"preset": "gpu", "init_from": "random", "overrides": overrides}}
    changes = {"datasets": listed("mine", train="ab", validation="ab"), "distillations": distillations}
    plan = load_plan(None, changes=changes, requested=["distill_mine"])
    reruns = Reruns(plan, read_flags(["snakemake", "--cores", "2"]))
    reruns.request([plan.layout.report("distill_mine")])
    return reruns


def test_the_minimum_number_of_steps_counts_toward_the_time_on_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(UserError, match=r"days.*--device cpu"):
        preflight.Preflight(fine_tuning(), print).check()
    preflight.Preflight(fine_tuning(min_steps=100), print).check()


def test_the_estimate_is_for_the_gpu_and_the_disk_of_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_gpus(Path.cwd(), monkeypatch, "0, GPU-a", name="Tesla T4", bandwidth=320)
    reruns = fine_tuning(sampling={"num_frames": 64})
    cost = remaining_cost(reruns)
    assert 0.75 < cost.hours[0] < cost.hours[1] < 5 and "Tesla T4" in cost.assumption
    for name in ("H100", "Tesla T4"):
        write_checked_json(reruns.layout.speeds(), {"gpu": name, "rates": {"gpu_teraflops": 50.0}})
        assert (remaining_cost(reruns) == cost) == (name == "H100")

    assert "not fit" not in describe_cost(reruns)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0.9e9 * cost.gigabytes))
    assert "not fit" in describe_cost(reruns)


@pytest.mark.slow
def test_the_summary_names_the_teacher_of_a_hub_model(tmp_path: Path) -> None:
    model = {"name": "hub", "options": {"backbone": tiny_backbone("vit", tmp_path / "backbone")}}
    overrides = {"sampling": {"crop": 32, "short_side": [36, 36]}}
    distillations = {"mine": {"model": model, "overrides": overrides}}
    changes = {"datasets": listed("mine", train="ab", validation="ab"), "distillations": distillations}
    reruns = Reruns(load_plan(None, changes=changes, requested=["distill_mine"]), LOCAL)
    reruns.request([reruns.layout.report("distill_mine")])
    assert main(reruns.arguments("manifests/mine/summary.json", "run-test", 1)) == 0

    summary = describe_distillation(reruns, "mine")
    assert re.search(r"teacher.*i3d", summary) and re.search(r"Time: +about", summary)


@pytest.mark.slow
@pytest.mark.parametrize("cores", [4, 12])
def test_a_run_warns_at_its_start_if_the_cores_cannot_feed_the_gpu(monkeypatch: pytest.MonkeyPatch, cores: int) -> None:
    pretend_gpus(Path.cwd(), monkeypatch, "0, GPU-a", name="H100", bandwidth=3350)
    plan = load_plan(None, changes={"datasets": listed("kinetics400", train="ab", validation="ab")})
    reruns = Reruns(plan, Flags(is_local=True, cores=cores))
    reruns.request([plan.layout.report("distill_k400")])
    assert bool(re.search("warning.*d3d_k400", describe_cost(reruns))) == (cores == 4)


def test_missing_subsets_and_classes_are_found_after_the_manifest() -> None:
    experiments = {"teacher_demo": {"dataset": "whole"}, "d3d_demo": {"dataset": "part"}}
    experiments["d3d_demo"] |= {"objective": {"endpoint": "logits"}}
    whole = listed("whole", train="abc")
    check("d3d_demo", experiments=experiments, datasets=whole | listed("part", train="ac", validation="a"))
    with pytest.raises(UserError, match="validation"):
        check("d3d_demo", experiments=experiments, datasets=whole | listed("part", train="ac"))
    with pytest.raises(UserError, match=r"teacher.*\bz\b"):
        check("d3d_demo", experiments=experiments, datasets=whole | listed("part", train="az", validation="a"))


@pytest.mark.slow
def test_videos_that_show_no_class_require_a_multi_label_objective() -> None:
    datasets = listed("mine", train="ab-", validation="ab")
    experiment: dict[str, Any] = {"dataset": "mine"}
    with pytest.raises(UserError, match=r"baseline_demo\.objective\.multi_label"):
        check("baseline_demo", experiments={"baseline_demo": experiment}, datasets=datasets)
    experiment["objective"] = {"name": "classification", "multi_label": True}
    check("baseline_demo", experiments={"baseline_demo": experiment}, datasets=datasets)


def test_the_time_on_a_cpu_is_a_range_that_counts_parallel_trainings() -> None:
    changes = {"datasets": listed("mine", train="ab", validation="ab"), "hardware": {"device": "cpu", "num_threads": 1}}
    plan = load_plan(None, changes=changes, requested=["distill_mine"])
    hours = {}
    for cores in (1, 2, 64):
        reruns = Reruns(plan, Flags(is_local=True, cores=cores))
        reruns.request([plan.layout.report("distill_mine")])
        hours[cores] = remaining_cost(reruns).hours
        assert hours[cores][0] < hours[cores][1] < 4 * hours[cores][0]
    assert hours[2][0] == pytest.approx(hours[1][0] / 2)
    # The six trainings use one core each.
    assert hours[64][0] > hours[1][0] / 6


@pytest.mark.parametrize("is_set", [False, True])
def test_multi_label_is_advised_only_if_it_is_not_set(is_set: bool) -> None:
    datasets = listed("mine", train=["a", "b", "a|b"], validation="ab")
    distillations = {"mine": {"preset": "small", "objective": {"multi_label": is_set}}}
    reruns = Reruns(load_plan(None, changes={"datasets": datasets, "distillations": distillations}, requested=[]))
    reruns.request([reruns.layout.report("distill_mine")])
    assert main(reruns.arguments("manifests/mine/summary.json", "run-test", 1)) == 0
    reruns.manifest_built("manifests/mine/summary.json")

    messages: list[str] = []
    preflight.Preflight(reruns, messages.append).warn_about_data()
    assert any("multi_label" in message for message in messages) != is_set


def test_a_softmax_over_one_class_is_refused() -> None:
    datasets = listed("mine", train="a", validation="a")
    with pytest.raises(UserError, match="another class"):
        check("baseline_demo", experiments={"baseline_demo": {"dataset": "mine"}}, datasets=datasets)


def test_an_automatic_split_that_is_far_from_the_request_is_refused() -> None:
    datasets = listed("mine")
    experiments = {"baseline_demo": {"dataset": "mine"}}
    rows = [f"{index}.mp4,{'ab'[index % 2]},group{index // 24}" for index in range(50)]
    Path("mine.csv").write_text("\n".join(["path,label,group", *rows]))
    with pytest.raises(UserError, match=r"2 of 50.*validation_fraction"):
        check("baseline_demo", experiments=experiments, datasets=datasets)

    datasets["mine"]["validation_fraction"] = 0.5
    check("baseline_demo", experiments=experiments, datasets=datasets)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "layer", "problem"),
    [
        ("", "logits", r"\bz\b.*teacher_logits"),
        ("teacher_logits=False", "logits", "teacher_logits"),
        ("teacher_logits=False", "Mixed_4f", None),
    ],
)
def test_a_plugin_objective_gets_no_logits_of_other_classes(option: str, layer: str, problem: str | None) -> None:
    plugin = Path(f"lab_mimic_{layer}_{bool(option)}.py").absolute()
    plugin.write_text(
        "from flowdistill import register_objective\n"
        f"@register_objective('mimic', teacher=True, {option})\n"
        f"def mimic(batch, student, teacher, layer: str = '{layer}'):\n"
        "    return (student(batch, layer)[layer].mean() - teacher(batch, layer)[layer].mean()) ** 2\n"
    )
    experiments = {"teacher_demo": {"dataset": "other"}}
    experiments["mine"] = {"extends": "d3d_demo", "dataset": "mine", "objective": {"name": "mimic"}}
    datasets = listed("other", train="ab") | listed("mine", train="az", validation="a")
    outcome = pytest.raises(UserError, match=problem) if problem else nullcontext()
    with patch.dict(PLUGINS["objective"]), patch.dict(SOURCES), outcome:
        check("mine", plugins=[str(plugin)], experiments=experiments, datasets=datasets)


def test_seeds_that_share_a_teacher_are_reported() -> None:
    for teacher_seeds, shared in (([0], ["teacher_demo"]), ([0, 1, 2], [])):
        experiments = {"d3d_demo": {"seeds": [0, 1, 2]}, "teacher_demo": {"seeds": teacher_seeds}}
        experiments["both"] = {"description": "", "members": ["d3d_demo", "baseline_demo@0"], "protocols": ["one_clip"]}
        for name in ("d3d_demo", "baseline_demo"):
            experiments.setdefault(name, {})["protocols"] = ["one_clip"]
        plan = load_plan(None, changes={"experiments": experiments}, requested=[])
        assert plan.reported("d3d_demo").shared_sources == plan.reported("both").shared_sources == shared


@pytest.mark.parametrize(
    ("experiment", "protocol", "key"),
    [
        ({"extends": "baseline_demo"}, {"proposals": "jittered"}, "protocols.mine.proposals"),
        ({"extends": "baseline_demo"}, {"eval_classes": ["left"]}, "protocols.mine.eval_classes"),
        ({"extends": "baseline_demo"}, {"num_frames": -1}, "protocols.mine.num_frames"),
        ({"extends": "random_demo_boxes"}, {"export": "something"}, "protocols.mine.export"),
        ({"extends": "random_demo_boxes", "objective": {"endpoint": "logits"}}, {}, "mine.objective.endpoint"),
        ({"extends": "baseline_demo", "recipe": "public", "init_from": "random_demo_boxes"}, {}, "init_from.*steps"),
        (
            {"extends": "d3d_demo", "teacher": "distill_shapes_baseline", "objective": {"endpoint": "logits"}},
            {},
            "mine.teacher.*pairs",
        ),
    ],
)
def test_settings_that_a_job_would_fail_on_or_ignore_are_refused(
    experiment: dict[str, Any], protocol: dict[str, Any], key: str
) -> None:
    with pytest.raises(UserError, match=key):
        check("mine", experiments={"mine": experiment | {"protocols": ["mine"]}}, protocols={"mine": protocol})


def test_a_synchronized_batch_needs_a_clip_for_each_gpu_of_the_profile() -> None:
    def check_with(num_gpus: int) -> None:
        profile = {"executor": "slurm", "set-resources": {"train_baseline": {"gpu": num_gpus}}}
        Path("cluster/config.yaml").write_text(yaml.safe_dump(profile))
        experiment = {"overrides": {"sync_bn": True, "global_batch_size": 11, "micro_batch_size": 8}}
        check(
            "baseline_demo",
            read_flags(["snakemake", "--profile", "cluster"]),
            experiments={"baseline_demo": experiment},
        )

    Path("cluster").mkdir()
    with pytest.raises(UserError, match="3 GPUs"):
        check_with(4)
    check_with(3)


def on_cluster(resource: str) -> Flags:
    return read_flags(["snakemake", "--executor", "slurm", "--set-resources", f"train_baseline:{resource}"])


def test_a_profile_may_not_request_gpus_that_would_get_no_clips() -> None:
    with pytest.raises(UserError, match='max_gres: "gpu:8"'):
        check("baseline_demo", on_cluster("gres=gpu:8"))
    check("baseline_demo", on_cluster("max_gres=gpu:8"))


def test_a_synchronized_batch_that_is_too_large_is_refused_and_each_remedy_works(monkeypatch) -> None:
    def check_with(flags: Flags, micro_batch_size: int | None = None, **hardware: int) -> None:
        overrides = {"sync_bn": True, "global_batch_size": 2**16, "micro_batch_size": micro_batch_size}
        check("baseline_demo", flags, experiments={"baseline_demo": {"overrides": overrides}}, hardware=hardware)

    pretend_gpus(Path.cwd(), monkeypatch, "0, GPU-a")
    for flags in (LOCAL, on_cluster("max_gres=gpu:1")):
        with pytest.raises(UserError, match="micro_batch_size"):
            check_with(flags)
    check_with(LOCAL, micro_batch_size=64)
    check_with(LOCAL, gpus_per_training=1)
    check_with(on_cluster("max_gres=gpu:16"))
    check_with(on_cluster("gpu=1"))


def check_detector(
    protocol: dict[str, Any], flags: Flags = LOCAL, train_box: str = "0,0,1,1,sit", **changes: Any
) -> None:
    """Check a detector on the videos `a` (train) and `b` (validation), which each have a keyframe at second 1."""
    rows = ["path,subset,time,x1,y1,x2,y2,label", f"a.mp4,train,1,{train_box}", "b.mp4,validation,1,0,0,1,1,sit"]
    Path("boxes.csv").write_text("\n".join(rows))
    config = {
        "datasets": {"mine": {"format": "boxes", "annotations": {"train": "boxes.csv"}, "probe": "none"}},
        "experiments": {"random_demo_boxes": {"dataset": "mine"}},
        "protocols": {"keyframes": protocol},
    }
    check("random_demo_boxes", flags, **merged(config, changes))


def test_a_detector_needs_frame_rates_training_boxes_and_its_evaluated_classes() -> None:
    with pytest.raises(UserError, match=r"datasets\.mine\.probe"):
        check_detector({})
    with pytest.raises(UserError, match=r"eval_classes.*swim"):
        check_detector({"eval_classes": ["sit", "swim"]}, DRY_RUN)
    with pytest.raises(UserError, match=r"datasets\.mine.*box"):
        check_detector({}, DRY_RUN, train_box=",,,,")
    check_detector({"eval_classes": ["sit"]}, DRY_RUN)


@pytest.mark.parametrize(
    ("row", "training_proposals", "message"),
    [
        ("b,1,0,0,1,1,,0.95", None, None),
        ("b,1,0,0,1,1,,0.95", "mine", "train"),
        ("videos/b.mp4,1,0,0,1,1,,0.95", None, "validation"),
        ("b,25,0,0,1,1,,0.95", None, "validation"),
        ("b,1,0,0,1,1,,0.3", None, r"0\.5"),
        ("b,1,0,0,320,240,,0.95", None, "pixels"),
    ],
)
def test_a_file_of_proposals_must_cover_the_keyframes(
    row: str, training_proposals: str | None, message: str | None
) -> None:
    Path("persons.csv").write_text(row)
    proposals = {"mine": {"source": "file", "path": "persons.csv"}}
    experiments = {"random_demo_boxes": {"objective": {"training_boxes": {"proposals": training_proposals}}}}
    with pytest.raises(UserError, match=f"persons.csv.*{message}") if message else nullcontext():
        check_detector({"proposals": "mine", "min_score": 0.5}, DRY_RUN, proposals=proposals, experiments=experiments)


@pytest.mark.slow
def test_unusable_weights_of_a_person_detector_are_refused() -> None:
    Path("persons.pth").write_text("not a checkpoint")
    detector = {"source": "torchvision", "model": "fasterrcnn_mobilenet_v3_large_fpn", "weights": "persons.pth"}
    with pytest.raises(UserError, match=r"proposals\.mine: persons\.pth"):
        check_detector({"proposals": "mine"}, DRY_RUN, proposals={"mine": detector})


@pytest.mark.slow
def test_a_hub_student_reports_the_clip_shape_it_needs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tiny_timm_backbone("test_resnet", tmp_path / "backbone")
    student = {
        "extends": "d3d_demo",
        "model": {"name": "hub", "options": {"backbone": str(tmp_path / "backbone")}},
        "objective": {"endpoint": "logits"},
        "features": [],
    }
    with pytest.raises(UserError) as refusal:
        check("student", experiments={"student": student})
    (remedy,) = re.findall("`(overrides: .*?)`", str(refusal.value))
    check("student", experiments={"student": student | yaml.safe_load(remedy)})
    assert "ignores their order" in capsys.readouterr().out


@pytest.mark.slow
def test_unusable_raft_weights_are_refused_before_frames_are_extracted() -> None:
    Path("raft.pth").write_text("not a checkpoint")
    motions = {"mine": {"method": "raft", "parameters": {"model": "small", "weights": "raft.pth"}}}
    with pytest.raises(UserError, match=r"motions\.mine: raft\.pth"):
        check("teacher_demo", motions=motions, experiments={"teacher_demo": {"motion": "mine"}})


PLUGIN = """
import sys
from pathlib import Path
from flowdistill import register_objective

sys.path.append(str(Path(__file__).parents[1] / "src"))
from lab_units import SCALE

@register_objective("weighted")
def weighted(batch, student, layer: str, prior: int = 1):
    weight = float(Path(__file__).with_name(f"prior{prior}.txt").read_text())
    weight *= float((Path(__file__).parents[1] / f"data/factor{prior}.txt").read_text())
    return SCALE * weight * student(batch, layer)[layer].mean()
"""
SNAPSHOT = """
from pipeline_lib.orchestration.plan import find_project, load_plan
from pipeline_lib.orchestration.runtime.snapshot import take_snapshot
take_snapshot(load_plan(None, ["my.yaml"], requested=[]), find_project(), "first")
"""


@pytest.mark.slow
def test_a_plug_in_is_tried_before_any_job_runs() -> None:
    def plan(layer: str) -> subprocess.CompletedProcess[str]:
        experiment = {"extends": "baseline_demo", "objective": {"name": "weighted", "layer": layer}}
        Path("my.yaml").write_text(yaml.safe_dump({"plugins": ["losses/lab.py"], "experiments": {"mine": experiment}}))
        command = [sys.executable, "-m", "flowdistill", "run", "mine", "--dry-run", "--configfile", "my.yaml"]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    files = {
        "losses/lab.py": PLUGIN,
        "losses/prior1.txt": "0.5",
        "data/factor1.txt": "2",
        "src/lab_units.py": "SCALE = 3",
    }
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    refused = plan("Mixed_9z")
    assert refused.returncode and "Mixed_9z" in refused.stderr
    (remedy,) = re.findall("`(DATA_FILES = .*?)`", refused.stderr)
    Path("losses/lab.py").write_text(PLUGIN + remedy)
    assert plan("Mixed_3b").returncode == 0

    subprocess.run([sys.executable, "-c", SNAPSHOT], check=True)
    for name, text in files.items():
        assert frozen_path(Path(name), "output/.jobs/.snapshots/run-first").read_text().startswith(text)
