"""Test the provenance records and content digests of artifacts."""

import json
import subprocess
from pathlib import Path

import h5py
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from surroundings import require

from pipeline_lib import __version__
from pipeline_lib.artifacts import provenance
from pipeline_lib.artifacts.checksums import CorruptFileError, file_digest, with_checksum
from pipeline_lib.artifacts.provenance import (
    ContentDigest,
    artifact_digest,
    artifacts_digest,
    make_record,
    read_record,
    torch_versions,
)
from pipeline_lib.artifacts.tables import ROWS_AT_A_TIME, check_table, read_table, write_table
from pipeline_lib.models.io import save_weights
from pipeline_lib.utils.errors import UserError

MODULES = ["pipeline_lib.artifacts.checksums"]


def test_versions_include_cuda_when_it_is_used() -> None:
    assert torch_versions("cpu") == {"torch": str(torch.__version__), "device": "cpu"}
    assert torch_versions("cuda") == {
        "torch": str(torch.__version__),
        "device": "cuda",
        "cuda": str(torch.version.cuda),
        "cudnn": str(torch.backends.cudnn.version()),
    }


def test_library_versions_and_input_details_do_not_change_a_records_digest() -> None:
    record = make_record("test", MODULES, {"rate": 1}, {"frames/a/b/*.h5": "c"}, {"torch": "2"}, {"manifests/a": "m"})
    assert set(record) == {
        "stage", "version", "commit", "python", "code", "parameters", "inputs", "versions", "digest", "beside",
    }  # fmt: skip
    other = make_record("test", MODULES, {"rate": 1}, {"frames/a/b/*.h5": "c"}, {"torch": "3"}, {"manifests/a": "n"})
    assert other["digest"] == record["digest"] and other["beside"] != record["beside"]
    for changed in (
        make_record("test", MODULES, {"rate": 2}, {"frames/a/b/*.h5": "c"}, {"torch": "2"}),
        make_record("test", MODULES, {"rate": 1}, {"frames/a/b/*.h5": "d"}, {"torch": "2"}),
        make_record("another", MODULES, {"rate": 1}, {"frames/a/b/*.h5": "c"}, {"torch": "2"}),
    ):
        assert changed["digest"] != record["digest"]


def test_provenance_records_the_commit_of_the_clone_and_not_of_an_enclosing_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require("git")
    git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@example.org"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message", "a"], check=True)
    commit = subprocess.run([*git, "rev-parse", "HEAD"], check=True, capture_output=True, text=True).stdout.strip()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(provenance, "project_commit", provenance.project_commit.__wrapped__)
    monkeypatch.setattr(provenance, "PACKAGE", tmp_path / "pipeline_lib")
    cloned = make_record("test", MODULES, {}, {}, {})
    monkeypatch.setattr(provenance, "PACKAGE", tmp_path / "site-packages/pipeline_lib")
    installed = make_record("test", MODULES, {}, {}, {})
    assert (cloned["version"], cloned["commit"], installed["commit"]) == (__version__, commit, None)
    assert cloned["digest"] == installed["digest"]
    assert commit[:7] in provenance.code_label(cloned) and __version__ in provenance.code_label(installed)


def _write(path: Path, record: dict[str, object]) -> None:
    if path.suffix == ".h5":
        with h5py.File(path, "w") as file:
            file.attrs["provenance"] = json.dumps(with_checksum(record))
    elif path.suffix == ".parquet":
        pq.write_table(
            pa.table({"id": ["a"]}).replace_schema_metadata({"provenance": json.dumps(with_checksum(record))}), path
        )
    elif path.suffix == ".json":
        path.write_text(json.dumps(with_checksum({"provenance": record, "dataset": "x"})))
    elif path.suffix == ".html":
        text = json.dumps(record)
        path.write_text(f'<html><script type="application/json" id="provenance">{text}</script></html>')
    else:
        save_weights(path, {"w": torch.zeros(2)}, {"provenance": record})


@pytest.mark.parametrize("name", ["a.h5", "a.parquet", "a.json", "a.html", "a.safetensors"])
def test_every_artifact_type_round_trips_its_record(tmp_path: Path, name: str) -> None:
    record = {"digest": "d", "stage": "test", "content": "c"}
    _write(tmp_path / name, record)
    actual = read_record(tmp_path / name)
    assert actual is not None
    # The content digest of a weights file is computed from its tensors, whatever the record says.
    assert artifact_digest(tmp_path / name) == actual["content"]
    assert actual | {"content": "c"} == record
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:20])
    assert read_record(tmp_path / name) is None
    with pytest.raises(CorruptFileError, match=name):
        artifact_digest(tmp_path / name)
    (tmp_path / name).unlink()
    assert read_record(tmp_path / name) is None
    with pytest.raises(OSError):
        artifact_digest(tmp_path / name)


