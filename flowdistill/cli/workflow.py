"""Run the workflow, estimate its cost, and print its results."""

import json
import logging
import math
import os
import shlex
import textwrap
from contextlib import chdir
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Argument, Context, Option

from flowdistill.cli import common
from flowdistill.runs.layout import FUSION_REPORT, FUSION_RESULTS, is_run
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.suggestions import suggest

if TYPE_CHECKING:
    from flowdistill.runs.distill_folder import DistillFolder
    from pipeline_lib.orchestration.plan import Plan

logger = logging.getLogger(__name__)


def run(
    context: Context,
    target: Annotated[
        str,
        Argument(
            help="A target (demo), one stage (demo/flow), an experiment, a result file, or a folder of `distill`."
        ),
    ],
    options: Annotated[
        list[str] | None, Argument(help="Options for the workflow and for Snakemake. Put them after TARGET.")
    ] = None,
) -> int:
    """Run the workflow for a target and print its results.

    Finished work is reused, so the same command also resumes an interrupted run.
    You can add Snakemake's options after the target. These are the most common:

    --cores N          Use N CPU cores instead of all.
    --device DEVICE    Compute on `cpu` or `cuda`.
    --dry-run          Show which stages would run, and why. Add -p to list every job.
    --configfile FILE  Read settings from one or more files.
    --set KEY=VALUE    Override one setting. Can be repeated.
    --profile NAME     Submit the jobs to a cluster, as in --profile slurm.
    --forcerun RULE    Recompute a stage even if it is up to date.
    --touch            Keep the results after a code edit that does not affect them.
    """
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.workflow.terminal import check_snakemake_options, run_workflow
    from pipeline_lib.orchestration.load_config import find_project
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.runtime.flags import (
        combine_list_options,
        read_flags,
        remember_config_options,
        split_config_options,
    )

    if {"-h", "--help"} & set(options or ()):
        print(context.get_help())
        return 0
    if options and not options[0].startswith("-"):
        raise UserError(f"`run` takes one target, but got `{target}` and `{options[0]}`.")

    parsed, changes, forwarded = split_config_options(options or [])
    check_snakemake_options(forwarded, "run")
    folder = DistillFolder.find(target)
    if folder is not None:
        return run_folder(folder, *folder_options(options or []))

    files = [path.absolute() if parsed.directory else path for path in parsed.configfile]
    project = find_project().absolute()
    if parsed.directory:
        parsed.directory.mkdir(parents=True, exist_ok=True)
        os.chdir(parsed.directory)

    # Validate here first: these errors can name the config file, which the Snakefile does not know.
    plan = load_plan(project, files, changes, requested=[target])
    # Snakemake keeps only the last of repeated options.
    forwarded = combine_list_options(forwarded)
    if files:
        forwarded += ["--configfile", *map(str, files)]
    if parsed.directory:
        # The commands that the workflow suggests have to work from the user's folder.
        forwarded += ["--directory", str(Path.cwd())]
    if changes:
        forwarded += ["--config", *map("=".join, changes.items())]
    remember_config_options(forwarded)
    # The report of several selected experiments is named after them, but Snakemake knows it as `report`.
    if "+" in target and target == plan.selected:
        target = "report"
    status = run_workflow(project, [target], forwarded)

    target = plan.selected if target == "report" else target
    flags = read_flags(["snakemake", *forwarded])
    if status == 0 and target in plan.report_names and flags.runs_jobs and not flags.is_partial:
        from pipeline_lib.report.terminal import final_summary

        if plan.sources.chosen_presets:
            # The workflow may have chosen another preset for a cluster, and has stored it in the output folder.
            plan = load_plan(project, files, changes, requested=[target])
        print(f"\n{final_summary(plan.report(target), plan.layout)}")
    return status


def folder_options(words: list[str]) -> tuple[list[Path], list[str], list[str]]:
    """Split the options of a run in a folder of ``distill`` into config files, settings and options for Snakemake."""
    from pipeline_lib.orchestration.load_config import of_snakemake
    from pipeline_lib.orchestration.runtime.flags import combine_list_options, split_config_options

    parsed, changes, forwarded = split_config_options(words)
    common.reject_options("a folder of `distill`, which is the working folder of its jobs", directory=parsed.directory)
    values, settings = of_snakemake(changes)
    return parsed.configfile, [*map("=".join, values.items()), *settings], combine_list_options(forwarded)


