import os
import re
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import simplejpeg
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from packed_set import PackedSet, tiny_teacher, tiny_training
from rawframes import denseflow_bytes, write_raw_frames

from pipeline_lib.artifacts.layout import BOXES, Layout
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Motion
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec, MotionSpec
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.precomputed import pack_motion, read_flow, resized_flow
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.training.train import train
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video import extract_frames as frames_stage
from pipeline_lib.video.content import FrameFolder, file_identity, frames_digest, read_frame_folder, read_shard_list
from pipeline_lib.video.decode import DecodingError
from pipeline_lib.video.extract_frames import extract_frames, extract_video
from pipeline_lib.video.flow_folders import flow_digest, flow_images
from pipeline_lib.video.probe import probe_file
from pipeline_lib.video.shards import Shard

NAME, FORMAT, MOTION = "own", "short36", "exact"
KIND = Motion(method="precomputed", parameters={"written_bound": 20.0})
CLIPS = {"a/one": ("abseiling.mp4", 0.0), "a/two": ("abseiling.mp4", 2.0), "b/one": ("airdrum.mp4", 0.0)}


@pytest.fixture(scope="module")
def tree(media: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("tree")
    for name, (clip, start) in CLIPS.items():
        write_raw_frames(media / "clips" / clip, root / name, start=start)
    return root


@pytest.fixture
def one(tree: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(tree / "a" / "one", tmp_path / "one"))


def dataset(tree: Path, **changes: Any) -> DatasetConfig:
    return DatasetConfig(**{"format": "rawframes", "videos": [str(tree)], "num_shards": 1, "fps": 25.0} | changes)


def packed(tree: Path, root: Path, frames: FrameFormat | None = None, **changes: Any) -> Layout:
    """Build the manifest, frame shards and motion shards for a folder tree."""
    layout = Layout(root)
    build_manifest(ManifestSpec(name=NAME, dataset=dataset(tree, **changes)), layout.manifest_folder(NAME), 1)
    path, listed = layout.frames(NAME, FORMAT, "000"), layout.shard_list(NAME, "000")
    spec = FramesSpec(dataset=NAME, frame_format=FORMAT, frames=frames or FrameFormat(), on_decode_error="reject")
    extract_frames(spec, listed, path, 1)
    motion = MotionSpec(dataset=NAME, frame_format=FORMAT, motion=MOTION, motion_kind=KIND, device="cpu")
    pack_motion(motion, path, listed, layout.motion(NAME, FORMAT, MOTION, "000"), 2)
    return layout


@pytest.mark.slow
@pytest.mark.media
def test_raw_frames_and_flow_train_a_teacher_and_a_student_without_videos(tree, tmp_path):
    lists = {
        "train": "a/one 12 0\n a/two 11 0\nb/one 12 1\n",
        "validation": "b/one 12 1\na/one 15 0\n",
        "labels": "x\ny\n",
    }
    for name, text in lists.items():
        (tmp_path / f"{name}.txt").write_text(text)
    annotations = {name: str(tmp_path / f"{name}.txt") for name in lists}
    layout = packed(tree, tmp_path / "output", annotations=annotations)
    rows = {row["id"]: row for row in pq.read_table(layout.manifest(NAME)).to_pylist()}
    # A flow list has one frame fewer. The second row for a video is a duplicate.
    assert [rows[id]["status"] for id in ("a/one", "a/two", "b/one")] == ["accepted"] * 3
    assert [rows[id]["labels"] for id in ("a/one", "b/one")] == [["x"], ["y"]]
    assert rows["a/one"]["fps"] == 25.0
    frames, motion = (
        Shard(path) for path in (layout.frames(NAME, FORMAT, "000"), layout.motion(NAME, FORMAT, MOTION, "000"))
    )
    for video in frames.videos:
        # The JPEGs are copied byte for byte. Each frame pair has a flow field, and the last one is repeated.
        files = sorted((tree / video.id).glob("img_*.jpg"))
        assert [bytes(jpeg) for jpeg in frames.read(frames.index[video.id], 0, 12)] == [f.read_bytes() for f in files]
        stored = [bytes(jpeg) for jpeg in motion.read(motion.index[video.id], 0, 12)]
        assert stored[11] == stored[10]
        for number, jpeg in enumerate(stored[:11], 1):
            actual = Quantization(("u", "v"), 20.0).dequantize(decode_image(jpeg, 64))
            written = np.stack([cv2.imread(str(tree / video.id / f"flow_{c}_{number:05d}.jpg"), 0) for c in "xy"])
            # The tolerance is half a quantization level plus the loss of re-encoding at JPEG quality 95.
            assert np.abs(actual - (written / 127.5 - 1) * 20.0).mean() < 0.2
    assert motion.record["parameters"]["boundary"] == {"rows": 1, "side": "end", "rule": "nearest row repeated"}
    assert sorted(motion.record["inputs"]) == [f"frames/{NAME}/{FORMAT}/000.h5", f"manifests/{NAME}/shards/000.json"]
    packed_set = PackedSet(layout.root, NAME, 1)
    recipe = {"steps": 2, "global_batch_size": 2}
    teacher = tiny_teacher(packed_set, recipe=recipe)
    train(teacher, layout.root, layout.experiment("flow_tiny", "1", "0"), 0)
    student = tiny_training(
        packed_set, recipe=recipe, teacher=teacher, motion=MOTION, stage="distill", objective={"name": "distillation"}
    )
    assert train(student, layout.root, tmp_path / "student", 0) == 0


def test_flow_bytes_decode_consistently_and_zero_motion_is_exact(tmp_path):
    image = np.arange(256, dtype=np.uint8).reshape(16, 16)
    for name in "xy":
        cv2.imwrite(str(tmp_path / f"{name}.png"), image)
    flow = read_flow([tmp_path / "x.png", tmp_path / "y.png"], 20.0)
    stored = Quantization(("u", "v"), 20.0).quantize(torch.from_numpy(flow)).numpy()
    assert np.array_equal(stored[0], np.where(image >= 128, image, image + 1))
    # denseflow encodes 0 as 128, and tools that truncate encode it as 127.
    assert denseflow_bytes(np.zeros(1))[0] == 128 and set(stored[0].flat[127:129]) == {128}
    # Every value round-trips to within one level of each scale.
    values = np.linspace(-20, 20, 4001)
    back = (
        (np.where(denseflow_bytes(values) >= 128, denseflow_bytes(values), denseflow_bytes(values) + 1.0) - 128)
        / 127
        * 20
    )
    assert np.abs(back - values).max() <= 20 / 127 + 1e-6


def test_flow_vectors_shrink_with_the_frames():
    flow = np.stack([np.full((40, 60), 8.0), np.full((40, 60), -4.0)]).astype(np.float32)
    assert resized_flow(flow, 20, 30) == pytest.approx(flow[:, ::2, ::2] / 2)
    with pytest.raises(Exception, match=r"unequal sizes: .*60×40.*30×30"):
        resized_flow(flow, 30, 30)


@pytest.mark.slow
@pytest.mark.media
def test_large_images_and_their_flow_are_resized_like_videos(tree, tmp_path):
    layout = packed(tree, tmp_path, FrameFormat(short_side=32, jpeg_quality=95))
    frames, motion = (
        Shard(path) for path in (layout.frames(NAME, FORMAT, "000"), layout.motion(NAME, FORMAT, MOTION, "000"))
    )
    video = frames.videos[0]
    assert (video.num_frames, video.height, video.width, video.fps) == (12, 32, 48, 25.0)
    actual = simplejpeg.decode_jpeg(bytes(frames.read(0, 3, 4)[0])).astype(float)
    source = cv2.imread(str(tree / video.id / "img_00004.jpg"))[..., ::-1]
    error = actual - cv2.resize(source, (48, 32), interpolation=cv2.INTER_AREA)
    assert np.abs(error).mean() < 4 and abs(error.mean()) < 0.5
    stored = Quantization(("u", "v"), 20.0).dequantize(decode_image(bytes(motion.read(0, 3, 4)[0]), 32))
    written = cv2.imread(str(tree / video.id / "flow_x_00004.jpg"), 0) / 127.5 * 20 - 20
    assert np.abs(stored[0] - cv2.resize(written, (48, 32), interpolation=cv2.INTER_AREA) / 2).mean() < 0.2


def remove(name: str) -> Callable[[Path], None]:
    return lambda folder: (folder / name).unlink()


def enlarge(name: str) -> Callable[[Path], None]:
    def change(folder: Path) -> None:
        cv2.imwrite(str(folder / name), np.zeros((70, 96), dtype=np.uint8))

    return change


def cut(folder: Path) -> None:
    (folder / "img_00003.jpg").write_bytes((folder / "img_00003.jpg").read_bytes()[:700])


PROBLEMS: dict[str, tuple[Callable[[Path], None], str]] = {
    "gap in the frames": (remove("img_00005.jpg"), r"missing frames: .*\b5\b"),
    "different frame size": (enlarge("img_00007.jpg"), "unequal sizes: .*img_00007.jpg.*96×70.*img_00001.jpg.*96×64"),
    "duplicate number": (enlarge("img_5.jpg"), "unnumbered images: .*img_00005.jpg.*img_5.jpg"),
    "two sequences": (enlarge("mask_00013.jpg"), "unequal names: .*img_00001.jpg.*mask_00013.jpg"),
    "unrelated image": (enlarge("cover.jpg"), "unnumbered images: .*cover.jpg"),
}


@pytest.mark.media
@pytest.mark.parametrize("case", PROBLEMS)
def test_an_inconsistent_folder_is_rejected_with_a_reason(one, case):
    change, pattern = PROBLEMS[case]
    change(one)
    assert re.match(pattern, probe_file(one, decode=True).problem)


def touch(folder: Path, template: str, numbers: range) -> list[Path]:
    paths = [folder / template.format(number) for number in numbers]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.touch()
    return paths


@settings(max_examples=20)
@given(
    # MMAction2, JHMDB, PySlowFast's AVA and Something-Something, Charades, TSN, and numbers without padding.
    st.sampled_from(
        ["img_{:05}.jpg", "{:05}.png", "-5KQ66BBWC4_{:06}.jpg", "7_{:06}.jpg", "001YG-{:06}.jpg", "{}.JPG"]
    ),
    st.sampled_from(["flow_{}_{{:05}}.jpg", "{}_{{:05}}.jpg"]),
    st.integers(0, 1),
    st.integers(0, 1),
)
def test_frames_and_flow_are_paired_in_order_however_they_are_numbered(frame_name, flow_name, first_frame, first_flow):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        frames = touch(folder, frame_name, range(first_frame, first_frame + 11))
        identity = file_identity(folder), frames_digest(folder)
        x, y = (touch(folder, flow_name.format(axis), range(first_flow, first_flow + 10)) for axis in "xy")
        x2, y2 = (touch(folder, f"flow_{axis}_p2_{{:05}}.jpg", range(9)) for axis in "xy")
        touch(folder, "._img_{:05}.jpg", range(2))

        assert flow_images(folder, 1, first_frame) == list(zip(x, y, strict=True))
        assert flow_images(folder, 2, first_frame) == list(zip(x2, y2, strict=True))
        # Damaged flow matters only to those who read it.
        before = flow_digest(folder)
        x[4].unlink()
        assert flow_digest(folder) != before
        with pytest.raises(ValueError, match="missing flow"):
            flow_images(folder, 1, first_frame)
        assert read_frame_folder(folder) == (frames, first_frame, "")
        assert (file_identity(folder), frames_digest(folder)) == identity


@pytest.mark.parametrize("num_bytes", [0, 400])
def test_a_truncated_flow_image_is_not_read(tmp_path, num_bytes):
    image = tmp_path / "flow_x_00000.jpg"
    image.write_bytes(
        cv2.imencode(".jpg", np.random.default_rng(0).integers(0, 256, (32, 32), np.uint8))[1][:num_bytes]
    )
    with pytest.raises(Exception, match="undecodable: flow_x_00000"):
        read_flow([image, image], 20.0)


@pytest.mark.media
def test_a_corrupt_image_or_a_wrong_flow_count_rejects_only_that_video(tree, tmp_path):
    copied_tree = Path(shutil.copytree(tree, tmp_path / "tree"))
    cut(copied_tree / "a" / "one")
    for name in "xy":
        (copied_tree / "b" / "one" / f"flow_{name}_00011.jpg").unlink()
    assert "img_00003.jpg" in probe_file(copied_tree / "a" / "one", decode=True).problem
    layout = packed(copied_tree, tmp_path / "output", probe="headers")
    frames = Shard(layout.frames(NAME, FORMAT, "000"))
    assert frames.rejected["a/one"].startswith("damaged packet: img_00003.jpg")
    rejected = Shard(layout.motion(NAME, FORMAT, MOTION, "000")).rejected
    assert list(rejected) == ["b/one"]
    assert re.match(r"counts disagree: .*\b10\b.*`frame_offset`.*\b11\b", rejected["b/one"])


@pytest.mark.slow
@pytest.mark.media
def test_other_layouts_and_rates(one, tmp_path):
    old = tmp_path / "old"
    (old / "u").mkdir(parents=True)
    (old / "v").mkdir()
    for file in one.iterdir():
        kind, number = file.stem.rsplit("_", 1)
        target = {"img": old / f"image_{number}.jpg", "flow_x": old / "u" / f"{number}.jpg"}
        shutil.copy(file, target.get(kind, old / "v" / f"{number}.jpg"))
    assert (len(read_frame_folder(old).frames), len(flow_images(old, 1, 1))) == (12, 11)
    before = flow_digest(old)
    (old / "v" / "00002.jpg").write_bytes(b"other")
    assert flow_digest(old) != before
    # At half the frame rate, every second image is taken and re-encoded.
    frames = FrameFormat(fps=12.5)
    spec = FramesSpec(dataset=NAME, frame_format=FORMAT, frames=frames, on_decode_error="reject")
    half = extract_video({"path": str(one), "images_per_second": 25.0}, spec)
    assert (len(half.frames), half.fps) == (6, 12.5)
    # ffmpeg takes a single name pattern, and would silently stop at the first image that does not match it.
    (one / "img_00007.jpg").rename(one / "img_00007.JPG")
    with pytest.raises(DecodingError, match=r"unequal names: img_00007\.JPG.*img_00001\.jpg"):
        extract_video({"path": str(one), "images_per_second": 25.0}, spec)


@pytest.mark.media
def test_class_folders_are_listed_and_an_invalid_line_is_reported(tree, tmp_path):
    summary = build_manifest(ManifestSpec(name=NAME, dataset=dataset(tree)), tmp_path / "manifest", 1)
    assert summary["classes"] == ["a", "b"]
    assert summary["status"] == {"accepted": 3}
    (tmp_path / "train.txt").write_text("a/one 12 0\na/two\n")
    wrong = dataset(tree, annotations={"train": str(tmp_path / "train.txt")})
    with pytest.raises(UserError, match=r"train\.txt:2: .*a/two"):
        build_manifest(ManifestSpec(name=NAME, dataset=wrong), tmp_path / "manifest", 1)


def test_precomputed_flow_cannot_be_computed_from_a_video():
    with pytest.raises(UserError, match="student"):
        create_method(KIND, torch.device("cpu"), 1)


def experiment(**changes: Any) -> dict[str, Any]:
    """Return an overlay that trains a teacher on the precomputed flow of a custom dataset."""
    settings = {"format": "rawframes", "videos": ["tree"], "fps": 25.0} | changes.pop("dataset", {})
    parameters = changes.pop("parameters", {"written_bound": 20.0})
    teacher = {
        "description": "A teacher",
        "stage": "train_teacher",
        "dataset": "own",
        "frame_format": "short256_native",
        "modality": "flow",
        "motion": "own_flow",
        "model": {"name": "s3dg_slim"},
        "recipe": "demo_flow",
        "protocols": ["two_clips"],
    }
    return {
        "datasets": {"own": settings},
        "motions": {"own_flow": {"method": "precomputed", "parameters": parameters}},
        "frame_formats": {"own_12fps": {"fps": 12.5}},
        "experiments": {"teacher_own": teacher | changes},
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"parameters": {}}, "motions.own_flow.parameters.written_bound"),
        (
            {"dataset": {"format": "folder", "fps": None}},
            "folders",
        ),
        ({"dataset": {"format": "folder"}}, "datasets.own.fps: .*folder"),
        ({"frame_format": "own_12fps"}, "12.5.*25"),
        ({"frame_format": "own_12fps", "dataset": {"fps": None}}, "datasets.own.fps"),
    ],
)
def test_invalid_settings_are_refused_before_any_job_runs(planned, changes, message):
    assert planned(experiment()).replicates("teacher_own")
    with pytest.raises(UserError, match=message):
        planned(experiment(**changes))


