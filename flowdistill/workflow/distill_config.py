"""Write the configuration file of ``flowdistill distill``, or update it without losing the user's edits."""

import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.distillations import PREFIX
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.utils.errors import UserError

DATASET = "mine"
TARGET = PREFIX + DATASET
FILE_NAME = "distill.yaml"

_TEMPLATE = f"""\
# The settings of `flowdistill distill` (docs/distill.md). After an edit, repeat that command, or pass this file to
# `flowdistill run {TARGET}` or to Snakemake with --configfile. Only the affected jobs run again.
output: null

datasets:
  {DATASET}:
    format: null
    videos: []
    num_splits: 1          # 1 uses the listed split, or holds out 20% of the videos. 3 runs 3-fold cross-validation.
    horizontal_flip: auto  # `auto` flips clips unless a class looks like the mirror image of another.

distillations:
  {DATASET}:
    preset: auto           # `gpu` fine-tunes pretrained networks, and `small` trains small ones on a CPU.
    distill_weight: [1.0]  # Each value of λ trains a student.
    seeds: [0]             # Each seed trains every model again.
    two_phase: false       # Also train a student by two-phase distillation.
    objective: {{}}          # Options of the loss on the labels, such as {{class_weights: true}}.
    overrides: {{}}          # Changes to the recipe, such as {{epochs: 50, schedule: {{lr: 0.001}}}}.
"""


def updated_config(folder: Path, source: Path, video_folder: Path | None, settings: Mapping[str, Any]) -> str:
    """Return the text of the configuration in a folder, with the values from the command line.

    Args:
        folder: The folder of the configuration and the results. Without a configuration, the template is used.
        source: A folder of class folders, or a table of clips.
        video_folder: The folder of a table's videos, if that is not the table's own.
        settings: The keys of ``distillations.mine`` to change. All others keep their values.

    Raises:
        UserError: If the arguments do not fit together, or if the existing file is not such a configuration.
    """
    if not source.exists():
        raise UserError(f"{source} does not exist. Name a folder with one subfolder per class, or a CSV file of clips.")
    if source.is_dir() and video_folder is not None:
        raise UserError(f"--videos applies only to a table, but {source} is a folder. Leave the option out.")
    if source.is_dir() and folder.resolve().is_relative_to(source.resolve()):
        raise UserError(f"{folder} is inside {source}, where it would look like a class. Choose another --output.")

    yaml = YAML()
    yaml.width = 10_000
    document = yaml.load(_existing_text(folder / FILE_NAME) or _TEMPLATE)
    _set_output(document, folder.resolve())
    _set_source(document["datasets"][DATASET], source.resolve(), video_folder)
    for key, value in settings.items():
        document["distillations"][DATASET][key] = _inline(value)

    text = io.StringIO()
    yaml.dump(document, text)
    return text.getvalue()


def write_config(folder: Path, text: str) -> Path:
    """Save the configuration in a folder, unless it is unchanged, and return its path."""
    path = folder / FILE_NAME
    if not path.is_file() or path.read_text(encoding="utf-8") != text:
        write_bytes(path, text.encode())
    return path


def _existing_text(path: Path) -> str | None:
    if not path.exists():
        return None
    values = read_yaml(path)
    for section in ("datasets", "distillations"):
        if not isinstance(values.get(section), dict) or not isinstance(values[section].get(DATASET), dict):
            raise UserError(
                f"{path} has no {section}.{DATASET}, which `flowdistill distill` needs. Restore it, choose another "
                f"--output, or run the file's own target with `flowdistill run TARGET --configfile {path}`."
            )
    return path.read_text(encoding="utf-8")


def _set_output(document: dict[str, Any], folder: Path) -> None:
    """Set the output folder of a new configuration, or of one that has been moved or copied with its folder."""
    configured = document.get("output")
    if configured is not None:
        parent = Path(configured).expanduser().resolve().parent
        has_moved = (folder / "output").is_dir() and not parent.exists()
        is_copy = parent != folder and (parent / FILE_NAME).is_file()
        if not has_moved and not is_copy:
            return
    document["output"] = str(folder / "output")


def _set_source(dataset: CommentedMap, source: Path, video_folder: Path | None) -> None:
    """Point the dataset at the source. If it already lists it, keep the user's changes, such as a further folder."""
    annotations = dataset.get("annotations") or {}
    is_table = dataset.get("format") == "table"
    listed = (annotations.values() if is_table else dataset.get("videos")) or ()
    if not any(Path(str(path)).expanduser().resolve() == source for path in listed):
        table_folders = [str(Path(str(path)).parent) for path in annotations.values()]
        keeps_videos = is_table and source.is_file() and not set(dataset.get("videos") or ()) <= set(table_folders)
        dataset.pop("annotations", None)
        dataset["format"] = "table" if source.is_file() else "folder"
        if not keeps_videos:
            dataset["videos"] = _inline([str(source.parent if source.is_file() else source)])
        if source.is_file():
            dataset.insert(1, "annotations", _inline({"all": str(source)}))
    if video_folder is not None:
        dataset["videos"] = _inline([str(video_folder.resolve())])


def _inline(value: Any) -> Any:
    """Return a list or mapping that is written on one line, so that the comment behind it stays in place."""
    if not isinstance(value, list | dict):
        return value
    node = CommentedSeq(value) if isinstance(value, list) else CommentedMap(value)
    node.fa.set_flow_style()
    return node
