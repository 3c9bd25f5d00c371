"""Test how a target ``distill_NAME`` is expanded into experiments."""

from typing import Any

import pytest
from fake_gpus import pretend_gpus

from pipeline_lib.config.data import Motion
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.training import merged
from pipeline_lib.models.io import save_weights
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.checks.pretrained import flow_warnings, unfetchable_weights
from pipeline_lib.orchestration.distill_targets import remember_presets
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.planning.replicate import with_sources
from pipeline_lib.training.checkpoints import Checkpoints
from pipeline_lib.utils.errors import UserError

TARGET = "distill_mine"


@pytest.fixture
def plan_with(repository, tmp_path):
    """Return a function that plans ``distill_mine`` with settings for it, and further configuration."""

    def plan(settings: dict[str, Any] | None = None, *dotted: str, on_gpu_cluster: bool = False, **config: Any) -> Plan:
        changes = {"output": str(tmp_path), "datasets": {"mine": {"format": "folder", "videos": [str(tmp_path)]}}}
        if settings is not None:
            changes["distillations"] = {"mine": settings}
        plan = load_plan(repository, [], merged(changes, config), dotted, [TARGET], on_gpu_cluster)
        plan.datasets_behind(TARGET)
        return plan

    return plan


def steps(plan: Plan, role: str, num_videos: int) -> int:
    return plan.replicate(f"{TARGET}_{role}").recipe.in_steps(num_videos).num_steps


def identities(plan: Plan) -> dict[str, Any]:
    trained = [replicate for replicate in plan.replicates(*plan.experiments_of(TARGET)) if not replicate.members]
    return {str(replicate): replicate.training.identity for replicate in trained}


def test_a_dataset_needs_no_settings_to_get_the_papers_comparison(plan_with):
    plan = plan_with(hardware={"device": "cpu"}, datasets={"mine": {"num_splits": 3}})
    _, baseline, _, _, student, teacher, ensemble = map(plan.replicate, plan.experiments_of(TARGET))

    assert (teacher.trained.modality, baseline.trained.modality, student.trained.modality) == ("flow", "rgb", "rgb")
    assert student.teacher == teacher and baseline.teacher is None
    assert (student.objective.endpoint, student.objective.distill_weight) == ("logits", 1.0)
    assert set(ensemble.members) == {baseline, teacher}
    assert [replicate.split for replicate in plan.replicates(student.experiment)] == [1, 2, 3]


@pytest.mark.parametrize("preset", ["small", "gpu"])
@pytest.mark.parametrize(
    "overrides", [{}, {"epochs": 7, "global_batch_size": 8}, {"steps": 1000}, {"epochs": 500, "min_steps": 0}]
)
def test_the_students_get_as_many_steps_as_the_baseline(plan_with, preset, overrides):
    plan = plan_with({"preset": preset, "overrides": overrides})
    if "epochs" in overrides:
        batch_size = plan.replicate(f"{TARGET}_baseline").recipe.global_batch_size
        assert steps(plan, "baseline", batch_size) == overrides["epochs"]
    for num_videos in (20, 250, 9537):
        baseline = steps(plan, "baseline", num_videos)
        assert steps(plan, "d3d_distill_weight_1", num_videos) == baseline
        if preset == "small":
            both_phases = steps(plan, "stem", num_videos) + steps(plan, "two_phase", num_videos)
            assert both_phases == pytest.approx(baseline, abs=1)


