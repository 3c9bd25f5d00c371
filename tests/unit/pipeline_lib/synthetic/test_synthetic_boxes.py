"""Test the bounding boxes and annotation lists of synthetic videos with several objects."""

import csv
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from synthetic_flow import true_flow

from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.synthetic.objects import CLASSES
from pipeline_lib.synthetic.stage import generate
from pipeline_lib.synthetic.videos import (
    KEYFRAME_GAP,
    Scene,
    keyframe_rows,
    object_boxes,
    render,
    render_frame,
    sample_scene,
)

COMPANY = SyntheticConfig(num_objects=3, num_frames=8, short_side=64, seed=3, num_train=8, num_validation=1)


def without(scene: Scene, number: int) -> Scene:
    """Return the scene with one object moved out of view."""
    others = tuple(one for position, one in enumerate(scene.objects) if position != number)
    return replace(scene, objects=others)


@pytest.mark.slow
def test_a_box_contains_all_pixels_of_its_object() -> None:
    num_checked = 0
    for index in range(12):
        scene = sample_scene(COMPANY, "train", index)
        whole = render_frame(scene, 4).astype(int)
        size = np.array([scene.width, scene.height] * 2)
        for box in object_boxes(scene, 4):
            changed = np.abs(whole - render_frame(without(scene, box.number), 4)).max(axis=2) > 25
            x1, y1, x2, y2 = np.rint(np.array(box[1:]) * size).astype(int)
            assert 0 <= x1 < x2 <= scene.width and 0 <= y1 < y2 <= scene.height
            inside = changed[y1:y2, x1:x2]
            # Half of the object may wrap around the frame, and soft edges extend one pixel beyond the box.
            assert inside.sum() >= 0.45 * changed.sum() > 0
            hidden = any(other.number > box.number for other in object_boxes(scene, 4))
            if not hidden and inside.sum() >= 0.98 * changed.sum():
                rows, columns = np.flatnonzero(inside.any(axis=1)), np.flatnonzero(inside.any(axis=0))
                assert max(rows[0], columns[0], y2 - y1 - 1 - rows[-1], x2 - x1 - 1 - columns[-1]) <= 1
                num_checked += 1
    assert num_checked >= 3


def test_objects_in_a_scene_move_independently() -> None:
    scenes = [sample_scene(COMPANY, "train", index) for index in range(60)]
    counts = {len(scene.objects) for scene in scenes}
    assert counts == {2, 3}
    for index, scene in enumerate(scenes):
        labels = [label for one in scene.objects for label in one.labels[:1]]
        assert len(set(labels)) == len(labels) and labels[0] == CLASSES["motions"][index % 8]
    kinds = [len(one.labels) for scene in scenes for one in scene.objects]
    assert {0, 1, 2} == set(kinds) and kinds.count(1) > len(kinds) / 2
    assert 5 < sum(not scene.present.all() for scene in scenes) < 30


@pytest.mark.slow
@pytest.mark.parametrize("family", CLASSES)
def test_every_family_supports_several_objects(family: str) -> None:
    scenes = [sample_scene(COMPANY.model_copy(update={"family": family}), "train", index) for index in range(20)]
    assert min(len(scene.objects) for scene in scenes) == 2
    assert {label for scene in scenes for one in scene.objects for label in one.labels} == set(CLASSES[family])


@pytest.mark.slow
def test_the_flow_of_several_objects_maps_pixels_to_the_same_colors() -> None:
    errors = []
    for index in range(6):
        scene = sample_scene(COMPANY, "train", index)
        frames, (flow, valid) = render(scene).astype(float), true_flow(scene)
        rows, columns = np.mgrid[0 : scene.height, 0 : scene.width]
        x = np.clip(np.rint(columns + flow[3, ..., 0]), 0, scene.width - 1).astype(int)
        y = np.clip(np.rint(rows + flow[3, ..., 1]), 0, scene.height - 1).astype(int)
        assert valid[3].mean() > 0.8
        errors.append([np.abs(after - frames[3])[valid[3]].mean() for after in (frames[4][y, x], frames[4])])
    followed, stayed = np.mean(errors, axis=0)
    assert followed < 0.6 * stayed


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("synthetic") / "company"
    generate("company", COMPANY, output, num_threads=2)
    return output


def test_the_lists_contain_every_keyframe_with_its_boxes(folder: Path) -> None:
    with (folder / "train.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert {(row["path"], row["frame"]) for row in rows} == {
        (f"train/train_{index:06d}.mp4", str(frame))
        for index in range(COMPANY.num_train)
        for frame in range(KEYFRAME_GAP // 2, COMPANY.num_frames, KEYFRAME_GAP)
    }
    first = [row for row in rows if row["path"].endswith("train_000001.mp4") and row["frame"] == "2"]
    scene = sample_scene(COMPANY, "train", 1)
    assert [(int(row["person"]), float(row["x1"])) for row in first] == [
        (box.number, pytest.approx(box.x1, abs=1e-6)) for box in object_boxes(scene, 2)
    ]
    assert [row["label"].split("|") for row in first] == [
        list(scene.objects[box.number].labels) or [""] for box in object_boxes(scene, 2)
    ]


def test_empty_and_excluded_keyframes_are_listed_without_coordinates() -> None:
    ends = set()
    for index in range(40):
        scene = sample_scene(COMPANY, "train", index)
        for line in keyframe_rows(scene, "a.mp4", np.random.default_rng(index)):
            _, frame, *corners, label, _, status = line.split(",")
            if not corners[0]:
                ends.add(status)
                assert status or not object_boxes(scene, int(frame))
                assert not label
    assert ends == {"", "excluded"}
