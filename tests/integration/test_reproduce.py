"""Run the commands of docs/reproduce.md on a few small clips.

I3D's weights are DeepMind's ``rgb_scratch``. D3D's checkpoints are stand-ins with the released names and shapes.
"""

import shlex
import shutil
import subprocess
from pathlib import Path

import forkserver
import pytest
import torch
import yaml
from documents import REPOSITORY, blocks, commands
from released_checkpoints import save_tensorflow, tensorflow_variables
from small_networks import weights_of
from small_project import copy_sources
from table_overlay import make_data

from flowdistill import create_model
from pipeline_lib.config.training import merged
from pipeline_lib.models.io import load_weights

pytestmark = [pytest.mark.slow, pytest.mark.media]

TUTORIAL = blocks(REPOSITORY / "docs/reproduce.md")
SMALL_CLIPS = {"num_frames": 8, "crop": 32, "resize": [40, 40], "short_side": None}
# With so small a learning rate, the trained weights still show where they started.
SMALL_RECIPE = {"sampling": SMALL_CLIPS, "schedule": {"lr": 1e-9}, "precision": "float32"}
SMALL = {
    "debug_scale": 1e-6,
    "init_from": "random",
    "hardware": {"device": "cpu"},
    "recipes": dict.fromkeys(("i3d_rgb", "s3dg_finetune", "d3d_finetune", "d3d"), SMALL_RECIPE),
    "frame_formats": {name: {"short_side": 40, "fps": 5.0} for name in ("short256_25fps", "square256_25fps")},
    "protocols": {"all_frames_250": {"min_frames": 16}},
    "experiments": {"i3d_hmdb51": {"splits": [1]}},
}


def first_convolution(path: Path) -> torch.Tensor:
    tensors, _ = load_weights(path)
    return next(tensor for name, tensor in tensors.items() if "Conv2d_1a_7x7" in name and tensor.ndim == 5)


@pytest.mark.timeout(3600)
def test_each_step_starts_from_its_checkpoint_and_is_compared_with_its_paper(media, weights, tmp_path):
    if not (weights / "i3d_rgb_scratch").is_dir():
        pytest.skip(f"no checkpoint in {weights}; set PIPELINE_WEIGHTS")
    project = copy_sources(REPOSITORY, tmp_path / "project")
    for name in ("rgb_scratch", "rgb_imagenet"):
        shutil.copytree(weights / "i3d_rgb_scratch", project.output / "imported/downloads" / name)
    for name, in_channels in (("d3d_kinetics_400", 3), ("s3dg_kinetics_400_flow", 2)):
        variables = tensorflow_variables(weights_of(create_model("s3dg_slim", in_channels=in_channels)))
        save_tensorflow(project.folder / "data" / name, variables)

    (settings,) = (yaml.safe_load(block.text) for block in TUTORIAL if block.language == "yaml")
    datasets = make_data(media, tmp_path / "data")
    settings["datasets"] = {name: datasets[name] for name in settings["datasets"]}
    (project.folder / "my.yaml").write_text(yaml.safe_dump(merged(settings, SMALL)))

    outputs = {}
    for words in (words for block in TUTORIAL if block.language == "sh" for words in commands(block.text)):
        if words[0] == "flowdistill":
            command = [forkserver.python(), "-m", *words]
            done = subprocess.run(command, cwd=project.folder, capture_output=True, text=True, check=False)
            assert done.returncode == 0, f"{shlex.join(words)}\n{done.stdout}{done.stderr}"
            outputs[words[2]] = done.stdout

    for target, published, checkpoint in (
        ("i3d_scratch_k400", "68.4", "deepmind/i3d_rgb_scratch"),
        ("i3d_hmdb51", "74.8", "deepmind/i3d_rgb_imagenet"),
        ("finetune_ucf101", "97.0", "d3d/d3d_kinetics_400"),
        ("teacher_k400", "67.3", "d3d/s3dg_kinetics_400_flow"),
        ("d3d_k400", "75.9", "d3d/s3dg_kinetics_400_flow"),
    ):
        page = (project.output / f"report/{target}.html").read_text(encoding="utf-8")
        for text in (outputs[target], page):
            assert published in text and "side our 95% CI" in text, target
            assert f"{checkpoint} instead of" in text, target

    for experiment, checkpoint in (("i3d_hmdb51", "deepmind/i3d_rgb_imagenet"), ("d3d_ucf101", "d3d/d3d_kinetics_400")):
        trained = first_convolution(project.output / f"experiments/{experiment}/1-0/weights.safetensors")
        released = first_convolution(project.output / f"imported/{checkpoint}.safetensors")
        torch.testing.assert_close(trained, released, rtol=0, atol=1e-5)