def numbered_frames(folder: Path, num_frames: int, name: str = "{:05d}.jpg") -> None:
    """Write frames whose gray level is four times their index."""
    folder.mkdir(parents=True)
    for index in range(num_frames):
        cv2.imwrite(str(folder / name.format(index + 1)), np.full((36, 48, 3), 4 * index, np.uint8))


def stored_indices(settings: dict[str, Any], root: Path) -> dict[str, list[int]]:
    """Extract a dataset of ``numbered_frames``, and return the indices of the frames that each video gets."""
    layout = Layout(root)
    config = DatasetConfig(**{"frame_folders": True, "num_shards": 1} | settings)
    build_manifest(ManifestSpec(name=NAME, dataset=config), layout.manifest_folder(NAME), 1)
    spec = FramesSpec(dataset=NAME, frame_format=FORMAT, frames=FrameFormat(short_side=36), on_decode_error="reject")
    indices = {}
    for entry in read_shard_list(layout.manifest_folder(NAME) / "shards" / "000.json"):
        frames = extract_video(entry, spec).frames
        indices[entry["id"]] = [round(simplejpeg.decode_jpeg(frame).mean() / 4) for frame in frames]
    return indices


@pytest.mark.parametrize("name", ["{:05d}.jpg", "{:05d}.png", "day.1-{:06d}.jpg"])
def test_a_table_selects_the_same_frames_of_a_folder_as_of_a_file(tmp_path, name):
    for video in ("day.1", "day.2"):
        numbered_frames(tmp_path / "frames" / video, 50, name)
    rows = [
        "path,label,start,end,subset",
        "day.1.mp4,a,1,2,train",
        "day.1.mp4,b,3.5,5,train",
        "day.2.mp4,a,,,validation",
    ]
    (tmp_path / "clips.csv").write_text("\n".join(rows))

    settings = {"format": "table", "annotations": {"all": str(tmp_path / "clips.csv")}, "fps": 10}
    indices = stored_indices(settings | {"videos": [str(tmp_path / "frames")]}, tmp_path / "output")
    assert indices == {
        "day.1_1.00_2.00": list(range(10, 20)),
        "day.1_3.50_5.00": list(range(35, 50)),
        "day.2": list(range(50)),
    }


