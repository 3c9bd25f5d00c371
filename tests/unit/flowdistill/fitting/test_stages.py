"""Run the stages of `fit` in one process, and check the stored features, the model and its report."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import simplejpeg
from small_fit import square_frames, write_clips, write_video
from synthetic_features import motion_spec

from flowdistill import FitResult, RunFeatures, fit, load_model
from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.evaluation import FitEvaluation, read_results
from flowdistill.fitting.features.embed import PREVIEW_FRAMES
from flowdistill.fitting.features.extract import extract_features
from flowdistill.fitting.report import (
    clips_report,
    evaluations,
    next_commands,
    sentences,
    summary,
    table,
)
from flowdistill.fitting.run_folder import open_run, stale_export_warning
from flowdistill.runs import held_out
from flowdistill.runs.spec import EncoderOptions, FeatureRequest
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import SUMMARY
from pipeline_lib.artifacts.provenance import artifact_digest, read_metadata
from pipeline_lib.utils.errors import UserError


def run_stages(folder: Path, labels: pd.DataFrame) -> FitResult:
    return fit(labels, folder / "run", backbone="none", cores=1)


@pytest.mark.slow
def test_the_evaluation_and_the_report_of_a_clip_model_are_consistent(tmp_path):
    write_clips(tmp_path, range(5))
    paths = sorted(tmp_path.glob("*/*.mp4"))
    labels = pd.DataFrame({"path": paths, "label": ["fall"] * 5 + ["rise"] * 5, "group": [*"abcde"] * 2})
    first = run_stages(tmp_path, labels)
    assert (first.metrics["top1"], len(first.predictions)) == (1, 10)
    first_digest = artifact_digest(first.weights)

    # The test set has four clips, and the last one has a wrong label.
    labels["subset"] = ["train", "train", "train", "test", "test"] * 2
    labels.loc[9, "label"] = "fall"
    second = run_stages(tmp_path, labels)
    run = second.run
    spec = open_run(run)
    results = read_results(second.weights)
    assert (results.score, results.held_out, results.num_train, results.num_evaluated) == (0.75, "test", 6, 4)
    assert (list(results.models), results.gain) == (["motion"], None)
    assert first_digest != artifact_digest(second.weights)
    assert read_metadata(second.weights)["evaluations"]["test set"]["metrics"]["top1"] == 0.75

    # The saved model is the evaluated one.
    model = load_model(run / "model.safetensors")
    mistake = second.predictions.iloc[-1]
    prediction = model.predict(mistake["video"])
    assert prediction.probabilities[1] == pytest.approx(mistake["probability_rise"], abs=2e-3)
    assert (model.config.window, model.config.fps) == (0.8, 15)
    assert model.config.training_clips["aspect_ratio"] == pytest.approx([4 / 3] * 3)
    assert [feature.output for feature in model.config.familiarity] == ["mirrored"]
    assert "start" not in second.predictions
    samples = RunFeatures(run).samples
    assert (list(samples["group"]), list(samples["is_test"])) == ([*"abcde"] * 2, list(labels["subset"] == "test"))

    page = (run / "report.html").read_text()
    assert page.count('class="strip-player"') == 1
    for shown in ("75.0% top-1", f"{mistake['probability_rise']:.0%}", f"flowdistill export {run}"):
        assert shown in page
    store = FeatureStore(spec)
    # A class that is never predicted has an empty column in the confusion matrix.
    always_fall = second.predictions.assign(id=store.ids[0], prediction="fall", probabilities=[np.array([1, 0])] * 4)
    page = clips_report(results, always_fall, store, spec)
    assert re.findall(r'<td style="--fraction[^>]*>(\d*)', page) == ["3", "", "1", ""]
    height, width, _ = simplejpeg.decode_jpeg(store.preview(store.ids[0])).shape
    assert width / height == pytest.approx(PREVIEW_FRAMES * 4 / 3, abs=0.05)

    # The first result must not pass off the second model as its own.
    with pytest.raises(UserError, match="replaced"):
        _ = first.model
    model.export(run / "export", onnx=False)
    assert not stale_export_warning(run)

    # A refit that fails in the last step leaves every file as it was.
    files = {path: path.read_bytes() for path in run.iterdir() if path.is_file() and path.suffix != ".lock"}
    with pytest.raises(UserError, match="too few sources"):
        run_stages(tmp_path, labels.assign(label=["fall", *[""] * 8, "rise"], group="a", subset=""))
    assert {path: path.read_bytes() for path in run.iterdir() if path.is_file() and path.suffix != ".lock"} == files
    assert open_run(run) == spec and FitResult.load(run) == second
    assert list(spec.manifest.parent.glob("[0-9a-f]" * 8)) == [spec.manifest]

    # Results that belong to another model are never shown, and the suggested refit restores them.
    (run / "results.json").write_text("{}")
    with pytest.raises(UserError, match="flowdistill fit"):
        FitResult.load(run)
    assert fit(run) == second


def test_undecodable_videos_are_reported_and_fail_a_fit_only_above_the_limit(tmp_path):
    write_video(tmp_path / "good.mp4", square_frames("fall", 0))
    for name in ("bad", "worse"):
        (tmp_path / f"{name}.mp4").write_text(name)

    def run(names: list[str], limit: float) -> FeatureStore:
        spec = motion_spec(
            tmp_path, [tmp_path / f"{name}.mp4" for name in names], EncoderOptions(), max_failed_fraction=limit
        )
        return FeatureStore(spec.model_copy(update={"rejected": extract_features(spec, 1)}))

    store = run(["bad", "good"], 0.0)
    assert (store.ids, list(store.rejected)) == (["good"], ["bad"])
    assert store.num_rows("good") == 1
    assert store.timing("good")[:3] == pytest.approx((15, 0, 0.8), abs=0.01)
    assert np.isfinite(store.features(next(iter(store.specs)), ["good"])).all()
    assert len(run(["bad", "good", "worse"], 0.7).rejected) == 2
    with pytest.raises(UserError, match="max_failed_fraction"):
        run(["bad", "good", "worse"], 0.6)


RESULTS = FitEvaluation(
    metric="top1",
    models={"both": {"top1": 0.75, "interval": [0.6, 0.9]}, "one": {"top1": 0.5}},
    final="both",
    num_evaluated=41,
    num_train=52,
    num_folds=3,
    weights={"motion_zoom": 2.0, "appearance": 0.0},
)


def test_the_table_has_percentages_and_ends_with_the_saved_model():
    _, (other, final) = table(RESULTS)
    assert other == ["one", "50.0", ""]
    assert (final[0], re.findall(r"[\d.]+", " ".join(final))) == ("both *", ["75.0", "60.0", "90.0"])


@pytest.mark.parametrize(("mean", "verdict"), [(0.2, "helped"), (-0.2, "hurt"), (0.05, "no significant")])
def test_motion_is_credited_only_if_the_interval_excludes_zero(mean, verdict):
    results = replace(RESULTS, gain={"mean": mean, "interval": [mean - 0.1, mean + 0.1]})
    assert re.search(f"{verdict}.*{re.escape(f'{100 * mean:+.1f}')}", " ".join(summary(results)))


@pytest.mark.parametrize(
    ("changes", "protocol"),
    [
        ({}, "by source"),
        ({"held_out": "test"}, "test set"),
        ({"held_out": "validation"}, "validation set"),
    ],
)
def test_the_terminal_and_the_model_card_name_the_protocol(changes, protocol):
    results = replace(RESULTS, **changes)
    text = sentences(results)
    assert protocol in text["evaluation"]
    assert protocol in next(iter(evaluations(results)))
    assert ("test set" in text["final"]) == (protocol == "test set")


@pytest.mark.parametrize("other", [0.5, 0.75, 0.8])
def test_the_summary_explains_only_a_row_that_beats_the_saved_model(other):
    results = replace(RESULTS, models=RESULTS.models | {"one": {"top1": other}}, gain={"mean": 0, "interval": [-1, 1]})
    is_explained = sentences(results)["final"] != sentences(RESULTS)["final"]
    assert is_explained == (other > RESULTS.score)


def test_the_summary_mentions_excluded_data_and_a_useless_model():
    text = sentences(replace(RESULTS, rejected={"a.mp4": "truncated"}))
    assert re.search(r"41 clips.*a\.mp4.*truncated", text["evaluation"])
    assert re.search(r"52 clips.*motion.*Left out.*appearance", text["final"])
    assert set(text) == {"evaluation", "final"}
    assert "warning" in sentences(replace(RESULTS, models={"both": {"top1": 0}}))
    assert "--timeline" not in next_commands(RESULTS, "run")[0]


def test_truncated_features_are_extracted_again(tmp_path):
    spec = motion_spec(tmp_path, [write_video(tmp_path / "a.mp4", square_frames("fall", 0))], EncoderOptions())
    extract_features(spec, 1)
    expected = FeatureStore(spec).features("motion.plain", ["a"])

    path = spec.layout.video_features(FeatureRequest(footage=spec.footage["a"], encoder=spec.encoders["motion"]).key)
    path.write_bytes(path.read_bytes()[:100])
    extract_features(spec, 1)
    np.testing.assert_array_equal(FeatureStore(spec).features("motion.plain", ["a"]), expected)


@pytest.fixture(scope="module")
def trimmed(tmp_path_factory):
    """Return the features of frames 3 to 11 of a video in which frame i has a white bar in the i-th 8-pixel stripe."""
    folder = tmp_path_factory.mktemp("trimmed")
    frames = np.tile(255 * np.eye(12, dtype=np.uint8).repeat(8, axis=1)[:, None, :, None], (1, 72, 1, 3))
    spec = motion_spec(folder, [write_video(folder / "a.mp4", frames)], EncoderOptions())
    spec.footage["a"] = spec.footage["a"].model_copy(update={"start": 0.2, "end": 0.8})
    extract_features(spec, 1)
    return spec


def test_the_preview_of_a_trimmed_clip_runs_from_its_first_frame_to_its_last(trimmed):
    store = FeatureStore(trimmed)
    assert store.timing("a").duration == pytest.approx(0.6)
    strip = simplejpeg.decode_jpeg(store.preview("a")).mean(axis=(0, 2))
    shown = strip.reshape(PREVIEW_FRAMES, 12, -1).mean(axis=2).argmax(axis=1)
    assert (shown[0], shown[-1]) == (3, 11)

    thumbnail = simplejpeg.decode_jpeg(store.thumbnail("a", store.specs["motion.plain"])).mean(axis=(0, 2))
    assert 12 * thumbnail.argmax() // len(thumbnail) == 7


def test_multi_label_mistakes_are_ranked_by_the_wrong_class(trimmed, tmp_path):
    rows = [("x|y", "x", [0.99, 0.3]), ("x", "x|y", [0.99, 0.8]), ("", "y", [0.1, 0.6]), ("x", "", [0.1, 0.2])]
    rows += [("y", "x", [0.55, 0.01]), ("x", "x", [0.9, 0.1])]
    predictions = pd.DataFrame(rows, columns=["label", "prediction", "probabilities"])
    predictions = predictions.assign(id="a", video="a.mp4", start=0.2, end=0.8, group="a")
    results = replace(RESULTS, classes=["x", "y"], per_class={}, gain={"mean": 0.2, "interval": [0.1, 0.3]})
    split = {"check": "split", "level": "info", "found": "", "num_videos": 6, "done": ""}
    write_checked_json(tmp_path / SUMMARY, {"digest": "", "classes": ["x", "y"], "findings": [split]})

    page = clips_report(results, predictions, FeatureStore(trimmed), trimmed.model_copy(update={"manifest": tmp_path}))
    assert re.findall(r"<b>(\S+)</b>.*>(\S+)</b>, (\d+)%", page) == [
        ("x", "nothing", "90"),
        ("x", "x|y", "80"),
        ("x|y", "x", "70"),
        ("nothing", "y", "60"),
        ("y", "x", "55"),
    ]
    assert "+20.0" in page and "2 classes" in page

    held_out.write_clips(tmp_path / "held_out.csv", held_out.tabulate_predictions(predictions, results.classes))
    assert list(pd.read_csv(tmp_path / "held_out.csv").iloc[0]) == ["a.mp4", 0.2, 0.8, "a", "x|y", "x", 0.99, 0.3]


def test_a_folder_that_is_not_a_run_is_refused(tmp_path):
    for function in (fit, open_run, FitResult.load):
        with pytest.raises(UserError, match=r"--output|flowdistill fit"):
            function(tmp_path)
