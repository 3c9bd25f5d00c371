"""Run D3D's comparison on a user's dataset with one command."""

import logging
import math
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Argument, Context, Option

from flowdistill.cli import common, workflow
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from flowdistill.runs.distill_folder import DistillFolder
    from pipeline_lib.config.data import DatasetConfig
    from pipeline_lib.orchestration.plan import Plan

logger = logging.getLogger(__name__)

_ONE_RUN_KEYS = ("trial", "time_limit_minutes", "after_code_edit", "allow_data_loss")
"""The settings that describe one call instead of the experiment, and are therefore not saved."""


def distill(
    context: Context,
    source: Annotated[
        Path,
        Argument(
            metavar="labels",
            help="A folder of class folders, a CSV of labels or one list per subset, or an earlier output folder.",
        ),
    ],
    output: Annotated[Path | None, common.output_option("The folder for the configuration and the results.")] = None,
    videos: common.VideoFolder = None,
    preset: Annotated[
        Literal["gpu", "small"] | None,
        Option(help="Fine-tune pretrained I3D, or train small networks.", show_default="gpu if there is one"),
    ] = None,
    model: Annotated[
        str | None, Option(help="The network to train, from `list models`.", show_default="the preset's")
    ] = None,
    init_from: Annotated[
        str | None,
        Option(help="A network as `predict` names it, another checkpoint, or `random`.", show_default="the preset's"),
    ] = None,
    epochs: Annotated[
        int | None, Option(min=1, help="The number of epochs of the baseline.", show_default="the preset's")
    ] = None,
    lr: Annotated[float | None, Option(help="The learning rate of the baseline.", show_default="the preset's")] = None,
    batch_size: Annotated[
        int | None, Option(min=2, help="The number of clips per optimizer step.", show_default="the preset's")
    ] = None,
    folds: Annotated[
        int | None, Option(min=1, help="Cross-validate with this many folds. 1 uses a single split.", show_default="1")
    ] = None,
    device: Annotated[
        Literal["auto", "cpu", "cuda"] | None, Option(help="The device to train on.", show_default="auto")
    ] = None,
    distill_weight: Annotated[
        str | None,
        Option(
            metavar="λ,…",
            help="The weight of D3D's loss. A list such as 1,10 trains several.",
            show_default="1",
        ),
    ] = None,
    seeds: Annotated[
        str | None, Option(metavar="SEED,…", help="Train every model once for each seed.", show_default="0")
    ] = None,
    controls: Annotated[
        bool | None,
        Option(
            "--controls/--no-controls",
            help="Also train the student without flow, for as many steps.",
            show_default="no",
        ),
    ] = None,
) -> int:
    """Distill optical flow into a student that needs only RGB, and compare it with its baselines.

    Afterwards, pass the output folder to `predict`, `export`, `results` or `status`.
    The options, including --set KEY=VALUE and --configfile FILE, are saved in OUTPUT/distill.yaml, which you can edit.
    A dry run saves nothing.
    Finished work is reused, so the same command also resumes an interrupted run.

    You can add the options of `flowdistill run`, such as --dry-run, --cores N and --profile slurm.
    """
    from flowdistill.runs.distill_folder import DATASET, FILE_NAME, DistillFolder
    from flowdistill.workflow.distill_config import updated_config
    from flowdistill.workflow.distill_tables import check_tables
    from flowdistill.workflow.terminal import check_snakemake_options
    from pipeline_lib.config.data import check_data
    from pipeline_lib.datasets.schema import TEST
    from pipeline_lib.orchestration.load_config import nested
    from pipeline_lib.orchestration.runtime.flags import read_flags

    # Click cannot tell further labels from the values of Snakemake's options, so these have to come first.
    more_labels = list(takewhile(lambda word: not word.startswith("-"), context.args))
    for word in more_labels:
        if not Path(word).exists():
            raise UserError(f"There is no file `{word}`. Separate the values of an option with commas, as in 1,10.")
    if lr is not None and not 0 < lr < math.inf:
        raise UserError(f"--lr {lr:g}: expected a positive number, such as 0.001.")
    changes, one_run_settings, forwarded = _split_options(context.args[len(more_labels) :])
    check_snakemake_options(forwarded, "distill", [name for option in context.command.params for name in option.opts])
    flags = read_flags(["snakemake", *forwarded])

    is_earlier_output = (source / FILE_NAME).is_file() and not more_labels
    if is_earlier_output and output is not None and output.resolve() != source.resolve():
        raise UserError(f"{source} is already an output folder. Leave out --output, or copy the folder first.")
    if not is_earlier_output and output is None:
        raise UserError(f"{source} is not an earlier output folder, so name a new one, as in --output d3d.")
    folder = DistillFolder(output or source)
    common.check_output(folder.config_file)
    folder.remember()
    sources = [] if is_earlier_output else [source, *map(Path, more_labels)]

    section = f"distillations.{DATASET}"
    options = {
        f"{section}.preset": preset,
        f"{section}.model.name": model,
        f"{section}.init_from": init_from and _initial_weights(init_from),
        f"{section}.overrides.epochs": epochs,
        f"{section}.overrides.schedule.lr": lr,
        f"{section}.overrides.global_batch_size": batch_size,
        f"{section}.distill_weight": _numbers("--distill-weight", distill_weight, float),
        f"{section}.seeds": _numbers("--seeds", seeds, int),
        f"{section}.controls": controls,
        f"datasets.{DATASET}.num_splits": folds,
        "hardware.device": device,
    }
    changes += [nested(key.split("."), value) for key, value in options.items() if value is not None]
    text = updated_config(folder, sources, videos, changes)

    on_cluster = any(word.startswith("--profile") for word in forwarded)
    plan = _validated_plan(folder, text, on_cluster)
    if init_from is not None:
        _check_checkpoint(plan)
    check_data(str(folder.path), [DATASET], plan.configuration.datasets)
    check_tables(folder, plan)
    # Once there is a manifest, the workflow looks after lost videos, and prints the warnings even in a dry run.
    if not plan.layout.summary(DATASET).is_file():
        for warning in check_labels(plan.configuration.datasets[DATASET]):
            logger.log(logging.WARNING if flags.is_dry_run else logging.DEBUG, f"warning: {warning}")
    has_test_subset = _has_test_subset(plan)
    if has_test_subset and ("distillations", DATASET, "subset") not in plan.sources.origins:
        text = updated_config(folder, sources, videos, [*changes, {"distillations": {DATASET: {"subset": TEST}}}])

    if plan.configuration.datasets[DATASET].validation_fraction == 0 and not has_test_subset:
        raise UserError(
            f"datasets.{DATASET}.validation_fraction cannot be 0, because `distill` deploys exactly the student that "
            "it has evaluated on held-out videos. Set a positive fraction, such as 0.2. To train on all of your "
            "videos, use `flowdistill fit`, which cross-validates first."
        )

    if flags.is_dry_run:
        return _preview(text, one_run_settings, forwarded)
    return _run(folder, text, one_run_settings, forwarded)