@pytest.mark.parametrize(
    "settings", [{"preset": "small"}, {"preset": "gpu"}, {"preset": "small", "model": {"name": "r2d_18"}}]
)
def test_the_control_is_the_default_student_without_flow_and_with_all_its_steps(plan_with, settings):
    plan = plan_with(settings | {"controls": True, "overrides": {"epochs": 40}})
    student, control = (plan.replicate(f"{TARGET}_{role}") for role in ("student", "control"))
    assert [member.trained.modality for member in student.members] == 3 * ["rgb"]
    assert student.members[1].model.name == "motion_net_small"
    for ours, theirs in zip(student.members, control.members, strict=True):
        assert ours.model.name == theirs.model.name and ours.recipe.sampling == theirs.recipe.sampling
        assert ours.model.options | {"pretrained": False} == {"pretrained": False} | theirs.model.options
    assert student.members[2].model.parsed_options.pretrained

    trainings = [with_sources(model.members) for model in (student, control)]
    assert [any(training.reads_motion for training in chain) for chain in trainings] == [True, False]
    totals = [sum(training.recipe.in_steps(400).num_steps for training in chain) for chain in trainings]
    assert totals[0] == pytest.approx(totals[1], abs=2)


@pytest.mark.parametrize("preset", ["small", "gpu"])
def test_the_settings_that_describe_the_data_reach_every_member_of_the_student(plan_with, preset):
    overrides = {"class_balanced": True, "sampling": {"flip": False}}
    plan = plan_with({"preset": preset, "overrides": overrides, "objective": {"label_smoothing": 0.3}})
    for member in plan.replicate(f"{TARGET}_student").members:
        assert member.recipe.class_balanced and not member.recipe.sampling.flip
        assert member.objective.label_smoothing == 0.3


@pytest.mark.parametrize("protocol", ["ten_clips", "thirty_views_128", "ten_clips_32f", "all_frames", "whole_video"])
def test_the_motion_models_keep_their_own_views_beside_any_baseline(plan_with, protocol):
    plan = plan_with({"preset": "gpu", "protocols": [protocol], "subset": "test"})
    members = plan.replicate(f"{TARGET}_student").members
    for member, views in zip(members, (protocol, "twelve_views", "one_clip"), strict=True):
        expected = plan.configuration.protocols[views].model_copy(update={"subset": "test"})
        assert member.evaluation(f"{protocol}_test").protocol == member.training.protocol == expected


def test_a_change_to_the_encoders_training_reaches_it_and_its_control(plan_with):
    changes = ["recipes.motion_fisher.sampling.flip=false", f"experiments.{TARGET}_encoder.overrides.steps=7"]
    plan = plan_with({"preset": "small", "controls": True}, *changes)
    for role in ("encoder", "untrained_encoder"):
        recipe = plan.replicate(f"{TARGET}_{role}").recipe
        assert recipe.steps == 7 and not recipe.sampling.flip


def test_further_rows_and_seeds_change_none_of_the_existing_trainings(plan_with):
    before = identities(plan_with({"preset": "small"}))
    after = identities(plan_with({"preset": "small", "distill_weight": [10, 1], "seeds": [0, 1], "controls": True}))
    assert len(after) == 12 and before.items() <= after.items()


@pytest.mark.parametrize("preset", ["small", "gpu"])
@pytest.mark.parametrize(
    "model", ["motion_net_large", "torchvision/mc3_18", "s3dg_slim", "r2d_18", "torchvision/mvit_v2_s"]
)
def test_every_kind_of_model_gets_clips_that_suit_it_and_its_teacher(plan_with, preset, model):
    plan = plan_with({"preset": preset, "model": {"name": model}})
    for role in ("teacher", "baseline", "d3d_distill_weight_1"):
        replicate = plan.replicate(f"{TARGET}_{role}")
        assert replicate.trained.model.name == model
        assert (
            replicate.recipe.sampling.crop
            <= plan.configuration.frame_formats[replicate.trained.frame_format].short_side
        )


def test_every_model_can_be_compared_on_the_test_subset(plan_with):
    plan = plan_with({"preset": "small", "subset": "test"})
    replicates = plan.replicates(*plan.experiments_of(TARGET))
    protocols = [plan.configuration.protocols[name] for replicate in replicates for name in replicate.entry.protocols]
    assert [protocol.subset for protocol in protocols] == 7 * ["test"]


