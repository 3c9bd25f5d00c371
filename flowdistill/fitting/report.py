"""Present the results of ``fit`` in the terminal, as an HTML report and as a table of held-out predictions."""

import html
import re
import shutil
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pandas as pd
from markupsafe import Markup

from flowdistill.fitting.evaluation import FitEvaluation, read_results
from flowdistill.runs.held_out import HELD_OUT, write_predictions
from flowdistill.runs.layout import FUSION_PREDICTIONS, FUSION_REPORT
from flowdistill.runs.options import path_resolver
from flowdistill.temporal.agreement_scores import VERDICTS, Agreement, list_measures
from flowdistill.temporal.events import list_spans
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.manifest.summarize import findings_html, read_findings
from pipeline_lib.metrics.intervals import Interval
from pipeline_lib.report.parts import SummaryTile, split_tile, verdict_tile
from pipeline_lib.utils.errors import counted, first_few
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.utils.text import data_url, load_template, text_table

if TYPE_CHECKING:
    from flowdistill.encoders.store import FeatureStore

DATA_FILES = ("report.html.j2", "../../pipeline_lib/report/base.html.j2", "../../pipeline_lib/report/page.css")

METRICS = {
    "top1": "top-1",
    "map": "mAP",
    "f1_50": "F1@0.5",
    "interval": "95% CI",
    "f1_25": "F1@0.25",
    "f1_10": "F1@0.1",
    "edit": "edit",
    "accuracy": "frame acc.",
    "recall": "found",
    "false_alarms_per_hour": "false alarms/h",
    "false_seconds_per_hour": "false s/h",
    "balanced_accuracy": "balanced",
    "macro_f1": "macro-F1",
    "micro_f1": "micro-F1",
}
MAX_MATRIX_CLASSES = 30
MAX_PREVIEWS = 300
"""The number of misclassified clips that get a preview image. Each preview adds about 30 kB to the report."""
NUM_EXAMPLES = 6


class MistakePreview(NamedTuple):
    """A misclassified held-out clip. ``preview`` is the data URL of a filmstrip, or an empty string."""

    video: str
    label: str
    prediction: str
    confidence: float
    preview: str


def _count(results: FitEvaluation, num_videos: int) -> str:
    return counted(num_videos, "recording" if results.finds_events else "video")


def table(results: FitEvaluation, without: tuple[str, ...] = ()) -> tuple[list[str], list[list[str]]]:
    """Format the results as a header and one row per model, with the final model last. Fractions become percentages."""
    final = results.final
    keys = [key for key in METRICS if key in results.models[final] and key not in without]

    rows = []
    for name in sorted(results.models, key=lambda name: name == final):
        metrics = results.models[name]
        row = [f"{name} *" if name == final else name]
        for key in keys:
            if key not in metrics:
                row.append("")
            elif key in ("false_alarms_per_hour", "false_seconds_per_hour"):
                row.append(f"{metrics[key]:.1f}")
            elif key == "interval":
                row.append(Interval(0, *metrics[key]).format())
            else:
                row.append(f"{100 * metrics[key]:.1f}")
        rows.append(row)
    return ["model", *(METRICS[key] for key in keys)], rows


def _motion_sentence(gain: Mapping[str, Any]) -> str:
    interval = Interval(gain["mean"], *gain["interval"])
    verdict = "made no significant difference"
    if interval.is_significant:
        verdict = "helped" if interval.value > 0 else "hurt"
    difference = f"{100 * interval.value:+.1f} points over appearance alone"
    return f"Motion {verdict}: {difference} (95% CI {interval.format(signed=True)})."


def _view_title(view: str) -> str:
    if view == "silhouettes":
        return "positions and postures of the subjects"
    encoder = view.removesuffix("_zoom")
    return f"{encoder} of the {'whole frame' if view == encoder else 'moving region'}"


def _used_views(results: FitEvaluation) -> str:
    """Describe the inputs that have a nonzero weight in a model."""
    inputs = [f"the {_view_title(view)}" for view, weight in sorted(results.weights.items()) if weight]
    classes = [name for name, weight in results.threshold_weights.items() if weight]
    if classes:
        inputs.append(f"a threshold on changed pixels for {', '.join(classes)}")
    return ", and ".join(filter(None, [", ".join(inputs[:-1]), *inputs[-1:]]))


