"""Log a replicate's hyperparameters and metrics to TensorBoard and, if one is configured, to an experiment tracker.

The tracker's client runs in a separate process (``clients``). It can therefore crash, hang, install signal handlers or
draw random numbers without any effect on the job.
"""

import json
import logging
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import TENSORBOARD
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.base import flatten
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

CLOSE_SECONDS = 120.0
"""How long a finished job waits for the tracker."""
INTERRUPTED_CLOSE_SECONDS = 10.0
"""The same for a job that has been asked to stop, and will soon be killed."""


def hyperparameters(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten a training's spec to dotted keys. Values other than numbers, strings and booleans become JSON text."""
    values = dict(spec)
    if spec["teacher"] is not None:
        values["teacher"] = spec["teacher"]["experiment"]

    scalars = {}
    for key, value in flatten(values).items():
        if value is not None and key != "recipe.source":
            scalars[key] = value if isinstance(value, bool | int | float | str) else json.dumps(value)
    return scalars


class _TrackerProcess:
    """The process that runs a tracker's client. It reads one JSON message per line."""

    def __init__(self, tracker: str) -> None:
        self.tracker = tracker
        self._errors = tempfile.TemporaryFile()
        # In its own session, the process survives the signal that stops the job, and can still close the run.
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "pipeline_lib.tracking.clients", tracker],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=self._errors,
            bufsize=0,
            start_new_session=True,
        )
        # Writing blocks once the pipe is full, so it is left to a thread.
        self._sender = ThreadPoolExecutor(max_workers=1)
        self._has_warned = False

    def send(self, **message: Any) -> None:
        if self._process.poll() is None:
            assert self._process.stdin is not None
            self._sender.submit(self._process.stdin.write, json.dumps(message).encode() + b"\n")
        else:
            self._warn_if_failed()

    def close(self, status: str) -> None:
        self.send(status=status)
        timeout = CLOSE_SECONDS if status == "finished" else INTERRUPTED_CLOSE_SECONDS
        try:
            self._process.wait(timeout)
            self._warn_if_failed()
        except subprocess.TimeoutExpired:
            logger.warning(
                f"warning: {self.tracker} did not respond within {timeout:g} s, so its run may be incomplete"
            )
        finally:
            self._process.kill()
            self._sender.shutdown(wait=False, cancel_futures=True)
            with self._process:
                self._errors.close()

    def _warn_if_failed(self) -> None:
        if not self._process.returncode or self._has_warned:
            return
        self._has_warned = True
        self._errors.seek(0)
        lines = self._errors.read().decode(errors="replace").strip().splitlines()
        reason = lines[-1] if lines else f"exit status {self._process.returncode}"
        logger.warning(f"warning: logging to {self.tracker} has failed, and the job continues without it: {reason}")


class RunLogger:
    """Writer of one replicate's metrics. A failure to write is only a warning.

    Args:
        spec: The ``TrainingSpec`` as JSON data, which provides the run's name and hyperparameters.
        folder: The folder of the TensorBoard events. It also holds the key of the tracker's run.
        tracker: ``wandb``, ``mlflow``, or None for TensorBoard only.

    Attributes:
        is_complete: Whether the job has done all of its work. Otherwise the tracker shows the run as interrupted.
    """

    def __init__(self, spec: Mapping[str, Any], folder: Path, tracker: str | None = None) -> None:
        self.spec = spec
        self.folder = folder
        self.tracker = tracker
        self.is_complete = False
        self._writer: Any = None
        self._process: _TrackerProcess | None = None

    @contextmanager
    def open(self, first_step: int | None = None) -> Iterator[None]:
        """Start or continue the run.

        Args:
            first_step: The first step that a training is going to log. Step 1 starts a new run, and TensorBoard hides
                whatever was logged from this step on. None only adds to the run.
        """
        with self._warn_on_error():
            self._open_tensorboard(first_step)
        if self.tracker is not None:
            with self._warn_on_error():
                self._open_tracker(self.tracker, is_new=first_step == 1)

        status = "failed"
        try:
            yield
            status = "finished" if self.is_complete else "interrupted"
        finally:
            if self._writer is not None:
                with suppress(OSError):
                    self._writer.close()
            if self._process is not None:
                self._process.close(status)

    def log(self, step: int, values: Mapping[str, float]) -> None:
        """Log scalars by tag, such as ``train/loss``."""
        if self._process is not None:
            self._process.send(step=step, values=dict(values))
        if self._writer is not None:
            with self._warn_on_error():
                for tag, value in values.items():
                    self._writer.add_scalar(tag, value, step)

    def _open_tensorboard(self, first_step: int | None) -> None:
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from torch.utils.tensorboard import SummaryWriter

        self._writer = SummaryWriter(str(self.folder), purge_step=first_step)  # type: ignore[no-untyped-call]
        # Unlike `add_hparams`, this does not fix the list of metrics, so the HParams table also shows later ones.
        self._writer.file_writer.add_summary(hparams_pb(hyperparameters(self.spec)))

    def _open_tracker(self, tracker: str, is_new: bool) -> None:
        key_file = self.folder / "run_key.txt"
        if is_new or not key_file.is_file():
            write_bytes(key_file, uuid.uuid4().hex.encode())

        spec = self.spec
        self._process = _TrackerProcess(tracker)
        self._process.send(
            key=key_file.read_text(encoding="utf-8", errors="replace"),
            name="{experiment}/{split}-{seed}".format(**spec),
            group=spec["experiment"],
            hyperparameters=hyperparameters(spec),
            folder=str(self.folder),
        )

    @contextmanager
    def _warn_on_error(self) -> Iterator[None]:
        try:
            yield
        except (OSError, UserError) as error:
            logger.warning(f"warning: cannot write the logs in {self.folder} ({error}); the job continues without them")
            self._writer = None


def log_evaluation(weights: Path, metrics: Mapping[str, Any], tracker: str | None) -> None:
    """Add the final metrics to the run of the evaluated model, as ``evaluation/PROTOCOL/METRIC`` at its last step.

    Args:
        weights: The evaluated weights file.
        metrics: The contents of the evaluation's ``metrics.json``.
        tracker: ``wandb``, ``mlflow`` or None.
    """
    spec = read_metadata(weights)["specification"]
    values = metrics["metrics"] | {"videos": metrics["num_videos"]}
    prefix = f"evaluation/{metrics['protocol']}"

    run = RunLogger(spec, weights.with_name(TENSORBOARD), tracker)
    with run.open():
        run.log(spec["recipe"]["steps"], {f"{prefix}/{name}": value for name, value in values.items()})
        run.is_complete = True
