"""Train a model on a user's own videos with one command, and review their labels in the browser."""

from pathlib import Path
from typing import Annotated, Literal

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.utils.errors import UserError


def fit(
    labels: Annotated[
        list[Path],
        Argument(
            help="A folder of videos, a label file (CSV, BORIS, ELAN or Label Studio), or a run to refit. "
            "Further label files can follow."
        ),
    ],
    output: Annotated[
        Path | None, common.output_option("The run folder, where the model and the report are saved.")
    ] = None,
    videos: Annotated[
        Path | None,
        Option(metavar="FOLDER", help="The folder of the videos, if they are not where the labels say."),
    ] = None,
    sheet: Annotated[
        Path | None, Option(metavar="CSV", help="A study sheet with the subject, trial and treatment of each video.")
    ] = None,
    backbone: Annotated[
        str | None,
        Option(
            help="`xclip`, `vjepa2`, `none`, a timm or transformers model (its Hub name or folder), or a trained "
            "experiment (its name or weights file).",
            show_default="xclip for clips, none for recordings",
        ),
    ] = None,
    plugins: Annotated[
        list[Path] | None, Option("--plugin", help="A Python file that registers encoders. Can be repeated.")
    ] = None,
    encoders: Annotated[
        list[str] | None,
        Option("--encoder", help="A registered encoder to use. Can be repeated.", show_default="all from --plugin"),
    ] = None,
    folds: Annotated[
        int | None,
        Option(min=2, max=20, help="The number of cross-validation folds.", show_default="3, or 2 with a held-out set"),
    ] = None,
    kind: Annotated[
        Literal["clips", "recordings"] | None,
        Option(help="Whether each video has one label, or events with times.", show_default="inferred"),
    ] = None,
    classes: Annotated[
        list[str] | None,
        Option(metavar="NAME[=CLASS],…", help="Select and rename labels, columns or tiers. * keeps all others."),
    ] = None,
    region: Annotated[
        list[str] | None,
        Option(metavar="NAME=L,T,W,H", help="An arena's left, top, width and height, or a CSV file. Can be repeated."),
    ] = None,
    columns: Annotated[
        list[str] | None,
        Option(metavar="ROLE=NAME,…", help="The names of your columns, as in start=tmin,end=tmax,group=site."),
    ] = None,
    window: Annotated[
        float | None,
        Option(
            help="The length of the sliding window over a recording, in seconds.",
            show_default="2, or less for brief events",
        ),
    ] = None,
    reset: Annotated[
        list[str] | None, Option(metavar="OPTION", help="Reset a stored option to its default. Can be repeated.")
    ] = None,
    accept_replacement: Annotated[
        list[str] | None,
        Option(metavar="NAME[=FILE]", help="Keep the labels of a replaced video, or of `all`. Can be repeated."),
    ] = None,
    archive_labels: Annotated[
        list[str] | None,
        Option(metavar="NAME", help="Set aside the labels of a replaced video, or of `all`. Can be repeated."),
    ] = None,
    force: Annotated[
        bool,
        Option(
            "--force",
            help="Allow an existing run to use a different label file, and retrain even if nothing has changed.",
        ),
    ] = False,
    dry_run: Annotated[bool, Option("--dry-run", "-n", help="Only read the labels and check the videos.")] = False,
    cores: Annotated[int | None, Option(min=1, help="The number of CPU cores to use.", show_default="all")] = None,
    profile: Annotated[
        Path | None, Option(help="Extract the features on a cluster with this Snakemake profile, such as `slurm`.")
    ] = None,
) -> None:
    """Train and evaluate a model on your own clips or long recordings.

    Run it again to resume, or to refit after changing labels, videos or options. A run remembers its options.

    flowdistill fit clips -o run        one folder per class, or no labels yet
    flowdistill fit events.csv -o run   recordings with path,label,start,end
    flowdistill fit run --folds 5       refit, and change one option
    flowdistill fit run ben.csv         refit, and add another coder's labels
    """
    from flowdistill.fitting.fit import fit

    fit(
        labels,
        output,
        videos=videos,
        sheet=sheet,
        backbone=backbone,
        plugins=plugins or None,
        encoders=encoders or None,
        folds=folds,
        kind=kind,
        classes=[name.strip() for option in classes or () for name in option.split(",") if name.strip()] or None,
        regions=region or None,
        columns=_parse_columns(columns or []) or None,
        window=window,
        reset=reset or (),
        accept_replacement=accept_replacement or (),
        archive_labels=archive_labels or (),
        force=force,
        dry_run=dry_run,
        cores=cores,
        profile=profile,
        verbose=True,
    )


def _parse_columns(options: list[str]) -> dict[str, str]:
    """Parse the values of ``--columns`` into the column of each role."""
    columns = {}
    for option in options:
        for pair in option.split(","):
            role, separator, name = pair.partition("=")
            if not separator:
                raise UserError(f"--columns: write `{pair}` as ROLE=NAME, as in group=site.")
            columns[role.strip()] = name.strip()
    return columns


def history(
    run: Annotated[Path, Argument(help="An output folder of `fit`.")],
    restore: Annotated[int | None, Option(metavar="N", help="Make this model current, until the next `fit`.")] = None,
) -> None:
    """List the models of a run with their scores, or restore an earlier one."""
    from flowdistill.fitting.history import history_text, restore_model, saved_models, stale_export_warning

    if not saved_models(run):
        raise UserError(f"{run} has no models yet. Train one with `flowdistill fit`.")
    if restore is not None:
        restore_model(run, restore)
    print(f"{history_text(run)}\n{stale_export_warning(run)}".rstrip())


def embed_shard(job: Path, output: Path, threads: int = 1) -> None:
    """Extract the features of one job of `flowdistill fit --profile`."""
    from flowdistill.fitting.features.extract import run_cluster_job

    run_cluster_job(job, output, threads)
