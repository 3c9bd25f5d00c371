"""``train``: trains an experiment by its name, or by a specification, and continues an interrupted training."""

import argparse
import json
from pathlib import Path

from pipeline_lib.orchestration.by_name import add_run_arguments

HELP = "train an experiment, or a network as a specification says"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_run_arguments(
        parser,
        "a TrainingSpec",
        "change values for this once: the experiment's (recipe.steps=20, objective.weight=1, model.options.KEY=…), or "
        "the configuration's (experiments.NAME.KEY=…, hardware.device=cpu)",
    )
    parser.add_argument(
        "--overfit",
        type=int,
        metavar="N",
        help="train on the first N videos alone, again and again: a network that cannot learn these has a fault",
    )
    parser.add_argument(
        "--activation-checkpointing",
        choices=("auto", "always", "never"),
        default="auto",
        help="with --specification: hardware.activation_checkpointing, which is no part of it",
    )
    parser.add_argument(
        "--care",
        metavar="JSON",
        default="{}",
        help="with --specification: save_every_minutes, keep_checkpoints and max_skipped_steps of the recipe, no "
        "part of it",
    )
    parser.add_argument(
        "--output",
        type=Path,
        help="folder to write (default: the run's, but with --set or --overfit a folder below trials/ in the root)",
    )


def run(options: argparse.Namespace) -> int:
    import os
    import sys

    from pipeline_lib.config.job_specs import TrainingSpec
    from pipeline_lib.orchestration.by_name import named_run
    from pipeline_lib.training.train import train
    from pipeline_lib.utils.errors import UserError

    if options.overfit is not None and options.overfit < 1:
        raise UserError(f"--overfit {options.overfit}: at least 1 video is wanted.")
    root, output = options.root, options.output
    if options.specification is not None:
        if root is None or output is None:
            raise UserError("--specification needs --root and --output.")
        specification = TrainingSpec.model_validate_json(options.specification)
        hardware = specification.hardware.model_copy(
            update={"activation_checkpointing": options.activation_checkpointing}
        )
        recipe = specification.recipe.model_copy(update=json.loads(options.care))
        specification = specification.model_copy(update={"hardware": hardware, "recipe": recipe})
    else:
        chosen, layout = named_run(options, options.set)
        specification, root = chosen.training, layout.root
        _, split, seed = chosen.place
        is_trial = bool(options.set) or options.overfit is not None
        output = output or (layout.trial if is_trial else layout.experiment)(options.experiment, split, seed)
        print(f"{chosen} → {output}", file=sys.stderr)
    if specification.hardware.deterministic:
        # Without it cuBLAS may sum in another order each time; it reads it when it starts.
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    return train(specification, root, output, options.loader_workers, options.overfit)
