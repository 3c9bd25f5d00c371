"""Download and check datasets, and maintain the output root."""

import json
from collections import Counter
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError, counted, first_few, nearest

if TYPE_CHECKING:
    from pipeline_lib.orchestration.garbage import Inventory, UnusedResult, Version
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
        list[Path] | None, Option(help="Also keep the shards that this config file needs. Can be repeated.")
    ] = None,
    intermediates: Annotated[
        bool, Option("--intermediates", help="Select all frames and optical flow, instead of only unused shards.")
    ] = False,
    yes: Annotated[bool, Option("--yes", help="Delete the listed files.")] = False,
    *,
    config: common.ConfigOptions,
) -> None:
    """Free disk space by deleting unused frames, optical flow, proposals and cached features.

    Without --yes, the files are only listed. Anything that an active run uses is kept, and so are shards whose videos
    are gone. Models, checkpoints, predictions and reports are never deleted. The unused ones are listed, so
    that you can remove them yourself.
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
        store = spec.layout.feature_store()
        _remove(store, dict.fromkeys(_inside(spec.run, unused_files(spec)), store), yes)


def _collect_garbage(
    plan: "Plan", has_own_config: bool, keep: list[Path] | None, intermediates: bool, yes: bool
) -> None:
    from pipeline_lib.orchestration.garbage import Inventory
    from pipeline_lib.orchestration.plan import load_plan
    from pipeline_lib.orchestration.runtime.invocations import artifacts_in_use

    common.reject_options("--intermediates", keep=intermediates and keep)
    root = plan.layout.root
    if not (root / ".jobs").is_dir() and not (root / "manifests").is_dir():
        raise UserError(f"{root} holds no results of the workflow. Run this where you ran Snakemake, with its config.")

    other_plans = [load_plan(plan.base.parent, [path], {"output": str(root)}) for path in keep or ()]
    inventory = Inventory([plan, *other_plans])
    if inventory.unknown_files:
        count = counted(len(inventory.unknown_files), "file")
        lines = first_few(inventory.unknown_files, 8, "\n  ")
        print(f"Keeping {count} that the workflow has no record of, or cannot read:\n  {lines}\n")
    if intermediates:
        _remove_shards(plan, inventory, inventory.intermediates(), yes)
        return

    shards = inventory.unused_shards()
    results = inventory.unused_results()
    # An active run may have another configuration.
    in_use = artifacts_in_use(plan.layout, [result.artifact for result in results])
    results = [result for result in results if result.artifact not in in_use]

    undefined = [shard.path for shard in shards if not inventory.is_defined(shard.artifact)]
    undefined += [result.path for result in results if not result.is_defined]
    if undefined and not has_own_config:
        # One forgotten option must not give up everything that the user's own config file describes.
        shards = [shard for shard in shards if inventory.is_defined(shard.artifact)]
        results = [result for result in results if result.is_defined]
        print(
            f"Keeping {counted(len(undefined), 'result')} that config.yaml does not define, such as {undefined[0]}. To "
            "include them, name your configuration with --configfile (config.yaml, if you have no other).\n"
        )

    _print_results(
        "These results are set aside only because of `use_released`, and come back if you change it:",
        [result for result in results if result.is_switched_off],
    )
    _print_results(
        "These results are not used. `gc` never deletes them, so use `rm -r` if you no longer want them:",
        [result for result in results if not result.is_switched_off],
    )
    _remove_shards(plan, inventory, shards, yes)


def _print_results(title: str, results: "list[UnusedResult]") -> None:
    from pipeline_lib.artifacts.job_status import format_duration
    from pipeline_lib.utils.text import text_table

    rows = []
    for result in results:
        size = sum(path.lstat().st_size for path in (result.path, *result.path.rglob("*")) if path.is_file())
        duration = "" if result.training_seconds is None else format_duration(result.training_seconds)
        rows.append([str(result.path), f"{size / 1e6:,.1f} MB", duration, result.reason])
    if rows:
        table = text_table(("result", "size", "training time", "why"), rows, left=(0, 3))
        print(f"{title}\n{table}\n")


def _remove_shards(plan: "Plan", inventory: "Inventory", shards: "list[Version]", yes: bool) -> None:
    """Remove the temporary files and those of ``shards`` that can be made again, unless a run is using them."""
    from pipeline_lib.artifacts.ledger import VERSIONS
    from pipeline_lib.artifacts.locks import artifact_lock
    from pipeline_lib.orchestration.garbage import files_to_delete
    from pipeline_lib.orchestration.guard import Guard, describe_kept
    from pipeline_lib.orchestration.runtime.invocations import artifacts_in_use

    layout = plan.layout
    selected = set(_inside(layout.root, [*(shard.path for shard in shards), *inventory.temporary_files]))
    shards = [shard for shard in shards if shard.path in selected]
    irreplaceable = Guard(plan, [shard.path for shard in shards]).kept()
    if irreplaceable:
        print(describe_kept(irreplaceable, "--set"))
    shards = [shard for shard in shards if shard.path not in irreplaceable]

    # The lock keeps a run from starting between the check and the removal.
    with artifact_lock(layout.active_invocations()) if yes else nullcontext():
        in_use = artifacts_in_use(layout, [*(shard.artifact for shard in shards), *inventory.temporary_files.values()])
        for user in dict.fromkeys(in_use.values()):
            folders = dict.fromkeys(artifact.parent for artifact in in_use if in_use[artifact] == user)
            print(f"Keeping files that an active run is using: {first_few(folders)}.\n{user}")

        labels: dict[Path, Path] = {}
        for shard in shards:
            if shard.artifact not in in_use:
                # All shards of a folder share one line.
                label = shard.artifact.with_name(VERSIONS) if shard.name else shard.artifact.parent
                labels |= dict.fromkeys(files_to_delete(shard), label)
        for path, artifact in inventory.temporary_files.items():
            if path in selected and artifact not in in_use:
                labels[path] = path
        _remove(layout.root, labels, yes)


def _inside(root: Path, paths: list[Path]) -> list[Path]:
    """Drop the paths that are outside ``root`` once links are followed, and say which they are."""
    is_inside = {path: Layout(root).contains(path) for path in paths}
    outside = [f"{path} → {path.resolve()}" for path in paths if not is_inside[path]]
    if outside:
        print(f"Keeping files that are linked from outside {root}: {first_few(outside, 3)}.")
    return [path for path in paths if is_inside[path]]


def _remove(root: Path, files: dict[Path, Path], yes: bool) -> None:
    """Print the disk usage of ``files``, grouped by the label that each maps to, and delete them if ``yes`` is set.

    Folders below ``root`` are removed once they are empty.
    """
    from pipeline_lib.artifacts.ledger import remove_if_empty

    sizes: Counter[Path] = Counter()
    for path, label in files.items():
        sizes[label] += path.lstat().st_size
    for label, size in sizes.items():
        print(f"{size / 1e6:12,.1f} MB  {label}")

    for path in files if yes else ():
        path.unlink()
        for folder in path.relative_to(root).parents[:-1]:
            remove_if_empty(root / folder)
    outcome = "removed" if yes else "can be removed with --yes"
    print(f"{sizes.total() / 1e6:12,.1f} MB  {outcome}" if files else "Nothing to remove.")
