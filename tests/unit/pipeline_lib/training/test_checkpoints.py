import errno
import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pipeline_lib.artifacts.ledger import claim
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.training import Recipe
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.tracking.runs import RunLogger
from pipeline_lib.training.checkpoints import Checkpoints
from pipeline_lib.training.metrics_log import AverageMeter, MetricsLog
from pipeline_lib.utils.errors import UserError


def state(value: float) -> dict[str, object]:
    return {"module": {"w": torch.full((3,), value)}, "log_size": 7}


def test_recent_checkpoints_are_kept_and_the_latest_is_restored(tmp_path):
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=2)
    claim(checkpoints.folder, checkpoints.digest)
    assert checkpoints.latest() is None
    for step in (5, 10, 15):
        checkpoints.save(step, state(step))
    assert [path.name for path in checkpoints.paths()] == ["step_000000010.pt", "step_000000015.pt"]
    step, loaded = checkpoints.latest()
    assert step == 15
    assert loaded["module"]["w"].tolist() == [15.0] * 3


@pytest.mark.parametrize("damage", ["truncate", "flip", "empty", "header"])
def test_a_corrupt_latest_checkpoint_is_skipped(tmp_path, damage, capsys):
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=2)
    claim(checkpoints.folder, checkpoints.digest)
    for step in (5, 10):
        path = checkpoints.save(step, state(step))
    content = bytearray(path.read_bytes())
    if damage == "truncate":
        content = content[: len(content) // 2]
    elif damage == "flip":
        content[-100] ^= 1
    elif damage == "empty":
        content = bytearray()
    else:
        content[0:1] = b"?"
    path.write_bytes(content)
    step, loaded = checkpoints.latest()
    assert step == 5
    assert loaded["module"]["w"].tolist() == [5.0] * 3
    assert "step_000000010.pt" in capsys.readouterr().err
    assert not path.exists()


def test_a_corrupt_checkpoint_that_another_process_removes_is_skipped(tmp_path, monkeypatch):
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=2)
    for step in (1, 2):
        checkpoints.save(step, {"w": torch.full((3,), float(step))})
    checkpoints.path(2).write_bytes(b"damaged")
    read = Checkpoints.read

    def read_late(self, path):
        actual = read(self, path)
        if actual is None:
            path.unlink()
        return actual

    monkeypatch.setattr(Checkpoints, "read", read_late)
    assert checkpoints.latest()[0] == 1


def test_a_read_error_does_not_delete_a_checkpoint(tmp_path, monkeypatch):
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=2)
    checkpoints.save(1, {"w": torch.zeros(3)})

    def fail(*_arguments, **_options):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as broken, pytest.raises(OSError, match="Input/output"):
        broken.setattr("builtins.open", fail)
        checkpoints.latest()
    assert checkpoints.latest()[0] == 1


def test_checkpoints_from_a_different_origin_are_set_aside(tmp_path):
    first = Checkpoints(tmp_path / "c", "lambda1", keep=2)
    claim(first.folder, first.digest)
    first.save(5, state(5))
    second = Checkpoints(tmp_path / "c", "lambda2", keep=2)
    claim(second.folder, second.digest)
    assert second.latest() is None
    second.save(3, state(3))
    claim(second.folder, second.digest)
    assert second.latest()[0] == 3
    claim(first.folder, first.digest)
    assert first.latest()[0] == 5


def test_a_kill_during_a_restart_loses_no_checkpoint(tmp_path, monkeypatch):
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=2)
    claim(checkpoints.folder, checkpoints.digest)
    checkpoints.save(5, state(5))

    # Any write from now on is cut off partway.
    for name in ("write_text", "write_bytes"):
        original = getattr(Path, name)

        def torn(self, content, *rest, original=original):
            original(self, content[:3], *rest)
            raise KeyboardInterrupt

        monkeypatch.setattr(Path, name, torn)
    with suppress(KeyboardInterrupt):
        claim(checkpoints.folder, checkpoints.digest)
    monkeypatch.undo()
    claim(checkpoints.folder, checkpoints.digest)
    assert checkpoints.latest()[0] == 5


@pytest.mark.slow
def test_weights_have_the_same_bytes_in_every_process(tmp_path):
    program = (
        "import sys, torch; from pathlib import Path; from pipeline_lib.models.io import save_weights;"
        "t = {n: torch.arange(6.).view(2, 3) for n in 'zyxa'};"
        "save_weights(Path(sys.argv[1]), t, {n: {'k': n} for n in ('specification', 'provenance', 'classes', 'input')})"
    )
    for name in ("a", "b"):
        environment = {**os.environ, "PYTHONHASHSEED": {"a": "1", "b": "2"}[name]}
        subprocess.run([sys.executable, "-c", program, str(tmp_path / name)], check=True, env=environment)
    assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes()
    tensors, metadata = load_weights(tmp_path / "a")
    assert sorted(tensors) == ["a", "x", "y", "z"]
    assert tensors["x"].tolist() == [[0, 1, 2], [3, 4, 5]]
    assert metadata["input"] == {"k": "input"}


