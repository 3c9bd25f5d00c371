"""Download errors and state shared between workers: connection pools, rate limits and disk space checks."""

import os
import shutil
import socket
import threading
import time
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import unquote, urlsplit

import urllib3

from pipeline_lib.data.download.config import Download
from pipeline_lib.data.download.reachability import proxy_of

CONNECT_TIMEOUT = 5.0
"""Timeout for connectivity checks."""


class OutcomeError(Exception):
    """Base class for download failures. ``status`` is the resulting status of the item."""

    status = "failed"


class FailedError(OutcomeError):
    """Permanent failure. The message is logged as the cause, and later runs retry only on request."""


class DeferredError(OutcomeError):
    """Temporary failure, such as insufficient disk space. Other items continue and the next run retries."""

    status = "left"


class RefusedError(OutcomeError):
    """The site is blocking this client (rate limit or bot check). The item itself may be fine."""

    status = "refused"


class UnreachableError(OutcomeError):
    """No connection to the server. The item counts as failed only if other servers are reachable."""

    status = "unreachable"


class StoppedError(OutcomeError):
    """The download was interrupted by a signal or a full disk. Partial files are kept for resuming."""

    status = "stopped"


class Session:
    """State shared by the workers of one download.

    Args:
        settings: Download config.
        stop: Event that cancels all waits and transfers.

    Attributes:
        ended: Reason for stopping early, or "".
        refusals: Number of consecutive refusals by the site.
    """

    def __init__(self, settings: Download, stop: threading.Event) -> None:
        self.settings, self.stop, self.root = settings, stop, Path(settings.destination)
        self.root.mkdir(parents=True, exist_ok=True)
        self._pools: dict[str | None, urllib3.PoolManager] = {}
        self.rates = {"requests": settings.requests_per_second, "bytes": (settings.megabytes_per_second or 0) * 1e6}
        self._free_at = dict.fromkeys(self.rates, 0.0)
        self._lock = threading.Lock()
        self.ended, self.refusals = "", 0

    def pool(self, url: str) -> urllib3.PoolManager:
        """Return the connection pool for a URL, honoring the proxy environment variables."""
        proxy = proxy_of(url)
        with self._lock:
            if proxy not in self._pools:
                common: dict[str, Any] = {"maxsize": self.settings.workers}
                if proxy is None:
                    self._pools[proxy] = urllib3.PoolManager(**common)
                else:
                    login = urllib3.util.parse_url(proxy).auth
                    headers = urllib3.make_headers(proxy_basic_auth=unquote(login)) if login else None
                    self._pools[proxy] = urllib3.ProxyManager(proxy, proxy_headers=headers, **common)
            return self._pools[proxy]

    def wait(self, seconds: float = 0.0) -> None:
        """Sleep, raising ``StoppedError`` as soon as the download is stopped."""
        if self.stop.wait(max(0.0, seconds)):
            raise StoppedError("It was stopped")

    def spend(self, unit: str, amount: int = 1) -> None:
        """Block until the shared rate limit allows ``amount`` more ``requests`` or ``bytes``."""
        rate, now = self.rates[unit], time.monotonic()
        with self._lock:
            begin = max(now, self._free_at[unit])
            self._free_at[unit] = begin + amount / rate if rate else now
        self.wait(begin - now)

    def require_space(self, num_bytes: int = 0) -> None:
        """Check that ``num_bytes`` fit on the disk while keeping ``min_free_gigabytes`` free.

        Raises:
            StoppedError: If the disk is already full.
            FailedError: If the size exceeds the disk's capacity and so must be bogus.
            DeferredError: If there is currently not enough space.
        """
        disk, reserve = shutil.disk_usage(self.root), int(self.settings.min_free_gigabytes * 1e9)
        space_info = f"{disk.free / 1e9:.2f} GB are free, {reserve / 1e9:.2f} GB are kept free (`min_free_gigabytes`)"
        if disk.free < reserve:
            raise StoppedError(f"{self.root}: {space_info}. Free some space")
        if num_bytes > disk.total - reserve:
            raise FailedError(f"it claims {num_bytes} bytes, more than the whole disk of {self.root} can hold")
        if num_bytes > disk.free - reserve:
            raise DeferredError(f"{num_bytes / 1000000000.0:.2f} GB are needed, {space_info}. Free some space")

    def place(self, path: PurePosixPath) -> Path:
        """Return the absolute path for an item or archive member, creating its parent directory.

        Raises:
            FailedError: If ``path`` goes through a symlink, which an archive could have planted.
        """
        folder = Path(os.path.realpath(self.root)) / path.parent
        if os.path.realpath(folder) != str(folder):
            raise FailedError(f"refused: the folder of {str(path)!r} is reached through a link")
        folder.mkdir(parents=True, exist_ok=True)
        return folder / path.name


def server_of(url: str) -> tuple[str, int]:
    """Return the (host, port) of a URL's server or its proxy. An invalid port is returned as 0."""
    parts = urlsplit(proxy_of(url) or url)
    try:
        return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    except ValueError:
        return parts.hostname or "", 0


def any_reachable(servers: Iterable[tuple[str, int]]) -> bool:
    """Return True if any of the servers accepts a connection."""
    for server in servers:
        try:
            socket.create_connection(server, timeout=CONNECT_TIMEOUT).close()
        except OSError:
            continue
        return True
    return False


def relative_path(text: str) -> PurePosixPath:
    """Parse a relative path, rejecting path traversal.

    Raises:
        FailedError: If the path is empty, absolute, or contains ``..`` or NUL.
    """
    path = PurePosixPath(text)
    if not path.parts or path.is_absolute() or ".." in path.parts or "\0" in text:
        raise FailedError(f"refused: the path {text!r} does not name a file below the destination")
    return path
