"""Test a detector's boxes: the proposals in its evaluation, and the video and table from ``predict --boxes``."""

import csv
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import av
import numpy as np
import pandas as pd
import pytest
import torch
from known_models import FORMAT, color_meter, record
from packed_boxes import COLORS, make_packed_boxes, tiny_detector
from packed_set import PackedSet
from small_tree import write_video

from flowdistill.__main__ import main
from flowdistill.inference import detection
from pipeline_lib.config.job_specs import EvaluationSpec, ProposalsSpec
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.proposals import JitteredBoxes
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.tasks.detection.boxes import overlap
from pipeline_lib.tasks.detection.proposals import propose
from pipeline_lib.tasks.detection.roi_head import RoIHead
from pipeline_lib.training.train import train
from pipeline_lib.utils.errors import UserError

RECIPE = {"steps": 36, "global_batch_size": 6, "schedule": {"lr": 0.1, "milestones": [30]}}
SIDE, LEFT = 16, {"red": 4, "blue": 40}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    packed = make_packed_boxes(tmp_path_factory.mktemp("boxes"), num_train=6, num_validation=4)
    assert train(tiny_detector(packed, recipe=RECIPE), packed.root, packed.layout.experiment("tiny", "1", "0"), 0) == 0
    return packed


def evaluate_in(packed: PackedSet, shift: float) -> tuple[float, float]:
    """Return frame mAP and proposal recall, using the annotated boxes shifted by ``shift`` as proposals."""
    name, layout = f"moved{int(100 * shift)}", packed.layout
    settings = JitteredBoxes(source="jittered", shift=shift)
    for shard in ("000", "001"):
        spec = ProposalsSpec(dataset=packed.name, frame_format="short36", name=name, proposals=settings, device="cpu")
        output = layout.proposals(packed.name, "short36", name, shard)
        propose(spec, layout.frames(packed.name, "short36", shard), layout.manifest_folder(packed.name), output)
    protocol = {"num_clips": "all_frames", "proposals": name}
    training = tiny_detector(packed, recipe=RECIPE).model_dump()
    values = {"task": "detection", "training": training, "protocol_name": name, "protocol": protocol}
    wanted = EvaluationSpec.model_validate(values, strict=False)
    metrics = evaluate(wanted, packed.root, layout.evaluation("tiny", "1", "0", name), 0)["metrics"]
    return metrics["frame_map"], metrics["proposal_recall"]


@pytest.fixture
def frames_with_boxes(monkeypatch: pytest.MonkeyPatch) -> Callable[[Sequence[detection.Detections]], list[int]]:
    """Return a function that lists which of 125 frames at 25 fps show a box."""
    monkeypatch.setattr(detection, "draw_boxes", lambda frame, detections, *_: (frame, len(detections.boxes)))

    class FrameNumbers(SimpleNamespace):
        def __getitem__(self, frame: int) -> int:
            return frame

    video: Any = FrameNumbers(fps=25.0, num_frames=125)
    return lambda detections: [frame for frame, count in detection._render(video, detections, ["run"], 1) if count]


def somebody_at(frame: int) -> detection.Detections:
    return detection.Detections(frame, np.ones((1, 4)), np.ones(1), np.ones((1, 2)))


def test_a_box_disappears_where_the_next_keyframe_is_empty(frames_with_boxes: Any) -> None:
    empty = [detection.Detections(frame, np.ones((0, 4)), np.ones(0)) for frame in range(37, 125, 25)]
    assert frames_with_boxes([somebody_at(12), *empty]) == list(range(25))


def test_a_single_keyframe_is_shown_for_a_second_before_and_after(frames_with_boxes: Any) -> None:
    assert frames_with_boxes([somebody_at(50)]) == list(range(25, 76))


def test_only_the_boxes_of_the_given_video_are_read_from_a_dataset_list(tmp_path: Path) -> None:
    table = tmp_path / "boxes.csv"
    rows = [f"{day}.mp4,1.0,0.{number},0.1,0.9,0.9,run" for number, day in enumerate(("monday", "tuesday"), 1)]
    table.write_text("\n".join(["path,time,x1,y1,x2,y2,label", *rows]) + "\n")
    (placed,) = detection.read_boxes(table, tmp_path / "tuesday.mp4", 25.0, 25.0, 0.0)
    assert placed.boxes.tolist() == [[0.2, 0.1, 0.9, 0.9]]
    with pytest.raises(UserError, match=r"friday\.mp4.*monday"):
        detection.read_boxes(table, tmp_path / "friday.mp4", 25.0, 25.0, 0.0)


