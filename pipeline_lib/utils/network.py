"""Check network connectivity, so that a long job fails at its start instead of at its first download."""

import functools
import socket
import time
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

_CACHE_SECONDS = 20


def proxy_of(url: str) -> str | None:
    """Return the proxy URL that the environment (``https_proxy``, ``no_proxy``, …) sets for ``url``, if any."""
    parts = urlsplit(url)
    if not parts.hostname or proxy_bypass(parts.hostname):
        return None
    proxy = getproxies().get(parts.scheme)
    return proxy if not proxy or "//" in proxy else f"http://{proxy}"


def connection_error(url: str, timeout: float) -> str | None:
    """Try to connect to a URL's server or its proxy, and return why that fails, or None. ``timeout`` is in seconds."""
    parts = urlsplit(proxy_of(url) or url)
    try:
        port = parts.port or (443 if parts.scheme == "https" else 80)
        socket.create_connection((parts.hostname, port), timeout).close()
    except (OSError, ValueError) as error:
        return getattr(error, "strerror", None) or str(error)
    return None


def unreachable(host: str) -> str | None:
    """Return the reason a host is unreachable on port 443, or None if it is reachable.

    If a proxy is configured, it is checked instead. Results are cached for up to 20 seconds.
    """
    # The cache must expire, since a long-lived process such as a notebook may regain connectivity.
    return _unreachable(host, int(time.monotonic() / _CACHE_SECONDS))


@functools.lru_cache(maxsize=100)
def _unreachable(host: str, _moment: int) -> str | None:
    return connection_error(f"https://{host}", timeout=2.0)
