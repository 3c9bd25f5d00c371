import os
import pickle
import threading

import cv2
import numpy as np
import pytest
import simplejpeg
import torch
from packed_set import PackedSet, make_packed_set

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import (
    ClipLoader,
    ClipReader,
    TrainingClips,
    directional_labels,
    micro_batch_samples,
)
from pipeline_lib.loading.eval_clips import ProtocolClips
from pipeline_lib.loading.index import OpenShards, build_index
from pipeline_lib.loading.sampling import ClipRequest
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video import shards
from pipeline_lib.video.shards import Shard

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(
        tmp_path_factory.mktemp("clips"), lengths=(12, 5), num_train=12, num_validation=4, without_motion=("v003",)
    )


def index_of(packed: PackedSet, motion: str | None = "exact", subset: str = "train"):
    return build_index(packed.layout, packed.name, "short36", motion, packed.num_shards, 1, subset)


def stored_frame(packed: PackedSet, index, video: int, frame: int) -> np.ndarray:
    shard = Shard(index.frames_paths[index.shards[video]])
    position = shard.index[index.ids[video]]
    return simplejpeg.decode_jpeg(shard.read(position, frame, frame + 1)[0])


def test_the_index_keeps_videos_that_are_in_every_required_shard(packed):
    both, rgb = index_of(packed), index_of(packed, motion=None)
    assert [*rgb.ids] == [f"v{number:03d}" for number in range(12)]
    assert [*both.ids] == [id for id in rgb.ids if id != "v003"]
    assert rgb.classes == ("down", "left", "right", "up")
    assert [labels[0] for labels in rgb.labels] == [number % 4 for number in range(12)]
    assert both.motion_bound == 4.0
    assert both.digest != rgb.digest
    assert len(index_of(packed, subset="validation")) == 4


def test_the_videos_of_a_batch_are_read_at_the_same_time(packed, monkeypatch):
    index = index_of(packed)
    requests = [ClipRequest(video, 0, num_frames=4, crop=32, short_side=36) for video in range(8)]
    alone = [ClipReader(index, ("rgb", "flow")).read([request]) for request in requests]

    # No read returns until every video has issued one.
    barrier = threading.Barrier(len(requests), timeout=30)
    read_at = shards.read_at

    def read_together(descriptor: int, length: int, offset: int) -> bytes:
        barrier.wait()
        return read_at(descriptor, length, offset)

    monkeypatch.setattr(shards, "read_at", read_together)
    batch = ClipReader(index, ("rgb", "flow")).read(requests)
    for name in ("rgb", "flow"):
        assert torch.equal(batch[name], torch.cat([clip[name] for clip in alone]))


def test_missing_inputs_are_reported(packed, tmp_path):
    with pytest.raises(UserError, match="split 7"):
        build_index(packed.layout, packed.name, "short36", None, packed.num_shards, 7, "train")
    with pytest.raises(UserError, match="nothing"):
        build_index(packed.layout, "nothing", "short36", None, 1, 1, "train")
    with pytest.raises(UserError, match=r"\btest\b"):
        build_index(packed.layout, packed.name, "short36", None, packed.num_shards, 1, "test")


def test_a_clip_equals_the_stored_pixels(packed):
    index = index_of(packed)
    request = ClipRequest(0, 3, 4, crop=32, short_side=36, stride=2, vertical=0.0, horizontal=1.0, label=2)
    batch = ClipReader(index, ("rgb", "flow")).read([request])
    expected = [stored_frame(packed, index, 0, frame)[0:32, 16:48] for frame in (3, 5, 7, 9)]
    assert (batch["rgb"][0].numpy() == np.stack(expected)).all()
    assert batch["flow"].shape == (1, 4, 32, 32, 2)
    assert batch["labels"].tolist() == [2]


def test_short_videos_loop_and_reversal_plays_backwards(packed):
    index = index_of(packed)
    reader = ClipReader(index, ("rgb", "flow"))
    video = int(np.flatnonzero(index.video_frames == 5)[0])
    forwards = reader.read([ClipRequest(video, 0, 12, crop=32, short_side=36)])
    backwards = reader.read([ClipRequest(video, 0, 12, crop=32, short_side=36, reverse=True)])
    for name in ("rgb", "flow"):
        for position in range(12):
            assert (forwards[name][0, position] == forwards[name][0, position % 5]).all()
        assert (backwards[name].flip(1) == forwards[name]).all()
    assert not (forwards["rgb"][0, 0] == forwards["rgb"][0, 1]).all()


