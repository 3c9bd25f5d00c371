"""Test the inputs of each planned job, and that an edit reruns exactly the affected jobs."""

import inspect
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from golden_recipes import trained_names
from ledger_entries import decide, run_jobs, scheduled

from pipeline_lib.config.experiments import Ensemble
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.config.training import MIN_BATCH_SIZE, MIN_SYNC_BN_BATCH_SIZE
from pipeline_lib.loading.index import build_index
from pipeline_lib.orchestration.changes import differences
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.training import inputs
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.errors import UserError


def trainings(plan: Plan) -> dict[str, str]:
    """Return the spec of every training run."""
    return {str(replicate): replicate.training.model_dump_json() for replicate in plan.replicates(*trained_names(plan))}


def evaluations(plan: Plan) -> dict[str, str]:
    specs: dict[str, str] = {}
    for name, entry in plan.configuration.experiments.items():
        for replicate in plan.replicates(name):
            for protocol in entry.protocols:
                made = replicate.ensemble if isinstance(entry, Ensemble) else replicate.evaluation
                specs[f"{replicate}/{protocol}"] = made(protocol).model_dump_json()
    return specs


def shards(plan: Plan) -> dict[str, str]:
    """Return the specs of the stages before training."""
    configuration = plan.configuration
    specs = {f"manifest {name}": plan.manifest(name).model_dump_json() for name in configuration.datasets}
    for name in configuration.datasets:
        for frames in configuration.frame_formats:
            specs[f"frames {name} {frames}"] = plan.frames(name, frames).model_dump_json()
            for motion in configuration.motions:
                specs[f"motion {name} {frames} {motion}"] = plan.motion(name, frames, motion).model_dump_json()
    return specs


def differing(first: dict[str, str], second: dict[str, str]) -> set[str]:
    assert set(first) == set(second)
    return {key for key, value in first.items() if second[key] != value}


def test_changing_the_device_does_not_rerun_device_independent_jobs(planned: Any) -> None:
    first, second = planned(), planned({"hardware": {"device": "cpu"}})
    kinds = {key.rpartition(" ")[2] for key in differing(shards(first), shards(second))}
    assert "tvl1" in kinds and not {"farneback", "frame_difference"} & kinds
    path_parts = ("synthetic_boxes", "short64_native")
    assert first.proposals(*path_parts, "jittered") == second.proposals(*path_parts, "jittered")
    assert first.proposals(*path_parts, "persons") != second.proposals(*path_parts, "persons")


def test_a_trial_run_does_not_replace_the_full_training_run(planned: Any) -> None:
    full, trial = (planned(changes).replicate("d3d_demo", 1, 0) for changes in ({}, {"debug_scale": 0.1}))
    assert full.training.identity != trial.training.identity


def test_a_detector_is_not_evaluated_on_reversed_clips(planned: Any) -> None:
    changes = {"protocols": {"backwards": {"num_clips": "all_frames", "reverse": True}}}
    with pytest.raises(UserError, match=r"`backwards`.*`reverse`"):
        planned(changes | {"experiments": {"d3d_demo_boxes": {"protocols": ["backwards"]}}})


def test_a_distillation_spec_contains_every_setting_that_affects_it(planned: Any) -> None:
    spec = planned().replicate("d3d_demo", 1, 0).training
    assert spec.stage == "distill"
    assert spec.dataset == "synthetic"
    assert spec.horizontal_flip == "forbidden"
    assert (spec.modality, spec.motion) == ("rgb", "tvl1_small")
    assert spec.motion_kind.bound == 8.0
    assert spec.model.name == "s3dg_slim"
    # The catalog's options for the model are merged with the experiment's.
    assert spec.model.options["gates"] == "branches"
    assert spec.model.options["depth_multiplier"] == 0.25
    assert (spec.objective.endpoint, spec.objective.distill_weight) == ("Mixed_4f", 100.0)
    assert spec.teacher.experiment == "teacher_demo"
    assert spec.teacher.modality == "flow"
    assert spec.recipe.steps == planned().configuration.recipes["demo_rgb"].steps


