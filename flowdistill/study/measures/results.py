"""Provide the results of a study to the review page, the command line, the report and the Python API."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Self

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from flowdistill.runs.spec import FusedConfig
from flowdistill.study.measures import methods, notes
from flowdistill.study.measures.bouts import COLUMNS, EVENT_COLUMNS, MEASURES, MODEL_SOURCES, describe, measure_bouts
from flowdistill.study.measures.checking import Checking
from flowdistill.study.measures.ethogram import Ethogram, unit_of
from flowdistill.study.measures.icc import rating_range
from flowdistill.study.measures.intervals import error_columns
from flowdistill.study.measures.plot import NO_GROUP, QUANTITIES, plot_agreement, plot_subjects
from flowdistill.study.measures.rater_comparison import HAND_CODING, Comparison, Raters
from flowdistill.temporal.agreement_scores import VERDICTS, Agreement, Unit
from flowdistill.temporal.colors import class_colors
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.report.plotting import natural_key
from pipeline_lib.utils.errors import UserError, nearest

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor

_STATISTICS = ("kappa", "icc", "icc_low", "icc_high", "coded_mean", "bias", "loa_low", "loa_high")
_AGREEMENT_COLUMNS = (
    *("label", "measure", "raters", "verdict", "icc_rating", "unit", "subjects", "observations", "coded_bouts"),
    *("compared_seconds", *_STATISTICS, "advice"),
)
_MAX_CACHED_TABLES = 8


@dataclass(frozen=True, repr=False)
class StudyResults:
    """The bout counts, durations and latencies of a study, together with estimates of their error.

    Use :func:`flowdistill.load_results` for the recordings of a run, or :meth:`from_timelines` for new predictions.
    The page "Measures and their errors" defines all columns and verdicts.

    Attributes:
        ethograms: The coded and predicted bouts of each observation.
        comparisons: How well second coders, the model and the checking of its suggestions agree with hand coding.
        checking: How the model's suggestions were checked, if they were.
        colors: The color of each class in plots.
        model_description: Sentences for the methods paragraph on how the model was trained and evaluated.
        is_outdated: Whether the hand coding has changed since the model was trained. If so, :meth:`warnings` says so.
        rejected_seconds: The predicted time in which a coder has rejected or deleted a bout, summed over classes.
    """

    ethograms: Sequence[Ethogram]
    comparisons: Sequence[Comparison] = ()
    checking: Checking | None = None
    colors: Mapping[str, str] = field(default_factory=dict)
    model_description: str = ""
    is_outdated: bool = False
    rejected_seconds: float = 0.0
    # The page, its plot and its warnings all ask for the same few tables.
    _tables: dict[tuple, pd.DataFrame] = field(default_factory=dict, init=False, compare=False)

    def __repr__(self) -> str:
        return f"StudyResults(num_observations={len(self.ethograms)}, classes={self.classes})"

    @classmethod
    def from_timelines(cls, timelines: Iterable[Timeline], model: "Predictor") -> Self:
        """Summarize predictions, as ``flowdistill predict --summary`` does.

        Args:
            timelines: Results of :meth:`Predictor.timeline`.
            model: The model that predicted the timelines. The held-out errors are taken from its weights file.

        Examples:
            >>> from flowdistill import StudyResults, load_model
            >>> model = load_model("run")  # doctest: +SKIP
            >>> StudyResults.from_timelines([model.timeline("long.mp4")], model).table()  # doctest: +SKIP
        """
        timelines = list(timelines)
        ethograms = [Ethogram.from_timeline(timeline) for timeline in timelines]
        if model.members != (model,) or not isinstance(model.config, FusedConfig):
            return cls(ethograms)

        agreements = model.config.agreement
        if any(np.any(np.not_equal(timeline.threshold, Timeline.threshold)) for timeline in timelines):
            advice = "The held-out error was measured at the default threshold, so it does not apply to this one."
            agreements = tuple(Agreement(one.label, one.measure, advice=advice) for one in agreements)
        # If there are statistics without a verdict, the advice says why they do not apply to new subjects.
        obstacles = [one.advice for one in agreements if one.verdict == "not validated" and one.bias is not None]
        raters = Raters(HAND_CODING, "model", (), "predicted", obstacle=obstacles[0] if obstacles else "")

        colors: dict[str, str] = {}
        for timeline in timelines:
            colors.update(zip(timeline.event_classes, timeline.colors, strict=False))
        return cls(ethograms, [Comparison(raters, agreements)], colors=colors)

    @cached_property
    def classes(self) -> list[str]:
        """The names of the classes."""
        return list(dict.fromkeys(label for ethogram in self.ethograms for label in ethogram.tracks))

    @cached_property
    def columns(self) -> list[str]:
        """The columns that results can be grouped by: ``observation``, ``region``, ``subject`` and the sheet's own."""
        return list(dict.fromkeys(name for ethogram in self.ethograms for name in describe(ethogram)))

    @property
    def unit(self) -> Unit:
        """What the column ``subject`` holds: a ``subject`` or a ``group`` that you have named, or a ``recording``."""
        return unit_of(self.ethograms)

    def color(self, label: str) -> str:
        """Return the color of a class as ``#rrggbb``. It is the same as on the review page."""
        return self.colors.get(label) or class_colors(self.classes)[label]

    def _comparison(self, source: str) -> Comparison | None:
        return next((comparison for comparison in self.comparisons if comparison.raters.kind == source), None)

    def agreements(self, source: str) -> list[Agreement]:
        """Return the agreement of the ``predicted`` or the ``checked`` values for each class and measure."""
        comparison = self._comparison(source)
        estimates = {(one.label, one.measure): one for one in comparison.agreements} if comparison else {}
        advice = "The model has no error estimate for this class. Hand-code it in whole recordings, then retrain."
        agreements = []
        for label in self.classes:
            for measure in MEASURES:
                agreements.append(estimates.get((label, measure)) or Agreement(label, measure, advice=advice))
        return agreements

    def _check_column(self, name: str | None) -> None:
        if name is not None and name not in self.columns:
            raise UserError(f"The study sheet has no column `{name}` to group by. {nearest(name, self.columns)}")

    def table(
        self, *, by_subject: bool = False, group_by: str | None = None, bin_seconds: float | None = None
    ) -> pd.DataFrame:
        """Return a tidy table with one row per observation, class and time bin.

        Args:
            by_subject: Whether to pool the observations of each subject. Counts and durations are summed, and
                latencies are averaged.
            group_by: A column of the sheet. It implies ``by_subject``, but keeps a subject's observations apart if
                they differ in this column, as in a crossover design.
            bin_seconds: The length of a time bin. By default, the whole trial is one bin.

        Returns:
            The sheet's columns, the measures, the fraction of time from each source, and a verdict with an interval
            for ``bouts``, ``duration`` and ``latency``. Times are in seconds, rounded to milliseconds.

        Raises:
            UserError: If ``group_by`` is not a column, or if ``bin_seconds`` is not positive.
        """
        self._check_column(group_by)
        pool_by = ["subject"] if by_subject or group_by else []
        if group_by and group_by != "subject":
            pool_by.append(group_by)

        key = (*pool_by, bin_seconds)
        table = self._tables.get(key)
        if table is None:
            bouts = measure_bouts(self.ethograms, bin_seconds, pool_by).reset_index(drop=True)
            agreements = {source: self.agreements(source) for source in MODEL_SOURCES}
            errors = error_columns(bouts, agreements, is_binned=bin_seconds is not None)
            leading = [name for name in self.columns if name in bouts]
            table = pd.concat([bouts[[*leading, *COLUMNS]], errors], axis=1).round(3).astype({"bouts": "Int64"})
            if len(self._tables) >= _MAX_CACHED_TABLES:
                self._tables.clear()
            self._tables[key] = table
        return table.copy()

    def _subject_table(self, measure: str, group_by: str | None, bin_seconds: float | None) -> pd.DataFrame:
        """Validate the arguments of a plot or a wide table, and return the rows that it shows."""
        if measure not in QUANTITIES:
            raise UserError(f"There is no measure `{measure}`. Choose one of {', '.join(QUANTITIES)}.")
        if not self.classes:
            raise UserError("There are no results yet. Name a class and code a few bouts first.")
        return self.table(by_subject=True, group_by=group_by, bin_seconds=bin_seconds)

    def wide(
        self, measure: str = "total_seconds", *, group_by: str | None = None, bin_seconds: float | None = None
    ) -> pd.DataFrame:
        """Return one measure in the layout of GraphPad Prism: a row per class and subject, a column per group and bin.

        The values are followed by each row's least trustworthy ``verdict``, and by further blocks of columns in the
        same layout: the bias and the limits of agreement of predicted values, and which latencies are censored.

        Args:
            measure: ``total_seconds``, ``bouts``, ``latency_seconds``, ``mean_seconds``, ``bouts_per_minute`` or
                ``percent_time``.
            group_by: The column of the sheet whose values become columns.
            bin_seconds: The length of a time bin.

        Raises:
            UserError: If the measure or the column does not exist.
        """
        table = self._subject_table(measure, group_by, bin_seconds)
        headings = table[group_by].replace("", NO_GROUP) if group_by else pd.Series(measure, table.index)
        if bin_seconds:
            headings = headings + table["bin_start"].map(" from {:g} s".format)
        cells = QUANTITIES[measure].select(table).assign(heading=headings)
        order = sorted(set(headings), key=natural_key)

        def block(column: str) -> pd.DataFrame:
            return cells.pivot(index=["label", "subject"], columns="heading", values=column)[order]

        verdicts = cells.groupby(["label", "subject"])["verdict"].agg(lambda names: max(names, key=VERDICTS.index))
        blocks = [block("value"), verdicts.to_frame()]
        if measure == "latency_seconds":
            blocks.append(block("censored").add_suffix(" censored"))
        for column in ("bias", "loa_low", "loa_high"):
            if cells[column].notna().any():
                blocks.append(block(column).add_suffix(f" {column}"))
        return pd.concat(blocks, axis=1).round(3).rename_axis(columns=None).reset_index(allow_duplicates=True)

    def plot(
        self, measure: str = "total_seconds", *, group_by: str | None = None, bin_seconds: float | None = None
    ) -> Figure:
        """Plot one measure with a panel per class, a dot per subject, and the mean and standard error of each group.

        Dots that depend on predictions are hollow, and those from checked suggestions are squares. Both have a 90%
        interval. With ``bin_seconds``, each group is a line with a band instead. See :meth:`wide` for the arguments.

        Returns:
            A Matplotlib figure, which you can restyle and then save with ``savefig``.
        """
        table = self._subject_table(measure, group_by, bin_seconds)
        agreements = {source: self.agreements(source) for source in MODEL_SOURCES}
        return plot_subjects(table, QUANTITIES[measure], group_by, bin_seconds, agreements)

    def events(self) -> pd.DataFrame:
        """Return the bouts behind all measures, one per row.

        The ``source`` of a bout is ``hand``, ``accepted``, ``checked`` or ``predicted``, whichever is least certain.
        ``start``, ``end``, ``trial_start`` and ``trial_end`` are the seconds that a video player shows. An observation
        without any bout has one row with an empty label, so that it does not drop out of an analysis.
        """
        rows = []
        for ethogram in self.ethograms:
            trial = {**describe(ethogram), "trial_start": ethogram.span.start, "trial_end": ethogram.span.end}
            bouts = []
            for label, track in ethogram.tracks.items():
                bouts += [(bout, label, track.source_of(bout)) for bout in track.bouts]
            for bout, label, source in sorted(bouts):
                rows.append(trial | {"label": label, "start": bout.start, "end": bout.end, "source": source})
            if not bouts:
                rows.append(trial)
        return pd.DataFrame(rows, columns=[*self.columns, *EVENT_COLUMNS])

    def agreement(self) -> pd.DataFrame:
        """Return how well second coders, the model and checked suggestions agree with hand coding.

        Returns:
            One row per class, measure and pair of ``raters``, with Cohen's ``kappa``, the ``icc`` across subjects and
            its 95% interval, their names according to Koo and Li (``verdict`` and ``icc_rating``), the ``bias`` with
            its 90% limits of agreement in bouts or seconds per observation, and ``advice`` on what to do next.
        """
        rows = []
        for comparison in self.comparisons:
            if not any(agreement.num_observations for agreement in comparison.agreements):
                continue
            for agreement in comparison.agreements:
                is_rated = agreement.verdict in ("poor", "moderate", "good", "excellent")
                names = {
                    "raters": comparison.name,
                    "icc_rating": rating_range(agreement.icc_low, agreement.icc_high) if is_rated else "",
                    "subjects": agreement.num_subjects,
                    "observations": agreement.num_observations,
                    "coded_bouts": agreement.num_bouts,
                    "compared_seconds": agreement.seconds,
                }
                rows.append(vars(agreement) | names)

        # The raters of one class and measure are listed together, so that the model can be compared with a coder.
        order = {(label, measure): None for label in self.classes for measure in MEASURES}
        rows = [row for key in order for row in rows if (row["label"], row["measure"]) == key]
        return pd.DataFrame(rows, columns=list(_AGREEMENT_COLUMNS)).astype(dict.fromkeys(_STATISTICS, float)).round(3)

    def agreement_plot(self) -> Figure:
        """Plot each rater's measures against the hand coding, with a dot for each value behind :meth:`agreement`.

        Raises:
            UserError: If nothing has been compared with hand coding.
        """
        comparisons = [one for one in self.comparisons if one.points is not None and len(one.points)]
        if not comparisons:
            raise UserError("There is no agreement to plot. Train a model on hand coding, or add a second coder.")
        return plot_agreement(comparisons, {label: self.color(label) for label in self.classes})

    def warnings(self, group_by: str | None = None) -> list[str]:
        """Return warnings about values that may be wrong, unobserved time, and groups that were scored differently.

        Args:
            group_by: The column whose groups are compared. By default, all of the sheet's own columns are checked.
        """
        self._check_column(group_by)
        if not self.classes:
            return []

        table = self.table()
        messages = [notes.OUTDATED_WARNING] if self.is_outdated else []
        if self.checking and self.checking.num_open:
            messages.append(
                "The model has new suggestions in time that was checked. They are not counted, but the intervals "
                "assume that you have seen them. Open the Check view of `flowdistill review` to decide on them."
            )
        for source in MODEL_SOURCES:
            messages += notes.verdict_warnings(table, source, self.agreements(source))
        messages += notes.unfamiliar_warnings(self.ethograms)
        messages += notes.coverage_warnings(table)

        model = self._comparison("predicted")
        for column in [group_by] if group_by else notes.factor_columns(table, self.columns):
            messages += notes.group_warnings(table, model.blocks if model else None, column)
        return messages + notes.formula_warnings([*self.columns, *table[[*self.columns, "label"]].to_numpy().ravel()])

    def methods(self) -> str:
        """Return a methods paragraph that describes the software, the data, the coding and the validation."""
        if not self.classes:
            raise UserError("There are no results yet. Name a class and code a few bouts first.")

        table = self.table()
        sources = [source for source in MODEL_SOURCES if table[f"{source}_fraction"].any()]
        sentences = [methods.describe_data(self.ethograms, table, self.rejected_seconds), self.model_description]
        if self.checking:
            sentences.append(methods.describe_checking(self.checking))

        # The model's own agreement is beside the point if all of its suggestions were checked.
        compared = list(filter(None, map(self._comparison, sources or ["predicted"])))
        if compared:
            sentences.append(methods.describe_independence(compared[0]))
        elif sources:
            sentences.append(methods.NOT_ASSESSED)

        coders = [comparison for comparison in self.comparisons if comparison.raters.kind == "coder"]
        of_model = list(filter(None, map(methods.describe_comparison, compared)))
        of_coders = list(filter(None, map(methods.describe_comparison, coders)))
        if of_model or of_coders:
            has_limits = any(one.loa_low is not None for raters in (*compared, *coders) for one in raters.agreements)
            sentences.append(methods.STATISTICS if has_limits else methods.ONLY_KAPPA)
        sentences += [*of_model, *(of_coders or ["Agreement between human coders was not assessed."]), methods.CITATION]
        return " ".join(filter(None, sentences))
