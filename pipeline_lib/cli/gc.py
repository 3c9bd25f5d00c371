"""``gc``: list, and with ``--yes`` remove, the results that no configuration refers to."""

import argparse
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from pipeline_lib.artifacts import store
from pipeline_lib.artifacts.layout import GENERATED, SCORES, SUMMARY, WEIGHTS, Layout
from pipeline_lib.orchestration.by_name import add_configuration_arguments, plan_of
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.orchestration.reruns import Reruns

HELP = "free disk space: list superseded and unreferenced results, and remove them with --yes"

# Folders that belong to one job, and that job's artifact.
_FOLDERS = {"media/*": GENERATED, "manifests/*": SUMMARY, "experiments/*/*": WEIGHTS, "evaluations/*/*/*": SCORES}
_SHARDS = ("frames/*/*", "motion/*/*/*", "proposals/*/*/*")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_configuration_arguments(parser)
    parser.add_argument(
        "--keep", type=Path, nargs="+", default=[], metavar="FILE", help="other config files that share this output"
    )
    parser.add_argument("--intermediates", action="store_true", help="frames and flow instead; finished results stay")
    parser.add_argument("--yes", action="store_true", help="remove what is listed")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.reruns import Reruns

    plan = plan_of(options)
    root = plan.layout.root
    if not (root / ".jobs").is_dir():
        raise UserError(f"{root} holds no results of the workflow. Run this where you ran Snakemake, with its config.")
    if options.intermediates:
        paths = sorted(path for folder in ("frames", "motion") for path in root.glob(f"{folder}/*"))
    else:
        plans = [plan, *(load_plan(options.project, [path], {"output": str(root)}) for path in options.keep)]
        paths = list(unreferenced(plan.layout, [Reruns(plan) for plan in plans]))
        unknown = [path for path in paths if store.VERSIONS not in path.parts]
        if unknown and not options.configfile:
            # One forgotten option must not delete everything that the user's own config file describes.
            paths = [path for path in paths if path not in unknown]
            print(
                f"Keeping {len(unknown)} results that config.yaml has no job for, such as {unknown[0]}. To include "
                "them, name your configuration with --configfile (config.yaml, if you have no other)."
            )
    sizes: Counter[Path] = Counter()
    for path in paths:
        # One line for all shards of a folder.
        shard = next((parent for parent in path.parents if parent.name == store.VERSIONS), None)
        label = shard if shard and not path.is_relative_to(root / "experiments") else path
        sizes[label] += sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    for label, size in sizes.items():
        print(f"{size / 1e6:12,.1f} MB  {label}")
    if options.yes:
        for path in paths:
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    outcome = "removed" if options.yes else "can be removed with --yes"
    print(f"{sizes.total() / 1e6:12,.1f} MB  {outcome}" if paths else "Nothing to remove.")
    return 0


def unreferenced(layout: Layout, plans: Sequence["Reruns"]) -> Iterator[Path]:
    """Yield the folders of results that no plan has a job for, and the stored versions that no plan would restore."""
    folders = _FOLDERS | dict.fromkeys(_SHARDS, "000.h5")
    for pattern, file in folders.items():
        for folder in sorted(filter(Path.is_dir, layout.root.glob(pattern))):
            artifacts = [*folder.glob("[0-9]*.h5"), *folder.glob("[0-9]*.parquet")] or [folder / file]
            if all(_versions_in_use(reruns, artifact) == set() for reruns in plans for artifact in artifacts):
                yield folder
                continue
            for version in sorted(folder.glob(f"{store.VERSIONS}/*/*")):
                # Unfinished work lies under the name of its folder: `checkpoints`, or `.NAME.part`.
                name = version.parent.name.removeprefix(".").removesuffix(".part").replace("checkpoints", WEIGHTS)
                in_use = [_versions_in_use(reruns, folder / name) for reruns in plans]
                if all(versions is not None and version.name not in versions for versions in in_use):
                    yield version


def _versions_in_use(reruns: "Reruns", artifact: Path) -> set[str] | None:
    """Name the versions of an artifact that a plan needs; None if that is open until its jobs have run."""
    from pipeline_lib.orchestration.jobs import UnknownArtifactError

    try:
        result = reruns.decide(reruns.jobs.name(artifact)).result
    except UserError as error:
        return set() if isinstance(error, UnknownArtifactError) else None
    return None if result is None else {store.version_folder(artifact, result["digest"]).name}