@pytest.mark.slow
def test_a_loss_weight_changes_only_its_own_distillation_job(planned: Any) -> None:
    before = planned()
    after = planned({"experiments": {"d3d_k400": {"objective": {"distill_weight": 10.0}}}})
    assert differing(trainings(before), trainings(after)) == {"d3d_k400/1-0"}
    # Downstream jobs take these weights as inputs and rerun when they change, so their specs stay the same.
    assert after.replicate("d3d_ucf101", 1, 0).source_weights == [after.replicate("d3d_k400", 1, 0).weights]
    assert differing(evaluations(before), evaluations(after)) == {"d3d_k400/1-0/all_frames_250"}
    assert differing(shards(before), shards(after)) == set()


def test_a_teachers_recipe_changes_its_students_too(planned: Any) -> None:
    before = planned()
    after = planned({"experiments": {"teacher_demo": {"overrides": {"steps": 30}}}})
    assert differing(trainings(before), trainings(after)) == {"teacher_demo/1-0", "d3d_demo/1-0", "d3d_demo/1-1"}


@pytest.mark.slow
def test_descriptions_affect_only_the_report(planned: Any) -> None:
    before = planned()
    after = planned({"experiments": {"d3d_demo": {"description": "Other words"}}})
    assert trainings(before) == trainings(after)
    assert evaluations(before) == evaluations(after)
    assert shards(before) == shards(after)
    assert before.report("demo_d3d") != after.report("demo_d3d")
    assert before.report("distill_k400") == after.report("distill_k400")


@pytest.mark.slow
def test_flip_settings_affect_only_training(planned: Any) -> None:
    before = planned()
    after = planned({"datasets": {"synthetic": {"horizontal_flip": "allowed"}}})
    assert differing(shards(before), shards(after)) == set()
    changed = {run.split("/")[0] for run in differing(trainings(before), trainings(after))}
    entries = after.configuration.experiments
    assert changed >= {"teacher_demo", "baseline_demo", "d3d_demo"}
    assert changed == {name for name in trained_names(after) if entries[name].dataset == "synthetic"}


@pytest.mark.parametrize(
    ("overlay", "expected"),
    [
        ({"motions": {"tvl1_small": {"bound": 16.0}}}, "motion synthetic short64_native tvl1_small"),
        ({"frame_formats": {"short64_native": {"jpeg_quality": 80}}}, "frames synthetic short64_native"),
        ({"datasets": {"synthetic": {"min_frames": 9}}}, "manifest synthetic"),
    ],
)
def test_a_stage_setting_affects_only_that_stage(planned: Any, overlay: dict[str, Any], expected: str) -> None:
    changed = differing(shards(planned()), shards(planned(overlay)))
    assert expected in changed
    kind = expected.split()[0]
    assert {key.split()[0] for key in changed} == {kind}
    assert all(key.split()[-1] == expected.split()[-1] for key in changed)


@pytest.mark.slow
def test_the_trial_factor_shrinks_every_recipe_in_proportion(planned: Any) -> None:
    full, trial = planned(), planned(changes={"debug_scale": 0.01})
    for name in trained_names(full):
        whole, part = (plan.replicates(name)[0].recipe.in_steps(num_videos=1600) for plan in (full, trial))
        assert part.steps == (max(1, round(whole.steps * 0.01)) if whole.steps else 0)
        assert part.schedule.milestones == [max(1, round(step * 0.01)) for step in whole.schedule.milestones]
        assert min(MIN_BATCH_SIZE, whole.global_batch_size) <= part.global_batch_size
        assert part.global_batch_size <= max(MIN_SYNC_BN_BATCH_SIZE, round(whole.global_batch_size * 0.01))
        assert part.micro_batch_size is None or part.micro_batch_size <= part.global_batch_size


def test_flow_is_an_input_only_to_jobs_that_use_it(planned: Any) -> None:
    plan = planned()

    def seen(paths: list[Path]) -> set[str]:
        return {path.relative_to(plan.layout.root).parts[0] for path in paths}

    student, baseline, teacher = (plan.replicate(name, 1, 0) for name in ("d3d_demo", "baseline_demo", "teacher_demo"))
    assert seen(student.training_shards) == {"frames", "motion"}
    assert seen(student.evaluation_shards) == {"frames"}
    assert seen(baseline.training_shards) == {"frames"}
    assert seen(teacher.evaluation_shards) == {"frames", "motion"}


