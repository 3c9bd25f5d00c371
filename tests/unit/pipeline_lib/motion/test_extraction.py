"""Test the motion stage: alignment with the frame shard, rejected videos, resuming and determinism."""

import re
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from flow_fixtures import make_spec, moving_frames, textured, write_frames_shard
from real_processes import run_command, start

from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.config.job_specs import MotionSpec
from pipeline_lib.motion.base import MotionMethod
from pipeline_lib.motion.extract import extract_motion, motion_images
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.shards import Shard


def decoded(shard: Shard, position: int) -> np.ndarray:
    video = shard.videos[position]
    quantization = Quantization.from_record(shard.record)
    rows = shard.read(position, 0, video.num_frames)
    return np.stack([quantization.dequantize(decode_image(row, video.height)) for row in rows])


@pytest.mark.parametrize("method", ["tvl1", "farneback"])
@pytest.mark.parametrize("frame_offset", [1, -2])
def test_stage_measures_known_motion(tmp_path: Path, method: str, frame_offset: int) -> None:
    frames = write_frames_shard(
        tmp_path / "frames.h5",
        {
            "b-right": moving_frames(6, 60, 84, (2, 0)),
            "a-down": moving_frames(5, 60, 84, (0, 1)),
            "still": np.repeat(textured(60, 84)[None], 4, axis=0),
        },
    )
    extract_motion(make_spec(method=method, frame_offset=frame_offset), frames, tmp_path / "motion.h5", 2)
    shard, source = Shard(tmp_path / "motion.h5"), Shard(frames)
    assert [video.id for video in shard.videos] == [video.id for video in source.videos]
    assert [video.num_frames for video in shard.videos] == [video.num_frames for video in source.videos]
    assert [(video.height, video.width) for video in shard.videos] == [(60, 84)] * 3
    right, down, still = (decoded(shard, position) for position in range(3))
    center = np.s_[:, :, 16:-16, 16:-16]
    np.testing.assert_allclose(np.median(right[center], axis=(0, 2, 3)), [2 * frame_offset, 0], atol=0.2)
    np.testing.assert_allclose(np.median(down[center], axis=(0, 2, 3)), [0, frame_offset], atol=0.2)
    # OpenCV's Farneback reports motion at some border pixels of a static image.
    assert np.abs(still if method == "tvl1" else still[center]).max() == 0
    rows = [bytes(row) for row in shard.read(0, 0, 6)]
    parameters = shard.record["parameters"]
    if frame_offset == 1:
        assert rows[5] == rows[4] and rows[4] != rows[3]
        assert parameters["boundary"] == {"rows": 1, "side": "end", "rule": "nearest row repeated"}
    else:
        assert rows[0] == rows[1] == rows[2] != rows[3]
        assert parameters["boundary"]["side"] == "start" and parameters["boundary"]["rows"] == 2
    assert parameters["quantization"]["bound"] == 20.0
    assert shard.record["inputs"] == {source.path.name: source.record["content"]}


@pytest.mark.slow
def test_unusable_videos_are_rejected_with_their_reason(tmp_path: Path) -> None:
    frames = write_frames_shard(
        tmp_path / "frames.h5",
        {
            "good": moving_frames(4, 32, 32, (1, 0)),
            "single": textured(32, 32)[None],
            "tiny": [textured(12, 40)] * 3,
            "last": moving_frames(3, 32, 32, (0, 1)),
        },
    )
    with pytest.raises(UserError, match=r"2 of 4.*50%.*max_failed_fraction.*40%"):
        extract_motion(make_spec(method="tvl1"), frames, tmp_path / "motion.h5", 1, max_failed_fraction=0.4)
    extract_motion(make_spec(method="tvl1"), frames, tmp_path / "motion.h5", 1, max_failed_fraction=0.5)
    shard = Shard(tmp_path / "motion.h5")
    assert [video.id for video in shard.videos] == ["good", "last"]
    assert "offset of 1 needs 2" in shard.rejected["single"]
    assert "40×12" in shard.rejected["tiny"]


def test_corrupt_frames_fail_the_stage_instead_of_rejecting_a_video(tmp_path: Path) -> None:
    path = write_frames_shard(
        tmp_path / "frames.h5", {"bad": moving_frames(3, 32, 32, (1, 0)), "good": moving_frames(3, 32, 32, (1, 0))}
    )
    import h5py

    with h5py.File(path, "r+") as file:
        first = int(file["offsets"][1])
        file["blob"][:first] = 0
    with pytest.raises(CorruptFileError, match=r"frames\.h5.*bad, frame 0"):
        extract_motion(make_spec(method="farneback"), path, tmp_path / "motion.h5", 1)
    assert not (tmp_path / "motion.h5").exists()


