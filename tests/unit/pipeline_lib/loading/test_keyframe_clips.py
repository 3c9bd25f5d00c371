"""Test keyframe clips and their boxes, both cropped for training and uncropped for evaluation."""

from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from packed_boxes import COLORS, make_packed_boxes
from packed_set import PackedSet

from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.proposals import BoxJitter, TrainingBoxes
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import ClipIndex, build_index
from pipeline_lib.tasks.detection.clips import KeyframeClips, TrainingKeyframes, keyframes_of
from pipeline_lib.utils.errors import UserError

SAMPLING = SamplingConfig(num_frames=4, crop=32, short_side=(36, 44), pad_mode="clamp")


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_boxes(tmp_path_factory.mktemp("boxes"))


@pytest.fixture(scope="module")
def index(packed: PackedSet) -> ClipIndex:
    return build_index(packed.layout, packed.name, "short36", None, 2, 1, "train", with_keyframes=True)


def named_color(pixels: np.ndarray) -> str:
    """Return the class that matches a patch's color, or an empty string for gray."""
    colors = {**COLORS, "": (128, 128, 128)}
    mean = pixels.reshape(-1, 3).mean(axis=0)
    return min(colors, key=lambda name: float(np.abs(mean - colors[name]).sum()))


def check_boxes(index: ClipIndex, clip: np.ndarray, boxes: np.ndarray, targets: np.ndarray) -> None:
    """Assert that each box contains the color of its class at the keyframe."""
    for (x1, y1, x2, y2), target in zip(boxes[:, 1:], targets, strict=True):
        inside = clip[round(y1) + 1 : round(y2) - 1, round(x1) + 1 : round(x2) - 1]
        if inside.size:
            wanted = [index.classes[label] for label in np.flatnonzero(target)] or [""]
            assert named_color(inside) == wanted[0]


def test_keyframe_boxes_follow_the_crop_and_flip(index: ClipIndex) -> None:
    clips = TrainingKeyframes(ClipReader(index, ("rgb",)), SAMPLING, 0, True, global_batch_size=8)
    batch = clips.__getitems__(range(8))
    assert batch["rgb"].shape == (8, 4, 32, 32, 3) and 0 < int(batch["flip"].sum()) < 8
    images = torch.where(batch["flip"].view(-1, 1, 1, 1, 1), batch["rgb"].flip(3), batch["rgb"]).numpy()
    for clip in range(8):
        in_clip = (batch["boxes"][:, 0] == clip).numpy()
        check_boxes(index, images[clip, 2], batch["boxes"].numpy()[in_clip], batch["targets"].numpy()[in_clip])
    assert batch["targets"].sum(dim=1).unique().tolist() == [0.0, 1.0]
    # An epoch visits each keyframe with a box once. These are the second to fourth keyframes of each video.
    assert sorted(clips.keyframe(sample) % 5 for sample in range(24)) == sorted([1, 2, 3] * 8)


def test_the_box_count_of_a_step_does_not_depend_on_its_micro_batches(index: ClipIndex) -> None:
    clips = TrainingKeyframes(ClipReader(index, ("rgb",)), SAMPLING, 0, False, global_batch_size=8)
    whole = clips.__getitems__(range(8, 16))
    parts = [clips.__getitems__(range(first, first + 2)) for first in range(8, 16, 2)]
    assert torch.equal(whole["boxes"][:, 1:], torch.cat([part["boxes"][:, 1:] for part in parts]))
    averages = {float(one["boxes_per_clip"]) for one in (whole, *parts)}
    assert averages == {len(whole["boxes"]) / 8}


def test_training_uses_proposals_and_jittered_boxes(packed: PackedSet) -> None:
    keyframes = pd.read_parquet(packed.layout.keyframes(packed.name))
    people = pd.read_parquet(packed.layout.boxes(packed.name)).drop(columns=["label", "person"])
    # The proposals cover every person, plus false positives at every keyframe, one of which has a high score.
    ghosts = keyframes[["id", "time"]].assign(x1=0.0, y1=0.0, x2=0.9, y2=0.9, score=0.95)
    unsure = ghosts.assign(score=0.5)
    actual = pd.concat([people.assign(score=0.97), ghosts, unsure])
    empty = actual.iloc[:0]
    for shard, table in (("000", actual), ("001", empty)):
        path = packed.layout.proposals(packed.name, "short36", "found", shard)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_table(path, pa.Table.from_pandas(table, preserve_index=False))
    options: dict[str, Any] = {"with_keyframes": True, "proposals": "found"}
    index = build_index(packed.layout, packed.name, "short36", None, 2, 1, "train", **options)

    def clips(**boxes: Any) -> TrainingKeyframes:
        return TrainingKeyframes(ClipReader(index, ("rgb",)), SAMPLING, 0, False, boxes=TrainingBoxes(**boxes))

    both, plain = clips(proposals="found"), clips()
    # The empty keyframe is included, but the excluded one is not.
    assert sorted({both.keyframe(sample) % 5 for sample in range(32)}) == [1, 2, 3, 4]
    labels = 0.0
    for sample in range(32):
        corners, targets = both.people(sample)
        known = len(corners) // 2
        assert len(corners) == 2 * known + 1 and not targets[-1].any()
        assert np.array_equal(corners[:known], corners[known:-1])
        assert np.array_equal(targets[:known], targets[known:-1])
        labels += targets.sum()
    assert labels > 32
    moved = clips(jitter=BoxJitter())
    same = [np.array_equal(moved.people(sample).corners, plain.people(sample).corners) for sample in range(8)]
    assert not any(same) and np.array_equal(moved.people(5).corners, clips(jitter=BoxJitter()).people(5).corners)
    with pytest.raises(UserError, match=r"0\.99"):
        clips(proposals="found", min_score=0.99)


def test_evaluation_uses_whole_frames_at_all_keyframes_except_excluded_ones(index: ClipIndex) -> None:
    protocol = EvalConfig(num_clips="all_frames")
    clips = KeyframeClips(index, protocol, SAMPLING, ("rgb",), clips_per_pass=2)
    assert [request.sample % 5 for request in clips.of(0)] == [1, 2, 3]
    batches = list(clips.reads())
    assert all(len({row for row, _ in batch}) == 1 for batch in batches)
    batch = clips.__getitems__([(1, 0), (1, 1), (1, 2)])
    assert batch["rgb"].shape == (3, 4, 36, 64, 3) and len(batch["boxes"]) == 9
    for clip, request in enumerate(clips.of(1)):
        people = keyframes_of(index).people(request.sample, 3)
        clip_boxes = batch["boxes"][batch["boxes"][:, 0] == clip].numpy()
        check_boxes(index, batch["rgb"][clip, 2].numpy(), clip_boxes, people.targets)
    # The frames are the same as when the clip is read alone.
    alone = clips.__getitems__([(1, 2)])
    assert torch.equal(alone["rgb"][0], batch["rgb"][2])
    assert len(KeyframeClips(index, EvalConfig(num_clips=1), SAMPLING, ("rgb",)).of(0)) == 1


def test_an_index_with_keyframes_can_be_sent_to_other_processes(index: ClipIndex) -> None:
    import pickle

    again = pickle.loads(pickle.dumps(index))
    assert again.digest == index.digest and again.strengths is None
    for name, column in vars(keyframes_of(index)).items():
        assert np.array_equal(getattr(again.keyframes, name), column), name
    assert len(keyframes_of(index.first(2)).of_video(1)) == 5