def _views_sentence(results: FitEvaluation) -> str:
    sentence = f"It uses {_used_views(results)}."
    unused = sorted(view for view, weight in results.weights.items() if not weight)
    if results.finds_events and "appearance" in unused:
        unused.remove("appearance")
        sentence += " The backbone did not help and was left out. With `--backbone none`, new videos are added faster."
    if unused:
        sentence += f" Left out, because they did not help: {', '.join(map(_view_title, unused))}."
    return sentence


def measures_verdict(agreements: Sequence[Agreement]) -> SummaryTile:
    """Summarize how well the predicted bout counts, durations and latencies agree with hand coding."""
    parts = []
    for verdict in VERDICTS:
        matching = [agreement for agreement in agreements if agreement.verdict == verdict]
        if matching:
            parts.append(f"{verdict.capitalize()}: {list_measures(matching)}.")

    question = "Do predicted measures agree with my coding?"
    detail = " ".join(parts)
    verdicts = {agreement.verdict for agreement in agreements}
    good = verdicts & {"good", "excellent"}
    if good:
        return (
            SummaryTile(question, "Yes", detail, "good")
            if good == verdicts
            else SummaryTile(question, "Some do", detail)
        )
    if verdicts & {"poor", "moderate"}:
        return SummaryTile(question, "No", detail, "bad")
    return SummaryTile(question, "Not rated", detail)


def describe_model(results: FitEvaluation) -> str:
    """Describe an event detector and its evaluation for the methods section of a paper."""
    evaluated = counted(results.num_evaluated, "recording")
    protocol = f"In {results.num_folds}-fold cross-validation on {evaluated}"
    if results.held_out != "folds":
        protocol = f"On a separate {results.held_out} set of {evaluated}"
    elif results.is_split_by_time:
        protocol += ", with folds that were parts of the same recordings"

    method = "ridge regression and gradient-boosted trees on frozen video features, decoded by a hidden Markov model"
    for label, weight in results.threshold_weights.items():
        if weight:
            method += f"; for {label}, a threshold on the number of changed pixels had a weight of {weight:.0%}"

    low, high = results.interval
    return (
        f"The model ({method}) was trained on labels from {counted(results.num_train, 'recording')}. "
        f"{protocol}, its segmental F1 score at an overlap of 0.5 was {results.score:.2f} "
        f"(95% CI {low:.2f} to {high:.2f})."
    )


def sentences(results: FitEvaluation) -> dict[str, str]:
    """Describe an evaluation in sentences, by topic.

    Returns:
        The text for each topic. ``evaluation`` describes the protocol, and ``final`` describes the saved model. The
        optional topics are ``motion`` (whether it helped), ``measures`` (their verdicts) and ``warning``.
    """
    evaluated = _count(results, results.num_evaluated)
    trained = _count(results, results.num_train)

    text = {}
    if results.gain:
        text["motion"] = _motion_sentence(results.gain)
    if results.agreement:
        verdicts = measures_verdict(results.agreement).detail
        text["measures"] = f"Agreement of the measures with your coding (ICC): {verdicts} The report has the details."

    if results.is_split_by_time:
        text["evaluation"] = (
            f"Evaluated by {results.num_folds}-fold cross-validation within each recording, split by time with a "
            "gap. This does not measure how well the model generalizes to a new subject, day or camera."
        )
    elif results.held_out == "folds":
        folds = results.num_folds
        text["evaluation"] = f"Evaluated by {folds}-fold cross-validation on {evaluated}, split by source."
    else:
        text["evaluation"] = f"Evaluated on the {results.held_out} set of {evaluated}."

    if results.rejected:
        id, reason = next(iter(results.rejected.items()))
        videos = counted(len(results.rejected), "video")
        text["evaluation"] += f" {videos} could not be decoded, such as {id} ({reason})."
    if results.missing:
        id, ((start, end), *_) = next(iter(results.missing.items()))
        example = f"{id} from {start:.1f} to {end:.1f} s"
        recordings = counted(len(results.missing), "recording")
        text["evaluation"] += f" Gaps without frames were excluded from {recordings}, such as {example}."
    if results.unfamiliar:
        places = [f"{id} ({list_spans(spans)})" for id, spans in results.unfamiliar.items()]
        text["evaluation"] += (
            f" The video is unlike the training data in {counted(len(places), 'recording')}: {first_few(places, 3)}. "
            "This unfamiliar time counts as unobserved unless you code it by hand."
        )

    if results.held_out == "test":
        training = f"It was trained on all labels outside the test set ({trained})."
    else:
        training = f"After the evaluation it was refitted on all labels ({trained})."
    text["final"] = f"* `predict` uses this model. {training} {_views_sentence(results)}"
    if not results.score:
        text["warning"] = "Do not use this model: none of its held-out predictions were correct. Add more labels."
    return text


