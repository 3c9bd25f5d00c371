"""What to download, and what the workers share: errors, connection pools, rate limits and disk space checks."""

import csv
import os
import re
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote, unquote, urlsplit

import urllib3

from pipeline_lib.config.download import Download
from pipeline_lib.datasets.annotation_files import WHOLE_NUMBER
from pipeline_lib.utils.errors import UserError


class OutcomeError(Exception):
    """Base class of what the functions of this package raise for one item. ``status`` is the item's new status."""

    status = "failed"


class FailedError(OutcomeError):
    """Permanent failure. The message is logged as the cause, and later runs retry only on request."""


class RefusedError(OutcomeError):
    """The site is blocking this client (rate limit or bot check). The item itself may be fine."""

    status = "refused"


class UnreachableError(OutcomeError):
    """No connection to the server. The item counts as failed only if other servers are reachable."""


class StoppedError(OutcomeError):
    """The download was interrupted by a signal or a full disk. Partial files are kept for resuming."""

    status = "stopped"


class DownloadSession:
    """State shared by the workers of one download. ``ended`` is why it stopped, ``refusals`` counts those in a row."""

    def __init__(self, settings: Download, stop: threading.Event) -> None:
        self.settings = settings
        self.stop = stop
        self.root = Path(settings.destination)
        self.root.mkdir(parents=True, exist_ok=True)
        self.pool = cache(self._new_pool)
        self.rates = {"requests": settings.requests_per_second, "bytes": (settings.megabytes_per_second or 0) * 1e6}
        self._free_at = dict.fromkeys(self.rates, 0.0)
        self._lock = threading.Lock()
        self.ended = ""
        self.refusals = 0

    def _new_pool(self, proxy: str | None) -> urllib3.PoolManager:
        """Create the connection pool for a proxy, or for direct connections."""
        if proxy is None:
            return urllib3.PoolManager(maxsize=self.settings.workers)
        login = urllib3.util.parse_url(proxy).auth
        headers = urllib3.make_headers(proxy_basic_auth=unquote(login)) if login else None
        return urllib3.ProxyManager(proxy, proxy_headers=headers, maxsize=self.settings.workers)

    def wait(self, seconds: float = 0.0) -> None:
        """Sleep, raising ``StoppedError`` as soon as the download is stopped."""
        if self.stop.wait(seconds):
            raise StoppedError("It was stopped")

    def spend(self, unit: str, amount: int = 1) -> None:
        """Block until the shared rate limit allows ``amount`` more ``requests`` or ``bytes``."""
        rate = self.rates[unit]
        now = time.monotonic()
        with self._lock:
            begin = max(now, self._free_at[unit])
            self._free_at[unit] = begin + amount / rate if rate else now
        self.wait(begin - now)

    def require_space(self, num_bytes: int = 0) -> None:
        """Check that ``num_bytes`` fit on the disk while keeping ``min_free_gigabytes`` free."""
        disk = shutil.disk_usage(self.root)
        reserve = int(self.settings.min_free_gigabytes * 1e9)
        space_info = f"{disk.free / 1e9:.2f} GB are free, {reserve / 1e9:.2f} GB are kept free (`min_free_gigabytes`)"
        if num_bytes > disk.total:
            raise FailedError(f"it claims {num_bytes} bytes, more than the whole disk of {self.root} can hold")
        if num_bytes > disk.free - reserve:
            raise StoppedError(f"{self.root}: {num_bytes / 1e9:.2f} GB are needed, {space_info}. Free some space")

    def target_path(self, path: PurePosixPath) -> Path:
        """Return the absolute path for an item or archive member, creating its parent directory."""
        folder = self.root.resolve() / path.parent
        # An archive could have planted a link.
        if os.path.realpath(folder) != str(folder):
            raise FailedError(f"refused: the folder of {str(path)!r} is reached through a link")
        folder.mkdir(parents=True, exist_ok=True)
        return folder / path.name


