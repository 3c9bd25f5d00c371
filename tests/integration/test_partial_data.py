"""Check that every kind of target runs through to its report on a small part of its dataset."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import torchvision
from PIL import Image
from small_tree import frames_of
from table_overlay import overlay

from flowdistill.__main__ import main
from pipeline_lib.config.training import merged
from pipeline_lib.orchestration.checks.preflight import Preflight
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns

pytestmark = [pytest.mark.slow, pytest.mark.media]

KINDS = {
    "distillation and an ensemble": ["d3d_k400", "baseline_k400", "two_stream_k400"],
    "a subset of the largest classes": ["d3d_kl_mini"],
    "fine-tuning on three splits": ["d3d_ucf101"],
    "pretraining, a linear probe and retrieval": ["modist_r18_ucf101_linear"],
    "a flow probe": ["baseline_flow_probe_simple_k400"],
    "detection": ["s3dg_jhmdb"],
    "joint detection on two streams": ["s3dg_own_boxes_ucf101_24"],
    "both kinds of detector on AVA": ["scratch_ava", "s3dg_ava"],
    "Something-Something with its test list": ["s3dg_something", "fast_s3d_something", "scratch_ssv2_full"],
}


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("partial") / "output"


def partial_ava(clips: list[Path], media: Path, folder: Path) -> dict[str, Any]:
    """List four movies, of which two exist. The validation movie shows an action that the training movie lacks."""
    folder.mkdir()
    annotations = {"actions": str(media / "annotations/ava_action_list_v2.1_for_activitynet_2018.pbtxt.txt")}
    detections = []
    for subset, action, clip in zip(("train", "validation"), (11, 12), clips, strict=False):
        shutil.copy(clip, folder / f"{subset}0.mp4")
        boxes = [f"{subset}{movie},{second},0.1,0.1,0.6,0.9" for movie in (0, 1) for second in (901, 1500)]
        (folder / f"{subset}.csv").write_text("".join(f"{box},{action},0\n" for box in boxes))
        annotations[subset] = str(folder / f"{subset}.csv")
        detections += [f"{box},,0.95\n" for box in boxes]
    (folder / "persons.csv").write_text("".join(detections))
    return {"format": "ava", "annotations": annotations, "videos": [str(folder)]}


def partial_something(folder: Path) -> dict[str, Any]:
    """List two videos in each subset of Something-Something v1, of which one exists."""
    lists = {
        "train": "1;Holding something\n2;Pushing something from left to right",
        "validation": "3;Tearing something into two pieces\n4;Holding something",
        "unlabeled": "5\n6",
    }
    for video in (1, 3, 5):
        (folder / str(video)).mkdir(parents=True)
        for number, frame in enumerate(frames_of(video, 24, 64, 80), 1):
            Image.fromarray(frame).save(folder / f"{video}/{number:05d}.jpg")
    for subset, text in lists.items():
        (folder / f"{subset}.csv").write_text(text)
    annotations = {subset: str(folder / f"{subset}.csv") for subset in lists}
    return {"format": "something_v1", "annotations": annotations, "videos": [str(folder)]}


def partial_config(experiments: list[str], media: Path, output: Path) -> dict[str, Any]:
    """Shrink the networks, and keep so few videos that shards are empty and classes are missing from a subset."""
    data = output.with_name("data")
    shutil.rmtree(data, ignore_errors=True)
    config = overlay(load_plan(None, requested=experiments), experiments, media, data)
    few = {"max_reject_fraction": 1.0, "num_shards": 4}

    # Kinetics has three training videos and one validation video.
    (data / "kinetics").mkdir()
    for pattern, count in (("train/aBsEiLiNg01*", 2), ("train/pAnCaKe*", 1), ("val/*/*AirDrum*", 1)):
        for path in sorted(media.glob(f"kinetics_sample/videos/{pattern}"))[:count]:
            shutil.copy(path, data / "kinetics")
    # UCF101 has its complete official lists, and one video in the test set of each split.
    (data / "ucf").mkdir()
    for name, path in zip(("Archery_g01", "Archery_g08", "Biking_g15"), sorted(data.glob("kinetics/*")), strict=False):
        shutil.copy(path, data / "ucf" / f"v_{name}_c01.mp4")

    datasets = {
        "kinetics400": few | {"videos": [str(data / "kinetics")]},
        "ucf101": few | {"videos": [str(data / "ucf")], "annotations": {"splits": str(media / "annotations/ucf101")}},
        "ava": few | partial_ava(sorted(data.glob("kinetics/*")), media, data / "movies"),
        "something_v1": few | partial_something(data / "something"),
    }
    for name in ("jhmdb", "ucf101_24", "something_v2"):
        datasets[name] = few | {"filter": {"total": {"train": 1, "validation": 1}, "each_split": True}}
    # Two videos could share their class, and a dataset with a single class is refused.
    datasets["something_v2"]["filter"]["total"]["train"] = 3

    # AVA keeps its 60 evaluated classes, and takes its proposals from a file.
    del config["protocols"]["ava_boxes_slowfast"]
    config["proposals"] = {name: {"path": str(data / "movies/persons.csv")} for name in ("ava_train", "ava_validation")}
    if "scratch_ava" in experiments:
        del config["experiments"]["scratch_ava"]["objective"]
    for name in {"s3dg_ava", "s3dg_own_boxes_ucf101_24"}.intersection(experiments):
        config["experiments"][name]["objective"] = {"image_depth": 18, "image_width": 4, "image_init": "random"}
    return merged(config, {"output": str(output), "datasets": datasets, "select": experiments})


def run_to_the_report(config: dict[str, Any]) -> None:
    """Run the jobs in this process, which avoids several seconds of startup time per job."""
    plan = load_plan(None, changes=config, requested=[])
    reruns = Reruns(plan)
    reruns.request([plan.layout.report(plan.selected)])
    preflight = Preflight(reruns, print)
    finished = set()

    def run(name: str) -> None:
        if name in finished:
            return
        finished.add(name)
        for upstream in reruns.upstream(name):
            run(upstream)
        if reruns.decide(name).action != "done":
            assert main(reruns.arguments(name, "run-test", 1)) == 0, name
        if name.startswith("manifests/"):
            reruns.manifest_built(name)
            preflight.check()

    run(*reruns.requested)
    assert not reruns.outdated()


@pytest.mark.parametrize("kind", KINDS)
def test_a_target_runs_on_a_few_videos(kind: str, media: Path, output: Path) -> None:
    config = partial_config(KINDS[kind], media, output)
    if "baseline_k400" in KINDS[kind]:
        config["experiments"]["baseline_k400"]["features"] = ["Mixed_5c"]
        config["experiments"]["d3d_k400"]["seeds"] = [0, 1]
    run_to_the_report(config)
    # A footnote says that the two students share their teacher.
    page = (output / "report" / f"{'+'.join(KINDS[kind])}.html").read_text(encoding="utf-8")
    assert ("experiments.teacher_k400.seeds" in page) == ("d3d_k400" in KINDS[kind])


def test_a_published_model_is_evaluated_and_distilled_on_three_of_its_classes(media: Path, output: Path) -> None:
    state = torchvision.models.video.mc3_18().state_dict()
    classes = torchvision.models.video.MC3_18_Weights.DEFAULT.meta["categories"]
    # The model always ranks a class outside the dataset first, and the label of the validation video second.
    state["fc.weight"].zero_()
    for name, bias in (("zumba", 90), ("air drumming", 60), ("flipping pancake", 30)):
        state["fc.bias"][classes.index(name)] = bias
    torch.save(state, output.with_name("mc3.pth"))
    assert main(["weights", "import", "torchvision/mc3_18", f"{output.parent}/mc3.pth", "--root", str(output)]) == 0

    small_clips = {"sampling": {"num_frames": 4, "fps": 15.0, "crop": 32, "resize": [40, 40]}}
    experiments = {
        "public_mc3_18": {"overrides": small_clips},
        "d3d_k400": {"teacher": "public_mc3_18", "overrides": small_clips | {"schedule": {"lr": 1e-9}}},
    }
    config = partial_config(["d3d_k400"], media, output)
    run_to_the_report(merged(config, {"experiments": experiments, "select": list(experiments)}))

    metrics = json.loads((output / "evaluations/public_mc3_18/1-0/five_clips/metrics.json").read_text())["metrics"]
    assert metrics["video_top1"] == 0 and metrics["video_top5"] == 1
    first_step = json.loads((output / "experiments/d3d_k400/1-0/metrics.jsonl").read_text().splitlines()[0])
    assert first_step["distillation"] == pytest.approx((60**2 + 30**2) / 3, rel=0.1)
