"""Present the results of ``fit`` in the terminal and as an HTML report."""

import shutil
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pandas as pd
from markupsafe import Markup

from flowdistill.fitting.evaluation import FitEvaluation, view_title
from flowdistill.runs.spec import FitSpec
from pipeline_lib.manifest.summarize import findings_html, read_findings
from pipeline_lib.metrics.intervals import Interval
from pipeline_lib.report.parts import SummaryTile, split_tile, verdict_tile
from pipeline_lib.utils.errors import counted
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.utils.text import data_url, load_template, text_table

if TYPE_CHECKING:
    from flowdistill.encoders.store import FeatureStore

DATA_FILES = ("report.html.j2", "../../pipeline_lib/report/base.html.j2", "../../pipeline_lib/report/page.css")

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


def table(results: FitEvaluation, without: tuple[str, ...] = (), mark: str = " *") -> tuple[list[str], list[list[str]]]:
    """Format the results in percent, as a header and one row per model. The final model is last, and has a ``mark``."""
    final = results.final
    keys = [key for key in results.titles if key in results.models[final] and key not in without]

    rows = []
    for name in sorted(results.models, key=lambda name: name == final):
        metrics = results.models[name]
        row = [name + mark if name == final else name]
        for key in keys:
            if key not in metrics:
                row.append("")
            elif key.endswith("_per_hour"):
                row.append(f"{metrics[key]:.1f}")
            elif key == "interval":
                row.append(Interval(0, *metrics[key]).format())
            else:
                row.append(f"{100 * metrics[key]:.1f}")
        rows.append(row)
    return ["model", *(results.titles[key] for key in keys)], rows


def _motion_sentence(gain: Mapping[str, Any]) -> str:
    interval = Interval(gain["mean"], *gain["interval"])
    verdict = "made no significant difference"
    if interval.is_significant:
        verdict = "helped" if interval.value > 0 else "hurt"
    difference = f"{100 * interval.value:+.1f} points over appearance alone"
    return f"Motion {verdict}: {difference} (95% CI {interval.format(signed=True)})."


def _views_sentence(results: FitEvaluation) -> str:
    inputs = results.used_inputs()
    listed = ", and ".join(filter(None, [", ".join(inputs[:-1]), *inputs[-1:]]))
    return f"It uses {listed}. {results.describe_unused_inputs()}".rstrip()


def sentences(results: FitEvaluation) -> dict[str, str]:
    """Describe an evaluation in sentences, by topic.

    Returns:
        The text for each topic. ``evaluation`` describes the protocol, and ``final`` describes the saved model. The
        optional topics are ``motion`` (whether it helped) and ``warning``.
    """
    trained = counted(results.num_train, results.noun)

    text = {}
    if results.gain:
        text["motion"] = _motion_sentence(results.gain)
    text["evaluation"] = " ".join([results.describe_protocol(), *results.caveats()])

    if results.held_out == "test":
        training = f"It was trained on all labels outside the test set ({trained})."
    else:
        training = f"After the evaluation it was refitted on all labels ({trained})."
    text["final"] = f"* `predict` uses this model. {training} {_views_sentence(results)}"
    if results.gain and any(metrics[results.metric] > results.score for metrics in results.models.values()):
        text["final"] += " Another row can score higher, because the features are chosen without the held-out clips."
    if not results.score:
        text["warning"] = "Do not use this model: none of its held-out predictions were correct. Add more labels."
    return text


def evaluations(results: FitEvaluation) -> dict[str, Any]:
    """Return the final model's metrics in the format that the weights file stores for the model card."""
    low, high = results.interval
    metrics = results.metrics | {f"{results.metric}_low": low, f"{results.metric}_high": high}
    return {results.protocol: {"num_videos": results.num_evaluated, "metrics": metrics}}


def summary(results: FitEvaluation) -> list[str]:
    """Return the table of results for a terminal, followed by the paragraphs that explain it."""
    return [text_table(*table(results, without=results.minor_metrics)), *sentences(results).values()]


def wrapped(parts: Sequence[str]) -> str:
    """Join a table and the paragraphs after it, which are wrapped to the width of the terminal."""
    width = min(shutil.get_terminal_size().columns, 120)
    return "\n".join([parts[0], *(textwrap.fill(paragraph, width, break_on_hyphens=False) for paragraph in parts[1:])])


