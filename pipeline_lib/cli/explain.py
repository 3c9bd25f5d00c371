"""``explain``: where a trained network looks in a few videos of its dataset, which a report shows."""

import argparse
from pathlib import Path

from pipeline_lib.orchestration.by_name import add_run_arguments, named_evaluation

HELP = "Grad-CAM of a few validation videos, for the report: gradcam.json (of any video: gradcam)"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_run_arguments(parser, "an EvaluationSpec")
    parser.add_argument("--protocol", help="whose clips and crops are taken (default: the experiment's first)")
    parser.add_argument("--output", type=Path, help="file to write (default: its place below the root)")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.inference.gradcam.stage import explain

    specification, layout = named_evaluation(options)
    output = options.output or layout.gradcam(*specification.place)
    for one in explain(specification, layout.root, output, options.loader_workers):
        found = f"{one.cam.class_name} ({100 * one.cam.probability:.1f} %) at {one.cam.endpoint}"
        print(f"{one.id}, {', '.join(one.labels)}: {found}")
    return 0
