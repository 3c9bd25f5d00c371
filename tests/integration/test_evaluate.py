"""Test ``flowdistill evaluate`` on labeled videos, with models from ``fit``."""

import json
import shutil
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from small_fit import CLASSES, square_frames, write_clips, write_video

from flowdistill import DataWarning, FitResult, Predictor, UserError, evaluate, fit, load_model
from flowdistill.cli.app import run

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Fit a model with a test set of eight clips in four groups. Two of them have the wrong label."""
    folder = tmp_path_factory.mktemp("project")
    write_clips(folder / "clips", range(10))
    rows = []
    for label in CLASSES:
        for seed in range(10):
            row = {"path": f"clips/{label}/{label}{seed:02d}x.mp4", "label": label, "group": f"g{seed}"}
            rows.append(row | {"subset": "test" if seed >= 6 else "train"})
            if seed == 9:
                other = CLASSES[label == "fall"]
                write_video(folder / row["path"], square_frames(other, 20))
    pd.DataFrame(rows).to_csv(folder / "labels.csv", index=False)
    fit(folder / "labels.csv", folder / "run", backbone="none", cores=1)
    return folder


@pytest.fixture(scope="module")
def model(project: Path) -> Predictor:
    # The weights file alone has no cached features, so every video is decoded.
    return load_model(shutil.copy(project / "run/model.safetensors", project / "copy.safetensors"))


@pytest.mark.parametrize("labels", ["labels.csv", "run/held_out.csv"])
def test_the_held_out_clips_reproduce_the_report(project: Path, model: Predictor, labels: str) -> None:
    fitted = FitResult.load(project / "run")
    result = evaluate(model, project / labels)
    assert result.metrics == pytest.approx(fitted.metrics) and result.metrics["top1"] == 0.75
    assert result.interval == pytest.approx(fitted.interval)
    assert not any("trained on" in warning for warning in result.warnings)

    is_wrong = result.predictions["label"] != result.predictions["prediction"]
    assert list(is_wrong) == [True] * 2 + [False] * 6
    assert result.predictions.filter(like="probability").max(axis=1)[:2].is_monotonic_decreasing


def test_no_video_is_dropped_or_leaked_silently(project: Path, model: Predictor, tmp_path: Path) -> None:
    write_clips(tmp_path, range(5, 7))
    write_video(tmp_path / "hover/a.mp4", square_frames("fall", 30))
    (tmp_path / "rise/broken.mp4").write_text("not a video")
    with pytest.warns(DataWarning):
        result = evaluate(model, tmp_path)

    assert result.metrics["top1"] == 4 / 5 and result.per_class["hover"] == {"clips": 1, "accuracy": 0}
    assert list(result.rejected) == ["rise/broken"]
    (leak,) = (warning for warning in result.warnings if "trained on" in warning)
    assert "fall05x" in leak and "rise05x" in leak and "06x" not in leak
    assert all(word in str(result) for word in ("hover", "rise/broken", "always"))


def test_a_segment_is_trained_on_if_it_shares_frames_with_a_training_segment(project: Path, tmp_path: Path) -> None:
    table = pd.read_csv(project / "labels.csv").query("subset == 'train'").assign(start=0.0, end=0.4)
    model = fit(table, tmp_path, videos=project, kind="clips", backbone="none", cores=1).model

    whole = table.head(1).drop(columns=["start", "end"])
    cases = [(whole, True), (whole.assign(start=0.2, end=0.7), True), (whole.assign(start=0.4, end=0.8), False)]
    for labels, is_leaked in cases:
        problems = evaluate(model, labels, videos=project).warnings
        assert any("trained on" in problem for problem in problems) == is_leaked


def test_a_single_label_model_says_how_it_is_scored_on_multi_label_clips(project: Path, model: Predictor) -> None:
    table = pd.DataFrame({"path": [f"clips/rise/rise0{seed}x.mp4" for seed in (6, 7)], "label": ["fall|rise", "-"]})
    result = evaluate(model, table, videos=project)
    assert result.metrics["top1"] == 0.5
    assert any("multi-label" in warning for warning in result.warnings)

    result = evaluate(model, table.assign(label="rise"), videos=project)
    assert not any("multi-label" in warning for warning in result.warnings)


def test_other_lists_are_named_only_if_no_subset_was_chosen(project: Path, model: Predictor, tmp_path: Path) -> None:
    for name in ("train.csv", "test.csv", "labels.csv"):
        (tmp_path / name).write_text(f"path,label\n{project}/clips/rise/rise06x.mp4,rise\n")

    def names_other_lists(name: str) -> bool:
        with warnings.catch_warnings(record=True, action="always") as issued:
            evaluate(model, tmp_path / name)
        return any("train.csv" in str(warning.message) for warning in issued)

    assert names_other_lists("labels.csv") and not names_other_lists("test.csv")


def test_classes_are_matched_by_name(project: Path, model: Predictor) -> None:
    table = pd.DataFrame({"path": [str(project / f"clips/rise/rise0{seed}x.mp4") for seed in (6, 7)], "label": "rise"})
    assert evaluate(model, table).metrics["top1"] == 1

    table["label"] = "ascend"
    with pytest.raises(UserError, match="--classes"):
        evaluate(model, table)
    assert evaluate(model, table, classes=["ascend=rise", "*"]).metrics["top1"] == 1


def test_an_interrupted_evaluation_resumes(project: Path, model: Predictor, tmp_path: Path, monkeypatch) -> None:
    calls = []

    def predict(video, **options):
        calls.append(video)
        if len(calls) == 6:
            raise KeyboardInterrupt
        return Predictor.predict(model, video, **options)

    monkeypatch.setattr(model, "predict", predict)
    with pytest.raises(KeyboardInterrupt):
        evaluate(model, project / "labels.csv", tmp_path)
    assert evaluate(model, project / "labels.csv", tmp_path).metrics["top1"] == 0.75
    assert len(calls) == 8 + 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["evaluation.csv", "evaluation.html", "evaluation.json"]


def test_the_command_compares_two_models(project: Path, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    for label, other in (CLASSES, CLASSES[::-1]):
        for seed in range(4):
            write_video(Path("swapped", other, f"{other}{seed:02d}x.mp4"), square_frames(label, seed))
    fit("swapped", "opposite", backbone="none", cores=1)

    command = ["evaluate", str(project / "run"), str(project / "labels.csv"), "--cores", "1"]
    assert run([*command, "--compare-to", "opposite", "-o", "out"]) == 0
    difference, low, high = json.loads(Path("out/evaluation.json").read_text())["difference"]
    assert difference == 0.5 and low < 0 < high
    assert "+50.0" in capsys.readouterr().out
    assert Path("out/evaluation.html").read_text().count("data:image/jpeg") == 2

    with pytest.raises(UserError, match="--set"):
        run([*command, "--set", "datasets.mine.videos=[other]"])
    with pytest.raises(UserError, match="LABELS"):
        run(command[:2])
    with pytest.raises(UserError, match="--output"):
        run([*command, "-o", "scores.csv"])
    assert not Path("scores.csv").exists()


def test_a_multi_label_model_reproduces_its_report(project: Path, tmp_path: Path) -> None:
    table = pd.read_csv(project / "labels.csv")
    table.loc[table.index % 2 == 0, "label"] += "|even"
    fitted = fit(table, tmp_path, videos=project, backbone="none", cores=1)
    result = evaluate(load_model(tmp_path), table, videos=project)
    assert result.metrics == pytest.approx(fitted.metrics) and "map" in result.metrics
    assert result.interval == pytest.approx(fitted.interval)


def test_results_prints_and_writes_the_table_of_a_fit(project: Path, tmp_path: Path, capsys) -> None:
    assert run(["results", str(project / "run")]) == 0
    assert "75.0" in capsys.readouterr().out
    assert run(["results", str(project / "run"), "-o", str(tmp_path / "results.csv")]) == 0
    (row,) = pd.read_csv(tmp_path / "results.csv").query("is_saved").itertuples()
    assert (row.top1, row.low, row.high) == pytest.approx((0.75, *FitResult.load(project / "run").interval))


@pytest.mark.events
def test_an_event_model_reproduces_its_report(tmp_path: Path) -> None:
    rows = []
    for seed in range(4):
        frames = square_frames("fall", seed)
        parts = []
        for number in range(4):
            label = CLASSES[number % 2]
            parts += [frames[:1].repeat(18, axis=0), frames]
            frames = frames[::-1]
            # One event is not labeled, so the score is not perfect.
            if (seed, number) != (3, 2):
                row = {"path": f"{seed}.mp4", "label": label, "start": 2 * number + 1.2, "end": 2 * number + 2}
                rows.append(row | {"subset": "test" if seed >= 2 else "train"})
        write_video(tmp_path / f"{seed}.mp4", np.concatenate([*parts, frames[:1].repeat(18, axis=0)]))
    table = pd.DataFrame(rows)
    fitted = fit(table, tmp_path / "run", videos=tmp_path, cores=1)

    model = load_model(tmp_path / "run/model.safetensors")
    result = evaluate(model, table, tmp_path / "out", videos=tmp_path, compare_to=model)
    assert result.metrics == pytest.approx(fitted.metrics, rel=0.02) and 0 < result.metrics["f1_50"] < 1
    assert result.interval == pytest.approx(fitted.interval)
    assert result.difference.value == 0

    renamed = evaluate(model, table, videos=tmp_path, classes=["rise=climb", "*"])
    assert renamed.per_class["climb"]["recall"] == 0 and any("climb" in warning for warning in renamed.warnings)
