"""Test the ``propose`` stage on synthetic videos that went through the earlier stages."""

import json
import pickle
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest
import torch
import torchvision

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig, FrameFormat, SyntheticConfig
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec, ProposalsSpec
from pipeline_lib.config.proposals import (
    AnnotatedBoxes,
    BoxFile,
    HubDetector,
    JitteredBoxes,
    Proposals,
    TorchvisionDetector,
)
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.synthetic.stage import generate
from pipeline_lib.tasks.detection.box_files import read_boxes
from pipeline_lib.tasks.detection.proposals import _detected, _stats, propose, read_annotated
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.shards import Shard

SCENES = SyntheticConfig(num_objects=3, num_frames=8, num_train=6, num_validation=1, seed=5)
CORNERS = ["x1", "y1", "x2", "y2"]


@pytest.fixture(scope="module")
def layout(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    layout = Layout(tmp_path_factory.mktemp("proposals"))
    folder = layout.media_folder("scenes")
    generate("scenes", SCENES, folder)
    dataset = DatasetConfig(
        format="boxes",
        annotations={subset: str(folder / f"{subset}.csv") for subset in ("train", "validation")},
        videos=[str(folder)],
        num_shards=1,
        probe="headers",
    )
    build_manifest(ManifestSpec(name="scenes", dataset=dataset), layout.manifest_folder("scenes"), 1)
    frames = FramesSpec(
        dataset="scenes", frame_format="small", frames=FrameFormat(short_side=64), on_decode_error="reject"
    )
    extract_frames(frames, layout.shard_list("scenes", "000"), layout.frames("scenes", "small", "000"), 1, 0.0)
    return layout


def proposed(layout: Layout, settings: Proposals, name: str) -> tuple[pd.DataFrame, float]:
    """Return the proposals from a source, and the recall recorded in their sidecar."""
    spec = ProposalsSpec(dataset="scenes", frame_format="small", name=name, proposals=settings, device="cpu")
    output = layout.proposals("scenes", "small", name, "000")
    propose(spec, layout.frames("scenes", "small", "000"), layout.manifest_folder("scenes"), output)
    return read_table(output).to_pandas(), read_sidecar(output)["figures"]["recall"]


def annotated(layout: Layout) -> pd.DataFrame:
    """Return the annotated boxes, one per person."""
    table = read_table(layout.boxes("scenes")).to_pandas()
    return table[["id", "time", *CORNERS]].drop_duplicates()


def test_ground_truth_proposals_have_full_recall(layout: Layout) -> None:
    table, recall = proposed(layout, AnnotatedBoxes(source="ground_truth"), "truth")
    assert recall == 1.0 and (table["score"] == 1.0).all()
    expected = annotated(layout).sort_values(["id", "time", *CORNERS], ignore_index=True)
    pd.testing.assert_frame_equal(table[["id", "time", *CORNERS]], expected)
    record = read_record(layout.proposals("scenes", "small", "truth", "000"))
    assert record is not None and "frames/scenes/small/000.h5" in record["inputs"]
    assert str(layout.root) not in json.dumps(record)


def test_a_proposal_may_match_two_people_as_in_evaluation() -> None:
    keyframes = pd.DataFrame({"id": ["a"], "time": [1.0], "status": ["labeled"]})
    people = pd.DataFrame([["a", 1.0, 0.1, 0.1, 0.5, 0.5], ["a", 1.0, 0.12, 0.1, 0.52, 0.5]])
    people.columns = pd.Index(["id", "time", *CORNERS])
    assert _stats(keyframes, people, people[:1].assign(score=1.0))["recall"] == 1.0


def test_more_jitter_lowers_recall(layout: Layout) -> None:
    recalls = []
    for shift in (0.0, 0.1, 0.3, 0.49):
        table, recall = proposed(layout, JitteredBoxes(source="jittered", shift=shift), f"jitter{int(100 * shift)}")
        assert len(table) == len(annotated(layout))
        recalls.append(recall)
    assert recalls[0] == recalls[1] == 1.0 > recalls[2] > recalls[3] > 0


def test_third_party_proposal_files_give_the_same_boxes(layout: Layout, tmp_path: Path) -> None:
    people = annotated(layout).reset_index(drop=True)
    people["score"] = np.linspace(0.2, 1.0, len(people))
    lines = [
        f"{row.id},{int(row.time):04d},{row.x1},{row.y1},{row.x2},{row.y2},{action},{row.score}"
        for row in people.itertuples()
        for action in ("", "12")
    ]
    (tmp_path / "found.csv").write_text("\n".join([*lines, "another,0002,0,0,1,1,,0.9"]) + "\n")
    dense = {
        f"{id},{int(time):04d}": boxes[[*CORNERS, "score"]].to_numpy()
        for (id, time), boxes in people.groupby(["id", "time"])
    }
    (tmp_path / "dense.pkl").write_bytes(pickle.dumps(dense))
    tables = []
    for name in ("found.csv", "dense.pkl"):
        settings = BoxFile(source="file", path=str(tmp_path / name), min_score=0.5)
        table, recall = proposed(layout, settings, name.partition(".")[0])
        assert len(table) == (people["score"] >= 0.5).sum() and recall == pytest.approx(len(table) / len(people))
        tables.append(table)
    pd.testing.assert_frame_equal(*tables)


def test_annotations_are_not_read_as_detections(layout: Layout, tmp_path: Path) -> None:
    id = annotated(layout)["id"].iloc[0]
    (tmp_path / "ava_train.csv").write_text(f"{id},0002,0.1,0.1,0.5,0.5,12,7\n")
    with pytest.raises(UserError, match=r"ava_train\.csv:1: .*\b7\b"):
        proposed(layout, BoxFile(source="file", path=str(tmp_path / "ava_train.csv")), "wrong")
    with pytest.raises(UserError, match=r"missing\.csv"):
        proposed(layout, BoxFile(source="file", path=str(tmp_path / "missing.csv")), "wrong")


def test_pixel_coordinates_are_refused_and_a_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "boxes.csv"
    path.write_text("a,1,0.1,0.1,0.5,1.001,,0.9\n\n", encoding="utf-8-sig")
    assert list(read_boxes(path, ["a"])) == [("a", 1.0, 0.1, 0.1, 0.5, 1.001, 0.9)]
    for corners in ("64,48,160,200", "0.1,0.1,nan,0.5"):
        path.write_text(f"a,1,{corners},,0.9\n")
        with pytest.raises(UserError, match=r"\.csv"):
            list(read_boxes(path, ["a"]))
    pickled = tmp_path / "boxes.pkl"
    pickled.write_bytes(pickle.dumps({"a,0001": np.array([[64.0, 48.0, 160.0, 200.0, 0.9]])}))
    with pytest.raises(UserError, match=r"boxes\.pkl"):
        list(read_boxes(pickled, ["a"]))


def test_keyframes_without_timestamps_give_a_clear_error(layout: Layout) -> None:
    shard = Shard(layout.frames("scenes", "small", "000"))
    keyframes, _ = read_annotated(layout.manifest_folder("scenes"), [video.id for video in shard.videos])
    with pytest.raises(UserError, match="`probe`"):
        _detected(Mock(), shard, keyframes.assign(seconds=np.nan))


@pytest.mark.slow
def test_a_torchvision_detector_proposes_boxes(layout: Layout, tmp_path: Path) -> None:
    torch.manual_seed(0)
    name = "fasterrcnn_mobilenet_v3_large_320_fpn"
    network = getattr(torchvision.models.detection, name)(weights=None, weights_backbone=None)
    torch.save(network.state_dict(), tmp_path / "random.pth")
    settings = TorchvisionDetector(
        source="torchvision",
        model=name,
        weights=str(tmp_path / "random.pth"),
        categories=list(range(91)),
        short_side=32,
        min_score=0.0,
    )
    table, _ = proposed(layout, settings, "seen")
    keyframes = read_table(layout.keyframes("scenes")).to_pandas()
    evaluated = keyframes[keyframes["status"] != "excluded"]
    # Random weights detect objects everywhere, and all boxes must be inside the frame.
    assert set(zip(table["id"], table["time"], strict=True)) <= set(
        zip(evaluated["id"], evaluated["time"], strict=True)
    )
    assert len(table) > 0 and table[CORNERS].to_numpy().min() >= 0 and table[CORNERS].to_numpy().max() <= 1
    assert (table["score"].groupby([table["id"], table["time"]]).diff().dropna() <= 0).all()
    wrong = settings.model_copy(update={"model": "fasterrcnn_resnet50_fpn"})
    with pytest.raises(UserError, match=r"random\.pth.*fasterrcnn_resnet50_fpn"):
        proposed(layout, wrong, "incompatible")


@pytest.mark.slow
@pytest.mark.media
def test_a_hub_detector_finds_people_in_real_videos(media: Path, tmp_path: Path) -> None:
    """Run DETR on the first frame of 12 JHMDB clips, which have manual person annotations."""
    people = pd.read_csv(media / "jhmdb/annotations/boxes.csv.gz")
    people = people[people["frame"] == 1].drop_duplicates("label")[:12]
    rows = people.assign(path=people["video"] + ".mp4", time=0.0, width=320, height=240)
    rows.drop(columns=["video", "frame"]).to_csv(tmp_path / "boxes.csv", index=False)
    dataset = DatasetConfig(
        format="boxes",
        annotations={"validation": str(tmp_path / "boxes.csv")},
        videos=[str(media / "jhmdb/videos" / label) for label in people["label"]],
        num_shards=1,
        probe="headers",
    )
    layout = Layout(tmp_path / "output")
    build_manifest(ManifestSpec(name="scenes", dataset=dataset), layout.manifest_folder("scenes"), 1)
    frames = FramesSpec(
        dataset="scenes", frame_format="small", frames=FrameFormat(short_side=240), on_decode_error="reject"
    )
    extract_frames(frames, layout.shard_list("scenes", "000"), layout.frames("scenes", "small", "000"), 1, 0.0)
    settings = HubDetector(source="hub", model="facebook/detr-resnet-50", short_side=320, min_score=0.7)
    table, recall = proposed(layout, settings, "people")
    assert recall >= 0.75 and len(table) < 2 * len(people)
    with pytest.raises(UserError, match=r"wizard.*categories.*person"):
        proposed(layout, settings.model_copy(update={"categories": ["wizard"]}), "unknown")
    with pytest.raises(UserError, match="nobody/nothing"):
        proposed(layout, settings.model_copy(update={"model": "nobody/nothing"}), "missing")
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match="transformers"):
        proposed(layout, settings.model_copy(update={"model": str(tmp_path / "empty")}), "empty")
