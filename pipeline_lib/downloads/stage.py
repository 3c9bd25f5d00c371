"""The stage ``download``: every item once, by several workers, with a list of what failed and why."""

import errno
import json
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, suppress
from pathlib import Path, PurePosixPath
from typing import Any

from pipeline_lib.artifacts.locking import artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.sealing import CHECKSUM, is_sealed, sealed, write_sealed_json
from pipeline_lib.configuration.download import Download
from pipeline_lib.downloads.archives import extract
from pipeline_lib.downloads.items import Item, read_items
from pipeline_lib.downloads.session import (
    FailedError,
    OutcomeError,
    Session,
    UnreachableError,
    server_of,
    someone_answers,
)
from pipeline_lib.downloads.transfer import fetch
from pipeline_lib.downloads.youtube import fetch_clip
from pipeline_lib.errors import UserError, is_full
from pipeline_lib.plain_data import parse_json

# Refusals in a row after which the stage asks a site no more.
REFUSALS_BEFORE_STOP = 3
OF_THE_ITEM = (errno.ENAMETOOLONG, errno.EILSEQ, errno.EINVAL, errno.EISDIR, errno.ENOTDIR, errno.EEXIST)
"""Errors of a file's name; any other (a stale handle, no permission) is the disk's, and would meet every item."""
MOST_SERVERS = 8
"""Servers of a list that are asked whether there is a network."""


