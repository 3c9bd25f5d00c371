"""Train a model on a user's own videos with one command, and review their labels in the browser."""

import logging
from pathlib import Path
from typing import Annotated, Literal

from typer import Argument, Option

from flowdistill.cli import common
from flowdistill.cli.results import StudyOptions, show_results
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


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
    from flowdistill.api.fit import fit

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


def review(
    run: Annotated[Path, Argument(help="An output folder of `fit`.")],
    coder: Annotated[
        str | None,
        Option(metavar="NAME", help="The name of the coder. Each coder sees, edits and exports their own bouts."),
    ] = None,
    blind: Annotated[
        bool,
        Option("--blind", help="With --coder: hide file names, treatments and the model, and shuffle the recordings."),
    ] = False,
    train_on: Annotated[
        str | None,
        Option(metavar="NAME", help="From now on, use this coder's labels for training and results, and exit."),
    ] = None,
    port: Annotated[int, Option(min=0, max=65535, help="Port on 127.0.0.1.", show_default="a free one")] = 0,
    browser: Annotated[bool, Option(help="Open the page in a browser.")] = True,
    output: Annotated[
        Path | None, common.output_option("Write the labels, or the --results, to this file and exit.")
    ] = None,
    select: Annotated[
        int | None, Option(min=1, metavar="N", help="With --output: write the N clips or spans to label next.")
    ] = None,
    check: Annotated[
        int | None, Option(min=1, metavar="N", help="With --output: write the N clips most likely to be mislabeled.")
    ] = None,
    results: Annotated[
        bool,
        Option("--results", help="Print a summary of the bouts in each recording, or the label of each clip."),
    ] = False,
    *,
    study_options: StudyOptions,
) -> None:
    """Label videos, correct the model's suggestions and retrain in your browser.

    flowdistill review run                          open the page
    flowdistill review run --results -o bouts.csv   write the results
    flowdistill review run -o labels.csv            export the labels
    """
    common.reject_options("--select", check=select and check)
    common.reject_options("--results", select=results and select, check=results and check)
    if not results:
        study_options.reject("`review` without --results")
    if (select or check) and not output:
        raise UserError("--select and --check need --output FILE.csv.")
    if output and output.exists():
        # The file could contain the user's labels, so it is never overwritten.
        raise UserError(f"{output} exists, and `review` never overwrites a file. Choose a different --output.")

    is_export = output and not (results or select or check) and train_on is None
    for name, is_given in {"--output": output, "--results": results, "--train-on": train_on is not None}.items():
        if is_given:
            common.reject_options(name, coder=not is_export and coder, blind=blind, port=port)

    if output and is_export:
        write_bytes(output, _exported_labels(run, coder))
        print(f"Wrote {output}")
        return

    with common.waiting("Opening the run"):
        from flowdistill.study.review.server import serve
        from flowdistill.study.review.session import Session

        session = Session(run, coder, blind)
    if train_on is not None:
        common.reject_options("--train-on", output=output, results=results)
        session.train_on(train_on)
        print(f"The labels of {train_on} will be used for training. To retrain, run: flowdistill fit {run}")
        return

    for warning in session.warnings():
        logger.warning(warning)
    if results:
        with common.waiting("Computing the results"):
            computed = session.results()
        show_results(computed, output, study_options)
    elif output:
        write_bytes(output, session.selection(select, check))
        print(f"Wrote {output}")
    else:
        serve(session, port, browser)


def _exported_labels(run: Path, coder: str | None) -> bytes:
    """Export the labels of a run. If it cannot be opened, export at least those that were made in `review`."""
    from flowdistill.runs.spec import run_layout
    from flowdistill.study.codings.export import format_export, stored_rows
    from flowdistill.study.codings.store import CodingStore
    from flowdistill.study.review.session import Session

    try:
        session = Session(run, coder)
    except UserError as error:
        layout = run_layout(run)
        rows = list(stored_rows(CodingStore(layout.codings()), coder)) if layout else []
        if not rows:
            raise
        logger.warning(f"{error}\nThe export therefore has only the labels from `review`, without subjects or subsets.")
        return format_export(rows, run.absolute().name)

    for warning in session.warnings():
        logger.warning(warning)
    return session.merged_labels(session.coder)


def embed_shard(job: Path, output: Path, threads: int = 1) -> None:
    """Extract the features of one job of `flowdistill fit --profile`."""
    from flowdistill.fitting.features.extract import run_cluster_job

    run_cluster_job(job, output, threads)