def relative_path(text: str) -> PurePosixPath:
    """Parse a relative path, rejecting path traversal."""
    path = PurePosixPath(text)
    if not path.parts or path.is_absolute() or ".." in path.parts or "\0" in text:
        raise FailedError(f"refused: the path {text!r} is not a file inside the destination folder")
    return path


# File name format used by the CVDF Kinetics mirror and the crawlers.
CLIP_PATH = "{id}_{start:06d}_{end:06d}.mp4"
WATCH_PAGE = "https://www.youtube.com/watch?v={id}"


@dataclass(frozen=True)
class Item:
    """A file to download.

    Attributes:
        path: Path relative to the destination, also used as the ledger key.
        times: Optional ``start`` and ``end`` of the annotated segment, in seconds.
        expected: Optional ``sha256`` and ``md5`` (hex) and ``size`` (bytes) to verify.
    """

    path: PurePosixPath
    url: str
    times: dict[str, float] = field(default_factory=dict)
    expected: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        parts = urlsplit(self.url)
        if parts.scheme not in ("http", "https") or not parts.netloc:
            raise ValueError(f"{self.url!r:.200} is not an http or https URL")


def _listed(row: dict[str, str]) -> Item:
    url = (row["url"] or "").strip()
    expected = {name: row[name].lower() for name in ("sha256", "md5", "size") if row.get(name)}
    if re.fullmatch(WHOLE_NUMBER, expected.get("size", "0")) is None:
        raise ValueError(f"size {expected['size']!r:.200} is not a number of bytes")
    return Item(relative_path(row.get("path") or unquote(urlsplit(url).path.rpartition("/")[2])), url, {}, expected)


def _annotated(row: dict[str, str], split: str, download: Download) -> Item:
    """Build the download item for a row of a Kinetics-style list."""
    id = row.get("youtube_id") or row.get("id")
    if not id:
        columns = ", ".join(map(str, row))[:200]
        raise ValueError(f"no column `youtube_id` or `id`, or nothing in it; it has {columns}")

    texts = {"id": id, "label": row.get("label") or "", "split": row.get("split") or split}
    times: dict[str, float] = {}
    for name in ("start", "end"):
        text = row.get(f"time_{name}")
        if text:
            times[name] = int(float(text)) if float(text).is_integer() else float(text)

    # Percent-encode the fields so that spaces and slashes cannot alter the URL structure.
    quoted = {name: quote(text, safe="") for name, text in texts.items()}
    template = download.path or (CLIP_PATH if len(times) == 2 else "{id}.mp4")
    try:
        path = template.format(**texts, **times)
        template = download.template or WATCH_PAGE
        return Item(relative_path(path), template.format(**quoted, **times), times)
    except (ValueError, LookupError, AttributeError) as error:
        # For example, Kinetics' file names require whole seconds.
        raise ValueError(
            f"{template!r} cannot be filled with {texts | times} ({error}): set `path` and `template`"
        ) from error


def read_items(download: Download, read_text: Callable[[str], str]) -> dict[str, Item]:
    """Return the items of a download keyed by path, in file order. ``read_text`` reads a list's path or URL."""
    items: dict[str, Item] = {}
    for source in download.annotations if download.urls is None else [download.urls]:
        lines = read_text(source).splitlines()
        location = source
        rows: Any = csv.DictReader(lines)
        if download.urls is not None:
            lines = [line for line in lines if line.strip() and not line.lstrip().startswith("#")]
            is_table = "url" in next(csv.reader(lines), [])
            rows = csv.DictReader(lines, skipinitialspace=True) if is_table else ({"url": line} for line in lines)

        try:
            for number, row in enumerate(rows, start=1):
                location = f"{source}, entry {number}"
                item = _annotated(row, Path(source).stem, download) if download.urls is None else _listed(row)
                existing = items.setdefault(str(item.path), item)
                if existing.url != item.url:
                    raise ValueError(f"{item.url} and {existing.url} would both become {item.path}: give each a `path`")
        except (ValueError, FailedError, csv.Error) as error:
            raise UserError(f"{location}: {error}.") from error

    if not items:
        raise UserError(f"{download.urls or ', '.join(download.annotations)}: the list is empty.")
    return items