def test_each_run_is_initialized_from_the_matching_split_and_seed(planned: Any) -> None:
    plan = planned(
        {
            "experiments": {
                "baseline_demo": {"seeds": [3, 4]},
                "rgb_rgb_demo": {"members": ["baseline_demo@3", "baseline_demo@4"]},
                "d3d_demo": {"init_from": "baseline_demo", "seeds": [0, 4]},
                "d3d_ucf101": {"splits": [1, 2, 3]},
            }
        }
    )
    assert plan.replicate("d3d_demo", 1, 4).training.init_from == "baseline_demo/1-4"
    assert plan.replicate("d3d_demo", 1, 0).training.init_from == "baseline_demo/1-3"
    # A source on a different dataset has only one split, which is used for every split here.
    assert plan.replicate("d3d_ucf101", 3, 0).training.init_from == "d3d_k400/1-0"
    with pytest.raises(UserError, match=r"d3d_ucf101 has the splits"):
        plan.replicate("d3d_ucf101", 4, 0)


def test_a_source_trained_on_the_validation_clips_is_refused(planned: Any) -> None:
    plan = planned({"experiments": {"d3d_k600_ucf101": {"splits": [1, 2], "init_from": "d3d_ucf101"}}})
    assert plan.replicate("d3d_k600_ucf101", 1, 0).training.init_from == "d3d_ucf101/1-0"
    with pytest.raises(UserError, match="has no split 2"):
        plan.replicate("d3d_k600_ucf101", 2, 0)
    # A dataset subset has the same splits as its parent.
    part = {"datasets": {"ucf101_small": {"subset_of": "ucf101", "filter": {"per_class": {"train": 5}}}}}
    tuned = {"dataset": "ucf101_small", "splits": [1, 2], "init_from": "d3d_ucf101"}
    with pytest.raises(UserError, match="has no split 2"):
        planned(part | {"experiments": {"d3d_k600_ucf101": tuned}}).replicate("d3d_k600_ucf101", 2, 0)


def test_a_flow_student_can_learn_from_an_rgb_teacher(planned: Any) -> None:
    student = {"modality": "flow", "motion": "tvl1_small", "teacher": "baseline_demo", "recipe": "demo_flow"}
    replicate = planned({"experiments": {"d3d_demo": student}}).replicate("d3d_demo", 1, 0)
    assert (replicate.training.motion, replicate.training.teacher.modality) == ("tvl1_small", "rgb")


def test_an_experiment_with_a_teacher_is_not_a_baseline(planned: Any) -> None:
    plan = planned({"experiments": {"d3d_demo": {"stage": "train_baseline"}}})
    assert plan.reported("baseline_demo").is_baseline
    assert not plan.reported("d3d_demo").is_baseline


def test_a_removed_key_counts_as_a_difference() -> None:
    few, all = {"per_class": {"train": 5}}, {"per_class": {}}
    (difference,) = differences({"filter": few}, {"filter": all})
    assert difference.startswith("filter.per_class.train: 5")
    assert not list(differences({"filter": all}, {"filter": all}))


