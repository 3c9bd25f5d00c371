"""Test logging to TensorBoard, to a local MLflow store, and to Weights & Biases in offline mode."""

import json
import signal
import socket
import struct
from pathlib import Path
from typing import Any

import pytest
from packed_set import PackedSet, make_packed_set, tiny_training
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.plugins.hparams.metadata import SESSION_START_INFO_TAG, parse_session_start_info_plugin_data

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.stages import evaluate, train
from pipeline_lib.tracking import runs
from pipeline_lib.tracking.runs import RunLogger
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.trainer import Trainer

SPEC = {
    "experiment": "student",
    "split": 1,
    "seed": 3,
    "teacher": {"experiment": "flow", "seed": 0},
    "recipe": {"schedule": {"lr": 0.05, "milestones": [6]}, "mixup": None},
}


def log_steps(folder: Path, tracker: str | None, steps: range, is_complete: bool = True) -> None:
    run = RunLogger(SPEC, folder, tracker)
    with run.open(steps.start):
        for step in steps:
            run.log(step, {"train/loss": 1 / step})
        run.is_complete = is_complete


def test_tensorboard_gets_flat_hyperparameters(tmp_path: Path) -> None:
    log_steps(tmp_path, None, range(1, 3))
    contents = EventAccumulator(str(tmp_path)).Reload().PluginTagToContent("hparams")
    values = parse_session_start_info_plugin_data(contents[SESSION_START_INFO_TAG]).hparams
    assert values["recipe.schedule.lr"].number_value == 0.05
    assert values["recipe.schedule.milestones"].string_value == "[6]"
    assert values["teacher"].string_value == "flow" and "recipe.mixup" not in values


def test_an_unwritable_folder_is_only_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").touch()
    log_steps(tmp_path / "file" / "tensorboard", "mlflow", range(1, 3))
    assert "tensorboard" in caplog.text


def test_the_tracker_reaches_the_jobs_but_not_their_keys(planned: Any) -> None:
    plain, tracked = Reruns(planned({})), Reruns(planned({"tracker": "wandb"}))
    for name in ("experiments/d3d_demo/1-0/weights.safetensors", "evaluations/d3d_demo/1-0/two_clips/scores.h5"):
        arguments = tracked.arguments(name, "run-a", 1)
        assert arguments == [*plain.arguments(name, "run-a", 1), "--tracker", "wandb"]


@pytest.fixture
def mlflow_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    mlflow = pytest.importorskip("mlflow")
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    monkeypatch.setenv("MLFLOW_TRACKING_URI", uri)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setattr(runs, "INTERRUPTED_CLOSE_SECONDS", 600)
    monkeypatch.setattr(runs, "CLOSE_SECONDS", 600)

    def read() -> tuple[Any, list[Any]]:
        client = mlflow.MlflowClient(uri)
        experiment = client.get_experiment_by_name("flowdistill")
        return client, client.search_runs([experiment.experiment_id], order_by=["start_time"])

    return read


