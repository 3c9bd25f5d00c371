"""Download videos. This stage has no cache key."""

import json
import logging
import os
import signal
import threading
from pathlib import Path

from pydantic import Json

from pipeline_lib.config.job_specs import (
    DownloadSpec,
)
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def run(spec: Json[DownloadSpec], output: Path, retry_failed: bool = False) -> int:
    """Download a dataset's videos and write a summary. The job fails if any item does.

    Returns:
        The exit status, which is ``EX_TEMPFAIL`` if a signal has interrupted the download, as for a training.
    """
    from pipeline_lib.download.stage import run_download
    from pipeline_lib.download.summary import describe_failures

    name = spec.name
    # The download also sets `stop` when it cannot go on, for example because the disk is full.
    stop = threading.Event()
    interrupted = threading.Event()

    def interrupt(*_: object) -> None:
        interrupted.set()
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, interrupt)
    try:
        summary = run_download(name, spec.download, output, retry_failed, stop)
    except UserError as error:
        if not interrupted.is_set():
            raise
        logger.info(str(error))
        return os.EX_TEMPFAIL

    counts = {key: summary[key] for key in ("items", "done", "failed", "causes")}
    logger.info(json.dumps(counts, indent=2, ensure_ascii=False))
    if summary["failed"]:
        raise UserError(describe_failures(name, output))
    return 0