def test_leftovers_of_an_invalid_ensemble_do_not_block_other_targets(
    planned: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    plan = planned({"output": str(tmp_path / "output"), "experiments": {"teacher_demo": {"seeds": [5]}}})
    (plan.layout.root / "evaluations" / "rgb_flow_demo").mkdir(parents=True)
    plan.layout.report("demo_d3d").parent.mkdir()
    plan.layout.report("demo_d3d").touch()
    assert scheduled(plan, plan.layout.report("baseline_demo"))
    with pytest.raises(UserError, match=r"rgb_flow_demo: .*seeds"):
        plan.datasets_behind("rgb_flow_demo")


def test_an_ensemble_combines_the_common_runs_of_its_members(planned: Any) -> None:
    plan = planned({"experiments": {name: {"splits": [1, 2]} for name in ("d3d_ucf101", "d3d_k600_ucf101")}})
    assert [str(replicate) for replicate in plan.replicates("d3d_d3d_ucf101")] == [
        "d3d_d3d_ucf101/1-0",
        "d3d_d3d_ucf101/2-0",
    ]
    spec = plan.replicate("d3d_d3d_ucf101", 2, 0).ensemble("all_frames")
    assert spec.members == ["d3d_ucf101/2-0", "d3d_k600_ucf101/2-0"]
    assert planned().replicate("rgb_rgb_demo", 1, 0).ensemble("two_clips").members == [
        "baseline_demo/1-0",
        "baseline_demo/1-1",
    ]
    with pytest.raises(UserError, match="ensemble"):
        planned().replicate("rgb_rgb_demo").evaluation("two_clips")


def test_a_target_depends_on_the_datasets_of_all_upstream_experiments(planned: Any) -> None:
    assert planned().datasets_behind("finetune_ucf101") == ["ucf101", "kinetics400"]
    assert planned().datasets_behind("demo_d3d") == ["synthetic", "synthetic_transfer"]


def test_raft_replaces_tvl1_in_d3d_with_one_setting(planned: Any) -> None:
    plan = planned({"experiments": {"teacher_k400": {"motion": "raft"}}})
    plan.datasets_behind("distill_k400")
    flow = plan.replicate("d3d_k400").training.motion_kind
    tvl1 = plan.configuration.motions["tvl1"]
    assert (flow.method, flow.frame_offset, flow.bound) == ("raft", tvl1.frame_offset, tvl1.bound)


def test_the_intermediates_of_a_target_include_the_teachers_shards(
    planned: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pipeline_lib.stages.manifest.check_data", lambda *_: None)
    plan = planned()
    reruns = Reruns(plan)
    names = reruns.closure([reruns.jobs.name(plan.replicate("d3d_ucf101", 1, 0).weights)])
    keys = {name for name in names if not name.startswith("manifests/")}
    keys |= {str(plan.layout.key(Path(path))) for name in keys for path in reruns.job(name).files.values()}
    weights = {name for name in keys if name.startswith("experiments/")}
    assert weights == {
        f"experiments/{name}/1-0/weights.safetensors" for name in ("d3d_ucf101", "d3d_k400", "teacher_k400")
    }
    folders = {name.rsplit("/", 1)[0] for name in keys - weights}
    assert folders == {
        "frames/ucf101/square256_25fps",
        "frames/kinetics400/square256_25fps",
        "motion/kinetics400/square256_25fps/tvl1",
        "imported/torchvision",
    }
    # No videos are listed here, so each dataset gets the maximum number of shards.
    assert len(keys) == 3 + 256 + 256 + 256 + 1
    members = set(reruns.closure(map(reruns.jobs.name, plan.results("rgb_rgb_demo"))))
    assert {plan.layout.key(plan.replicate("baseline_demo", 1, seed).weights) for seed in (0, 1)} <= members


@pytest.mark.slow
def test_rewording_a_recipes_citation_does_not_retrain(planned: Any) -> None:
    first, second = planned(), planned()
    recipe = second.configuration.recipes["demo_rgb"]
    second.configuration.recipes["demo_rgb"] = recipe.model_copy(update={"source": "Other words."})
    assert trainings(first) == trainings(second)


@pytest.mark.slow
def test_runtime_options_do_not_retrain(planned: Any) -> None:
    runtime_options = {
        "save_every_minutes": 3.0,
        "keep_checkpoints": 5,
        "max_skipped_steps": 7,
        "stop_on_collapse": False,
    }
    before, after = planned(), planned({"recipes": {"demo_rgb": runtime_options}})
    assert trainings(before) == trainings(after)
    assert after.replicate("d3d_demo", "1", "0").recipe.runtime_options == runtime_options
    changed = planned(
        {"recipes": {"demo_rgb": runtime_options}, "experiments": {"d3d_demo": {"overrides": {"steps": 20}}}}
    )
    assert changed.replicate("d3d_demo", "1", "0").recipe.runtime_options == runtime_options


def test_the_report_reads_what_its_rule_writes(planned: Any) -> None:
    report = planned().report("demo_d3d")
    # A large target fits on a command line only if default values are omitted.
    written = report.model_dump_json(exclude_defaults=True)
    assert ReportSpec.model_validate_json(written) == report


def test_an_unknown_name_in_a_path_gets_a_suggestion(planned: Any) -> None:
    """Snakemake's wildcards match any name, and pass it to these functions."""
    plan = planned()
    with pytest.raises(UserError, match=r"`d3d_dmo`.*`d3d_demo`"):
        plan.replicate("d3d_dmo", 1, 0)
    with pytest.raises(UserError, match=r"`distil_k400`.*`distill_k400`"):
        plan.datasets_behind("distil_k400")


def test_public_weights_used_as_an_experiment_name_get_a_usage_hint(planned: Any) -> None:
    for name in ("torchvision/r2plus1d_18", "imported/mine"):
        with pytest.raises(UserError, match=f"predict {name} VIDEO`"):
            planned().replicate(name)


@pytest.mark.slow
def test_the_manifest_is_rebuilt_when_its_list_changes(
    planned: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    first, other = tmp_path / "first.csv", tmp_path / "other.csv"
    for path, subsets in ((first, ("train", "validation")), (other, ("train", "train"))):
        rows = "".join(f"{name},{name},{subset}\n" for name, subset in zip("ab", subsets, strict=True))
        path.write_text(f"path,label,subset\n{rows}", encoding="utf-8")

    def reading(path: Path) -> Any:
        dataset = {"format": "table", "annotations": {"train": str(path)}, "probe": "none", "num_shards": 1}
        return planned({"output": str(tmp_path / "output"), "datasets": {"mine": dataset}})

    plan = reading(first)
    summary = plan.layout.summary("mine")
    run_jobs(plan, summary)
    assert decide(plan, summary).action == "done"
    assert decide(reading(other), summary).action == "run"
    first.write_bytes(other.read_bytes())
    decision = decide(plan, summary)
    assert decision.action == "run" and "first.csv" in decision.reason


@pytest.mark.slow
def test_a_training_job_declares_the_subsets_and_shards_that_it_reads(
    planned: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[dict[str, Any]] = []
    wanted = inspect.signature(build_index)

    def note(*arguments: Any, **named: Any) -> None:
        bound = wanted.bind(*arguments, **named)
        bound.apply_defaults()
        read.append(bound.arguments)
        raise UserError("only the arguments are wanted")

    monkeypatch.setattr(inputs, "build_index", note)
    plan = planned({"recipes": {"demo_rgb": {"val_every": 5}}})
    kinds = {}
    for replicate in plan.replicates(*trained_names(plan)):
        one, recipe = replicate.trained, replicate.recipe
        kinds[one.objective.name, one.modality, recipe.val_every, one.train_fraction, recipe.steps != 0] = replicate
    for replicate in kinds.values():
        read.clear()
        with suppress(UserError):
            inputs.open_train_index(replicate.training, plan.layout, build_objective(replicate.training))
        if replicate.training.recipe.val_every:
            with suppress(UserError):
                inputs.open_val_index(replicate.training, plan.layout)
        declared = Reruns(plan).job(plan.layout.key(replicate.weights)).inputs
        assert {source.part for source in declared if source.name.startswith("manifests/")} == {
            f"{subset} videos of split {index['split']}" for index in read for subset in index["subset"].split("+")
        }, replicate
        names = {name for source in declared for name in source.names}
        for index in read:
            path_parts, motion = (index["dataset"], index["frame_format"]), index["motion"]
            shards = [plan.layout.frames(*path_parts, "000")]
            shards += [plan.layout.motion(*path_parts, motion, "000")] if motion else []
            shards += [plan.layout.strength(*path_parts, motion, "000")] if index["with_strengths"] else []
            shards += [plan.layout.proposals(*path_parts, index["proposals"], "000")] if index["proposals"] else []
            assert set(map(plan.layout.key, shards)) <= names, replicate


def test_a_report_reads_images_from_the_run_that_has_them(planned: Any) -> None:
    """The images come from the first seed listed, which need not be the lowest."""
    plan = planned({"experiments": {"baseline_demo": {"seeds": [42, 0, 1]}}})
    assert plan.reported("baseline_demo").seeds == [42, 0, 1]
    made = [path for path in plan.report_inputs("demo_d3d") if path.name == "features.parquet"]
    assert {path.parts[-3] for path in made if "baseline_demo" in path.parts} == {"1-42"}


def test_a_trial_shrinks_data_and_steps_but_not_the_model(planned) -> None:
    full, trial = planned(), planned(changes={"trial": True})
    assert not trial.layout.root.is_relative_to(full.layout.root)
    assert trial.configuration.datasets["kinetics400"].filter.total["train"] == 8

    expected, actual = full.replicate("d3d_k400").training, trial.replicate("d3d_k400").training
    assert actual.recipe.steps == actual.teacher.recipe.steps == 3 and actual.num_shards == 2
    assert (actual.model, actual.recipe.sampling) == (expected.model, expected.recipe.sampling)
