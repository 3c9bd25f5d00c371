"""Check that ``verify`` and the consuming stages detect bit flips and truncation in every kind of artifact."""

import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import h5py
import pytest
import yaml
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from ledger_entries import decide, run_jobs

from flowdistill.__main__ import main
from flowdistill.workflow import verify as verification
from flowdistill.workflow.verify import check_file, verify
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.stage import sidecar_path
from pipeline_lib.artifacts.tables import check_table
from pipeline_lib.config.job_specs import FeaturesSpec
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.evaluation.features import store_features
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.index import build_index
from pipeline_lib.manifest.build import build_manifest, list_videos
from pipeline_lib.models.io import load_weights
from pipeline_lib.motion.extract import extract_motion
from pipeline_lib.objectives.modist.strength_stage import measure_strength
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.report.build import write_report
from pipeline_lib.report.collect import collect
from pipeline_lib.synthetic.stage import generate
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.training.checkpoints import Checkpoints
from pipeline_lib.training.train import train
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.shards import Shard

pytestmark = pytest.mark.slow

OVERLAY = """
datasets:
  synthetic: {synthetic: {num_train: 6, num_validation: 4, num_frames: 10, short_side: 32}, num_shards: 1}
frame_formats:
  short64_native: {short_side: 32, jpeg_quality: 90}
motions:
  farneback: {method: farneback, frame_offset: 1, bound: 8.0, jpeg_quality: 95}
recipes:
  demo_flow:
    schedule: {name: step, lr: 0.01, milestones: [1], gamma: 0.1}
    steps: 2
    global_batch_size: 2
    precise_bn_batches: 0
    sampling: {num_frames: 8, crop: 32, short_side: [32, 32]}
    save_every: 1
    log_every: 1
experiments:
  teacher_demo: {motion: farneback, model: {options: {depth_multiplier: 0.0625}}}
targets:
  one: {description: One, experiments: [teacher_demo]}
"""


@dataclass(frozen=True)
class Project:
    """A small project in which every stage has run."""

    layout: Layout
    plan: Plan

    def index(self) -> object:
        index = build_index(self.layout, "synthetic", "short64_native", "farneback", 1, 1, "train", True)
        return {name: list(value) if isinstance(value, Column) else value for name, value in vars(index).items()}


def make_project(root: Path) -> Project:
    overlay = root / "one.yaml"
    overlay.write_text(yaml.safe_dump({**yaml.safe_load(OVERLAY), "output": str(root / "output")}))
    plan = load_plan(Path(__file__).parents[4], [overlay])
    layout = plan.layout
    dataset = plan.configuration.datasets["synthetic"]
    generate("synthetic", dataset.synthetic, layout.media_folder("synthetic"), 2)  # type: ignore[arg-type]
    build_manifest(plan.manifest("synthetic"), layout.manifest_folder("synthetic"), 1)
    frames = layout.frames("synthetic", "short64_native", "000")
    extract_frames(plan.frames("synthetic", "short64_native"), layout.shard_list("synthetic", "000"), frames, 2)
    path_parts = ("synthetic", "short64_native", "farneback", "000")
    extract_motion(plan.motion(*path_parts[:3]), frames, layout.motion(*path_parts), 1)
    measure_strength(layout.motion(*path_parts), layout.strength(*path_parts))
    replicate = plan.replicate("teacher_demo")
    train(replicate.training, layout.root, replicate.folder)
    evaluate(replicate.evaluation("two_clips"), layout.root, replicate.scores("two_clips").parent, 1)
    features = FeaturesSpec(**dict(replicate.evaluation("two_clips")), endpoints=["Mixed_5c"])
    store_features(features, layout.root, layout.features(*RUN, "two_clips"), 0)
    write_report(plan.report("one"), layout.root, layout.report("one"))
    # Add a checkpoint, as an unfinished training run would leave it.
    Checkpoints(replicate.folder / "checkpoints", "origin", 2).save(1, {"step": 1})
    return Project(layout, plan)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Project:
    return make_project(tmp_path_factory.mktemp("whole"))


