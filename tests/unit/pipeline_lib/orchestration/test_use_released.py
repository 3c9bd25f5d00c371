"""Test the setting ``use_released``, which replaces pretrainings by their authors' checkpoints."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from ledger_entries import decide, update
from tiny_lab import Lab

from flowdistill.__main__ import main
from pipeline_lib.config.experiments import IMPORTED, Experiment
from pipeline_lib.config.models import incompatibilities
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.released import checkpoints_in_use
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.result_options import dry_run_table
from pipeline_lib.orchestration.runtime.snapshot import load_snapshot_plan, take_snapshot
from pipeline_lib.orchestration.status import stale_warning, workflow_status
from pipeline_lib.planning.replicate import with_sources
from pipeline_lib.utils.errors import UserError


@pytest.fixture(scope="module")
def plan(repository: Path) -> Plan:
    return load_plan(repository, changes={"use_released": True})


def test_each_checkpoint_has_the_network_and_the_input_of_its_experiment(plan: Plan) -> None:
    checkpoints = checkpoints_in_use(plan.configuration)
    assert len(checkpoints) >= 15
    for name, checkpoint in checkpoints.items():
        record = SOURCES[checkpoint.weights.removeprefix(IMPORTED)].config()
        replicate = plan.replicate(name)
        experiment = replicate.trained
        assert record.modality == experiment.modality, name
        assert not incompatibilities(replicate.model, experiment.modality, record.model, record.modality), name
        if not experiment.protocols:
            continue

        sampling = replicate.recipe.sampling
        frames = plan.configuration.frame_formats[experiment.frame_format]
        assert replicate.recipe.steps == 0 and replicate.rule == "load_weights", name
        for key in ("num_frames", "stride", "crop", "resize"):
            assert getattr(sampling, key) == getattr(record.sampling, key), (name, key)
        assert (sampling.fps or frames.fps) == (record.sampling.fps or record.frame_format.fps), name
        assert frames.square == record.frame_format.square, name
        assert record.motion is None or record.motion.bound == replicate.training.motion_kind.bound


@pytest.mark.parametrize(
    ("experiment", "weights", "dataset", "published"),
    [
        # D3D, Tables 2, 4 and 5.
        ("d3d_k400", "d3d/d3d_kinetics_400", "kinetics400_validation", 75.9),
        ("teacher_k400", "d3d/s3dg_kinetics_400_flow", "kinetics400_validation", 67.3),
        ("d3d_ucf101", "d3d/d3d_kinetics_400", "ucf101", 97.0),
        ("d3d_hmdb51", "d3d/d3d_kinetics_400", "hmdb51", 78.7),
        ("d3d_k600_ucf101", "d3d/d3d_kinetics_600", "ucf101", 97.1),
        ("s3dg_ava", "d3d/s3dg_kinetics_400_rgb", "ava", 22.0),
        # README.md of google-deepmind/kinetics-i3d, and S3D-G, Table 5.
        ("i3d_scratch_k400", "deepmind/i3d_rgb_scratch", "kinetics400_validation", 68.4),
        ("i3d_ucf101", "deepmind/i3d_rgb_imagenet", "ucf101", 95.6),
        ("i3d_hmdb51", "deepmind/i3d_rgb_imagenet", "hmdb51", 74.8),
        # R(2+1)D, Tables 5 and 6.
        ("r2plus1d_34_rgb_sports1m_k400", "vmz/r2plus1d_34_sports1m", "kinetics400_validation", 74.3),
        ("r2plus1d_34_rgb_k400_ucf101", "vmz/r2plus1d_34", "ucf101", 96.8),
    ],
)
def test_an_experiment_needs_only_its_own_dataset(
    plan: Plan, experiment: str, weights: str, dataset: str, published: float
) -> None:
    assert plan.datasets_behind(experiment) == [dataset]
    assert plan.replicate(experiment).training.init_from == IMPORTED + weights
    reported = plan.reported(experiment)
    assert reported.released_weights == [weights] and reported.differs == []
    assert next(iter(reported.reported[0].figures.values())) == published


@pytest.mark.slow
def test_no_table_pretrains_and_each_names_what_it_leaves_out(plan: Plan) -> None:
    tables = {name: table for name, table in plan.configuration.tables.items() if table.experiments}
    for name, table in tables.items():
        experiments = plan.experiments_of(name)
        for experiment in set(table.experiments) - set(experiments):
            assert experiment in plan.targets[name].notes[-1]
        if not experiments:
            continue
        assert "sports1m" not in plan.datasets_behind(name)
        for replicate in with_sources(plan.replicates(*experiments)):
            if isinstance(replicate.entry, Experiment) and "kinetics" in replicate.dataset and replicate.recipe.steps:
                assert replicate.objective.name == "flow_regression" and plan.released_weights(replicate.experiment)

    for name in ("d3d_table1", "d3d_table2", "d3d_table4", "d3d_table5", "d3d_figure4"):
        assert plan.experiments_of(name) == tables[name].experiments
    assert plan.experiments_of("s3dg_table5") == ["i3d_ucf101", "i3d_hmdb51"]
    assert {"modist_ucf101_linear", "modist_hmdb51_full"} <= set(plan.experiments_of("modist_table2"))


@pytest.mark.parametrize(
    "name", ["s3dg_ucf101", "d3d_conv2c_k400", "modist_k400", "distill_transformers_k400", "modist_table3b"]
)
def test_a_request_that_needs_a_pretraining_is_refused(plan: Plan, name: str) -> None:
    with pytest.raises(UserError, match="use_released"):
        plan.datasets_behind(name)


def test_a_list_replaces_only_the_experiments_that_it_names(planned: Any) -> None:
    plan = planned({"use_released": ["teacher_k400"]})
    steps = {name: plan.replicate(name).recipe.steps for name in plan.experiments_of("distill_k400")}
    assert steps == {"d3d_k400": 140_000, "baseline_k400": 140_000, "teacher_k400": 0}
    assert plan.datasets_behind("d3d_table2") == ["kinetics400"]
    assert plan.released_weights("d3d_ucf101") == ["d3d/s3dg_kinetics_400_flow"]
    assert plan.released_weights("baseline_k400") == []

    with pytest.raises(UserError, match="s3dg_k400"):
        planned({"use_released": ["s3dg_k400"]})


def test_a_variant_is_not_replaced_by_its_parents_checkpoint(planned: Any) -> None:
    variant = {"extends": "d3d_k400", "objective": {"distill_weight": 10}}
    plan = planned({"use_released": True, "experiments": {"variant": variant}})
    assert plan.replicate("variant").recipe.steps == 140_000
    with pytest.raises(UserError, match="variant"):
        plan.datasets_behind("variant")


def kinetics_lab(lab: Lab, *edits: dict[str, Any]) -> Plan:
    """Plan a lab whose videos stand in for Kinetics-400, with a model that has a released checkpoint."""
    dataset = lab.changes()["datasets"]["mine"]
    model = {"name": "slow_r50", "options": {"depth": 18, "width": 4}}
    own = {"extends": "teacher_demo", "dataset": "kinetics400", "modality": "rgb", "motion": None, "model": model}
    own |= {"stage": "train_baseline", "released": {"weights": str(lab.folder / "authors.safetensors")}}
    tuned = {"extends": "own", "dataset": "mine", "stage": "finetune", "init_from": "own"}
    experiments = {"own": own, "authors": {"extends": "own", "seeds": [7]}, "tuned": tuned}
    return lab.plan({"datasets": {"kinetics400": dataset}, "experiments": experiments}, *edits)


def test_a_checkpoint_is_evaluated_on_the_frames_that_a_lab_has(repository: Path, tmp_path: Path) -> None:
    lab = Lab(repository, tmp_path)
    released = {"use_released": True}
    before = kinetics_lab(lab, released)
    assert before.replicate("own").dataset == "kinetics400_validation"
    snapshot = take_snapshot(before, repository, "test")

    plan = kinetics_lab(lab)
    update(plan, *plan.replicate("own").training_shards)
    assert kinetics_lab(lab, released).replicate("own").shard_owner == "kinetics400"
    assert load_snapshot_plan(snapshot).replicate("own").dataset == "kinetics400_validation"
    # Another format would have to be extracted from all training videos too.
    other_format = {"experiments": {"own": {"frame_format": "short48_native"}}}
    assert kinetics_lab(lab, released, other_format).replicate("own").dataset == "kinetics400_validation"

    shutil.rmtree(plan.layout.root / "frames")
    assert kinetics_lab(lab, released).replicate("own").dataset == "kinetics400"


def test_a_checkpoint_stays_with_the_validation_frames_that_were_extracted_for_it(
    repository: Path, tmp_path: Path
) -> None:
    lab = Lab(repository, tmp_path)
    for plan in (kinetics_lab(lab, {"use_released": True}), kinetics_lab(lab)):
        update(plan, *plan.replicate("own").training_shards)
    assert kinetics_lab(lab, {"use_released": True}).replicate("own").dataset == "kinetics400_validation"


@pytest.mark.slow
@pytest.mark.parametrize("value", [True, ["own"]])
def test_a_displaced_training_names_the_setting_and_comes_back(
    repository: Path, tmp_path: Path, value: bool | list[str]
) -> None:
    lab = Lab(repository, tmp_path)
    plan = kinetics_lab(lab)
    own, tuned, authors = (plan.replicate(name).weights for name in ("own", "tuned", "authors"))
    update(plan, own, tuned, authors)
    shutil.copy(authors, tmp_path / "authors.safetensors")
    trained = {path: path.read_bytes() for path in (own, tuned)}

    def explanations(plan: Plan, experiment: str) -> list[str]:
        reruns = Reruns(plan)
        status = workflow_status(reruns, [plan.replicate(experiment).weights])
        return [status.stages[-1].detail, dry_run_table(reruns), reruns.explain(), stale_warning(plan, experiment)]

    # The second time, the other models are restored instead of computed.
    for _ in range(2):
        released = kinetics_lab(lab, {"use_released": value})
        for experiment in ("own", "tuned"):
            assert all("use_released" in text for text in explanations(released, experiment))
            assert "`use_released: false`" in stale_warning(released, experiment)
        import_weights(released, own)
        update(released, own, tuned)
        assert all(path.read_bytes() != content for path, content in trained.items())

        assert all("use_released" in text for text in explanations(plan, "tuned"))
        assert {decide(plan, path).action for path in trained} == {"restore"}
        update(plan, own, tuned)
        assert all(path.read_bytes() == content for path, content in trained.items())

    # The setting is not blamed for another change, even if it has changed too.
    edited = kinetics_lab(lab, {"use_released": value, "experiments": {"authors": {"train_fraction": 0.5}}})
    assert "train_fraction" in decide(edited, authors).reason


def import_weights(plan: Plan, weights: Path) -> None:
    reruns = Reruns(plan)
    for name in reruns.imported_weights(reruns.jobs.name(weights)):
        source = name.removeprefix(IMPORTED).removesuffix(".safetensors")
        assert main(reruns.import_arguments(source, plan.layout.root / name, "")) == 0
