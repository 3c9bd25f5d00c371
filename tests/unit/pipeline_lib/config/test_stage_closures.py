"""Test what each stage must not depend on, since a stray import can make a local edit rerun weeks of work."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import get_args

import pytest
from golden_recipes import trained_names

from pipeline_lib.artifacts.fingerprint import module_file, read_lock, source_hashes
from pipeline_lib.config.data import DatasetConfig, Motion
from pipeline_lib.config.model_registry import INCEPTION, RESNET, SLOW, resolve
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.objective_base import ObjectiveSettings
from pipeline_lib.config.objective_registry import Objective
from pipeline_lib.config.proposals import AnnotatedBoxes, HubDetector, TorchvisionDetector
from pipeline_lib.config.stage_modules import (
    REPORT,
    STRENGTH,
    TEACHER,
    ensemble_modules,
    evaluation_modules,
    features_modules,
    manifest_modules,
    motion_modules,
    proposal_modules,
    training_modules,
)
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.stages import stage_names
from pipeline_lib.utils.caches import PACKAGE, PACKAGE_NAMES

REPOSITORY = Path(__file__).resolve().parents[4]
SETTINGS = [get_args(member)[0] for member in get_args(get_args(Objective)[0])]
TRAININGS = ("baseline_demo", "d3d_demo", "s3dg_flow_loss_k400", "r2plus1d_18_8f_k400", "slow_r50_k400", "modist_demo")


def closure(modules: Iterable[str]) -> list[str]:
    """Return the modules that a stage hashes in whole or in part."""
    return sorted({name.partition(":")[0] for name in source_hashes(modules)})


def _training_roots(plan: Plan, name: str) -> list[str]:
    return training_modules(plan.replicates(name)[0].training)


def roots() -> dict[str, list[str]]:
    """Return the root modules of each stage."""
    plan = load_plan(REPOSITORY)
    entry_modules = {
        "generate": ["pipeline_lib.synthetic.stage"],
        "frames": ["pipeline_lib.video.extract_frames"],
        "strength": STRENGTH,
        "ensemble": ensemble_modules("classification"),
        "report": REPORT,
    }
    entry_modules |= {
        f"manifest {name}": manifest_modules(DatasetConfig(format=name)) for name in ("kinetics", "table", "ava")
    }
    entry_modules |= {f"motion {method}": motion_modules(Motion(method=method)) for method in METHODS}
    hub = HubDetector(source="hub", model="facebook/detr-resnet-50")
    for proposals in (AnnotatedBoxes(source="ground_truth"), TorchvisionDetector(source="torchvision"), hub):
        entry_modules[f"propose {proposals.source}"] = proposal_modules(proposals)
    entry_modules |= {f"train {name}": _training_roots(plan, name) for name in TRAININGS}
    for network in ("s3dg_slim", "r3d_18"):
        modules = evaluation_modules(network, "classification")
        entry_modules[f"evaluate {modules[-1].rsplit('.', 1)[1]}"] = modules
    entry_modules["evaluate flow"] = evaluation_modules("s3dg_slim", "flow")
    entry_modules["retrieve slow_resnet"] = features_modules("slow_r50", "classification")
    entry_modules["features slow_resnet"] = features_modules("slow_r50", "classification")
    stages = {"frames": "extract_frames", "motion": "extract_motion", "strength": "motion_strength"}
    for name, modules in entry_modules.items():
        kind = name.split()[0]
        entry_modules[name] = [*modules, f"pipeline_lib.stages.{stages.get(kind, kind)}:run"]
    return entry_modules


def current() -> dict[str, list[str]]:
    """Return the import closure of every stage, without the package prefix."""
    return {
        stage: [name.removeprefix("pipeline_lib.") for name in closure(modules)] for stage, modules in roots().items()
    }


@pytest.fixture(scope="module")
def closures() -> dict[str, list[str]]:
    return current()


def packages(modules: list[str]) -> set[str]:
    """Name the modules' packages, leaving out those that every stage uses."""
    code = [module.split(".") for module in modules if not re.search(r"^(config|stages|utils)(\.|$)", module)]
    return {parts[0] for parts in code}


