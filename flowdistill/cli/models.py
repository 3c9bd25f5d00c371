"""Train, evaluate, export and import models, outside the workflow."""

import logging
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.artifacts.layout import SCORES, WEIGHTS, Layout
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
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages import train as stage

    options.plan, name = common.plan_experiment(
        options.experiment, options.project, options.configfiles or (), options.settings or ()
    )
    replicate = options.plan.replicate(name, options.split, options.seed)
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


def evaluate(
    options: common.ReplicateOptions,
    protocol: common.Protocol = None,
    weights: Annotated[
        Path | None,
        Option(metavar="FILE", help="A checkpoint of the experiment, to evaluate instead of its final weights."),
    ] = None,
) -> None:
    """Evaluate a trained model, and write scores.h5 and metrics.json.

    With --weights, the training may still be running. The results are then saved under previews/ in the output folder.
    """
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages import evaluate as stage

    if weights is not None:
        _evaluate_checkpoint(options, protocol, weights)
        return

    replicate = options.replicate
    spec = replicate.evaluation(options.protocol(protocol))
    output = options.output or options.layout.evaluation(*spec.path_parts)
    with registered_command(options.layout, [replicate.weights, *replicate.evaluation_shards], output / SCORES):
        metrics = stage.run(spec, options.layout.root, output, options.num_workers, options.plan.configuration.tracker)
    print(stage.describe(metrics))


def _evaluate_checkpoint(options: common.ReplicateOptions, protocol: str | None, file: Path) -> None:
    """Evaluate a checkpoint or a weights file, by default as the split and the seed that it was trained with."""
    from pipeline_lib.artifacts.checkpoint_files import missing_checkpoint
    from pipeline_lib.artifacts.provenance import read_metadata
    from pipeline_lib.evaluation.evaluate import evaluate as evaluate_weights
    from pipeline_lib.models.io import as_weights_file
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages.evaluate import describe

    if not file.is_file():
        raise UserError(f"--weights: {missing_checkpoint(file)}")
    layout = options.layout
    with as_weights_file(file) as path:
        metadata = read_metadata(path) if path.suffix == ".safetensors" else {}
        if "specification" not in metadata:
            raise UserError(
                f"--weights: {file} is not from a training of this project. Evaluate an experiment that has it as "
                "`init_from`, with `overrides: {steps: 0}`."
            )
        options.split = options.split or metadata["specification"]["split"]
        options.seed = metadata["specification"]["seed"] if options.seed is None else options.seed

        replicate = options.replicate
        spec = replicate.evaluation(options.protocol(protocol))
        name = f"step_{metadata['step']:09d}" if "step" in metadata else file.stem
        output = options.output or layout.preview(*replicate.path_parts, name) / spec.protocol_name
        with registered_command(layout, replicate.evaluation_shards, output / SCORES):
            metrics = evaluate_weights(spec, layout.root, output, options.num_workers, path)
    print(f"{describe(metrics)}\n{output}")


def export(
    model: Annotated[str, Argument(help="A folder of `distill` or `fit`, an experiment, or a .safetensors file.")],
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
    from flowdistill.inference.load import locate_run
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.runs.spec import find_model
    from flowdistill.runs.trust import check_links

    if output is None and Path(model).parent.name == "checkpoints":
        raise UserError(f"A training deletes the folder of {model} when it ends. Choose another with --output.")
    predictor = common.ModelOptions(**vars(options), device="cpu", plugins=plugins, backbone=backbone).load(model)
    path = Path(model)
    folder = DistillFolder.find(model)
    if output is None and folder is not None:
        # Each model and run gets a folder of its own, so that one export does not replace another.
        choices = [f"{key}{value}" for key, value in vars(options).items() if isinstance(value, int)]
        output = folder.path / "_".join(filter(None, ["export", folder.part, *choices]))
        check_links(output.parent, [output.name])
    if output is None and (path.is_file() or find_model(path)):
        output = (path.parent if path.is_file() else path) / "export"
        check_links(output.parent, [output.name])
    layout, name, split, seed = locate_run(model, **vars(options))
    output = output or layout.export(name, split, seed)
    names = predictor.export(output, onnx=onnx, pytorch=pytorch)
    print(f"Wrote {', '.join(names)} to {output}. README.md explains how to run the model.")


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