def test_folders_whose_names_differ_only_after_a_dot_are_different_videos(tmp_path):
    for video in ("day.1", "day.2"):
        numbered_frames(tmp_path / "frames" / video, 10)
    (tmp_path / "clips.csv").write_text("path,label,subset\nday.1,a,train\nday.2,a,validation\n")

    settings = {"format": "table", "annotations": {"all": str(tmp_path / "clips.csv")}, "fps": 10}
    indices = stored_indices(settings | {"videos": [str(tmp_path / "frames")]}, tmp_path / "output")
    assert list(indices) == ["day.1", "day.2"]


def test_a_segment_gets_the_flow_of_its_own_frames(tmp_path):
    folder = tmp_path / "frames" / "day"
    numbered_frames(folder, 50)
    for index in range(49):
        for axis in "xy":
            cv2.imwrite(str(folder / f"flow_{axis}_{index:05d}.jpg"), np.full((36, 48), 128 + 2 * index, np.uint8))
    spans = ["0,1", "0.3,1.5", "1.001,2", "1.25,2.55", "3.5,6"]
    rows = [f"day,a,{span},train" for span in spans]
    (tmp_path / "clips.csv").write_text("\n".join(["path,label,start,end,subset", *rows, "day,a,,,validation"]))

    settings = {"format": "table", "annotations": {"all": str(tmp_path / "clips.csv")}, "frame_folders": True}
    layout = packed(folder.parent, tmp_path / "output", fps=10, **settings)
    frames = Shard(layout.frames(NAME, FORMAT, "000"))
    motion = Shard(layout.motion(NAME, FORMAT, MOTION, "000"))
    assert len(motion.videos) == 6
    for position, video in enumerate(motion.videos):
        jpegs = frames.read(position, 0, video.num_frames)
        indices = [round(simplejpeg.decode_jpeg(jpeg).mean() / 4) for jpeg in jpegs]
        jpegs = motion.read(position, 0, video.num_frames)
        pairs = [round((decode_image(jpeg, 36).mean() - 128) / 2) for jpeg in jpegs]
        assert pairs == [*indices[:-1], indices[-2]]


