"""Test that a training is repeated exactly if something that it reads has changed, and never because of rounding."""

import shutil
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from ledger_entries import decide, update
from safetensors.numpy import load_file, save_file
from tiny_backbones import tiny_backbone
from tiny_lab import ROWS, Lab

from flowdistill.__main__ import main
from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.checksums import digest, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.motion import extract
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import Flags
from pipeline_lib.stages import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.video.shards import Shard


@pytest.fixture
def lab(repository: Path, tmp_path: Path) -> Lab:
    return Lab(repository, tmp_path)


def delete_intermediates(plan: Plan) -> None:
    for folder in ("frames", "motion"):
        shutil.rmtree(plan.layout.root / folder)


def round_differently(monkeypatch: pytest.MonkeyPatch) -> None:
    """Flip the last bit of the flow, as another GPU might."""
    encode = extract.encode_image
    monkeypatch.setattr(extract, "encode_image", lambda image, quality: encode(image ^ 1, quality))


def flow_contents(plan: Plan) -> set[str]:
    return set(map(artifact_digest, plan.layout.root.glob("motion/*/*/*/*.h5")))


@pytest.mark.slow
def test_flow_that_is_rounded_differently_keeps_a_finished_training(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    plan = lab.plan()
    replicate = plan.replicate("teacher_demo")
    name = plan.layout.key(replicate.weights)
    update(plan, replicate.weights)
    weights = replicate.weights.read_bytes()
    flow = flow_contents(plan)

    delete_intermediates(plan)
    round_differently(monkeypatch)
    lab.write_list(ROWS | {"new": ("a", "validation")})
    assert name not in update(plan, *replicate.metrics)
    assert len(flow_contents(plan) - flow) == 2
    assert not Reruns(plan).pending([name])

    # Snakemake also starts the job if it cannot know the inputs in advance, for example after an edit to a teacher.
    assert main(Reruns(plan).arguments(name, "run-test", 1)) == 0
    assert replicate.weights.read_bytes() == weights

    # The training does follow its own videos, and flow that is recomputed on purpose.
    lab.render_video("train0", seed=100)
    assert name in update(plan, replicate.weights)
    assert replicate.weights.read_bytes() != weights
    weights = replicate.weights.read_bytes()
    monkeypatch.undo()
    update(plan, replicate.weights, flags=Flags(forced=frozenset({"extract_motion_on_cpu"})))
    assert replicate.weights.read_bytes() != weights


@pytest.mark.slow
def test_flow_that_is_rounded_differently_keeps_the_checkpoints(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    plan = lab.plan()
    weights = plan.replicate("teacher_demo").weights
    steps = []

    def fail_at_the_end(trainer: Trainer) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises((KeyboardInterrupt, AssertionError)):
        patch.setattr(Trainer, "final_network", fail_at_the_end)
        update(plan, weights)

    delete_intermediates(plan)
    round_differently(monkeypatch)
    run = Trainer.run
    monkeypatch.setattr(Trainer, "run", lambda trainer: steps.append(trainer.step) or run(trainer))
    update(plan, weights)
    assert steps[0] > 0 and weights.is_file()


@pytest.mark.slow
def test_deleted_shards_are_linked_from_a_shared_store_only_when_they_are_needed(lab: Lab) -> None:
    owner = lab.plan({"output": str(lab.folder / "store")})
    update(owner, *owner.replicate("teacher_demo").training_shards)
    plan = lab.plan({"shared_store": str(owner.layout.root)})
    replicate = plan.replicate("teacher_demo")
    update(plan, replicate.weights)

    delete_intermediates(plan)
    assert not Reruns(plan).pending([plan.layout.key(replicate.weights)])
    assert not update(plan, replicate.weights)

    reruns = Reruns(plan)
    reruns.request(replicate.metrics)
    assert sorted(reruns.planned_jobs().values()) == ["evaluate_run", *["restore"] * 4]
    update(plan, *replicate.metrics)
    assert all(path.is_symlink() for path in replicate.training_shards)


def recipe(**values: Any) -> dict[str, Any]:
    return {"recipes": {"mine": values}}


def experiment(**values: Any) -> dict[str, Any]:
    return {"experiments": {"teacher_demo": values}}


EDITS = [
    recipe(steps=3),
    recipe(schedule={"lr": 0.02}),
    recipe(log_every=7),
    recipe(save_every=2),
    recipe(val_every=1),
    recipe(val_every=1, final_weights="best"),
    recipe(sampling={"num_frames": 9}),
    experiment(description="Other words"),
    experiment(model={"options": {"depth_multiplier": 0.125}}),
    experiment(objective={"name": "classification", "label_smoothing": 0.1}),
    {"hardware": {"num_threads": 1}},
    {"motions": {"mine": {"bound": 4.0}}},
    {"frame_formats": {"short64_native": {"jpeg_quality": 70}}},
    {"datasets": {"mine": {"horizontal_flip": "allowed"}}},
]
LISTS = [
    {},
    {"new": ("a", "validation")},
    {"new": ("a", "train")},
    {"train0": ("b", "train")},
    {"validation0": ("b", "validation")},
    {"validation0": ("a", "train")},
]


def training_identities(plan: Plan, experiment: str) -> tuple[str, str]:
    """Return a training's key in the ledger, and the digest that the trainer computes when it runs on its own."""
    replicate = plan.replicate(experiment)
    update(plan, *replicate.training_shards)
    digests = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Stage, "reuse", lambda stage, *record: not digests.append(stage.describe(*record)["digest"]))
        train.run(replicate.training, plan.layout.root, replicate.folder)
    description = decide(plan, replicate.weights).description
    assert description is not None
    return digest(description), digests[0]


@pytest.mark.slow
def test_the_key_and_the_provenance_of_a_training_change_together(lab: Lab) -> None:
    pairs = {training_identities(lab.plan(), "teacher_demo")}
    pairs |= {training_identities(lab.plan(edit), "teacher_demo") for edit in EDITS}

    @settings(max_examples=20, deadline=None, phases=[Phase.generate])
    @given(st.lists(st.sampled_from(EDITS), max_size=2), st.sampled_from(LISTS))
    def check(edits: list[dict[str, Any]], rows: dict[str, tuple[str, str]]) -> None:
        lab.write_list(ROWS | rows)
        pairs.add(training_identities(lab.plan(*edits), "teacher_demo"))
        keys, versions = zip(*pairs, strict=True)
        assert len(set(keys)) == len(set(versions)) == len(pairs)

    check()
    assert len(pairs) > 10

    # Every key of a shard has led to a provenance of its own, so no shard was wrongly taken as up to date.
    layout = lab.plan().layout
    for path in lab.plan().replicate("teacher_demo").training_shards:
        versions = [result["digest"] for result in ledger.read_state(layout, layout.key(path)).results.values()]
        assert len(set(versions)) == len(versions) > 1


@pytest.mark.slow
def test_the_files_of_a_local_backbone_are_in_the_key_and_in_the_provenance(lab: Lab) -> None:
    folder = lab.folder / "backbone"
    model = {"name": "hub", "options": {"backbone": tiny_backbone("vit", folder)}}
    entry = {"description": "A test", "stage": "train_baseline", "dataset": "mine", "frame_format": "short64_native"}
    entry |= {"model": model, "recipe": "mine", "objective": {"name": "classification"}, "protocols": ["two_clips"]}
    plan = lab.plan({"experiments": {"mine": entry}})
    before = training_identities(plan, "mine")

    tensors = load_file(folder / "model.safetensors")
    save_file({name: tensor + 1 for name, tensor in tensors.items()}, folder / "model.safetensors")
    assert not set(before) & set(training_identities(plan, "mine"))


@pytest.mark.slow
def test_a_subset_of_a_detection_dataset_depends_only_on_its_own_boxes(lab: Lab) -> None:
    plan = lab.plan({"datasets": {"mine": {"format": "boxes"}}})

    def subset_digests(moved: str) -> tuple[str, str]:
        rows = [
            f"{name}.mp4,0.2,0.1,0.1,{0.6 if name == moved else 0.5},0.5,{label},{subset}\n"
            for name, (label, subset) in ROWS.items()
        ]
        (lab.folder / "list.csv").write_text("".join(["path,time,x1,y1,x2,y2,label,subset\n", *rows]))
        update(plan, plan.layout.summary("mine"))
        parts = decide(plan, plan.layout.summary("mine")).parts
        return parts["train videos of split 1"], parts["validation videos of split 1"]

    train_videos, validation_videos = zip(*map(subset_digests, ["", "train0", "validation0"]), strict=True)
    assert train_videos[0] == train_videos[2] != train_videos[1]
    assert validation_videos[0] == validation_videos[1] != validation_videos[2]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["farneback", "precomputed"])