@pytest.mark.slow
def test_output_bytes_depend_only_on_the_inputs(tmp_path: Path) -> None:
    videos = {f"v{index}": moving_frames(5, 40, 48, (index % 3, 1), seed=index) for index in range(6)}
    frames = write_frames_shard(tmp_path / "frames.h5", videos)
    for name, threads in (("one", 1), ("two", 2)):
        extract_motion(make_spec(method="tvl1"), frames, tmp_path / f"{name}.h5", threads)
    assert (tmp_path / "one.h5").read_bytes() == (tmp_path / "two.h5").read_bytes()


@pytest.mark.slow
def test_a_killed_job_resumes(tmp_path: Path) -> None:
    videos = {f"v{index:02d}": moving_frames(8, 96, 128, (1, 0), seed=index) for index in range(16)}
    frames = write_frames_shard(tmp_path / "frames.h5", videos)
    wanted = make_spec(method="farneback", parameters={"num_iterations": 20})
    output = tmp_path / "killed.h5"
    words = ["job", "extract-motion", "--spec", wanted.model_dump_json(), "--frames", str(frames)]
    process = start(run_command, [*words, "--threads", "1", "--output", str(output)], tmp_path / "killed.log")
    journal = tmp_path / ".killed.h5.part" / "journal"
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and not (journal.is_file() and journal.read_bytes().count(b"\n") >= 2):
        time.sleep(0.005)
    process.kill()
    process.join()
    assert not output.exists()
    finished = journal.read_bytes().count(b"\n")
    assert 2 <= finished < len(videos)
    stats = extract_motion(wanted, frames, output, 1)
    assert stats["pairs"] == (len(videos) - finished) * 7
    extract_motion(wanted, frames, tmp_path / "whole.h5", 1)
    assert output.read_bytes() == (tmp_path / "whole.h5").read_bytes()


def test_long_videos_are_computed_in_overlapping_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    frames = write_frames_shard(tmp_path / "frames.h5", {"long": moving_frames(11, 32, 40, (1, 0))})
    wanted = make_spec(method="frame_difference", frame_offset=3, bound=255.0)
    extract_motion(wanted, frames, tmp_path / "whole.h5", 1)
    from pipeline_lib.motion import differences

    monkeypatch.setattr(differences.FrameDifference, "pairs_per_call", lambda *_: 3)
    extract_motion(wanted, frames, tmp_path / "pieces.h5", 1)
    assert (tmp_path / "whole.h5").read_bytes() == (tmp_path / "pieces.h5").read_bytes()


class _SmallDevice(MotionMethod):
    """Simulate a device that fits two pairs, and raise torch's out-of-memory error where a real device would."""

    quantization = Quantization(("u", "v"), 20.0)
    color = False

    def __init__(self) -> None:
        self.calls: list[int] = []

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        num_pairs = len(frames) - abs(frame_offset)
        self.calls.append(num_pairs)
        if num_pairs > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        means = torch.from_numpy(frames.astype(np.float32)).mean((1, 2))
        return (means[abs(frame_offset) :] - means[:num_pairs])[:, None, None, None].expand(-1, 2, *frames.shape[1:])


