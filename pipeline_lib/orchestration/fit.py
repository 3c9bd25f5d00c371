"""Train a model on a user's own videos: ``flowdistill.fit``, which the command of that name calls."""

import logging
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pandas as pd

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import FUSION, FUSION_REPORT
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.fit import NAME, run_layout
from pipeline_lib.config_loader.load import find_project
from pipeline_lib.data.datasets.scan import Kind, read_dataset, with_edits
from pipeline_lib.data.datasets.summary import describe_labels
from pipeline_lib.data.manifest.data_checks import findings_text, read_findings
from pipeline_lib.data.video.regions import parse_regions
from pipeline_lib.fit.autoconfig import DATAFRAME, FitOptions, check_output, read_options, write_config
from pipeline_lib.fit.evaluation import FitEvaluation, read_results
from pipeline_lib.fit.history import add_model, current_model, stale_export_warning
from pipeline_lib.fit.report import HELD_OUT, next_commands, results_text
from pipeline_lib.fit.result import FitResult
from pipeline_lib.models.pretrained import hub
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.terminal import RUNS_FOLDER, run_single_job, run_workflow
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import TooFewLabels, UserError
from pipeline_lib.utils.storage import as_path

logger = logging.getLogger(__name__)


def fit(
    labels: str | Path | pd.DataFrame,
    output: str | Path | None = None,
    *,
    backbone: str | None = None,
    plugins: str | Path | Sequence[str | Path] = (),
    encoders: Sequence[str] = (),
    folds: int | None = None,
    kind: Kind | None = None,
    classes: Sequence[str] | None = None,
    regions: str | Path | Sequence[str] | None = None,
    columns: Mapping[str, str] | None = None,
    window: float | None = None,
    force: bool = False,
    dry_run: bool = False,
    cores: int | None = None,
    verbose: bool = False,
) -> FitResult:
    """Train and evaluate a model on your own clips or long recordings.

    Calling it again resumes, or refits if labels or videos have changed. The run keeps its previous model until the
    new one is complete. It changes the working directory while it runs, so it is not thread-safe.

    Args:
        labels: A folder of videos, a file of labels (docs/labels.md), a DataFrame with the columns of such a CSV, or
            the output folder of an earlier call, which is refitted with its options. Relative paths in a DataFrame
            start at the working directory. It replaces the labels that the run keeps, also in a dry run.
        output: The folder for the config, the features, the model and the report. Omit it to refit a run.
        backbone: A timm or transformers model on the Hub, its folder, ``"vjepa2"`` or ``"none"``. The default is
            X-CLIP B/32.
        plugins: Python files or modules that register encoders (docs/plugins.md).
        encoders: The registered encoders to use beside the built-in ones. The default is all those of ``plugins``.
        folds: Cross-validation folds. The default is 3, or 2 beside a held-out set.
        kind: ``"clips"`` or ``"recordings"``. By default, videos are recordings if their labels have times, or if
            they have no labels and last at least 30 s.
        classes: The labels, columns or tiers that are classes, each as ``"NAME"``, or as ``"NAME=CLASS"`` to rename
            it. ``"*"`` keeps all others.
        regions: Parts of the frame that are recordings of their own, each as ``"NAME=LEFT,TOP,WIDTH,HEIGHT"`` in
            pixels, or a CSV of them.
        columns: Your column for some roles, such as ``{"start": "tmin", "group": "site"}``.
        window: Seconds of a recording that the model sees at once. The default is 2, or less for brief events. A run
            keeps its first window, because another one needs new features.
        force: Rewrite the run's config, which is needed to change an option. Results that still apply are reused.
        dry_run: Only write the config and check the data.
        cores: CPU cores to use. The default is all.
        verbose: Print the labels, the data checks and the results, instead of logging them.

    Returns:
        The model with its metrics and held-out predictions. With too few labels the features are still computed, and
        ``needs`` says what is missing.

    Raises:
        UserError: If the labels cannot be read, an option differs from the run's, or a job fails.

    Examples:
        ```python
        result = flowdistill.fit("clips", "run", backbone="none")
        print(result.metrics["top1"], result.model.predict("new.mp4").topk(1))
        ```
    """
    if isinstance(regions, str | Path):
        regions = [str(regions)]
    if isinstance(classes, str):
        classes = [classes]
    if isinstance(plugins, str | Path):
        plugins = [plugins]
    given = {
        "plugins": [_absolute(name) if name.endswith(".py") else name for name in map(str, plugins)] or None,
        "encoders": encoders or None,
        "backbone": backbone,
        "folds": folds,
        "kind": kind,
        "classes": None if classes is None else list(map(str, classes)) or None,
        "regions": parse_regions(regions or ()) or None,
        "columns": columns or None,
        "window": window,
    }
    run, options = _resolve(labels, output, {name: value for name, value in given.items() if value is not None})
    show = _print if verbose else logger.info
    check_output(run, options, force)

    with _locked(run):
        if isinstance(labels, pd.DataFrame):
            _write_labels(run / DATAFRAME, labels, options.columns.get("path", "path"))
        if force or read_options(run) is None:
            write_config(run, options, cores or cpu.cores())

        project = find_project().absolute()
        try:
            with chdir(run):
                plan = _check_data(project, options, cores, show, in_full=dry_run or force)
                if dry_run:
                    return FitResult(Path.cwd())
                _embed(project, plan, cores)
                weights = _fuse(plan)
        except TooFewLabels as error:
            show(f"No new model yet: {error}\nNext: flowdistill review {shlex.quote(str(run))}")
            return FitResult(run.absolute(), needs=str(error))

        previous = _current_results(run)
        add_model(run, weights)
        results = read_results(weights)
        show(results_text(results, previous))
        show(f"Wrote {run / FUSION}, {run / FUSION_REPORT} and {run / HELD_OUT}")
        if previous is None:
            show(f"Next: {next_commands(results, shlex.quote(str(run)))[0]}")
        if warning := stale_export_warning(run):
            logger.warning(warning)
        return FitResult.load(run)


