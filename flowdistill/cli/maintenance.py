"""Download and check datasets, and maintain the output root."""

import json
import shutil
from collections import Counter
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError, first_few, nearest

if TYPE_CHECKING:
    from pipeline_lib.orchestration.plan import Plan

data = common.App(name="data", help="Download a dataset, or check which of its videos are usable.")


@data.command()
def download(
    name: Annotated[str, Argument(help="The name of an entry under `downloads` in the configuration.")],
    retry_failed: Annotated[bool, Option("--retry-failed", help="Retry the items that failed earlier.")] = False,
    *,
    config: common.ConfigOptions,
) -> int:
    """Download a dataset's videos from mirrors, tar archives or YouTube.

    The exit status is not 0 if any item has failed, now or earlier.
    """
    from pipeline_lib.orchestration.reruns import Reruns
    from pipeline_lib.orchestration.runner import run_job

    plan = config.plan
    downloads = plan.configuration.downloads
    if name not in downloads:
        hint = nearest(name, downloads) if downloads else "See docs/download.md."
        raise UserError(f"downloads.{name}: there is no such key. {hint}")
    _, *words = Reruns(plan).download_arguments(name)
    return run_job([*words, "--retry-failed"] if retry_failed else words)


@data.command()
def check(
    folder: Annotated[
        Path, Argument(help="A folder of `distill` or `fit`, or a manifest such as output/manifests/kinetics400.")
    ],
    reason: Annotated[str | None, Option(help="List every video rejected for this reason, such as truncated.")] = None,
    limit: Annotated[int, Option(help="How many example videos to show for each reason.")] = 3,
) -> None:
    """Print how many of a dataset's videos are usable, and why the others are not."""
    from flowdistill.runs.distill_folder import DATASET, DistillFolder
    from flowdistill.runs.spec import run_layout
    from pipeline_lib.manifest.summarize import check_table

    distilled = DistillFolder.find(folder)
    options = []
    if distilled is not None:
        folder = distilled.layout.manifest_folder(DATASET)
        options = [key for key, value in distilled.settings.objective.items() if value]
    elif run_layout(folder):
        from flowdistill.fitting.run_folder import open_run

        folder = open_run(folder).manifest
    print(check_table(folder, reason, limit, options))


def verify(
    folder: Annotated[
        Path, Argument(help="The output root, a folder in it, or a folder of `distill`.")
    ] = common.DEFAULT_ROOT,
    cores: common.Cores = None,
) -> int:
    """Verify the checksums of stored results.

    The exit status is 1 if a file is corrupt or missing.
    """
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.workflow.verify import verify

    distilled = DistillFolder.find(folder)
    result = verify(distilled.layout.root if distilled else folder, cores or cpu.cores())
    print("\n".join(result.lines()))
    return 0 if result.is_sound else 1


def provenance(
    path: Annotated[Path, Argument(help="A result file, such as weights or a report, or a folder of `distill`.")],
    as_json: common.AsJson = False,
) -> int:
    """Show which code, settings and inputs produced a result.

    The exit status is 1 if one of the inputs has changed since then.
    """
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.workflow.verify import chain_of

    folder = DistillFolder.find(path)
    if folder is not None:
        path = folder.scores()
    chain = chain_of(path)
    print(json.dumps(asdict(chain), ensure_ascii=False) if as_json else "\n".join(chain.lines()))
    return 1 if any("changed since" in problem for problem in chain.problems()) else 0


def schema(
    write: Annotated[bool, Option("--write", help="Update the outdated schemas.")] = False,
    project: common.Project = None,
) -> int:
    """Check or update the config's JSON schemas in workflow/schemas."""
    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.config.root import FOLDER, schemas

    status = 0
    for name, text in schemas().items():
        path = Path(project or ".", FOLDER, name)
        if path.is_file() and path.read_text("utf-8") == text:
            print(f"{path}: up to date")
        elif write:
            write_bytes(path, text.encode())
            print(f"{path}: written")
        else:
            print(f"{path}: outdated; run `flowdistill schema --write`")
            status = 1
    return status


