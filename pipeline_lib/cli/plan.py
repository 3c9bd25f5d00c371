"""``plan``: what a target will cost."""

import argparse
import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pipeline_lib.orchestration.by_name import add_configuration_arguments, plan_of

HELP = "estimate a target's jobs, disk, CPU and GPU hours per stage, and the days that a profile needs"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("overlays", nargs="*", type=Path, metavar="CONFIGFILE", help="overlays, as given to snakemake")
    parser.add_argument(
        "--target", help="a target, a table such as d3d_table2 or an experiment (default: what `select` names)"
    )
    add_configuration_arguments(parser)
    parser.add_argument("--profile", type=Path, help="a profile, e.g. profiles/slurm: its limits give the days")
    parser.add_argument(
        "--cores", type=int, default=None, help="cores of this machine (default: all; not with --profile)"
    )
    parser.add_argument(
        "--gpu-teraflops", type=float, help="what a training reaches on one GPU (10¹² operations/s, e.g. 150)"
    )
    parser.add_argument("--gpu-pairs", type=float, help="pairs of 340×256 per second of flow on one GPU")
    parser.add_argument("--core-gigaflops", type=float, default=20.0, help="what a training reaches on one core")
    parser.add_argument("--json", action="store_true", help="print a list of objects instead of the table")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.orchestration.estimate import Speeds, workload
    from pipeline_lib.orchestration.limits import Limits
    from pipeline_lib.utils.errors import UserError

    for name in ("cores", "gpu_teraflops", "gpu_pairs", "core_gigaflops"):
        value = getattr(options, name)
        if value is not None and not value > 0:
            raise UserError(f"--{name.replace('_', '-')} {value:g}: give more than 0.")
    for path in options.overlays:
        if not path.suffix and not path.exists():
            raise UserError(f"{path}: there is no such configuration file. A target is named by --target {path}.")
    options.configfile = [*options.overlays, *options.configfile]
    plan = plan_of(options)
    # What the target `report` covers.
    target = options.target or plan.selected
    speeds = Speeds(options.gpu_teraflops, options.gpu_pairs, options.core_gigaflops)
    stages = workload(plan, target, speeds)
    hardware = plan.configuration.hardware
    limits = Limits.of_profile(options.profile) if options.profile else Limits.of_machine(options.cores, hardware)
    for stage in stages:
        stage.days = limits.days(stage)
    rows = [asdict(stage) for stage in stages]
    if options.json:
        print(json.dumps(rows, indent=1, ensure_ascii=False))
        return 0
    _print(rows)
    gpu_known = speeds.gpu_teraflops is not None
    if plan.configuration.hardware.device != "cpu" and not gpu_known:
        print("\nTrainings are counted on CPU cores: --gpu-teraflops (and --gpu-pairs for flow) counts them on GPUs.")
    print(
        f"Days: {limits.about}; one line after the other, the jobs of a line side by side as far as the limits allow."
    )
    return 0


def _print(rows: list[dict[str, Any]]) -> None:
    from pipeline_lib.utils.text import text_table

    head = ("stage", "what", "jobs", "GB", "CPU hours", "GPU hours", "days", "from")

    def number(value: float | None) -> str:
        if value is None:
            return "?"
        return f"{value:,.0f}" if value >= 100 else f"{value:.2f}" if value >= 1 else f"{round(value, 4):.2g}"

    def total(key: str) -> float:
        return float(sum(row[key] or 0 for row in rows))

    cells: list[tuple[str, ...]] = []
    for row in rows:
        figures = tuple(number(row[key]) for key in ("gigabytes", "cpu_hours", "gpu_hours", "days"))
        cells.append((row["stage"], row["what"], str(row["jobs"]), *figures, row["basis"]))
    sums = tuple(number(total(key)) for key in ("gigabytes", "cpu_hours", "gpu_hours", "days"))
    cells.append(("all", "", str(int(total("jobs"))), *sums, ""))
    print(text_table(head, cells, left=(0, 1, 7)))
