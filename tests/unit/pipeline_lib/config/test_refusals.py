"""Test that configuration errors name the file, the key, the value and the closest valid name."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import forkserver
import pytest
import yaml

from pipeline_lib.config.model_registry import resolve
from pipeline_lib.orchestration.load_config import load
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.errors import UserError


def one(experiment: str, **values: Any) -> dict[str, Any]:
    return {"experiments": {experiment: values}}


def demo(**values: Any) -> dict[str, Any]:
    return one("d3d_demo", **values)


# Each case has an overlay, the key that the error must name, and any values or suggestions that it must include.
MISTAKES: list[tuple[dict[str, Any], str, tuple[str, ...]]] = [
    # unknown keys
    ({"debug_scael": 0.5}, "debug_scael", ("`debug_scale`",)),
    ({"frame_formats": {"short64_native": {"short_sid": 64}}}, "short_sid", ("`short_side`",)),
    (demo(objective={"distill_wieght": 2.0}), "experiments.d3d_demo.objective.distill_wieght", ("`distill_weight`",)),
    (demo(overrides={"stpes": 3}), "experiments.d3d_demo.overrides.stpes", ("`steps`",)),
    (
        demo(overrides={"sampling": {"num_frame": 3}}),
        "experiments.d3d_demo.overrides.sampling.num_frame",
        ("`num_frames`",),
    ),
    (
        demo(model={"options": {"depth_multiplierr": 0.5}}),
        "experiments.d3d_demo.model.options.depth_multiplierr",
        ("s3dg_slim", "`depth_multiplier`"),
    ),
    # wrong types and values
    ({"frame_formats": {"short64_native": {"short_side": "64"}}}, "short_side", ("'64'", "integer")),
    ({"debug_scale": 0}, "debug_scale", ("0",)),
    ({"debug_scale": True}, "debug_scale", ("True", "number")),
    ({"hardware": {"device": "gpu"}}, "hardware.device", ("'gpu'", "`cpu`", "auto, cpu, cuda")),
    ({"motions": {"tvl1": {"bound": -1}}}, "motions.tvl1.bound", ("-1", "0")),
    ({"motions": {"tvl1": {"frame_offset": 0}}}, "motions.tvl1: frame_offset", ("0", "1")),
    (
        {"datasets": {"synthetic": {"horizontal_flip": "never"}}},
        "horizontal_flip",
        ("'never'", "allowed, auto, by_label, forbidden"),
    ),
    ({"datasets": {"my set": {"format": "folder"}}}, "datasets.my set", ()),
    (demo(objective={"name": "distilation"}), "objective.name", ("'distilation'", "`distillation`")),
    (
        one("baseline_demo", objective={"freeze_backbone": True}),
        "experiments.baseline_demo.objective.name",
        ("required",),
    ),
    (demo(stage="distil"), "experiments.d3d_demo.stage", ("'distil'", "`distill`")),
    (demo(overrides={"steps": "3"}), "experiments.d3d_demo.overrides.steps", ("'3'", "integer")),
    (
        one("teacher_k400", overrides={"steps": 9000}),
        "experiments.teacher_k400.overrides",
        ("schedule.milestones", "[105000, 122500]", "9000", "`debug_scale`"),
    ),
    ({"recipes": {"demo_rgb": {"sampling": {"crop": 100}}}}, "recipes.demo_rgb.sampling", ("100", "short_side")),
    (
        {"targets": {"ensemble": {"description": "", "experiments": ["d3d_demo"]}}},
        "targets.ensemble",
        (),
    ),
    (
        {"datasets": {"images": {"format": "rawframes"}}}
        | one("baseline_demo", dataset="images", overrides={"sampling": {"fps": 30.0}}),
        "experiments.baseline_demo.dataset",
        ("30", "datasets.images.fps"),
    ),
    (
        {"recipes": {"s3dg": {"schedule": {"name": "cosine"}}}},
        "recipes.s3dg.schedule",
        ("milestones", "cosine"),
    ),
    ({"recipes": {"demo_rgb": {"sampling": {"area": [0.3, 2]}}}}, "recipes.demo_rgb.sampling.area.1", ("2",)),
    (
        {"downloads": {name: {"kind": "archives", "urls": name, "destination": "k400"} for name in "ab"}},
        "downloads",
        (),
    ),
    # unknown names
    (demo(teacher="teacher_dmo"), "experiments.d3d_demo.teacher", ("`teacher_dmo`", "`teacher_demo`")),
    (demo(recipe="demo_rbg"), "experiments.d3d_demo.recipe", ("`demo_rbg`", "`demo_rgb`")),
    (demo(dataset="kinetic400"), "experiments.d3d_demo.dataset", ("`kinetic400`", "`kinetics400`")),
    (demo(frame_format="short64"), "experiments.d3d_demo.frame_format", ("`short64`", "`short64_native`")),
    (demo(protocols=["two_clip"]), "experiments.d3d_demo.protocols", ("`two_clip`", "`two_clips`")),
    (demo(model={"name": "s3dg_slm"}), "experiments.d3d_demo.model.name", ("`s3dg_slm`", "`s3dg_slim`")),
    ({"experiments": {"teacher_demo": {"motion": "tvl1_smal"}}}, "motion", ("`tvl1_smal`", "`tvl1_small`")),
    ({"select": ["dmo"]}, "select", ("`dmo`", "`demo`")),
    (
        {"targets": {"distill_k400": {"experiments": ["d3d_k40"]}}},
        "targets.distill_k400.experiments",
        ("`d3d_k40`", "`d3d_k400`"),
    ),
    (
        {"experiments": {"rgb_rgb_demo": {"members": ["baseline_demo@0", "baselin_demo@1"]}}},
        "experiments.rgb_rgb_demo.members",
        ("`baselin_demo`", "`baseline_demo`"),
    ),
    # incompatible settings
    ({"experiments": {"rgb_rgb_demo": {"members": ["baseline_demo@0", "baseline_demo@7"]}}}, "members", ("[0, 1]",)),
    (
        one("rgb_rgb_demo", members=["baseline_demo", "baseline_demo@1"]),
        "experiments.rgb_rgb_demo.members",
        ("`baseline_demo@0`",),
    ),
    (one("rgb_rgb_demo", protocols=[]), "experiments.rgb_rgb_demo.protocols", ()),
    (one("rgb_rgb_demo", members=["baseline_demo@1"] * 2), "experiments.rgb_rgb_demo.members", ()),
    ({"experiments": {"d3d_ucf101": {"splits": [1, 4]}}}, "experiments.d3d_ucf101.splits", ("4", "3")),
    (demo(teacher="modist_demo", objective={"endpoint": "logits"}), "experiments.d3d_demo.teacher", ("classes",)),
    (
        demo(objective={"ce_weight": 0.0}, protocols=["two_clips"]),
        "experiments.d3d_demo.protocols",
        ("[]",),
    ),
    (demo(teacher=None), "experiments.d3d_demo.teacher", ()),
    (demo(motion="tvl1"), "experiments.d3d_demo.motion", ("`tvl1`", "`tvl1_small`")),
    ({"experiments": {"teacher_demo": {"motion": None}}}, "experiments.teacher_demo.motion", ("modality: flow",)),
    # motion methods and their parameters
    ({"motions": {"tvl1": {"method": "tvl"}}}, "motions.tvl1.method", ("'tvl'", "`tvl1`", "frame_difference")),
    ({"motions": {"tvl1": {"parameters": {"lamda": 0.1}}}}, "motions.tvl1.parameters.lamda", ("`lambda`",)),
    (
        {"motions": {"tvl1": {"parameters": {"iterations": "30"}}}},
        "motions.tvl1.parameters.iterations",
        ("integer", "'auto'"),
    ),
    ({"motions": {"tvl1": {"parameters": {"tau": 0}}}}, "motions.tvl1.parameters.tau", ("0",)),
    (
        {"motions": {"flow_edges": {"parameters": {"source": "rat"}}}},
        "motions.flow_edges.parameters.source",
        ("`raft`",),
    ),
    (
        {"motions": {"flow_edges": {"parameters": {"source_parameters": {"itrations": 3}}}}},
        "motions.flow_edges.parameters.source_parameters",
        ("`iterations`",),
    ),
    (
        demo(frame_format="short64_8fps") | {"frame_formats": {"short64_8fps": {"short_side": 64, "fps": 8.0}}},
        "experiments.d3d_demo.frame_format",
        ("8", "teacher_demo"),
    ),
    (
        one("teacher_demo", motion="raft_back5"),
        "experiments.teacher_demo.motion",
        ("`raft`", "motions.raft_back5.training_videos_only"),
    ),
    (one("teacher_demo", motion="flow_edges"), "experiments.teacher_demo.motion", ("flow_edges", "flow")),
    (
        one("baseline_demo", objective={"name": "flow_regression"}, motion="frame_difference"),
        "experiments.baseline_demo.motion",
        ("frame_difference", "`flow_regression`"),
    ),
    (
        one("baseline_demo", retrieval="memorized") | {"protocols": {"memorized": {"subset": "train"}}},
        "experiments.baseline_demo.retrieval",
        ("`memorized`", "`subset`"),
    ),
    (
        {
            "experiments": {
                "baseline_demo": {"dataset": "synthetic_boxes", "protocols": ["one_clip"]},
                "d3d_demo_boxes": {"protocols": ["one_clip"]},
                "rgb_rgb_demo": {"members": ["baseline_demo@0", "d3d_demo_boxes"], "protocols": ["one_clip"]},
            }
        },
        "experiments.rgb_rgb_demo.members",
        (),
    ),
    # networks, clip shapes and initial weights
    (
        demo(model={"options": {"depth_multiplier": "wide"}}),
        "experiments.d3d_demo.model.options.depth_multiplier",
        ("s3dg_slim", "'wide'", "number"),
    ),
    (
        demo(model={"options": {"convolution": "seperable"}}),
        "experiments.d3d_demo.model.options.convolution",
        ("`separable`",),
    ),
    (
        one("modist_demo", objective={"motion_network": {"options": {"widht": 8}}}),
        "experiments.modist_demo.objective.motion_network.options.widht",
        ("modist_motion_r50_stacked", "`width`"),
    ),
    (
        one("modist_demo", objective={"motion_frames": 4, "motion_network": {"options": {"num_frames": 8}}}),
        "experiments.modist_demo.objective.motion_network.options.num_frames",
        ("8", "4"),
    ),
    (
        one(
            "r2d_18_8f_k400",
            model={"options": {"num_frames": 8}},
            overrides={"sampling": {"num_frames": 16}},
        ),
        "experiments.r2d_18_8f_k400.model.options.num_frames",
        ("8", "16"),
    ),
    (one("r2d_18_8f_k400", protocols=["all_frames"]), "experiments.r2d_18_8f_k400.protocols", ("`all_frames`", "8")),
    (
        one("mvit_v2_s_k400", protocols=["small"]) | {"protocols": {"small": {"crop": 112}}},
        "experiments.mvit_v2_s_k400.protocols",
        ("`small`", "112", "224"),
    ),
    (
        {
            "experiments": {
                "d3d_demo": {"teacher": "flow_mvit", "objective": {"endpoint": "logits"}},
                "flow_mvit": {
                    "description": "A teacher for 16 frames of 224 pixels",
                    "stage": "train_teacher",
                    "dataset": "synthetic",
                    "frame_format": "short64_native",
                    "modality": "flow",
                    "motion": "tvl1_small",
                    "model": {"name": "torchvision/mvit_v2_s"},
                    "recipe": "transformer",
                },
            }
        },
        "experiments.d3d_demo.overrides.sampling",
        ("flow_mvit", "stride"),
    ),
    (
        one("d3d_demo", objective={"endpoint": "logits", "teacher_endpoint": "Mixed_4f"}),
        "experiments.d3d_demo.objective",
        (),
    ),
    (
        one("d3d_demo_transfer", model={"options": {"depth_multiplier": 0.5}}, init_from="d3d_demo"),
        "experiments.d3d_demo_transfer.init_from",
        ("depth_multiplier", "0.25", "0.5"),
    ),
    (
        one("d3d_demo_transfer", model={"options": {"norm_scale": True}}, init_from="d3d_demo"),
        "experiments.d3d_demo_transfer.init_from",
        ("norm_scale", "False", "True"),
    ),
    (
        one("d3d_demo_transfer", model={"options": {"gate_bias": True}}, init_from="d3d_demo"),
        "experiments.d3d_demo_transfer.init_from",
        ("gate_bias", "False", "True"),
    ),
    (
        one("d3d_demo_transfer", model={"name": "r3d_18", "options": None}),
        "experiments.d3d_demo_transfer.model.options",
        (),
    ),
    (
        one("d3d_demo_transfer", init_from="modist_demo"),
        "experiments.d3d_demo_transfer.init_from",
        ("modist_r18", "s3dg_slim"),
    ),
    (
        one("d3d_demo_transfer", init_from="teacher_demo", recipe="public"),
        "experiments.d3d_demo_transfer.init_from",
        ("flow", "0 steps"),
    ),
    # requirements of objectives
    (one("modist_demo", motion=None), "experiments.modist_demo.motion", ("`modist`",)),
    (
        {
            "experiments": {
                "modist_demo": {"modality": "flow"},
                "modist_demo_linear": {"modality": "flow", "motion": "tvl1_small"},
            }
        },
        "experiments.modist_demo.modality",
        ("`modist`", "rgb"),
    ),
    (one("modist_demo", protocols=["one_clip"]), "experiments.modist_demo.protocols", ("[]",)),
    (one("modist_demo", objective={"losses": ["motion"]}), "experiments.modist_demo.objective", ("losses", "cross")),
    (
        one("modist_demo", objective={"motion_network": {"name": "modist_motion_r5"}}),
        "experiments.modist_demo.objective.motion_network.name",
        ("`modist_motion_r5`", "`modist_motion_r50`"),
    ),
    (
        one("modist_demo", overrides={"sync_bn": False}),
        "experiments.modist_demo.overrides.sync_bn",
        ("`modist`",),
    ),
    (
        one("modist_demo", overrides={"val_every": 5}),
        "experiments.modist_demo.overrides.val_every",
        ("0",),
    ),
    (
        one(
            "baseline_demo",
            objective={"name": "classification", "freeze_backbone": True},
            overrides={"precise_bn_batches": 5},
        ),
        "experiments.baseline_demo.overrides.precise_bn_batches",
        ("frozen", "0"),
    ),
    (
        one("baseline_demo", objective={"name": "classification", "normalize_features": True}),
        "experiments.baseline_demo.objective",
        ("normalize_features", "freeze_backbone"),
    ),
    (
        one(
            "baseline_demo",
            objective={"name": "classification", "freeze_backbone": True, "normalize_features": True},
            recipe="demo_linear",
        ),
        "experiments.baseline_demo.objective.normalize_features",
        ("s3dg_slim",),
    ),
    (
        one("d3d_demo", objective={"name": "distillation", "endpoint": "logits", "multi_label": True}),
        "experiments.d3d_demo.objective.multi_label",
        ("teacher_demo",),
    ),
    (one("baseline_demo", teacher="teacher_demo"), "experiments.baseline_demo.teacher", ()),
    (
        one("d3d_demo", modality="rgb+flow", motion="tvl1_small"),
        "experiments.d3d_demo.modality",
        ("`distillation`", "rgb", "flow"),
    ),
    (
        one(
            "baseline_demo",
            modality="rgb+flow",
            motion="tvl1_small",
            objective={"name": "classification", "freeze_backbone": True},
            overrides={"precise_bn_batches": 0},
        ),
        "experiments.baseline_demo.modality",
        ("frozen",),
    ),
    (
        one("baseline_demo", flow_init_from="teacher_demo"),
        "experiments.baseline_demo.flow_init_from",
        ("`modality: rgb+flow`",),
    ),
    (one("d3d_demo_boxes", modality="rgb+flow"), "experiments.d3d_demo_boxes.motion", ()),
    (
        one("d3d_demo_boxes", modality="rgb+flow", motion="tvl1_small", flow_init_from="modist_demo"),
        "experiments.d3d_demo_boxes.flow_init_from",
        ("modist_r18", "s3dg_slim"),
    ),
    (
        one("s3dg_own_boxes_jhmdb", flow_init_from=None),
        "experiments.s3dg_own_boxes_jhmdb.flow_init_from",
        ("`frozen_batch_norm`",),
    ),
    (
        one("baseline_demo", init_from="random", overrides={"freeze_until": "Mixed_4f"}),
        "experiments.baseline_demo.init_from",
        ("`freeze_until`",),
    ),
    (
        demo(init_from="baseline_demo", overrides={"freeze_until": "Mixed4f"}),
        "experiments.d3d_demo.overrides.freeze_until",
        ("`Mixed_4f`",),
    ),
    (
        demo(init_from="baseline_demo", objective={"endpoint": "Mixed_3c"}, overrides={"freeze_until": "Mixed_4f"}),
        "experiments.d3d_demo.overrides.freeze_until",
        ("`Mixed_3c`",),
    ),
    (
        {"init_from": "random", **one("s3dg_ava", init_from="imagenet")},
        "experiments.s3dg_ava.init_from",
        ("`frozen_batch_norm`",),
    ),
    (
        {
            "experiments": {
                "teacher_demo": {"modality": "rgb+flow"},
                "d3d_demo": {"overrides": {"sampling": {"rand_augment": {}}}},
            }
        },
        "experiments.d3d_demo.overrides.sampling",
        ("`all`",),
    ),
    (
        one("baseline_demo", overrides={"steps": 0, "schedule": {"milestones": []}}),
        "experiments.baseline_demo.init_from",
        ("`steps: 0`", "`random`", "weights list"),
    ),
    (
        one(
            "baseline_demo",
            modality="rgb+flow",
            motion="tvl1_small",
            init_from="torchvision/s3d",
            overrides={"steps": 0, "schedule": {"milestones": []}},
        ),
        "experiments.baseline_demo.flow_init_from",
        ("flow",),
    ),
    (
        one("d3d_demo", overrides={"steps": 0, "schedule": {"milestones": []}}, init_from="baseline_demo"),
        "experiments.d3d_demo.overrides.steps",
        ("0", "`distillation`"),
    ),
    (
        one("baseline_demo", objective={"name": "flow_regression"}),
        "experiments.baseline_demo.motion",
        ("`flow_regression`",),
    ),
    (
        one("baseline_demo", objective={"name": "flow_regression", "endpoint": "logits"}),
        "experiments.baseline_demo.objective",
        ("endpoint",),
    ),
    (
        one("baseline_demo", motion="tvl1_small", objective={"name": "flow_regression", "freeze_backbone": True}),
        "experiments.baseline_demo.objective",
        ("ce_weight", "0"),
    ),
    (demo(objective={"temperature": 4.0}), "experiments.d3d_demo.objective", ("`mse`",)),
    (
        one("d3d_demo", objective={"name": "distillation", "endpoint": "mixed_4f"}),
        "experiments.d3d_demo.objective.endpoint",
        ("s3dg_slim", "`mixed_4f`", "`Mixed_4f`"),
    ),
    (
        one("d3d_demo", objective={"name": "distillation", "endpoint": "Mixed_4f", "teacher_endpoint": "res4"}),
        "experiments.d3d_demo.objective.teacher_endpoint",
        ("s3dg_slim", "`res4`"),
    ),
    (
        one("teacher_demo", overrides={"sampling": {"rand_augment": {}}}),
        "experiments.teacher_demo.overrides.sampling",
        ("rand_augment",),
    ),
    (
        one("baseline_demo", modality="rgb+flow", motion="tvl1_small", overrides={"sampling": {"rand_augment": {}}}),
        "experiments.baseline_demo.overrides.sampling",
        ("`all`", "`colors`"),
    ),
    (
        one(
            "baseline_demo",
            motion="tvl1_small",
            objective={"name": "flow_regression"},
            overrides={"mixup": {"mixup_alpha": 1.0}},
        ),
        "experiments.baseline_demo.overrides.mixup",
        ("flow_regression",),
    ),
    (
        one("modist_demo", overrides={"sampling": {"spacing": "segments"}}),
        "experiments.modist_demo.overrides.sampling",
        ("segments",),
    ),
    (demo(seeds=[-1]), "experiments.d3d_demo.seeds.0", ("-1",)),
    ({"proposals": {"mine": {"source": "torchvison"}}}, "proposals.mine.source", ("`torchvision`",)),
    # An ensemble takes its seeds from its members (NAME@SEED), so suggesting an experiment's keys would not help.
    (one("rgb_flow_demo", seeds=[1]), "experiments.rgb_flow_demo.seeds", ("`members`",)),
    (one("rgb_flow_demo", protocol=["x"]), "experiments.rgb_flow_demo.protocol", ("`protocols`",)),
    (one("d3d_demo", features=["Mixed_9z"]), "experiments.d3d_demo.features", ("`Mixed_9z`",)),
    (
        {"datasets": {"mine": {"format": "folder", "videos": ["x"], "annotations": {"train": "a.csv"}}}},
        "datasets.mine.annotations",
        ("`format: table`",),
    ),
    (
        {"targets": {"report": {"description": "x", "experiments": ["d3d_demo"]}}},
        "targets.report",
        (),
    ),
]


# Each case loads the whole configuration, so only every third case runs in the fast suite.
@pytest.mark.parametrize(
    ("overlay", "key", "expected"),
    [
        pytest.param(*case, id=case[1], marks=pytest.mark.slow if index % 3 else ())
        for index, case in enumerate(MISTAKES)
    ],
)
def test_a_config_error_is_one_line_with_the_file_key_and_remedy(
    planned: Any, overlay: dict[str, Any], key: str, expected: tuple[str, ...]
) -> None:
    with pytest.raises(UserError) as problem:
        planned(overlay)
    text = str(problem.value)
    assert re.match(r"\S*my\.yaml: ", text), text
    assert f"{key}: " in text
    for part in expected:
        assert part in text
    assert "\n" not in text


def test_errors_name_the_file_that_set_the_value_instead_of_the_overlay(repository: Path, tmp_path: Path) -> None:
    shutil.copy2(repository / "config.yaml", tmp_path)
    shutil.copytree(repository / "workflow", tmp_path / "workflow")
    path = tmp_path / "workflow" / "experiments" / "demo.yaml"
    path.write_text(path.read_text().replace("teacher: teacher_demo", "teacher: teacher_dmeo"))
    plan = load_plan(tmp_path)
    # A built-in experiment is validated when it, or an experiment that depends on it, is requested.
    assert plan.replicate("baseline_demo")
    for name in ("d3d_demo", "d3d_demo_transfer"):
        with pytest.raises(UserError, match=r"demo\.yaml: experiments\.d3d_demo\.teacher: .*`teacher_dmeo`"):
            plan.replicate(name)


@pytest.mark.parametrize(
    ("init_from", "cycle"),
    [
        ("d3d_demo_transfer", "d3d_demo → teacher_demo → d3d_demo_transfer → d3d_demo"),
        ("teacher_demo", "teacher_demo → teacher_demo"),
    ],
)
def test_a_dependency_cycle_between_experiments_is_reported(planned: Any, init_from: str, cycle: str) -> None:
    with pytest.raises(UserError, match=cycle):
        planned({"experiments": {"teacher_demo": {"init_from": init_from}}})


def test_all_errors_are_reported_at_once(planned: Any) -> None:
    with pytest.raises(UserError) as problem:
        planned({"debug_scael": 1, "hardware": {"num_threads": 0}})
    assert "debug_scael" in str(problem.value)
    assert "hardware.num_threads: " in str(problem.value)


def test_missing_keys_of_a_new_experiment_are_listed(planned: Any) -> None:
    with pytest.raises(UserError) as problem:
        planned({"experiments": {"mine": {"stage": "distill"}}})
    for key in ("description", "dataset", "frame_format", "model", "recipe"):
        assert f"experiments.mine.{key}: " in str(problem.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("debug_scale: [", r"my\.yaml:\d+: .*YAML"),
        ("debug_scale: 1\ndebug_scale: 0.5\n", r"my\.yaml:2: .*'debug_scale'"),
        ("- trial\n", r"my\.yaml: .*mapping"),
    ],
)
def test_a_malformed_file_is_reported_with_its_line_number(
    repository: Path, tmp_path: Path, text: str, expected: str
) -> None:
    path = tmp_path / "my.yaml"
    path.write_text(text)
    with pytest.raises(UserError, match=expected):
        load_plan(repository, [path])


def test_missing_files_and_duplicate_definitions_are_reported(repository: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"gone\.yaml"):
        load_plan(repository, [tmp_path / "gone.yaml"])
    with pytest.raises(UserError, match=r"config\.yaml"):
        load_plan(tmp_path)
    shutil.copy2(repository / "config.yaml", tmp_path)
    shutil.copytree(repository / "workflow", tmp_path / "workflow")
    (tmp_path / "workflow" / "experiments" / "zz.yaml").write_text("d3d_demo: {description: again}\n")
    with pytest.raises(UserError, match=r"zz\.yaml: experiments\.d3d_demo.*demo\.yaml"):
        load(tmp_path / "config.yaml")


def test_errors_attribute_command_line_values_to_the_command_line(planned: Any) -> None:
    with pytest.raises(UserError, match=r"--config or --configfile: debug_scale: the value 3 "):
        planned(changes={"debug_scale": 3})


def test_a_network_may_differ_from_its_init_in_options_without_weights(planned: Any) -> None:
    options = {"depth_multiplier": 0.25, "dropout": 0.5, "batch_norm_momentum": 0.1, "padding": "symmetric"}
    plan = planned(one("d3d_demo_transfer", model={"options": options}))
    spec = plan.replicates("d3d_demo_transfer")[0].training
    # The spec lists every option of the model family.
    assert spec.model.options == resolve("s3dg_slim")[1] | {"temporal_init": "random"} | options
    assert spec.model.options["min_depth"] == 16


def test_a_flow_network_can_initialize_the_temporal_stream_of_a_predicted_flow_network(planned: Any) -> None:
    options = {"depth_multiplier": 0.25}
    model = {"name": "s3dg_predicted_flow", "options": options}
    planned(one("d3d_demo_transfer", model=model, init_from="teacher_demo"))
    with pytest.raises(UserError, match=r"teacher_demo.*stem_kernel.*3.*7"):
        wide = {"name": "s3dg_predicted_flow", "options": options | {"stem_kernel": 7}}
        planned(one("d3d_demo_transfer", model=wide, init_from="teacher_demo"))
    with pytest.raises(UserError, match=r"\.init_from: .*rgb.*flow"):
        planned(one("d3d_demo_transfer", model=model, init_from="baseline_demo"))


@pytest.mark.slow
def test_snakemake_prints_a_config_error_without_a_traceback(repository: Path, tmp_path: Path) -> None:
    overlay = tmp_path / "my.yaml"
    overlay.write_text("debug_scael: 0.5\n")
    command = [
        forkserver.python(),
        "-m",
        "snakemake",
        "--cores",
        "1",
        "--dry-run",
        "demo",
        "--configfile",
        str(overlay),
    ]
    outcome = subprocess.run(
        [*command, "--snakefile", str(repository / "Snakefile"), "--directory", str(repository)],
        cwd=repository,
        capture_output=True,
        text=True,
        check=False,
    )
    assert outcome.returncode != 0
    text = outcome.stdout + outcome.stderr
    assert "debug_scael: " in text and "`debug_scale`" in text
    assert "Traceback" not in text


def test_an_indirectly_broken_experiment_is_refused_only_when_requested(tmp_path: Path) -> None:
    overlay = tmp_path / "my.yaml"
    small = {"model": {"options": {"depth_multiplier": 0.125}}}
    overlay.write_text(yaml.safe_dump({"experiments": {"baseline_k400": small}, "init_from": "random"}))
    plan = load_plan(Path(__file__).resolve().parents[4], [overlay])
    assert plan.datasets_behind("baseline_k400") == ["kinetics400"]
    with pytest.raises(UserError, match=r"baseline_flow_probe_pwc_k400\.init_from: .*depth_multiplier.*0\.125"):
        plan.datasets_behind("baseline_flow_probe_pwc_k400")


def test_an_ensemble_with_a_missing_member_is_refused_when_requested(planned: Any) -> None:
    plan = planned(one("baseline_demo", seeds=[0], protocols=["ten_clips"]))
    assert plan.datasets_behind("baseline_demo") == ["synthetic"]
    with pytest.raises(UserError, match=r"baseline_demo@1.*\[0\]") as problem:
        plan.datasets_behind("rgb_rgb_demo")
    assert str(problem.value).count("ten_clips") == 1
