"""Test that external checkpoints are read without executing code, or are refused with a clear error."""

import io
import pickle
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torchvision.models.optical_flow import Raft_Small_Weights

from pipeline_lib.models.pretrained import torchvision_weights
from pipeline_lib.models.pretrained.importer import check_digest, read_checkpoint
from pipeline_lib.utils.errors import UserError


class Malicious:
    """An object whose pickle executes code."""

    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return (eval, ("open('/tmp/pipeline_lib_was_here', 'w')",))


def zipped(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


def saved(value: Any, **how: Any) -> bytes:
    buffer = io.BytesIO()
    torch.save(value, buffer, **how)
    return buffer.getvalue()


def object_array() -> bytes:
    buffer = io.BytesIO()
    np.savez(buffer, weights=np.array([Malicious()], dtype=object))
    return buffer.getvalue()


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(pickle.dumps({"blobs": Malicious()}), id="bare pickle"),
        pytest.param(pickle.dumps({"blobs": {"w": Malicious()}}, 0), id="text pickle"),
        pytest.param(pickle.dumps(np.load), id="a function"),
        pytest.param(saved({"w": Malicious()}), id="torch zip"),
        pytest.param(saved({"w": Malicious()}, _use_new_zipfile_serialization=False), id="torch stream"),
        pytest.param(saved(nn.Linear(1, 1)), id="a whole module"),
        pytest.param(object_array(), id="object array"),
        pytest.param(b"", id="empty"),
        pytest.param(b"<html>404</html>", id="a web page"),
        pytest.param(b"\x80\x02nonsense", id="broken pickle"),
        pytest.param(zipped({"readme.txt": b"hello"}), id="another zip"),
        pytest.param(saved({"w": torch.zeros(1000)})[:-900], id="truncated zip"),
        pytest.param(saved({"w": torch.zeros(1000)}, _use_new_zipfile_serialization=False)[:-900], id="truncated"),
        pytest.param(saved([1, 2, 3]), id="no names"),
        pytest.param(saved({"epoch": 3}), id="no tensors"),
        pytest.param((100).to_bytes(8, "little") + b'{"a": 1', id="truncated safetensors"),
    ],
)
def test_a_file_that_is_not_a_checkpoint_is_refused(content: bytes, tmp_path: Path) -> None:
    mark = Path("/tmp/pipeline_lib_was_here")
    mark.unlink(missing_ok=True)
    (tmp_path / "file.pth").write_bytes(content)
    with pytest.raises(UserError, match=r"file\.pth"):
        read_checkpoint(tmp_path / "file.pth")
    assert not mark.exists()


def test_old_tensorflow_files_get_instructions_for_converting_to_npz(tmp_path: Path) -> None:
    (tmp_path / "model.ckpt").write_bytes(b"anything")
    with pytest.raises(UserError, match=r"numpy\.savez"):
        read_checkpoint(tmp_path / "model.ckpt")
    with pytest.raises(UserError):
        read_checkpoint(tmp_path / "absent.pth")


@pytest.mark.parametrize(
    "dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64, torch.bool]
)
def test_legacy_torch_files_are_read(dtype: torch.dtype, tmp_path: Path) -> None:
    values = (torch.arange(24) % 5).reshape(2, 3, 4).to(dtype)
    state = {
        "whole": values,
        "view": values.permute(2, 0, 1)[1:, :, ::2],
        "scalar": torch.tensor(7),
        "empty": torch.zeros(0, 3),
        "parameter": nn.Parameter(torch.rand(2)),
    }
    state |= nn.BatchNorm1d(2).state_dict(prefix="norm.")
    checkpoint = {"epoch": 3, "best": np.float64(0.5), "state_dict": state}
    (tmp_path / "old.pth").write_bytes(saved(checkpoint, _use_new_zipfile_serialization=False))
    torch.testing.assert_close(read_checkpoint(tmp_path / "old.pth"), state, rtol=0, atol=0)


def test_a_legacy_tensor_cannot_reach_beyond_its_storage(tmp_path: Path) -> None:
    content = saved({"w": torch.zeros(77)[:66]}, _use_new_zipfile_serialization=False)
    shape = pickle.BININT1 + bytes([66]) + pickle.TUPLE1
    assert content.count(shape) == 1
    (tmp_path / "old.pth").write_bytes(content.replace(shape, pickle.BININT1 + bytes([200]) + pickle.TUPLE1))
    with pytest.raises(UserError, match="corrupt"):
        read_checkpoint(tmp_path / "old.pth")


@pytest.mark.parametrize("is_zip", [True, False])
def test_code_in_the_torch_hub_cache_is_not_executed(
    is_zip: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mark = Path("/tmp/pipeline_lib_was_here")
    mark.unlink(missing_ok=True)
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    cached = tmp_path / "hub" / "checkpoints" / Raft_Small_Weights.C_T_V2.url.rpartition("/")[2]
    cached.parent.mkdir(parents=True)
    cached.write_bytes(saved({"w": Malicious()}, _use_new_zipfile_serialization=is_zip))
    with pytest.raises(UserError, match=cached.name):
        torchvision_weights.fetch("raft_small", "C_T_V2")
    assert not mark.exists()


def test_the_data_parallel_prefix_is_stripped(tmp_path: Path) -> None:
    wrapped = nn.DataParallel(nn.Linear(2, 3))
    (tmp_path / "w.pth").write_bytes(saved({"state_dict": wrapped.state_dict()}))
    assert sorted(read_checkpoint(tmp_path / "w.pth")) == ["bias", "weight"]


@pytest.mark.parametrize("wrappers", ["model.", "_orig_mod.", "model._orig_mod.", "module.model."])
def test_lightning_and_torch_compile_prefixes_are_stripped(wrappers: str, tmp_path: Path) -> None:
    state = {f"{wrappers}{name}": tensor for name, tensor in nn.Linear(2, 3).state_dict().items()}
    (tmp_path / "last.ckpt").write_bytes(saved({"epoch": 3, "state_dict": state}))
    assert sorted(read_checkpoint(tmp_path / "last.ckpt")) == ["bias", "weight"]


@pytest.mark.parametrize("is_zip", [True, False])
def test_a_pickled_module_gets_instructions_for_saving_its_state_dict(is_zip: bool, tmp_path: Path) -> None:
    (tmp_path / "mine.pth").write_bytes(saved(nn.Linear(1, 1), _use_new_zipfile_serialization=is_zip))
    with pytest.raises(UserError, match=r"torch\.nn\.modules\.linear\.Linear.*state_dict"):
        read_checkpoint(tmp_path / "mine.pth")


def test_a_truncated_download_is_detected_by_the_hash_in_its_name(tmp_path: Path) -> None:
    (tmp_path / "s3d-d76dad2f.pth").write_bytes(b"half")
    with pytest.raises(UserError, match="d76dad2f"):
        check_digest(tmp_path / "s3d-d76dad2f.pth")
