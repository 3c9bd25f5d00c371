"""Test how motion clips are sampled, and the two views of a video used for contrastive learning."""

from dataclasses import replace
from typing import Literal

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from packed_set import MODIST_COLORS, PackedSet, make_packed_set, measure_strengths

from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.config.training import PadMode, SamplingConfig
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import ClipIndex, build_index, kept_fraction
from pipeline_lib.loading.sampling import frame_indices, latest_start
from pipeline_lib.loading.strengths import Strengths, strong_starts
from pipeline_lib.objectives.modist.views import PairedClips, StartCounts
from pipeline_lib.utils.errors import UserError

SAMPLING = SamplingConfig(num_frames=4, stride=2, crop=32, short_side=(36, 40), color_jitter=MODIST_COLORS)


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    made = make_packed_set(tmp_path_factory.mktemp("views"), num_train=16, lengths=(12, 20))
    measure_strengths(made)
    return made


@pytest.fixture(scope="module")
def index(packed: PackedSet) -> ClipIndex:
    return build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train", True)


def paired(
    index: ClipIndex,
    threshold: float = 0.0,
    jitter: bool = True,
    seed: int = 0,
    threshold_of: Literal["frame", "clip_fraction"] = "frame",
) -> PairedClips:
    views = MotionDistillation(
        motion_frames=3, motion_stride=2, threshold=threshold, jitter=jitter, threshold_of=threshold_of
    )
    return PairedClips(ClipReader(index, ["rgb", "flow"]), SAMPLING, seed, True, settings=views)


@given(
    st.lists(st.floats(0, 1, width=32), min_size=1, max_size=40),
    st.integers(1, 6),
    st.sampled_from([1.0, 2.0, 10 / 3, 0.5, 5.0]),
    st.floats(0, 0.9),
    st.booleans(),
    st.sampled_from(["loop", "clamp", "pad"]),
)
def test_strong_starts_are_those_with_enough_motion(
    values: list[float], num_frames: int, stride: float, threshold: float, every_frame: bool, pad_mode: PadMode
) -> None:
    strengths = np.array(values, np.float32)
    last = latest_start(num_frames, stride, len(values))
    held = [frame_indices(s, num_frames, stride, len(values), pad_mode) for s in range(last + 1)]
    clips = [strengths[frames[frames >= 0]].astype(np.float64) for frames in held]
    means = [clip.mean() for clip in clips]
    moving = [clip.min() if every_frame else clip.mean() for clip in clips]
    actual = strong_starts(strengths, num_frames, stride, threshold, every_frame, pad_mode)
    strong = [start for start, value in enumerate(moving) if value > threshold or threshold == 0]
    assert actual.num_allowed == len(strong)
    if strong:
        assert actual.starts.tolist() == strong
    else:
        # If no clip moves enough, the two strongest are used so that the two views can differ.
        assert actual.starts.tolist() == sorted(set(actual.starts.tolist()))
        assert len(actual.starts) == min(2, last + 1)
        assert sorted(means[start] for start in actual.starts) == pytest.approx(sorted(means)[-2:])


def test_the_threshold_is_in_motion_units_and_applies_to_every_frame(index: ClipIndex) -> None:
    # 0.05 of the 4 px bound is a mean of 0.2 px, which is above γ = 0.1 px but below 0.1 of the bound.
    still = with_burst(index, 6, 10, fraction=0.05)
    every = paired(still, threshold=0.1)
    relative = paired(still, threshold=0.1, threshold_of="clip_fraction")
    for video in range(len(still)):
        # Only frames 6 to 10 move, so a clip of three frames at a stride of 2 must start at frame 6.
        assert every.motion_starts(video).starts.tolist() == [6]
        assert every.motion_starts(video).num_allowed == 1
        assert relative.motion_starts(video).num_allowed == 0
        strongest = relative.motion_starts(video).starts
        assert len(strongest) == 2 and 6 in strongest
    # One moving frame out of three raises the clip's mean, but the other frames stay below the threshold.
    mean = paired(still, threshold=0.01, threshold_of="clip_fraction").motion_starts(0).starts
    assert mean.tolist() == [2, 3, 4, 5, 6, *range(7, min(11, int(still.video_frames[0]) - 4))]
    starts = sum(int(still.video_frames[video]) - 4 for video in range(len(still)))
    assert every.start_counts() == StartCounts(len(still), 0, len(still), starts, len(still))
    assert relative.start_counts() == StartCounts(len(still), len(still), 0, starts, 0)
    assert paired(still).start_counts() is None


