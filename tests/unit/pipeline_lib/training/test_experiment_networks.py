"""Test that every experiment's network accepts its recipe's clips and has the endpoints that its objective uses."""

import functools
from pathlib import Path

import pytest
import torch
import yaml
from markers import slow_except

from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.registry import CHANNELS, streams
from pipeline_lib.config.training import Recipe, SamplingConfig
from pipeline_lib.models.build import build_model, build_network
from pipeline_lib.orchestration.plan import load_plan

WORKFLOW = Path(__file__).resolve().parents[4] / "workflow"
EXPERIMENTS = {
    name: experiment
    for name, experiment in load_plan(WORKFLOW.parent, []).configuration.experiments.items()
    if isinstance(experiment, Experiment)
}


@functools.cache
def sampling_of(recipe: str) -> SamplingConfig:
    return Recipe.model_validate(yaml.safe_load((WORKFLOW / "recipes" / f"{recipe}.yaml").read_text())).sampling


def clip_size(experiment: Experiment) -> tuple[int, int]:
    """Return the number of frames and the crop size."""
    sampling = sampling_of(experiment.recipe)
    num_frames = experiment.overrides.get("sampling", {}).get("num_frames", sampling.num_frames)
    return 2 * num_frames if sampling.frame_offset else num_frames, sampling.crop


def group_by_network() -> dict[str, list[Experiment]]:
    """Group the experiments that one forward pass can check, under the name of the first."""
    groups: dict[str, list[str]] = {}
    for name, experiment in EXPERIMENTS.items():
        pathways = (experiment.objective.networks, getattr(experiment.objective, "motion_frames", None))
        groups.setdefault(repr((experiment.model, experiment.modality, clip_size(experiment), pathways)), []).append(
            name
        )
    return {names[0]: [EXPERIMENTS[name] for name in names] for names in groups.values()}


GROUPS = group_by_network()


@pytest.mark.parametrize("name", slow_except(GROUPS, list(GROUPS)[::60]))
def test_the_network_takes_the_recipes_clips(name):
    experiment = EXPERIMENTS[name]
    num_frames, crop = clip_size(experiment)
    with torch.device("meta"):
        network = build_network(experiment.model, 7, experiment.modality).eval()
        num_channels = sum(CHANNELS[modality] for modality in streams(experiment.modality))
        clip = torch.empty(1, num_channels, num_frames, crop, crop)
    objective = experiment.objective
    names = sorted({getattr(member.objective, "endpoint", "logits") for member in GROUPS[name]})
    with torch.no_grad():
        outputs = network.forward_features(clip, (*names, "logits"))
        for pathway_model in objective.networks.values():
            with torch.device("meta"):
                pathway = build_model(pathway_model, 1, 1).eval()
                motion = torch.empty(1, 1, objective.motion_frames, crop, crop)
            assert pathway(motion).shape == (1, 1)
    assert outputs["logits"].shape == (1, 7)
    assert set(names) <= set(outputs)


def test_a_student_and_its_baseline_are_trained_alike():
    pairs = {name: name.replace("d3d", "baseline", 1) for name in EXPERIMENTS if "d3d" in name}
    pairs = {name: baseline for name, baseline in pairs.items() if baseline in EXPERIMENTS}
    assert {"d3d_k600", "d3d_adamw_k600"} <= pairs.keys()
    for names in pairs.items():
        student, baseline = (EXPERIMENTS[name] for name in names)
        for key in ("recipe", "overrides", "model", "dataset", "frame_format"):
            assert getattr(student, key) == getattr(baseline, key), (names, key)


TAUGHT = [name for name, experiment in EXPERIMENTS.items() if experiment.teacher is not None]


@pytest.mark.slow
@pytest.mark.parametrize("name", TAUGHT)
def test_the_teacher_has_the_endpoint(name):
    experiment = EXPERIMENTS[name]
    teacher = EXPERIMENTS[experiment.teacher]
    with torch.device("meta"):
        network = build_network(teacher.model, 7, teacher.modality)
    objective = experiment.objective
    names = objective.endpoints if objective.name == "stem_distillation" else [objective.teacher_layer_name]
    assert set(names) <= set(network.endpoints)
