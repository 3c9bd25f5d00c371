"""Maintain the model history of a run, and select the current model.

Each model is saved with its results in ``RUN/models/NUMBER/`` and is never modified. ``RUN/model.safetensors`` is a
copy of the current model that is replaced atomically.
"""

import os
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from flowdistill.fitting.evaluation import read_results
from flowdistill.fitting.report import METRICS, publish
from flowdistill.runs.layout import FUSION, FUSION_PREDICTIONS, FUSION_REPORT, FUSION_RESULTS
from flowdistill.runs.options import path_resolver
from flowdistill.runs.spec import run_layout
from flowdistill.runs.trust import check_links
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import read_weights_file
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import relative_path, shell_command
from pipeline_lib.utils.text import text_table

MODELS = "models"


def saved_models(run: Path) -> dict[int, Path]:
    """Return the weights file of each model of a run, keyed by model number, oldest first."""
    paths = run.glob(f"{MODELS}/*/{FUSION}")
    return dict(sorted((int(path.parent.name), path) for path in paths if path.parent.name.isdecimal()))


def _is_same(first: Path, second: Path) -> bool:
    # filecmp is unsuitable because it caches results by size and modification time, which two models can share.
    return first.stat().st_size == second.stat().st_size and first.read_bytes() == second.read_bytes()


def _find_copy(run: Path, weights: Path) -> Path | None:
    if weights.is_file():
        for path in reversed(saved_models(run).values()):
            if _is_same(path, weights):
                return path
    return None


def current_model(run: Path) -> Path | None:
    """Return the file in ``RUN/models/`` that matches ``RUN/model.safetensors``, or None if there is no match."""
    return _find_copy(run, run / FUSION)


def activate(run: Path, model: Path) -> None:
    """Make a saved model the current one, together with its report and its held-out predictions."""
    with artifact_lock(run / FUSION):
        content, _ = read_weights_file(model)
        publish(model, run, shell_command([str(run)]))
        write_bytes(run / FUSION, content)


def _next_number(run: Path) -> int:
    """Reserve the next model number. Numbers of deleted models are not reused, since notes may still refer to them."""
    counter = run / MODELS / ".last_number"
    last = max(saved_models(run), default=0)
    with suppress(OSError, ValueError):
        last = max(last, int(counter.read_bytes()))
    write_bytes(counter, str(last + 1).encode())
    return last + 1


def add_model(run: Path, weights: Path) -> Path:
    """Copy a model and its results into a run's history, and return the new path. Identical models share a number."""
    model = _find_copy(run, weights) or run / MODELS / str(_next_number(run)) / FUSION
    # The weights come last, so that an interrupted copy is not listed.
    for name in (FUSION_RESULTS, FUSION_PREDICTIONS, FUSION_REPORT):
        write_bytes(model.with_name(name), weights.with_name(name).read_bytes())
    if not model.exists():
        write_bytes(model, weights.read_bytes())
    return model


def restore_model(run: Path, number: int) -> None:
    """Make an earlier model the current one until the next fit."""
    check_links(run)
    models = saved_models(run)
    if number not in models:
        raise UserError(f"{run} has no model {number}. Its models are: {', '.join(map(str, models)) or 'none'}.")
    activate(run, models[number])


def stale_export_warning(run: Path) -> str:
    """Return a line for each export of a run that does not hold the current model, or an empty string."""
    folders = {(run / "export").resolve()}
    layout = run_layout(run)
    if layout and layout.export_log().is_file():
        stored = os.fsdecode(layout.export_log().read_bytes()).splitlines()
        folders.update(Path(folder).resolve() for folder in map(path_resolver(run), stored))

    current = run / FUSION
    lines = []
    for folder in sorted(folders):
        exported = folder / FUSION
        if current.is_file() and exported.is_file() and not _is_same(exported, current):
            command = shell_command(["flowdistill", "export", str(run), "-o", relative_path(folder, Path.cwd())])
            lines.append(f"Warning: an export holds a different model. Update it with `{command}`.")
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
