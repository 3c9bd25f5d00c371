"""``results``: the result table of a target, and where its report lies."""

import argparse
import json
from pathlib import Path
from typing import TYPE_CHECKING

from pipeline_lib.orchestration.by_name import add_configuration_arguments, output_root, plan_of

if TYPE_CHECKING:
    from pipeline_lib.artifacts.layout import Layout
    from pipeline_lib.orchestration.plan import Plan

HELP = "print the result table of a target and where its report lies"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", help="a target, a table such as d3d_table2, an experiment, or selected")
    add_configuration_arguments(parser)
    parser.add_argument("--root", type=Path, help="output root (default: the configuration's)")
    parser.add_argument(
        "--runs", action="store_true", help="print a line of JSON for each run instead: figures, curves, mistakes"
    )


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.config.root import SELECTED
    from pipeline_lib.report.collect import collect
    from pipeline_lib.report.run_records import run_records

    plan = plan_of(options)
    target, layout = plan.selected if options.target == SELECTED else options.target, output_root(options, plan)
    if options.runs:
        for record in run_records(collect(plan.report(target), layout.root)):
            print(json.dumps(record))
    else:
        print_results(plan, target, layout)
    return 0


def print_results(plan: "Plan", target: str, layout: "Layout") -> None:
    from pipeline_lib.report.collect import collect
    from pipeline_lib.report.compare import compare
    from pipeline_lib.report.costs import costs_text
    from pipeline_lib.report.paper_tables.build import paper_text, paper_views
    from pipeline_lib.report.results_table import differences_text, results_text

    report = collect(plan.report(target), layout.root)
    for view in paper_views(report):
        print(paper_text(view) + "\n")
    print(results_text(report))
    differences = differences_text(compare(report))
    if differences:
        print(f"\n{differences}")
    costs = costs_text(report)
    if costs:
        print(f"\n{costs}")
    page = layout.report(target)
    print(f"\nReport: {page if page.is_file() else f'{page} (not yet written: snakemake writes it)'}")
