"""``features``: what a trained network's endpoints say of every video of a list, with a map of the videos."""

import argparse
from pathlib import Path

from pipeline_lib.orchestration.by_name import add_run_arguments, named_protocol

HELP = "store a network's pooled features of every video, and their t-SNE: features.parquet"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_run_arguments(parser, "a FeaturesSpec")
    parser.add_argument(
        "--endpoints", nargs="+", metavar="ENDPOINT", help="which (default: the experiment's `features`)"
    )
    parser.add_argument("--protocol", help="whose clips stand for a video (default: the experiment's first)")
    parser.add_argument("--output", type=Path, help="file to write (default: its place below the root)")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.artifacts.layout import Layout
    from pipeline_lib.config.job_specs import FeaturesSpec
    from pipeline_lib.evaluation.features import store_features
    from pipeline_lib.utils.errors import UserError

    if options.specification is not None:
        if options.root is None:
            raise UserError("--specification needs --root.")
        specification = FeaturesSpec.model_validate_json(options.specification)
        layout = Layout(options.root)
    else:
        run, protocol, layout = named_protocol(options, "visualization_protocol")
        specification = run.stored_features(protocol, options.endpoints)
    output = options.output or layout.features(*specification.place)
    widths = store_features(specification, layout.root, output, options.loader_workers)
    print(f"{output}: {', '.join(f'{name} ({width})' for name, width in widths.items())}")
    return 0
