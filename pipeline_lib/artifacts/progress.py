"""Report progress: a bar on a terminal, regular lines in a log, and the status of the job for other processes."""

import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Self

from tqdm import tqdm

from pipeline_lib.artifacts.job_status import format_duration, publish
from pipeline_lib.utils.caches import PACKAGE_NAMES

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True

LOG_INTERVAL_SECONDS = 10.0

_entered: list["Progress"] = []
_is_hidden = ContextVar("is_hidden", default=False)


class _StderrHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        # Looked up each time, because commands and tests replace the stream.
        print(self.format(record), file=sys.stderr, flush=True)


_HANDLER = _StderrHandler()


def log_to_stderr() -> None:
    """Print the log messages of both packages, as the commands do. The Python API leaves logging to its caller."""
    for name in PACKAGE_NAMES:
        package = logging.getLogger(name)
        package.setLevel(logging.INFO)
        package.addHandler(_HANDLER)


@contextmanager
def hidden_progress() -> Iterator[None]:
    """Hide every ``Progress`` that is created in this block, because the caller shows one bar for all of the work."""
    token = _is_hidden.set(True)
    try:
        yield
    finally:
        _is_hidden.reset(token)


class Progress:
    """Counts the finished items of a long job.

    Instances can be nested. The inner one then reports the progress within the outer one's current item, so that the
    estimated time still covers the whole job.

    Args:
        label: A short description of the work.
        total: The number of items.
        unit: The plural name of an item, such as ``videos`` or ``steps``.
        initial: The number of items that an interrupted invocation has already finished.
    """

    def __init__(self, label: str, total: int, unit: str, initial: int = 0) -> None:
        self.label = label
        self.total = total
        self.unit = unit
        self.count = initial
        self.note = ""
        self._initial = initial
        self._fraction = 0.0
        self._is_warm = False
        self._start = self._logged = self._published = time.monotonic()
        self._is_hidden = _is_hidden.get()
        has_bar = not self._is_hidden and (sys.stderr.isatty() or "ipykernel" in sys.modules)
        self._bar = tqdm(total=total, desc=label, unit=f" {unit}", initial=initial) if has_bar else None

    def advance(self, num_items: int = 1, note: str = "") -> None:
        """Count more items. ``note`` (losses, memory, …) is shown until another one replaces it."""
        self.count += num_items
        self._fraction = 0.0
        self.note = note or self.note
        now = time.monotonic()
        if not self._is_warm and self.count < self.total:
            # The first item pays for loading models, which would inflate the estimate.
            self._is_warm = True
            self._initial = self.count
            self._start = now
        if self._bar is not None:
            self._bar.set_postfix_str(self.note, refresh=False)
            self._bar.update(num_items)
        elif now - self._logged >= LOG_INTERVAL_SECONDS:
            self._log()
        if now - self._published >= 1.0:
            self._publish()

    @property
    def _rate(self) -> float:
        return (self.count + self._fraction - self._initial) / max(time.monotonic() - self._start, 1e-9)

    @property
    def seconds_left(self) -> float | None:
        """The estimated time until the last item is finished, or None if it is not known yet."""
        done = self.count + self._fraction
        return (self.total - done) / self._rate if self._initial < done < self.total else None

    def _publish(self) -> None:
        if self._is_hidden:
            return
        self._published = time.monotonic()
        job = _entered[0] if self in _entered else self
        note = self.note
        if job is not self:
            job._fraction = self.count / max(self.total, 1)
            note = f"{self.label}: {self.count}/{self.total} {self.unit}"
        publish(count=job.count, total=job.total, unit=job.unit, seconds_left=job.seconds_left, note=note)

    def _log(self) -> None:
        if self._is_hidden:
            return
        self._logged = time.monotonic()
        left = "" if self.seconds_left is None else f", {format_duration(self.seconds_left)} left"
        note = f" | {self.note}" if self.note else ""
        logger.info(f"{self.label}: {self.count}/{self.total} {self.unit}, {self._rate:.2f} {self.unit}/s{left}{note}")

    def __enter__(self) -> Self:
        _entered.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._publish()
        _entered.remove(self)
        if self._bar is not None:
            self._bar.close()
        else:
            self._log()