def _current_results(run: Path) -> FitEvaluation | None:
    """Read the evaluation of a run's current model, if it has one. A damaged one must not prevent its replacement."""
    model = current_model(run)
    try:
        return read_results(model) if model else None
    except (OSError, CorruptFileError):
        return None


def _print(text: str) -> None:
    print(text, flush=True)


def _absolute(path: str | Path) -> str:
    """Make a path or URL absolute. Links are not resolved, because the paths in a CSV may go through them."""
    expanded = as_path(os.path.expanduser(str(path)))  # noqa: PTH111
    return str(as_path(os.path.normpath(expanded.absolute())))


def _resolve(
    labels: str | Path | pd.DataFrame, output: str | Path | None, given: Mapping[str, Any]
) -> tuple[Path, FitOptions]:
    """Return the run's folder and its options. For a refit, those that are not ``given`` are the stored ones."""
    if output is not None:
        source = DATAFRAME if isinstance(labels, pd.DataFrame) else _absolute(labels)
        return Path(output), FitOptions.parse({"labels": source, **given})
    if not isinstance(labels, pd.DataFrame) and run_layout(Path(labels)):
        stored = read_options(Path(labels))
        if stored:
            return Path(labels), FitOptions.parse({**stored.model_dump(), **given})
    raise UserError("Name a folder for the results with --output, or give the folder of an earlier `fit` to refit it.")


@contextmanager
def _locked(run: Path) -> Iterator[None]:
    with ExitStack() as stack:
        try:
            stack.enter_context(artifact_lock(run / RUNS_FOLDER / "fit", wait_seconds=0))
        except LockHeldError as error:
            raise UserError(f"`fit` is already running in {run}, as {error.holder}. Wait for it, or stop it.") from None
        yield


def _write_labels(path: Path, labels: pd.DataFrame, path_column: str) -> None:
    """Write a DataFrame as a label file, with absolute paths, times in seconds, and lists of classes as ``a|b``."""
    if path_column not in labels or labels[path_column].isna().any():
        raise UserError(f"Each row needs its video in the column `{path_column}`. Or pass columns={{'path': NAME}}.")

    def to_cell(cell: Any) -> Any:
        if isinstance(cell, timedelta):
            return cell.total_seconds()
        return "|".join(sorted(map(str, cell))) if pd.api.types.is_list_like(cell) else cell

    # One missing label makes a column of integers float, which would rename the class 1 to 1.0.
    table = labels.map(to_cell).convert_dtypes()
    table[path_column] = table[path_column].map(_absolute)
    write_bytes(path, table.to_csv(index=False).encode())


