"""Manage the steps that all stages share: lock the output, reuse a matching result, and keep superseded results."""

import logging
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import wraps
from pathlib import Path
from typing import Any, Self, TypeAlias

from pipeline_lib.artifacts.atomic import publish
from pipeline_lib.artifacts.checksums import digest, file_digest, read_checked_json, write_checked_json
from pipeline_lib.artifacts.code_choices import code_in_key
from pipeline_lib.artifacts.layout import Layout, provenance_beside
from pipeline_lib.artifacts.ledger import (
    RUNNING,
    UNVERSIONED,
    RunningJob,
    activate,
    check_replaceable,
    current_digest,
    sidecar_path,
)
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import Record, artifact_digest, make_record, with_equivalent_code
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import user_id, user_name

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True

Inputs: TypeAlias = Mapping[Path, str] | Mapping[str, str] | Mapping[Path | str, str]
"""Content digests by path, or by the name that the provenance uses for the input."""


def read_sidecar(artifact: Path) -> dict[str, Any]:
    """Read an artifact's sidecar. It is empty if missing or corrupt, because no stage needs it."""
    try:
        return read_checked_json(sidecar_path(artifact))
    except UserError:
        return {}


class Stage(ExitStack):
    """One run of a stage. Entering it waits for any other process that makes the same artifact.

    Example::

        with Stage("extract_frames", MODULES, output) as stage:
            if stage.reuse(parameters, inputs, versions):
                return
            ...  # write the artifact, with stage.record in it
            stage.finish(measurements)

    Args:
        name: The stage's name in ``stages.lock``.
        modules: The entry modules of the stage's code.
        output: The artifact that stores the provenance.
        others: Additional files that a complete result must have.
        root: The output root. By default, it is found among the parent folders of ``output``.
        exclusive: Whether this process takes the lock and moves files. In distributed training, only rank 0 does.
    """

    record: Record

    def __init__(
        self,
        name: str,
        modules: Iterable[str],
        output: Path,
        others: Iterable[Path] = (),
        root: Path | None = None,
        exclusive: bool = True,
    ) -> None:
        super().__init__()
        self.name = name
        self.modules = tuple(modules)
        self.output = output
        self.others = tuple(others)
        self._exclusive = exclusive
        self._layout = Layout.above(output) if root is None else Layout(root)
        self._outside: dict[str, str] = {}

    def __enter__(self) -> Self:
        if self._exclusive:
            self.enter_context(artifact_lock(self.output))
        self._start = datetime.now(UTC)
        self._cpu_start = time.process_time()
        return self

    def key(self, path: Path, name: str | None = None) -> str:
        """Return the name under which the provenance lists an input.

        For a file below the output root, this is its relative path. For an external file it is ``name`` or the file
        name, and the full path is stored in the sidecar, because artifacts never contain machine-specific paths.
        """
        inside = None if self._layout is None else self._layout.key(path)
        if inside is not None:
            return inside
        other = Layout.above(path)
        key = name or (other and other.key(path)) or path.name
        self._outside[key] = str(path.absolute())
        return key

    def _keyed(self, inputs: Inputs) -> dict[str, str]:
        return {name if isinstance(name, str) else self.key(name): value for name, value in inputs.items()}

    def describe(
        self,
        parameters: Mapping[str, Any],
        inputs: Inputs,
        versions: Mapping[str, str],
        extra_inputs: Inputs | None = None,
    ) -> Record:
        """Set and return the artifact's provenance.

        Args:
            parameters: The settings that affect the result.
            inputs: The content digest of each input, by path or name.
            versions: Library versions by name. They are recorded, but changing one causes no rerun.
            extra_inputs: Inputs that are recorded, but are not part of the digest.
        """
        self.record = make_record(
            self.name, self.modules, parameters, self._keyed(inputs), versions, self._keyed(extra_inputs or {})
        )
        name = self._layout and self._layout.key(self.output)
        if self._layout and name:
            self.record = with_equivalent_code(self.record, code_in_key(self._layout, name, self.record["code"]))

        # In the workflow, the job's key decides. The inputs may differ from those of the first attempt by rounding.
        running = RUNNING.get()
        if running is not None and running.layout.root / running.job.name == self.output:
            self._check_declared(running, self._keyed(inputs) | self._keyed(extra_inputs or {}))
            self.record["digest"] = running.version or self.record["digest"]
            self.record |= running.provenance
        return self.record

    def _check_declared(self, running: RunningJob, keys: Iterable[str]) -> None:
        """Raise ``UserError`` if the stage reads a result that its rule does not declare, and its key therefore lacks.

        Some stages find their inputs through ``Layout``, so they would ignore an edit to the patterns of their rule.
        """
        layout, job, _, _ = running
        # A report shows whatever frames are on disk, and a manifest's lists may be anywhere.
        if job.stage in UNVERSIONED:
            return
        declared = {name for source in job.inputs for name in (source.name, *source.names)}
        declared |= {*job.files, *self._outside, *(str(layout.key(Path(path))) for path in job.files.values())}
        for key in filter(Layout.owns, keys):
            owner = layout.provenance_file(layout.root / key)
            if key not in declared and (owner is None or layout.key(owner) not in declared):
                raise UserError(
                    f"The stage {job.stage} reads {key}, which its rule does not list in `reads`. The paths in rules/ "
                    "must agree with those in pipeline_lib/artifacts/layout.py."
                )

    def reuse(
        self,
        parameters: Mapping[str, Any],
        inputs: Inputs,
        versions: Mapping[str, str],
        extra_inputs: Inputs | None = None,
    ) -> bool:
        """Restore an earlier result with the same provenance digest, and set any other result aside.

        The arguments are those of ``describe``.

        Returns:
            Whether there is such a result. If not, the caller computes it.
        """
        version = self.describe(parameters, inputs, versions, extra_inputs)["digest"]
        if not self._exclusive:
            return False
        if self.name not in UNVERSIONED:
            activate(self.output, version)
        if current_digest(self.output) == version and all(path.is_file() for path in self.others):
            logger.info(f"{self.output} is up to date")
            return True
        self.begin()
        return False

    def begin(self) -> None:
        """Remove the previous sidecar, so that a kill before ``finish`` does not leave it beside new files."""
        check_replaceable(self.output)
        sidecar_path(self.output).unlink(missing_ok=True)

    def finish(self, stats: Mapping[str, Any] | None = None, extra_files: Iterable[Path] = ()) -> None:
        """Write the sidecar: host, user, times, measurements, and the SHA-256 of each file for ``verify``.

        Args:
            stats: Measurements of this run, such as throughput and counts.
            extra_files: Files that the stage wrote besides ``output`` and ``others``.
        """
        folder = self.output.parent
        files = dict.fromkeys((self.output, *self.others, *extra_files))
        end = datetime.now(UTC)
        torch = sys.modules.get("torch")
        # An unsupported GPU is initialized too, before the stage falls back to the CPU.
        gpu = {"gpu": torch.cuda.get_device_name()} if torch and torch.cuda.max_memory_allocated() else {}

        write_checked_json(
            sidecar_path(self.output),
            {
                "files": {path.relative_to(folder).as_posix(): file_digest(path) for path in files},
                "host": socket.gethostname(),
                **gpu,
                "user": user_name() or user_id(),
                "command": sys.argv,
                "started": self._start.isoformat(),
                "finished": end.isoformat(),
                "seconds": round((end - self._start).total_seconds(), 3),
                "cpu_seconds": round(time.process_time() - self._cpu_start, 3),
                "figures": dict(stats or {}),
                "outside": self._outside,
            },
        )


