"""Provide the results of a study to the review page, the command line, the report and the Python API."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Self

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from flowdistill.measures import notes
from flowdistill.measures.agreement import Raters, agreement_table, pair_coders
from flowdistill.measures.bouts import COLUMNS, EVENT_COLUMNS, describe, measure_bouts
from flowdistill.measures.ethogram import Ethogram, RaterPair, Track
from flowdistill.measures.plot import NO_GROUP, QUANTITIES, plot_subjects
from flowdistill.measures.suggestions import suggest
from flowdistill.measures.validation import MEASURES, VERDICTS, compare_measures, error_columns, limits_of_agreement
from flowdistill.runs.spec import FusedConfig
from flowdistill.study.colors import class_colors
from flowdistill.study.events import Event, Recording, Span, unassisted
from flowdistill.study.held_out_error import HeldOutError
from flowdistill.study.timeline import Timeline
from pipeline_lib.report.plotting import natural_key
from pipeline_lib.utils.errors import UserError, nearest

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor


@dataclass(frozen=True, repr=False)
class StudyResults:
    """The bout counts, durations and latencies of a study, together with estimates of their error.

    Use :func:`flowdistill.load_results` for the recordings of a run, or :meth:`from_timelines` for new predictions.
    The page "Measures and their errors" defines all columns and verdicts.

    Attributes:
        ethograms: The coded and predicted bouts of each observation.
        errors: The model's held-out error for each class and measure.
        held_out: The hand coding of each observation, paired with its held-out prediction.
        coders: The pairs of coders who have coded the same observations.
        colors: The color of each class in plots.
        model_description: Sentences for the methods paragraph on how the model was trained and evaluated.
        is_outdated: Whether the labels may have changed since the model was trained. If so, :meth:`warnings` says that
            the validation can refer to different labels than the tables do.
    """

    ethograms: Sequence[Ethogram]
    errors: Sequence[HeldOutError] = ()
    held_out: Sequence[RaterPair] = ()
    coders: Sequence[Raters] = ()
    colors: Mapping[str, str] = field(default_factory=dict)
    model_description: str = ""
    is_outdated: bool = False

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
        if not isinstance(model.config, FusedConfig):
            return cls(ethograms)

        errors = model.config.errors
        if any(np.any(np.not_equal(timeline.threshold, Timeline.threshold)) for timeline in timelines):
            advice = "The held-out error was measured at the default threshold, so it does not apply to this one."
            errors = tuple(HeldOutError(label=error.label, measure=error.measure, advice=advice) for error in errors)
        colors: dict[str, str] = {}
        for timeline in timelines:
            colors.update(zip(timeline.event_classes, timeline.colors, strict=False))
        return cls(ethograms, errors, colors=colors)

    @property
    def classes(self) -> list[str]:
        """The names of the classes."""
        return list(dict.fromkeys(label for ethogram in self.ethograms for label in ethogram.tracks))

    @property
    def columns(self) -> list[str]:
        """The columns that results can be grouped by: ``observation``, ``region``, ``subject`` and the sheet's own."""
        return list(dict.fromkeys(name for ethogram in self.ethograms for name in describe(ethogram)))

    def color(self, label: str) -> str:
        """Return the color of a class as ``#rrggbb``. It is the same as on the review page."""
        return self.colors.get(label) or class_colors(self.classes)[label]

    def _all_errors(self) -> list[HeldOutError]:
        """Return an error for each class and measure, including those for which the model has no estimate."""
        estimates = {(error.label, error.measure): error for error in self.errors}
        advice = "The model has no error estimate for this class. Hand-code it in whole recordings, then retrain."
        errors = []
        for label in self.classes:
            for measure in MEASURES:
                placeholder = HeldOutError(label=label, measure=measure, advice=advice)
                errors.append(estimates.get((label, measure), placeholder))
        return errors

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
            The sheet's columns, the measures, the fraction of time from each source, and a verdict with the held-out
            error for ``bouts``, ``duration`` and ``latency``. Times are in seconds, rounded to milliseconds.

        Raises:
            UserError: If ``group_by`` is not a column, or if ``bin_seconds`` is not positive.
        """
        self._check_column(group_by)
        pool_by = ["subject"] if by_subject or group_by else []
        if group_by and group_by != "subject":
            pool_by.append(group_by)

        table = measure_bouts(self.ethograms, bin_seconds, pool_by).reset_index(drop=True)
        errors = error_columns(table, self._all_errors(), is_binned=bin_seconds is not None)
        leading = [name for name in self.columns if name in table]
        return pd.concat([table[[*leading, *COLUMNS]], errors], axis=1).round(3).astype({"bouts": "Int64"})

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
        return pd.concat(blocks, axis=1).round(3).rename_axis(columns=None).reset_index()

    def plot(
        self, measure: str = "total_seconds", *, group_by: str | None = None, bin_seconds: float | None = None
    ) -> Figure:
        """Plot one measure with a panel per class, a dot per subject, and the mean and standard error of each group.

        Dots that depend on predictions are hollow and have a 90% interval. See :meth:`wide` for the arguments.

        Returns:
            A Matplotlib figure, which you can restyle and then save with ``savefig``.
        """
        table = self._subject_table(measure, group_by, bin_seconds)
        colors = {label: self.color(label) for label in self.classes}
        return plot_subjects(table, QUANTITIES[measure], group_by, bin_seconds, colors, self.validation())

    def events(self) -> pd.DataFrame:
        """Return the bouts behind all measures, one per row, with their ``source``: hand, accepted or predicted.

        ``start``, ``end``, ``trial_start`` and ``trial_end`` are the seconds that a video player shows. An observation
        without any bout has one row with an empty label, so that it does not drop out of an analysis.
        """
        rows = []
        for ethogram in self.ethograms:
            trial = {**describe(ethogram), "trial_start": ethogram.span.start, "trial_end": ethogram.span.end}
            bouts = []
            for label, track in ethogram.tracks.items():
                bouts += [(bout, label, _coded_source(bout, track)) for bout in track.coded_bouts]
                bouts += [(bout, label, "predicted") for bout in track.predicted_bouts]
            for bout, label, source in sorted(bouts):
                rows.append(trial | {"label": label, "start": bout.start, "end": bout.end, "source": source})
            if not bouts:
                rows.append(trial)
        return pd.DataFrame(rows, columns=[*self.columns, *EVENT_COLUMNS])

    def validation(self) -> pd.DataFrame:
        """Return the held-out error of each class and measure, with its verdict and advice on what to code next.

        ``coded_mean``, ``bias``, ``loa_low`` and ``loa_high`` describe an average held-out observation, in bouts or
        seconds. :meth:`table` scales the error to each of its rows.
        """
        rows = []
        for error in self._all_errors():
            count = error.num_observations or np.nan
            seconds = np.array([error.coded_seconds / count])
            limits = limits_of_agreement(error, seconds, np.array([error.predicted_total / count]))
            rows.append(
                {
                    "label": error.label,
                    "measure": error.measure,
                    "verdict": error.verdict,
                    "subjects": error.num_subjects,
                    "observations": error.num_observations,
                    "coded_bouts": error.num_bouts,
                    "coded_mean": error.coded_total / count,
                    "bias": limits.bias.item(),
                    "loa_low": limits.low.item(),
                    "loa_high": limits.high.item(),
                    "advice": error.advice,
                }
            )
        return pd.DataFrame(rows).round(3)

    def agreement(self) -> pd.DataFrame:
        """Return Cohen's kappa and ICC(2, 1) per class, between coders and between hand coding and the model.

        Kappa compares the presence of a class moment by moment. The ICCs compare the bout count, the duration and the
        latency across observations, and are NaN for fewer than three observations.
        """
        return agreement_table([*self.coders, Raters("hand coding", "model", self.held_out)])

    def warnings(self, group_by: str | None = None) -> list[str]:
        """Return warnings about an outdated model, unreliable measures, and groups that were scored differently.

        Args:
            group_by: The column whose groups are compared. By default, all of the sheet's own columns are checked.
        """
        self._check_column(group_by)
        if not self.classes:
            return []

        table = self.table()
        messages = [notes.OUTDATED_WARNING] if self.is_outdated else []
        messages += notes.verdict_warnings(table, self._all_errors())
        held_out = compare_measures([pair.shared() for pair in self.held_out])
        for column in [group_by] if group_by else notes.factor_columns(table, self.columns):
            messages += notes.group_warnings(table, held_out, column)
        return messages

    def methods(self) -> str:
        """Return a methods paragraph that describes the software, the data, the coding and the validation."""
        if not self.classes:
            raise UserError("There are no results yet. Name a class and code a few bouts first.")

        table = self.table()
        sentences = [notes.describe_data(self.ethograms, table)]
        if table["predicted_fraction"].any() or self.model_description:
            agreement = agreement_table([Raters("hand coding", "model", self.held_out)])
            sentences += [self.model_description, notes.describe_validation(self.validation(), agreement)]
        sentences += [notes.describe_coders(self.coders), notes.CITATION]
        return " ".join(filter(None, sentences))


def _coded_source(bout: Span, track: Track) -> str:
    """Return whether a coded bout is an accepted suggestion or was coded by hand."""
    middle = (bout.start + bout.end) / 2
    index = bisect_right(track.accepted, middle, key=lambda span: span.start) - 1
    return "accepted" if index >= 0 and middle <= track.accepted[index].end else "hand"


def combine_results(
    recordings: Sequence[Recording],
    classes: Sequence[str],
    predictions: Sequence[Ethogram | None],
    dismissed: Sequence[Sequence[Event]] | None = None,
) -> StudyResults:
    """Combine the labels of a run with its predictions. The caller adds the model's errors and description.

    Args:
        recordings: The labels of all coders.
        classes: The current names of the classes.
        predictions: The held-out prediction for each recording, or None if it has none.
        dismissed: The events of each recording that the user has rejected or deleted.
    """
    ethograms = []
    held_out = []
    colors: dict[str, str] = {}
    for index, (recording, prediction) in enumerate(zip(recordings, predictions, strict=True)):
        ethogram = Ethogram.from_recording(recording, classes)
        if prediction is not None:
            suggestions = suggest(recording, prediction.events, dismissed[index] if dismissed else ())
            ethogram = ethogram.fill_in(prediction, suggestions)
            if recording.annotated:
                held_out.append(RaterPair(Ethogram.from_recording(unassisted(recording), classes), prediction))
        ethograms.append(ethogram)
        colors |= recording.colors

    ethograms.sort(key=lambda ethogram: natural_key(ethogram.observation.title))
    return StudyResults(ethograms, held_out=held_out, coders=pair_coders(recordings, classes), colors=colors)