@pytest.mark.parametrize("name", ["a.h5", "a.json", "a.html", "a.safetensors"])
def test_a_read_error_is_not_mistaken_for_a_corrupt_artifact(tmp_path: Path, name: str) -> None:
    # Address 0 is not mapped, so reading it raises an I/O error.
    (tmp_path / name).symlink_to("/proc/self/mem")
    with pytest.raises(UserError, match=name) as caught:
        read_record(tmp_path / name)
    assert not isinstance(caught.value, CorruptFileError)


def test_a_record_stored_as_an_hdf5_dataset_is_read(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("provenance", data=json.dumps(with_checksum({"digest": "d" * 70000})))
    assert read_record(tmp_path / "a.h5") == {"digest": "d" * 70000}


def test_the_weights_digest_covers_only_the_tensors_and_the_model_config(tmp_path: Path) -> None:
    def content(name: str, tensor: torch.Tensor, **metadata: object) -> str:
        record = {"digest": name, "stage": "train"}
        save_weights(tmp_path / name, {"w": tensor}, {"provenance": record, **metadata})
        return artifact_digest(tmp_path / name)

    config = {"model": {"name": "s"}, "classes": ["x"]}
    first = content("a.safetensors", torch.zeros(2), config=config, specification={"seed": 1})
    # Identical weights from a different training run must not invalidate downstream results.
    spec = {"seed": 2, "hardware": {"compile": True}, "recipe": {"log_every": 5}}
    assert first == content("b.safetensors", torch.zeros(2), config=config, specification=spec)
    assert file_digest(tmp_path / "a.safetensors") != file_digest(tmp_path / "b.safetensors")
    for name, tensor, metadata in (
        ("c.safetensors", torch.ones(2), {"config": config}),
        ("d.safetensors", torch.zeros(2), {"config": config | {"classes": ["y"]}}),
        ("e.safetensors", torch.zeros(2), {"config": config | {"model": {"name": "t"}}}),
        ("f.safetensors", torch.zeros(1, 2), {"config": config}),
    ):
        assert content(name, tensor, **metadata) != first, name


def test_the_digest_of_several_artifacts_depends_on_their_names_and_contents(tmp_path: Path) -> None:
    paths = [tmp_path / "000.h5", tmp_path / "001.h5"]
    for number, path in enumerate(paths):
        _write(path, {"content": str(number)})
    assert artifact_digest(paths[1]) == "1"
    both = artifacts_digest(paths)
    assert both == artifacts_digest(paths[::-1])
    _write(paths[1], {"content": "2"})
    assert artifacts_digest(paths) != both


def test_a_content_digest_depends_on_entry_names_and_boundaries() -> None:
    def of(*parts: tuple[str, tuple[bytes, ...]]) -> str:
        content = ContentDigest()
        for name, pieces in parts:
            content.add(name, *pieces)
        return content.hexdigest()

    assert of(("a", (b"xy",))) == of(("a", (b"x", b"y")))
    values = [
        of(("a", (b"xy",)), ("b", (b"",))),
        of(("a", (b"x",)), ("b", (b"y",))),
        of(("b", (b"xy",)), ("a", (b"",))),
    ]
    assert len(set(values)) == 3


def test_a_table_written_in_chunks_is_identical_and_detects_a_changed_value(tmp_path: Path) -> None:
    values = [None if row % 7 == 0 else [row / 3] * (row % 4) for row in range(ROWS_AT_A_TIME + 9)]
    table = pa.table({"id": [f"v{row}" for row in range(len(values))], "x": pa.array(values, pa.list_(pa.float32()))})
    pieces = (table.slice(first, ROWS_AT_A_TIME) for first in range(0, len(values), ROWS_AT_A_TIME))
    whole, parts = tmp_path / "whole.parquet", tmp_path / "parts.parquet"
    assert write_table(whole, table, {"digest": "d"}) == write_table(parts, pieces) == artifact_digest(whole)
    assert read_table(parts).equals(read_table(whole)) and read_table(parts).equals(table)
    values[5] = [1.0]
    changed = table.set_column(1, "x", pa.array(values, pa.list_(pa.float32())))
    with pq.ParquetWriter(parts, table.schema) as writer:
        writer.write_table(changed)
        writer.add_key_value_metadata(pq.read_metadata(whole).metadata)
    with pytest.raises(CorruptFileError, match=r"\bx\b"):
        check_table(parts)