def of_kind(closures: dict[str, list[str]], kind: str) -> dict[str, list[str]]:
    selected = {stage: modules for stage, modules in closures.items() if stage.split()[0] == kind}
    assert selected
    return selected


def test_every_version_names_a_stage_or_module() -> None:
    paths = [path for name in PACKAGE_NAMES for path in PACKAGE.with_name(name).rglob("*.py")]
    text = "".join(path.read_text(encoding="utf-8") for path in paths)
    stages, versions = (
        set(re.findall(r'\b(?:Stage\(|code_identity\(|STAGE =)\s*"(\w+)"', text)),
        read_lock()["versions"],
    )
    assert {"train", "report"} <= stages
    assert {name for name in versions if ":" not in name and not module_file(name)} <= {*stages, *stage_names()}
    # Only these stages use the same option names in the job key and in the provenance record.
    assert {name.partition(":")[0] for name in versions if ":" in name} <= {"train", "extract_frames", "extract_motion"}
    assert all(isinstance(version, int) and version >= 1 for version in versions.values())


def test_training_does_not_depend_on_unused_objectives(closures: dict[str, list[str]]) -> None:
    for experiment, objective in (("baseline_demo", "classification"), ("d3d_demo", "distillation")):
        modules = {name for name in closures[f"train {experiment}"] if name.startswith("objectives.")}
        assert modules - {f"objectives.{objective}_loss"} == {"objectives.base", f"objectives.{objective}"}
    assert "objectives.modist.views" in closures["train modist_demo"]


def settings_classes(modules: Iterable[str]) -> set[str]:
    """Name the objectives' settings classes that are in the key of a job."""
    names = {name.partition(":")[2] for name in source_hashes(modules) if name.startswith("pipeline_lib.config.")}
    return names & {settings.__name__ for settings in SETTINGS}


@pytest.mark.parametrize("settings", SETTINGS)
def test_a_training_depends_on_the_settings_class_of_its_own_objective_only(settings: type[ObjectiveSettings]) -> None:
    modules = ["pipeline_lib.stages.train:run", TEACHER, settings.module]
    assert settings_classes(modules) == {ancestor.__name__ for ancestor in settings.__mro__ if ancestor in SETTINGS}


def test_an_evaluation_depends_only_on_the_settings_class_of_its_head() -> None:
    def of_task(task: str) -> set[str]:
        return settings_classes(["pipeline_lib.stages.evaluate:run", *evaluation_modules("s3dg_slim", task)])

    assert of_task("classification") == of_task("multi_label") == set()
    assert of_task("flow") == {"FlowRegression"}
    assert of_task("detection") == {"Detection", "JointDetection"}


def test_only_a_student_depends_on_the_code_that_loads_and_feeds_a_teacher(closures: dict[str, list[str]]) -> None:
    for module in ("training.teacher", "loading.teacher_requests"):
        assert [stage for stage, modules in closures.items() if module in modules] == ["train d3d_demo"]


def test_frame_extraction_does_not_depend_on_flow_or_networks(closures: dict[str, list[str]]) -> None:
    assert packages(closures["frames"]) <= {"artifacts", "video"}
    assert "video.probe" not in closures["frames"]
    assert "video.shards" in closures["frames"]


def test_the_manifest_does_not_depend_on_frames_flow_or_networks(closures: dict[str, list[str]]) -> None:
    importers = {
        "kinetics": "datasets.official",
        "table": "datasets.custom",
        "ava": "tasks.detection.box_tables",
    }
    for name, modules in of_kind(closures, "manifest").items():
        assert packages(modules) <= {"artifacts", "manifest", "datasets", "video", "tasks", "utils"}
        assert "video.probe" in modules
        assert not {"video.decode", "video.extract_frames", "video.shards"} & set(modules)
        assert importers[name.split()[1]] in modules
        assert ("tasks" in packages(modules)) == (name == "manifest ava")


