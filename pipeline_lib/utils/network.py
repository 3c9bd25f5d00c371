"""Connectivity checks, to fail early before long jobs."""

import functools
import socket
import time
import urllib.parse
import urllib.request

TIMEOUT = 2.0
"""Connection timeout in seconds."""
_CACHE_SECONDS = 20


def proxy_of(url: str) -> str | None:
    """Return the proxy URL that the environment (``https_proxy``, ``no_proxy``, …) sets for ``url``, if any."""
    parts = urllib.parse.urlsplit(url)
    if not parts.hostname or urllib.request.proxy_bypass(parts.hostname):
        return None
    proxy = urllib.request.getproxies().get(parts.scheme)
    return proxy if not proxy or "//" in proxy else f"http://{proxy}"


def unreachable(host: str) -> str | None:
    """Return the reason a host is unreachable on port 443, or None if it is reachable.

    If a proxy is configured, it is checked instead. Results are cached for up to 20 seconds.
    """
    # The cache must expire, since a long-lived process such as a notebook may regain connectivity.
    return _unreachable(host, int(time.monotonic() / _CACHE_SECONDS))


@functools.lru_cache(maxsize=100)
def _unreachable(host: str, _moment: int) -> str | None:
    port = 443
    proxy = proxy_of(f"https://{host}")
    if proxy:
        parts = urllib.parse.urlsplit(proxy)
        host = parts.hostname or host
        port = parts.port or 80
    try:
        socket.create_connection((host, port), timeout=TIMEOUT).close()
    except OSError as error:
        return error.strerror or str(error) or type(error).__name__
    return None
