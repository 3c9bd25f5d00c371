"""Evaluate a model on labeled videos, or an experiment on its own data."""

import logging
import warnings
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from flowdistill.cli import common
from flowdistill.runs.layout import is_run
from pipeline_lib.artifacts.layout import SCORES
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import require_posix

logger = logging.getLogger(__name__)


def evaluate(
    model: common.Model,
    labels: Annotated[
        list[Path] | None,
        Argument(help="Labels in any form that `fit` takes.", show_default="an experiment's own data"),
    ] = None,
    output: Annotated[Path | None, common.output_option("The folder for the report and the predictions.")] = None,
    compare_to: Annotated[str | None, Option(metavar="MODEL", help="A second model to score and subtract.")] = None,
    videos: common.VideoFolder = None,
    classes: common.Classes = None,
    columns: common.Columns = None,
    protocol: common.Protocol = None,
    num_workers: Annotated[int | None, Option(min=0, help="Data loader processes for an experiment's data.")] = None,
    *,
    options: common.ModelOptions,
    config: common.ConfigOptions,
) -> None:
    """Score a model on labeled videos. With --output, an interrupted command resumes.

    Score new videos: `flowdistill evaluate run second_site.csv -o second_site`

    Compare two models: `flowdistill evaluate d3d clips --compare-to d3d/baseline`

    Without labels, an experiment or its checkpoint is evaluated on its stored frames, as the workflow does.
    """
    if not labels:
        unused: dict[str, object] = {"compare_to": compare_to, "videos": videos, "classes": classes, "columns": columns}
        unused |= {"plugin": options.plugins, "cores": options.cores, "backbone": options.backbone}
        common.reject_options("an evaluation without labels", **unused, device=options.device != "auto")
        _check_has_data(model)
        selection = vars(config) | {"root": options.root, "split": options.split, "seed": options.seed}
        replicate = common.ReplicateOptions(experiment=model, output=output, num_workers=num_workers, **selection)
        _evaluate_experiment(replicate, protocol)
        return

    from flowdistill.fitting import scoring
    from flowdistill.fitting.result import DataWarning

    unused = {"project": config.project, "configfile": config.configfiles, "set": config.settings}
    common.reject_options("an evaluation on labels", **unused, protocol=protocol, num_workers=num_workers is not None)
    names = [model, *filter(None, [compare_to])]
    options.check_names(names)
    if output:
        if output.suffix in (".csv", ".html", ".json") and not output.is_dir():
            raise UserError(f"--output is a folder for several files. Try --output {output.with_suffix('')}.")
        common.check_output(output / scoring.PREDICTIONS)
    models = [options.load(name) for name in names]
    for predictor, name in zip(models, names, strict=True):
        predictor.name = name

    # The printed result includes the warnings.
    with warnings.catch_warnings(action="ignore", category=DataWarning):
        result = scoring.evaluate(
            models[0],
            labels,
            output,
            compare_to=models[1] if compare_to else None,
            videos=videos,
            classes=common.parse_classes(classes),
            columns=common.parse_columns(columns),
        )
    print(result)
    if output:
        print(f"Wrote {output / scoring.REPORT}, {output / scoring.PREDICTIONS} and {output / scoring.METRICS}")
    else:
        print("For a report with the results per class and the mistakes, add -o FOLDER.")


def _check_has_data(model: str) -> None:
    """Raise ``UserError`` unless a model can be evaluated on the stored frames of the workflow."""
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.runs.model_names import is_published
    from flowdistill.runs.spec import find_model

    folder = DistillFolder.find(model)
    if is_published(model) or find_model(Path(model)) or (folder and not folder.part):
        hint = f" `flowdistill results {model}` shows its held-out results." if folder or is_run(Path(model)) else ""
        raise UserError(f"Name the labeled videos to score it on, as in `flowdistill evaluate {model} LABELS`.{hint}")
    require_posix("`flowdistill evaluate` without labels is part of the training workflow, which")


def _evaluate_experiment(options: common.ReplicateOptions, protocol: str | None) -> None:
    """Evaluate an experiment on its stored frames."""
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages import evaluate as stage

    if Path(options.experiment).name != options.experiment or Path(options.experiment).is_file():
        _evaluate_checkpoint(options, protocol)
        return

    _check_stored_videos(options)
    replicate = options.replicate
    spec = replicate.evaluation(options.protocol(protocol))
    output = options.output or options.layout.evaluation(*spec.path_parts)
    with registered_command(options.layout, [replicate.weights, *replicate.evaluation_shards], output / SCORES):
        metrics = stage.run(spec, options.layout.root, output, options.num_workers, options.plan.configuration.tracker)
    print(stage.describe(metrics))


def _evaluate_checkpoint(options: common.ReplicateOptions, protocol: str | None) -> None:
    """Evaluate a checkpoint or a weights file on the stored frames of the replicate that it is from."""
    from flowdistill.runs.model_names import locate_network
    from pipeline_lib.artifacts.provenance import read_metadata
    from pipeline_lib.evaluation.evaluate import evaluate as evaluate_weights
    from pipeline_lib.models.io import as_weights_file
    from pipeline_lib.orchestration.runtime.invocations import registered_command
    from pipeline_lib.stages.evaluate import describe

    layout = options.layout
    file = locate_network(options.experiment, layout.root, options.split, options.seed)
    with as_weights_file(file) as path:
        metadata = read_metadata(path)
        if "specification" not in metadata:
            raise UserError(f"{options.experiment} has no data of its own. Add the labeled videos to score it on.")
        trained = metadata["specification"]
        options.experiment, options.split, options.seed = trained["experiment"], trained["split"], trained["seed"]

        _check_stored_videos(options)
        replicate = options.replicate
        spec = replicate.evaluation(options.protocol(protocol))
        name = f"step_{metadata['step']:09d}" if "step" in metadata else file.stem
        output = options.output or layout.preview(*replicate.path_parts, name) / spec.protocol_name
        with registered_command(layout, replicate.evaluation_shards, output / SCORES):
            metrics = evaluate_weights(spec, layout.root, output, options.num_workers, path)
    print(f"{describe(metrics)}\n{output}")


def _check_stored_videos(options: common.ReplicateOptions) -> None:
    """Raise ``UserError`` if an experiment's dataset has changed since its frames were extracted."""
    from pipeline_lib.artifacts.ledger import read_state
    from pipeline_lib.config.data import MissingDataError
    from pipeline_lib.orchestration.status import quick_reruns, stale_reason

    dataset = options.replicate.dataset
    reruns = quick_reruns(options.plan_of_results)
    manifest = reruns.jobs.name(options.layout.summary(dataset))
    if not read_state(options.layout, manifest).description:
        return

    try:
        # A subset depends on the manifest of its parent. An edit of the code does not change which videos are meant.
        recorded = {name: read_state(options.layout, name).description for name in reruns.closure([manifest])}
        reruns = reruns.with_code({name: values["code"] for name, values in recorded.items() if values})
        changed = [name for name in reruns.in_order(recorded) if reruns.decide(name).reason]
    except MissingDataError:
        logger.warning(f"warning: The videos of {dataset} are not available, so this evaluates the stored frames.")
        return
    if changed:
        raise UserError(
            f"The stored frames are from other videos than those of the dataset {dataset} "
            f"({stale_reason(reruns, changed[0])}). To score the model on other videos, run `flowdistill evaluate "
            "MODEL LABELS`. To train it on them, run the workflow."
        )
