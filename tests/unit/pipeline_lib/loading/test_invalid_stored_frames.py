"""Test that the error for an invalid stored frame names its shard."""

import numpy as np
import pytest
import simplejpeg
from packed_set import make_packed_set, tiny_training

from pipeline_lib.loading import dataset
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.errors import UserError


def test_an_invalid_jpeg_and_a_wrong_flow_shape_name_the_shard(tmp_path, monkeypatch):
    packed = make_packed_set(tmp_path, num_train=2, num_validation=1)
    spec = tiny_training(packed, modality="flow", motion="exact", motion_kind={"method": "tvl1", "bound": 4.0})
    objective = build_objective(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)

    too_small = simplejpeg.encode_jpeg(np.zeros((8, 8, 3), np.uint8))
    for jpeg, problem in ((b"garbage", "JPEG"), (too_small, "shape")):
        clip = [memoryview(jpeg)] * spec.recipe.sampling.num_frames
        monkeypatch.setattr(dataset, "read_encoded", lambda *_, clip=clip: [clip])
        with pytest.raises(UserError, match=rf"\.h5: .*{problem}"):
            clips[0]
