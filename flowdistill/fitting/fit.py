"""Train a model on the user's own videos. This module implements ``flowdistill.fit`` and the ``fit`` command.

Every call takes the same steps, whether the run is new or not. It reads the labels, extracts the features that the
store lacks, and trains. Earlier calls contribute only their options and cached values, so a refit gives the same model
as a fresh run.
"""

import logging
import re
import shutil
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pandas as pd

from flowdistill.api.runs import load_extension
from flowdistill.fitting.arguments import PendingSources, check_output
from flowdistill.fitting.evaluation import FitEvaluation, read_results
from flowdistill.fitting.features.extract import extract_features
from flowdistill.fitting.history import activate, current_model, stale_export_warning
from flowdistill.fitting.report import next_commands, results_text
from flowdistill.fitting.result import DataWarning, FitResult
from flowdistill.fitting.run_folder import RunState, locked
from flowdistill.fitting.status import write_fit_status
from flowdistill.fitting.train import train, training_key, with_encoders
from flowdistill.fitting.labels.reading import Kind, read_dataset, with_edits
from flowdistill.labels.source import LabelSource
from flowdistill.fitting.labels.summary import describe_labels, label_warnings
from flowdistill.runs.held_out import HELD_OUT
from flowdistill.runs.layout import FUSION, FUSION_REPORT, RunLayout
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import FitSpec, run_layout
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import CorruptFileError, file_digest
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.manifest.summarize import findings_text, read_findings, with_details_command
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import TooFewLabels, UserError
from pipeline_lib.utils.paths import absolute_path
from pipeline_lib.utils.platforms import check_not_in_use, check_path_length, require_posix, shell_command
from pipeline_lib.utils.storage import as_path

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def fit(
    labels: str | Path | pd.DataFrame | Sequence[str | Path],
    output: str | Path | None = None,
    *,
    videos: str | Path | None = None,
    sheet: str | Path | None = None,
    backbone: str | Path | None = None,
    plugins: str | Path | Sequence[str | Path] | None = None,
    encoders: str | Sequence[str] | None = None,
    folds: int | None = None,
    kind: Kind | None = None,
    classes: str | Sequence[str] | None = None,
    regions: str | Path | Sequence[str] | None = None,
    columns: Mapping[str, str] | None = None,
    window: float | None = None,
    reset: str | Sequence[str] = (),
    accept_replacement: str | Sequence[str] = (),
    archive_labels: str | Sequence[str] = (),
    force: bool = False,
    dry_run: bool = False,
    cores: int | None = None,
    profile: str | Path | None = None,
    verbose: bool = False,
) -> FitResult:
    """Train and evaluate a model on your own clips or long recordings.

    Call it again to resume, or to refit after changing labels, videos or options. A refit gives the same model as a
    fresh run, but decodes only the videos whose features are not stored yet. The arguments from ``videos`` to
    ``window`` are saved with the run, so you only need to pass the ones that you want to change. If a refit fails or is
    interrupted, the run keeps its previous model, labels and options.

    Args:
        labels: A folder of videos, a label file (docs/labels.md), a DataFrame with the columns of such a file, or the
            folder of an existing run. Relative paths in a DataFrame start at ``videos`` or the working directory.
            In a list, further label files follow the first entry. The run remembers them as ``more_labels``.
        output: The folder of the run, which receives the model and the report. Omit it to refit a run.
        videos: The folder that holds the videos, if they are not where the labels say. Leading folders of a path
            are dropped until it exists there. Renamed videos are found by their checksums.
        sheet: A CSV file with the subject, trial and treatment of each recording (docs/sheet.md).
        backbone: The name or the weights file of a trained experiment, a timm or transformers model on the Hub or in a
            local folder, ``"xclip"``, ``"vjepa2"`` or ``"none"``. The default is X-CLIP B/32 for clips, and no backbone
            for recordings.
        plugins: Python files or modules that register encoders (docs/plugins.md). Edited files are imported again.
        encoders: The registered encoders to use in addition to the built-in ones. The default is all of ``plugins``.
        folds: The number of cross-validation folds. The default is 3, or 2 if there is a validation or test set.
        kind: ``"clips"`` or ``"recordings"``. By default, videos are recordings if their labels have times, or if
            they have no labels and last at least 30 s.
        classes: The labels, columns or tiers to use as classes, each as ``"NAME"``, or as ``"NAME=CLASS"`` to rename
            it. ``"*"`` keeps all other classes.
        regions: Parts of the frame to score separately, each as ``"NAME=LEFT,TOP,WIDTH,HEIGHT"`` in pixels, or a CSV
            file of regions.
        columns: The name of your column for each role, such as ``{"start": "tmin", "group": "site"}``.
        window: The length of the sliding window over a recording, in seconds. The default is 2, or less if the events
            are brief.
        reset: The names of stored options to return to their defaults.
        accept_replacement: The replaced videos whose labels also apply to their new files, each as ``"NAME"`` or
            ``"NAME=FILE"``, or ``"all"`` (docs/runs.md). The decision is kept even if the fit then fails.
        archive_labels: The replaced or deleted videos whose labels from ``review`` are to be set aside, or ``"all"``.
        force: Allow an existing run to switch to a different source of labels, and train even if nothing has changed.
        dry_run: Only read the labels and check the videos. An existing run is left unchanged.
        cores: The number of CPU cores to use. The default is all of them.
        profile: A Snakemake profile, such as ``"slurm"``, with which to extract the features on a cluster.
        verbose: Print the labels, the data checks and the results, instead of logging them and issuing warnings.

    Returns:
        The model with its metrics, its held-out predictions and the outcome of the data checks. If there are too few
        labels, the features are still extracted, and ``needs`` says what is missing.

    Raises:
        UserError: If an option is invalid, the labels cannot be read, or an encoder fails.

    Warns:
        DataWarning: For each problem with the data, such as leakage between the training set and the test set.

    Examples:
        ```python
        result = flowdistill.fit("clips", "run", backbone="none")
        print(result.metrics["top1"], result.model.predict("new.mp4").topk(1))
        ```
    """
    if profile:
        require_posix("`fit --profile`")
    if dry_run and (accept_replacement or archive_labels):
        raise UserError("--accept-replacement and --archive-labels change the run. Pass them without --dry-run.")
    labels, more_labels = _split_labels(labels)
    if output is None and (isinstance(labels, pd.DataFrame) or run_layout(Path(labels).expanduser()) is None):
        raise UserError("Name a folder for the results with --output, or give the folder of a run to refit it.")
    name = Path(str(labels) if output is None else output).expanduser()
    run = Path(absolute_path(name))
    check_output(name)

    given = {
        "more_labels": more_labels,
        "videos": videos and str(videos),
        "sheet": sheet and str(sheet),
        "backbone": backbone and str(backbone),
        "plugins": _as_list(plugins),
        "encoders": _as_list(encoders),
        "folds": folds,
        "kind": kind,
        "classes": _as_list(classes),
        "regions": _as_list(regions),
        "columns": columns,
        "window": window,
    }
    show = _print if verbose else logger.info
    num_cores = cores or cpu.cores()
    # Feature files are named after their SHA-256, in subfolders of the run.
    check_path_length(run, reserve=115)

    extension = load_extension()
    with _running(run), PendingSources(run, labels, given, _as_list(reset) or [], force, extension) as sources:
        if accept_replacement or archive_labels:
            show(
                "\n".join(sources.decide(_as_list(accept_replacement) or [], _as_list(archive_labels) or [], num_cores))
            )
        spec = sources.check(num_cores, dry_run)
        problems = _show_checks(spec, sources.options, extension, show, in_full=dry_run or force)
        for problem in () if verbose else problems:
            warnings.warn(problem, DataWarning, stacklevel=2)

        spec = with_encoders(spec, sources.options, download=not dry_run)
        if sources.is_new:
            # Recordings can be coded in `review` while their features are still being extracted.
            spec = sources.commit(RunState(spec=spec))
        if dry_run:
            if not sources.is_new:
                show(f"This was a dry run, so {name} keeps its previous labels and options.")
            write_fit_status(run, "finished")
            return FitResult(run, warnings=problems, rejected=_rejected(spec))

        check_not_in_use(run / HELD_OUT)
        rejected = extract_features(spec, num_cores, Path(profile) if profile else None)
        for id, reason in rejected.items():
            problems.append(f"{id} was left out because it cannot be decoded ({reason}).")
            if not verbose:
                warnings.warn(problems[-1], DataWarning, stacklevel=2)

        spec = spec.model_copy(update={"rejected": rejected})
        result = _train_and_publish(spec, sources, name, show, force)
        return replace(result, warnings=problems, rejected=_rejected(spec))


