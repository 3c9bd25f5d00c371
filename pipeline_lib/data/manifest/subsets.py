"""Build the manifest of a ``subset_of`` dataset by filtering its parent's rows, without probing again."""

from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES, MANIFEST, SHARD_LISTS, SUMMARY, shard_names
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.records import content_digest, distribution_versions
from pipeline_lib.artifacts.sealing import write_sealed_json
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.config.stage_modules import manifest_modules
from pipeline_lib.data.manifest.build import rows_digest
from pipeline_lib.data.manifest.checks import manifest_findings
from pipeline_lib.data.manifest.content import read_shard_list, write_shard_list
from pipeline_lib.data.manifest.filters import apply_filter, filter_identity, manifest_parameters
from pipeline_lib.data.manifest.findings import check_fraction, count_by_subset, counted_reasons, read_findings
from pipeline_lib.data.manifest.schema import ACCEPTED, ListedVideo, subset_columns


def _kept_ids(table: pa.Table, specification: ManifestSpec) -> list[str]:
    """Return the parent's ids that pass the filter, including unusable videos."""
    subsets = subset_columns(specification.dataset.num_splits)
    columns = (table[name].to_pylist() for name in ("id", "labels", *subsets))
    videos = [ListedVideo(id, tuple(labels), tuple(own), (id,)) for id, labels, *own in zip(*columns, strict=True)]
    unusable = set(table.filter(pc.not_equal(table["status"], ACCEPTED))["id"].to_pylist())
    return [video.id for video in apply_filter(videos, specification.dataset.filter, unusable)]


def _with_ids(table: pa.Table, ids: pa.Array) -> pa.Table:
    return table.filter(pc.is_in(table["id"], value_set=ids))


def build_subset(specification: ManifestSpec, output: Path) -> dict[str, Any]:
    """Write the same files as ``build_manifest`` for a subset of another dataset, and return the summary.

    ``output`` is ``manifests/{dataset}``, and the parent's manifest must be in a sibling folder.
    """
    name, dataset = specification.name, specification.dataset
    assert dataset.subset_of is not None
    whole = output.parent / dataset.subset_of
    with Stage("manifest", manifest_modules(dataset), output / SUMMARY) as stage:
        parent_summary = read_summary(whole / SUMMARY)
        listed = read_table(whole / MANIFEST)
        table = _with_ids(listed, pa.array(_kept_ids(listed, specification), type=pa.string()))
        columns: dict[str, list[Any]] = table.to_pydict()
        check_fraction(name, dataset, columns)
        identity = filter_identity(dataset.filter)
        record = stage.describe(
            manifest_parameters(specification),
            {whole / SUMMARY: content_digest(whole / SUMMARY)},
            distribution_versions(["pyarrow"]),
        )
        stage.begin()
        usable = table.filter(pc.equal(table["status"], ACCEPTED))["id"].combine_chunks()
        annotated: dict[Path, str] = {}
        keyframes: Counter[str] = Counter()
        num_boxes = 0
        if parent_summary.keyframes:
            shown, boxes = (_with_ids(read_table(whole / file), usable) for file in (KEYFRAMES, BOXES))
            keyframes.update(shown["status"].to_pylist())
            num_boxes = len(boxes)
            tables = {output / KEYFRAMES: shown, output / BOXES: boxes}
            annotated = {path: write_table(path, one) for path, one in tables.items()}
        content = rows_digest(columns, dataset.num_splits, [identity, *annotated.values()] if annotated else identity)
        status = dict(sorted(Counter(columns["status"]).items()))
        findings = manifest_findings(
            columns, dataset.num_splits, bool(keyframes), f"The split is that of {dataset.subset_of}."
        )
        findings += [finding for finding in read_findings(whole) if finding.check in ("flips", "one_scene")]
        summary = {
            "dataset": name,
            "format": parent_summary.format,
            "digest": content,
            "subset_of": dataset.subset_of,
            "shard_owner": dataset.shard_owner(name),
            "num_listed": len(listed),
            "num_left_by_filter": len(table),
            "status": status,
            "subsets": count_by_subset(columns, dataset.num_splits),
            "reasons": counted_reasons(columns),
            "classes": sorted({label for labels in columns["labels"] for label in labels}),
            "filter": identity,
            "findings": [asdict(finding) for finding in findings],
            "is_flip_safe": parent_summary.is_flip_safe,
            "keyframes": {status: keyframes[status] for status in parent_summary.keyframes},
            "num_boxes": num_boxes,
            "mean_seconds": parent_summary.mean_seconds,
            "provenance": record | {"content": content, "counts": status},
        }
        made = [output / MANIFEST, *annotated]
        kept = set(usable.to_pylist())
        for shard in shard_names(dataset.shards):
            videos = [video for video in read_shard_list(whole / SHARD_LISTS / f"{shard}.json") if video["id"] in kept]
            made.append(output / SHARD_LISTS / f"{shard}.json")
            write_shard_list(made[-1], name, shard, videos)
        write_table(output / MANIFEST, table)
        write_sealed_json(output / SUMMARY, summary)
        stage.finish({"listed": len(table)}, made)
    return summary