def run_beside_config(configfiles: list[Path], target: str, settings: list[str], options: list[str]) -> int:
    """Run the workflow in the folder of its first configuration file, and return the exit status."""
    from flowdistill.workflow.terminal import run_workflow, with_absolute_profile
    from pipeline_lib.orchestration.load_config import library_project
    from pipeline_lib.orchestration.runtime.flags import combine_list_options

    options = with_absolute_profile(library_project(), options)
    options += ["--configfile", *(str(path.absolute()) for path in configfiles)]
    if settings:
        options += ["--config", f"set={' '.join(settings)}"]
    # Snakemake keeps its own state in the working folder.
    with chdir(configfiles[0].parent):
        return run_workflow(library_project(), [target], combine_list_options(options))


def run_folder(folder: "DistillFolder", configfiles: list[Path], settings: list[str], options: list[str]) -> int:
    """Run the workflow inside a folder of ``distill``, print its summary, and return the exit status."""
    from pipeline_lib.orchestration.runtime.flags import read_flags

    folder.remember(configfiles, settings)
    plan = folder.plan(configfiles, settings)
    target = folder.target()
    flags = read_flags(["snakemake", *options])

    options = [*options, "--config", f"output={folder.layout.root}"]
    status = run_beside_config([folder.config_file, *configfiles], target, settings, options)

    if status == 0 and target in plan.report_names and flags.runs_jobs and not flags.is_partial:
        # The workflow may have chosen another preset for a cluster.
        plan = folder.plan(configfiles, settings)
        print(f"\n{_publish_results(folder, plan)}")
        for export in folder.stale_exports():
            print(f"Warning: {export} holds an earlier model. Run `flowdistill export` again to update it.")
    return status


def _publish_results(folder: "DistillFolder", plan: "Plan") -> str:
    """Write the tables of a finished folder of ``distill``, and return the summary for the terminal."""
    from flowdistill.runs.distill_folder import DATASET
    from flowdistill.runs.held_out import HELD_OUT
    from flowdistill.workflow.distill_tables import SPLIT_TABLE, write_tables
    from pipeline_lib.report.distillation import SCREEN_WIDTH
    from pipeline_lib.report.terminal import final_summary

    report = plan.report(folder.target())
    is_trial = plan.layout != folder.layout
    if folder.part or is_trial:
        return final_summary(report, plan.layout)

    write_tables(folder, plan)
    commands = []
    if not plan.configuration.datasets[DATASET].format_entry.folders_of_frames:
        # Without --kind, `fit` would take a table of segments for the events of recordings.
        table = folder.path / SPLIT_TABLE
        commands.append(suggest("fit", table, "--kind", "clips", "-o", folder.path / "fit", with_config=False))
    summary = final_summary(report, plan.layout, folder.path / HELD_OUT, commands)

    config = plan.configuration
    preset = config.distill_presets[config.distillations[DATASET].preset]
    return "\n".join([summary, *textwrap.wrap(preset.final_note, SCREEN_WIDTH)])


def status(
    target: Annotated[
        str | None,
        Argument(
            help="A target, one stage (demo/flow), an experiment, a result file, a folder of `distill`, or download.",
            show_default="the latest run",
        ),
    ] = None,
    as_json: common.AsJson = False,
    *,
    config: common.ResultOptions,
) -> None:
    """Show which stages are done, stale, queued, running or failed.

    It works from any terminal, whether or not a run is active.
    Without a target, it shows the targets of the latest run in the output folder.
    If you started that run in the current folder, its configuration is the default.
    """
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.runtime.flags import split_config_options
    from pipeline_lib.orchestration.runtime.invocations import latest_workflow
    from pipeline_lib.orchestration.status import (
        invocation_paths,
        quick_reruns,
        status_text,
        target_paths,
        workflow_status,
    )

    target = target and config.resolve(target)
    layout = config.layout
    record = None if target else latest_workflow(layout)
    if record is None:
        if not target:
            logger.info(f"No run has been started in {layout.root}, so this shows {config.plan.selected}.")
        reruns = quick_reruns(config.plan_of_results)
        result = workflow_status(reruns, target_paths(reruns, target or "report"))
    else:
        parsed, changes, _ = split_config_options(record.arguments)
        needs_run_settings = not (config.configfiles or config.settings) and bool(parsed.configfile or changes)
        if needs_run_settings and record.was_started_here:
            plan = load_plan(config.project, parsed.configfile, changes).in_layout(layout)
        else:
            plan = config.plan_of_results
        if needs_run_settings and not record.was_started_here:
            logger.warning(
                f"warning: The latest run was started by {record.user} in {record.folder} with its own settings, which "
                f"this table does not use. Pass the same --configfile and --set as in: {shlex.join(record.arguments)}"
            )
        reruns = quick_reruns(plan)
        result = workflow_status(reruns, invocation_paths(reruns, record))

    if as_json:
        common.print_json(asdict(result))
    else:
        print(status_text(result))


