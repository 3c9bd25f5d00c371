"""The ``download`` stage: resumable parallel downloads with a report of failures."""

import errno
import threading
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import urlsplit

from pipeline_lib.artifacts.checksums import append_checked_line, read_checked_lines, write_checked_json
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.download import Download
from pipeline_lib.download.session import (
    DownloadSession,
    FailedError,
    Item,
    OutcomeError,
    UnreachableError,
    read_items,
)
from pipeline_lib.download.summary import outcomes_file
from pipeline_lib.download.transfer import extract, fetch, fetch_clip
from pipeline_lib.utils.errors import UserError, is_full
from pipeline_lib.utils.network import connection_error
from pipeline_lib.utils.platforms import fsync_path

# Stop after this many consecutive refusals.
REFUSALS_BEFORE_STOP = 3
ITEM_ERRNOS = (errno.ENAMETOOLONG, errno.EILSEQ, errno.EINVAL, errno.EISDIR, errno.ENOTDIR, errno.EEXIST)
"""Errors caused by an item's file name. Others (stale handle, permissions) would affect every item."""
CONNECT_TIMEOUT = 5.0
MAX_SERVERS = 8
"""Maximum number of servers to probe when checking for a network outage."""


def _fetch(item: Item, session: DownloadSession) -> dict[str, Any]:
    settings = session.settings
    target = session.target_path(item.path)
    if settings.kind == "youtube":
        fetch_clip(item, target, session)
    elif not target.is_file():
        # An existing file is an archive that a previous run did not finish extracting.
        fetch(item, target, session)
    size = target.stat().st_size
    if settings.kind != "archives":
        return {"bytes": size}
    try:
        members = extract(target, session)
    except FailedError:
        target.unlink()  # download it again on retry
        raise
    if not settings.keep_archives:
        target.unlink()
    # Log a few members, so later runs can check that the extracted files still exist.
    return {"bytes": size, "members": len(members), "some": members[:: -(-len(members) // 4)]}


def _offline_status(item: Item, servers: Mapping[str, str]) -> str:
    """Classify a connection failure, so that a network outage does not mark items as failed.

    Returns ``left`` if the item's server is back, ``failed`` if only other servers respond, and ``stopped`` otherwise.
    ``servers`` maps the address of each server to one of its URLs.
    """
    if not connection_error(item.url, CONNECT_TIMEOUT):
        return "left"
    others = [url for address, url in servers.items() if address != urlsplit(item.url).netloc]
    return "stopped" if all(connection_error(url, CONNECT_TIMEOUT) for url in others[:MAX_SERVERS]) else "failed"


def _process_item(item: Item, session: DownloadSession, servers: Mapping[str, str]) -> dict[str, Any]:
    """Download an item and return its outcome. Only ``done`` and ``failed`` outcomes go into the ledger."""
    status = "done"
    details = {}
    try:
        session.wait()
        details = _fetch(item, session)
    except UnreachableError as error:
        status = _offline_status(item, servers)
        advice = ". No server of the list can be reached: look at the network" if status == "stopped" else ""
        details = {"cause": f"{error}{advice}"}
    except OutcomeError as error:
        status = error.status
        details = {"cause": str(error)}
    except OSError as error:
        status = "failed" if error.errno in ITEM_ERRNOS else "stopped"
        details = {"cause": f"{error}{'. Free some space' if is_full(error) else ''}"}

    if status == "failed" and session.stop.is_set():
        # A process-group signal also kills ffmpeg, which does not mean the video is bad.
        status = "stopped"
        details = {"cause": "It was stopped"}

    session.refusals = session.refusals + 1 if status == "refused" else 0
    if session.refusals >= REFUSALS_BEFORE_STOP:
        advice = "Wait some hours, set `requests_per_second` and fewer `workers`"
        status = "stopped"
        details = {"cause": f"The site refuses further downloads ({details['cause']}). {advice}"}

    if status == "stopped":
        _stop(session, details["cause"])
    return {"key": str(item.path), "url": item.url, "status": status, **details}


def _stop(session: DownloadSession, cause: str) -> None:
    """Stop all workers, and keep the first cause for the error message."""
    session.ended = session.ended or cause
    session.stop.set()


def _record(outcome: dict[str, Any], ledger: Path, session: DownloadSession) -> None:
    """Append an outcome to the ledger. A full disk stops the download, as it does while an item is written."""
    try:
        append_checked_line(ledger, outcome)
        fsync_path(ledger)
    except OSError as error:
        if not is_full(error):
            raise
        _stop(session, f"{error}. Free some space")


def _text_of(source: str, session: DownloadSession, scratch: Path) -> str:
    try:
        if not source.startswith(("http://", "https://")):
            return Path(source).read_text(encoding="utf-8-sig")
        fetch(Item(PurePosixPath(scratch.name), source), scratch, session)
        return scratch.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError, OutcomeError) as error:
        raise UserError(f"{source}: the list cannot be read: {error}.") from error


def run_download(
    name: str,
    download: Download,
    output: Path,
    retry_failed: bool = False,
    stop: threading.Event | None = None,
) -> dict[str, Any]:
    """Download all missing items, and return a summary with their counts and failures.

    Args:
        name: The download's name in the configuration.
        download: What to download, and where to.
        output: The JSON file that receives the summary.
        retry_failed: Whether to try the items again that failed in an earlier run.
        stop: Set it from another thread to interrupt.

    Raises:
        UserError: If a URL list is malformed, disk space runs out, the site blocks the client or the download is
            interrupted. No summary is written, and rerunning the command resumes.
    """
    session = DownloadSession(download, stop or threading.Event())
    # The ledger tracks what the files alone do not show: extracted archives and failure causes. It lies in the
    # destination, like the second lock, because jobs with different outputs may share that.
    ledger = outcomes_file(name, download)
    with artifact_lock(output), artifact_lock(session.root / name):
        ledger.touch()
        items = read_items(download, lambda source: _text_of(source, session, output.with_name("urls.txt")))
        outcomes = {outcome["key"]: outcome for outcome in read_checked_lines(ledger)}

        def is_there(key: str) -> bool:
            if download.kind != "archives":
                return (session.root / key).is_file()
            # The destination may have been changed or emptied since the archive was extracted.
            return any((session.root / member).is_file() for member in outcomes.get(key, {}).get("some", []))

        failed = {key for key in outcomes if outcomes[key]["status"] == "failed" and not retry_failed}
        pending = [item for key, item in items.items() if key not in failed and not is_there(key)]
        servers = {urlsplit(item.url).netloc: item.url for item in items.values()}
        with (
            Progress(f"download {name}", len(items), "items", initial=len(items) - len(pending)) as progress,
            ThreadPoolExecutor(download.workers) as pool,
        ):
            deferred = []
            try:
                futures = [pool.submit(_process_item, item, session, servers) for item in pending]
                for future in as_completed(futures):
                    outcome = future.result()
                    if outcome["status"] in ("done", "failed"):
                        outcomes[outcome["key"]] = outcome
                        _record(outcome, ledger, session)
                    else:
                        deferred.append(f"{outcome['key']}: {outcome['cause']}")
                    progress.advance()
            finally:
                session.stop.set()  # on error, stop the other workers at their next chunk

        num_done = sum(map(is_there, items))
        if deferred or session.ended:
            raise UserError(
                f"download {name}: {num_done} of {len(items)} items are there. {session.ended or deferred[0]}. Run "
                "the same command again to resume."
            )

        failures = [
            {"path": key, "url": item.url, "cause": outcomes[key]["cause"]}
            for key, item in sorted(items.items())
            if not is_there(key)
        ]
        causes = Counter(failure["cause"] for failure in failures)
        summary = {
            "items": len(items),
            "done": num_done,
            "failed": len(failures),
            "causes": dict(sorted(causes.items())),
            "failures": failures,
        }
        write_checked_json(output, summary)
    return summary
