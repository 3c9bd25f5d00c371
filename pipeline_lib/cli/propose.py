"""``propose``: where somebody may be at the keyframes of a shard's videos."""

import argparse
from pathlib import Path

HELP = "make the table of proposals of one shard: the boxes in which a detector looks for actions"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--specification", required=True, help="ProposalsSpec as JSON")
    parser.add_argument("--frames", required=True, type=Path, help="frames shard to read (.h5)")
    parser.add_argument("--manifest", required=True, type=Path, help="folder of the dataset's manifest")
    parser.add_argument("--output", required=True, type=Path, help="table to write (.parquet)")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.config.job_specs import ProposalsSpec
    from pipeline_lib.tasks.detection.proposals import propose

    specification = ProposalsSpec.model_validate_json(options.specification)
    propose(specification, options.frames, options.manifest, options.output)
    return 0
