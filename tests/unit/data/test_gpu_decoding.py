"""Clips whose frames are decoded where the network computes, against those that the loader's processes decode.

Without a GPU torchvision decodes the same JPEGs on the CPU: everything but nvJPEG itself is the same there.
"""

from dataclasses import replace

import pytest
import torch
import torchvision
from packed_set import PackedSet, make_packed_set

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.root import Hardware
from pipeline_lib.config.training import Colors, Erasing, MixupConfig, SamplingConfig
from pipeline_lib.data.loading.batches import to_model_input
from pipeline_lib.data.loading.dataset import ClipReader, MicroBatchSampler, TrainingClips, clip_loader
from pipeline_lib.data.loading.decoding import EncodedClips, decoded
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import build_index
from pipeline_lib.data.loading.sampling import ClipRequest
from pipeline_lib.utils.errors import UserError

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here"))]


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("clips"), lengths=(12, 5), num_train=12, num_validation=4)


def readers(packed: PackedSet) -> tuple[ClipReader, ClipReader]:
    index = build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    return ClipReader(index, ("rgb", "flow")), ClipReader(index, ("rgb", "flow"), decodes=False)


REQUESTS = {
    "as stored": ClipRequest(0, 3, 4, crop=32, short_side=36, stride=2, vertical=0.0, horizontal=1.0, label=2),
    "enlarged": ClipRequest(1, 0, 6, crop=48, short_side=50, flip=True),
    "smaller": ClipRequest(2, 0, 6, crop=24, short_side=24, reverse=True),
    "a rectangle": ClipRequest(3, 1, 6, crop=28, short_side=None, rectangle=(3, 5, 20, 31)),
    "to a quarter": ClipRequest(0, 0, 6, crop=8, short_side=9),
    "beyond the end": ClipRequest(1, 3, 12, crop=32, short_side=36, pad_mode="pad"),
}


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("kind", REQUESTS)
def test_pixels_are_those_of_the_processes(packed: PackedSet, kind: str, device: str) -> None:
    decodes, sends = readers(packed)
    requests = [REQUESTS[kind], replace(REQUESTS[kind], video=4, horizontal=0.2)]
    expected = to_model_input(decodes.read(requests), torch.device(device))
    found = to_model_input(sends.read(requests), torch.device(device))
    assert found.keys() == expected.keys()
    for name in ("rgb", "flow"):
        levels = (found[name] - expected[name]).abs() * 127.5
        # The processes decode a frame that shrinks to less than a half at a part of its size.
        at_most = 8.0 if kind == "to a quarter" else 1.5
        assert levels.max().item() <= (at_most if device == "cpu" else 32.0) and levels.mean().item() < 2.0
    for name in found.keys() - {"rgb", "flow"}:
        torch.testing.assert_close(found[name], expected[name])


@pytest.mark.slow
def test_training_clips_pass_through_processes_with_their_augmentation(packed: PackedSet) -> None:
    colors = Colors(brightness=0.4, jitter=1.0)
    sampling = SamplingConfig(
        num_frames=4, crop=32, short_side=(36, 40), color_jitter=colors, random_erasing=Erasing(probability=1.0)
    )
    places = [(0, 3), (3, 3)]
    batches = []
    for reader, num_workers in zip(readers(packed), (0, 2), strict=True):
        clips = TrainingClips(reader, sampling, 0, True, mixup=MixupConfig(mixup_alpha=0.8), global_batch_size=6)
        loaded = clip_loader(clips, MicroBatchSampler(0, 2, 6, places), num_workers)
        batches.append([to_model_input(batch, torch.device("cpu")) for batch in loaded])
    assert len(batches[0]) == 4
    for expected, found in zip(*batches, strict=True):
        assert found.keys() == expected.keys()
        for name in ("rgb", "flow"):
            assert (found[name] - expected[name]).abs().max().item() * 127.5 <= 3.0


def test_a_frame_shared_by_clips_is_sent_once(packed: PackedSet) -> None:
    index = readers(packed)[0].index
    protocol, sampling = (
        EvalConfig(num_clips=3, num_crops=3),
        SamplingConfig(num_frames=8, crop=24, short_side=(24, 24)),
    )
    clips = ProtocolClips(index, protocol, sampling, ("rgb",), decodes=False)
    places = next(iter(clips.reads()))
    batch = clips.__getitems__(places)
    videos = {row for row, _ in places}
    assert len(places) > 2 * len(videos)
    assert len(batch["rgb_sizes"]) <= sum(int(index.video_frames[row]) for row in videos)


def test_damaged_frames_are_named(packed: PackedSet) -> None:
    _, sends = readers(packed)
    batch = sends.read([REQUESTS["as stored"]])
    batch["rgb_jpegs"][50 : int(batch["rgb_sizes"][0])] = 0
    with pytest.raises(UserError, match="decode_on_gpu"):
        to_model_input(batch, torch.device("cpu"))
    encoded = EncodedClips(1, 1, (8, 8))
    with pytest.raises(UserError, match=r"000\.h5: v1"):
        encoded.add([0], [[memoryview(b"not a JPEG")]], [REQUESTS["smaller"]], (36, 64), "000.h5: v1")


def test_nothing_runs_on_the_gpu_when_it_decodes(packed: PackedSet, monkeypatch: pytest.MonkeyPatch) -> None:
    """nvJPEG may get memory that was freed while a kernel still reads it. Here the CPU stands in for the GPU."""
    calls: list[str] = []
    decode = torchvision.io.decode_jpeg

    class Stream:
        def synchronize(self) -> None:
            calls.append("waited")

    def stand_in(jpegs: list[torch.Tensor], mode: object, _device: torch.device) -> object:
        calls.append("decoded")
        return decode(jpegs, mode)

    monkeypatch.setattr(torch.cuda, "current_stream", lambda _device: Stream())
    monkeypatch.setattr(torchvision.io, "decode_jpeg", stand_in)
    _, sends = readers(packed)
    decoded(sends.read([REQUESTS["as stored"]]), torch.device("cuda"))
    assert calls == ["waited", "decoded"] * 2


@pytest.mark.parametrize("reason", ["CUDA out of memory. Tried to allocate 2.00 MiB.", "Failed to decode batch: 5"])
def test_a_gpu_without_room_is_not_taken_for_a_damaged_frame(
    packed: PackedSet, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    def full(*_: object) -> None:
        # As torchvision's decode_jpegs_cuda.cpp passes on what torch and nvJPEG say.
        raise RuntimeError(f"Error while decoding JPEG images: {reason}\nException raised from …")

    monkeypatch.setattr(torchvision.io, "decode_jpeg", full)
    _, sends = readers(packed)
    with pytest.raises(torch.OutOfMemoryError):
        decoded(sends.read([REQUESTS["as stored"]]), torch.device("cpu"))


def test_only_a_gpu_takes_the_decoding_over() -> None:
    assert Hardware(decode_on_gpu=True).processes_decode("cpu")
    assert not Hardware(decode_on_gpu=True).processes_decode("cuda")
    assert Hardware().processes_decode("cuda")
