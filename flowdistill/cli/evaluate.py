"""Evaluate a model on labeled videos, or an experiment on its own data."""

import logging
from pathlib import Path
from typing import Annotated

from typer import Option

from flowdistill.cli import common
from pipeline_lib.artifacts.layout import SCORES
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def evaluate(
    model: common.Model,
    output: Annotated[Path | None, common.output_option("The folder for the results.")] = None,
    protocol: common.Protocol = None,
    num_workers: Annotated[int | None, Option(min=0, help="The number of data loader processes.")] = None,
    *,
    options: common.WeightsOptions,
    config: common.ConfigOptions,
) -> None:
    """Evaluate an experiment, or one of its checkpoints, and write scores.h5 and metrics.json."""
    selection = vars(options) | vars(config) | {"experiment": model, "output": output, "num_workers": num_workers}
    _evaluate_experiment(common.ReplicateOptions(**selection), protocol)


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
            raise UserError(
                f"{options.experiment} is not from a training of this project, so it has no data of its own."
            )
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