def test_a_box_thinner_than_a_pixel_is_drawn() -> None:
    corners = np.array([[0.5, 0.5, 0.5005, 0.8], [1.0, 0.2, 1.0, 0.5]])
    detections = detection.Detections(0, corners, np.ones(2), np.ones((2, 1)))
    assert detection.draw_boxes(np.zeros((36, 64, 3), np.uint8), detections, ["run"], 1).any()


@pytest.mark.slow
def test_map_and_recall_drop_as_proposals_get_worse(packed: PackedSet) -> None:
    (best, every), (worse, some), (worst, few) = (evaluate_in(packed, shift) for shift in (0.0, 0.3, 0.49))
    assert best > 0.8 and every == 1.0
    assert best > worse > worst and every > some > few > 0


@pytest.fixture
def video(tmp_path: Path) -> Path:
    """Write a video of a red and a blue square, and a CSV file with their boxes in two frames."""
    frames = np.full((12, 36, 64, 3), 30, np.uint8)
    for name, left in LEFT.items():
        frames[:, 10 : 10 + SIDE, left : left + SIDE] = COLORS[name]
    write_video(frames, 25.0, tmp_path / "video.mkv")
    lines = ["frame,x1,y1,x2,y2"]
    for frame in (3, 8):
        lines += [f"{frame},{x / 64},{10 / 36},{(x + SIDE) / 64},{(10 + SIDE) / 36}" for x in LEFT.values()]
    (tmp_path / "boxes.csv").write_text("\n".join(lines) + "\n")
    return tmp_path / "video.mkv"


def predict(packed: PackedSet, video: Path, *more: str) -> int:
    words = ["predict", "tiny", str(video), "--root", str(packed.root)]
    return main([*words, "--device", "cpu", "--cores", "1", *more])


def predict_with_format(packed: PackedSet, video: Path, frame_format: dict[str, Any], *more: str) -> int:
    tensors, metadata = load_weights(packed.layout.weights("tiny", "1", "0"))
    metadata["config"]["frame_format"] |= frame_format
    save_weights(packed.root / "changed.safetensors", tensors, metadata)
    return main(["predict", str(packed.root / "changed.safetensors"), str(video), *more])


