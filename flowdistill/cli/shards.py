"""The option ``--shard``, with which several processes share one list of videos."""

import hashlib
import os
import re
from pathlib import Path
from typing import Annotated, NamedTuple

from typer import Option

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import is_remote

ShardOption = Annotated[
    str | None,
    Option(
        metavar="I/N",
        help="Process only shard I of N of the videos, where I counts from 0. Each shard writes its own table, such as "
        "labels-0-of-8.csv for -o labels.csv.",
    ),
]


class Shard(NamedTuple):
    """One of ``num_shards`` disjoint parts of a list of videos. ``number`` counts from 0."""

    number: int
    num_shards: int

    def contains(self, video: str) -> bool:
        """Return whether a video belongs to this shard.

        A local file is identified by its name and size, so its shard depends neither on the other videos nor on where
        a node has mounted or copied it. The size separates namesakes, as in datasets with one folder per recording.
        """
        key = video
        if not is_remote(video):
            path = Path(video)
            key = f"{path.name}/{path.stat().st_size if os.path.isfile(path) else ''}"  # noqa: PTH113 (never raises)
        hashed = int.from_bytes(hashlib.sha256(os.fsencode(key)).digest())
        return hashed % self.num_shards == self.number


def parse_shard(text: str | None) -> Shard | None:
    """Parse the value of ``--shard``. Raise ``UserError`` unless it is None or ``I/N`` with 0 ≤ I < N."""
    if text is None:
        return None
    match = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
    if match is None or int(match[1]) >= int(match[2]):
        raise UserError(f"--shard {text}: expected I/N with I from 0 to N - 1. Eight shards are 0/8 to 7/8.")
    return Shard(int(match[1]), int(match[2]))


def shard_path(path: Path, shard: Shard | None) -> Path:
    """Return the file that a shard writes in place of ``path``, so that all shards can take the same ``--output``."""
    if shard is None or not path.suffix:
        return path
    return path.with_stem(f"{path.stem}-{shard.number}-of-{shard.num_shards}")
