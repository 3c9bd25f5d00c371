"""Compute cost of a report's experiments (time, hardware, memory), read from artifact sidecars.

These measurements vary between machines and runs, while the report must be reproducible. They therefore go to the
terminal only.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.report.collect import Report
from pipeline_lib.utils.text import text_table

HEADER = ("experiment", "runs", "training", "on", "cost", "memory", "validation", "evaluation")


@dataclass(frozen=True)
class Cost:
    """Compute cost of one experiment. Values that no sidecar provides are None.

    Attributes:
        name: experiment name.
        num_runs: training runs that have a sidecar.
        num_listed: training runs in the report; 0 for ensembles and for models evaluated without training.
        seconds: mean wall time of a training run.
        machine: training hardware, e.g. ``1 × NVIDIA H100`` or ``2 CPU threads``.
        hours: total GPU hours or core hours of all runs.
        unit: ``GPU h`` or ``core h``.
        gigabytes: peak memory of rank 0 in GiB: GPU memory, or RAM when training on the CPU.
        validation: fraction of the training time spent on validation.
        evaluation_seconds: total wall time of all evaluations.
    """

    name: str
    num_runs: int
    num_listed: int
    seconds: float | None
    machine: str
    hours: float | None
    unit: str
    gigabytes: float | None
    validation: float | None
    evaluation_seconds: float | None

    @property
    def cells(self) -> tuple[str, ...]:
        """The table row, in the order of ``HEADER``."""
        runs = str(self.num_runs) if self.num_runs == self.num_listed else f"{self.num_runs} of {self.num_listed}"
        return (
            self.name,
            runs if self.num_listed else "–",
            _duration(self.seconds),
            self.machine or "–",
            "–" if self.hours is None else f"{self.hours:.3g} {self.unit}",
            "–" if self.gigabytes is None else f"{self.gigabytes:.1f} GiB",
            "–" if self.validation is None else f"{100 * self.validation:.1f} %",
            _duration(self.evaluation_seconds),
        )


def _duration(seconds: float | None) -> str:
    """Format a duration as ``45 s``, ``3:20 min`` or ``12:05 h``."""
    if seconds is None:
        return "–"
    if seconds < 59.5:
        return f"{seconds:.0f} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02d} min" if minutes < 60 else f"{minutes // 60}:{minutes % 60:02d} h"


def _machine(sidecar: dict[str, Any], specification: dict[str, Any]) -> tuple[str, int, str]:
    """Return a run's hardware label, its number of GPUs or threads, and the cost unit."""
    stats = sidecar["figures"]
    processes = int(stats.get("processes", 1))
    if str(stats.get("device", "")).startswith("cuda"):
        return f"{processes} × {sidecar.get('gpu', 'GPU')}", processes, "GPU h"
    threads = processes * int(specification.get("hardware", {}).get("num_threads", 1))
    return f"{threads} CPU thread{'s' if threads > 1 else ''}", threads, "core h"


def _evaluation_seconds(report: Report, name: str) -> float | None:
    runs = [run for result in report.results if result.name == name for run in result.runs]
    seconds = [_whole_seconds(sidecar) for run in runs if "seconds" in (sidecar := read_sidecar(run.predictions))]
    return sum(seconds) if seconds else None


def _whole_seconds(sidecar: dict[str, Any]) -> float:
    """Return an evaluation's wall time, extrapolated from the last job if it was resumed."""
    seconds, stats = float(sidecar["seconds"]), sidecar.get("figures", {})
    videos, resumed = (stats.get(name, 0) for name in ("videos", "resumed_videos"))
    return seconds * videos / (videos - resumed) if resumed < videos else seconds


def costs(report: Report) -> list[Cost]:
    """Compute the cost of each experiment, in report order."""
    rows = []
    for experiment in report.specification.experiments:
        run_ids = [] if experiment.members else [(s, k) for s in experiment.splits for k in experiment.seeds]
        sidecars, machines, num_listed = [], [], 0
        for split, seed in run_ids:
            specification = report.trainings.get(f"{experiment.name}/{split}-{seed}", {}).get("specification", {})
            if specification.get("recipe", {}).get("steps") == 0:
                continue
            num_listed += 1
            sidecar = read_sidecar(report.layout.weights(experiment.name, split, seed))
            if sidecar.get("figures"):
                sidecars.append(sidecar)
                machines.append(_machine(sidecar, specification))
        seconds = [float(sidecar["figures"].get("training_seconds", sidecar["seconds"])) for sidecar in sidecars]
        memory = [
            float(sidecar["figures"]["peak_gigabytes"])
            for sidecar in sidecars
            if "peak_gigabytes" in sidecar["figures"]
        ]
        phases = [dict(sidecar["figures"].get("seconds", {})) for sidecar in sidecars]
        total = sum(sum(timing.values()) for timing in phases)
        rows.append(
            Cost(
                name=experiment.name,
                num_runs=len(sidecars),
                num_listed=num_listed,
                seconds=sum(seconds) / len(seconds) if seconds else None,
                machine=", ".join(dict.fromkeys(label for label, _, _ in machines)),
                hours=_hours(seconds, machines),
                unit=machines[0][2] if machines else "",
                gigabytes=max(memory, default=None),
                validation=sum(timing.get("validation", 0.0) for timing in phases) / total if total else None,
                evaluation_seconds=_evaluation_seconds(report, experiment.name),
            )
        )
    return rows


def _hours(seconds: Sequence[float], machines: Sequence[tuple[str, int, str]]) -> float | None:
    """Return total GPU or core hours, or None if there are no runs or they mix both units."""
    if len({unit for _, _, unit in machines}) != 1:
        return None
    return sum(time * count for time, (_, count, _) in zip(seconds, machines, strict=True)) / 3600


def costs_text(report: Report) -> str:
    """Format the cost table for the terminal, or return "" if there are no sidecars."""
    rows = costs(report)
    if all(row.seconds is None and row.evaluation_seconds is None for row in rows):
        return ""
    table = text_table(HEADER, [row.cells for row in rows], left=(0, 3))
    return f"time (training: of one run), cost (of all runs) and memory, as measured\n{table}"
