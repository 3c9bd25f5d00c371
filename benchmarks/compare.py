"""Run benchmarks on two commits on this machine, and print how the second compares with the first.

    python benchmarks/compare.py main HEAD tvl1 "manifest --clips 100000"

Each commit runs its own scripts and library in the current Python environment. Uncommitted edits are not measured.
The table has the medians over the rounds, and a speedup above 1 means that the second commit is faster. A script's CPU
seconds include its setup and its reference.

On a busy or virtual machine, the speed can change by a third from one minute to the next. With --cpu-clock, both
commits therefore run at the same time, so that such changes affect them equally. This is most precise on a single
core, as with `taskset -c 0 python benchmarks/compare.py --cpu-clock ...`.
"""

import argparse
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from common import log
from tabulate import tabulate

REPOSITORY = Path(__file__).resolve().parents[1]
MEDIA = Path(os.environ.get("PIPELINE_MEDIA", REPOSITORY.parent / "shared" / "media")).resolve()

# Runs a script whose clock is replaced from outside, so that this works for any commit.
WITH_CPU_CLOCK = """
import os, runpy, sys, time
time.perf_counter = lambda: time.process_time() + os.times().children_user + os.times().children_system
sys.path.insert(0, "benchmarks")
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class Figure(NamedTuple):
    """A measured quantity."""

    name: str
    unit: str
    higher_is_better: bool


def check_out(commit: str, folder: Path) -> None:
    """Write the files of a commit into a new folder."""
    archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, capture_output=True, check=False)
    if archive.returncode:
        sys.exit(f"Cannot read the commit {commit}: {archive.stderr.decode().strip()}")
    folder.mkdir()
    subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)


def measure(tree: Path, benchmark: str, cpu_clock: bool) -> dict[Figure, float]:
    """Run a benchmark, given as its name and options, with the library in ``tree``."""
    name, *options = shlex.split(benchmark)
    launcher = ["-c", WITH_CPU_CLOCK] if cpu_clock else []
    command = [sys.executable, *launcher, f"benchmarks/{name}.py", *options]
    environment = os.environ | {"PYTHONPATH": str(tree), "PIPELINE_MEDIA": str(MEDIA)}
    output, errors = tree / "stdout.txt", tree / "stderr.txt"
    with output.open("wb") as stdout, errors.open("wb") as stderr:
        process = subprocess.Popen(command, cwd=tree, env=environment, stdout=stdout, stderr=stderr)
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"{benchmark} failed on the {tree.name} commit:\n{errors.read_text('utf-8')}")

    figures = {}
    for line in output.read_text("utf-8").splitlines():
        record = json.loads(line)
        # Where a commit does not record the direction, rates count as better when higher.
        higher_is_better = record.get("higher_is_better", "/s" in record["unit"])
        figures[Figure(record["name"], record["unit"], higher_is_better)] = record["value"]
    figures[Figure(f"{name}.py", "CPU s", higher_is_better=False)] = round(usage.ru_utime + usage.ru_stime, 2)
    return figures


def median(rounds: list[dict[Figure, float]], figure: Figure) -> float | None:
    """Return the median of a figure, or None if the commit does not report it."""
    return statistics.median(figures[figure] for figures in rounds) if figure in rounds[0] else None


def summarize(first: list[dict[Figure, float]], second: list[dict[Figure, float]]) -> list[tuple]:
    """Return the name, unit, both medians and median speedup of each figure, given the rounds of two commits."""
    rows = []
    for figure in first[0] | second[0]:
        # The two values of one round were measured under the most similar conditions.
        pairs = [(before.get(figure), after.get(figure)) for before, after in zip(first, second, strict=True)]
        ratios = [after / before for before, after in pairs if before and after]
        speedup = None
        if ratios:
            ratio = statistics.median(ratios)
            speedup = round(ratio if figure.higher_is_better else 1 / ratio, 2)
        rows.append((figure.name, figure.unit, median(first, figure), median(second, figure), speedup))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", help="the commit to compare with")
    parser.add_argument("second", help="the commit to evaluate")
    parser.add_argument("benchmarks", nargs="+", help="names of scripts in this folder, each quoted with its options")
    parser.add_argument("--rounds", type=int, default=3, help="runs per commit; the first also compiles (default: 3)")
    parser.add_argument(
        "--cpu-clock",
        action="store_true",
        help="run both commits at once, and time them by their CPU seconds; this ignores waiting and GPUs",
    )
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")

    rows = []
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(2 if options.cpu_clock else 1) as executor:
        first, second = Path(folder, "first"), Path(folder, "second")
        check_out(options.first, first)
        check_out(options.second, second)

        for benchmark in options.benchmarks:
            rounds = {first: [], second: []}
            for index in range(options.rounds):
                # Alternate the order, so that a drifting load favors neither commit.
                trees = (second, first) if index % 2 else (first, second)
                runs = {tree: executor.submit(measure, tree, benchmark, options.cpu_clock) for tree in trees}
                for tree, run in runs.items():
                    figures = run.result()
                    rounds[tree].append(figures)
                    values = ", ".join(f"{value} {figure.unit}" for figure, value in figures.items())
                    log(f"{benchmark}, {tree.name} commit: {values}")
            rows += summarize(rounds[first], rounds[second])

    print(tabulate(rows, headers=["figure", "unit", options.first, options.second, "speedup"]))


if __name__ == "__main__":
    main()