def _initial_weights(name: str) -> str:
    """Convert the value of ``--init-from`` to that of the key ``init_from``."""
    from flowdistill.runs.model_names import is_published, locate_network
    from pipeline_lib.config.experiments import IMAGENET, RANDOM

    if name in (RANDOM, IMAGENET) or is_published(name):
        return name
    path = Path(name).expanduser().absolute()
    # A TensorFlow checkpoint is named by its folder, or by the prefix of its files.
    is_checkpoint = path.is_file() or any(path.glob("*.index")) or Path(f"{path}.index").is_file()
    # The workflow may have kept a checkpoint that its training has deleted since an earlier call.
    return str(path if is_checkpoint or path.suffix == ".pt" else locate_network(name).absolute())


def check_labels(dataset: "DatasetConfig") -> list[str]:
    """Raise ``UserError`` for the labels that ``fit`` refuses, and return the warnings about them."""
    from flowdistill.runs.distill_folder import DATASET
    from pipeline_lib.datasets.table_paths import file_index, refuse_missing
    from pipeline_lib.manifest.build import list_videos
    from pipeline_lib.manifest.steps import match_files

    if dataset.keep_manifest or dataset.format not in ("folder", "table"):
        return []
    listing, videos = list_videos(DATASET, dataset)
    index = file_index(dataset)
    refuse_missing(match_files(videos, index, dataset), index, listing)
    return listing.notes.messages()


def _has_test_subset(plan: "Plan") -> bool:
    """Return whether the dataset of a distillation has test videos. A kept manifest stands in for its annotations."""
    from flowdistill.runs.distill_folder import DATASET
    from pipeline_lib.artifacts.manifest_summary import read_summary
    from pipeline_lib.datasets.schema import TEST
    from pipeline_lib.manifest.build import read_configured_listing

    dataset = plan.configuration.datasets[DATASET]
    if dataset.keep_manifest:
        return any(TEST in subsets for subsets in read_summary(plan.layout.summary(DATASET)).subsets.values())
    return any(TEST in video.subsets for video in read_configured_listing(DATASET, dataset).videos)


