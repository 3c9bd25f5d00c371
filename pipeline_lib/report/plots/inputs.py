"""Inputs of a report's plots."""

from collections.abc import Sequence
from dataclasses import dataclass

from pipeline_lib.report.collect import Report
from pipeline_lib.report.compare import Comparison, compare
from pipeline_lib.tasks.results import Result, TaskResults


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