def _fetch(item: Item, session: Session, ffmpeg: Callable[[], str]) -> dict[str, Any]:
    settings, target = session.settings, session.place(item.path)
    if settings.kind == "youtube":
        return {"bytes": fetch_clip(item, target, session, ffmpeg())}
    # If the file exists already, it is an archive that an earlier run could not extract.
    size = target.stat().st_size if target.is_file() else fetch(item, target, session)
    if settings.kind == "files":
        return {"bytes": size}
    try:
        members = extract(target, session)
    except FailedError:
        target.unlink()  # the next try fetches it again
        raise
    if not settings.keep_archives:
        target.unlink()
    # A few members tell later runs whether the destination still holds them.
    return {"bytes": size, "members": len(members), "some": members[:: -(-len(members) // 4)]}


def _without_answer(item: Item, servers: Iterable[tuple[str, int]]) -> str:
    """What it means that an item's server did not answer: a lost network is no fault of the item.

    Returns:
        ``failed`` if another server of the list answers; ``left`` if this one does again; else ``stopped``.
    """
    own = server_of(item.url)
    if someone_answers([own]):
        return "left"
    return "failed" if someone_answers(server for server in servers if server != own) else "stopped"


def _settle(
    item: Item, session: Session, ffmpeg: Callable[[], str], servers: Sequence[tuple[str, int]]
) -> dict[str, Any]:
    """Fetch an item; return its line for the ledger, or why it gets none (``left``, ``refused``, ``stopped``).

    ``servers`` are some of the list.
    """
    status, details = "done", {}
    try:
        session.wait()
        details = _fetch(item, session, ffmpeg)
    except UnreachableError as error:
        status = _without_answer(item, servers)
        advice = ". No server of the list can be reached: look at the network" if status == "stopped" else ""
        details = {"cause": f"{error}{advice}"}
    except OutcomeError as error:
        status, details = error.status, {"cause": str(error)}
    except OSError as error:
        status = "failed" if error.errno in OF_THE_ITEM else "stopped"
        details = {"cause": f"{error}{'. Make room' if is_full(error) else ''}"}
    if status == "failed" and session.stop.is_set():
        # A signal to the whole group ends ffmpeg too, which says nothing about the video.
        status, details = "stopped", {"cause": "It was stopped"}
    session.refusals = session.refusals + 1 if status == "refused" else 0
    if session.refusals >= REFUSALS_BEFORE_STOP:
        advice = "Wait some hours, set `requests_per_second` and fewer `workers`"
        status, details = "stopped", {"cause": f"The site refuses further downloads ({details['cause']}). {advice}"}
    if status == "stopped":
        session.ended = session.ended or details["cause"]
        session.stop.set()
    return {"key": str(item.path), "url": item.url, "status": status, **details}


def _text_of(source: str, session: Session, scratch: Path) -> str:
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
    ffmpeg: Callable[[], str],
    retry_failed: bool = False,
    stop: threading.Event | None = None,
) -> dict[str, Any]:
    """Run the stage; write its summary; return it.

    Args:
        name: the download's name in the configuration.
        download: what to fetch.
        output: ``summary.json``. The ledger lies in the destination, so that another output fetches nothing again.
        ffmpeg: gives the executable that cuts clips; asked for only by kind ``youtube``.
        retry_failed: try again what failed in earlier runs.
        stop: set from outside to end the stage.

    Raises:
        UserError: a list is malformed, the disk is full, items do not fit on it, the site refuses, or the stage was
            stopped. What was fetched stays, and the same command continues. The summary is not written then.
    """
    session = Session(download, stop or threading.Event())
    path, earlier = session.root / f".{name}.outcomes.jsonl", output.with_name("outcomes.jsonl")
    with (
        artifact_lock(output),
        # Others may fetch the same to the same folder from an output of their own.
        artifact_lock(session.root / name),
        ExitStack() as files,
    ):
        if earlier.is_file() and not path.exists():
            # An earlier version kept it there; to fetch its archives again would cost days.
            shutil.move(earlier, path)
        ledger = files.enter_context(open(path, "a+", encoding="utf-8", errors="replace"))
        items = read_items(download, lambda source: _text_of(source, session, output.with_name("urls.txt")))
        # The ledger holds what the destination does not show: extracted archives, and failures with their causes.
        known: dict[str, dict[str, Any]] = {}
        ledger.seek(0)
        for line in ledger:
            # A killed run leaves an incomplete last line, a power cut zeros, a disk changed bits: such an item is
            # fetched again.
            with suppress(ValueError, KeyError, TypeError):
                outcome = parse_json(line)
                # An earlier version wrote no checksums.
                if is_sealed(outcome) or CHECKSUM not in outcome:
                    known[outcome["key"]] = outcome

        def is_there(key: str) -> bool:
            if download.kind != "archives":
                return (session.root / key).is_file()
            outcome = known.get(key, {})
            # The destination may be another one by now, or may have been emptied. An earlier version named no members.
            some = outcome.get("some", [])
            return outcome.get("status") == "done" and (
                not some or any((session.root / member).is_file() for member in some)
            )

        failed = {key for key in known if known[key]["status"] == "failed"} - (set(items) if retry_failed else set())
        waiting = [item for key, item in items.items() if key not in failed and not is_there(key)]
        servers = list(dict.fromkeys(server_of(item.url) for item in items.values()))[:MOST_SERVERS]
        with (
            Progress(f"download {name}", len(items), "items", initial=len(items) - len(waiting)) as progress,
            ThreadPoolExecutor(download.workers) as pool,
        ):
            left = []
            try:
                for future in as_completed([pool.submit(_settle, item, session, ffmpeg, servers) for item in waiting]):
                    outcome = future.result()
                    if outcome["status"] in ("done", "failed"):
                        known[outcome["key"]] = outcome
                        ledger.write(f"\n{json.dumps(sealed(outcome))}\n")  # begin a new line after an incomplete one
                        ledger.flush()
                        os.fsync(ledger.fileno())
                    else:
                        left.append(f"{outcome['key']}: {outcome['cause']}")
                    progress.advance()
            finally:
                session.stop.set()  # after an error the other workers end at their next chunk
        num_done = sum(map(is_there, items))
        if left:
            raise UserError(
                f"download {name}: {num_done} of {len(items)} items are there. {session.ended or left[0]}. "
                "Run the same command again: it goes on from here."
            )
        failures = [
            {"path": key, "url": item.url, "cause": known[key]["cause"]}
            for key, item in sorted(items.items())
            if not is_there(key)
        ]
        causes = Counter(failure["cause"] for failure in failures)
        counts = {"items": len(items), "done": num_done, "failed": len(failures)}
        summary = {**counts, "causes": dict(sorted(causes.items())), "failures": failures}
        write_sealed_json(output, summary)
    return summary