def next_commands(results: FitEvaluation, run: str) -> list[str]:
    """Return the commands that use the model in the folder ``run``."""
    run = shell_command([run])
    return [f"flowdistill predict {run} {results.predict_arguments}", f"flowdistill export {run}"]


def score_tile(results: FitEvaluation) -> SummaryTile:
    """Build the tile with the main metric and its interval."""
    score = f"{100 * results.score:.1f}% {results.titles[results.metric]}"
    return SummaryTile("How good is my model?", score, f"95% CI {Interval(0, *results.interval).format()}")


def page_context(results: FitEvaluation, spec: FitSpec) -> dict[str, Any]:
    """Build the template context for the opening and the data checks of a report."""
    findings = read_findings(spec.manifest)
    text = sentences(results)
    tiles = [score_tile(results)]
    if results.gain:
        low, high = results.gain["interval"]
        tiles.append(verdict_tile("Did motion help?", low, high, text["motion"]))
    tiles.append(split_tile(findings))

    header, rows = table(results)
    classes = "1 class" if results.num_classes == 1 else f"{results.num_classes} classes"
    return {
        "results": results,
        "title": f"Your model: {classes}, {counted(results.num_train, results.noun)}",
        "tiles": tiles,
        "commands": next_commands(results, spec.name),
        "header": header,
        "rows": rows,
        "text": text,
        "checks": Markup(findings_html(findings)),
    }


def find_mistakes(predictions: pd.DataFrame, classes: Sequence[str]) -> list[MistakePreview]:
    """List all wrong predictions, the most confident first. They have no previews yet."""
    wrong = predictions[predictions["label"] != predictions["prediction"]]
    mistakes = []
    for id, label, prediction, probabilities in wrong[["id", "label", "prediction", "probabilities"]].to_numpy():
        predicted = {prediction} if prediction in classes else set(prediction.split("|"))
        labeled = {label} if label in classes else set(label.split("|"))
        confidences = [probabilities[classes.index(name)] for name in predicted - labeled if name]
        # A multi-label prediction may have only false negatives.
        confidences = confidences or [1 - probabilities[classes.index(name)] for name in labeled - predicted if name]
        mistakes.append(MistakePreview(id, label or "nothing", prediction or "nothing", float(max(confidences)), ""))
    return sorted(mistakes, key=lambda mistake: -mistake.confidence)


def render_clips(
    predictions: pd.DataFrame, preview: Callable[[str], bytes], results: FitEvaluation, **context: Any
) -> str:
    """Render the self-contained HTML report of a clip classifier.

    Args:
        predictions: The columns ``id``, ``label``, ``prediction`` and ``probabilities`` of the evaluated clips.
        preview: Returns the filmstrip of a clip as a JPEG, given its id.
        results: The classifier's evaluation.
        **context: The rest of a context like that of ``page_context``.
    """
    matrix = None
    if results.per_class is None:
        matrix = pd.crosstab(predictions["label"].to_numpy(), predictions["prediction"].to_numpy())
        matrix = matrix.reindex(columns=matrix.columns.union(matrix.index), fill_value=0)

    mistakes = find_mistakes(predictions, results.classes)
    for position, mistake in enumerate(mistakes[:MAX_PREVIEWS]):
        mistakes[position] = mistake._replace(preview=data_url(preview(mistake.video)))
    shows_matrix = matrix is not None and len(matrix.columns) <= MAX_MATRIX_CLASSES
    template = load_template(__package__, DATA_FILES)
    return template.render(**context, results=results, mistakes=mistakes, matrix=matrix, shows_matrix=shows_matrix)


def clips_report(results: FitEvaluation, predictions: pd.DataFrame, store: "FeatureStore", spec: FitSpec) -> str:
    """Render the report of a fit on clips, with the previews and thumbnails in its ``store``."""
    ids = predictions["id"]
    examples = list(ids.iloc[np.unique(np.linspace(0, len(ids) - 1, NUM_EXAMPLES).astype(int))])
    thumbnails = {}
    for feature in {feature.view: feature for feature in store.specs.values()}.values():
        thumbnails[view_title(feature.view)] = [data_url(store.thumbnail(id, feature)) for id in examples]
    context = page_context(results, spec)
    return render_clips(predictions, store.preview, **context, examples=examples, thumbnails=thumbnails)