def test_the_gpu_preset_is_the_papers_method_on_deepminds_i3d(plan_with):
    plan = plan_with({"preset": "gpu"})
    student = plan.replicate(plan.distilled_models(TARGET)["d3d"])
    baseline = plan.replicate(f"{TARGET}_baseline")
    assert student.first_weights == baseline.first_weights == "imported/deepmind/i3d_rgb_imagenet"
    assert student.teacher.first_weights == "imported/deepmind/i3d_flow_imagenet"
    assert student.teacher.training.motion_kind == plan.configuration.motions["tvl1"]
    for role in ("baseline", "teacher", "d3d_distill_weight_1"):
        replicate = plan.replicate(f"{TARGET}_{role}")
        assert input_of(plan, role) == (25, 64, 224, 256)
        assert (replicate.model.name, replicate.recipe.freeze_until) == ("i3d", None)
        assert replicate.training.protocol.num_clips == "all_frames"


@pytest.mark.parametrize("settings", [{"model": {"name": "i3d"}}, {"init_from": "deepmind/i3d_rgb_imagenet"}])
def test_naming_the_presets_own_network_changes_nothing(plan_with, settings):
    assert identities(plan_with(settings)) == identities(plan_with({"preset": "gpu"}))


def test_another_network_starts_both_streams_from_its_own_weights(plan_with):
    plan = plan_with({"model": {"name": "torchvision/r2plus1d_18"}})
    models = plan.distilled_models(TARGET)
    starts = {plan.replicate(models[name]).first_weights for name in ("teacher", "baseline", "d3d")}
    assert starts == {"imported/torchvision/r2plus1d_18"}


def test_a_network_that_takes_only_rgb_keeps_the_presets_teacher(plan_with):
    plan = plan_with({"model": {"name": "hub"}, "overrides": {"freeze_until": "stage4"}})
    student = plan.replicate(plan.distilled_models(TARGET)["d3d"])
    assert (student.model.name, student.recipe.freeze_until, student.recipe.sampling.crop) == ("hub", "stage4", 224)
    assert student.teacher.first_weights == "imported/deepmind/i3d_flow_imagenet"
    assert student.teacher.recipe.sampling == student.recipe.sampling
    assert not flow_warnings_of(plan)


def input_of(plan: Plan, role: str) -> tuple[float, int, int, int]:
    """Return the frame rate, the length, the crop and the evaluated short side of a model's clips."""
    replicate = plan.replicate(f"{TARGET}_{role}")
    sampling = replicate.recipe.sampling
    frame_format = plan.configuration.frame_formats[replicate.trained.frame_format]
    assert frame_format.short_side >= sampling.crop
    return frame_format.fps / sampling.stride, sampling.num_frames, sampling.crop, sampling.short_side[0]


def flow_warnings_of(plan: Plan) -> list[str]:
    return list(flow_warnings(plan.replicates(*plan.experiments_of(TARGET))))


@pytest.mark.parametrize("preset", ["small", "gpu"])
@pytest.mark.parametrize(
    ("weights", "expected", "num_clips"),
    [
        ("deepmind/i3d_rgb_scratch", (25, 64, 224, 256), "all_frames"),
        ("imported/d3d/d3d_kinetics_400", (25, 64, 224, 256), "all_frames"),
        ("torchvision/mvit_v2_s", (7.5, 16, 224, 256), 5),
        ("torchvision/mc3_18", (15, 16, 112, 128), 5),
        ("pyslowfast/slow_r50", (3.75, 8, 224, 256), 10),
    ],
)
def test_fine_tuning_follows_the_record_of_published_weights(plan_with, preset, weights, expected, num_clips):
    plan = plan_with({"preset": preset, "init_from": weights, "subset": "test"})
    for role in ("baseline", "teacher", "d3d_distill_weight_1"):
        assert input_of(plan, role) == expected
        protocol = plan.replicate(f"{TARGET}_{role}").training.protocol
        assert (protocol.num_clips, protocol.subset) == (num_clips, "test")
    assert input_of(plan, "two_phase") == input_of(plan_with({"preset": "small"}), "two_phase")
    assert not flow_warnings_of(plan)


