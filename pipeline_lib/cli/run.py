"""``run``: run the workflow for a target, with live progress, and print its results."""

import argparse
import os
from pathlib import Path

HELP = "run a target (demo, distill_k400, an experiment, …) in this folder; further options go to Snakemake"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", help="a target, an experiment, or the path of a result")
    parser.add_argument("options", nargs=argparse.REMAINDER, help="--configfile FILE, and Snakemake's other options")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.cli.results import print_results
    from pipeline_lib.config.load import find_project
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.terminal import run_workflow, runs_jobs

    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--configfile", "--configfiles", nargs="+", action="extend", default=[], type=Path)
    parser.add_argument("--config", "-C", nargs="+", action="extend", default=[])
    parser.add_argument("--directory", "-d", type=Path)
    own, others = parser.parse_known_args(options.options)
    files = [path.absolute() if own.directory else path for path in own.configfile]
    project = find_project().absolute()
    if own.directory:
        own.directory.mkdir(parents=True, exist_ok=True)
        os.chdir(own.directory)
    # Checked here first, because these messages can name the file, which the workflow is not told.
    plan = load_plan(project, files, dict(setting.partition("=")[::2] for setting in own.config))
    # Snakemake keeps only the last of repeated options.
    for option, values in (("--configfile", files), ("--config", own.config)):
        others += [option, *map(str, values)] if values else []
    status = run_workflow(project, [options.target], others)
    target = plan.selected if options.target == "report" else options.target
    is_partial = not runs_jobs(others) or {"--until", "-U", "--omit-from", "-O"} & set(others)
    if status == 0 and target in plan.report_names and not is_partial:
        print()
        print_results(plan, target, plan.layout)
    return status
