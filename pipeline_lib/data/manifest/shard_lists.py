"""Read and write shard lists, which tell the frames stage which videos belong in each shard."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.digest import digest
from pipeline_lib.artifacts.layout import MANIFEST, SHARD_LISTS, SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.sealing import CHECKSUM, read_sealed_json, sealed
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.data.video.formats import SOURCE_KEYS


def videos_digest(videos: Sequence[Mapping[str, Any]]) -> str:
    """Digest everything in a shard list that determines its frames.

    Videos are identified by content, so moving files does not recompute their frames. Without probing there are no
    content digests, and paths are used instead.
    """
    return digest(
        [
            [video["id"], video.get("digest") or video["path"], video.get("start"), video.get("end")]
            + [{name: video[name]} for name in ("fps", "images_per_second", *SOURCE_KEYS) if name in video]
            for video in videos
        ]
    )


def eval_only(videos: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the sorted ids of a shard's videos that are in no training subset."""
    return sorted(video["id"] for video in videos if video.get("eval_only"))


def manifest_digests(folder: Path) -> dict[str, str]:
    """Digest the parts of a manifest that jobs depend on: the videos of each shard, and those of each subset."""
    summary = read_summary(folder / SUMMARY)
    digests = {}
    for path in (folder / SHARD_LISTS).glob("*.json"):
        videos = read_shard_list(path)
        digests[f"videos of {path.stem}"] = videos_digest(videos)
        digests[f"training videos of {path.stem}"] = digest([videos_digest(videos), eval_only(videos)])
    for column, subsets in summary.subsets.items():
        table = read_table(folder / MANIFEST, ["id", "labels", "status", column]).to_pydict()
        rows = list(zip(table["id"], table["labels"], table["status"], table[column], strict=True))
        for subset in subsets:
            # Boxes lie in tables of their own, which only the digest of the whole manifest covers.
            content = summary.digest if summary.keyframes else [row for row in rows if row[-1] == subset]
            digests[f"{subset} videos of split {column.removeprefix('subset_')}"] = digest(
                [summary.classes, content, summary.is_flip_safe]
            )
    return digests


def write_shard_list(path: Path, dataset: str, shard: str, videos: Sequence[Mapping[str, Any]]) -> None:
    """Write a shard list, one video per line."""
    lines = ",\n".join(json.dumps(video, sort_keys=True, ensure_ascii=False) for video in videos)
    about = {"dataset": dataset, "shard": shard, "content": videos_digest(videos)}
    seal = sealed(about | {"videos": list(videos)})[CHECKSUM]
    head = json.dumps(about | {CHECKSUM: seal}, ensure_ascii=False)
    text = f'{head[:-1]}, "videos": [\n{lines}\n]}}\n'
    write_bytes(path, text.encode())


def read_shard_list(path: Path) -> list[dict[str, Any]]:
    """Read the videos in ``shards/{shard}.json`` and verify the checksum."""
    content = read_sealed_json(path, "`job manifest` makes it")
    videos: list[dict[str, Any]] = content["videos"]
    return videos