def _make(plan: Plan, artifact: Path, num_threads: int) -> None:
    """Bring one artifact up to date whose inputs are. Starting Snakemake would take longer than most such jobs."""
    reruns = Reruns(plan)
    name = reruns.jobs.name(artifact)
    if reruns.decide(name).action != "done":
        token = Path(reruns.token(name)).name
        log = plan.layout.log(reruns.rule(name), artifact.parent.name, token)
        run_single_job(reruns.arguments(name, token, num_threads, str(log)), log, name="fit")


def _check_data(
    project: Path, options: FitOptions, cores: int | None, show: Callable[[str], None], in_full: bool
) -> Plan:
    """Build the manifest of the run in the working directory, and show how its data was read.

    Unless ``in_full`` is set, a refit shows only the classes and the warnings that are new.
    """
    config = Path("config.yaml").absolute()
    plan = load_plan(project, [config], requested=())
    if NAME not in plan.configuration.fusions:
        raise UserError(f"{config}: fusions.{NAME} is missing. Restore it, or pass --force to rewrite the config.")
    dataset = plan.fusion(NAME).fusion.dataset
    summary = plan.layout.summary(dataset)
    is_brief = not in_full and Path(FUSION).exists()
    shown_file = RUNS_FOLDER / "shown.txt"
    shown = shown_file.read_text("utf-8") if is_brief and shown_file.exists() else ""

    scan = read_dataset(plan.dataset(dataset))
    if scan.dataset.edits and Path(scan.dataset.edits).exists() and not scan.recordings:
        # Edits name clips by their content, which only the manifest job reads.
        _make(plan, summary, cores or cpu.cores())
        scan = with_edits(scan, summary.parent)
    labels = describe_labels(scan, as_path(options.labels))
    show(
        _new_paragraphs(labels, shown, ("Not used", "Classes", "Multi-label", "Warning")) if is_brief else labels + "\n"
    )

    _make(plan, summary, cores or cpu.cores())
    findings = read_findings(summary.parent)
    checks = findings_text(findings)
    warnings = [one for one in findings if one.level == "warning" and findings_text([one], "") not in shown]
    if not is_brief:
        show(checks + "\n")
    elif warnings:
        show(findings_text(warnings))
    write_bytes(shown_file, f"{labels}\n{checks}\n".encode("utf-8", "backslashreplace"))
    return plan


def _new_paragraphs(text: str, shown: str, titles: tuple[str, ...]) -> str:
    """Keep the first paragraph, and those with these titles that are not in ``shown``. Indented lines continue one."""
    first, *others = re.split(r"\n(?! )", text)
    return "\n".join([first, *(other for other in others if other.startswith(titles) and other not in shown)])


def _embed(project: Path, plan: Plan, cores: int | None) -> None:
    """Have Snakemake compute the missing features, if there are any."""
    spec = plan.fusion(NAME)
    shards = spec.embedding_shards(plan.layout)
    reruns = Reruns(plan)
    if not reruns.pending(map(reruns.jobs.name, shards)):
        return
    if spec.fusion.backbone:
        try:
            hub.fetch(spec.fusion.backbone)
        except UserError as error:
            raise UserError(f"{error} To use another folder or none, pass --backbone and --force.") from None

    logger.info("Computing the features of any new videos. Training follows, and is not part of the estimate.")
    arguments = ["--configfile", str(Path("config.yaml").absolute()), "--cores", str(cores or "all")]
    if run_workflow(project, list(map(str, shards)), arguments, name="fit", quiet=True):
        raise UserError("Not all features were computed. Finished work is kept, and the same command resumes.")


def _fuse(plan: Plan) -> Path:
    """Fit the model on the stored features, and return the path of its weights."""
    spec = plan.fusion(NAME)
    classes = read_summary(plan.layout.summary(spec.fusion.dataset)).classes
    if len(classes) < 2:
        if spec.window:
            raise TooFewLabels("The recordings have no events. Code a few bouts of each class, and the time between.")
        labeled = f"only one class ({classes[0]})" if classes else "no labels"
        raise TooFewLabels(f"The clips have {labeled}. Label a few clips each of at least two classes.")
    _make(plan, plan.layout.fusion(NAME), spec.num_threads)
    return plan.layout.fusion(NAME).absolute()
