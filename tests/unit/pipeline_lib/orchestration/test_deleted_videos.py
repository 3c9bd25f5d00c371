"""Test that deleted videos never cost finished work, and that a kept manifest makes them unnecessary."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from ledger_entries import update
from tiny_lab import ROWS, Lab

from flowdistill.__main__ import main
from pipeline_lib.artifacts import fingerprint
from pipeline_lib.artifacts.provenance import artifact_digest, read_record
from pipeline_lib.config.data import check_data
from pipeline_lib.evaluation.timing import time_inference
from pipeline_lib.manifest.losses import Losses
from pipeline_lib.orchestration.checks.preflight import Preflight
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import Flags
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.shards import Shard


def dataset(**values: Any) -> dict[str, Any]:
    return {"datasets": {"mine": values}}


KEEP = dataset(keep_manifest=True)
FORCE_MANIFEST = Flags(forced=frozenset({"manifest"}))


def frames(plan: Plan) -> list[Path]:
    return plan.replicate("teacher_demo").training_shards[:2]


def pending(plan: Plan, flags: Flags | None = None) -> list[str]:
    """Check the jobs of the frames as the workflow does before it starts, and return them."""
    check_data("The test", ["mine"], plan.configuration.datasets)
    reruns = Reruns(plan, flags)
    reruns.request(frames(plan))
    preflight = Preflight(reruns, print)
    preflight.check()
    if not reruns.flags.is_dry_run:
        preflight.record_lost_videos()
    return list(reruns.planned_jobs())


@pytest.fixture
def lab(repository: Path, tmp_path: Path) -> Lab:
    lab = Lab(repository, tmp_path)
    plan = lab.plan()
    update(plan, *frames(plan))
    return lab


@pytest.mark.parametrize("patterns", [["videos/train0.mp4"], ["videos/*"], ["videos"], ["videos", "list.csv"]])
def test_deleted_videos_stop_the_run_until_the_manifest_is_kept(lab: Lab, patterns: list[str]) -> None:
    for path in [path for pattern in patterns for path in lab.folder.glob(pattern)]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    with pytest.raises(UserError, match=r"datasets\.mine\.keep_manifest"):
        pending(lab.plan())
    assert not pending(lab.plan(KEEP))
    assert not pending(lab.plan(KEEP, dataset(videos=[])))


@pytest.mark.parametrize(
    ("pattern", "is_kept"),
    [("videos/new.mp4", False), ("videos/train0.mp4", True), ("videos/*", True), ("videos", True)],
)
def test_gc_removes_only_the_frames_that_can_be_extracted_again(lab: Lab, pattern: str, is_kept: bool) -> None:
    shards = frames(lab.plan())
    for path in list(lab.folder.glob(pattern)):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    configfile = lab.folder / "lab.yaml"
    configfile.write_text(json.dumps(lab.changes()))

    assert main(["gc", "--intermediates", "--yes", "--configfile", str(configfile)]) == 0
    assert [shard.exists() for shard in shards] == [is_kept, is_kept]


@pytest.mark.parametrize("name", ["mine", "synthetic", "kinetics400"])
def test_gc_without_the_config_file_keeps_the_frames_of_deleted_videos(lab: Lab, name: str) -> None:
    """Without the lab's file, its dataset is either unknown, or mistaken for a preset of the same name."""
    settings = lab.changes()["datasets"]["mine"] | {"synthetic": None}
    plan = lab.plan({"datasets": {name: settings}, "experiments": {"teacher_demo": {"dataset": name}}})
    shards = frames(plan)
    update(plan, *shards)
    shutil.rmtree(lab.folder / "videos")

    options = ["--project", str(lab.repository), "--set", f"output={plan.layout.root}"]
    assert main(["gc", "--intermediates", "--yes", *options]) == 0
    assert all(shard.exists() for shard in shards)


def gc(lab: Lab, *options: str) -> None:
    configfile = lab.folder / "lab.yaml"
    configfile.write_text(json.dumps(lab.changes()))
    assert main(["gc", "--yes", "--configfile", str(configfile), *options]) == 0