def test_unreadable_weights_are_named(tmp_path):
    with pytest.raises(UserError, match=r"\.safetensors"):
        load_weights(tmp_path / "none.safetensors")
    save_weights(tmp_path / "w.safetensors", {"a": torch.ones(100)}, {})
    os.truncate(tmp_path / "w.safetensors", 200)
    with pytest.raises(UserError, match=r"w\.safetensors"):
        read_metadata(tmp_path / "w.safetensors")


def metrics_log(folder: Path) -> MetricsLog:
    recipe = Recipe(source="", optimizer={}, schedule={"lr": 0.1}, steps=9, global_batch_size=1, sampling={})
    run = RunLogger({"teacher": None}, folder / "tensorboard")
    return MetricsLog(recipe, "test", torch.device("cpu"), folder / "metrics.jsonl", run)


@pytest.mark.parametrize(("num_labeled", "num_correct"), [([8, 0, 1], [8, 0, 1]), ([1, 7], [1, 1]), ([0, 0], [0, 0])])
def test_logged_accuracies_are_over_the_labeled_clips_that_were_drawn(tmp_path, num_labeled, num_correct):
    log = metrics_log(tmp_path)
    log.path = None
    with log.open(0):
        for labeled, correct in torch.tensor([num_labeled, num_correct]).T / 8:
            log.losses.add({"top1": correct, "teacher_top1": labeled, "labeled": labeled})
        log.step_done(9, 0.1, data_seconds=0.0)

    accuracies = {"top1": sum(num_correct) / sum(num_labeled), "teacher_top1": 1} if any(num_labeled) else {}
    assert json.loads(log.content) == pytest.approx({"step": 9, "lr": 0.1, **accuracies})


def test_the_log_is_restored_from_the_checkpoint(tmp_path):
    log = metrics_log(tmp_path)
    with log.open(0):
        log.write(1, {"total": 2.0}, clips_per_second=3.0)
        checkpoint = log.state()
        log.write(2, {"total": 1.0})
        log.state()
    log.path.write_bytes(b"\0" * 50)
    resumed = metrics_log(tmp_path)
    resumed.restore(checkpoint)
    with resumed.open(1):
        resumed.write(2, {"total": 1.5})
        resumed.state()
    assert log.path.read_text() == '{"step": 1, "total": 2.0}\n{"step": 2, "total": 1.5}\n'


def test_only_a_full_disk_is_tolerated_when_the_log_is_checkpointed(tmp_path, monkeypatch):
    # Filling a real disk requires root, and is left to test_disk_full.py.
    write_bytes = Mock()
    monkeypatch.setattr("pipeline_lib.training.metrics_log.write_bytes", write_bytes)
    log = metrics_log(tmp_path)

    with log.open(0):
        log.write(1, {"total": 2.0})
        write_bytes.side_effect = OSError(errno.ENOSPC, "No space left on device")
        assert json.loads(log.state()["log"]) == {"step": 1, "total": 2.0}

        write_bytes.side_effect = OSError(errno.EACCES, "Permission denied")
        with pytest.raises(PermissionError):
            log.state()


def test_tensorboard_keeps_the_resumed_step_and_drops_earlier_runs(tmp_path):
    def shown(first, last):
        log = metrics_log(tmp_path)
        with log.open(first):
            for step in range(first + 1, last + 1):
                log.write(step, {"total": 1.0})
        events = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
        (name,) = events.Tags()["scalars"]
        return [event.step for event in events.Scalars(name)]

    assert shown(0, 6) == [1, 2, 3, 4, 5, 6]
    assert shown(4, 5) == [1, 2, 3, 4, 5]
    time.sleep(1.1)  # Event file names have a resolution of one second.
    assert shown(0, 3) == [1, 2, 3]


def test_the_progress_ends_with_the_last_validation_and_its_number_of_videos(tmp_path):
    log = metrics_log(tmp_path)
    with log.open(8):
        log.step_done(9, lr=0.1, data_seconds=0.0)
        log.validation_done(9, {"validation_loss": 1.0, "validation_top1": 0.25, "validation_videos": 64})
        assert "0.25 on 64 videos" in log._progress.note


def test_tensorboard_groups_the_metrics(tmp_path):
    log = metrics_log(tmp_path)
    with log.open(0):
        log.write(1, {"lr": 0.1, "total": 2.0, "top1": 0.5}, clips_per_second=3.0, gigabytes=1.0)
        log.validation_done(1, {"validation_loss": 1.0, "validation_top1": 0.25, "validation_videos": 4})
    events = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert set(events.Tags()["scalars"]) == {
        "train/lr", "train/loss", "train/top1", "speed/clips_per_second", "memory/gigabytes", "validation/loss",
        "validation/top1", "validation/videos",
    }  # fmt: skip
    assert events.Scalars("train/loss")[0].value == 2.0


def test_running_means_survive_a_checkpoint_exactly():
    whole, first = AverageMeter(), AverageMeter()
    values = [{"total": torch.tensor(v, dtype=torch.float64)} for v in (0.1, 0.7, 1e-9)]
    for value in values:
        whole.add(value)
    first.add(values[0])
    second = AverageMeter()
    second.restore(first.state())
    for value in values[1:]:
        second.add(value)
    assert second.take() == whole.take()
    assert second.count == 0