def test_batch_is_halved_when_memory_runs_out(capsys: pytest.CaptureFixture[str]) -> None:
    frames = np.arange(8, dtype=np.uint8)[:, None, None].repeat(16, 1).repeat(16, 2) ** 2
    device = _SmallDevice()
    (images,) = motion_images([device], frames, 1)
    assert images[:, 0, 0].tolist() == [128 + round(127 * min(2 * t + 1, 20) / 20) for t in range(7)]
    assert max(device.calls) == 7 and device.calls.count(7) == 1
    assert re.search(r"memory.*\b7\b.*\b3\b", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB\nmore"), "Tried to allocate 2 GiB"),
        (torch.AcceleratorError("CUDA error: out of memory\nmore"), "CUDA error: out of memory"),
    ],
)
def test_a_gpu_filled_by_other_processes_does_not_reject_videos(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: RuntimeError,
    reason: str,
) -> None:
    from pipeline_lib.motion import extract as motion_stage
    from pipeline_lib.motion import opencv

    videos = {f"v{index}": moving_frames(4, 32, 32, (1, 0), seed=index) for index in range(8)}
    frames = write_frames_shard(tmp_path / "frames.h5", videos)
    wanted = make_spec(method="farneback")
    extract_motion(wanted, frames, tmp_path / "whole.h5", 1)
    monkeypatch.setattr(motion_stage, "_WAITS", (0.01, 0.01))
    compute, calls, failing = opencv.OpenCVFlow.motion, [], [True]

    def motion(self: opencv.OpenCVFlow, images: np.ndarray, frame_offset: int) -> torch.Tensor:
        calls.append(len(images))
        # Another process takes the memory after six videos, and releases it after the job has failed.
        if failing[0] and len(calls) > 6:
            raise error
        return compute(self, images, frame_offset)

    monkeypatch.setattr(opencv.OpenCVFlow, "motion", motion)
    output = tmp_path / "motion.h5"
    with pytest.raises(UserError, match=rf"32×32.*{reason}"):
        extract_motion(wanted, frames, output, 1)
    assert capsys.readouterr().err.count("waiting 0.01 s") == 2
    failing[0] = False
    stats = extract_motion(wanted, frames, output, 1)
    assert 0 < stats["videos_resumed"] <= 6
    assert Shard(output).rejected == {} and output.read_bytes() == (tmp_path / "whole.h5").read_bytes()


def test_unknown_parameters_get_a_suggestion(tmp_path: Path) -> None:
    frames = write_frames_shard(tmp_path / "frames.h5", {"v": moving_frames(3, 32, 32, (1, 0))})
    with pytest.raises(UserError, match="num_levels"):
        extract_motion(make_spec(method="farneback", parameters={"num_level": 3}), frames, tmp_path / "motion.h5", 1)
    with pytest.raises(ValueError, match="frame_offset"):
        make_spec(method="farneback", frame_offset=0)