def dangle(video: Path) -> None:
    video.unlink()
    video.symlink_to("nowhere.mp4")


DAMAGES = {
    "dangling": dangle,
    "empty": lambda video: video.write_bytes(b""),
    "truncated": lambda video: video.write_bytes(video.read_bytes()[:20]),
    "zeroed": lambda video: video.write_bytes(bytes(video.stat().st_size)),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_an_unreadable_video_counts_as_deleted(lab: Lab, damage: str) -> None:
    DAMAGES[damage](lab.folder / "videos/train0.mp4")
    problem = "disappeared" if damage == "dangling" else "changed"
    with pytest.raises(UserError, match=rf"{problem}.*a \(1 of 4\).*keep_manifest"):
        pending(lab.plan())
    gc(lab, "--intermediates")
    assert all(shard.exists() for shard in frames(lab.plan()))
    gc(lab, "--intermediates", "--set", "allow_data_loss=true")
    assert not any(shard.exists() for shard in frames(lab.plan()))


@pytest.mark.parametrize("purged", ["manifests", ".jobs/manifests", "manifests/mine/shards", ".jobs/frames"])
def test_a_missing_record_is_no_evidence_that_the_videos_exist(lab: Lab, purged: str) -> None:
    shutil.rmtree(lab.folder / "output" / purged)
    (lab.folder / "videos/train0.mp4").unlink()
    with pytest.raises(UserError, match="keep_manifest"):
        pending(lab.plan())
    gc(lab, "--intermediates")
    assert all(shard.exists() for shard in frames(lab.plan()))


def test_gc_removes_a_superseded_shard_only_if_its_own_videos_exist(lab: Lab) -> None:
    def num_shards() -> int:
        return sum(path.is_file() for path in lab.folder.glob("output/frames/**/*.h5"))

    lab.write_list(ROWS | {"new": ("a", "train")})
    update(lab.plan(), *frames(lab.plan()))
    assert num_shards() == 3
    gc(lab)
    assert num_shards() == 2

    (lab.folder / "videos/new.mp4").unlink()
    lab.write_list(ROWS)
    update(lab.plan(), *frames(lab.plan()))
    gc(lab)
    assert num_shards() == 3


def test_another_list_does_not_replace_the_manifest_of_deleted_videos(lab: Lab) -> None:
    for name in ROWS:
        (lab.folder / f"videos/{name}.mp4").unlink()
    lab.write_list({"new": ("a", "train")})
    with pytest.raises(UserError, match="keep_manifest"):
        pending(lab.plan())


def test_a_replaced_video_does_not_stop_the_run(lab: Lab) -> None:
    lab.render_video("train0", seed=100)
    assert pending(lab.plan())


def test_a_video_is_dropped_if_its_row_is_removed_or_the_loss_is_allowed(lab: Lab) -> None:
    (lab.folder / "videos/train0.mp4").unlink()
    with pytest.raises(UserError, match="allow_data_loss"):
        pending(lab.plan(), FORCE_MANIFEST)
    assert pending(lab.plan({"allow_data_loss": True}))
    lab.write_list({name: row for name, row in ROWS.items() if name != "train0"})
    assert pending(lab.plan())


def test_moved_and_added_videos_do_not_stop_the_run(lab: Lab) -> None:
    (lab.folder / "videos").rename(lab.folder / "moved")
    (lab.folder / "moved/new.mp4").rename(lab.folder / "moved/newer.mp4")
    assert pending(lab.plan(dataset(videos=[str(lab.folder / "moved")])))


@pytest.mark.parametrize(("num_deleted", "stops"), [(1, False), (4, True), (8, True)])
def test_a_dataset_without_annotations_may_lose_only_a_few_videos(
    repository: Path, tmp_path: Path, num_deleted: int, stops: bool
) -> None:
    lab = Lab(repository, tmp_path)
    (tmp_path / "videos/new.mp4").unlink()
    videos = []
    for name, (label, _) in ROWS.items():
        (tmp_path / "videos" / label).mkdir(exist_ok=True)
        videos.append((tmp_path / "videos" / f"{name}.mp4").rename(tmp_path / "videos" / label / f"{name}.mp4"))
    as_folder = dataset(format="folder", annotations={"train": None})
    update(lab.plan(as_folder), *frames(lab.plan(as_folder)))

    for video in videos[:num_deleted]:
        video.unlink()
    if stops:
        with pytest.raises(UserError, match="keep_manifest"):
            pending(lab.plan(as_folder))
    else:
        assert pending(lab.plan(as_folder))
    assert not pending(lab.plan(as_folder, KEEP))


def class_folders(lab: Lab, sizes: dict[str, int]) -> dict[str, Any]:
    """Replace a lab's videos by a folder per class, and return the settings that read them."""
    shutil.rmtree(lab.folder / "videos")
    names = [f"{label}/{label}{index}x" for label, size in sizes.items() for index in range(size)]
    for seed, name in enumerate(names):
        (lab.folder / "videos" / name).parent.mkdir(parents=True, exist_ok=True)
        lab.render_video(name, seed)
    return dataset(format="folder", annotations={"train": None}, infer_groups=False, probe="headers")


def test_small_losses_are_reported_and_add_up_until_they_are_confirmed(
    repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lab = Lab(repository, tmp_path)
    as_folder = class_folders(lab, {"a": 15, "b": 15})
    summary = lab.plan().layout.summary("mine")
    update(lab.plan(as_folder), summary)

    def purge(name: str, *edits: dict[str, Any]) -> str:
        (tmp_path / f"videos/{name}x.mp4").unlink(missing_ok=True)
        plan = lab.plan(as_folder, *edits)
        capsys.readouterr()
        pending(plan)
        output = capsys.readouterr().out
        update(plan, summary)
        return output

    assert "a (1 of 15)" in purge("a/a0")
    assert "2 of 30" in purge("b/b0")
    with pytest.raises(UserError, match=r"3 of 30.*a \(2 of 15\), b \(1 of 15\).*allow_data_loss"):
        purge("a/a1")

    # A dry run reports the loss but does not confirm it, and a video that has come back no longer counts.
    pending(lab.plan(as_folder, {"allow_data_loss": True}), Flags(is_dry_run=True))
    assert "3 of 30" in capsys.readouterr().out
    lab.render_video("b/b0x", seed=15)
    assert "2 of 30" in purge("a/a1")

    assert "3 of 30" in purge("a/a2", {"allow_data_loss": True})
    assert "1 of 27" in purge("b/b1")


def test_a_class_that_vanishes_stops_the_run_however_small_it_is(repository: Path, tmp_path: Path) -> None:
    lab = Lab(repository, tmp_path)
    as_folder = class_folders(lab, {"a": 5, "b": 5, "rare": 1})
    update(lab.plan(as_folder), *frames(lab.plan(as_folder)))

    (tmp_path / "videos/rare").rename(tmp_path / "videos/renamed")
    assert pending(lab.plan(as_folder))
    shutil.rmtree(tmp_path / "videos/renamed")
    with pytest.raises(UserError, match=r"rare \(1 of 1"):
        pending(lab.plan(as_folder))


@pytest.mark.parametrize(
    ("sizes", "lost", "stops"),
    [
        ([50, 50], [3, 2], False),
        ([50, 50], [3, 3], True),
        ([96, 4], [0, 1], False),
        ([96, 4], [0, 2], True),
        ([5000, 5000], [50, 50], False),
        ([5000, 5000], [50, 51], True),
    ],
)
def test_a_loss_needs_confirmation_if_it_is_large_by_any_measure(
    sizes: list[int], lost: list[int], stops: bool
) -> None:
    labels = {f"{label}/{index}": [str(label)] for label, size in enumerate(sizes) for index in range(size)}
    gone = [f"{label}/{index}" for label, count in enumerate(lost) for index in range(count)]
    assert Losses(labels, gone).needs_confirmation == stops


def test_a_namesake_in_another_class_folder_does_not_stand_in_for_a_video(repository: Path, tmp_path: Path) -> None:
    lab = Lab(repository, tmp_path)
    (tmp_path / "videos/new.mp4").unlink()
    for index, (name, (label, _)) in enumerate(ROWS.items()):
        (tmp_path / "videos" / label).mkdir(exist_ok=True)
        (tmp_path / "videos" / f"{name}.mp4").rename(tmp_path / "videos" / label / f"{index // 2}.mp4")
    as_folder = dataset(format="folder", annotations={"train": None}, infer_groups=False)
    update(lab.plan(as_folder), *frames(lab.plan(as_folder)))

    for name in ("a/0", "a/1", "b/2", "b/3"):
        (tmp_path / f"videos/{name}.mp4").unlink()
    with pytest.raises(UserError, match=r"4 of 8.*keep_manifest"):
        pending(lab.plan(as_folder))


def test_a_truncated_video_stops_the_run_even_if_videos_are_not_probed(repository: Path, tmp_path: Path) -> None:
    lab = Lab(repository, tmp_path)
    unprobed = dataset(probe="none")
    update(lab.plan(unprobed), *frames(lab.plan(unprobed)))

    # A new manifest would record the new size, after which `gc` would take the video for intact.
    DAMAGES["truncated"](tmp_path / "videos/train0.mp4")
    with pytest.raises(UserError, match="keep_manifest"):
        pending(lab.plan(unprobed))
    assert pending(lab.plan(unprobed, {"allow_data_loss": True}))


def test_a_lost_shard_needs_only_its_own_videos(lab: Lab) -> None:
    plan = lab.plan(KEEP)
    frames(plan)[0].unlink()
    (lab.folder / "videos").rename(lab.folder / "backup")
    with pytest.raises(UserError, match=r"000\.h5"):
        pending(plan)

    (lab.folder / "videos").mkdir()
    for name in ROWS:
        if f"{name}.mp4" in plan.layout.shard_list("mine", "000").read_text():
            shutil.copy(lab.folder / "backup" / f"{name}.mp4", lab.folder / "videos")
    assert pending(plan) == update(plan, *frames(plan)) == [plan.layout.key(frames(plan)[0])]


def download_again(lab: Lab, name: str, old: bytes = b"Ip", new: bytes = b"Ip XCOPY=2") -> None:
    """Change the header of a video, by default in a way that does not affect its frames."""
    video = lab.folder / f"videos/{name}.mp4"
    video.write_bytes(video.read_bytes().replace(old, new, 1))


@pytest.mark.parametrize("has_same_frames", [pytest.param(True, marks=pytest.mark.slow), False])
def test_a_lost_shard_is_extracted_from_new_copies_if_the_user_accepts_them(
    lab: Lab, has_same_frames: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = lab.plan(KEEP)
    replicate = plan.replicate("teacher_demo")
    update(plan, replicate.weights)
    weights = replicate.weights.read_bytes()
    shard = next(path for path in frames(plan) if "train0" in Shard(path).index)
    flow = plan.layout.motion("mine", "short64_native", "mine", shard.stem)
    original = artifact_digest(shard), artifact_digest(flow)

    shard.unlink()
    if not has_same_frames:
        lab.render_video("train0", seed=100)
    download_again(lab, "train0")
    with pytest.raises(UserError, match=r"changed.*train0.*allow_data_loss") as error:
        pending(plan)
    assert "gone" not in str(error.value)

    accepting = lab.plan(KEEP, {"allow_data_loss": True})
    assert pending(accepting)
    update(accepting, shard, replicate.weights)
    assert list(read_record(shard)["new_copies"]) == ["train0"] and not Shard(shard).rejected
    assert ((artifact_digest(shard), artifact_digest(flow)) == original) == has_same_frames
    assert artifact_digest(shard) in read_record(flow)["inputs"].values()
    assert not update(plan, shard, replicate.weights) and replicate.weights.read_bytes() == weights

    reruns = Reruns(plan)
    reruns.request([replicate.weights])
    capsys.readouterr()
    Preflight(reruns, print).warn_about_data()
    assert "train0" in capsys.readouterr().out


@pytest.mark.parametrize(("old", "new"), [(b"YUV4MPEG2", b"<html>"), (b"F25:1", b"F5:1")])
def test_another_file_is_not_accepted_as_a_new_copy(lab: Lab, old: bytes, new: bytes) -> None:
    plan = lab.plan(KEEP, {"allow_data_loss": True})
    shard = next(path for path in frames(plan) if "train0" in Shard(path).index)
    shard.unlink()
    download_again(lab, "train0", old, new)
    assert main(Reruns(plan).arguments(plan.layout.key(shard), "run-test", 1)) != 0
    assert not shard.exists()


def test_a_kept_manifest_survives_an_update_and_the_loss_of_its_token(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = fingerprint.read_lock()
    lock["versions"]["manifest"] += 1
    monkeypatch.setattr(fingerprint, "read_lock", lambda: lock)
    assert pending(lab.plan())

    shutil.rmtree(lab.folder / "videos")
    plan = lab.plan(KEEP)
    assert not pending(plan)
    next(plan.layout.root.glob(".jobs/manifests/mine/summary.json/done-*")).unlink()
    update(plan, *frames(plan))
    assert not pending(plan)


def test_a_kept_manifest_refuses_every_change_that_it_would_ignore(lab: Lab) -> None:
    with pytest.raises(UserError, match="forced"):
        pending(lab.plan(KEEP), FORCE_MANIFEST)
    with pytest.raises(UserError, match="min_frames"):
        pending(lab.plan(KEEP, dataset(min_frames=9)))
    with pytest.raises(UserError, match="no complete manifest"):
        pending(lab.plan(KEEP, {"output": str(lab.folder / "other")}))
    lab.write_list(ROWS | {"train0": ("b", "train")})
    with pytest.raises(UserError, match=r"list\.csv"):
        pending(lab.plan(KEEP))


@pytest.mark.slow
def test_training_without_the_videos_gives_the_same_weights(lab: Lab) -> None:
    reference = lab.plan({"output": str(lab.folder / "reference")})
    expected = reference.replicate("teacher_demo").weights
    update(reference, expected)

    shutil.rmtree(lab.folder / "videos")
    (lab.folder / "list.csv").unlink()
    subset = {"datasets": {"part": {"subset_of": "mine", "filter": {"total": {"train": 2}}}}}
    experiment = {"extends": "teacher_demo", "dataset": "part", "init_from": "teacher_demo"}
    plan = lab.plan(KEEP, subset, {"experiments": {"tuned": experiment}})
    update(plan, *plan.results("teacher_demo"), *plan.results("tuned"))

    assert artifact_digest(plan.replicate("teacher_demo").weights) == artifact_digest(expected)
    assert time_inference(plan.timing("teacher_demo"), plan.layout.root) == {"networks": {}}


@pytest.mark.slow
def test_fine_tuning_on_another_dataset_needs_neither_the_videos_nor_the_shards(lab: Lab) -> None:
    update(lab.plan(), lab.plan().replicate("teacher_demo").weights)
    (lab.folder / "other").mkdir()
    other = Lab(lab.repository, lab.folder / "other").changes()["datasets"]["mine"]
    for folder in ("videos", "output/frames", "output/motion"):
        shutil.rmtree(lab.folder / folder)

    tuned = {"extends": "teacher_demo", "dataset": "other", "init_from": "teacher_demo"}
    plan = lab.plan(KEEP, {"datasets": {"other": other}, "experiments": {"tuned": tuned}})
    check_data("The test", plan.datasets_behind("tuned"), plan.configuration.datasets)
    reruns = Reruns(plan)
    reruns.request([plan.layout.report("tuned")])
    Preflight(reruns, print).check()
    assert {Path(name).parts[1] for name in update(plan, plan.layout.report("tuned"))} == {
        "other",
        "tuned",
        "tuned.html",
    }