def recorded(run: Callable[..., None]) -> Callable[..., None]:
    """Turn a function that writes the file ``output``, in any format, into the ``run`` of a stage.

    The function is skipped if its result is up to date or can be restored. Otherwise it writes to a temporary folder,
    and the file is moved into place with its provenance beside it. That provenance is derived from the job's key, so
    the stage does not have to list its parameters and inputs again.

    Example::

        @recorded
        def run(manifest: Path, output: Path) -> None:
            pd.read_parquet(manifest).to_csv(output)
    """

    @wraps(run)
    def run_stage(*, output: Path, **arguments: Any) -> None:
        running = RUNNING.get()
        if running is None:
            # Outside the workflow there is no key, and an earlier provenance would describe another file.
            output.parent.mkdir(parents=True, exist_ok=True)
            provenance_beside(output).unlink(missing_ok=True)
            run(output=output, **arguments)
            return

        layout, job, description, _ = running
        if job.other_outputs:
            raise UserError(f"The stage {job.stage} is `recorded`, so its rule must declare one file in `writes`.")
        RUNNING.set(running._replace(version=digest(description)))
        inputs = {name: artifact_digest(layout.root / name) for source in job.inputs for name in source.names}
        with Stage(job.stage, job.modules, output, root=layout.root) as stage:
            if stage.reuse(job.parameters, inputs | {label: description["inputs"][label] for label in job.files}, {}):
                return

            # Libraries choose a format by the suffix, so the temporary file has the final name.
            temporary = output.with_name(f".{output.name}.new") / output.name
            shutil.rmtree(temporary.parent, ignore_errors=True)
            temporary.parent.mkdir()
            stage.callback(shutil.rmtree, temporary.parent)
            run(output=temporary, **arguments)
            if not temporary.is_file():
                raise UserError(f"The stage {job.stage} has not written the file that it was given as `output`.")

            write_checked_json(provenance_beside(output), stage.record | {"content": file_digest(temporary)})
            publish(temporary, output)
            stage.finish()

    return run_stage
