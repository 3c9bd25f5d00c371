"""Configure, run and summarize the workflow."""

import argparse
import json
import logging
import os
import re
import shlex
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from typer import Argument, Context, Option

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.cli import common
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.orchestration.plan import Plan

logger = logging.getLogger(__name__)

Teacher = Literal["flow", "tvl1", "farneback", "raft"]


def init(
    folder: Annotated[Path, Argument(help="Videos in a folder per class, or with a CSV (path, label, group).")],
    output: Annotated[Path, common.output_option("Config file to write, such as my.yaml.")],
    csv: Annotated[Path | None, Option("--list", help="CSV of the videos.", show_default="searched for")] = None,
    name: Annotated[str | None, Option(help="Dataset and target name.", show_default="the folder's")] = None,
    teacher: Annotated[Teacher, Option(help="Input of the teacher; `flow` is TV-L1.")] = "flow",
    init_from: Annotated[
        str, Option(help="Initial weights of the student: random, imagenet, or pretrained ones (torchvision/s3d).")
    ] = "random",
    force: Annotated[bool, Option("--force", help="Overwrite an existing file.")] = False,
    project: common.Project = None,
) -> None:
    """Write a config for a folder of your own videos."""
    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.config.load import find_project
    from pipeline_lib.config.root import SELECTED
    from pipeline_lib.config.validate import RULES
    from pipeline_lib.orchestration.autoconfig.render import is_text, name_for, names_of, overlay_text
    from pipeline_lib.orchestration.autoconfig.scan import look, measure, motion_quantile
    from pipeline_lib.orchestration.autoconfig.suggest import Machine, networks_for, propose
    from pipeline_lib.orchestration.estimate import Speeds, workload
    from pipeline_lib.orchestration.plan import load_plan

    if output.is_dir() or (output.exists() and not force):
        raise UserError(f"--output {output} exists. Choose another file, or overwrite a file with --force.")
    machine = Machine.here()
    networks_for(init_from, machine)  # Fail before the slow measurement.
    config = load_plan(project).configuration
    sections = ("datasets", "frame_formats", "motions", "recipes", "experiments", "targets", "tables")
    taken = {SELECTED, *RULES, *(key for section in sections for key in getattr(config, section))}
    name = name or name_for(folder, taken)
    if not re.fullmatch(r"\w+", name, re.ASCII):
        raise UserError(f"--name {name}: use only letters, digits and underscores.")
    if not is_text(name):
        raise UserError(f"--name {name}: YAML would read this as a number or a date. Begin with a letter.")
    if clashes := sorted(taken & set(names_of(name))):
        raise UserError(f"--name {name}: the configuration has {clashes[0]} already. Choose another name.")

    scan = look(folder, csv)
    logger.info(f"Measuring a sample of {len(scan.videos)} videos. This takes about a minute.")
    stats, samples = measure(scan, machine.num_cores)
    suggestion = propose(
        scan,
        stats,
        lambda side, fps: motion_quantile(samples, side, fps, machine.num_cores),
        teacher,
        init_from,
        machine,
    )
    text = overlay_text(name, scan, stats, suggestion, machine, output, project or find_project())
    previous = output.read_bytes() if output.exists() else None
    write_bytes(output, text.encode())
    try:
        plan = load_plan(project, [output])
        plan.datasets_behind(name)
    except UserError:
        # It conflicts with the project's config. Do not leave an invalid file behind.
        output.unlink() if previous is None else write_bytes(output, previous)
        raise

    grouping = scan.grouping or ("split as given" if scan.is_presplit else "none")
    print(
        f"{len(scan.videos)} videos of {len(scan.classes)} classes: {scan.count('train')} training, "
        f"{scan.count('validation')} validation; grouping: {grouping}"
    )
    if scan.dataset.annotations:
        print(f"annotations: {', '.join(map(str, scan.dataset.annotations.values()))}")
    if scan.skipped:
        print(f"skipped: {', '.join(f'{count} × {reason}' for reason, count in scan.skipped.items())}")
    print(
        f"short side {suggestion.short_side} px, {suggestion.num_frames} frames per clip, {suggestion.steps} steps, "
        f"batch size {suggestion.batch}, {suggestion.num_shards} shard(s); {machine}"
    )
    if not machine.has_gpu:
        stages = [stage for stage in workload(plan, name, Speeds()) if stage.stage == "training"]
        hours = sum(stage.cpu_hours or 0.0 for stage in stages) / machine.num_cores
        print("training takes about " + (f"{max(1, round(60 * hours))} min" if hours < 2 else f"{hours:.1f} hours"))
    print(f"\nWrote {output}, with the reason for each value. Next{f', in {project}' if project else ''}:\n")
    print(f"  flowdistill run report --configfile {shlex.quote(str(output))}")
    print(f"  flowdistill predict VIDEO --experiment d3d_{name} --root {plan.layout.root}")
    print(f"\nThe report will be {plan.layout.report(name)}.")


