"""Train a model on the user's own videos. This module implements ``flowdistill.fit`` and the ``fit`` command.

Every call takes the same steps, whether the run is new or not. It reads the labels, extracts the features that the
store lacks, and trains. Earlier calls contribute only their options and cached values, so a refit gives the same model
as a fresh run.
"""

import logging
import sys
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

import pandas as pd

from flowdistill.fitting.arguments import merge_options, split_arguments
from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.fitting.features.extract import extract_features
from flowdistill.fitting.labels.reading import Labels, lists_events
from flowdistill.fitting.labels.summary import describe_labels
from flowdistill.fitting.lost_videos import VideoHistory
from flowdistill.fitting.report import next_commands, summary, wrapped
from flowdistill.fitting.result import DataWarning, FitResult
from flowdistill.fitting.run_folder import previewing, save_inputs, save_model, stale_export_warning, updating
from flowdistill.fitting.train import LabelKind, make_spec, train, with_encoders
from flowdistill.runs.held_out import HELD_OUT
from flowdistill.runs.layout import FUSION, FUSION_REPORT
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import FitSpec
from flowdistill.runs.trust import approve_plugins
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.schema import TEST
from pipeline_lib.manifest.losses import Losses
from pipeline_lib.manifest.summarize import findings_text, one_line, read_findings, with_details_command
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def fit(
    labels: str | Path | Sequence[str | Path] | pd.DataFrame,
    output: str | Path | None = None,
    *,
    videos: str | Path | None = None,
    backbone: str | Path | None = None,
    plugins: str | Path | Sequence[str | Path] | None = None,
    encoders: str | Sequence[str] | None = None,
    folds: int | None = None,
    kind: Literal["clips", "recordings"] | None = None,
    classes: str | Sequence[str] | None = None,
    columns: Mapping[str, str] | None = None,
    window: float | None = None,
    reset: str | Sequence[str] = (),
    overwrite: bool = False,
    dry_run: bool = False,
    cores: int | None = None,
    verbose: bool = False,
) -> FitResult:
    """Train and evaluate a model on your own clips or long recordings.

    Call it again to resume, or to refit after changing labels, videos or options. A refit gives the same model as a
    fresh run, but decodes only the videos whose features are not stored yet. The arguments from ``videos`` to
    ``window`` are saved with the run, so you only need to pass the ones that you want to change. If a refit fails or is
    interrupted, the run keeps its previous model, labels and options.

    Args:
        labels: A folder with one subfolder per class, a CSV file (docs/labels.md), a DataFrame with the columns of such
            a file, one list per subset as in ``["train.txt", "val.txt"]``, or the folder of an existing run.
        output: The folder of the run, which receives the model and the report. Omit it to refit a run.
        videos: The folder at which the paths in a table start. The default is the folder of the CSV file, or the
            working directory for a DataFrame.
        backbone: The name or the weights file of a trained experiment, the name of published weights, a timm or
            transformers model on the Hub or in a local folder, ``"xclip"``, ``"vjepa2"`` or ``"none"``. The default is
            X-CLIP B/32 for clips, and no backbone for recordings.
        plugins: Python files or modules that register encoders (docs/plugins.md). Edited files are imported again.
        encoders: The registered encoders to use in addition to the built-in ones. The default is all of ``plugins``.
        folds: The number of cross-validation folds. The default is 3, or 2 if there is a validation or test set.
        kind: ``"clips"`` or ``"recordings"``. By default, videos are recordings if their labels have times.
        classes: The labels or columns to use as classes, each as ``"NAME"``, or as ``"NAME=CLASS"`` to rename
            it. ``"*"`` keeps all other classes.
        columns: The name of your column for each role, such as ``{"start": "tmin", "group": "site"}``.
        window: The length of the sliding window over a recording, in seconds. The default is 2, or less if the events
            are brief.
        reset: The names of stored options to return to their defaults.
        overwrite: Allow a run that has a model to switch to different labels, or to go on after many of its videos or
            a whole class have disappeared.
        dry_run: Only read the labels and check the videos. Nothing is stored.
        cores: The number of CPU cores to use. The default is all of them.
        verbose: Print the labels, the data checks and the results, instead of logging them and issuing warnings.

    Returns:
        The model with its metrics, its held-out predictions and the outcome of the data checks.

    Raises:
        UserError: If an option is invalid, the labels cannot be read or are too few, a video is missing, many
            videos have disappeared since an earlier fit, or an encoder fails.

    Warns:
        DataWarning: For each problem with the data, such as leakage between the training set and the test set.

    Examples:
        ```python
        result = flowdistill.fit("clips", "run", backbone="none")
        print(result.metrics["top1"], result.model.predict("new.mp4").topk(1))
        ```
    """
    labels, *more_labels = [labels] if isinstance(labels, str | Path | pd.DataFrame) else labels
    given = {
        "more_labels": _as_list(more_labels) or None,
        "videos": videos and str(videos),
        "backbone": backbone and str(backbone),
        "plugins": _as_list(plugins),
        "encoders": _as_list(encoders),
        "folds": folds,
        "kind": kind,
        "classes": _as_list(classes),
        "columns": columns,
        "window": window,
    }
    messages = _Messages(verbose)
    num_cores = cores or cpu.cores()
    folder, new_labels = split_arguments(labels, output)

    with previewing(folder) if dry_run else updating(folder) as run:
        options = merge_options(run, new_labels, given, _as_list(reset) or [], overwrite)
        approve_plugins(run.path, options.available_plugins, are_named=plugins is not None)

        history = VideoHistory(run.path)
        with history.explaining_errors():
            label_kind = _choose_kind(options)
            labeled = label_kind.read_labels(options)
            _check_trainable(labeled)
            spec = make_spec(run.scratch or run.name, options, labeled, num_cores)
        messages.show_checks(labeled, spec, dry_run)
        losses = history.losses(spec.manifest)
        messages.show_losses(losses, overwrite, dry_run)

        spec = with_encoders(spec, options, download=not dry_run)
        if dry_run:
            return FitResult(run.path, warnings=messages.problems, rejected=_rejected(spec))
        if not (run.path / FUSION).is_file():
            # There is no model that the options would contradict, and `flowdistill fit RUN` can now resume.
            save_inputs(spec, options)

        undecodable = extract_features(spec, num_cores, label_kind.embedder_type)
        spec = spec.model_copy(update={"rejected": undecodable})
        messages.warn(f"{id} was left out because it cannot be decoded ({why})." for id, why in undecodable.items())

        fitted = train(spec, labeled, label_kind)
        save_model(spec, options, fitted)
        history.save(spec.manifest, unconfirmed=[] if overwrite else losses.ids)
        messages.show_results(fitted.results, run.name)
        return replace(FitResult.load(run.path), warnings=messages.problems, rejected=_rejected(spec))


