"""Test that superseded results and unfinished work are kept, even after a kill between two renames."""

import itertools
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import provenance_beside
from pipeline_lib.models.io import save_weights

FIRST, SECOND = "a" * 64, "b" * 64


def write_result(weights: Path, digest: str) -> dict[str, bytes]:
    """Write weights and their companion files, and return the contents of each file."""
    (weights.parent / "tensorboard").mkdir(parents=True)
    save_weights(weights, {"w": torch.zeros(1)}, {"provenance": {"digest": digest}})
    for path in ledger.files_of(weights)[1:]:
        (path / "events" if path.is_dir() else path).write_text(digest)
    write_checked_json(provenance_beside(weights), {"digest": digest})
    return contents(weights.parent)


def contents(folder: Path) -> dict[str, bytes]:
    files = [path for path in folder.rglob("*") if path.is_file() and ledger.VERSIONS not in path.parts]
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def is_killed(num_moves: int, function: Callable[[Path, str], None], path: Path, digest: str) -> bool:
    """Call a store function and kill it after ``num_moves`` renames. Return False if it finished first."""
    replace, moves = Path.replace, itertools.count()

    def replace_or_die(source: Path, target: Path) -> Path:
        if next(moves) >= num_moves:
            raise KeyboardInterrupt
        return replace(source, target)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "replace", replace_or_die)
        try:
            function(path, digest)
        except KeyboardInterrupt:
            return True
    return False


@pytest.mark.parametrize("order", [(FIRST, SECOND), (SECOND, FIRST)], ids=["retried", "reverted"])
def test_a_kill_between_two_moves_loses_no_file_of_either_result(tmp_path: Path, order: tuple[str, str]) -> None:
    for num_moves in itertools.count():
        weights = tmp_path / str(num_moves) / "weights.safetensors"
        expected = {FIRST: write_result(weights, FIRST)}
        ledger.set_aside(weights, FIRST)
        assert not contents(weights.parent)
        expected[SECOND] = write_result(weights, SECOND)
        was_killed = is_killed(num_moves, ledger.activate, weights, FIRST)
        for digest in order:
            ledger.activate(weights, digest)
            assert contents(weights.parent) == expected[digest], num_moves
        if not was_killed:
            break
    assert num_moves == 2 * len(ledger.files_of(weights))


def test_a_backup_is_kept_and_never_restored(tmp_path: Path) -> None:
    weights = tmp_path / "weights.safetensors"
    original = write_result(weights, FIRST)[weights.name]
    ledger.set_aside(weights)
    ledger.activate(weights, FIRST)
    assert not contents(tmp_path)
    assert [path.read_bytes() for path in tmp_path.glob(f"{ledger.VERSIONS}/*/*/{weights.name}")] == [original]


@pytest.mark.parametrize("num_moves", range(4))
def test_claim_keeps_unfinished_work_and_returns_it(tmp_path: Path, num_moves: int) -> None:
    folder = tmp_path / "checkpoints"
    for digest in (FIRST, SECOND):
        ledger.claim(folder, digest)
        assert not (folder / "step").exists()
        (folder / "step").write_text(digest)
    is_killed(num_moves, ledger.claim, folder, FIRST)
    for digest in (SECOND, SECOND, FIRST):
        ledger.claim(folder, digest)
        assert (folder / "step").read_text() == digest


@pytest.mark.parametrize("marker", [b"", bytes(64)], ids=["empty", "zeroed"])
def test_unfinished_work_survives_a_marker_corrupted_by_a_power_cut(tmp_path: Path, marker: bytes) -> None:
    folder = tmp_path / "checkpoints"
    ledger.claim(folder, FIRST)
    (folder / "step").touch()
    (folder / "digest").write_bytes(marker)
    ledger.claim(folder, FIRST)
    assert (folder / "step").exists()