def estimate(
    target: common.Target = "report",
    profile: Annotated[Path | None, Option(help="Estimate for this cluster profile: slurm, small or a folder.")] = None,
    cores: Annotated[int | None, Option(min=1, help="Number of local CPU cores to assume.", show_default="all")] = None,
    as_json: common.AsJson = False,
    *,
    config: common.ConfigOptions,
) -> None:
    """Estimate the jobs, disk space, compute time, cores, host memory and reads of a target."""
    from flowdistill.workflow.terminal import find_profile
    from pipeline_lib.orchestration.estimate import Limits, speed_range, workload
    from pipeline_lib.orchestration.load_config import find_project
    from pipeline_lib.utils.text import text_table

    common.reject_options("--profile", cores=profile and cores)
    requested = target
    target = config.resolve(target)
    plan = config.plan
    hardware = plan.configuration.hardware
    target = plan.report_name(target)
    limits = Limits.of_profile(find_profile(find_project(), profile)) if profile else Limits.of_machine(cores, hardware)
    if limits.has_cluster_gpus and hardware.device == "auto" and plan.sources.chosen_presets:
        # `preset: auto` has looked for a GPU on this machine, whereas the workflow counts those of the cluster.
        config = replace(config, settings=[*(config.settings or ()), "hardware.device=cuda"])
        config.resolve(requested)
        plan = config.plan

    bounds, assumption = speed_range(plan, limits)
    on_gpu = bounds[0] is not None

    keys = ("gigabytes", "cpu_hours", "gpu_hours", "days")
    rows = []
    for stages in zip(*(workload(plan, target, speeds) for speeds in bounds), strict=True):
        fast, slow = (asdict(stage) | {"days": limits.days(stage)} for stage in stages)
        del fast["recipe"], fast["sample_bytes"]
        fast["needs"] = [needs._asdict() for needs in map(limits.needs, stages) if needs]
        fast["gpus_per_job"] = limits.placement(stages[0]).gpus if stages[0].gpu_hours else 0
        if fast["gpus_per_job"] > 1:
            fast["basis"] += f", on {fast['gpus_per_job']} GPUs"
        rows.append(fast | {key: [fast[key], slow[key]] for key in keys})
    if as_json:
        common.print_json(rows)
        return

    trainings = [row for row in rows if row["needs"]]
    totals = {}
    for key in keys:
        low = sum(row[key][0] or 0 for row in rows)
        high = sum(row[key][1] or 0 for row in rows)
        totals[key] = [low, high]
    rows.append({"stage": "total", "what": "", "basis": "", "jobs": sum(row["jobs"] for row in rows), **totals})

    cells = []
    for row in rows:
        ranges = [_format_range(row[key]) for key in keys]
        cells.append([row["stage"], row["what"], str(row["jobs"]), *ranges, row["basis"]])
    print(text_table(("stage", "name", "jobs", "GB", "CPU hours", "GPU hours", "days", "basis"), cells, left=(0, 1, 7)))
    if trainings:
        print(f"\nTo keep its GPUs busy, each training job needs:\n{_training_needs(trainings)}")

    print(f"\nDays assume {limits.about}. Stages run one after another, and the jobs within a stage run in parallel.")
    print(assumption)
    if not on_gpu and hardware.device == "auto":
        print("No usable GPU was found. To estimate for GPUs, add --set hardware.device=cuda.")


