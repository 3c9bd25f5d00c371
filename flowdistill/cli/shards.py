"""The option ``--shard``, with which several processes share one list of videos."""

import hashlib
import os
import re
from pathlib import Path
from typing import Annotated, NamedTuple

from typer import Option

from pipeline_lib.utils.errors import UserError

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

    def contains(self, name: str) -> bool:
        """Return whether a video belongs to this shard. That depends only on its name, and not on the other videos."""
        hashed = int.from_bytes(hashlib.sha256(os.fsencode(name)).digest())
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
