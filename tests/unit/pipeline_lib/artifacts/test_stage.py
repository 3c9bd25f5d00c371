"""Test what all stages have in common: locking, reuse of results, provenance records and sidecar files."""

import json
import multiprocessing
import os
import socket
from pathlib import Path

import pytest
import torch

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checksums import file_digest, with_checksum, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.stage import Stage, read_sidecar, sidecar_path

MODULES = ["pipeline_lib.artifacts.checksums"]


def _make(
    output: Path, rate: int = 1, inputs: dict[Path | str, str] | None = None, others: tuple[Path, ...] = ()
) -> bool:
    """Run a stage, and return whether it had to build the artifact."""
    with Stage("test", MODULES, output, others) as stage:
        if stage.reuse({"rate": rate}, inputs or {}, {}):
            return False
        for other in others:
            other.write_text("beside")
        write_checked_json(output, {"provenance": stage.record})
        stage.finish({"videos": 3})
    return True


def test_an_artifact_is_built_once_per_origin(tmp_path: Path) -> None:
    output, other = tmp_path / "a.json", tmp_path / "b"
    assert _make(output, others=(other,))
    assert not _make(output, others=(other,))
    assert _make(output, rate=2, others=(other,))
    assert _make(output, rate=2, others=(other,), inputs={"x": "1"})
    other.unlink()
    assert _make(output, rate=2, others=(other,), inputs={"x": "1"})
    output.write_text("{")
    assert _make(output, rate=2, others=(other,), inputs={"x": "1"})


def test_a_stage_that_is_run_directly_never_overwrites_another_result(tmp_path: Path) -> None:
    output = tmp_path / "a.json"
    results = {}
    for rate in (1, 2):
        assert _make(output, rate)
        results[rate] = output.read_bytes(), sidecar_path(output).read_bytes()
    for rate in (1, 2, 1):
        assert not _make(output, rate)
        assert (output.read_bytes(), sidecar_path(output).read_bytes()) == results[rate]


def test_a_file_without_provenance_is_kept_as_a_backup(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text("somebody's notes")
    assert _make(tmp_path / "a.json")
    assert [path.read_text() for path in tmp_path.glob(".versions/a.json/*/a.json")] == ["somebody's notes"]


def test_a_library_upgrade_does_not_rerun_a_stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    output = tmp_path / "a.json"
    assert _make(output)
    monkeypatch.setattr("platform.python_version", lambda: "4.0.0")
    with Stage("test", MODULES, output) as stage:
        assert stage.reuse({"rate": 1}, {}, {"torch": "3.0"})
        assert not stage.reuse({"rate": 2}, {}, {"torch": "3.0"})


def test_host_and_timestamps_are_stored_only_in_the_sidecar(tmp_path: Path) -> None:
    _make(tmp_path / "a.json")
    told = json.loads(sidecar_path(tmp_path / "a.json").read_text())
    assert told == with_checksum(read_sidecar(tmp_path / "a.json"))
    assert told["files"] == {"a.json": file_digest(tmp_path / "a.json")}
    assert told["host"] == socket.gethostname() and told["figures"] == {"videos": 3}
    assert told["seconds"] >= 0 and told["started"] <= told["finished"]
    assert ("gpu" in told) == (torch.cuda.max_memory_allocated() > 0)
    assert socket.gethostname() not in (tmp_path / "a.json").read_text()
    assert read_sidecar(tmp_path / "absent") == {}


def test_input_paths_are_recorded_relative_to_the_output_root(tmp_path: Path) -> None:
    records = []
    for root in (tmp_path / "one/frames/output", tmp_path / "two"):
        layout = Layout(root)
        output, frames = layout.motion("tiny", "small", "tvl1", "000"), layout.frames("tiny", "small", "000")
        with Stage("test", MODULES, output) as stage:
            outside = {tmp_path / "list.csv": "2", Layout(tmp_path / "three").weights("a", "1", "0"): "3"}
            stage.describe({}, {frames: "1"} | outside, {}, {layout.summary("tiny"): "4"})
            records.append(stage.record)
            write_bytes(output, b"")
            stage.finish()
        assert read_sidecar(output)["outside"] == {
            "list.csv": str(tmp_path / "list.csv"),
            "experiments/a/1-0/weights.safetensors": str(tmp_path / "three/experiments/a/1-0/weights.safetensors"),
        }
    assert records[0] == records[1]
    assert records[0]["inputs"] == {
        "frames/tiny/small/000.h5": "1", "list.csv": "2", "experiments/a/1-0/weights.safetensors": "3",
    }  # fmt: skip
    assert records[0]["beside"] == {"manifests/tiny/summary.json": "4"}


def test_the_root_is_found_above_every_artifact(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    # A dataset or an experiment may have the same name as a top-level output folder.
    for name in ("tiny", "frames", "media", "report", "experiments"):
        for path in (
            layout.media_list(name, "train"), layout.summary(name), layout.manifest(name),
            layout.shard_list(name, "000"), layout.frames(name, "small", "000"),
            layout.motion(name, "small", "tvl1", "000"), layout.strength(name, "small", "tvl1", "000"),
            layout.weights(name, "1", "0"), layout.metrics(name, "1", "0", "p"),
            layout.retrieval(name, "1", "0", "p"), layout.report(name), layout.imported(name),
        ):  # fmt: skip
            actual = Layout.above(path)
            assert actual is not None and actual.root == tmp_path, path
            key = layout.key(path)
            assert key is not None and layout.owns(key) and layout.root / key == path
    assert Layout.above(tmp_path / "shard.h5") is None
    assert not layout.owns("train.csv")


def _hold(output: Path, started: object, end: object) -> None:
    with Stage("test", MODULES, output):
        started.set()  # type: ignore[attr-defined]
        end.wait(60)  # type: ignore[attr-defined]
        write_json(output, {})


def test_a_second_process_waits_for_the_first(tmp_path: Path) -> None:
    output = tmp_path / "a.json"
    context = multiprocessing.get_context("fork")
    started, end = context.Event(), context.Event()
    other = context.Process(target=_hold, args=(output, started, end))
    other.start()
    assert started.wait(60)
    # The other ranks of a distributed run do not wait, because rank 0 holds the lock.
    with Stage("test", MODULES, output, exclusive=False):
        assert not output.exists()
    end.set()
    with Stage("test", MODULES, output):
        assert output.exists()
    other.join(60)
    assert other.exitcode == 0 and os.getpid() != other.pid
