"""Present a fusion's results: in the terminal, as an HTML report and as a model card."""

import base64
import io
import json
from collections.abc import Callable, Mapping
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from markupsafe import Markup
from PIL import Image

from pipeline_lib.artifacts.layout import FUSION_RESULTS
from pipeline_lib.artifacts.records import check_beside
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.data.manifest.findings import findings_html, read_findings
from pipeline_lib.utils.text import templates, text_table

DATA_FILES = ("report.html.j2", "model_card.md.j2")

HEADER = ("model", "top-1", "95% CI", "balanced", "macro-F1", "ms per video")
NAMES = {"teacher": "flow teacher", "baseline": "RGB baseline", "student": "distilled student"}
MAX_MISTAKES, MAX_MATRIX_CLASSES = 12, 30


def read_results(model: Path) -> tuple[dict[str, Any], dict[str, float]]:
    """Read the results next to a fusion's weights, and each branch's inference time in ms."""
    path = model.with_name(FUSION_RESULTS)
    content = path.read_bytes()
    check_beside(model, path, content)
    return json.loads(content), read_sidecar(model).get("figures", {}).get("milliseconds", {})


def table_rows(results: Mapping[str, Any], milliseconds: Mapping[str, float]) -> list[list[str]]:
    """Format one row with ``HEADER`` per model. Metrics are percentages."""
    rows = []
    for name in (name for name in ("appearance", *NAMES, "appearance + student", "appearance + teacher")):
        if (metrics := results["models"].get(name)) is None:
            continue
        # The final model skips a branch with weight 0.
        parts = [part for part in name.split(" + ") if name != results["final"] or results["weights"][part]]
        cost = sum(milliseconds.get(part, np.nan) for part in parts)
        rows.append(
            [
                NAMES.get(name, name) + " *" * (name == results["final"]),
                f"{100 * metrics['top1']:.1f}",
                "{:.1f} to {:.1f}".format(*100 * np.array(metrics["interval"])),
                f"{100 * metrics['balanced_accuracy']:.1f}",
                f"{100 * metrics['macro_f1']:.1f}",
                "?" if np.isnan(cost) else f"{cost:,.0f}",
            ]
        )
    return rows


def sentences(results: Mapping[str, Any]) -> dict[str, str]:
    """Say whether motion helped, how the models were evaluated, and what the final model is."""
    gain, weights, num_videos = results["gain"], results["weights"], len(results["videos"]["id"])
    low, high = (100 * bound for bound in gain["interval"])
    subject, other = ("Motion", "appearance alone") if results["backbone"] else ("Distillation", "the RGB baseline")
    verdict = "helped" if low > 0 else "hurt" if high < 0 else "made no significant difference"
    difference = f"{100 * gain['top1']:+.1f}"
    held_out = {
        "folds": f"by {results['num_folds']}-fold cross-validation on {num_videos} videos, split by source",
        "validation": f"on the {num_videos} validation videos",
        "test": f"on the {num_videos} test videos",
    }[results["held_out"]]
    if results["held_out"] == "test":
        final = (
            f"This is the evaluated model, trained on all {results['num_train']} labeled videos outside the test set."
        )
    else:
        final = f"After the evaluation it was refitted on all {results['num_train']} labeled videos."
    branches = ", ".join(
        f"{name} {weight:.2f}" if weight else f"{name} 0 (it did not help and is not computed)"
        for name, weight in weights.items()
    )
    return {
        "motion": f"{subject} {verdict}: {difference} points over {other} (95% CI {low:+.1f} to {high:+.1f}).",
        "evaluation": f"Evaluated {held_out}. Times exclude decoding and include optical flow.",
        "final": f"* `predict` uses this model. {final} Weights from out-of-fold predictions: {branches}.",
    }


def results_text(results: Mapping[str, Any], milliseconds: Mapping[str, float]) -> str:
    """Format the table and the sentences for a terminal."""
    return "\n".join([text_table(HEADER, table_rows(results, milliseconds)), "", *sentences(results).values()])


def render(template: str, results: Mapping[str, Any], milliseconds: Mapping[str, float], **context: Any) -> str:
    """Render one of ``DATA_FILES``."""
    context |= {"results": results, "header": HEADER, "rows": table_rows(results, milliseconds)}
    return templates(__package__, DATA_FILES).get_template(template).render(text=sentences(results), **context)


def animation(video: Any) -> str:
    """Encode up to 32 frames of a ``JpegVideo`` as an animated WebP data URL that plays in real time."""
    positions = range(0, video.num_frames, -(-video.num_frames // 32))
    first, *others = (Image.fromarray(video.rgb(position)) for position in positions)
    file, duration = io.BytesIO(), round(1000 * positions.step / (video.fps or 25))
    first.save(file, "WEBP", save_all=True, append_images=others, duration=duration, loop=0, quality=70)
    return f"data:image/webp;base64,{base64.b64encode(file.getvalue()).decode()}"


def report_html(
    results: Mapping[str, Any], milliseconds: Mapping[str, float], manifest: Path, video: Callable[[str], Any]
) -> str:
    """Render the self-contained report. ``video`` returns the frames of a video id."""
    videos = pd.DataFrame(results["videos"]).rename(columns={results["final"]: "predicted"})
    wrong = videos[videos["label"] != videos["predicted"]]
    # One example of each of the most frequent confusions.
    pairs = wrong.groupby(["label", "predicted"])["id"].agg(["first", "count"])
    pairs = pairs.sort_values("count", ascending=False, kind="stable").head(MAX_MISTAKES).reset_index()
    classes, findings = list(results["classes"]), read_findings(manifest)
    matrix = pd.crosstab(videos["label"], videos["predicted"]).reindex(columns=classes, fill_value=0)
    return render(
        "report.html.j2",
        results,
        milliseconds,
        style=Markup(resources.files("pipeline_lib.report").joinpath("page.css").read_text("utf-8")),
        findings=findings,
        checks=Markup(findings_html(findings)),
        num_mistakes=len(wrong),
        mistakes=[row | {"clip": animation(video(row["first"]))} for row in pairs.to_dict("records")],
        matrix=matrix,
        shows_matrix=len(classes) <= MAX_MATRIX_CLASSES,
    )