def gc(
    run: Annotated[Path | None, Argument(help="A folder of `distill`, or of `fit`, whose model is kept.")] = None,
    keep: Annotated[
        list[Path] | None, Option(help="Also keep the results of this config file. Can be repeated.")
    ] = None,
    intermediates: Annotated[
        bool, Option("--intermediates", help="Select extracted frames and optical flow instead of unused results.")
    ] = False,
    yes: Annotated[bool, Option("--yes", help="Delete the listed files.")] = False,
    *,
    config: common.ConfigOptions,
) -> None:
    """Free disk space by removing results that are no longer needed.

    Without --yes, the files are only listed. Anything that an active run uses is kept, and so is anything that might
    not be made again. Files that a link leads to outside the output folder are never deleted.
    """
    from flowdistill.runs.distill_folder import FILE_NAME

    is_distilled = run is not None and (run / FILE_NAME).is_file()
    if is_distilled:
        config.resolve(str(run))
    if run is None or is_distilled:
        _collect_garbage(config.plan, is_distilled or bool(config.configfiles), keep, intermediates, yes)
        return
    common.reject_options(
        "a run of `fit`", keep=keep, intermediates=intermediates, configfile=config.configfiles, set=config.settings
    )
    _collect_run_garbage(run, yes)


def _collect_run_garbage(run: Path, yes: bool) -> None:
    from flowdistill.fitting.run_folder import locked, open_run, unused_files

    spec = open_run(run)
    with locked(spec.run):
        _remove(dict.fromkeys(_inside(spec.run, unused_files(spec)), spec.layout.feature_store()), yes)


def _collect_garbage(
    plan: "Plan", has_own_config: bool, keep: list[Path] | None, intermediates: bool, yes: bool
) -> None:
    from pipeline_lib.artifacts import ledger
    from pipeline_lib.artifacts.locks import artifact_lock
    from pipeline_lib.orchestration.guard import Guard, describe_kept
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.reruns import Reruns, unreferenced
    from pipeline_lib.orchestration.runtime.invocations import paths_in_use

    common.reject_options("--intermediates", keep=intermediates and keep)
    root = plan.layout.root
    if not (root / ".jobs").is_dir() and not (root / "manifests").is_dir():
        raise UserError(f"{root} holds no results of the workflow. Run this where you ran Snakemake, with its config.")

    if intermediates:
        paths = sorted(path for folder in ("frames", "motion") for path in root.glob(f"{folder}/*"))
    else:
        plans = [plan, *(load_plan(plan.base.parent, [path], {"output": str(root)}) for path in keep or ())]
        paths = list(unreferenced(plan.layout, [Reruns(plan) for plan in plans]))
        unknown = [path for path in paths if ledger.VERSIONS not in path.parts]
        if unknown and not has_own_config:
            # One forgotten option must not delete everything that the user's own config file describes.
            paths = [path for path in paths if path not in unknown]
            print(
                f"Keeping {len(unknown)} results that config.yaml does not define, such as {unknown[0]}. To include "
                "them, name your configuration with --configfile (config.yaml, if you have no other)."
            )

    paths = _inside(root, paths)
    irreplaceable = Guard(plan, paths).kept()
    if irreplaceable:
        print(describe_kept(irreplaceable, "--set"))
    paths = [path for path in paths if path not in irreplaceable]

    labels = {}
    for path in paths:
        # One line for all shards of a folder.
        shard = next((parent for parent in path.parents if parent.name == ledger.VERSIONS), None)
        labels[path] = shard if shard and not path.is_relative_to(root / "experiments") else path

    # The lock keeps a run from starting between the check and the removal.
    with artifact_lock(plan.layout.active_invocations()) if yes else nullcontext():
        in_use = paths_in_use(plan.layout, paths)
        for user in dict.fromkeys(in_use.values()):
            kept = first_few(str(path) for path in in_use if in_use[path] == user)
            print(f"Keeping files that an active run is using: {kept}.\n{user}")
        _remove({path: label for path, label in labels.items() if path not in in_use}, yes)


def _inside(root: Path, paths: list[Path]) -> list[Path]:
    """Drop the paths that are outside ``root`` once links are followed, and say which they are."""
    is_inside = {path: Layout(root).contains(path) for path in paths}
    outside = [f"{path} → {path.resolve()}" for path in paths if not is_inside[path]]
    if outside:
        print(f"Keeping files that are linked from outside {root}: {first_few(outside, 3)}.")
    return [path for path in paths if is_inside[path]]


def _remove(paths: dict[Path, Path], yes: bool) -> None:
    """Print the disk usage of ``paths``, grouped by the label that each maps to, and delete them if ``yes`` is set."""
    sizes: Counter[Path] = Counter()
    for path, label in paths.items():
        # Removing a link frees no space, since the file that it leads to stays.
        sizes[label] += sum(file.lstat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    for label, size in sizes.items():
        print(f"{size / 1e6:12,.1f} MB  {label}")

    if yes:
        for path in paths:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    outcome = "removed" if yes else "can be removed with --yes"
    print(f"{sizes.total() / 1e6:12,.1f} MB  {outcome}" if paths else "Nothing to remove.")
