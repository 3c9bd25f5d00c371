"""Where a public checkpoint lies on this machine, whether it can be fetched, and fetching it.

Neither torch nor torchvision is imported, since the plan of a run asks.
"""

import http.client
import sys
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from pipeline_lib import hub
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.downloads.reachability import unreachable
from pipeline_lib.errors import UserError
from pipeline_lib.models.importing.sources import Source

BLOCK_BYTES = 1 << 20


@dataclass(frozen=True)
class Unfetchable:
    """Why a checkpoint cannot be fetched, and how to get it all the same."""

    reason: str
    fetch: str

    def with_ways_out(self, own: str, other: str) -> str:
        """The reason and three ways out: to fetch it elsewhere, ``own`` and ``other``."""
        return f"{self.reason}. There are three ways out: {self.fetch}; {own}; or {other}."


def download_place(source: Source, layout: Layout) -> Path | None:
    """Where the file of a source lies after it was fetched; None for a source without an address."""
    if source.hub is not None:
        return layout.public_checkpoints() / f"{source.hub.replace('/', '_')}.safetensors"
    return None if source.url is None else layout.public_checkpoints() / source.url.rpartition("/")[2]


def _address(source: Source) -> tuple[str, str]:
    """The server of a source's file, and what to ask it for."""
    if source.hub is not None:
        return hub.host(), f"{hub.WEIGHTS} of {source.hub} on Hugging Face's hub"
    url = source.url or ""
    return urllib.parse.urlsplit(url).hostname or "", url


def unfetchable(name: str, source: Source, layout: Layout) -> Unfetchable | None:
    """Why a source's file, which is not imported yet, cannot be fetched; None if it is there or can be.

    Args:
        name: of the source.
        source: the source.
        layout: of the output root, where downloads lie.
    """
    by_hand = f"python -m pipeline_lib weights import {name} FILE --root {layout.root}"
    place = download_place(source, layout)
    if place is None:
        return Unfetchable("only a web page leads to them", f"get {source.about}, and run `{by_hand}`")
    if place.is_file() or (source.hub is not None and hub.cached(source.hub)):
        return None
    host, file = _address(source)
    failure = unreachable(host)
    if failure is None:
        return None
    return Unfetchable(
        f"{host} cannot be reached ({failure})", f"fetch {file} where there is a network, and run `{by_hand}`"
    )


def fetched(name: str, source: Source, layout: Layout, out: Path, offline: bool = False) -> Path:
    """The checkpoint of a source; it is downloaded below the output root unless it is there already.

    Args:
        name: of the source.
        source: the source.
        layout: of the output root.
        out: where its import will be written, for the message.
        offline: never use the network.

    Raises:
        UserError: it is not there and cannot be fetched; the message names the file and where to put it.
    """
    place = download_place(source, layout)
    if place is None:
        raise UserError(f"{name} cannot be fetched: get {source.about}, and give the file as FILE")
    if place.is_file():
        return place
    by_hand = (
        f"Fetch {_address(source)[1]}\nput it at {place}\nand run again: python -m pipeline_lib weights import {name} "
        f"{place} --out {out}"
    )
    if source.hub is not None and (hub.cached(source.hub) or not offline):
        return hub.fetch(source.hub) / hub.WEIGHTS
    if offline:
        raise UserError(f"{place.name} is not here, and --offline forbids fetching it. {by_hand}")
    assert source.url is not None
    print(f"fetching {source.url}", file=sys.stderr)
    try:
        with atomic_path(place) as temporary:
            with urllib.request.urlopen(source.url, timeout=60) as response, temporary.open("wb") as file:
                while block := response.read(BLOCK_BYTES):
                    file.write(block)
                # urllib takes a dropped connection for the end of the file.
                size, announced = file.tell(), response.headers.get("Content-Length")
            if announced is not None and size != int(announced):
                raise OSError(f"the connection dropped after {size} of {announced} bytes")
    except (urllib.error.URLError, http.client.HTTPException, OSError) as error:
        raise UserError(f"{place.name} could not be fetched ({error}). {by_hand}") from error
    return place
