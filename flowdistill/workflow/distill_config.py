"""Write the configuration file of ``flowdistill distill``, or update it without losing the user's edits."""

import io
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq

from flowdistill.runs.distill_folder import DATASET, TARGET, DistillFolder
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.relative_paths import RELATIVE_PATHS, absolute_paths, convert_paths, remember_location
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import canonical_path, stored_path

_TEMPLATE = f"""\
# The settings of `flowdistill distill` (docs/distill.md). After an edit, run `flowdistill distill FOLDER`, or pass this
# file to Snakemake with --configfile and the target {TARGET}. Only the affected jobs run again.

# Paths start at this folder. To store the results elsewhere, move the whole folder.
{RELATIVE_PATHS}: true
output: null

datasets:
  {DATASET}:
    format: null
    videos: []
    num_splits: 1          # 1 uses the listed split, or holds out 20% of the videos. 3 runs 3-fold cross-validation.
    horizontal_flip: auto  # `auto` flips clips unless a class looks like the mirror image of another.

distillations:
  {DATASET}:
    preset: auto           # `gpu` fine-tunes X-CLIP, `finetune` another network, and `small` trains on a CPU.
    distill_weight: [1.0]  # Each value of λ trains a D3D student.
    seeds: [0]             # Each seed trains every model again.
    controls: false        # Also train the default student without any flow, for as many steps.
    objective: {{}}          # Options of the loss on the labels, such as {{class_weights: true}}.
    overrides: {{}}          # Changes to the recipe, such as {{epochs: 50, schedule: {{lr: 0.001}}}}.
"""
_REPLACES = {"epochs": ("steps",), "steps": ("epochs", "min_steps"), "name": ("options",)}
"""The keys that a new value of a key makes invalid: a recipe has one length, and each model has its own options."""


def updated_config(
    folder: DistillFolder, source: Path | None, video_folder: Path | None, changes: Iterable[Mapping[str, Any]] = ()
) -> str:
    """Return the text of the configuration in a folder, with absolute paths and the values from the command line.

    Args:
        folder: The folder of the configuration and the results. Without a configuration, the template is used.
        source: A folder of class folders, or a table of clips. None keeps the configured one.
        video_folder: The folder of a table's videos, if that is not the table's own.
        changes: Nested values to merge into the configuration, in order. All other keys keep their values.

    Raises:
        UserError: If the arguments do not fit together, or if the existing file is not such a configuration.
    """
    if folder.config_file.exists() and folder.values:
        document = YAML().load(folder.config_file.read_text(encoding="utf-8"))
        paths = absolute_paths(folder.config_file)
        convert_paths(document, lambda path: paths.get(path, path), folder.path)
    else:
        document = YAML().load(_TEMPLATE)

    dataset = document["datasets"][DATASET]
    if source is not None:
        _check_source(source, folder.path)
        _set_source(dataset, Path(canonical_path(source)))
    if video_folder is not None:
        if dataset.get("format") == "folder":
            raise UserError(
                "--videos applies only to a table. Name the class folders directly: distill VIDEOS -o OUTPUT"
            )
        dataset["videos"] = _inline([str(video_folder)])

    for values in changes:
        if "output" in values:
            raise UserError("`output` cannot be set, because the results are stored in the folder of --output.")
        _merge(document, values)
    document["output"] = str(folder.layout.root)
    document[RELATIVE_PATHS] = True
    convert_paths(document, canonical_path)
    return _dump(document)


def write_config(path: Path, text: str) -> None:
    """Save the result of ``updated_config`` with paths that are relative to the file, unless it is unchanged."""
    document = YAML().load(text)
    convert_paths(document, lambda value: stored_path(value, path.parent.resolve()))
    text = _dump(document)

    if not path.is_file() or path.read_text(encoding="utf-8") != text:
        write_bytes(path, text.encode())
    remember_location(path)


def _dump(document: CommentedMap) -> str:
    yaml = YAML()
    yaml.width = 10_000
    text = io.StringIO()
    yaml.dump(document, text)
    return text.getvalue()


def _merge(target: dict[str, Any], changes: Mapping[str, Any]) -> None:
    for key, value in changes.items():
        if isinstance(value, Mapping) and value and isinstance(target.get(key), dict):
            _merge(target[key], value)
        elif key not in target or target[key] != value:
            for replaced in set(_REPLACES.get(key, ())) - changes.keys() if value is not None else ():
                target.pop(replaced, None)
            target[key] = _inline(value)


def _check_source(source: Path, output: Path) -> None:
    if not source.exists():
        raise UserError(f"{source} does not exist. Name a folder with one subfolder per class, or a CSV file of clips.")
    if source.is_dir() and output.resolve().is_relative_to(source.resolve()):
        raise UserError(f"{output} is inside {source}, where it would look like a class. Choose another --output.")


def _set_source(dataset: CommentedMap, source: Path) -> None:
    """Point the dataset at the source. If it already lists it, keep the user's changes, such as a further folder."""
    annotations = dataset.get("annotations") or {}
    is_table = dataset.get("format") == "table"
    listed = (annotations.values() if is_table else dataset.get("videos")) or ()
    if not any(Path(str(path)).expanduser().resolve() == source.resolve() for path in listed):
        table_folders = [str(Path(str(path)).parent) for path in annotations.values()]
        keeps_videos = is_table and source.is_file() and not set(dataset.get("videos") or ()) <= set(table_folders)
        dataset.pop("annotations", None)
        dataset["format"] = "table" if source.is_file() else "folder"
        if not keeps_videos:
            dataset["videos"] = _inline([str(source.parent if source.is_file() else source)])
        if source.is_file():
            dataset.insert(1, "annotations", _inline({"all": str(source)}))


def _inline(value: Any) -> Any:
    """Return a list or mapping that is written on one line, so that the comment behind it stays in place."""
    if not isinstance(value, list | dict):
        return value
    node = CommentedSeq(value) if isinstance(value, list) else CommentedMap(value)
    node.fa.set_flow_style()
    return node