@pytest.mark.parametrize(("device", "assigned"), [("cuda", ""), ("auto", "0")])
def test_a_job_that_cannot_use_its_gpu_fails(
    device: str, assigned: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This makes the test work on a machine with a GPU too.
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", assigned)
    frames = write_frames_shard(tmp_path / "frames.h5", {"v": moving_frames(3, 32, 32, (1, 0))})
    with pytest.raises(UserError, match="driver") as error:
        extract_motion(make_spec(device=device, method="tvl1"), frames, tmp_path / "motion.h5", 1)
    assert torch.__version__ in str(error.value) and not (tmp_path / "motion.h5").exists()
    assert choose_device(device, without_gpu="warn").type == "cpu"


@pytest.mark.parametrize(
    ("method", "parameters"),
    [
        ("farneback", {}),
        ("frame_difference", {}),
        ("flow_edges", {"source": "farneback"}),
        ("tvl1", {"mode": "library"}),
        ("tvl1", {"mode": "opencv"}),
    ],
)
def test_cpu_methods_do_not_use_a_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, parameters: dict[str, str]
) -> None:
    """Such a job reserves no GPU, so any GPUs on the machine belong to other jobs."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    frames = write_frames_shard(tmp_path / "frames.h5", {"v": moving_frames(3, 32, 32, (1, 0))})
    wanted = make_spec(device="auto", method=method, parameters=parameters)
    extract_motion(wanted, frames, tmp_path / "motion.h5", 1)
    assert Shard(tmp_path / "motion.h5").record["versions"]["device"] == "cpu"


KINDS = {
    "edges": {"method": "flow_edges", "bound": 10.0, "parameters": {"source": "farneback"}},
    "flow": {"method": "farneback", "bound": 8.0},
}


@pytest.fixture
def of_one_flow(tmp_path: Path) -> tuple[Path, dict[str, MotionSpec]]:
    """Build a frame shard, then its flow and flow edges in separate jobs under ``apart``."""
    videos = {f"v{index}": moving_frames(6, 48, 64, (index % 3, 1), seed=index) for index in range(5)}
    frames = write_frames_shard(tmp_path / "frames.h5", videos | {"short": textured(48, 64)[None]})
    kinds = {
        name: make_spec(frame_offset=-2, **kind).model_copy(update={"motion": name}) for name, kind in KINDS.items()
    }
    for name, kind in kinds.items():
        extract_motion(kind, frames, tmp_path / "apart" / name / "000.h5", 1)
    return frames, kinds


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("edges", "flow"), ("flow", "edges")])
def test_flow_and_its_edges_are_computed_in_one_pass(
    tmp_path: Path, of_one_flow: tuple[Path, dict[str, MotionSpec]], first: str, second: str
) -> None:
    frames, kinds = of_one_flow
    paths = {name: tmp_path / "together" / name / "000.h5" for name in kinds}
    assert extract_motion(kinds[first], frames, paths[first], 1, also=[kinds[second]])["pairs"] == 5 * 4
    assert not paths[second].exists()
    assert extract_motion(kinds[second], frames, paths[second], 1, also=[kinds[first]])["pairs"] == 0
    for name, path in paths.items():
        assert path.read_bytes() == (tmp_path / "apart" / name / "000.h5").read_bytes()
        # Only the sidecar and the lock remain next to the shard.
        assert {one.name for one in path.parent.iterdir()} == {"000.h5", "000.h5.run.json", ".000.h5.lock"}


@pytest.mark.slow
def test_training_only_motion_is_computed_only_for_training_videos(
    tmp_path: Path, of_one_flow: tuple[Path, dict[str, MotionSpec]]
) -> None:
    frames, kinds = of_one_flow
    kind = kinds["edges"].motion_kind.model_copy(update={"training_videos_only": True})
    edges = kinds["edges"].model_copy(update={"motion_kind": kind})
    paths = {name: tmp_path / "together" / name / "000.h5" for name in kinds}
    # Flow is computed for all videos, and edges for the training videos in the same pass.
    flow = kinds["flow"], frames, paths["flow"], 1, 1.0, [edges], ["v1", "v3"]
    assert extract_motion(*flow)["pairs"] == 5 * 4
    wanted = edges, frames, paths["edges"], 1, 1.0, (), ["v1", "v3"]
    assert extract_motion(*wanted)["pairs"] == 0
    whole, part = Shard(tmp_path / "apart" / "edges" / "000.h5"), Shard(paths["edges"])
    assert [video.id for video in part.videos] == ["v0", "v2", "v4"]
    for video in ("v0", "v4"):
        assert part.read(part.index[video], 0, 6) == whole.read(whole.index[video], 0, 6)
    # A video that moves to the training list gets its motion computed.
    extract_motion(*wanted[:-1], ["v3"])
    assert [video.id for video in Shard(paths["edges"]).videos] == ["v0", "v1", "v2", "v4"]


@pytest.mark.slow
def test_an_interrupted_pass_resumes_for_both_outputs(
    tmp_path: Path, of_one_flow: tuple[Path, dict[str, MotionSpec]], monkeypatch: pytest.MonkeyPatch
) -> None:
    from pipeline_lib.motion import opencv

    frames, kinds = of_one_flow
    paths = {name: tmp_path / "together" / name / "000.h5" for name in kinds}
    compute, calls = opencv.OpenCVFlow.motion, []

    def motion(self: opencv.OpenCVFlow, images: np.ndarray, frame_offset: int) -> torch.Tensor:
        calls.append(len(images))
        if len(calls) == 4:
            raise KeyboardInterrupt
        return compute(self, images, frame_offset)

    monkeypatch.setattr(opencv.OpenCVFlow, "motion", motion)
    with pytest.raises(KeyboardInterrupt):
        extract_motion(kinds["edges"], frames, paths["edges"], 1, also=[kinds["flow"]])
    stats = extract_motion(kinds["edges"], frames, paths["edges"], 1, also=[kinds["flow"]])
    assert stats["videos_resumed"] > 0 and stats["pairs"] == (5 - stats["videos_resumed"]) * 4
    assert extract_motion(kinds["flow"], frames, paths["flow"], 1)["pairs"] == 0
    for name, path in paths.items():
        assert path.read_bytes() == (tmp_path / "apart" / name / "000.h5").read_bytes()


@pytest.mark.slow
def test_an_output_that_another_job_has_started_is_skipped(
    tmp_path: Path, of_one_flow: tuple[Path, dict[str, MotionSpec]]
) -> None:
    frames, kinds = of_one_flow
    paths = {name: tmp_path / "together" / name / "000.h5" for name in kinds}
    begun = part_folder(paths["flow"])
    begun.mkdir(parents=True)
    extract_motion(kinds["edges"], frames, paths["edges"], 1, also=[kinds["flow"]])
    assert list(begun.iterdir()) == []
    assert extract_motion(kinds["flow"], frames, paths["flow"], 1)["pairs"] == 5 * 4
