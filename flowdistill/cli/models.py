"""Train, evaluate, export and import models, outside the workflow."""

import logging
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.artifacts.layout import WEIGHTS, Layout
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)
weights = common.App(name="weights", help="List or import pretrained weights.")


def train(
    options: common.ReplicateOptions,
    overfit: Annotated[int | None, Option(min=1, help="Sanity check: train on the first N videos only.")] = None,
) -> int:
    """Train a single model without Snakemake.

    The frames, flow and teacher must already exist.
    --set also accepts keys of the experiment, such as recipe.steps=20.
    With --set or --overfit, the model is saved under trials/ in the output folder.
    """
    from pipeline_lib.orchestration.checks.preflight import checkpoint_problems
    from pipeline_lib.orchestration.reruns import Reruns
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages import train as stage

    options.plan, name = common.plan_experiment(
        options.experiment, options.project, options.configfiles or (), options.settings or ()
    )
    replicate = options.plan.replicate(name, options.split, options.seed)
    if replicate.resume_checkpoint is not None:
        options.plan.keep_checkpoints()
        for problem in checkpoint_problems(Reruns(options.plan), replicate):
            raise UserError(problem)

    layout = options.layout
    folder = layout.trial if options.settings or overfit else layout.experiment
    output = options.output or folder(options.experiment, replicate.split, replicate.seed)
    logger.info(f"{replicate} → {output}")
    reads = [layout.summary(replicate.dataset), *replicate.training_shards, *replicate.source_weights]
    with registered_command(layout, reads, output / WEIGHTS):
        tracker = options.plan.configuration.tracker
        return stage.run(
            replicate.training,
            layout.root,
            output,
            options.num_workers,
            overfit,
            tracker=tracker,
            checkpoint=replicate.resume_checkpoint,
        )


def export(
    model: common.Model,
    output: Annotated[
        Path | None, common.output_option("The export folder. The default is RUN/export, or a folder in ROOT/exports.")
    ] = None,
    onnx: Annotated[bool, Option(help="Write model.onnx, which runs with ONNX Runtime.")] = True,
    pytorch: Annotated[
        bool | None,
        Option(
            "--pytorch/--no-pytorch",
            help="Write model.pt2 (torch.export), plus the native format of a torchvision, timm or transformers model.",
            show_default="on, except for models from `fit`",
        ),
    ] = None,
    *,
    options: common.WeightsOptions,
    plugins: common.Plugins = None,
    backbone: common.Backbone = None,
) -> None:
    """Export a model and its model card for use without flowdistill."""
    if output is None and Path(model).parent.name == "checkpoints":
        raise UserError(f"A training deletes the folder of {model} when it ends. Choose another with --output.")
    predictor = common.ModelOptions(**vars(options), device="cpu", plugins=plugins, backbone=backbone).load(model)
    output = output or _export_folder(model, options)
    names = predictor.export(output, onnx=onnx, pytorch=pytorch)
    print(f"Wrote {', '.join(names)} to {output}. README.md explains how to run the model.")


def _export_folder(model: str, options: common.WeightsOptions) -> Path:
    """Choose a folder for a model's export. Each model has its own, so that one export does not replace another."""
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.runs.model_names import locate_model
    from flowdistill.runs.trust import check_links

    folder = DistillFolder.find(model)
    file = locate_model(model, **vars(options))
    if folder is not None:
        choices = [f"{key}{value}" for key, value in vars(options).items() if isinstance(value, int)]
        output = folder.path / "_".join(filter(None, ["export", folder.part, *choices]))
    elif file.is_relative_to(Path(model).expanduser()):
        output = file.parent / "export"
    else:
        return Layout(options.root or common.DEFAULT_ROOT).export(model, options.split or 1, options.seed or 0)
    check_links(output.parent, [output.name])
    return output


@weights.command("list")
def list_weights() -> None:
    """List the pretrained checkpoints that can be imported."""
    from pipeline_lib.models.pretrained.sources import SOURCES

    for name, source in SOURCES.items():
        kind = "image model" if source.two_dimensional else "video model"
        print(f"{name:32}{source.model:24}{kind:16}{source.about}")


@weights.command("import")
def import_weights(
    source: Annotated[str, Argument(help="A name from `weights list`.")],
    file: Annotated[Path | None, Argument(help="The checkpoint, or its folder.", show_default="download it")] = None,
    output: Annotated[
        Path | None, common.output_option("The output file. By default, it is saved in ROOT/imported.")
    ] = None,
    model: Annotated[str | None, Option(help="Video model to load it into.", show_default="the source's")] = None,
    option: Annotated[list[str] | None, Option(metavar="KEY=VALUE", help="Model option. Can be repeated.")] = None,
    offline: Annotated[bool, Option("--offline", help="Never download.")] = False,
    root: common.Root = common.DEFAULT_ROOT,
) -> None:
    """Convert a pretrained checkpoint into weights that experiments can be initialized from."""
    from pipeline_lib.orchestration.load_config import value_of
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages import import_weights as stage

    options = {}
    for pair in option or ():
        key, equals, text = pair.partition("=")
        if not equals:
            raise UserError(f"--option {pair}: expected KEY=VALUE.")
        options[key] = value_of(text)

    # An active run may be waiting for a new file, so only replacing a file can conflict with it.
    output = output or Layout(root).imported(source)
    with registered_command(Layout.above(output) or Layout(root), [], output) if output.exists() else nullcontext():
        stage.run(source, root, output, file, model, options, offline)
