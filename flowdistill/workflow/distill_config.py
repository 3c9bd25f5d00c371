"""Write the configuration file of ``flowdistill distill``, or update it without losing the user's edits."""

import io
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq

from flowdistill.runs.distill_folder import DATASET, TARGET, DistillFolder
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.relative_paths import RELATIVE_PATHS, absolute_paths, convert_paths, remember_location
from pipeline_lib.datasets.annotation_files import CLASS_LIST, as_annotations
from pipeline_lib.datasets.table_paths import video_folders
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import canonical_path, stored_path
from pipeline_lib.utils.storage import as_path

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
    preset: auto           # `gpu` fine-tunes I3D, and `small` trains on a CPU.
    distill_weight: [1.0]  # Each value of λ trains a D3D student.
    seeds: [0]             # Each seed trains every model again.
    controls: false        # Also train the default student without any flow, for as many steps.
    objective: {{}}          # Options of the loss on the labels, such as {{class_weights: true}}.
    overrides: {{}}          # Changes to the recipe, such as {{epochs: 50, schedule: {{lr: 0.001}}}}.
"""
_REPLACES = {"epochs": ("steps",), "steps": ("epochs", "min_steps"), "name": ("options",)}
"""The keys that a new value of a key makes invalid: a recipe has one length, and each model has its own options."""


def updated_config(
    folder: DistillFolder, sources: Sequence[Path], video_folder: Path | None, changes: Iterable[Mapping[str, Any]] = ()
) -> str:
    """Return the text of the configuration in a folder, with absolute paths and the values from the command line.

    Args:
        folder: The folder of the configuration and the results. Without a configuration, the template is used.
        sources: A folder of class folders, a table of clips, or one table per subset. If empty, the configured labels
            are kept.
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
    for source in sources:
        _check_source(source, folder.path)
    sources = [Path(canonical_path(source)) for source in sources]
    if sources:
        _set_sources(dataset, sources)
    if video_folder is not None:
        if dataset.get("format") == "folder":
            raise UserError(
                "--videos applies only to a table. Name the class folders directly: distill FOLDER -o OUTPUT"
            )
        dataset["videos"] = _inline([str(video_folder)])

    for values in changes:
        if "output" in values:
            raise UserError("`output` cannot be set, because the results are stored in the folder of --output.")
        _merge(document, values)
    if sources and video_folder is None and dataset["format"] == "table":
        _add_video_folders(dataset, sources)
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


def _set_sources(dataset: CommentedMap, sources: Sequence[Path]) -> None:
    """Point the dataset at the sources. If it already lists them, keep the user's changes, such as a further folder."""
    new_annotations = as_annotations(sources)
    annotations = dataset.get("annotations") or {}
    is_table = dataset.get("format") == "table"
    tables = [path for key, path in annotations.items() if path and key != CLASS_LIST]
    listed = {Path(str(path)).expanduser().resolve() for path in (tables if is_table else dataset.get("videos") or ())}
    given = {source.resolve() for source in sources}
    if given == listed or (len(given) == 1 and given < listed):
        return

    source = sources[0]
    table_folders = {str(Path(str(path)).parent) for path in tables}
    other_folders = set(dataset.get("videos") or ()) - table_folders
    keeps_videos = is_table and source.is_file() and any(as_path(folder).is_dir() for folder in other_folders)
    dataset.pop("annotations", None)
    dataset["format"] = "table" if source.is_file() else "folder"
    if not keeps_videos:
        dataset["videos"] = _inline([str(source.parent if source.is_file() else source)])
    if source.is_file():
        dataset.insert(1, "annotations", _inline(new_annotations))


def _add_video_folders(dataset: CommentedMap, tables: Sequence[Path]) -> None:
    """Search wherever the paths of the tables lead, as ``fit`` does, unless other folders have been chosen."""
    columns = dataset.get("columns", {})
    if dataset["videos"] != [str(tables[0].parent)] or not isinstance(columns, dict):
        return
    # A faulty table is reported later, with the keys that can fix it.
    with suppress(UserError):
        dataset["videos"] = _inline(video_folders(tables, {role: str(name) for role, name in columns.items()}))


def _inline(value: Any) -> Any:
    """Return a list or mapping that is written on one line, so that the comment behind it stays in place."""
    if not isinstance(value, list | dict):
        return value
    node = CommentedSeq(value) if isinstance(value, list) else CommentedMap(value)
    node.fa.set_flow_style()
    return node