def test_motion_views_differ_whenever_the_video_has_two_starts(index: ClipIndex) -> None:
    still = with_burst(index, 6, 11, fraction=0.05)
    cases = {
        # γ allows two starts, no start (so the two strongest are used), or all starts.
        "allowed": paired(still, threshold=0.1),
        "none": paired(still, threshold=0.5),
        "all": paired(still),
    }
    for name, clips in cases.items():
        pairs = [tuple(request.start for request in clips.requests(sample)[1]) for sample in range(64)]
        assert all(first != second for first, second in pairs), name
        assert len({pair[0] for pair in pairs}) > 1 and len({pair[1] for pair in pairs}) > 1, name
    assert {start for pair in pairs for start in pair} >= set(range(8))
    # If γ allows only one start, both views use it instead of a start below the threshold.
    lonely = paired(with_burst(index, 6, 10, fraction=0.05), threshold=0.1)
    assert all(request.start == 6 for sample in range(16) for request in lonely.requests(sample)[1])


def test_visual_and_motion_clips_span_the_same_time_at_any_rate(index: ClipIndex) -> None:
    # The videos are 25 fps. Visual clips have 4 frames at a stride of 4 and motion clips 7 at a stride of 2, in 1/50 s.
    sampling = SamplingConfig(num_frames=4, stride=4, crop=32, short_side=(36, 40), fps=50.0)
    views = MotionDistillation(motion_frames=7, motion_stride=2, threshold=0.0)
    clips = PairedClips(ClipReader(index, ["rgb", "flow"]), sampling, 0, True, settings=views)
    visual, motion = clips.requests(0)
    assert np.diff(visual[0].indices(1000)).tolist() == [2, 2, 2]
    assert np.diff(motion[0].indices(1000)).tolist() == [1] * 6


def test_the_strength_table_stores_the_mean_of_every_frame(packed, index):
    assert index.strengths is not None
    # A 14 × 14 square in a 36 × 48 frame moves by 2 pixels along one axis. The bound is 4.
    expected = 14 * 14 / (36 * 48) * (2 / 4) / 2
    for video in range(len(index)):
        strengths = index.strengths.of_video(video, int(index.video_frames[video]))
        assert strengths == pytest.approx(expected, rel=0.15)
        assert strengths.dtype == np.float32


def test_a_strength_table_from_a_different_shard_is_refused(packed, tmp_path):
    other = make_packed_set(tmp_path, num_train=16, lengths=(9,))
    arguments = (other.layout, other.name, "short36", "exact", other.num_shards, 1, "train", True)
    with pytest.raises(UserError, match="motion_strength"):
        build_index(*arguments)
    for shard in ("000", "001"):
        source = packed.layout.strength(packed.name, "short36", "exact", shard)
        other.layout.strength(other.name, "short36", "exact", shard).write_bytes(source.read_bytes())
    with pytest.raises(UserError):
        build_index(*arguments)


def with_burst(index: ClipIndex, first: int, last: int, fraction: float = 0.5) -> ClipIndex:
    """Return an index in which videos move only in frames ``first`` to ``last``, by the given fraction of the bound."""
    assert index.strengths is not None
    values = np.zeros_like(index.strengths.values)
    for video, position in enumerate(index.strengths.first.tolist()):
        assert first <= last < index.video_frames[video]
        values[position + first : position + last + 1] = fraction
    return replace(index, strengths=Strengths(values, index.strengths.first))


def test_motion_clips_are_sampled_where_there_is_motion(index):
    burst = with_burst(index, 6, 10)
    clips = paired(burst, threshold=0.2, threshold_of="clip_fraction")
    free, starts = paired(burst), set()
    for sample in range(64):
        for request in clips.requests(sample)[1]:
            strengths = burst.strengths.of_video(request.video, int(burst.video_frames[request.video]))
            assert strengths[frame_indices(request.start, 3, 2, len(strengths))].mean() > 0.2
        starts |= {request.start for request in free.requests(sample)[1]}
    assert min(starts) < 3 and max(starts) > 10


def test_views_are_sampled_independently_and_equation_2_pairs_align_without_jitter(index):
    apart = [paired(index).requests(sample) for sample in range(64)]
    assert len({tuple(r.start for r in visual) for visual, _ in apart}) > 20
    assert any(visual[0].start != motion[1].start for visual, motion in apart)
    assert all(motion[0].start != motion[1].start for _, motion in apart)
    for visual, motion in (paired(index, jitter=False).requests(sample) for sample in range(64)):
        assert (visual[0].start, visual[1].start) == (motion[1].start, motion[0].start)
        # Motion clips are not augmented (section 4.1), so they are center-cropped and never flipped.
        assert all((r.vertical, r.horizontal, r.flip) == (0.5, 0.5, False) for r in motion)