def run(
    context: Context,
    target: Annotated[str, Argument(help="A target such as demo, an experiment, or the path of a result.")],
    options: Annotated[list[str] | None, Argument(help="--configfile FILE and Snakemake's other options.")] = None,
) -> int:
    """Run the workflow for a target and print its results."""
    from pipeline_lib.config.load import find_project
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.terminal import run_workflow, runs_jobs

    if {"-h", "--help"} & set(options or ()):
        print(context.get_help())
        return 0
    # These are Snakemake's options, so they are parsed as Snakemake parses them.
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--configfile", "--configfiles", nargs="+", action="extend", default=[], type=Path)
    parser.add_argument("--config", "-C", nargs="+", action="extend", default=[])
    parser.add_argument("--directory", "-d", type=Path)
    parsed, forwarded = parser.parse_known_args(options or [])
    files = [path.absolute() if parsed.directory else path for path in parsed.configfile]
    project = find_project().absolute()
    if parsed.directory:
        parsed.directory.mkdir(parents=True, exist_ok=True)
        os.chdir(parsed.directory)
    # Validate here first: these errors can name the config file, which the Snakefile does not know.
    plan = load_plan(project, files, dict(setting.partition("=")[::2] for setting in parsed.config))
    # Snakemake keeps only the last of repeated options.
    for option, values in (("--configfile", files), ("--config", parsed.config)):
        forwarded += [option, *map(str, values)] if values else []
    status = run_workflow(project, [target], forwarded)
    target = plan.selected if target == "report" else target
    is_partial = not runs_jobs(forwarded) or {"--until", "-U", "--omit-from", "-O"} & set(forwarded)
    if status == 0 and target in plan.report_names and not is_partial:
        print()
        _print_results(plan, target, plan.layout)
    return status


def estimate(
    target: common.Target = "selected",
    profile: Annotated[Path | None, Option(help="Snakemake profile (profiles/slurm) whose limits apply.")] = None,
    cores: Annotated[int | None, Option(help="CPU cores, without --profile.", show_default="all")] = None,
    gpu_teraflops: Annotated[float | None, Option(help="Training throughput of one GPU, such as 150.")] = None,
    gpu_pairs: Annotated[float | None, Option(help="Flow throughput of one GPU, in 340×256 pairs per second.")] = None,
    core_gigaflops: Annotated[float, Option(help="Training throughput of one CPU core.")] = 20.0,
    as_json: common.AsJson = False,
    project: common.Project = None,
    configfiles: common.ConfigFiles = None,
    settings: common.Settings = None,
) -> None:
    """Estimate the jobs, disk space and compute time of a target."""
    from pipeline_lib.orchestration.estimate import Speeds, workload
    from pipeline_lib.orchestration.limits import Limits
    from pipeline_lib.utils.text import text_table

    numbers = {"cores": cores, "gpu-teraflops": gpu_teraflops, "gpu-pairs": gpu_pairs, "core-gigaflops": core_gigaflops}
    for option, value in numbers.items():
        if value is not None and not value > 0:
            raise UserError(f"--{option} {value:g}: expected a positive number.")
    common.reject_options("--profile", cores=profile and cores)
    plan = common.read_plan(project, configfiles, settings)
    hardware = plan.configuration.hardware
    stages = workload(plan, common.resolve_target(plan, target), Speeds(gpu_teraflops, gpu_pairs, core_gigaflops))
    limits = Limits.of_profile(profile) if profile else Limits.of_machine(cores, hardware)
    for stage in stages:
        stage.days = limits.days(stage)
    rows = [asdict(stage) for stage in stages]
    if as_json:
        common.print_json(rows)
        return
    keys = ("gigabytes", "cpu_hours", "gpu_hours", "days")
    totals = {key: sum(row[key] or 0 for row in rows) for key in ("jobs", *keys)}
    cells = [
        [row["stage"], row["what"], str(row["jobs"]), *(_format_number(row[key]) for key in keys), row["basis"]]
        for row in [*rows, {"stage": "total", "what": "", "basis": "", **totals}]
    ]
    print(text_table(("stage", "name", "jobs", "GB", "CPU hours", "GPU hours", "days", "basis"), cells, left=(0, 1, 7)))
    if hardware.device != "cpu" and gpu_teraflops is None:
        print("\nTraining is estimated for CPUs. For GPUs, pass --gpu-teraflops (and --gpu-pairs for flow).")
    print(f"Days assume {limits.about}. Rows run in sequence, and the jobs of a row in parallel.")


def _format_number(value: float | None) -> str:
    if value is None:
        return "?"
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}" if value >= 1 else f"{round(value, 4):.2g}"


def results(
    target: common.Target,
    runs: Annotated[bool, Option("--runs", help="Print one JSON line per run: metrics, curves, errors.")] = False,
    project: common.Project = None,
    configfiles: common.ConfigFiles = None,
    settings: common.Settings = None,
    root: common.ConfigRoot = None,
) -> None:
    """Print a target's results and the path of its report."""
    from pipeline_lib.report.collect import collect, run_records

    plan = common.read_plan(project, configfiles, settings)
    target, layout = common.resolve_target(plan, target), common.output_layout(plan, project, root)
    if runs:
        for record in run_records(collect(plan.report(target), layout.root)):
            print(json.dumps(record))
    else:
        _print_results(plan, target, layout)


def _print_results(plan: "Plan", target: str, layout: Layout) -> None:
    from pipeline_lib.data.manifest.findings import findings_text
    from pipeline_lib.report.collect import collect
    from pipeline_lib.report.compare import compare
    from pipeline_lib.report.costs import costs_text
    from pipeline_lib.report.paper_tables.build import paper_text, paper_views
    from pipeline_lib.report.results_table import differences_text, results_text

    report, page = collect(plan.report(target), layout.root), layout.report(target)
    tables = [*map(paper_text, paper_views(report)), results_text(report), differences_text(compare(report))]
    checks = [findings_text(dataset.findings, f"Data checks of {dataset.name}") for dataset in report.datasets]
    print("\n\n".join(filter(None, [*checks, *tables, costs_text(report)])))
    print(f"\nReport: {page}" + ("" if page.is_file() else " (not yet written: `flowdistill run` writes it)"))