def test_reading_clips_together_decodes_each_frame_once_and_gives_the_same_clips(packed, monkeypatch):
    index = index_of(packed)
    reader = ClipReader(index, ("rgb", "flow"))
    long, short = (int(np.flatnonzero(index.video_frames == length)[0]) for length in (12, 5))
    # Cover overlapping clips, three crops of one clip, two frame sizes, a rectangle, and a clip that runs past the end.
    requests = [
        *(ClipRequest(long, start, 6, 32, 36, horizontal=position) for start in (0, 3) for position in (0.0, 0.5, 1.0)),
        ClipRequest(long, 2, 6, 32, 40),
        ClipRequest(short, 0, 6, 32, 36, pad_mode="pad"),
        ClipRequest(long, 6, 6, 32, None, rectangle=(2, 4, 20, 30), reverse=True),
    ]
    alone = [reader.read([request]) for request in requests]
    decode, decoded = simplejpeg.decode_jpeg, []

    def counted(data, *arguments, **options):
        decoded.append(bytes(data))
        return decode(data, *arguments, **options)

    monkeypatch.setattr(simplejpeg, "decode_jpeg", counted)
    together = reader.read(requests)
    for position, clip in enumerate(alone):
        for name in ("rgb", "flow", "flow_scale"):
            assert torch.equal(together[name][position], clip[name][0]), (position, name)
    assert together["rgb_padding"].nonzero().tolist() == [[7, 5]]
    assert not together["rgb"][7, 5].any() and not together["flow"][7, 5].any()
    assert len(decoded) == 2 * (12 + 5)


def test_resized_crops_equal_opencv_and_scale_the_flow(packed):
    index = index_of(packed)
    request = ClipRequest(2, 1, 2, crop=48, short_side=54, vertical=0.5, horizontal=0.5)
    batch = ClipReader(index, ("rgb", "flow")).read([request])
    whole = cv2.resize(stored_frame(packed, index, 2, 1), (72, 54), interpolation=cv2.INTER_LINEAR)
    assert (batch["rgb"][0, 0].numpy() == whole[3:51, 12:60]).all()
    assert batch["flow_scale"].tolist() == [[1.5, 1.5]]
    moving = to_model_input(batch, CPU)["flow"]
    # "right" moves by (2, 0) with a bound of 4, which is half of the range. The resize multiplies that by 1.5.
    label = index.classes[index.labels[2][0]]
    assert label == "right"
    inside = moving[0, 0][moving[0, 0] > 0.6]
    assert inside.median() == pytest.approx(0.75, abs=0.02)


def test_zero_motion_is_exactly_zero_and_a_flip_negates_u(packed):
    index = index_of(packed)
    reader = ClipReader(index, ("rgb", "flow"))
    rows = range(3)
    plain = to_model_input(reader.read([ClipRequest(v, 0, 4, 32, 36) for v in rows]), CPU)
    flipped = to_model_input(reader.read([ClipRequest(v, 0, 4, 32, 36, flip=v != 1) for v in rows]), CPU)
    for video in rows:
        sign = 1 if video == 1 else -1
        same = (lambda x: x) if video == 1 else (lambda x: x.flip(-1))
        assert torch.equal(flipped["rgb"][video], same(plain["rgb"][video]))
        assert torch.equal(flipped["flow"][video, 0], sign * same(plain["flow"][video, 0]))
        assert torch.equal(flipped["flow"][video, 1], same(plain["flow"][video, 1]))
    assert (plain["flow"] == 0).any()
    assert plain["rgb"].min() >= -1
    assert plain["rgb"].max() <= 1
    assert plain["rgb"].is_contiguous(memory_format=torch.channels_last_3d)