def _split_options(words: list[str]) -> tuple[list[dict[str, Any]], list[str], list[str]]:
    """Return the nested values to save, the settings for this call only, and the options for Snakemake."""
    from flowdistill.runs.distill_folder import DATASET
    from pipeline_lib.config.data import DatasetConfig
    from pipeline_lib.config.distillations import DistillConfig
    from pipeline_lib.config.relative_paths import read_config
    from pipeline_lib.config.root import Config
    from pipeline_lib.config.training import Recipe, Schedule
    from pipeline_lib.orchestration.load_config import parse_setting, split_setting

    configfiles, settings, forwarded = workflow.folder_options(words)
    sections = {
        f"distillations.{DATASET}": DistillConfig.model_fields,
        f"distillations.{DATASET}.overrides": Recipe.model_fields,
        f"distillations.{DATASET}.overrides.schedule": Schedule.model_fields,
        f"datasets.{DATASET}": DatasetConfig.model_fields,
    }

    changes = list(map(read_config, configfiles))
    one_run_settings = []
    for setting in settings:
        (key, *_), _ = split_setting(setting)
        for section, keys in sections.items():
            if key in keys and key not in Config.model_fields:
                raise UserError(f"--set {setting}: `{key}` is not a top-level key. Use --set {section}.{setting}.")
        if key in _ONE_RUN_KEYS:
            logger.info(f"{setting} applies only to this run, and is not saved.")
            one_run_settings.append(setting)
        else:
            changes.append(parse_setting(setting, {}))
    return changes, one_run_settings, forwarded


@contextmanager
def _draft(text: str) -> Iterator[Path]:
    """Yield a temporary file with a configuration that is not to be saved yet."""
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "draft.yaml")
        path.write_text(text, encoding="utf-8")
        yield path


def _validated_plan(folder: "DistillFolder", text: str, on_cluster: bool) -> "Plan":
    """Plan a configuration that has not been saved yet."""
    from flowdistill.runs.distill_folder import TARGET
    from flowdistill.runs.trust import trust_own_plugin
    from pipeline_lib.orchestration.load_config import library_project
    from pipeline_lib.orchestration.plan import load_plan

    with _draft(text) as draft:
        try:
            plan = load_plan(library_project(), [draft], requested=[TARGET], on_gpu_cluster=on_cluster)
            plan.datasets_behind(TARGET)
        except UserError as error:
            raise UserError(str(error).replace(str(draft), str(folder.config_file))) from None

    # Training runs the configuration's code, so the commands that use its models may run that code too.
    for source in plan.configuration.plugins:
        trust_own_plugin(folder.path, source)
    return plan


def _check_checkpoint(plan: "Plan") -> None:
    """Raise ``UserError`` if a checkpoint file does not fit the preset's network, which the user has not chosen."""
    from flowdistill.runs.distill_folder import DATASET

    settings = plan.configuration.distillations[DATASET]
    baseline = plan.replicate(settings.models(DATASET)["baseline"])
    for start in baseline.imported_starts:
        if start.file is None or settings.model is not None or plan.layout.start(start.name).is_file():
            continue
        from pipeline_lib.models.pretrained.importer import convert_file, find_published_model, read_checkpoint

        # An unreadable file has an error of its own.
        tensors = read_checkpoint(start.file)
        try:
            convert_file(start.file, baseline.named_model)
        except UserError:
            model = find_published_model(tensors)
            if model is not None and model != baseline.named_model.name:
                remedy = f"It fits {model}, so use --model {model}."
            else:
                remedy = "Name the checkpoint's network with --model."
            raise UserError(
                f"--init-from {start.file} does not fit {baseline.named_model.name}, which is the network of the "
                f"preset `{settings.preset}`. {remedy}"
            ) from None


def _preview(text: str, settings: list[str], forwarded: list[str]) -> int:
    """Make a dry run of a configuration, without writing to its folder."""
    from flowdistill.runs.distill_folder import TARGET

    with _draft(text) as draft:
        return workflow.run_beside_config([draft], TARGET, settings, forwarded)


def _run(folder: "DistillFolder", text: str, settings: list[str], forwarded: list[str]) -> int:
    """Save a configuration and run it. If the run fails, list the settings that this call has changed."""
    from flowdistill.runs.distill_folder import TARGET, DistillFolder
    from flowdistill.workflow.distill_config import write_config
    from pipeline_lib.config.relative_paths import former_folder, read_config
    from pipeline_lib.orchestration.changes import differences
    from pipeline_lib.orchestration.runtime.flags import combine_list_options

    file = folder.config_file
    earlier_values = read_config(file) if file.exists() else None
    if former_folder(file) != folder.path.resolve() and folder.layout.report(TARGET).exists():
        # The commands in the report name the folder's former place.
        forwarded = combine_list_options([*forwarded, "--forcerun", "write_report"])
    write_config(file, text)
    logger.info(f"The configuration is in {file}.")
    changes = list(differences(earlier_values, read_config(file))) if earlier_values else []

    # The first object has cached the earlier contents of the file.
    status = workflow.run_folder(DistillFolder(folder.path), [], settings, forwarded)
    if status == 1 and changes:
        logger.info(
            f"This command has saved these changes: {'; '.join(changes)}. To go back, pass the earlier values or edit "
            f"{file}. The models that were trained with them are then reused."
        )
    return status


def _numbers(option: str, text: str | None, kind: type[int | float]) -> list[Any] | None:
    if text is None:
        return None
    try:
        return [kind(word) for word in text.split(",")]
    except ValueError:
        example = "0,1,2" if kind is int else "0.5,1,10"
        raise UserError(f"{option} {text}: expected numbers that are separated by commas, as in {example}.") from None
