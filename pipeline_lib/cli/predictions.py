"""``predictions``: what an evaluation predicts, as a list for a spreadsheet or for somebody else's judgment."""

import argparse
import sys
from pathlib import Path

from pipeline_lib.cli.compare import check_scores
from pipeline_lib.orchestration.by_name import keep_inputs

HELP = "write the predictions of a score file, also of a list without labels, as CSV or for a server or script"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("scores", type=Path, help="scores.h5 of an evaluation or an ensemble")
    parser.add_argument("--out", type=Path, required=True, help="file to write")
    parser.add_argument(
        "--form",
        choices=("csv", "something", "ava"),
        default="csv",
        help="csv: a line per video or box and class; something: 'id;class' a line, for Something-something's server; "
        "ava: for AVA's official evaluation script",
    )
    parser.add_argument("--top", type=int, help="classes of each video or box (default: 5; for ava all)")
    parser.add_argument("--actions", type=Path, help="AVA's label map (.pbtxt), which numbers the classes, for ava")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.artifacts.atomic import atomic_path
    from pipeline_lib.tasks.files import ExportOptions, write_text
    from pipeline_lib.utils.errors import UserError

    # AVA's script ranks every class of every box; a class that is left out counts as not found.
    top = options.top if options.top is not None else sys.maxsize if options.form == "ava" else 5
    if top < 1:
        raise UserError(f"--top {top}: at least one class is written.")
    if options.out.suffix == ".json":
        raise UserError(f"--out {options.out}: predictions are written as text, not as JSON. Name it .csv.")
    check_scores(options.scores)
    keep_inputs([options.out], [options.scores])
    with atomic_path(options.out) as temporary:
        num_videos = write_text(options.scores, temporary, options.form, ExportOptions(top, options.actions))
    print(f"{options.out}: {num_videos} videos")
    return 0
