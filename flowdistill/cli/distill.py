"""Run D3D's comparison on a user's dataset with one command."""

import logging
import tempfile
from pathlib import Path
from typing import Annotated, Any, Literal

from typer import Argument, Context, Option

from flowdistill.cli import common, workflow
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def distill(
    context: Context,
    source: Annotated[
        Path,
        Argument(metavar="VIDEOS", help="A folder with one subfolder per class, or a CSV with `path` and `label`."),
    ],
    output: Annotated[Path, common.output_option("The folder for the configuration and the results.")],
    videos: Annotated[
        Path | None, Option(metavar="FOLDER", help="The folder of a table's videos.", show_default="the table's")
    ] = None,
    preset: Annotated[
        Literal["gpu", "small"] | None,
        Option(help="Fine-tune pretrained networks, or train small ones.", show_default="gpu if there is one"),
    ] = None,
    model: Annotated[
        str | None, Option(help="The network of both streams, from `list models`.", show_default="the preset's")
    ] = None,
    init_from: Annotated[
        str | None,
        Option(help="A checkpoint file, a name from `weights list`, or `random`.", show_default="the preset's"),
    ] = None,
    distill_weight: Annotated[
        str | None,
        Option(
            metavar="λ,…",
            help="The weight of the distillation loss. A list such as 1,10 trains several.",
            show_default="1",
        ),
    ] = None,
    seeds: Annotated[
        str | None, Option(metavar="SEED,…", help="Train every model once for each seed.", show_default="0")
    ] = None,
    two_phase: Annotated[
        bool | None,
        Option("--two-phase/--no-two-phase", help="Also train a student by two-phase distillation.", show_default="no"),
    ] = None,
) -> int:
    """Train a flow teacher, an RGB baseline and a D3D student, and compare them.

    This writes OUTPUT/distill.yaml and runs its target with Snakemake.
    If the file exists, your edits are kept, and only the options that you pass are changed.
    Finished work is reused, so the same command also resumes an interrupted run.

    Other options are passed on to `flowdistill run`, such as --dry-run, --cores N, --profile slurm and --set KEY=VALUE.
    """
    from flowdistill.workflow.distill_config import DATASET, FILE_NAME, TARGET, updated_config, write_config
    from pipeline_lib.config.experiments import is_checkpoint_file
    from pipeline_lib.datasets.annotation_files import read_listing
    from pipeline_lib.datasets.schema import TEST
    from pipeline_lib.orchestration.plan import load_plan

    if context.args and not context.args[0].startswith("-"):
        raise UserError(f"Unexpected argument `{context.args[0]}`. Separate several values with commas, as in 1,10.")
    if init_from is not None and is_checkpoint_file(init_from):
        init_from = str(Path(init_from).expanduser().absolute())
    options = {
        "preset": preset,
        "model": model and {"name": model},
        "init_from": init_from,
        "distill_weight": _numbers("--distill-weight", distill_weight, float),
        "seeds": _numbers("--seeds", seeds, int),
        "two_phase": two_phase,
    }
    settings = {key: value for key, value in options.items() if value is not None}
    text = updated_config(output, source, videos, settings)

    # A mistaken option must not stay in the file, where it would make the next command fail too.
    on_cluster = any(word.startswith("--profile") for word in context.args)
    with tempfile.TemporaryDirectory() as scratch:
        draft = write_config(Path(scratch), text)
        try:
            plan = load_plan(None, [draft], requested=[TARGET], on_gpu_cluster=on_cluster)
            plan.datasets_behind(TARGET)
        except UserError as error:
            raise UserError(str(error).replace(str(draft), str(output / FILE_NAME))) from None

    if ("distillations", DATASET, "subset") not in plan.sources.origins:
        listing = read_listing(plan.configuration.datasets[DATASET])
        if any(TEST in video.subsets for video in listing.videos):
            text = updated_config(output, source, videos, settings | {"subset": TEST})

    path = write_config(output, text)
    logger.info(f"The configuration is in {path}.")
    return workflow.run(context, TARGET, ["--configfile", str(path.absolute()), *context.args])


def _numbers(option: str, text: str | None, kind: type[int | float]) -> list[Any] | None:
    if text is None:
        return None
    try:
        return [kind(word) for word in text.split(",")]
    except ValueError:
        example = "0,1,2" if kind is int else "0.5,1,10"
        raise UserError(f"{option} {text}: expected numbers that are separated by commas, as in {example}.") from None