def evaluations(results: FitEvaluation) -> dict[str, Any]:
    """Return the final model's metrics in the format that the weights file stores for the model card."""
    low, high = results.interval
    metrics = results.metrics | {f"{results.metric}_low": low, f"{results.metric}_high": high}
    protocol = f"{results.held_out} set"
    if results.held_out == "folds":
        protocol = f"{results.num_folds}-fold cross-validation by {'time' if results.is_split_by_time else 'source'}"
    return {protocol: {"num_videos": results.num_evaluated, "metrics": metrics}}


def results_text(results: FitEvaluation, previous: FitEvaluation | None = None) -> str:
    """Format the results for a terminal. If there is a ``previous`` model, inputs are listed only if they changed."""
    text = sentences(results)
    if previous:
        text.pop("motion", None)
        del text["final"]
        if _used_views(results) != _used_views(previous):
            text["final"] = f"* Now uses {_used_views(results)}."

    width = min(shutil.get_terminal_size().columns, 120)
    paragraphs = [textwrap.fill(paragraph, width) for paragraph in text.values()]
    return "\n".join([text_table(*table(results, without=("f1_25", "f1_10", "edit"))), *paragraphs])


def next_commands(results: FitEvaluation, run: str = "RUN") -> list[str]:
    """Return the commands that use and improve the model."""
    if results.finds_events:
        predict = f"flowdistill predict {run} long.mp4 --timeline -o predicted.csv -o timeline.html"
    else:
        predict = f"flowdistill predict {run} new.mp4 -o predictions.csv"
    return [predict, f"flowdistill review {run}", f"flowdistill export {run}"]


def page_context(results: FitEvaluation, manifest: Path) -> dict[str, Any]:
    """Build the template context common to the clip and recording reports. ``manifest`` holds the data checks."""
    findings = read_findings(manifest)
    text = sentences(results)
    score = f"{100 * results.score:.1f}% {METRICS[results.metric]}"
    tiles = [SummaryTile("How good is my model?", score, f"95% CI {Interval(0, *results.interval).format()}")]
    if results.gain:
        low, high = results.gain["interval"]
        tiles.append(verdict_tile("Did motion help?", low, high, text["motion"]))
    if results.finds_events:
        tiles.append(measures_verdict(results.agreement))
    tiles.append(split_tile(findings))

    header, rows = table(results)
    # The first class of an event detector is the background, which users do not think of as a class.
    num_classes = len(results.classes[1:] if results.finds_events else results.classes)
    classes = "1 class" if num_classes == 1 else f"{num_classes} classes"
    return {
        "results": results,
        "title": f"Your model: {classes}, {_count(results, results.num_train)}",
        "tiles": tiles,
        "commands": next_commands(results),
        "header": header,
        "rows": rows,
        "text": text,
        "checks": Markup(findings_html(findings)),
    }


def _reported(predictions: pd.DataFrame, results: FitEvaluation) -> pd.DataFrame:
    """Select the predictions that the metrics are computed from."""
    subset = "train" if results.held_out == "folds" else results.held_out
    return predictions[predictions["subset"] == subset].reset_index(drop=True)


