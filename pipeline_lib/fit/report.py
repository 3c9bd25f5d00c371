"""Present a fusion's results: in the terminal, as an HTML report and as a model card."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from markupsafe import Markup

from pipeline_lib.artifacts.layout import FUSION_RESULTS
from pipeline_lib.artifacts.provenance import check_companion
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.data.manifest.data_checks import findings_html, read_findings
from pipeline_lib.report.parts import Mistake, Tile, split_tile, verdict_tile
from pipeline_lib.utils.text import templates, text_table

DATA_FILES = ("report.html.j2", "model_card.md.j2", "../report/base.html.j2", "../report/page.css")

METRICS = {
    "top1": "top-1",
    "map": "mAP",
    "f1_50": "F1@0.5",
    "interval": "95% CI",
    "f1_25": "F1@0.25",
    "f1_10": "F1@0.1",
    "edit": "edit",
    "accuracy": "frame acc.",
    "balanced_accuracy": "balanced",
    "macro_f1": "macro-F1",
    "micro_f1": "micro-F1",
}
NAMES = {"teacher": "flow teacher", "baseline": "RGB baseline", "student": "distilled student"}
ORDER = ("appearance", *NAMES, "appearance + student", "appearance + teacher", "sliding windows")
MAX_MATRIX_CLASSES = 30
# What the final model's gain over each of these is due to.
_CAUSES = {
    "appearance": ("motion", "appearance alone"),
    "baseline": ("distillation", "the RGB baseline"),
    "teacher": ("distillation", "the flow teacher"),
    "sliding windows": ("the temporal model", "sliding windows"),
}


def read_results(model: Path) -> tuple[dict[str, Any], dict[str, float]]:
    """Read the results next to a fusion's weights, and each branch's inference time in ms."""
    path = model.with_name(FUSION_RESULTS)
    content = path.read_bytes()
    check_companion(model, path, content)
    return json.loads(content), read_sidecar(model).get("figures", {}).get("milliseconds", {})


def table(results: Mapping[str, Any], milliseconds: Mapping[str, float]) -> tuple[list[str], list[list[str]]]:
    """Format the header, and one row per model. Metrics are percentages."""
    keys, rows = [key for key in METRICS if key in results["models"][results["final"]]], []
    for name in sorted(results["models"], key=ORDER.index):
        values = (100 * np.atleast_1d(results["models"][name][key]) for key in keys)
        row = [" to ".join(f"{number:.1f}" for number in numbers) for numbers in values]
        # The final model skips a branch with weight 0.
        parts = [part for part in name.split(" + ") if name != results["final"] or results["weights"][part]]
        cost = [f"{sum(milliseconds.get(part, np.nan) for part in parts):,.0f}"] * bool(milliseconds)
        rows.append([NAMES.get(name, name) + " *" * (name == results["final"]), *row, *cost])
    return ["model", *(METRICS[key] for key in keys), *["ms per video"] * bool(milliseconds)], rows


def sentences(results: Mapping[str, Any]) -> dict[str, str]:
    """Say whether motion helped, how the models were evaluated, and what the final model is."""
    gain, weights, count = results["gain"], results["weights"], results["num_evaluated"]
    low, high = (100 * bound for bound in gain["interval"])
    (subject, other), unit = _CAUSES[gain["over"]], "videos" if "videos" in results else "recordings"
    verdict = "helped" if low > 0 else "hurt" if high < 0 else "made no significant difference"
    difference = f"{100 * gain['mean']:+.1f} points over {other} (95% CI {low:+.1f} to {high:+.1f})"
    held_out = {
        "folds": f"by {results['num_folds']}-fold cross-validation on {count} {unit}, split by source",
        "validation": f"on the {count} validation {unit}",
        "test": f"on the {count} test {unit}",
    }[results["held_out"]]
    if results["held_out"] == "test":
        final = (
            f"This is the evaluated model, trained on all {results['num_train']} labeled {unit} outside the test set."
        )
    else:
        final = f"After the evaluation it was refitted on all {results['num_train']} labeled {unit}."
    if not results["models"][results["final"]][results["metric"]]:
        final += " Do not use it: it got nothing right, and needs more labels or a longer training."
    branches = ", ".join(
        f"{name} {weight:.2f}" if weight else f"{name} 0 (it did not help and is not computed)"
        for name, weight in weights.items()
    )
    return {
        "motion": f"{subject.capitalize()} {verdict}: {difference}.",
        "evaluation": f"Evaluated {held_out}."
        + " Times exclude decoding and include optical flow." * (unit == "videos"),
        "final": f"* `predict` uses this model. {final} Weights from out-of-fold predictions: {branches}.",
    }


def results_text(results: Mapping[str, Any], milliseconds: Mapping[str, float]) -> str:
    """Format the table and the sentences for a terminal."""
    return "\n".join([text_table(*table(results, milliseconds)), "", *sentences(results).values()])


def render(template: str, results: Mapping[str, Any], milliseconds: Mapping[str, float], **context: Any) -> str:
    """Render one of ``DATA_FILES``."""
    header, rows = table(results, milliseconds)
    context |= {"results": results, "header": header, "rows": rows}
    return templates(__package__, DATA_FILES).get_template(template).render(text=sentences(results), **context)


def next_commands(results: Mapping[str, Any], run: str = "RUN") -> list[str]:
    """Return the commands that use the model."""
    if "videos" not in results:
        return [f"flowdistill predict {run} long.mp4 --timeline -o predicted.csv -o timeline.html"]
    return [f"flowdistill predict {run} new.mp4 -o predictions.csv", f"flowdistill export {run}"]


def report_html(
    results: Mapping[str, Any],
    milliseconds: Mapping[str, float],
    manifest: Path,
    mistakes: Sequence[Mistake],
    ethograms: Sequence[tuple[str, Markup]] = (),
) -> str:
    """Render the self-contained report. ``manifest`` is the folder with the data checks."""
    findings, final, matrix = read_findings(manifest), results["models"][results["final"]], None
    classes = list(results["per_class"] or results["classes"])
    if results["per_class"] is None:
        videos = results["videos"]
        matrix = pd.crosstab(np.array(videos["label"]), np.array(videos[results["final"]])).reindex(
            columns=classes, fill_value=0
        )
    low, high = (100 * bound for bound in final["interval"])
    score = f"{100 * final[results['metric']]:.1f}% {METRICS[results['metric']]}"
    question, gain = f"Did {_CAUSES[results['gain']['over']][0]} help?", results["gain"]["interval"]
    tiles = [
        Tile("How good is my model?", score, f"95% CI {low:.1f} to {high:.1f}; macro-F1 {100 * final['macro_f1']:.1f}"),
        verdict_tile(question, gain[0], gain[1], sentences(results)["motion"]),
        split_tile(findings),
    ]
    return render(
        "report.html.j2",
        results,
        milliseconds,
        title=f"Your model: {len(classes)} classes, {results['num_train']} {'recordings' if ethograms else 'videos'}",
        tiles=tiles,
        commands=next_commands(results),
        checks=Markup(findings_html(findings)),
        mistakes=mistakes,
        ethograms=ethograms,
        matrix=matrix,
        shows_matrix=len(classes) <= MAX_MATRIX_CLASSES,
    )
