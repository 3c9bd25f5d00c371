"""Write the configuration file of ``flowdistill distill``, or update it without losing the user's edits."""

import io
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq

from flowdistill.runs.distill_folder import DATASET, TARGET, DistillFolder
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.experiments import is_checkpoint_file
from pipeline_lib.utils.errors import UserError

_TEMPLATE = f"""\
# The settings of `flowdistill distill` (docs/distill.md). After an edit, run `flowdistill distill FOLDER`, or pass this
# file to Snakemake with --configfile and the target {TARGET}. Only the affected jobs run again.

# The command keeps this path up to date. To store the results elsewhere, move the whole folder.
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
    distill_weight: [1.0]  # Each value of λ trains a D3D student.
    seeds: [0]             # Each seed trains every model again.
    controls: false        # Also train the default student without any flow, for as many steps.
    objective: {{}}          # Options of the loss on the labels, such as {{class_weights: true}}.
    overrides: {{}}          # Changes to the recipe, such as {{epochs: 50, schedule: {{lr: 0.001}}}}.
"""
_REPLACES = {"epochs": ("steps",), "steps": ("epochs", "min_steps"), "name": ("options",)}
"""The keys that a new value of a key makes invalid: a recipe has one length, and each model has its own options."""
_PATH_KEYS = {"plugins", "shared_store", "videos", "replacements", "annotations", "filter", "weights", "backbone"}


def updated_config(
    folder: DistillFolder, source: Path | None, video_folder: Path | None, changes: Iterable[Mapping[str, Any]] = ()
) -> str:
    """Return the text of the configuration in a folder, with the values from the command line.

    Args:
        folder: The folder of the configuration and the results. Without a configuration, the template is used.
        source: A folder of class folders, or a table of clips. None keeps the configured one.
        video_folder: The folder of a table's videos, if that is not the table's own.
        changes: Nested values to merge into the configuration, in order. All other keys keep their values.

    Raises:
        UserError: If the arguments do not fit together, or if the existing file is not such a configuration.
    """
    yaml = YAML()
    yaml.width = 10_000
    is_configured = folder.config_file.exists() and folder.values
    document = yaml.load(folder.config_file.read_text(encoding="utf-8") if is_configured else _TEMPLATE)

    dataset = document["datasets"][DATASET]
    if source is not None:
        _check_source(source, folder.path)
        _set_source(dataset, source.resolve())
    if video_folder is not None:
        if dataset.get("format") == "folder":
            raise UserError(
                "--videos applies only to a table. Name the class folders directly: distill VIDEOS -o OUTPUT"
            )
        dataset["videos"] = _inline([str(video_folder.resolve())])

    for values in changes:
        if "output" in values:
            raise UserError("`output` cannot be set, because the results are stored in the folder of --output.")
        _merge(document, values)
    document["output"] = str(folder.layout.root)
    _make_paths_absolute(document)

    text = io.StringIO()
    yaml.dump(document, text)
    return text.getvalue()


def write_config(path: Path, text: str) -> None:
    """Save a configuration, unless it is unchanged."""
    if not path.is_file() or path.read_text(encoding="utf-8") != text:
        write_bytes(path, text.encode())


def _merge(target: dict[str, Any], changes: Mapping[str, Any]) -> None:
    for key, value in changes.items():
        if isinstance(value, Mapping) and value and isinstance(target.get(key), dict):
            _merge(target[key], value)
        elif key not in target or target[key] != value:
            for replaced in set(_REPLACES.get(key, ())) - changes.keys() if value is not None else ():
                target.pop(replaced, None)
            target[key] = _inline(value)


def _make_paths_absolute(node: Any, holds_paths: bool = False) -> None:
    """Resolve the paths of existing files in place, so that the configuration works from any working folder."""
    for key, value in list(node.items() if isinstance(node, dict) else enumerate(node)):
        is_path = holds_paths or key in _PATH_KEYS or (key == "init_from" and is_checkpoint_file(str(value)))
        if isinstance(value, dict | list):
            _make_paths_absolute(value, is_path)
        elif is_path and isinstance(value, str) and Path(value).exists():
            node[key] = str(Path(value).absolute())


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
    if not any(Path(str(path)).expanduser().resolve() == source for path in listed):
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