@pytest.mark.parametrize("method", METHODS)
def test_flow_extraction_depends_only_on_its_own_method(closures: dict[str, list[str]], method: str) -> None:
    modules = closures[f"motion {method}"]
    assert packages([name for name in modules if "torchvision_weights" not in name]) <= {"artifacts", "video", "motion"}
    # Only precomputed flow needs to locate files.
    assert ("video.flow_folders" in modules) == METHODS[method].reads_files
    assert METHODS[method].module.removeprefix("pipeline_lib.") in modules
    assert "video.extract_frames" not in modules
    others = {METHODS[other].module.removeprefix("pipeline_lib.") for other in METHODS}
    others.remove(METHODS[method].module.removeprefix("pipeline_lib."))
    # Flow edges are computed from a flow, which is RAFT by default.
    assert others & set(modules) == ({"motion.raft"} if method == "flow_edges" else set())


def test_flow_edges_depend_on_their_source_flow() -> None:
    modules = closure(motion_modules(Motion(method="flow_edges", parameters={"source": "farneback"})))
    assert "pipeline_lib.motion.opencv" in modules
    assert "pipeline_lib.motion.tvl1.method" not in modules


@pytest.mark.parametrize(
    ("stage", "network"),
    [
        ("train baseline_demo", INCEPTION),
        ("train d3d_demo", INCEPTION),
        ("evaluate inception3d", INCEPTION),
        ("train r2plus1d_18_8f_k400", RESNET),
        ("evaluate resnet3d", RESNET),
        ("train slow_r50_k400", SLOW),
    ],
)
def test_editing_one_network_does_not_retrain_the_others(
    closures: dict[str, list[str]], stage: str, network: str
) -> None:
    names = {module.removeprefix("pipeline_lib.") for module in (INCEPTION, RESNET, SLOW)}
    assert names & set(closures[stage]) == {network.removeprefix("pipeline_lib.")}


@pytest.mark.slow
def test_every_experiment_depends_on_its_network_teacher_and_objective() -> None:
    plan = load_plan(REPOSITORY)
    for name in trained_names(plan):
        replicate = plan.replicates(name)[0]
        modules = _training_roots(plan, name)
        networks = {resolve(one.trained.model.name)[0] for one in (replicate, replicate.teacher) if one is not None}
        objective = replicate.trained.objective.module
        assert networks | {objective} <= set(closure(modules))


def test_an_objective_is_a_dependency_only_where_it_is_used(closures: dict[str, list[str]]) -> None:
    assert "objectives.distillation" in closures["train d3d_demo"]
    assert "objectives.distillation" not in closures["train baseline_demo"]
    assert "tasks.flow_probe.head" in closures["train s3dg_flow_loss_k400"]
    assert "tasks.flow_probe.head" not in closures["train d3d_demo"]


def test_training_depends_on_clip_loading_but_not_on_flow_computation(closures: dict[str, list[str]]) -> None:
    for stage, modules in (of_kind(closures, "train") | of_kind(closures, "evaluate")).items():
        assert not packages(modules) & {"manifest", "datasets", "motion", "report"}, stage
        assert "video.extract_frames" not in modules
    for stage, modules in of_kind(closures, "train").items():
        assert "evaluation" not in packages(modules), stage


def test_evaluation_does_not_depend_on_the_trainer(closures: dict[str, list[str]]) -> None:
    for stage, modules in of_kind(closures, "evaluate").items():
        assert not {"training.trainer", "training.train", "training.optimizers"} & set(modules), stage


def test_an_ensemble_needs_no_network(closures: dict[str, list[str]]) -> None:
    assert packages(closures["ensemble"]) <= {"artifacts", "evaluation", "metrics", "tasks"}
    assert "tasks.base" not in closures["ensemble"]


def test_no_other_stage_depends_on_the_report_code(closures: dict[str, list[str]]) -> None:
    assert "report.build" in closures["report"]
    assert not packages(closures["report"]) & {"training", "models"}
    for stage, modules in closures.items():
        assert stage == "report" or "report" not in packages(modules), stage


def test_no_stage_depends_on_commands_or_planning(closures: dict[str, list[str]]) -> None:
    for stage, modules in closures.items():
        assert not packages(modules) & {"cli", "orchestration"}, stage


def test_no_data_stage_depends_on_the_training_configuration() -> None:
    for stage, modules in roots().items():
        if stage.split()[0] in ("generate", "manifest", "frames", "motion", "strength"):
            sources = " ".join(source_hashes(modules))
            assert not re.findall(r"config\.(?:objectives|training:Recipe)\S*", sources), stage
