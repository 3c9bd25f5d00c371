"""Load the results of a workflow target into a DataFrame."""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

import pandas as pd

from flowdistill.runs.distill_folder import DistillFolder
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.status import stale_warning
from pipeline_lib.report.collect import collect
from pipeline_lib.report.export import Rows, results_frame
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.suggestions import forget_config, remember_config


def load_target_results(
    target: str | Path,
    configfiles: str | Path | Sequence[str | Path] = (),
    *,
    settings: Sequence[str] = (),
    rows: Rows = "experiments",
) -> pd.DataFrame:
    """Load the results of a finished target, as ``flowdistill results --output`` writes them.

    A warning is issued if the results are stale, because the configuration, the code or the data has changed.

    Args:
        target: A target, a sweep, an experiment, or an output folder of ``flowdistill distill``.
        configfiles: The file or files that the workflow was given with ``--configfile``.
        settings: Its ``KEY=VALUE`` overrides, such as ``["output=scratch"]``.
        rows: ``experiments`` gives one row per experiment and protocol, with the means over its runs. ``runs`` gives
            one row per split and seed. ``differences`` gives one row per compared pair, with its 95% CI.

    Returns:
        A table with accuracies and mAP in percent, and end-point errors in pixels. A metric such as ``video_top1``
        comes with its sample standard deviation over several runs (``video_top1_std``), or with the 95% CI of a single
        run (``video_top1_low``, ``video_top1_high``). Each swept key has a column, and ``notes`` holds any caveats.
        The models of a distillation also have their short ``name`` and their ``ms_per_video``.

    Raises:
        UserError: If the target is unknown or has not finished.

    Examples:
        >>> from flowdistill import load_target_results
        >>> runs = load_target_results("d3d_lambda", "my.yaml", rows="runs")  # doctest: +SKIP
        >>> runs.groupby("objective.distill_weight")["video_top1"].mean()  # doctest: +SKIP
    """
    if rows not in get_args(Rows):
        raise UserError(f"rows must be one of {', '.join(get_args(Rows))}, but is {rows!r}.")
    if isinstance(configfiles, str | Path):
        configfiles = [configfiles]
    files = list(map(Path, configfiles))
    folder = DistillFolder.find(target)
    plan = folder.plan(files, settings) if folder else load_plan(None, files, settings=settings)
    target = plan.report_name(folder.target() if folder else str(target))

    if folder:
        folder.remember(files, settings)
    else:
        remember_config(files, settings)
    try:
        warning = stale_warning(plan, target)
        report = collect(plan.report(target), plan.layout.root)
    finally:
        forget_config()
    if warning:
        warnings.warn(warning.removeprefix("warning: "), stacklevel=2)
    return results_frame(report, rows)
