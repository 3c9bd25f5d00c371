"""Up-front checks that the annotation files and video directories of datasets exist."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.formats import FORMATS
from pipeline_lib.utils.errors import UserError

DOCUMENT = "docs/configuration.md (section “Your own data”)"


def missing_data(name: str, dataset: DatasetConfig) -> list[str]:
    """Return one message for each required path of ``dataset`` that is unset or does not exist."""
    if dataset.is_synthetic:
        return []
    # A dataset with `subset_of` inherits these keys, so point to the parent.
    key = f"datasets.{dataset.subset_of or name}"

    def absent(value: str) -> str:
        return f"looked for {Path(value).absolute()}, which does not exist"

    format = FORMATS[dataset.format]
    required = format.lists if any(dataset.annotations.values()) else format.lists | format.any_list
    problems = []
    for list_name in dict.fromkeys([*required, *dataset.annotations]):
        value = dataset.annotations.get(list_name)
        if value is None or not value.strip():
            if list_name in required:
                problems.append(f"{key}.annotations.{list_name} is not set: the path of {required[list_name]}")
        elif not Path(value).exists():
            problems.append(f"{key}.annotations.{list_name} is {value!r}: {absent(value)}")
    for list_name, value in (("ids", dataset.filter.ids), ("classes", dataset.filter.classes)):
        if value is not None and not Path(value).is_file():
            problems.append(f"datasets.{name}.filter.{list_name} is {value!r}: {absent(value)}")
    # With `probe: none` the manifest is built from the annotations alone.
    if not dataset.videos and dataset.probe != "none":
        problems.append(f"{key}.videos is empty: the folders that hold the videos (flat, or a folder per class)")
    for folders, values in (("videos", dataset.videos), ("replacements", dataset.replacements)):
        problems += [
            f"{key}.{folders} has the folder {value!r}: {absent(value)}" for value in values if not Path(value).is_dir()
        ]
    return problems


def check_data(wanted: str, names: Iterable[str], datasets: Mapping[str, DatasetConfig]) -> None:
    """Check that the datasets ``names`` exist on disk. ``wanted`` is the target or rule named in the message."""
    problems = list(dict.fromkeys(problem for name in names for problem in missing_data(name, datasets[name])))
    if problems:
        lines = "\n".join(f"  {problem}" for problem in problems)
        raise UserError(
            f"{wanted} needs data that is missing:\n{lines}\nSet these keys in config.yaml, or in your own file "
            f"passed after the target: --configfile my.yaml. See {DOCUMENT} for the keys and docs/manifests.md for "
            "the formats."
        )