def _split_labels(
    labels: str | Path | pd.DataFrame | Sequence[str | Path],
) -> tuple[str | Path | pd.DataFrame, Sequence[str | Path]]:
    """Separate the first source of labels from any further label files."""
    if isinstance(labels, str) or not isinstance(labels, Sequence):
        return labels, []
    if not labels:
        raise UserError("The list of label files is empty.")
    return labels[0], labels[1:]


def _as_list(values: str | Path | Sequence[object] | None) -> list[str] | None:
    if values is None:
        return None
    return [str(values)] if isinstance(values, str | Path) else list(map(str, values))


def _print(text: str) -> None:
    # Redirected output may use a legacy code page that cannot encode every symbol or file name.
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)


@contextmanager
def _running(run: Path) -> Iterator[None]:
    """Lock a run for the duration of a fit. Record any failure in the status file, and delete unused manifests."""
    with locked(run):
        write_fit_status(run, "checking")
        try:
            yield
        except KeyboardInterrupt:
            write_fit_status(run, "interrupted")
            raise
        except Exception as error:
            write_fit_status(run, "failed", str(error) or type(error).__name__)
            raise
        finally:
            state = RunState.read(run)
            for manifest in RunLayout(run).manifests().glob("[0-9a-f]" * 8):
                if state is None or manifest.name != state.spec.manifest.name:
                    shutil.rmtree(manifest, ignore_errors=True)


