"""Test that a video which exists where its table says is either found, or reported as missing."""

import shutil
from pathlib import Path

import pytest

from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.utils.errors import UserError

LABELS = ("one", "two")


@pytest.fixture(autouse=True, params=["../clips", "../link", "{}/clips", "{}/link"])
def table(request: pytest.FixtureRequest, media: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write ``tables/labels.csv``, which lists ``clips/CLASS/a.mp4`` in one of several spellings."""
    monkeypatch.chdir(tmp_path)
    for label in LABELS:
        Path("clips", label).mkdir(parents=True)
        shutil.copy(min((media / "grid_lips/videos" / label).iterdir()), f"clips/{label}/a.mp4")
    Path("link").symlink_to("clips")

    rows = [f"{request.param.format(tmp_path)}/{label}/a.mp4,{label},train" for label in LABELS]
    Path("tables").mkdir()
    Path("tables/labels.csv").write_text("\n".join(["path,label,subset", *rows]))


def assert_found_in(folder: str) -> None:
    dataset = DatasetConfig(format="table", annotations={"all": "tables/labels.csv"}, videos=[folder], num_shards=1)
    build_manifest(ManifestSpec(name="mine", dataset=dataset), Path("manifest"), 1)
    rows = read_table(Path("manifest/manifest.parquet")).to_pylist()
    for row, label in zip(rows, LABELS, strict=True):
        assert row["labels"] == [label]
        assert Path(row["path"]).samefile(f"clips/{label}/a.mp4")


@pytest.mark.parametrize("folder", [".", "clips", "link", "{}/clips", "{}/link"])
def test_the_table_and_the_configuration_may_spell_a_folder_differently(folder: str, tmp_path: Path) -> None:
    assert_found_in(folder.format(tmp_path))


def test_videos_outside_the_searched_folders_are_missing() -> None:
    with pytest.raises(UserError, match=r"(?s)2 × missing.*Looked in tables"):
        assert_found_in("tables")