def test_flow_images_beside_the_frames_matter_only_to_a_training_that_reads_them(lab: Lab, method: str) -> None:
    def write_images(prefix: str, count: int) -> None:
        for name in ROWS:
            (lab.folder / "videos" / name).mkdir(exist_ok=True)
            for number in range(count):
                image = generator.integers(0, 256, (32, 32), np.uint8)
                cv2.imwrite(str(lab.folder / "videos" / name / f"{prefix}_{number:05d}.jpg"), image)

    generator = np.random.default_rng(0)
    for prefix, count in (("img", 10), ("flow_x", 9), ("flow_y", 9)):
        write_images(prefix, count)
    motion = {"method": method, "parameters": {"written_bound": 20.0} if method == "precomputed" else {}}
    plan = lab.plan({"datasets": {"mine": {"frame_folders": True, "fps": 25}}, "motions": {"mine": motion}})
    weights = plan.replicate("teacher_demo").weights
    update(plan, weights)
    before = weights.read_bytes()

    write_images("flow_x", 9)
    update(plan, plan.layout.summary("mine"), flags=Flags(forced=frozenset({"manifest"})))
    assert (plan.layout.key(weights) in update(plan, weights)) == (method == "precomputed")
    assert (weights.read_bytes() != before) == (method == "precomputed")


