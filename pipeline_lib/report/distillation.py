"""Summarize a distillation: which model to deploy, the accuracy and inference time of each, and the caveats."""

import math
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from pipeline_lib.artifacts.checksums import read_checked_json
from pipeline_lib.config.distillations import DEFAULT_MODEL, ENSEMBLES, SWEPT_KEY
from pipeline_lib.config.experiments import member_name
from pipeline_lib.manifest.summarize import SPLIT_CHECKS, one_line
from pipeline_lib.metrics.intervals import MIN_REPLICATES, Difference
from pipeline_lib.report.collect import Comparison, Report, primary_column
from pipeline_lib.report.results import Result
from pipeline_lib.report.training_inputs import stem_failure, training_inputs
from pipeline_lib.utils.errors import counted
from pipeline_lib.utils.suggestions import suggested_folder
from pipeline_lib.utils.text import text_table

SCREEN_WIDTH = 100
_FEW_GROUPS = 5
"""With fewer groups, an interval is very wide, or says nothing about other groups."""
_MIN_NOTABLE_WEIGHT = 0.1
"""Below this weight, a member hardly changes the student's predictions."""
_NEGLIGIBLE_GAIN = 0.05
"""Two models count as about equally accurate only if the CI of their difference rules out a larger gain or loss."""


class Caveat(NamedTuple):
    """A fact that changes how the result should be read. If it ``needs_action``, the result cannot be trusted yet."""

    text: str
    needs_action: bool = False


@dataclass(frozen=True)
class ModelRow:
    """One model of a distillation.

    Attributes:
        name: Its short name, such as ``baseline``.
        gain: Its comparison with the baseline.
        milliseconds: The time from a video file to its scores, or NaN if that has not been measured.
    """

    name: str
    result: Result
    gain: Comparison | None
    milliseconds: float

    @property
    def description(self) -> str:
        """What kind of model this is."""
        experiment = self.result.experiment
        if SWEPT_KEY in experiment.swept:
            return f"D3D, λ = {experiment.swept[SWEPT_KEY]:g}"
        return textwrap.shorten(experiment.description, 30, placeholder="…")

    @property
    def needs_flow(self) -> bool:
        """Whether inference computes optical flow."""
        return "flow" in self.result.experiment.modality


def _interval_text(comparison: Comparison | None) -> str:
    if comparison is None or comparison.difference is None:
        return ""
    difference = comparison.difference
    mean, low, high = map(comparison.column.signed, (difference.mean, difference.low, difference.high))
    return f"{mean} ({low} to {high})"


def _direction(comparison: Comparison | None) -> int:
    """Return 1 for a significant gain, -1 for a significant loss, and 0 otherwise."""
    verdict = "" if comparison is None else comparison.verdict
    return verdict.startswith("better") - verdict.startswith("worse")