def test_every_published_video_model_can_be_fine_tuned_without_settings(plan_with):
    sources = {(source.model, source.modality): name for name, source in SOURCES.items() if not source.two_dimensional}
    for name in sources.values():
        plan = plan_with({"preset": "gpu", "init_from": name})
        assert len(identities(plan)) == 5 and not flow_warnings_of(plan)


def test_the_users_settings_take_precedence_over_the_record(plan_with):
    settings = {"preset": "gpu", "init_from": "deepmind/i3d_rgb_scratch", "protocols": ["two_clips"]}
    settings |= {"frame_format": "short128_15fps", "overrides": {"sampling": {"num_frames": 8, "crop": 112}}}
    plan = plan_with(settings)
    assert input_of(plan, "baseline") == (15, 8, 112, 128)
    assert plan.replicate(f"{TARGET}_baseline").training.protocol.num_clips == 2


@pytest.mark.parametrize(
    ("weights", "flow_weights"),
    [
        ("deepmind/i3d_rgb_imagenet", "deepmind/i3d_flow_imagenet"),
        ("deepmind/i3d_flow_scratch", "deepmind/i3d_flow_scratch"),
        ("d3d/d3d_kinetics_600", "d3d/s3dg_kinetics_600_flow"),
    ],
)
def test_the_teacher_starts_from_the_publishers_flow_weights_and_gets_their_flow(plan_with, weights, flow_weights):
    plan = plan_with({"preset": "gpu", "init_from": weights})
    teacher = plan.replicate(f"{TARGET}_teacher").training
    assert teacher.init_from == f"imported/{flow_weights}"
    assert teacher.motion_kind == Motion(method="tvl1", bound=20.0)
    assert plan.replicate(f"{TARGET}_baseline").first_weights == f"imported/{weights}"

    for motion, key in (("tvl1_compressed", "compress"), ("farneback", "method"), ("tvl1_small", "bound")):
        (warning,) = flow_warnings_of(plan_with({"preset": "gpu", "init_from": weights, "motion": motion}))
        assert f"{TARGET}_teacher" in warning and key in warning


def test_the_remedy_for_missing_flow_weights_starts_the_teacher_from_the_rgb_weights(plan_with):
    settings = {"preset": "gpu", "init_from": "d3d/d3d_kinetics_400"}
    (problem,) = unfetchable_weights(plan_with(settings).replicates(f"{TARGET}_teacher"))
    plan = plan_with(settings, problem.rpartition("--set ")[2])
    assert plan.replicate(f"{TARGET}_teacher").first_weights == "imported/d3d/d3d_kinetics_400"


@pytest.mark.parametrize("kind", ["file", "imported", "checkpoint"])
def test_fine_tuning_follows_the_record_in_a_weights_file(plan_with, tmp_path, kind):
    config = InferenceConfig(
        model={"name": "r3d_18", "options": {"width": 4}},
        modality="flow",
        sampling={"num_frames": 6, "stride": 2, "crop": 64, "short_side": (72, 96)},
        protocol={"num_clips": 7, "subset": "test"},
        frame_format={"short_side": 72, "fps": 12.0, "normalize_contrast": True},
        motion={"method": "farneback", "bound": 5.0},
    )
    path = tmp_path / "imported/mine.safetensors"
    metadata = {"config": config.model_dump(mode="json")}
    save_weights(path, {}, metadata)
    checkpoint = Checkpoints(tmp_path / "checkpoints", "digest", 1, metadata=metadata).save(5, {})
    init_from = {"file": str(path), "imported": "imported/mine", "checkpoint": str(checkpoint)}[kind]
    plan = plan_with({"preset": "gpu", "init_from": init_from})

    teacher = plan.replicate(f"{TARGET}_teacher")
    assert input_of(plan, "teacher") == (6, 6, 64, 72)
    assert plan.configuration.frame_formats[teacher.trained.frame_format].normalize_contrast
    assert (teacher.trained.model, teacher.training.motion_kind) == (config.model, config.motion)
    assert teacher.training.protocol == EvalConfig(num_clips=7)