@pytest.mark.slow
def test_training_clips_depend_only_on_the_seed_and_sample_index(packed):
    index = index_of(packed)
    sampling = SamplingConfig(num_frames=4, crop=32, short_side=(36, 40))

    def batches(num_workers: int, first: int, seed: int = 0):
        clips = TrainingClips(ClipReader(index, ("rgb", "flow")), sampling, seed, horizontal_flip=True)
        return list(ClipLoader(clips, micro_batch_samples(range(first, 4), 6, [(0, 3), (3, 3)]), num_workers))

    whole, resumed, other = batches(0, 0), batches(2, 2), batches(0, 0, seed=1)
    assert len(whole) == 8
    for left, right in zip(whole[4:], resumed, strict=True):
        assert all(torch.equal(left[name], right[name]) for name in left)
    assert not torch.equal(whole[0]["rgb"], other[0]["rgb"])
    videos = torch.cat([batch["videos"] for batch in whole])[: len(index)]
    assert sorted(videos.tolist()) == list(range(len(index)))
    flips = torch.cat([batch["flip"] for batch in whole])
    assert flips.any()
    assert not flips.all()


def test_flips_are_applied_only_if_they_preserve_labels(packed):
    index = index_of(packed)
    sampling = SamplingConfig(num_frames=4, crop=32, short_side=(36, 36))
    clips = TrainingClips(ClipReader(index, ("rgb",)), sampling, 0, horizontal_flip=False)
    assert not any(clips.request(sample).flip for sample in range(100))
    starts = {clips.request(sample).start for sample in range(200)}
    assert starts == set(range(9))


def test_clips_labeled_left_or_right_are_not_flipped(packed):
    names = (
        "Pushing something from left to right",
        "Turning the camera RIGHT",
        "Bright lefty folding",
        "up-left",
        "SwipeLeft",
    )
    assert directional_labels(names) == {0, 1, 3, 4}
    index = index_of(packed)
    sampling = SamplingConfig(num_frames=4, crop=32, short_side=(36, 36))
    no_flip_labels = frozenset({index.labels[0][0]})
    clips = TrainingClips(ClipReader(index, ("rgb",)), sampling, 0, True, no_flip_labels)
    free = TrainingClips(ClipReader(index, ("rgb",)), sampling, 0, True)
    for sample in range(100):
        request, other = clips.request(sample), free.request(sample)
        assert request.flip == (other.flip and request.label not in no_flip_labels)
    assert any(clips.request(sample).flip for sample in range(100))
    assert any(free.request(sample).flip and free.request(sample).label in no_flip_labels for sample in range(100))


@pytest.mark.slow
def test_evaluation_clips_keep_their_order_across_workers(packed):
    index = index_of(packed)
    sampling = SamplingConfig(num_frames=4, crop=32, short_side=(36, 36))
    clips = ProtocolClips(index, EvalConfig(num_clips=2, num_crops=3), sampling, ("rgb",), [5, 1, 7, 0], 5)
    copied = pickle.loads(pickle.dumps(clips))
    assert torch.equal(copied[7, 4]["rgb"], clips[7, 4]["rgb"])
    alone, workers = (list(clips.loader(number, torch.device("cpu"), lambda _: False)) for number in (0, 2))
    assert [indices for indices, _ in alone] == [indices for indices, _ in workers] == list(clips.reads())
    assert [position for indices, _ in alone for position in indices] == [
        (row, clip) for row in (5, 1, 7, 0) for clip in range(6)
    ]
    for (indices, batch), (_, other) in zip(alone, workers, strict=True):
        assert torch.equal(batch["rgb"], other["rgb"])
        assert batch["videos"].tolist() == [row for row, _ in indices]


def test_open_shards_stay_below_their_limit(packed, monkeypatch):
    monkeypatch.setattr("pipeline_lib.loading.index._max_open_shards", lambda: 1)
    index = index_of(packed)
    shards = OpenShards()
    assert shards[index.frames_paths[0]].read_frames([0])
    descriptor = shards[index.frames_paths[0]]._descriptor
    assert shards[index.frames_paths[1]]
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


def test_a_corrupt_frame_is_reported(packed, tmp_path):
    broken = make_packed_set(tmp_path, num_train=4, num_validation=0, num_shards=1)
    path = broken.layout.frames(broken.name, "short36", "000")
    import h5py

    with h5py.File(path, "r+") as file:
        file["blob"][:200] = 0
    index = index_of(broken)
    with pytest.raises(UserError, match=r"000\.h5.*v000, frame 0"):
        ClipReader(index, ("rgb",)).read([ClipRequest(0, 0, 4, 32, 36)])