@pytest.mark.slow
def test_a_resumed_training_and_its_evaluation_are_one_mlflow_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mlflow_store: Any
) -> None:
    packed: PackedSet = make_packed_set(tmp_path / "output")
    spec = tiny_training(packed, recipe={"steps": 4, "precise_bn_batches": 0})
    folder = packed.layout.experiment("tiny", 1, 0)
    forward = Trainer._forward

    def stop_in_second_step(trainer: Trainer, batch: Any) -> Any:
        if trainer.step == 1:
            trainer.runtime.signals.append(signal.SIGTERM)
        return forward(trainer, batch)

    with monkeypatch.context() as patch:
        patch.setattr(Trainer, "_forward", stop_in_second_step)
        assert train.run(spec, packed.root, folder, 0, tracker="mlflow") == EXIT_INTERRUPTED
    assert [run.info.status for run in mlflow_store()[1]] == ["KILLED"]
    assert train.run(spec, packed.root, folder, 0, tracker="mlflow") == 0
    evaluation = EvaluationSpec(training=spec, protocol_name="center", protocol=EvalConfig(num_clips=1))
    top1 = evaluate.run(evaluation, packed.root, num_workers=0, tracker="mlflow")["metrics"]["video_top1"]

    client, (run,) = mlflow_store()
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    history = client.get_metric_history(run.info.run_id, "train/loss")
    assert [(metric.step, metric.value) for metric in history] == [(line["step"], line["total"]) for line in lines]
    assert (run.info.run_name, run.info.status) == ("tiny/1-0", "FINISHED")
    assert run.data.params["recipe.schedule.lr"] == "0.05"
    assert run.data.metrics["evaluation/center/video_top1"] == top1
    (event,) = EventAccumulator(str(folder / "tensorboard")).Reload().Scalars("evaluation/center/video_top1")
    assert (event.step, event.value) == (4, pytest.approx(top1))

    # The weights' metadata comes from the manifest, so both trainings need the same output folder.
    untracked = packed.layout.experiment("untracked", 1, 0)
    assert train.run(spec, packed.root, untracked, 0) == 0
    assert (folder / "weights.safetensors").read_bytes() == (untracked / "weights.safetensors").read_bytes()


@pytest.mark.slow
def test_repeated_steps_are_logged_once_and_a_restart_is_a_new_run(tmp_path: Path, mlflow_store: Any) -> None:
    log_steps(tmp_path, "mlflow", range(1, 4), is_complete=False)
    log_steps(tmp_path, "mlflow", range(2, 5))
    log_steps(tmp_path, "mlflow", range(1, 2))
    client, stored = mlflow_store()
    steps = [[metric.step for metric in client.get_metric_history(run.info.run_id, "train/loss")] for run in stored]
    assert steps == [[1, 2, 3, 4], [1]]


def wandb_records(path: Path) -> list[Any]:
    """Parse a short transaction log. After a 7-byte header, each record has a checksum, its length and its type."""
    from wandb.proto.wandb_internal_pb2 import Record

    data = path.read_bytes()[7:]
    records = []
    while data:
        _, length, _ = struct.unpack("<IHB", data[:7])
        records.append(Record.FromString(data[7 : 7 + length]))
        data = data[7 + length :]
    return records


@pytest.mark.slow
def test_a_resumed_job_continues_its_offline_wandb_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setattr(runs, "INTERRUPTED_CLOSE_SECONDS", 120)
    log_steps(tmp_path, "wandb", range(1, 3), is_complete=False)
    log_steps(tmp_path, "wandb", range(3, 5))

    files = sorted(tmp_path.glob("wandb/offline-run-*/*.wandb"))
    records = [record for file in files for record in wandb_records(file)]
    first, second = (record.run for record in records if record.HasField("run"))
    assert first.run_id == second.run_id and first.display_name == "student/1-3"
    assert {item.key: item.value_json for item in first.config.update}["recipe.schedule.lr"] == "0.05"
    rows = []
    for record in records:
        if record.HasField("history"):
            rows.append({item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item})
    assert [(row["step"], row["train/loss"]) for row in rows] == [(step, 1 / step) for step in range(1, 5)]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crashes", "hangs"])
def test_a_failing_tracker_is_only_a_warning(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        if fault == "hangs":
            monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://127.0.0.1:{silent_server.getsockname()[1]}")
            monkeypatch.setattr(runs, "CLOSE_SECONDS", 1)
        else:
            monkeypatch.setenv("MLFLOW_TRACKING_URI", "unknown://store")
        # These steps are more than a pipe can hold.
        log_steps(tmp_path, "mlflow", range(1, 2001))

    (warning,) = (record for record in caplog.records if record.name == runs.__name__)
    assert "mlflow" in warning.message
    assert len(EventAccumulator(str(tmp_path)).Reload().Scalars("train/loss")) == 2000