def test_a_third_party_file_follows_the_published_weights_of_its_network(plan_with, tmp_path):
    (tmp_path / "model.ckpt.index").touch()
    plan = plan_with({"preset": "gpu", "model": {"name": "i3d"}, "init_from": str(tmp_path)})
    assert input_of(plan, "baseline") == (25, 64, 224, 256)

    default = plan_with({"preset": "gpu"})
    from_file = plan_with({"preset": "gpu", "init_from": str(tmp_path)})
    assert input_of(from_file, "baseline") == input_of(default, "baseline")


def test_the_automatic_preset_follows_the_gpu_until_a_run_has_started(plan_with, tmp_path, monkeypatch):
    def preset(plan: Plan) -> str:
        return plan.configuration.distillations["mine"].preset

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert preset(plan_with(on_gpu_cluster=True)) == "gpu"
    without_gpu = plan_with()
    assert preset(without_gpu) == "small"
    pretend_gpus(tmp_path, monkeypatch, "0, GPU-a")
    assert preset(plan_with()) == "gpu"

    remember_presets(without_gpu.configuration, without_gpu.sources)
    assert preset(plan_with()) == "small"
    assert preset(plan_with({"preset": "gpu"})) == "gpu"


def test_one_experiment_can_be_changed_like_any_other(plan_with):
    plan = plan_with(
        {"preset": "small"},
        f"experiments.{TARGET}_d3d.objective.distance=kl",
        experiments={f"{TARGET}_teacher": {"overrides": {"steps": 77}}},
    )
    assert steps(plan, "teacher", 250) == 77 != steps(plan, "baseline", 250)
    assert plan.replicate(f"{TARGET}_d3d_distill_weight_1").objective.distance == "kl"


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("distillations.mine.preset=smal", r"distillations\.mine\.preset.*`small`"),
        ("distillations.mine.model.name=r3d18", r"distillations\.mine\.model\.name.*r3d_18"),
        ("distillations.mine.seeds=[1, 1]", r"distillations\.mine\.seeds"),
        ("distillations.mine.unlabeled=true", r"distillations\.mine\.unlabeled.*steps"),
        ("distillations.mine.objective.class_weight=true", r"distillations\.mine\.objective\.class_weight"),
        ("distillations.mine.overrides.epoch=3", r"distillations\.mine\.overrides\.epoch"),
        ("distillations.ava.preset=gpu", r"distillations\.ava.*boxes"),
        ("experiments.distill_mine_teacher.overrides.sampling.num_frames=32", r"distill_mine_d3d\.overrides\.sampling"),
        ("experiments.distill_mine_teachr.seeds=[1]", r"distill_mine_teacher"),
        ("experiments.distill_mine_d3d.objective.distill_weight=3", r"distillations\.mine\.distill_weight"),
    ],
)
def test_a_mistaken_setting_is_refused_under_its_own_key(plan_with, setting, message):
    with pytest.raises(UserError, match=message):
        plan_with(None, setting)


def test_the_videos_of_the_comparison_never_choose_the_students_weights(plan_with):
    assert plan_with({"preset": "small"}).replicate(f"{TARGET}_student").entry.weights_from is None

    plan = plan_with({"preset": "small", "subset": "test", "controls": True})
    for role in ("student", "control"):
        protocol = plan.replicate(f"{TARGET}_{role}").entry.weights_from
        assert plan.configuration.protocols[protocol].subset == "validation"
    with pytest.raises(UserError, match="weights_from"):
        plan_with({"preset": "small"}, f"experiments.{TARGET}_student.weights_from=twelve_views")