def test_the_limit_on_bytes_applies_to_the_stored_frames_and_not_to_their_source(tmp_path, monkeypatch):
    image = np.random.default_rng(0).integers(0, 256, (256, 256, 3), np.uint8)
    for number in range(4):
        cv2.imwrite(str(tmp_path / f"{number}.jpg"), image)
    monkeypatch.setattr(frames_stage, "_MAX_BYTES", 20_000)

    spec = FramesSpec(dataset=NAME, frame_format=FORMAT, frames=FrameFormat(short_side=32), on_decode_error="reject")
    assert len(extract_video({"path": str(tmp_path)}, spec).frames) == 4
    with pytest.raises(DecodingError, match="too long"):
        extract_video({"path": str(tmp_path)}, spec.model_copy(update={"frames": FrameFormat(short_side=256)}))


def test_flow_may_be_added_to_a_folder_while_its_frames_are_extracted(tmp_path, monkeypatch):
    folder = tmp_path / "day"
    numbered_frames(folder, 4)
    os.utime(folder, (0, 0))

    def add_flow_and_read(path: Path) -> FrameFolder:
        (path / "flow_x_00000.jpg").touch()
        return read_frame_folder(path)

    monkeypatch.setattr(frames_stage, "read_frame_folder", add_flow_and_read)
    spec = FramesSpec(dataset=NAME, frame_format=FORMAT, frames=FrameFormat(), on_decode_error="reject")
    assert len(extract_video({"path": str(folder)}, spec).frames) == 4


