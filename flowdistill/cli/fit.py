"""Train a model on a user's own videos with one command."""

from pathlib import Path
from typing import Annotated, Literal

from typer import Argument, Option

from flowdistill.cli import common


def fit(
    labels: Annotated[
        list[Path],
        Argument(help="A folder of class folders, a CSV of labels or one list per subset, or a run to refit."),
    ],
    output: Annotated[
        Path | None, common.output_option("The run folder, where the model and the report are saved.")
    ] = None,
    videos: common.VideoFolder = None,
    backbone: Annotated[
        str | None,
        Option(
            help="`xclip`, `vjepa2`, `none`, a timm or transformers model (its Hub name or folder), a name from "
            "`weights list`, or a trained experiment (its name or weights file).",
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
    classes: common.Classes = None,
    columns: common.Columns = None,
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
    overwrite: Annotated[
        bool, Option("--overwrite", help="Replace a model that was fitted on other labels, or on videos that are gone.")
    ] = False,
    dry_run: Annotated[
        bool, Option("--dry-run", "-n", help="Only read the labels and check the videos. Store nothing.")
    ] = False,
    cores: common.Cores = None,
) -> None:
    """Train and evaluate a model on your own clips or long recordings.

    Run it again to resume, or to refit after changing labels, videos or options. A run remembers its options.

    flowdistill fit clips -o run        one folder per class
    flowdistill fit events.csv -o run   recordings with path,label,start,end
    flowdistill fit run --folds 5       refit, and change one option
    """
    from flowdistill.fitting.fit import fit

    fit(
        labels,
        output,
        videos=videos,
        backbone=backbone,
        plugins=plugins or None,
        encoders=encoders or None,
        folds=folds,
        kind=kind,
        classes=common.parse_classes(classes),
        columns=common.parse_columns(columns),
        window=window,
        reset=reset or (),
        overwrite=overwrite,
        dry_run=dry_run,
        cores=cores,
        verbose=True,
    )
