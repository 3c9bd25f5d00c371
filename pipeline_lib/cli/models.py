"""Train, evaluate, export and import models, outside the workflow."""

import logging
from pathlib import Path
from typing import Annotated, Literal

from typer import Argument, Option

from pipeline_lib.artifacts.layout import FUSION_RESULTS, Layout
from pipeline_lib.cli import common
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)
weights = common.App(name="weights", help="List or import pretrained weights.")

_CARD_FOOTER = b"\n<!-- Written by `flowdistill export`. Remove this line to keep it from replacing the file. -->\n"


def train(
    options: common.RunOptions,
    overfit: Annotated[int | None, Option(min=1, help="Sanity check: train on the first N videos only.")] = None,
) -> int:
    """Train one run of an experiment whose inputs exist.

    --set also takes the experiment's own keys, such as recipe.steps=20 or objective.distill_weight=1.
    With --set or --overfit the result goes to trials/ in the output root.
    """
    from pipeline_lib.cli import stages

    options.plan, name = common.plan_experiment(
        options.experiment, options.project, options.configfiles or (), options.settings or ()
    )
    run, layout = options.plan.run(name, options.split, options.seed), options.layout
    folder = layout.trial if options.settings or overfit else layout.experiment
    output = options.output or folder(options.experiment, *run.path_parts[1:])
    logger.info(f"{run} → {output}")
    return stages.train(run.training, layout.root, output, options.num_workers, overfit)


def evaluate(options: common.RunOptions, protocol: common.Protocol = None) -> None:
    """Evaluate one trained run: write scores.h5 and metrics.json."""
    from pipeline_lib.cli import stages

    spec = options.run.evaluation(options.protocol(protocol))
    stages.evaluate(spec, options.layout.root, options.output, options.num_workers)


def export(
    experiment: Annotated[str, Argument(help="The output folder of `fit`, or a trained experiment.")],
    output: Annotated[
        Path | None, common.output_option("Folder to write, instead of RUN/export or ROOT/exports.")
    ] = None,
    onnx: Annotated[bool, Option(help="Also write ONNX, verified with onnxruntime.")] = True,
    *,
    options: common.WeightsOptions,
    plugins: common.Plugins = None,
) -> None:
    """Export a trained model as safetensors and ONNX, with a model card."""
    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.artifacts.provenance import read_metadata
    from pipeline_lib.config.fusions import find_model
    from pipeline_lib.evaluation.evaluate import load_trained
    from pipeline_lib.inference.export import export_onnx, model_card
    from pipeline_lib.inference.load import find_weights
    from pipeline_lib.models.io import save_weights
    from pipeline_lib.plugins import load_plugins

    load_plugins(plugins or ())
    if (fused := find_model(Path(experiment))) is not None:
        given = {name: value != getattr(common.WeightsOptions, name) for name, value in vars(options).items()}
        common.reject_options(experiment, no_onnx=not onnx, **given)
        folder = Path(experiment) if Path(experiment).is_dir() else fused.parent
        return _export_fused(fused, output or folder / "export")
    layout, run = Layout(options.root), (experiment, options.split, options.seed)
    path = find_weights(layout, *run)
    trained, metadata = load_trained(path, "cpu"), read_metadata(path)
    output = output or layout.export(*run)
    _check_folder(output)
    files, static_axes = "model.safetensors, README.md", None
    if onnx:
        sampling = trained.sampling
        num_frames = sampling.num_frames * (1 + trained.network.input.takes_pairs)
        error, static_axes = export_onnx(trained.network, num_frames, sampling.crop, output / "model.onnx")
        files += f", model.onnx (max relative error {error:.1e})"
    else:
        # That of an earlier export may have other weights.
        (output / "model.onnx").unlink(missing_ok=True)
    save_weights(output / "model.safetensors", trained.network.state_dict(), metadata)
    write_bytes(
        output / "README.md", model_card(layout, run, trained.config, metadata, static_axes).encode() + _CARD_FOOTER
    )
    print(f"{output}: {files}")
    for axis, reason in (static_axes or {}).items():
        print(f"model.onnx has static {axis}: {reason}")
    return None


def _check_folder(output: Path) -> None:
    names = [name for name in ("README.md", "model.onnx", "model.safetensors") if (output / name).exists()]
    if names and not ("README.md" in names and _CARD_FOOTER.strip() in (output / "README.md").read_bytes()):
        raise UserError(f"{output} holds {', '.join(names)}, but no earlier export. Choose another --output.")


def _export_fused(path: Path, output: Path) -> None:
    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.fit.model import FusedPredictor
    from pipeline_lib.fit.report import read_results, render

    _check_folder(output)
    if not path.with_name(FUSION_RESULTS).exists():
        raise UserError(f"{path} is a copy without the results for its model card. Give the output folder of `fit`.")
    predictor = FusedPredictor(path, "cpu")
    if predictor.temporal:
        raise UserError(f"A model of timelines has no ONNX export. To share it, copy {path}, which `predict` takes.")
    model_card = render("model_card.md.j2", *read_results(path), config=predictor.config)
    error = predictor.export(output / "model.onnx")
    write_bytes(output / "README.md", model_card.encode() + _CARD_FOOTER)
    print(f"{output}: model.onnx (max error {error:.1e}), README.md")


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
    output: Annotated[Path | None, common.output_option("File to write, instead of one in ROOT/imported.")] = None,
    model: Annotated[str | None, Option(help="Video model to load it into.", show_default="the source's")] = None,
    option: Annotated[list[str] | None, Option(metavar="KEY=VALUE", help="Model option. Repeatable.")] = None,
    modality: Annotated[
        Literal["rgb", "flow"] | None,
        Option(help="`flow` averages an RGB model's stem over its channels.", show_default="the checkpoint's"),
    ] = None,
    offline: Annotated[bool, Option("--offline", help="Never download.")] = False,
    root: common.Root = common.DEFAULT_ROOT,
) -> None:
    """Convert a pretrained checkpoint into weights that experiments can be initialized from."""
    from pipeline_lib.cli import stages
    from pipeline_lib.config.load import value_of

    options = {}
    for pair in option or ():
        key, equals, text = pair.partition("=")
        if not equals:
            raise UserError(f"--option {pair}: expected KEY=VALUE.")
        options[key] = value_of(text)
    stages.import_weights(source, root, output, file, model, options, modality, offline)
