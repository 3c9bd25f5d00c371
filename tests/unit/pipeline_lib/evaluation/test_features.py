"""Test stored features against a plain mean, and their 2D embedding."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest
import torch
from small_tree import CLASSES, make_run, make_tree, training_spec
from test_retrieval import video_features

from flowdistill.__main__ import main
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.artifacts.tables import check_table
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec, FeaturesSpec
from pipeline_lib.evaluation.features import store_features, tsne, tsne_rows
from pipeline_lib.utils.errors import UserError

PROTOCOL = {"protocol_name": "two", "protocol": EvalConfig(num_clips=2)}


@pytest.fixture(scope="module")
def layout(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    return make_tree(tmp_path_factory.mktemp("features") / "output", num_videos=24)


def run_stage(stage: str, layout: Layout, spec: EvaluationSpec) -> int:
    options = ["--spec", spec.model_dump_json(), "--root", str(layout.root), "--num-workers", "0"]
    return main(["job", stage, *options])


@pytest.mark.slow
def test_video_features_are_the_mean_over_clips_at_every_endpoint(
    layout: Layout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = training_spec("baseline")
    network = make_run(layout, training)
    last = network.endpoints[-2]
    spec = FeaturesSpec(training=training, **PROTOCOL, endpoints=["Mixed_3c", last, last, "logits"])
    assert run_stage("features", layout, spec) == 0
    path = layout.features("baseline", "1", "0", "two")
    # The file is plain Parquet.
    table = pd.read_parquet(path)
    assert list(table["id"]) == [f"v{number:02d}" for number in range(12, 24)]
    assert [tuple(labels) for labels in table["labels"]] == [(CLASSES[number % 3],) for number in range(12, 24)]
    assert len(table["logits"][0]) == 3
    for id, feature in zip(table["id"], table[last], strict=True):
        mean = torch.from_numpy(feature.copy()).double()
        torch.testing.assert_close(mean / mean.norm(), video_features(layout, network, id), rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(np.stack(table[f"tsne/{last}"]), tsne(np.stack(table[last])), atol=1e-4)

    # A run that is interrupted after seven videos resumes to identical bytes.
    def killed(*_: object) -> None:
        raise KeyboardInterrupt

    again = tmp_path / "again.parquet"
    store = Journal.store
    monkeypatch.setattr(
        Journal, "store", lambda self, *args: killed() if len(self.entries) == 7 else store(self, *args)
    )
    with pytest.raises(KeyboardInterrupt):
        store_features(spec, layout.root, again, 0)
    monkeypatch.setattr(Journal, "store", store)
    store_features(spec, layout.root, again, 0)
    assert json.loads(again.with_name("again.parquet.run.json").read_text())["figures"]["resumed_videos"] == 7
    assert again.read_bytes() == path.read_bytes()

    record = read_record(path)
    assert record is not None and record["stage"] == "features" and "content" in record
    check_table(path)
    whole = bytearray(path.read_bytes())
    # Corrupt the middle of the largest column, which holds values. Nothing reads the statistics in a page header.
    group = pq.read_metadata(path).row_group(0)
    column = max(map(group.column, range(group.num_columns)), key=lambda column: column.total_compressed_size)
    whole[(column.dictionary_page_offset or column.data_page_offset) + column.total_compressed_size // 2] ^= 1
    again.write_bytes(whole)
    with pytest.raises(CorruptFileError):
        check_table(again)
    unknown = spec.model_copy(update={"endpoints": ["Mixed_9z"]})
    with pytest.raises(UserError, match=r"Mixed_9z.*Mixed_5c"):
        store_features(unknown, layout.root, tmp_path / "x.parquet", 0)


def test_videos_with_similar_features_are_neighbors_on_the_map() -> None:
    random = np.random.default_rng(0)
    centers = 10 * random.standard_normal((3, 1, 64))
    features = (centers + random.standard_normal((3, 20, 64))).reshape(60, 64).astype(np.float32)
    points = tsne(features)
    assert points.shape == (60, 2)
    distance = np.linalg.norm(points[:, None] - points, axis=-1) + np.diag(np.full(60, np.inf))
    assert np.array_equal(distance.argmin(axis=1) // 20, np.arange(60) // 20)
    np.testing.assert_array_equal(points, tsne(features))


def test_the_map_handles_identical_videos_and_a_single_feature() -> None:
    assert not tsne(np.ones((12, 16), np.float32)).any()
    assert np.isfinite(tsne(np.arange(12, dtype=np.float32)[:, None])).all()


def test_the_map_is_capped_at_the_papers_number_of_videos() -> None:
    assert tsne_rows(7).tolist() == list(range(7))
    drawn = tsne_rows(10_000)
    assert len(set(drawn.tolist())) == 2200 and (np.diff(drawn) > 0).all() and drawn[-1] > 9900