@pytest.mark.slow
def test_each_box_gets_its_own_action_in_video_and_table(packed: PackedSet, video: Path, tmp_path: Path) -> None:
    out = tmp_path / "shown.mp4"
    assert predict(packed, video, "--boxes", str(tmp_path / "boxes.csv"), "--output", str(out), "--top", "1") == 0
    with out.with_suffix(".csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    actual = {(row["second"], round(64 * float(row["x1"]))): row["class"] for row in rows}
    assert actual == {(second, left): name for second in ("0.120", "0.320") for name, left in LEFT.items()}
    with av.open(str(out)) as container:
        images = [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]
    assert len(images) == 12 and images[0].shape == (480, 852, 3)
    # The blue square is unchanged, and its outline has a different color.
    scale = 480 / 36
    middle = images[5][round(18 * scale), round(48 * scale)].astype(int)
    edge = images[5][round(18 * scale), round(40 * scale) + 1].astype(int)
    assert np.abs(middle - COLORS["blue"]).max() < 30 < np.abs(edge - COLORS["blue"]).max()


@pytest.mark.slow
def test_listed_frame_numbers_refer_to_the_video_regardless_of_the_training_frame_rate(
    packed: PackedSet, video: Path, tmp_path: Path
) -> None:
    out = tmp_path / "shown.mp4"
    boxes = ("--boxes", str(tmp_path / "boxes.csv"), "--output", str(out), "--top", "1")
    assert predict_with_format(packed, video, {"fps": 50.0}, *boxes) == 0
    with out.with_suffix(".csv").open(newline="") as file:
        assert {row["second"] for row in csv.DictReader(file)} == {"0.120", "0.320"}


@pytest.mark.slow
def test_invalid_boxes_and_output_paths_are_refused(packed: PackedSet, video: Path, tmp_path: Path, capsys) -> None:
    (tmp_path / "empty.csv").write_text("frame,x1,y1,x2,y2\n")
    assert predict(packed, video, "--boxes", str(tmp_path / "empty.csv")) == 2
    assert "no boxes to classify" in capsys.readouterr().err
    (tmp_path / "pixels.csv").write_text("frame,x1,y1,x2,y2\n0,4,10,20,26\n")
    assert predict(packed, video, "--boxes", str(tmp_path / "pixels.csv")) == 2
    assert "pixels.csv:2: " in capsys.readouterr().err
    assert predict(packed, video, "--boxes", str(tmp_path / "boxes.csv"), "--output", "video.avi") == 2
    assert ".mp4" in capsys.readouterr().err
    # The table that is written next to the video would overwrite the input boxes.
    given = (tmp_path / "boxes.csv").read_text()
    assert predict(packed, video, "--boxes", str(tmp_path / "boxes.csv"), "--output", str(tmp_path / "boxes.mp4")) == 2
    assert "boxes.csv" in capsys.readouterr().err and (tmp_path / "boxes.csv").read_text() == given


@pytest.mark.slow
@pytest.mark.media
def test_a_person_detector_from_the_hub_proposes_the_boxes(packed: PackedSet, media: Path, tmp_path: Path) -> None:
    video, out = media / "jhmdb/videos/wave/TrumanShow_wave_u_nm_np1_fr_med_0.mp4", tmp_path / "shown.mp4"
    boxes = ("--boxes", "facebook/detr-resnet-50", "--output", str(out), "--top", "1", "--every", "0.4")
    assert predict_with_format(packed, video, {"short_side": 240}, *boxes) == 0
    with out.with_suffix(".csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    annotated = np.array([[134 / 320, 94 / 240, 200 / 320, 239 / 240]])
    actual = [np.array([[float(row[name]) for name in ("x1", "y1", "x2", "y2")]]) for row in rows]
    # Use the median, because DETR covers only half of the person in some frames.
    assert len(actual) == 3 and np.median([overlap(box, annotated) for box in actual]) > 0.7


class ColorHead(RoIHead):
    """A head that scores each box with its mean color in [0, 1], and proposes the two halves of the frame as boxes."""

    def __init__(self, proposes_boxes: bool) -> None:
        torch.nn.Module.__init__(self)
        self.endpoint = "grid8"
        self.proposes_boxes = proposes_boxes

    def detect(self, features: torch.Tensor, clips: torch.Tensor, boxes: torch.Tensor) -> list[torch.Tensor]:
        halves = torch.tensor([[0, 0, 0.5, 1], [0.5, 0, 1, 1]])
        outputs = []
        for row, clip in enumerate((clips + 1) / 2):
            corners = halves * torch.tensor([64, 32, 64, 32]) if self.proposes_boxes else boxes[boxes[:, 0] == row, 1:]
            colors = torch.stack([clip[..., y1:y2, x1:x2].mean((1, 2, 3)) for x1, y1, x2, y2 in corners.int()])
            outputs.append(torch.cat([halves, colors], dim=1) if self.proposes_boxes else colors)
        return outputs


@pytest.fixture
def detect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., pd.DataFrame]:
    """Return a function that detects colors in a video that lasts from 1.5 to 3.1 s.

    The left half turns from red to green at 2.3 s, and the right half is dark blue.
    """
    monkeypatch.setattr(detection, "_MIN_SHORT_SIDE", 32)
    frames = np.zeros((16, 32, 64, 3), np.uint8)
    frames[:8, :, :32, 0] = frames[8:, :, :32, 1] = 204
    frames[:, :, 32:, 2] = 102
    video = record(tmp_path / "colors.mkv", frames, delay=15)

    def run(head: str, boxes: str, fps: float | None = None, **options: Any) -> pd.DataFrame:
        frame_format = FORMAT.model_copy(update={"fps": fps})
        meter = color_meter({"num_frames": 1}, task="detection", head=ModelConfig(name=head), frame_format=frame_format)
        meter.model.aux_head = ColorHead(proposes_boxes=head == "joint_detection")
        detection.detect_actions(meter, video, boxes, tmp_path / "out.mp4", **options)
        return pd.read_csv(tmp_path / "out.csv")

    return run


def test_listed_boxes_are_classified_at_their_frames_and_reported_in_playback_time(detect, tmp_path) -> None:
    rows = ["14,0.1,0.2,0.4,0.9,0.7", "4,,,,,", "0,0.1,0.2,0.4,0.9,", "0,0.6,0.1,0.9,0.8,0.3", "16,0,0,1,1,"]
    (tmp_path / "boxes.csv").write_text("\n".join(["frame,x1,y1,x2,y2,score", *rows]))
    table = detect("detection", str(tmp_path / "boxes.csv"), fps=5.0)
    assert list(table["rank"]) == [1, 2, 3] * 3 and list(table["class"][::3]) == ["red", "blue", "green"]
    expected = [
        [1.5, 0.1, 0.2, 0.4, 0.9, 1, 0.8],
        [1.5, 0.6, 0.1, 0.9, 0.8, 0.3, 0.4],
        [2.9, 0.1, 0.2, 0.4, 0.9, 0.7, 0.8],
    ]
    np.testing.assert_allclose(table.drop(columns=["rank", "class"])[::3], expected, atol=0.02)


@pytest.mark.parametrize(("every", "seconds"), [(0.7, [1.8, 2.5]), (9, [3.0]), (0.01, np.arange(15, 31) / 10)])
def test_a_joint_detector_keeps_its_confident_boxes_at_evenly_spaced_keyframes(detect, every, seconds) -> None:
    table = detect("joint_detection", "persons", every=every, k=1)
    assert list(table["class"]) == ["red" if second < 2.3 else "green" for second in seconds]
    np.testing.assert_allclose(table[["second", "x2", "score"]], [[second, 0.5, 0.8] for second in seconds], atol=0.03)


def test_boxes_are_refused_for_models_that_cannot_use_them(detect, tmp_path: Path) -> None:
    for boxes in ("a.csv", "z.csv"):
        with pytest.raises(UserError, match="--boxes persons"):
            detect("joint_detection", boxes)
    for meter in (color_meter(), color_meter(task="flow", head=ModelConfig(name="flow_regression"))):
        with pytest.raises(UserError, match="--boxes"):
            detection.detect_actions(meter, tmp_path / "colors.mkv", "persons", tmp_path / "out.mp4")


def test_listed_times_are_playback_times_and_duplicates_count_once(tmp_path: Path) -> None:
    rows = ["z.mp4,2,0,0,1,1", "a.mp4,3.5,0.1,0.2,0.4,0.9", "a.mp4,3.5,0.1,0.2,0.4,0.9"]
    (tmp_path / "boxes.csv").write_text("\n".join(["path,time,x1,y1,x2,y2", *rows]))
    (boxes,) = detection.read_boxes(tmp_path / "boxes.csv", Path("a.mkv"), fps=6, source_fps=30, start_offset=1.5)
    assert (boxes.frame, boxes.scores.tolist()) == (12, [1])


def test_the_name_of_a_person_detector_selects_its_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("saved").mkdir()
    Path("saved/weights").touch()
    for name in ("saved", "facebook/detr-resnet-50"):
        assert detection._person_detector(name).model == name
    for name in ("saved/weights", "absent/weights.pth"):
        assert detection._person_detector(name).weights == name
    assert detection._person_detector("persons").weights_file is None


@pytest.mark.parametrize(("size", "shown"), [((36, 54), (480, 720)), ((720, 500), (720, 500))])
def test_a_box_is_outlined_in_place_and_its_label_stays_inside_the_frame(size, shown) -> None:
    def draw(*boxes: list[float]) -> np.ndarray:
        detections = detection.Detections(0, np.array(boxes), np.ones(len(boxes)), np.ones((len(boxes), 1)))
        return detection.draw_boxes(np.full((*size, 3), 255, np.uint8), detections, ["run"], 1)

    box = [0.1, 0.25, 0.6, 0.75]
    image = draw(box)
    rows, columns = np.nonzero(image[..., 2] != 255)
    assert image.shape[:2] == shown
    np.testing.assert_allclose(
        [columns.min(), rows.min(), columns.max() + 1, rows.max() + 1], np.multiply(box, shown[::-1] * 2)
    )
    outline = image[rows.max(), columns.max()]
    assert (image[rows.min() + 3, columns.min() + 3] == outline).all()

    # Only the text is dark, and none of it may be cut off in a corner.
    corners = draw([0, 0, 0.01, 0.01]), draw([0.99, 0.99, 1, 1])
    assert all((other[..., 0] < 100).sum() == (image[..., 0] < 100).sum() > 0 for other in corners)
    second = draw([0.7, 0.1, 0.9, 0.2], box)
    assert (second[rows.max(), columns.max()] != outline).any()
    assert (second[rows.max(), columns.max()] == second[rows.min(), columns.min()]).all()
