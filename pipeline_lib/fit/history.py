"""Keep every model of a run, and make one of them the current one.

The workflow sets its own result aside as soon as a refit starts. So each finished model is copied to
``RUN/models/NUMBER/`` with its results, and ``RUN/model.safetensors`` is a copy that is replaced atomically.
"""

import filecmp
import os
import shlex
from datetime import datetime
from pathlib import Path

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import COMPANIONS, FUSION, FUSION_RESULTS
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import read_weights_file
from pipeline_lib.config.fit import run_layout
from pipeline_lib.fit.evaluation import read_results
from pipeline_lib.fit.report import METRICS, publish
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import text_table

MODELS = "models"


def saved_models(run: Path) -> dict[int, Path]:
    """Return the weights of all models of a run by their number, the oldest first."""
    paths = run.glob(f"{MODELS}/*/{FUSION}")
    return dict(sorted((int(path.parent.name), path) for path in paths if path.parent.name.isdecimal()))


def _find_copy(run: Path, weights: Path) -> Path | None:
    if weights.is_file():
        for path in reversed(saved_models(run).values()):
            if filecmp.cmp(path, weights, shallow=False):
                return path
    return None


def current_model(run: Path) -> Path | None:
    """Return the saved copy of ``RUN/model.safetensors``, which has its results beside it; None without a model."""
    return _find_copy(run, run / FUSION)


def _activate(run: Path, model: Path) -> None:
    content, _ = read_weights_file(model)
    publish(model, run, shlex.quote(str(run)))
    write_bytes(run / FUSION, content)


def add_model(run: Path, weights: Path) -> None:
    """Save the result of a fusion job in a run's history, unless it is there already, and make it the current model."""
    with artifact_lock(run / FUSION):
        model = _find_copy(run, weights)
        if model is None:
            model = run / MODELS / str(max(saved_models(run), default=0) + 1) / FUSION
        # The weights come last, so that an interrupted copy is not listed.
        for name in COMPANIONS[FUSION]:
            write_bytes(model.with_name(name), weights.with_name(name).read_bytes())
        if not model.exists():
            write_bytes(model, read_weights_file(weights)[0])
        _activate(run, model)


def restore_model(run: Path, number: int) -> None:
    """Make an earlier model the current one, along with its report and held-out predictions."""
    with artifact_lock(run / FUSION):
        models = saved_models(run)
        if number not in models:
            raise UserError(f"{run} has no model {number}. It has: {', '.join(map(str, models)) or 'none'}.")
        _activate(run, models[number])


def stale_export_warning(run: Path) -> str:
    """Return a line for each export of a run that holds another model than the current one, or an empty string."""
    folders = {(run / "export").resolve()}
    layout = run_layout(run)
    if layout and layout.export_log().is_file():
        folders.update(map(Path, os.fsdecode(layout.export_log().read_bytes()).splitlines()))

    current = run / FUSION
    lines = []
    for folder in sorted(folders):
        exported = folder / FUSION
        if current.is_file() and exported.is_file() and not filecmp.cmp(exported, current, shallow=False):
            command = shlex.join(["flowdistill", "export", str(run), "-o", os.path.relpath(folder)])
            lines.append(f"Warning: an export holds another model. Update it with `{command}`.")
    return "\n".join(lines)


def history_text(run: Path) -> str:
    """Format a table of a run's models with their held-out scores."""
    current = current_model(run)
    rows = []
    for number, model in saved_models(run).items():
        name = f"{number} (current)" if model == current else str(number)
        fitted = f"{datetime.fromtimestamp(model.stat().st_mtime):%Y-%m-%d %H:%M}"
        try:
            results = read_results(model)
        except (OSError, CorruptFileError):
            rows.append([name, fitted, "", "", f"{FUSION_RESULTS} is missing or damaged"])
            continue

        score = f"{100 * results.score:.1f} {METRICS[results.metric]}"
        rows.append([name, fitted, str(results.num_train), score, results.held_out])
    return text_table(["model", "fitted", "videos", "score", "held out"], rows)
