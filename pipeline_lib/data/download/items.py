"""Parse URL lists and annotation files into download items, one per video or archive."""

import csv
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from pipeline_lib.data.datasets.annotation_files import WHOLE_NUMBER
from pipeline_lib.data.download.config import Download
from pipeline_lib.data.download.session import FailedError, relative_path
from pipeline_lib.utils.errors import UserError

# File name format used by the CVDF Kinetics mirror and the crawlers.
CLIP_PATH = "{id}_{start:06d}_{end:06d}.mp4"
WATCH_PAGE = "https://www.youtube.com/watch?v={id}"


@dataclass(frozen=True)
class Item:
    """A file to download.

    Attributes:
        path: Path relative to the destination, also used as the ledger key.
        url: Source URL.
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
    expected = {name: value.lower() for name in ("sha256", "md5", "size") if (value := row.get(name))}
    if re.fullmatch(WHOLE_NUMBER, expected.get("size", "0")) is None:
        raise ValueError(f"size {expected['size']!r:.200} is not a number of bytes")
    return Item(relative_path(row.get("path") or unquote(urlsplit(url).path.rpartition("/")[2])), url, {}, expected)


def _annotated(row: dict[str, str], split: str, download: Download) -> Item:
    id = row.get("youtube_id") or row.get("id")
    if not id:
        columns = ", ".join(map(str, row))[:200]
        raise ValueError(f"no column `youtube_id` or `id`, or nothing in it; it has {columns}")
    texts = {"id": id, "label": row.get("label") or "", "split": row.get("split") or split}
    times: dict[str, float] = {}
    for name in ("start", "end"):
        if text := row.get(f"time_{name}"):
            times[name] = int(float(text)) if float(text).is_integer() else float(text)
    # Percent-encode the fields so that spaces and slashes cannot alter the URL structure.
    quoted = {name: quote(text, safe="") for name, text in texts.items()}
    path = download.path or (CLIP_PATH if len(times) == 2 else "{id}.mp4")
    template, fields = path, texts | times
    try:
        path = path.format(**fields)
        template, fields = download.template or WATCH_PAGE, quoted | times
        return Item(relative_path(path), template.format(**fields), times)
    except ValueError as error:
        # Kinetics file names require integer seconds.
        raise ValueError(f"{template!r} cannot hold the times {times} ({error}): set `path` and `template`") from error
    except (LookupError, AttributeError) as error:
        raise ValueError(f"{template!r} cannot be filled ({error}); its fields are {', '.join(fields)}") from error


def read_items(download: Download, read_text: Callable[[str], str]) -> dict[str, Item]:
    """Return the items of a download keyed by path, in file order.

    Args:
        download: Download config.
        read_text: Returns the contents of a URL list or annotation file, given its path or URL.

    Raises:
        UserError: If a file is missing or malformed, a path escapes the destination, or two URLs map to one path.
    """
    items: dict[str, Item] = {}
    for source in download.annotations if download.urls is None else [download.urls]:
        lines, location = read_text(source).splitlines(), source
        rows: Any = csv.DictReader(lines)
        if download.urls is not None:
            lines = [line for line in lines if line.strip() and not line.lstrip().startswith("#")]
            is_table = "url" in next(csv.reader(lines), [])
            rows = csv.DictReader(lines, skipinitialspace=True) if is_table else ({"url": line} for line in lines)
        try:
            for number, row in enumerate(rows, start=1):
                location = f"{source}, entry {number}"
                item = _annotated(row, Path(source).stem, download) if download.urls is None else _listed(row)
                if (existing := items.setdefault(str(item.path), item)).url != item.url:
                    raise ValueError(f"{item.url} and {existing.url} would both become {item.path}: give each a `path`")
        except (ValueError, FailedError, csv.Error) as error:
            raise UserError(f"{location}: {error}.") from error
    if not items:
        raise UserError(f"{download.urls or ', '.join(download.annotations)}: the list is empty.")
    return items
