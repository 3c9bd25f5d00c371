"""``compare``: compares two score files of one task."""

import argparse
import json
from pathlib import Path

HELP = "the paired difference of two score files, in detail too, and how far their predictions are apart"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("first", type=Path, help="scores.h5")
    parser.add_argument("second", type=Path, help="scores.h5 of the same videos")
    parser.add_argument("--classes", type=int, default=10, help="classes to show, most different first (default: 10)")
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of text")


def check_scores(path: Path) -> None:
    """Refuse a file of another kind, which is not damaged: nobody shall delete it, or make it again.

    Raises:
        UserError: it is there, and holds no predictions.
    """
    from pipeline_lib.artifacts.layout import SCORES
    from pipeline_lib.artifacts.records import read_record
    from pipeline_lib.utils.errors import UserError

    record = read_record(path) if path.suffix == ".h5" else {}
    # What has no record that can be read is damaged, or missing.
    if path.exists() and record is not None and "task" not in (record.get("parameters") or {}):
        beside = (path if path.is_dir() else path.parent) / SCORES
        hint = f"Did you mean {beside}?" if beside.is_file() else f"Give the {SCORES} of an evaluation or an ensemble."
        raise UserError(f"{path} holds no predictions. {hint}")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.tasks.files import task_of
    from pipeline_lib.tasks.results import load_presentation
    from pipeline_lib.utils.errors import UserError

    for path in (options.first, options.second):
        check_scores(path)
    tasks = [task_of(path) for path in (options.first, options.second)]
    if tasks[0] != tasks[1]:
        raise UserError(f"{options.first} holds predictions of the task {tasks[0]}, {options.second} of {tasks[1]}.")
    found = load_presentation(tasks[0]).comparison(options.first, options.second)
    print(json.dumps(found.data, ensure_ascii=False) if options.json else found.text(max(0, options.classes)))
    return 0
