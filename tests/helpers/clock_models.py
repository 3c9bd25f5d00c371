"""Models from ``fit`` with hand-set weights, whose logit is the time that a video shows."""

import math

import numpy as np
import torch
from known_models import FORMAT, FPS, clock_frames
from scipy.special import logit

from flowdistill import HeadOptions, load_model
from flowdistill.encoders import rows
from flowdistill.encoders.base import encoder_record
from flowdistill.encoders.store import feature_attributes, recording_footage, stored_features
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import EncoderOptions, FeatureRequest, FeatureSpec, FusedConfig
from pipeline_lib.models.io import save_weights

PLUGIN = """
from flowdistill import FrozenEncoder, HeadOptions, View, register_encoder

@register_encoder("probe")
class Clock(FrozenEncoder):
    views = [View("frames", num_frames=16, side=2, normalize=False)]
    outputs = {"second": HeadOptions()}

    def forward(self, view):
        return {"second": (view.float().mean().view(1) - 18.5) / 30}
"""
FEATURE = FeatureSpec(encoder="probe", view="probe", output="second", head=HeadOptions(tolerance=1.0))
WINDOW = 1.6
# Over this span, the mean of a classifier's probabilities is close to the probability at the center.
SHORT_WINDOW = 0.8
ONSET = 3.0
UNFAMILIAR_AFTER = 4.4
FRAMES = clock_frames(64)


def build_clock_model(folder, finds_events=False, **changes):
    """Save and load a model whose class ``late`` has the logit ``second - ONSET``. ``PLUGIN`` must be loaded."""
    if finds_events:
        from flowdistill.events import hmm
        from flowdistill.events.config import EventConfig

        config_type = EventConfig
        # With uniform transitions and no votes from its neighbors, each step is classified independently.
        weight = torch.zeros(len(hmm.OFFSETS), 1, 4)
        weight[hmm.OFFSETS.index(0), :, 1:] = 1
        tensors = {"hmm.transitions": torch.full((1, 4, 4), 0.25), "hmm.initial": torch.full((1, 4), 0.25)}
        tensors["bias"] = -(ONSET + math.log(hmm.PHASES)) * weight
    else:
        config_type = FusedConfig
        weight = torch.tensor([[[0.0, -2.0], [0.0, 1.0]]] if "thresholds" in changes else [[[0.0, 1.0]]])
        tensors = {"bias": -ONSET * weight}
    tensors["probe.second.weight"] = weight.view(-1, 1)
    tensors["probe.second.references"] = torch.zeros(1, 1)
    tensors["probe.second.threshold"] = torch.tensor(-UNFAMILIAR_AFTER)

    config = config_type(
        classes=("background", "late"),
        frame_format=FORMAT,
        encoders={"probe": encoder_record("probe", EncoderOptions(), FORMAT)},
        features=(FEATURE,),
        familiarity=(FEATURE,),
        window=WINDOW,
        fps=FPS,
    ).model_copy(update=changes)
    metadata = {"config": config.model_dump(mode="json"), "provenance": {"stage": "fuse"}}
    save_weights(folder / "model.safetensors", tensors, metadata)
    return load_model(folder, device="cpu")


def assert_shows(probabilities, seconds):
    np.testing.assert_allclose(logit(np.asarray(probabilities)[..., 1]) + ONSET, seconds, atol=0.04)


def store_features(model, video, seconds, timing):
    """Give a model a run in which the cached features of a video are ``seconds``, whatever the video shows."""
    model.adapter.layout = RunLayout(video.parent / "run")
    request = FeatureRequest(footage=recording_footage(str(video)), encoder=model.config.encoders["probe"])
    writer = rows.RowWriter(stored_features(model.adapter.layout, request).path)
    for second in seconds:
        writer.append({FEATURE.name: np.float16([second])})
    writer.finish(feature_attributes([FEATURE], timing))
