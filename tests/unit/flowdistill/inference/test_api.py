"""Test the public Python API: its doctests, in-memory prediction against the stages, and ``ClipDataset``."""

import doctest
import importlib
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from decoded_videos import decode_file
from scipy.special import softmax
from small_tree import CLASSES, HEIGHT, WIDTH, frames_of, make_run, make_tree, training_spec, write_video
from torch.utils.data import DataLoader

import flowdistill
from flowdistill import ClipDataset, compute_flow, create_model, load_model
from flowdistill.frames.in_memory import encode_frames
from flowdistill.inference.video import newest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import FramesSpec, MotionSpec
from pipeline_lib.loading.eval_clips import ProtocolClips
from pipeline_lib.loading.index import build_index
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.extract import extract_motion
from pipeline_lib.motion.in_memory import JpegFlow
from pipeline_lib.tasks.base import video_outputs
from pipeline_lib.tasks.classification.task import TASK
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.shards import Shard

FRAMES = frames_of(3, 20, HEIGHT, WIDTH)
CLIP = {"num_frames": 8, "short_side": HEIGHT, "crop": 32}


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build an output root with the names that the doctests use."""
    layout = make_tree(tmp_path_factory.mktemp("api") / "output", motion=True)
    make_run(layout, training_spec("d3d_demo"))
    for folder in ("manifests", "frames", "motion"):
        (layout.root / folder / "synthetic").symlink_to("tiny")
    write_video(FRAMES, 25.0, layout.root.parent / "video.mp4")
    return layout.root


DOCTESTS = [
    # Grad-CAM infers shapes on the meta device, which imports torch's compiler.
    pytest.param(test, id=test.name, marks=[pytest.mark.slow] if test.name.endswith("gradcam") else [])
    for module in sorted(set(flowdistill._MODULES.values()))
    for test in doctest.DocTestFinder().find(importlib.import_module(module))
    if test.examples
]


@pytest.mark.parametrize("test", DOCTESTS)
def test_doctests(test: doctest.DocTest, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(root.parent)
    assert not doctest.DocTestRunner(verbose=False).run(test).failed


def test_importing_the_package_does_not_import_torch() -> None:
    code = "import sys, flowdistill; assert flowdistill.list_models() and 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)
    assert all(callable(getattr(flowdistill, name)) for name in flowdistill.__all__)


@pytest.mark.parametrize(
    ("size", "frame_format", "frame_offset"),
    [
        ((41, 53), FrameFormat(short_side=64), 1),
        ((90, 70), FrameFormat(short_side=40, fps=10.0), -2),
        ((96, 130), FrameFormat(short_side=64, fps=30.0, jpeg_quality=90), 3),
    ],
)
def test_frames_and_flow_in_memory_equal_the_shards(
    size: tuple[int, int], frame_format: FrameFormat, frame_offset: int, tmp_path: Path
) -> None:
    frames, path, motion = (
        frames_of(1, 15, *size),
        tmp_path / "x.mkv",
        Motion(method="farneback", frame_offset=frame_offset),
    )
    write_video(frames, 25.0, path)
    write_shard_list(tmp_path / "list.json", "d", "000", [{"id": "x", "path": str(path)}])
    names = {"dataset": "d", "frame_format": "f"}
    frames_spec = FramesSpec(**names, frames=frame_format, on_decode_error="reject")
    extract_frames(frames_spec, tmp_path / "list.json", tmp_path / "rgb.h5", 1)
    motion_spec = MotionSpec(**names, motion="m", motion_kind=motion, device="cpu")
    extract_motion(motion_spec, tmp_path / "rgb.h5", tmp_path / "flow.h5", 1)
    rgb, flow = Shard(tmp_path / "rgb.h5"), Shard(tmp_path / "flow.h5")
    for video in (decode_file(path, frame_format), encode_frames(frames, 25.0, frame_format)):
        assert (video.num_frames, video.fps) == (rgb.videos[0].num_frames, rgb.videos[0].fps)
        lazy_flow = JpegFlow(video, motion, create_method(motion, torch.device("cpu"), 1))
        for positions in ([0, 4, 5], range(video.num_frames)):
            assert video.read_frames(positions) == rgb.read_frames(positions)
            assert lazy_flow.read_frames(positions) == flow.read_frames(positions)


def test_predict_equals_evaluation_for_paths_arrays_and_tensors(tmp_path: Path) -> None:
    layout = make_tree(tmp_path)
    make_run(layout, training_spec("b"))
    predictor, path = load_model("b", tmp_path, device="cpu"), tmp_path / "x.mkv"
    write_video(FRAMES, 25.0, path)
    write_shard_list(tmp_path / "list.json", "tiny", "000", [{"id": "v04", "path": str(path)}])
    spec = FramesSpec(dataset="tiny", frame_format="f", frames=predictor.config.frame_format, on_decode_error="reject")
    for shard in ("000", "001"):
        extract_frames(spec, tmp_path / "list.json", layout.frames("tiny", "f", shard), 1)
    index = build_index(layout, "tiny", "f", None, 2, 1, "validation")
    clips = ProtocolClips(index, EvalConfig(num_clips=2, num_crops=3), predictor.adapter.trained.sampling, ["rgb"])
    forward = predictor.adapter.trained.computed(TASK.forward(predictor.model, "rgb"))
    (result,) = video_outputs(clips, forward, torch.device("cpu"))
    expected = softmax(torch.stack(result.outputs).numpy().astype(np.float64), axis=-1).mean(axis=0)
    assert expected.max() < 0.999
    tensor = torch.from_numpy(FRAMES)
    for video in (path, str(path), FRAMES, tensor, tensor.permute(0, 3, 1, 2).contiguous()):
        np.testing.assert_array_equal(predictor.predict(video, num_clips=2, num_crops=3).probabilities, expected)


def test_predicting_an_array_needs_no_file_and_no_process(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    predictor = load_model("d3d_demo", root, device="cpu")
    for owner, name in ((subprocess, "Popen"), (tempfile, "mkdtemp"), (DataLoader, "__iter__")):
        monkeypatch.setattr(owner, name, None)
    assert len(predictor.predict(FRAMES, num_clips=1).topk(5)) == len(CLASSES)


def test_compute_flow_measures_a_shift_in_pixels() -> None:
    image = frames_of(0, 1, 64, 96)[0]
    frames = np.stack([image[:, 2 * t : 2 * t + 80] for t in range(3)])
    for frame_offset in (1, -2):
        flow = compute_flow(frames, "farneback", frame_offset=frame_offset)
        assert flow.shape == (3 - abs(frame_offset), 2, 64, 80) and flow.dtype == torch.float32
        assert flow.transpose(0, 1).flatten(1).median(1).values.tolist() == pytest.approx(
            [-2 * frame_offset, 0], abs=0.5
        )
    for options, key in (
        ({"method": "sift"}, "method"),
        ({"frame_offset": 0}, "frame_offset"),
        ({"wings": 1}, "wings"),
    ):
        with pytest.raises(UserError, match=key):
            compute_flow(frames, **{"method": "farneback"} | options)


def test_create_model_refuses_unsupported_arguments() -> None:
    for name, options, key in (
        ("vgg", {}, "vgg"),
        ("i3d", {"wings": 2}, "wings"),
        ("i3d", {"pretrained": True}, "s3d"),
    ):
        with pytest.raises(UserError, match=key):
            create_model(name, depth_multiplier=0.1, **options)


@pytest.mark.parametrize("num_workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_clip_dataset_works_with_a_plain_data_loader(root: Path, num_workers: int) -> None:
    dataset = ClipDataset("tiny", root=root, modality="rgb+flow", **CLIP)
    assert dataset.classes == CLASSES and len(list(dataset)) == 4
    loader = DataLoader(dataset, batch_size=4, shuffle=True, num_workers=num_workers)
    torch.manual_seed(0)
    (batch,), (next_batch,) = loader, loader
    clips, labels, next_epoch = batch["clip"], batch["label"], next_batch["clip"]
    assert torch.equal(batch["labels"], torch.eye(3)[labels])
    label_of = {row["id"]: row["labels"][0] for row in read_table(Layout(root).manifest("tiny")).to_pylist()}
    assert [label_of[id] for id in batch["id"]] == [CLASSES[label] for label in labels]
    assert clips.shape == (4, 5, 8, 32, 32) and sorted(labels.tolist()) == [0, 0, 1, 2]
    # The stored u of video i is 10 + i, and its label is i % 3.
    assert ((clips[:, 3].mean((1, 2, 3)) * 127).round().long() - 10).remainder(3).tolist() == labels.tolist()
    assert sorted(clips.sum((1, 2, 3, 4)).tolist()) != sorted(next_epoch.sum((1, 2, 3, 4)).tolist())
    torch.manual_seed(0)
    assert torch.equal(next(iter(loader))["clip"], clips)


def test_clip_dataset_takes_the_center_for_validation_and_negates_flipped_flow(root: Path) -> None:
    item = ClipDataset("tiny", "validation", root, **CLIP, transform=torch.neg)[0]
    center = torch.from_numpy(frames_of(4, 16, HEIGHT, WIDTH)[4:12, 4:36, 10:42]).permute(3, 0, 1, 2) / 127.5 - 1
    assert item["label"] == 1 and (item["clip"] + center).abs().mean() < 0.02
    dataset = ClipDataset("tiny", root=root, modality="flow", flip=True, **CLIP)
    torch.manual_seed(0)
    assert {round(127 * float(dataset[0]["clip"][0].mean())) for _ in range(16)} == {-10, 10}


@pytest.mark.parametrize(
    "options", [{"modality": "audio"}, {"motion": "tvl1"}, {"flip": True, "augment": False}, {"crop": 300}]
)
def test_clip_dataset_refuses_options_that_it_would_ignore(root: Path, options: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=next(iter(options))):
        ClipDataset("tiny", root=root, **options)


def test_clip_dataset_requires_a_choice_if_there_are_several_frame_formats(tmp_path: Path) -> None:
    make_tree(tmp_path).frames("tiny", "large", "000").parent.mkdir()
    with pytest.raises(UserError, match="frame_format"):
        ClipDataset("tiny", root=tmp_path)
    assert len(ClipDataset("tiny", root=tmp_path, frame_format="small")) == 4


def test_a_new_model_defaults_to_rgb_and_the_kinetics_classes() -> None:
    model = create_model("motion_net_small").eval()
    assert model(torch.zeros(1, 3, 8, 32, 32)).shape == (1, 400)


@pytest.mark.parametrize("backlog", [1, 3])
def test_a_slow_consumer_of_a_stream_gets_only_the_newest_windows(backlog: int) -> None:
    is_busy, has_ended = threading.Event(), threading.Event()

    def camera():
        yield 0
        is_busy.wait()
        yield from range(1, 10)
        has_ended.set()

    windows = newest(camera(), backlog)
    assert next(windows) == 0
    is_busy.set()
    has_ended.wait()
    assert list(windows) == list(range(10 - backlog, 10))
