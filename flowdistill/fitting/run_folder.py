"""Prepare, update and open a run, which is the output folder of ``flowdistill fit`` (docs/runs.md).

A run holds its options, one model with its evaluation, and a cache that is safe to delete.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from pydantic import ValidationError

from flowdistill.fitting.report import evaluations, summary
from flowdistill.runs.held_out import HELD_OUT
from flowdistill.runs.layout import (
    DATAFRAME_PREFIX,
    FUSION,
    FUSION_REPORT,
    FUSION_RESULTS,
    HEADER,
    SAMPLES,
    RunLayout,
    is_run,
)
from flowdistill.runs.options import FitOptions, read_options, run_path_resolver, write_options
from flowdistill.runs.spec import FeatureRequest, FitSpec, run_layout
from flowdistill.runs.trust import check_links
from pipeline_lib.artifacts.atomic import atomic_path, write_bytes, write_json
from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.artifacts.provenance import distribution_versions, make_record
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.utils.errors import PARTIAL_NAME, UserError
from pipeline_lib.utils.paths import stored_path
from pipeline_lib.utils.platforms import check_not_in_use, check_path_length, relative_path, shell_command

if TYPE_CHECKING:
    from flowdistill.fitting.assemble import Fitted

EXCLUDE_FROM_FINGERPRINT = True

STAGE = "fuse"
"""The name of the training in ``stages.lock`` and in the provenance of a model."""

# The features of a recording span additional files, named KEY-0, KEY-1 and so on.
_FEATURE_FILE = re.compile(r"(?P<key>[0-9a-f]{32})(-[0-9]+)?\.npz")


class RunFolder(NamedTuple):
    """The output folder of a fit.

    Attributes:
        name: The path as the user gave it, for messages.
        path: The absolute path.
        options: The stored options, whose paths are absolute and take any move into account. None for a new run.
        scratch: The temporary folder to which a dry run writes instead.
    """

    name: Path
    path: Path
    options: FitOptions | None
    scratch: Path | None = None


def _check_writable(run: Path) -> None:
    """Raise ``UserError`` unless a folder is a run, or can become one without replacing or ignoring a user's files."""
    # Feature files are named after their SHA-256, in subfolders of the run.
    check_path_length(run.absolute(), reserve=115)
    check_links(run)
    if is_run(run):
        check_not_in_use(run / HELD_OUT)
        return

    if run.is_file() or RunLayout(run).config().exists():
        raise UserError(
            f"--output {run} was not created by `fit`. Choose a different folder. If it is a run, restore the first "
            f"line of its config.yaml, which begins with `{HEADER}`."
        )
    for name in (HELD_OUT, FUSION_REPORT, FUSION_RESULTS, FUSION):
        if (run / name).exists():
            raise UserError(f"`fit` would replace {run / name}. Choose a different --output.")


@contextmanager
def locked(run: Path) -> Iterator[None]:
    """Hold the lock that lets only one ``fit`` or ``gc`` change a run at a time."""
    with ExitStack() as stack:
        try:
            stack.enter_context(artifact_lock(run / "fit", wait_seconds=0))
        except LockHeldError as error:
            raise UserError(f"`fit` is already running in {run}, as {error.holder}. Wait for it, or stop it.") from None
        yield


def _read_spec(run: Path) -> FitSpec | None:
    """Read the spec of a run's latest fit. Return None if it is missing or damaged."""
    with suppress(OSError, ValidationError):
        return FitSpec.model_validate_json(RunLayout(run).spec().read_bytes())
    return None


def _remove_unused_inputs(run: Path) -> None:
    """Delete the manifests and the copies of DataFrames that the run does not refer to."""
    spec = _read_spec(run)
    for manifest in RunLayout(run).manifests().glob("[0-9a-f]" * 8):
        if spec is None or manifest.name != spec.manifest.name:
            shutil.rmtree(manifest, ignore_errors=True)

    # If the options cannot be read, any of the tables may still be needed.
    with suppress(UserError):
        options = read_options(run)
        for table in run.glob(f"{DATAFRAME_PREFIX}*.csv"):
            if options is None or table.name != Path(options.labels).name:
                table.unlink()


@contextmanager
def updating(name: Path) -> Iterator[RunFolder]:
    """Check, lock and read the output folder of a fit. Afterwards, delete the inputs of a failed or a replaced fit.

    Raises:
        UserError: If the folder cannot be used, another fit is running in it, or its options are invalid.
    """
    _check_writable(name)
    path = name.resolve()
    with locked(path):
        try:
            yield RunFolder(name, path, read_options(path))
        finally:
            _remove_unused_inputs(path)


@contextmanager
def previewing(name: Path) -> Iterator[RunFolder]:
    """Check and read the output folder of a dry run, and provide a temporary folder with its cached probes."""
    _check_writable(name)
    path = name.resolve()
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder).resolve()
        with suppress(FileNotFoundError):
            write_bytes(RunLayout(scratch).probes(), RunLayout(path).probes().read_bytes())
        yield RunFolder(name, path, read_options(path), scratch)


def save_inputs(spec: FitSpec, options: FitOptions) -> None:
    """Store the options of a fit in its run, and cache its spec for ``open_run``."""
    write_options(spec.run, options)
    write_bytes(spec.layout.spec(), spec.model_dump_json().encode())


