"""The differences that a report shows."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from pipeline_lib.errors import UserError
from pipeline_lib.reporting.collect import Report
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.results import Column, EvaluatedRun, Result, load_presentation, runs_by_split


@dataclass(frozen=True)
class Comparison:
    """First − second on the videos that both judged, or why they cannot be compared."""

    first: Result
    second: Result
    difference: Difference | None
    problem: str = ""

    @property
    def label(self) -> str:
        """``first − second``."""
        return f"{self.first.name} − {self.second.name}"

    @property
    def column(self) -> Column:
        """The figure that is compared: the first one of the task."""
        return load_presentation(self.first.task).columns[0]

    @property
    def verdict(self) -> str:
        """What the interval says about the sign of the difference."""
        if self.difference is None:
            return "not comparable"
        if self.difference.num_videos <= self.difference.num_splits:
            return "too few videos"
        if self.difference.low <= 0 <= self.difference.high:
            return "no clear difference"
        found = "better" if (self.difference.low > 0) == self.column.rising else "worse"
        # How a single training differs from the next one is not in the interval, so that it tells no methods apart.
        is_single = min(self.difference.num_first, self.difference.num_second) == 1
        return f"{found} in this run" if is_single else found


def pair_labels(comparisons: Sequence[Comparison]) -> list[str]:
    """``first − second`` of each, with the protocol where a pair is compared under several."""
    counts = Counter(entry.label for entry in comparisons)
    return [
        entry.label if counts[entry.label] == 1 else f"{entry.label}, {entry.first.protocol}" for entry in comparisons
    ]


def _with_teachers(student: Result, teacher: Result) -> list[tuple[EvaluatedRun, EvaluatedRun]]:
    """Each run with the teacher's that taught it: that of its split and seed, or else the first of its split."""
    found = []
    for run in student.runs:
        teachers = {other.seed: other for other in teacher.runs if other.split == run.split}
        if teachers:
            found.append((run, teachers.get(run.seed, next(iter(teachers.values())))))
    return found


def compare(report: Report) -> list[Comparison]:
    """The report's differences, in the order of the specification."""
    comparisons = []
    for first_name, second_name in report.specification.pairs:
        for protocol in dict.fromkeys(result.protocol for result in report.results):
            first, second = report.result(first_name, protocol), report.result(second_name, protocol)
            if first is None or second is None:
                continue
            names = (first_name, second_name)
            try:
                if first.task != second.task:
                    raise UserError(f"{first_name} and {second_name} are judged by different tasks.")
                found, measured = [], load_presentation(first.task).difference
                for ours, theirs in runs_by_split(first, second):
                    paired = [run.seed for run in ours] == [run.seed for run in theirs]
                    files = [[run.predictions for run in runs] for runs in (ours, theirs)]
                    found.append(measured(files[0], files[1], names, paired, report.groups(first)))
                comparisons.append(Comparison(first, second, Difference.of_splits(found)))
            except UserError as error:
                comparisons.append(Comparison(first, second, None, str(error)))
    return comparisons


@dataclass(frozen=True)
class TaughtBy:
    """The distance of a student from its teacher, the mean over the student's runs."""

    student: str
    teacher: str
    protocol: str
    distance: dict[str, float] | None
    problem: str = ""


def mean_distance(found: Sequence[dict[str, float]]) -> dict[str, float]:
    """Distances over some runs: the mean of each, to three digits; whole numbers are counts and add up."""
    if len(found) == 1:
        return found[0]
    return {
        name: sum(one[name] for one in found)
        if isinstance(value, int)
        else float(f"{sum(one[name] for one in found) / len(found):.3g}")
        for name, value in found[0].items()
    }


def teacher_distances(report: Report) -> list[TaughtBy]:
    """The distance of every student whose teacher is in the report, and of its baseline, which had no teacher."""
    rows = []
    for result in report.results:
        teacher_name = result.experiment.teacher
        teacher = report.result(teacher_name, result.protocol) if teacher_name else None
        if teacher_name is None or teacher is None or teacher.task != result.task:
            continue
        baselines = [
            other
            for other in report.results
            if other.protocol == result.protocol
            and other.task == result.task
            and other.experiment.dataset == result.experiment.dataset
            and other.experiment.is_baseline
        ]
        for student in [result, *baselines]:
            pairs = _with_teachers(student, teacher)
            try:
                if not pairs:
                    raise UserError("no split in common")
                measured = load_presentation(student.task).distance
                found = [measured(ours.predictions, theirs.predictions) for ours, theirs in pairs]
                rows.append(TaughtBy(student.name, teacher_name, result.protocol, mean_distance(found)))
            except UserError as error:
                rows.append(TaughtBy(student.name, teacher_name, result.protocol, None, str(error)))
    return [row for place, row in enumerate(rows) if row not in rows[:place]]