class DistillationSummary:
    """The answer of a target ``distill_NAME``, for the terminal and for the top of its report."""

    def __init__(self, report: Report, student: Result) -> None:
        self.report = report
        self.student = student
        self.column = primary_column(student)
        self.metric = "top-1" if self.column.name == "video_top1" else self.column.label

        path = report.layout.timings(report.spec.name)
        self.timings = read_checked_json(path) if path.is_file() else {"networks": {}}

    @classmethod
    def of(cls, report: Report) -> "DistillationSummary | None":
        """Summarize a report, or return None if it has no evaluated default student."""
        student = report.result(report.spec.models.get(DEFAULT_MODEL, ""))
        return None if student is None else cls(report, student)

    @cached_property
    def rows(self) -> dict[str, ModelRow]:
        """The models by short name, under the protocol with which they are deployed."""
        rows = {}
        for name, experiment in self.report.spec.models.items():
            result = self.report.result(experiment)
            if result is not None:
                rows[name] = ModelRow(name, result, self._comparison(result, "baseline"), self._milliseconds(result))
        return rows

    @property
    def _student_gain(self) -> Difference | None:
        comparison = self.rows[DEFAULT_MODEL].gain
        return comparison.difference if comparison else None

    @property
    def _test_set(self) -> str:
        # Official splits can share videos, which a comparison counts once.
        num_videos = (self._student_gain or self.student).num_videos
        return counted(num_videos, f"held-out {self.report.unit}")

    def _score(self, row: ModelRow) -> str:
        return self.column.format(row.result.mean(self.column.name))

    @property
    def _are_all_at_chance(self) -> bool:
        return all(all(row.result.at_chance) for row in self.rows.values())

    def _comparison(self, result: Result, other: str) -> Comparison | None:
        for comparison in self.report.comparisons:
            if comparison.first is result and comparison.second.name == self.report.spec.models.get(other):
                return comparison
        return None

    def _milliseconds(self, result: Result) -> float:
        """Add up the time of a model's networks, and of the one pass that decodes a video for all of them."""
        names = [member_name(member)[0] for member in result.experiment.members] or [result.name]
        weights = result.replicates[0].metrics.get("weights", [1.0] * len(names))
        names = [name for name, weight in zip(names, weights, strict=True) if weight]
        networks = [self.timings["networks"].get(name) for name in names]
        if None in networks:
            return math.nan
        frame_formats = {network["frame_format"] for network in networks}
        decoding = self.timings["decoding"].get("+".join(sorted(frame_formats)), math.nan)
        return float(1000 * (decoding + sum(network["seconds"] for network in networks)))

    @property
    def header(self) -> list[str]:
        """The column titles of ``cells``."""
        return ["model", "", "flow", f"{self.metric} %", "vs. baseline (95% CI)", f"ms/{self.report.unit}"]

    @property
    def cells(self) -> list[list[str]]:
        """The formatted table, with one row per model."""
        cells = []
        for row in self.rows.values():
            flow = "yes" if row.needs_flow else "no"
            time = "–" if math.isnan(row.milliseconds) else f"{row.milliseconds:,.0f}"
            cells.append([row.name, row.description, flow, self._score(row), _interval_text(row.gain), time])
        return cells

    @property
    def legend(self) -> str:
        """What the gain and the time were measured on."""
        text = f"Evaluated on {self._test_set}."
        baseline = self.timings["networks"].get(self.report.spec.models["baseline"])
        if baseline is None:
            return text
        decoding = 1000 * self.timings["decoding"][baseline["frame_format"]]
        device = self.timings["device"]
        return f"{text} Times are for {device}, with any flow and {decoding:,.0f} ms of decoding."

    @cached_property
    def recommended(self) -> ModelRow:
        """The model to deploy, which is the student unless one of its members is significantly better on its own.

        Simply taking the best row would select a model by the noise of the test set.
        """
        better = []
        for member in ENSEMBLES[DEFAULT_MODEL]:
            if _direction(self._comparison(self.student, member)) < 0:
                better.append(self.rows[member])
        return max(better, key=lambda row: row.result.mean(self.column.name), default=self.rows[DEFAULT_MODEL])

    @property
    def headline(self) -> str:
        """One sentence that says which model to deploy, and how accurate it is."""
        if self.report.spec.is_trial:
            return "Do not deploy these models: this was only a trial with shortened trainings."

        if self._are_all_at_chance:
            return f"Do not deploy a model yet: none is significantly above chance on {self._test_set}."

        row = self.recommended
        name = f"the {row.name}" if row.name in (DEFAULT_MODEL, "baseline") else f"`{row.name}`"
        accuracy = f"{self._score(row)}% {self.metric}"
        interval = row.result.interval(self.column.name)
        if interval:
            low, high = map(self.column.format, interval)
            accuracy += f" (95% CI {low} to {high})"

        if all(row.result.at_chance):
            return f"Do not deploy a model yet: {name} has {accuracy}, which is not significantly above chance."
        return f"Deploy {name}, which has {accuracy} on {self._test_set}."

    @property
    def conclusion(self) -> str:
        """How sure we are of the student's gain. Distillation is credited only with a gain over the control."""
        gain = self._comparison(self.student, "baseline")
        control = self._comparison(self.student, "control")
        num_seeds = len(self.student.experiment.seeds)
        subject = f"With {counted(num_seeds, 'seed')}, the student" if num_seeds < MIN_REPLICATES else "The student"

        if self._are_all_at_chance:
            return f"Train longer, or evaluate on more {self.report.unit}s."
        if gain is None or gain.difference is None:
            return "The student could not be compared with the baseline."
        if _direction(gain) < 0:
            return f"{subject} is less accurate than the baseline, so distillation did not help."
        if _direction(gain) == 0:
            scores = f"{self._score(self.rows[DEFAULT_MODEL])}% and the baseline {self._score(self.rows['baseline'])}%"
            return f"The student has {scores}, {self._why_not_significant(gain.difference)}."

        lead = f"{subject} beats the baseline by {_interval_text(gain)}"
        if control is None:
            return f"{lead}."
        if _direction(control) > 0:
            return f"{lead}, and the control by {_interval_text(control)}, so distillation helped."
        return (
            f"{lead}, but its gain over the control is {_interval_text(control)}, so this run does not show that "
            "distillation helped."
        )

    def _why_not_significant(self, difference: Difference) -> str:
        """Finish a sentence about two accuracies with the reason why their difference is not significant."""
        if max(-difference.low, difference.high) <= _NEGLIGIBLE_GAIN:
            return "so they are about equally accurate"
        if difference.replicate_margin > difference.video_margin:
            return "but the results vary too much between seeds to tell which is better"

        size = counted(difference.num_videos, self.report.unit)
        if difference.num_groups < difference.num_videos:
            size += f" from {counted(difference.num_groups, 'group')}"
        return f"but the test set ({size}) is too small to tell which is better"

    @cached_property
    def caveats(self) -> list[Caveat]:
        """The facts that change how the conclusion should be read, starting with those that need action."""
        if self.report.spec.is_trial:
            return [Caveat("The accuracies of a trial mean nothing.")]
        caveats = [*self._training_caveats(), *self._data_caveats()]
        return sorted(caveats, key=lambda caveat: not caveat.needs_action)

    def _training_caveats(self) -> Iterator[Caveat]:
        beats_baseline = _direction(self.rows[DEFAULT_MODEL].gain) > 0
        if beats_baseline and "control" not in self.rows:
            setting = f"`distillations: {{{self.student.dataset}: {{controls: true}}}}` to your configuration"
            option = "`--controls`" if suggested_folder() else setting
            yield Caveat(
                "The student is also larger than the baseline, and trains longer. To test whether distillation is "
                f"the reason for its gain, add {option}."
            )

        at_chance = [name for name, row in self.rows.items() if all(row.result.at_chance)]
        if at_chance and not self._are_all_at_chance:
            yield Caveat(f"These models are not significantly above chance: {', '.join(at_chance)}.")

        two_phase = self.rows.get("two_phase")
        failure = stem_failure(self.report, two_phase.result.experiment) if two_phase else ""
        if failure:
            yield Caveat(failure, needs_action=True)

        weights = self.student.replicates[0].metrics.get("weights")
        if weights and min(weights) < _MIN_NOTABLE_WEIGHT:
            roles = {experiment: role for role, experiment in self.report.spec.models.items()}
            names = [roles.get(member, member) for member in self.student.experiment.members]
            shares = ", ".join(f"{name} {weight:.0%}" for name, weight in zip(names, weights, strict=True))
            yield Caveat(f"The validation {self.report.unit}s chose these weights: {shares}.")
        if self.recommended.name != DEFAULT_MODEL and not weights:
            yield Caveat(
                f"The student is less accurate than {self.recommended.name} alone. The weights of its members are "
                "fitted only if the dataset lists a `test` subset."
            )

        inputs = training_inputs(self.report)
        motion, baseline = (inputs.get(self.report.spec.models[name]) for name in ("two_phase", "baseline"))
        if motion and baseline and motion.num_videos > baseline.num_videos > 0:
            yield Caveat(
                f"The distilled models saw {motion.num_videos:,} {self.report.unit}s, and the others only "
                f"{baseline.num_videos:,}."
            )

    def _data_caveats(self) -> Iterator[Caveat]:
        unit = self.report.unit
        findings = self.report.datasets[self.student.dataset].findings
        doubts = [finding for finding in findings if finding.level == "warning" and finding.check in SPLIT_CHECKS]
        if doubts:
            text = textwrap.shorten(one_line(doubts[0].found), 230, placeholder=" …")
            yield Caveat(f"{text} See the data checks in the report.", needs_action=True)

        difference = self._student_gain
        if difference and difference.num_groups < min(_FEW_GROUPS, difference.num_videos):
            option = "`--folds 3`" if suggested_folder() else "`num_splits: 3`"
            can_fold = difference.num_splits == 1 and self.student.replicates[0].metrics["subset"] != "test"
            remedy = f" To evaluate on all groups, use {option} and labels without subsets." if can_fold else ""
            yield Caveat(f"The held-out {unit}s come from only {counted(difference.num_groups, 'group')}.{remedy}")

        num_unusable = self.student.counts.get("listed", 0) - self.student.num_videos
        if num_unusable > 0:
            yield Caveat(f"The table leaves out {counted(num_unusable, f'held-out {unit}')} that could not be used.")

        first, *others = self.student.replicates
        if others:
            score = self.column.format(self.student.values(self.column.name)[0])
            yield Caveat(
                f"The table averages {len(others) + 1} runs. The commands use split {first.split} and seed "
                f"{first.seed}, where the student has {score}%."
            )

    def text(self) -> str:
        """Format the table, the conclusion and the caveats within ``SCREEN_WIDTH`` columns."""
        lines = [self.report.spec.title, text_table(self.header, self.cells, left=(0, 1, 2))]
        lines.append(textwrap.fill(self.legend, SCREEN_WIDTH))
        lines.append(textwrap.fill(f"{self.headline} {self.conclusion}", SCREEN_WIDTH))
        for caveat in self.caveats:
            mark = "!" if caveat.needs_action else "-"
            lines.append(textwrap.fill(f"{mark} {caveat.text}", SCREEN_WIDTH, subsequent_indent="  "))
        return "\n".join(lines)