def _write_weights(path: Path, fitted: "Fitted", spec: FitSpec, results_digest: str) -> None:
    """Write a model. Its metadata lists the footage that it was trained on, and the digest of its results."""
    # This module imports torch, which the other commands that open a run do not need.
    from pipeline_lib.models.io import save_weights

    footage_keys = [footage.key for id, footage in spec.footage.items() if id not in spec.rejected]
    inputs = {name: record.key for name, record in spec.encoders.items()} | {"footage": digest(footage_keys)}
    parameters = {"folds": spec.num_folds, "window": spec.encoder_options.window, "class_weights": spec.class_weights}
    versions = distribution_versions(["numpy", "scipy"])
    provenance = make_record(STAGE, [type(fitted).__module__], parameters, inputs, versions)
    provenance |= {"files": {FUSION_RESULTS: results_digest}}

    rows = read_table(spec.manifest / MANIFEST).to_pandas()
    trained = set(rows.loc[rows[f"subset_{spec.final_split}"] == "train", "id"]).difference(spec.rejected)
    segments = [(footage.content, footage.start, footage.end) for id, footage in spec.footage.items() if id in trained]

    metadata = {"config": fitted.config.model_dump(mode="json"), "evaluations": evaluations(fitted.results)}
    save_weights(path, fitted.tensors, metadata | {"training_segments": segments, "provenance": provenance})


def save_model(spec: FitSpec, options: FitOptions, fitted: "Fitted") -> None:
    """Replace the model of a run, together with its options, results, report and held-out predictions.

    No file gets its final name until all are written, so an error such as a full disk leaves the previous ones intact.
    """
    write_bytes(spec.manifest / SAMPLES, fitted.samples.to_parquet(index=False))

    # The files are renamed in reverse order: first the table, which a spreadsheet may keep open, and last the weights.
    with (
        atomic_path(spec.run / FUSION) as weights,
        atomic_path(spec.run / FUSION_RESULTS) as results,
        atomic_path(spec.run / FUSION_REPORT) as report,
        atomic_path(spec.run / HELD_OUT) as held_out,
    ):
        fitted.write_held_out(held_out, spec.run)
        report.write_bytes(fitted.report.encode("utf-8", "backslashreplace"))
        write_json(results, asdict(fitted.results) | {"summary": summary(fitted.results)})
        _write_weights(weights, fitted, spec, file_digest(results))

        check_not_in_use(spec.run / HELD_OUT)
        save_inputs(spec, options)


def stale_export_warning(run: Path) -> str:
    """Return a line for each export of a run that does not hold its current model, or an empty string."""
    folders = {(run / "export").resolve()}
    log = RunLayout(run).export_log()
    if log.is_file():
        stored = os.fsdecode(log.read_bytes()).splitlines()
        folders.update(Path(folder).resolve() for folder in map(run_path_resolver(run), stored))

    lines = []
    for folder in sorted(folders):
        if (folder / FUSION).is_file() and file_digest(folder / FUSION) != file_digest(run / FUSION):
            command = shell_command(["flowdistill", "export", str(run), "-o", relative_path(folder, Path.cwd())])
            lines.append(f"Warning: an export holds a different model. Update it with `{command}`.")
    return "\n".join(lines)


def open_run(folder: str | Path) -> FitSpec:
    """Describe the videos, labels and features of a run as of its latest ``fit``.

    Raises:
        UserError: If the folder is not a run, or if its cache has been deleted.
    """
    run = Path(folder).expanduser().resolve()
    if run_layout(run) is None:
        raise UserError(f"{folder} is not an output folder of `fit`. Run `flowdistill fit VIDEOS -o {folder}` first.")
    spec = _read_spec(run)
    manifest = RunLayout(run).manifests() / spec.manifest.name if spec else None
    if spec is None or manifest is None or not manifest.is_dir():
        command = shell_command(["flowdistill", "fit", str(folder)])
        raise UserError(f"The cache of {folder} is missing. Run `{command}`, which builds it again.")

    # The run may have been moved or copied, so the cache never decides where a command reads or writes.
    resolve = run_path_resolver(run)
    footage = {}
    for id, video in spec.footage.items():
        footage[id] = video.model_copy(update={"file": resolve(stored_path(video.file, spec.run))})
    return spec.model_copy(update={"run": run, "manifest": manifest, "footage": footage})


def unused_files(spec: FitSpec) -> list[Path]:
    """List the cached features that the latest fit does not need, and the temporary files among them."""
    if not spec.encoders:
        raise UserError(f"Cannot determine which cached features {spec.run} needs. Run `flowdistill fit` on it first.")
    keys: set[str] = set()
    for encoder in spec.encoders.values():
        keys.update(FeatureRequest(footage=footage, encoder=encoder).key for footage in spec.footage.values())

    unused = []
    for path in sorted(spec.layout.feature_store().glob("[0-9a-f][0-9a-f]/*")):
        match = _FEATURE_FILE.fullmatch(path.name)
        is_temporary = PARTIAL_NAME.fullmatch(path.name) is not None
        if path.is_file() and (is_temporary or (match and match["key"] not in keys)):
            unused.append(path)
    return unused