RUN = ("teacher_demo", "1", "0")
PLACE = ("synthetic", "short64_native", "farneback", "000")
# For each kind of artifact, its location and the function with which downstream stages read it.
KINDS: dict[str, tuple[Callable[[Layout], Path], Callable[[Project, Path], object] | None]] = {
    "frames": (lambda at: at.frames(*PLACE[:2], "000"), lambda _, path: Shard(path).verify()),
    "motion": (lambda at: at.motion(*PLACE), lambda _, path: Shard(path).verify()),
    "strength": (lambda at: at.strength(*PLACE), lambda _, path: check_table(path)),
    "manifest": (lambda at: at.manifest("synthetic"), lambda project, _: project.index()),
    "summary": (lambda at: at.summary("synthetic"), lambda project, _: project.index()),
    "shard list": (lambda at: at.shard_list("synthetic", "000"), lambda _, path: read_shard_list(path)),
    "weights": (lambda at: at.weights(*RUN), lambda _, path: load_weights(path)),
    "log": (
        lambda at: at.training_log(*RUN),
        lambda project, _: collect(project.plan.report("one"), project.layout.root).logs,
    ),
    "specification": (lambda at: at.experiment(*RUN) / "specification.json", None),
    "scores": (lambda at: at.scores(*RUN, "two_clips"), lambda _, path: list(ScoreFile(path).blocks())),
    "metrics": (
        lambda at: at.metrics(*RUN, "two_clips"),
        lambda project, _: collect(project.plan.report("one"), project.layout.root).results,
    ),
    "features": (lambda at: at.features(*RUN, "two_clips"), lambda _, path: check_table(path)),
    "report": (lambda at: at.report("one"), None),
    "checkpoint": (lambda at: at.experiment(*RUN) / "checkpoints/step_000000001.pt", None),
    "synthetic video": (
        lambda at: at.media_folder("synthetic") / "train/train_000000.mp4",
        lambda project, _: list_videos("synthetic", project.plan.dataset("synthetic")),
    ),
    "synthetic list": (
        lambda at: at.media_list("synthetic", "train"),
        lambda project, _: list_videos("synthetic", project.plan.dataset("synthetic")),
    ),
    "sidecar": (lambda at: sidecar_path(at.summary("synthetic")), None),
}


def damaged(content: bytes, data: st.DataObject) -> bytes:
    """Corrupt ``content`` with one to three bit flips, a truncation, or a zeroed sector."""
    how = data.draw(st.sampled_from(["flip", "flip", "flip", "cut", "zero"]), label="how")
    where = data.draw(st.integers(0, len(content) - 1), label="where")
    if how == "cut":
        return content[:where]
    changed = bytearray(content)
    if how == "zero":
        changed[where : where + 512] = bytes(len(changed[where : where + 512]))
        return bytes(changed)
    for _ in range(data.draw(st.integers(1, 3), label="bits")):
        offset = data.draw(st.integers(0, len(content) - 1), label="byte")
        changed[offset] ^= 1 << data.draw(st.integers(0, 7), label="bit")
    return bytes(changed)


def test_an_intact_project_passes_and_every_kind_of_artifact_is_checked(
    project: Project, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["verify", str(project.layout.root), "--cores", "1"]) == 0
    text = capsys.readouterr().out
    num_files = sum(
        path.is_file() and path.name[0] != "." and "tensorboard" not in path.parts and ".cost" not in path.suffixes
        for path in project.layout.root.rglob("*")
    )
    assert f"{num_files} files" in text and "0 corrupt, 0 missing" in text and "no checksum" not in text
    # Without sidecars, the checksums inside the artifacts are used.
    monkeypatch.setattr(verification, "_recorded_digests", lambda paths: {})
    actual = verify(project.layout.root, 1)
    assert actual.is_sound and {path.suffix for path in actual.paths("unchecked")} == {".mp4", ".csv", ".html"}


@pytest.mark.parametrize("kind", KINDS)
def test_corruption_is_detected_by_verify_and_by_the_consuming_stage(kind: str, project: Project) -> None:
    location, read = KINDS[kind]
    path, root = location(project.layout), project.layout.root
    content = path.read_bytes()
    whole = None if read is None else read(project, path)
    digests = verification._recorded_digests(sorted(root.rglob("*.json")))

    @settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.data())
    def check(data: st.DataObject) -> None:
        changed = damaged(content, data)
        # A sidecar's checksum covers its JSON value, which excludes the trailing newline.
        if changed == content or (kind == "sidecar" and changed == content.rstrip()):
            return
        path.write_bytes(changed)
        actual = check_file(root, path, digests.get(path))
        assert actual[0] == "corrupt" and "\n" not in actual[1]
        if read is None:
            return
        try:
            again = read(project, path)
        except CorruptFileError as error:
            text = str(error)
            assert str(path) in text and "corrupt" in text and "Traceback" not in text and "\n" not in text
        else:
            # The corrupted bytes are never read.
            assert repr(again) == repr(whole)

    try:
        check()
    finally:
        path.write_bytes(content)