def test_avas_frames_start_at_the_fifteenth_minute(tmp_path):
    for video, subset in (("1j20qq1JyX4", "train"), ("5BDj0ow5hnA", "validation")):
        numbered_frames(tmp_path / "frames" / video, 60, video + "_{:06d}.jpg")
        (tmp_path / f"{subset}.csv").write_text(f"{video},0902,0.1,0.1,0.5,0.5,1,0\n")
    (tmp_path / "actions.txt").write_text("1: bend\n")
    annotations = {key: str(tmp_path / f"{key}.csv") for key in ("train", "validation")}
    annotations["actions"] = str(tmp_path / "actions.txt")

    settings = {"format": "ava", "annotations": annotations, "videos": [str(tmp_path / "frames")], "fps": 10}
    assert list(stored_indices(settings, tmp_path / "output").values()) == 2 * [list(range(60))]
    boxes = pq.read_table(Layout(tmp_path / "output").manifest_folder(NAME) / BOXES)
    assert boxes["time"].to_pylist() == [902.0, 902.0]

    # At too low a rate, the frames would pass for a whole movie, and be cut again.
    with pytest.raises(UserError, match="fps"):
        stored_indices(settings | {"fps": 60 / 1081}, tmp_path / "slow")


def test_jhmdbs_frames_are_never_confused_with_its_flow_images(media, tmp_path):
    names = [(media / "jhmdb/splits" / f"{subset}1.txt").read_text().split()[0] for subset in ("train", "test")]
    for tree in ("FlowBrox04", "Frames"):
        for name in names:
            numbered_frames(tmp_path / "jhmdb" / tree / name, 40, "{:05d}.png")
    annotations = {"boxes": str(media / "jhmdb/annotations/JHMDB-GT.pkl")}
    settings = {"format": "jhmdb", "annotations": annotations, "fps": 30, "max_reject_fraction": 1.0}

    with pytest.raises(UserError, match=r"(?s)FlowBrox04.*Frames"):
        stored_indices(settings | {"videos": [str(tmp_path / "jhmdb")]}, tmp_path / "output")
    indices = stored_indices(settings | {"videos": [str(tmp_path / "jhmdb" / "Frames")]}, tmp_path / "output")
    assert indices == {name: list(range(40)) for name in names}
