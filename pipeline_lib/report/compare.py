"""Pairwise comparisons of the experiments in a report, and the inputs of its plots."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from pipeline_lib.report.collect import Report
from pipeline_lib.tasks.differences import MIN_RUNS, Difference
from pipeline_lib.tasks.results import Column, EvaluatedRun, Result, TaskResults, load_presentation, runs_by_split
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class Comparison:
    """The difference first − second on the common videos, or the reason why it cannot be computed."""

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
        """The compared metric, which is the task's primary one."""
        return load_presentation(self.first.task).columns[0]

    @property
    def verdict(self) -> str:
        """Whether the difference is significant, and in which direction."""
        if self.difference is None:
            return "not comparable"
        if self.difference.num_videos <= self.difference.num_splits:
            return "too few videos"
        if self.difference.low <= 0 <= self.difference.high:
            return "not significant"
        direction = "better" if (self.difference.low > 0) == self.column.rising else "worse"
        # With too few runs the CI omits run-to-run variance, so it says nothing about the methods in general.
        has_few_runs = min(self.difference.num_first, self.difference.num_second) < MIN_RUNS
        return f"{direction} in these runs" if has_few_runs else direction


def pair_labels(comparisons: Sequence[Comparison]) -> list[str]:
    """Label each comparison ``first − second``, adding the protocol where needed to disambiguate."""
    counts = Counter(entry.label for entry in comparisons)
    return [
        entry.label if counts[entry.label] == 1 else f"{entry.label}, {entry.first.protocol}" for entry in comparisons
    ]


def _with_teachers(student: Result, teacher: Result) -> list[tuple[EvaluatedRun, EvaluatedRun]]:
    """Pair each student run with the teacher run of the same split and seed, or else the split's first."""
    pairs = []
    for run in student.runs:
        teachers = {other.seed: other for other in teacher.runs if other.split == run.split}
        if teachers:
            pairs.append((run, teachers.get(run.seed, next(iter(teachers.values())))))
    return pairs


def compare(report: Report) -> list[Comparison]:
    """Compute the report's comparisons, in the order of the specification."""
    comparisons = []
    for first_name, second_name in report.specification.pairs:
        for protocol in dict.fromkeys(result.protocol for result in report.results):
            first, second = report.result(first_name, protocol), report.result(second_name, protocol)
            if first is None or second is None:
                continue
            names = (first_name, second_name)
            try:
                if first.task != second.task:
                    raise UserError(f"{first_name} and {second_name} are evaluated with different tasks.")
                per_split, difference_fn = [], load_presentation(first.task).difference
                for first_runs, second_runs in runs_by_split(first, second):
                    paired = [run.seed for run in first_runs] == [run.seed for run in second_runs]
                    files = [[run.predictions for run in runs] for runs in (first_runs, second_runs)]
                    per_split.append(difference_fn(files[0], files[1], names, paired, report.groups(first)))
                comparisons.append(Comparison(first, second, Difference.of_splits(per_split)))
            except UserError as error:
                comparisons.append(Comparison(first, second, None, str(error)))
    return comparisons


@dataclass(frozen=True)
class TeacherDistance:
    """Student-teacher distance, averaged over the student's runs."""

    student: str
    teacher: str
    protocol: str
    distance: dict[str, float] | None
    problem: str = ""


def mean_distance(found: Sequence[dict[str, float]]) -> dict[str, float]:
    """Average distances over runs to three significant digits. Integer values are counts and are summed."""
    if len(found) == 1:
        return found[0]
    return {
        name: sum(run[name] for run in found)
        if isinstance(value, int)
        else float(f"{sum(run[name] for run in found) / len(found):.3g}")
        for name, value in found[0].items()
    }


def teacher_distances(report: Report) -> list[TeacherDistance]:
    """Compute the distance to the teacher for each student whose teacher is in the report, and for the baselines."""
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
                distance_fn = load_presentation(student.task).distance
                distances = [
                    distance_fn(student_run.predictions, teacher_run.predictions) for student_run, teacher_run in pairs
                ]
                rows.append(TeacherDistance(student.name, teacher_name, result.protocol, mean_distance(distances)))
            except UserError as error:
                rows.append(TeacherDistance(student.name, teacher_name, result.protocol, None, str(error)))
    return [row for i, row in enumerate(rows) if row not in rows[:i]]


@dataclass(frozen=True)
class PlotInputs:
    """A report's data and its comparisons."""

    report: Report
    comparisons: Sequence[Comparison]

    @classmethod
    def of(cls, report: Report) -> "PlotInputs":
        """Build from a report, computing its comparisons."""
        return cls(report, compare(report))

    @property
    def pairs(self) -> list[tuple[Result, Result]]:
        """The pairs of results that were compared successfully."""
        return [(entry.first, entry.second) for entry in self.comparisons if entry.difference is not None]

    def of_task(self, task: str) -> TaskResults:
        """Select the results and pairs of one task."""
        results = [result for result in self.report.results if result.task == task]
        return TaskResults(results, [pair for pair in self.pairs if pair[0].task == task])