def test_a_corrupt_shard_fails_the_stage_with_its_path_the_video_and_a_fix(
    project: Project, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root = tmp_path / "output"
    shutil.copytree(project.layout.root, root)
    plan = load_plan(Path(__file__).parents[4], [project.layout.root.parent / "one.yaml"], {"output": str(root)})
    layout = plan.layout
    frames, motion = layout.frames(*PLACE[:2], "000"), layout.motion(*PLACE)
    video = Shard(frames).videos[3]
    content = bytearray(frames.read_bytes())
    frame = bytes(Shard(frames).read(3, 2, 3)[0])
    content[content.index(frame) + len(frame) // 2] ^= 4
    frames.write_bytes(content)
    motion.unlink()
    with pytest.raises(CorruptFileError) as raised:
        extract_motion(plan.motion(*PLACE[:3]), frames, motion, 1, max_failed_fraction=1.0)
    message = str(raised.value)
    assert message.startswith(f"{frames} is corrupt: video {video.id}, frame 2: ")
    assert raised.value.path == frames
    assert not motion.exists()
    # A data loader worker gives the same message, without its traceback.
    replicate = plan.replicate("teacher_demo")
    shutil.copy(project.layout.motion(*PLACE), motion)
    with h5py.File(motion, "r+") as file:
        file["blob"][...] = file["blob"][...] ^ 1
    for num_workers in (0, 1):
        with pytest.raises(UserError) as told:
            train(replicate.training, root, tmp_path / f"run{num_workers}", num_workers)
        assert isinstance(told.value.__cause__ or told.value, CorruptFileError)
        assert f"{motion} is corrupt: video " in str(told.value) and "Traceback" not in str(told.value)
    # verify reports both files, and the command that removes them so that they are recomputed.
    frames_path = os.fspath(frames)
    assert main(["verify", str(root), "--cores", "2"]) == 1
    text = capsys.readouterr().out
    assert f"{frames_path}: video {video.id}, frame 2" in text and f"{motion}: video " in text
    assert f"rm -- {frames} {motion}" in text
    assert "2 corrupt, 0 missing" in text


def test_an_artifact_with_unreadable_provenance_is_recomputed(project: Project, tmp_path: Path) -> None:
    root = tmp_path / "output"
    shutil.copytree(project.layout.root, root)
    plan = load_plan(Path(__file__).parents[4], [project.layout.root.parent / "one.yaml"], {"output": str(root)})
    frames, motion = plan.layout.frames(*PLACE[:2], "000"), plan.layout.motion(*PLACE)
    run_jobs(plan, motion)
    assert decide(plan, frames).action == "done"
    os.truncate(frames, frames.stat().st_size // 2)
    assert (decide(plan, frames).action, decide(plan, motion).action) == ("run", "done")


def test_missing_companion_files_are_reported(project: Project, tmp_path: Path) -> None:
    root = tmp_path / "output"
    shutil.copytree(project.layout.root, root)
    layout = Layout(root)
    gone = [layout.metrics(*RUN, "two_clips"), layout.manifest("synthetic"), layout.training_log(*RUN)]
    for path in gone:
        path.unlink()
    actual = verify(root, 1)
    assert actual.paths("missing") == sorted(gone) and not actual.paths("corrupt")
    assert verify(root / "evaluations", 1).paths("missing") == gone[:1]


def test_a_missing_or_unrelated_folder_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", str(tmp_path / "absent")]) == 2
    assert str(tmp_path / "absent") in capsys.readouterr().err
    (tmp_path / "notes.txt").write_text("nothing of ours")
    assert main(["verify", str(tmp_path)]) == 2
    message = capsys.readouterr().err
    assert str(tmp_path) in message and "artifacts" in message
