"""``flowdistill generate``: make a generated dataset's videos and lists."""

import argparse
from pathlib import Path

HELP = "make the videos and lists of a generated dataset"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--specification", required=True, help="ManifestSpec as JSON")
    parser.add_argument("--output", required=True, type=Path, help="folder of the videos and lists")
    parser.add_argument("--threads", type=int, default=1, help="videos made at a time")
    parser.add_argument("--flow", action="store_true", help="also write the true flow of every frame pair")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.config.job_specs import ManifestSpec
    from pipeline_lib.data.synthetic.stage import generate
    from pipeline_lib.utils.errors import UserError

    specification = ManifestSpec.model_validate_json(options.specification)
    if specification.dataset.generated is None:
        raise UserError(
            f"dataset {specification.name}: format `generated` needs a section `generated` (family, num_train, …); "
            "an empty one takes the defaults"
        )
    if options.threads < 1:
        raise UserError(f"--threads {options.threads}: must be at least 1")
    generate(specification.name, specification.dataset.generated, options.output, options.threads, options.flow)
    return 0
