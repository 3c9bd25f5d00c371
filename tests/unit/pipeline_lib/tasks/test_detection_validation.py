"""Test the validation of a detector during training."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from packed_boxes import make_packed_boxes, tiny_detector

from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.tasks.base import Forward
from pipeline_lib.tasks.detection.clips import keyframes_of
from pipeline_lib.tasks.detection.task import DetectionTask
from pipeline_lib.training.inputs import open_val_index
from pipeline_lib.training.validation import Validation
from pipeline_lib.utils.distributed import DistContext


def test_videos_whose_middle_keyframe_is_empty_do_not_count_as_mistakes(tmp_path: Path) -> None:
    packed = make_packed_boxes(tmp_path, num_train=2, num_validation=4)
    layout = packed.layout
    keyframes, boxes = (
        read_table(path).to_pandas() for path in (layout.keyframes(packed.name), layout.boxes(packed.name))
    )

    def is_empty(table: pd.DataFrame) -> np.ndarray:
        return (table["id"].isin(["f002", "f003"]) & (table["time"] == 6.0)).to_numpy()

    keyframes.loc[is_empty(keyframes), "status"] = "empty"
    write_table(layout.keyframes(packed.name), pa.Table.from_pandas(keyframes, preserve_index=False))
    write_table(layout.boxes(packed.name), pa.Table.from_pandas(boxes[~is_empty(boxes)], preserve_index=False))
    spec = tiny_detector(packed, recipe={"val_every": 1})
    index = open_val_index(spec, layout)
    assert index is not None
    people = keyframes_of(index).people

    class Perfect(DetectionTask):
        def forward(self, network: torch.nn.Module, modality: str) -> Forward:
            return lambda batch: [
                torch.from_numpy(people(keyframe, 3).targets) * 0.8 + 0.1 for keyframe in batch["samples"].tolist()
            ]

    module = torch.nn.Module()
    module.network = torch.nn.Identity()
    validation = Validation(index, spec.recipe, Perfect(), "rgb", 8, DistContext(), 0)
    actual = validation.run(module, 1, torch.device("cpu"), "float32")
    assert actual.pop("validation_videos") > 0
    assert actual == pytest.approx({"validation_loss": -np.log(0.9), "validation_top1": 1.0}, abs=1e-6)