def doctor(
    seconds: Annotated[float, Option(min=0, help="How many seconds each GPU measurement should take.")] = 20.0,
    profile: Annotated[
        Path | None, Option(help="Also test communication between nodes by submitting a job with this profile.")
    ] = None,
    *,
    config: common.ConfigOptions,
) -> int:
    """Check the installation and the GPUs.

    The measured GPU speed is saved for `estimate`. The exit status is 1 if a check fails.
    """
    import torch

    from flowdistill.workflow.doctor import Doctor
    from pipeline_lib.artifacts.checksums import write_checked_json

    plan = config.plan
    checks = Doctor(plan, seconds, profile)
    status = 0
    for name, outcome, finding in checks.run():
        print(f"{outcome:8}{name:14}{finding}", flush=True)
        status |= outcome == "FAILED"
    # A run on a login node must not replace the rates of a GPU node.
    if checks.device.type == "cuda":
        write_checked_json(plan.layout.speeds(), {"gpu": torch.cuda.get_device_name(), "rates": checks.rates})
        print(f"\n`{suggest('estimate')}` now uses these rates ({plan.layout.speeds()}).")
    return status


def _training_needs(rows: list[dict[str, Any]]) -> str:
    """Format the GPUs and the other needs of the estimate's training rows as a table."""
    from pipeline_lib.utils.text import text_table

    cells = []
    for row in rows:
        fast, slow = row["needs"]
        ranges = [
            "–".join(f"{value:,}" for value in sorted({math.ceil(slow[key]), math.ceil(fast[key])})) for key in fast
        ]
        cells.append([row["what"], str(row["gpus_per_job"]), *ranges])
    header = ("name", "GPUs", "cores per GPU", "GB of RAM per node", "MB/s from disk", "reads/s")
    return text_table(header, cells, left=(0,))


def _format_range(bounds: list[float | None]) -> str:
    return "–".join(dict.fromkeys(map(_format_number, bounds)))


def _format_number(value: float | None) -> str:
    if value is None:
        return "?"
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.2f}" if value >= 1 else f"{round(value, 4):.2g}"


def results(
    target: Annotated[str, Argument(help="A target, a folder of `distill` or `fit`, a paper table or an experiment.")],
    output: Annotated[Path | None, common.output_option("Write a table to this .csv, .json or .tex file.")] = None,
    rows: Annotated[
        Literal["experiments", "runs", "differences"] | None,
        Option(help="Write one row per experiment, per split and seed, or per comparison.", show_default="experiments"),
    ] = None,
    *,
    config: common.ResultOptions,
) -> None:
    """Print the results of a target or a fit, or write them as a table. There is a warning if a target is stale."""
    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.orchestration.status import stale_warning
    from pipeline_lib.report.collect import collect
    from pipeline_lib.report.export import SUFFIXES, results_file
    from pipeline_lib.report.terminal import results_summary

    if is_run(Path(target)):
        unused = {"project": config.project, "configfile": config.configfiles, "set": config.settings}
        common.reject_options("a folder of `fit`", **unused, root=config.root, rows=rows)
        _results_of_fit(Path(target), output)
        return

    target = config.resolve(target)
    target = config.plan.report_name(target)
    warning = stale_warning(config.plan_of_results, target)
    if output is None:
        if rows is not None:
            raise UserError("--rows requires --output, as in --output results.csv.")
        print(results_summary(config.plan.report(target), config.layout, warning))
        return

    common.check_output(output, SUFFIXES)
    report = collect(config.plan.report(target), config.layout.root)
    write_bytes(output, results_file(report, rows or "experiments", output.suffix).encode())
    print(f"Wrote {output}")
    if warning:
        logger.warning(warning)


def _results_of_fit(run: Path, output: Path | None) -> None:
    """Print the results that ``fit`` has printed, or write a row for each of its compared models."""
    import pandas as pd

    from flowdistill.fitting.report import wrapped
    from flowdistill.fitting.result import FitResult
    from flowdistill.runs.held_out import HELD_OUT
    from flowdistill.runs.options import annotation_files
    from pipeline_lib.artifacts.atomic import write_bytes

    # This checks that the results are complete, and that they belong to the model.
    FitResult.load(run)
    stored = json.loads((run / FUSION_RESULTS).read_bytes())
    if output is None:
        print(f"{wrapped(stored['summary'])}\nReport: {run / FUSION_REPORT}")
        return

    common.check_output(output, (".csv", ".json"), [run / FUSION_RESULTS, run / HELD_OUT, *annotation_files(run)])
    rows = []
    for name, metrics in stored["models"].items():
        low, high = metrics.pop("interval", (None, None))
        rows.append({"name": name, "is_saved": name == stored["final"], **metrics, "low": low, "high": high})
    text = pd.DataFrame(rows).to_csv(index=False) if output.suffix == ".csv" else json.dumps(rows, indent=1)
    write_bytes(output, text.encode())
    print(f"Wrote {output}")
