import errno
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from packed_set import make_packed_set, tiny_training
from surroundings import require

from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    require("mount")
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", str(folder)], capture_output=True)
    if mounted.returncode:
        # Only a separate file system can be filled safely. Mounting one requires root, and containers forbid it.
        pytest.skip("needs a small file system; run it as root, with the permission to mount")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


def fill(folder: Path) -> Path:
    filler = folder / "filler"
    with open(filler, "wb", buffering=0) as file:
        for size in (1 << 20, 1 << 12):
            try:
                while True:
                    file.write(b"0" * size)
            except OSError as error:
                assert error.errno == errno.ENOSPC
    return filler


@pytest.mark.slow
def test_a_full_disk_loses_only_one_checkpoint(small_disk, tmp_path, monkeypatch, capsys):
    packed = make_packed_set(tmp_path / "set")
    spec = tiny_training(packed, recipe={"steps": 8, "save_every": 2})
    assert train(spec, packed.root, tmp_path / "free", 0) == 0
    output = small_disk / "run"
    original = Trainer._train_step
    kept: list[str] = []

    def one_step(self, *arguments):
        if self.step == 2:
            fill(small_disk)
        if self.step == 5:
            kept.extend(path.name for path in self.policy.checkpoints.paths())
            (small_disk / "filler").unlink()
        return original(self, *arguments)

    monkeypatch.setattr(Trainer, "_train_step", one_step)
    assert train(spec, packed.root, output, 0) == 0
    stderr = capsys.readouterr().err
    assert "disk" in stderr and "step 4" in stderr
    assert "step_000000002.pt" in stderr
    assert kept == ["step_000000002.pt"]
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (output / name).read_bytes() == (tmp_path / "free" / name).read_bytes()
