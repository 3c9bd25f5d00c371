"""Test the export of predicted classes, including for test sets without public labels."""

import csv
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from scipy import special
from score_arrays import whole
from small_tree import make_run, make_tree, training_spec

from flowdistill.__main__ import main
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.stages.evaluate import describe
from pipeline_lib.tasks.classification.scores import ScoreFile


@pytest.fixture(scope="module")
def scores(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write scores for an unlabeled subset."""
    layout = make_tree(tmp_path_factory.mktemp("predictions") / "output", num_videos=8)
    table = pd.read_parquet(layout.manifest("tiny"))
    asked = table["subset_1"] == "validation"
    table.loc[asked, "subset_1"] = "unlabeled"
    table["labels"] = [[] if without else labels for without, labels in zip(asked, table["labels"], strict=True)]
    write_table(layout.manifest("tiny"), pa.Table.from_pandas(table))
    training = training_spec("baseline")
    make_run(layout, training)
    folder = layout.evaluation("baseline", "1", "0", "asked")
    protocol = EvalConfig(num_clips=2, subset="unlabeled", export="something")
    spec = EvaluationSpec(training=training, protocol_name="asked", protocol=protocol)
    record = evaluate(spec, layout.root, folder, 0)
    assert record["metrics"] == {}
    assert record["counts"]["evaluated"] == record["num_videos"] > 1
    assert len((folder / "predictions.csv").read_text().splitlines()) == record["num_videos"]
    assert "without labels" in describe(record)
    return folder / "scores.h5"


def expected(path: Path) -> tuple[list[str], np.ndarray]:
    """Return the IDs and mean probabilities, computed with SciPy."""
    score_file = ScoreFile(path)
    clips = whole(score_file)
    probabilities = special.softmax(clips.logits.astype(float), axis=1)
    return [video.id for video in score_file.videos], np.stack(
        [probabilities[clips.video == v].mean(0) for v in range(len(score_file.videos))]
    )


@pytest.mark.slow
def test_the_csv_lists_the_most_probable_classes_of_each_video(scores: Path, tmp_path: Path) -> None:
    assert main(["export-predictions", str(scores), "-o", str(tmp_path / "all.csv"), "--top", "2"]) == 0
    ids, probabilities = expected(scores)
    classes = ScoreFile(scores).classes
    with open(tmp_path / "all.csv", newline="") as file:
        rows = list(csv.DictReader(file))
    assert [(row["id"], row["rank"]) for row in rows] == [(id, rank) for id in ids for rank in ("1", "2")]
    for index, row in enumerate(rows):
        video_probs = probabilities[index // 2]
        label = np.argsort(-video_probs, kind="stable")[index % 2]
        assert row["class"] == classes[label]
        assert float(row["probability"]) == pytest.approx(video_probs[label], abs=1e-6)


def test_the_something_format_matches_the_official_lists(scores: Path, tmp_path: Path) -> None:
    assert main(["export-predictions", str(scores), "-o", str(tmp_path / "test.csv"), "--format", "something"]) == 0
    ids, probabilities = expected(scores)
    classes = ScoreFile(scores).classes
    with open(tmp_path / "test.csv", newline="") as file:
        assert [tuple(row) for row in csv.reader(file, delimiter=";")] == [
            (id, classes[video_probs.argmax()]) for id, video_probs in zip(ids, probabilities, strict=True)
        ]
    assert main(["export-predictions", str(scores), "--output", str(tmp_path / "x"), "--top", "0"]) == 2


def test_csv_output_is_refused_for_a_json_file_name(
    scores: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export-predictions", str(scores), "--output", str(tmp_path / "all.json")]) == 2
    assert ".csv" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