def _choose_kind(options: FitOptions) -> LabelKind:
    """Decide whether the labels are clips or recordings with events. No later step asks again."""
    if lists_events(options):
        from flowdistill.events.train import RECORDINGS

        return RECORDINGS

    from flowdistill.fitting.clips import CLIPS

    return CLIPS


def _check_trainable(labels: Labels) -> None:
    if {video.subsets[0] for video in labels.videos if video.labels} in ({"validation"}, {TEST}):
        raise UserError(
            "All labeled videos are held out. Add training videos, or ignore their subsets with `--columns subset=`."
        )


def _as_list(values: str | Path | Sequence[object] | None) -> list[str] | None:
    if values is None:
        return None
    return [str(values)] if isinstance(values, str | Path) else list(map(str, values))


def _rejected(spec: FitSpec) -> dict[str, str]:
    """Return the reason for every video that was left out, whether by the data checks or during decoding."""
    rows = read_table(spec.manifest / MANIFEST, ["id", "reason"]).to_pylist()
    return {row["id"]: row["reason"] for row in rows if row["reason"]} | spec.rejected


class _Messages:
    """Prints what a fit finds or, unless ``verbose``, logs it and issues a ``DataWarning`` for each problem."""

    def __init__(self, verbose: bool) -> None:
        self._verbose = verbose
        self.problems: list[str] = []

    def _show(self, text: str) -> None:
        if not self._verbose:
            logger.info(text)
            return
        # Redirected output may use a legacy code page that cannot encode every symbol or file name.
        encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)

    def warn(self, problems: Iterable[str], stacklevel: int = 3) -> None:
        """Record problems with the data. The warnings point at the code that has called ``fit``."""
        for problem in problems:
            self.problems.append(problem)
            if not self._verbose:
                warnings.warn(problem, DataWarning, stacklevel=stacklevel)

    def show_checks(self, labels: Labels, spec: FitSpec, is_dry_run: bool) -> None:
        """Show how the labels were read, and what the data checks have found."""
        findings = read_findings(spec.manifest)
        if not is_dry_run:
            findings = [with_details_command(finding, spec.run) for finding in findings]
        self._show(f"{describe_labels(labels)}\n\n{findings_text(findings)}\n")
        # A dry run leaves no manifest in which to look these up.
        for id, reason in _rejected(spec).items() if is_dry_run else ():
            self._show(one_line(f"{id}: {reason}"))

        problems = [finding.message for finding in findings if finding.level == "warning"]
        self.warn([*labels.listing.notes.messages(), *problems], stacklevel=4)

    def show_losses(self, losses: Losses, is_confirmed: bool, is_dry_run: bool) -> None:
        """Report the videos that have disappeared. Raise ``UserError`` if the user has to confirm that first."""
        if not losses.ids:
            return
        problem = losses.describe("this run")
        if losses.needs_confirmation and not is_confirmed:
            problem += " Restore them, or pass --overwrite to replace the model with one that is fitted without them."
            if not is_dry_run:
                raise UserError(problem)
        self._show(f"Warning: {problem}\n")
        self.warn([problem], stacklevel=4)

    def show_results(self, results: FitEvaluation, run: Path) -> None:
        """Show the evaluation of the new model, and how to use it."""
        self._show(wrapped(summary(results)))
        self._show(f"Wrote {run / FUSION}, {run / FUSION_REPORT} and {run / HELD_OUT}")
        self._show(f"Next: {next_commands(results, str(run))[0]}")
        warning = stale_export_warning(run)
        if warning:
            logger.warning(warning)