def _rejected(spec: FitSpec) -> dict[str, str]:
    """Return the reason for every video that was left out, whether by the data checks or during decoding."""
    rows = read_table(spec.manifest / MANIFEST, ["id", "reason"]).to_pylist()
    return {row["id"]: row["reason"] for row in rows if row["reason"]} | spec.rejected


def _show_checks(
    spec: FitSpec, options: FitOptions, source: LabelSource, show: Callable[[str], None], in_full: bool
) -> list[str]:
    """Show how the labels were read and what the data checks found, and return all warnings.

    Unless ``in_full`` is set, a refit shows only the classes, warnings and findings that have changed.
    """
    scan = read_dataset(spec.dataset, source)
    if not scan.recordings and spec.layout.codings().exists():
        scan = with_edits(scan, spec.manifest)
    labels = describe_labels(scan, as_path(options.labels))
    findings = [with_details_command(finding, spec.run) for finding in read_findings(spec.manifest)]
    problems = [finding for finding in findings if finding.level == "warning"]
    text = f"{labels}\n\n{findings_text(findings)}\n"

    shown_file = spec.layout.shown_checks()
    if in_full or not shown_file.exists() or not (spec.run / FUSION).exists():
        show(text)
    else:
        shown = shown_file.read_text("utf-8")
        show(_new_paragraphs(labels, shown, ("Not used", "Joined", "Classes", "Multi-label", "Warning")))
        new_findings = [finding for finding in findings if findings_text([finding], "") not in shown]
        if new_findings:
            show(findings_text(new_findings))
    write_bytes(shown_file, text.encode("utf-8", "backslashreplace"))

    return [*label_warnings(scan, as_path(options.labels)), *(finding.message for finding in problems)]


def _new_paragraphs(text: str, shown: str, titles: tuple[str, ...]) -> str:
    """Keep the first paragraph, and each paragraph that has one of the ``titles`` and has not been ``shown``."""
    first, *others = re.split(r"\n(?! )", text)
    return "\n".join([first, *(other for other in others if other.startswith(titles) and other not in shown)])


def _current_results(run: Path) -> FitEvaluation | None:
    """Read the evaluation of a run's current model. A damaged one is ignored, since it is about to be replaced."""
    model = current_model(run)
    with suppress(OSError, CorruptFileError):
        return read_results(model) if model else None
    return None


def _train_and_publish(
    spec: FitSpec, sources: PendingSources, name: Path, show: Callable[[str], None], force: bool
) -> FitResult:
    """Train on the cached features and make the result the run's current model. ``name`` is the path for messages."""
    run = spec.run
    previous = _current_results(run)
    write_fit_status(run, "training")
    try:
        weights = train(spec, sources.extension, reuse=not force)
    except TooFewLabels as error:
        needs = str(error)
        if previous and sources.replaces_labels:
            needs += " The run keeps its previous labels and model."
        else:
            sources.commit(RunState(spec=spec))
        write_fit_status(run, "needs_labels", needs)
        show(f"No new model yet: {needs}\nNext: {shell_command(['flowdistill', 'review', str(name)])}")
        return FitResult(run, needs=needs)

    key = training_key(spec, sources.extension)
    sources.commit(RunState(spec=spec, training_key=key, model=file_digest(weights)))
    activate(name, weights)
    write_fit_status(run, "finished")

    results = read_results(weights)
    show(results_text(results, previous))
    show(f"Wrote {name / FUSION}, {name / FUSION_REPORT} and {name / HELD_OUT}")
    if previous is None:
        show(f"Next: {next_commands(results, shell_command([str(name)]))[0]}")
    warning = stale_export_warning(name)
    if warning:
        logger.warning(warning)
    return FitResult.load(run)