def test_a_batch_has_queries_before_keys_and_depends_only_on_the_seed_and_sample_index(index):
    clips = paired(index)
    batch = clips.__getitems__([3, 8, 21])
    assert batch["rgb"].shape == (6, 4, 32, 32, 3) and batch["flow"].shape == (6, 3, 32, 32, 2)
    assert batch["videos"].shape == batch["labels"].shape == (3,)
    alone = clips.__getitems__([8])
    for name, tensor in alone.items():
        rows = [1, 4] if len(batch[name]) == 6 else [1]
        assert torch.equal(batch[name][rows], tensor), name
    assert not torch.equal(paired(index, seed=1).__getitems__([8])["rgb"], alone["rgb"])
    inputs = to_model_input(batch, torch.device("cpu"))
    assert inputs["flow"].shape == (6, 2, 3, 32, 32)
    flipped = [sample for sample in range(64) if clips.requests(sample)[0][0].flip]
    assert 16 < len(flipped) < 48
    # The label gives the square's direction, which motion clips keep even if the visual clips are flipped.
    mirrored = clips.__getitems__(flipped)
    flow = to_model_input(mirrored, torch.device("cpu"))["flow"][: len(flipped)]
    towards = {"left": (-1, 0), "right": (1, 0), "up": (0, -1), "down": (0, 1)}
    moved = []
    for row, label in enumerate(mirrored["labels"].tolist()):
        u, v = towards[index.classes[label]]
        moved.append(u * flow[row, 0].mean().item() + v * flow[row, 1].mean().item())
    # A square may be outside the crop, but none moves in the opposite direction.
    assert min(moved) > -1e-3 and np.mean(moved) > 0.03


def test_motion_views_cover_all_pairs_of_starts_at_the_smallest_scale(index: ClipIndex) -> None:
    clips = paired(with_burst(index, 4, 10), threshold=0.1)
    pairs = [clips.motion_requests(0, sample) for sample in range(300)]
    _, counts = np.unique([(query.start, key.start) for query, key in pairs], axis=0, return_counts=True)
    assert counts == pytest.approx([50] * 6, abs=15)
    assert {request.short_side for request in pairs[0]} == {36}


def test_without_a_motion_pathway_the_views_are_rgb_clips_with_independent_colors(index: ClipIndex) -> None:
    clips = PairedClips(ClipReader(index, ["rgb"]), SAMPLING, 0, True, settings=MotionDistillation(losses=["visual"]))
    batch = clips.__getitems__([3, 8, 21])
    assert "flow" not in batch
    assert not torch.equal(*batch["colors"].chunk(2))


def test_visual_and_motion_clips_are_padded_independently(index: ClipIndex) -> None:
    # The videos have 12 or 20 frames. At a stride of 2, visual clips (4 frames) fit both, but motion clips (8) need 20.
    sampling = SamplingConfig(num_frames=4, stride=2, crop=32, short_side=(36, 40), pad_mode="pad")
    clips = PairedClips(
        ClipReader(index, ["rgb", "flow"]),
        sampling,
        0,
        False,
        settings=MotionDistillation(motion_frames=8, motion_stride=2, threshold=0.0),
    )
    batch = clips.__getitems__(list(range(8)))
    short = torch.from_numpy(index.video_frames[batch["videos"].numpy()] == 12)
    assert short.any() and not short.all()
    assert "rgb_padding" not in batch and batch["flow_padding"].shape == (16, 8)
    inputs = to_model_input(batch, torch.device("cpu"))
    assert (inputs["flow"].reshape(2, 8, 2, 8, 32, 32)[:, short, :, 6:] == 0).all()
    assert batch["flow_padding"].sum().item() == 2 * 2 * int(short.sum())
    assert inputs["rgb"].shape == (16, 3, 4, 32, 32) and set(inputs) == {
        "rgb",
        "flow",
        "flow_scale",
        "labels",
        "videos",
        "samples",
    }


@given(
    st.integers(1, 60), st.integers(1, 5), st.lists(st.sampled_from([0.01, 0.05, 0.2, 0.4, 0.6, 0.8, 1.0]), min_size=2)
)
def test_subsets_are_nested_and_no_class_is_empty(num_videos: int, num_classes: int, fractions: list[float]) -> None:
    ids = [f"v{number}" for number in range(num_videos)]
    labels = [(number % num_classes,) for number in range(num_videos)]
    kept = [kept_fraction(ids, labels, fraction) for fraction in sorted(fractions)]
    for smaller, larger in zip(kept[:-1], kept[1:], strict=True):
        assert smaller <= larger
    for fraction, chosen in zip(sorted(fractions), kept, strict=True):
        for label in set(labels):
            members = [id for id, video_label in zip(ids, labels, strict=True) if video_label == label]
            assert len(chosen & set(members)) == max(1, round(fraction * len(members)))


def test_the_index_keeps_the_requested_fraction_of_videos(packed, index):
    arguments = (packed.layout, packed.name, "short36", None, packed.num_shards, 1, "train", False)
    half = build_index(*arguments, fraction=0.5)
    assert len(half) == 8 and set(half.ids) < set(index.ids)
    assert sorted(labels[0] for labels in half.labels) == [0, 0, 1, 1, 2, 2, 3, 3]
    assert half.digest != build_index(*arguments).digest