# The ledger alone


def record(layout: Layout, videos: str, quality: int, content: str, is_forced: bool = False) -> str:
    """Record a shard with this content for the given videos and settings, and return its lineage."""
    job = ledger.Job("frames/mine/small/000.json", "extract_frames", [], {"quality": quality})
    description = {"parameters": job.parameters, "code": {}, "inputs": {"videos": videos}}
    provenance = {"digest": digest(description), "content": content}
    write_checked_json(layout.root / job.name, {"provenance": provenance})
    ledger.record_result(layout, job, description, [], {}, is_forced)
    return ledger.read_state(layout, job.name).parts[ledger.LINEAGE]


def test_a_lineage_changes_with_the_settings_or_on_purpose_but_not_with_the_videos(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    first = record(layout, "ab", 90, "original")
    assert record(layout, "ab", 90, "rounded differently") == first
    assert record(layout, "abc", 90, "with another video") == first
    assert record(layout, "abc", 90, "with another video", is_forced=True) == first
    assert record(layout, "abc", 70, "with another video") != first
    assert record(layout, "abcd", 90, "with two more videos") == first

    forced = record(layout, "abcd", 90, "after an upgrade", is_forced=True)
    assert forced != first
    assert record(layout, "abcde", 90, "with three more videos") == forced


def test_notes_beside_a_stored_version_neither_get_lost_nor_stand_in_for_it(lab: Lab) -> None:
    original, edited = lab.plan(), lab.plan({"frame_formats": {"short64_native": {"jpeg_quality": 50}}})
    shard = original.layout.frames("mine", "short64_native", "000")
    update(original, shard)
    notes = ledger.version_folder(shard, ledger.current_digest(shard)) / "notes.txt"
    update(edited, shard)
    notes.write_text("These frames were checked by hand.")

    update(original, shard)
    assert notes.is_file()
    shard.unlink()
    assert update(original, shard) and shard.is_file()


def test_a_forced_job_keeps_what_an_interrupted_one_has_hidden(lab: Lab) -> None:
    original, edited = lab.plan(), lab.plan({"frame_formats": {"short64_native": {"jpeg_quality": 50}}})
    shard = original.layout.frames("mine", "short64_native", "000")
    update(original, shard)
    job = Reruns(original).job(original.layout.key(shard))
    ledger.begin_forced(original.layout, job, decide(original, shard).description)

    update(edited, shard)
    update(edited, shard, flags=Flags(forced=frozenset({"extract_frames"})))
    assert decide(original, shard).action == "restore"


def test_a_new_video_brings_back_only_the_deleted_shards_that_a_job_reads(lab: Lab) -> None:
    plan = lab.plan()
    replicate = plan.replicate("teacher_demo")
    update(plan, replicate.weights)
    delete_intermediates(plan)

    lab.write_list(ROWS | {"new": ("a", "validation")})
    assert update(plan, replicate.weights) == ["manifests/mine/summary.json"]
    assert not Reruns(plan).pending([plan.layout.key(replicate.weights)])

    # The shard that is needed later has the new video.
    update(plan, *replicate.training_shards)
    assert any("new" in Shard(path).index for path in plan.layout.root.glob("motion/*/*/*/*.h5"))
    assert not update(plan, replicate.weights)
