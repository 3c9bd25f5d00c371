"""Check that each demo differs from its Kinetics experiment only in size, or for a reason listed here.

Only the demos run regularly, so each difference is a part of a Kinetics recipe that goes untested.
"""

from fnmatch import fnmatch

import pandas as pd
import pytest

from pipeline_lib.orchestration.plan import load_plan

NAMES = ["experiment", "dataset", "frame_format", "motion", "*model.name", "*network.name"]
SIZES = [
    "num_shards",
    "*.depth",
    "*.depth_multiplier",
    "*.width",
    "*.num_frames",
    "recipe.steps",
    "recipe.global_batch_size",
    "recipe.save_every",
    "recipe.sampling.crop",
    "recipe.sampling.short_side",
    "recipe.sampling.stride",
    "objective.bank_size",
    "objective.motion_frames",
    "objective.motion_stride",
]
SHARED = {
    "horizontal_flip": "the synthetic classes are directions of motion",
    "recipe.schedule.lr": "it depends on the batch size and the optimizer",
    "recipe.schedule.warmup_steps": "it depends on the number of steps and the optimizer",
    "recipe.precise_bn_batches": "running statistics lag behind weights that still change quickly",
}
D3D = SHARED | {
    "protocol.*": "the paper pads each video to 250 frames, which is many times the length of a synthetic one",
    "init_from": "there are no ImageNet weights at a quarter of the width",
    "model.options.norm_scale": "only torchvision's ImageNet weights need BatchNorm scales",
    "model.options.temporal_init": "the identity preserves ImageNet features, but sees no motion at first",
    "model.options.stem_init": "with a random stem, two seeds of the baseline were ten points apart",
    "motion_kind.bound": "displacements are smaller in 64-pixel frames",
    "motion_kind.parameters.*": "fewer scales, warps and iterations keep TV-L1 fast on a CPU",
    "recipe.optimizer.name": "AdamW was chosen to train from random weights in 300 steps",
    "recipe.schedule.name": "the cosine was chosen with AdamW",
    "recipe.schedule.milestones": "a cosine has none",
    "recipe.micro_batch_size": "6 small clips leave the last BatchNorm layers only 24 values per channel",
    "recipe.batch_norm_momentum": "0.001 needs thousands of steps",
    "recipe.sampling.resize": "a square would distort the directions of motion",
    "recipe.dropout": "the demo is limited by its steps, and dropout slows learning",
    "recipe.precision": "CPUs train in float32; the simulated GPU covers bfloat16",
    "objective.endpoint": "distilling logits gains nothing in short runs (docs/negative-results.md)",
    "objective.distill_weight": "100 is the paper's weight at Mixed_4f",
}
MODIST = SHARED | {
    "motion_kind.parameters.source*": "RAFT needs a download and a GPU, so the edges are those of TV-L1",
    "motion_kind.training_videos_only": "it only saves flow that pretraining does not read",
    "*.zero_init_final_norm": "residual branches that start at zero learn too late for 600 steps",
    "recipe.sampling.fps": "the synthetic motions are defined per frame",
    "recipe.sampling.area": "a resized crop would change the speeds, and could cut the small moving object out",
    "recipe.sampling.aspect": "it would distort the directions of motion",
    "objective.momentum": "an average over 1,000 steps would outlast the training",
    "objective.temperature": "tuned for a bank of 240; benchmarks/modist_heads.yaml runs the default",
    "objective.hidden_width": "the heads are as wide as the features; benchmarks/modist_heads.yaml runs the default",
    "objective.motion_network.options.frames": "stacked frames let a small network see the direction of motion",
    "objective.motion_network.options.stem_*": "stacked frames leave no time axis",
}


@pytest.mark.parametrize(
    ("models", "reasons"), [(["teacher", "baseline", "d3d"], D3D), (["modist", "rgb_only"], MODIST)]
)
def test_a_demo_differs_from_kinetics_only_for_a_reason(repository, models, reasons):
    plan = load_plan(repository)

    def settings(experiment):
        spec = plan.replicate(experiment).training.model_dump(mode="json", exclude={"teacher"})
        return pd.json_normalize(spec).iloc[0].to_dict()

    differences = set()
    for model in models:
        demo = settings(f"{model}_demo")
        kinetics = settings(f"{model}_k400")
        differences |= {key for key in demo | kinetics if demo.get(key) != kinetics.get(key)}

    unexplained = [
        key for key in differences if not any(fnmatch(key, pattern) for pattern in [*NAMES, *SIZES, *reasons])
    ]
    obsolete = [pattern for pattern in reasons if not any(fnmatch(key, pattern) for key in differences)]
    assert not unexplained and not obsolete