def _mistakes(predictions: pd.DataFrame, classes: Sequence[str], store: "FeatureStore") -> list[MistakePreview]:
    """List all wrong predictions, the most confident first."""
    wrong = predictions[predictions["label"] != predictions["prediction"]]
    mistakes = []
    for id, label, prediction, probabilities in wrong[["id", "label", "prediction", "probabilities"]].to_numpy():
        predicted = {prediction} if prediction in classes else set(prediction.split("|"))
        labeled = {label} if label in classes else set(label.split("|"))
        confidences = [probabilities[classes.index(name)] for name in predicted - labeled if name]
        # A multi-label prediction may have only false negatives.
        confidences = confidences or [1 - probabilities[classes.index(name)] for name in labeled - predicted if name]
        mistakes.append(MistakePreview(id, label or "nothing", prediction or "nothing", float(max(confidences)), ""))

    mistakes.sort(key=lambda mistake: -mistake.confidence)
    for position, mistake in enumerate(mistakes[:MAX_PREVIEWS]):
        mistakes[position] = mistake._replace(preview=data_url(store.preview(mistake.video)))
    return mistakes


def clips_report(results: FitEvaluation, predictions: pd.DataFrame, store: "FeatureStore", manifest: Path) -> str:
    """Render the self-contained HTML report of a clip classifier.

    Args:
        results: The classifier's evaluation.
        predictions: The rows of ``predictions_table``.
        store: Holds the previews and thumbnails of the clips.
        manifest: The folder with the data checks.
    """
    predictions = _reported(predictions, results)
    matrix = None
    if results.per_class is None:
        matrix = pd.crosstab(predictions["label"].to_numpy(), predictions["prediction"].to_numpy())
        matrix = matrix.reindex(columns=list(results.classes), fill_value=0)

    ids = predictions["id"]
    examples = list(ids.iloc[np.unique(np.linspace(0, len(ids) - 1, NUM_EXAMPLES).astype(int))])
    thumbnails = {}
    for feature in {feature.view: feature for feature in store.specs.values()}.values():
        thumbnails[_view_title(feature.view)] = [data_url(store.thumbnail(id, feature)) for id in examples]

    return load_template(__package__, DATA_FILES).render(
        **page_context(results, manifest),
        mistakes=_mistakes(predictions, results.classes, store),
        matrix=matrix,
        shows_matrix=len(results.classes) <= MAX_MATRIX_CLASSES,
        examples=examples,
        thumbnails=thumbnails,
    )


def publish(model: Path, folder: Path, run: str) -> None:
    """Write a model's ``report.html`` and ``held_out.csv`` to the run folder, with paths relative to that folder.

    Args:
        model: The weights file. The results are read from the same folder.
        folder: The run's folder.
        run: The shell-quoted path of the run, for the commands that the report suggests.
    """
    # The saved report has the placeholder RUN instead of a path, so that the run can be moved.
    page = model.with_name(FUSION_REPORT).read_text("utf-8")
    page = re.sub(r"(<code>flowdistill \w+) RUN\b", lambda match: f"{match[1]} {html.escape(run)}", page)
    write_bytes(folder / FUSION_REPORT, page.encode("utf-8", "backslashreplace"))

    resolve = path_resolver(folder)

    def relocate(video: str, start: Path = Path()) -> str:
        return video if is_remote(video) else relative_path(resolve(video), start)

    results = read_results(model)
    if results.finds_events:
        # These modules import matplotlib, which is not needed for a clip classifier.
        from flowdistill.inference.timeline_files import write as write_timelines
        from flowdistill.runs.timeline_table import read_timelines

        timelines = read_timelines(model.with_name(FUSION_PREDICTIONS))
        write_timelines(folder / HELD_OUT, [timeline.map_paths(relocate) for timeline in timelines])
    else:
        predictions = read_table(model.with_name(FUSION_PREDICTIONS)).to_pandas()
        videos = [relocate(video, folder) for video in predictions["video"]]
        write_held_out(folder / HELD_OUT, predictions.assign(video=videos), results)


def write_held_out(path: Path, predictions: pd.DataFrame, results: FitEvaluation) -> None:
    """Write the evaluated clip predictions to a CSV file, with one probability column per class.

    Args:
        path: The file to write.
        predictions: The rows of ``predictions_table``.
        results: The evaluation, which selects the subset.
    """
    write_predictions(path, _reported(predictions, results), results.classes)
