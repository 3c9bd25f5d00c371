"""Combine the stored predictions of several runs, without loading their models."""

from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import METRICS, SCORES, Layout
from pipeline_lib.artifacts.provenance import content_digest, distribution_versions, read_record
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import EnsembleSpec
from pipeline_lib.config.stage_modules import ensemble_modules
from pipeline_lib.tasks.files import combine, metrics_of, read_metrics


def evaluate_ensemble(spec: EnsembleSpec, root: Path, output: Path) -> dict[str, Any]:
    """Write an ensemble's ``scores.h5`` and ``metrics.json`` to ``output``, and return the metrics."""
    layout = Layout(root)
    task = spec.task
    scores = output / SCORES
    metrics = output / METRICS
    with Stage("ensemble", ensemble_modules(spec.task), scores, [metrics], root) as stage:
        members = {}
        for member in spec.members:
            experiment, _, run = member.partition("/")
            split, _, seed = run.partition("-")
            members[member] = layout.scores(experiment, split, seed, spec.protocol_name)
        # The members evaluate the same list of one manifest.
        counted = read_metrics(members[spec.members[-1]].with_name(METRICS))
        named = read_record(members[spec.members[0]]) or {}
        identity = spec.model_dump(include={"task", "experiment", "split", "seed", "members", "average"})
        # The counts in the metrics, and every comparison, depend on the manifest too.
        inputs = {key: value for key, value in named.get("inputs", {}).items() if key.startswith("manifests/")}
        inputs = {path: content_digest(path) for path in members.values()} | inputs
        parameters = identity | {"protocol": spec.protocol.model_dump()}
        if stage.reuse(parameters, inputs, distribution_versions(["numpy", "h5py"])):
            return read_metrics(metrics)
        combine(task, members, scores, stage.record, spec.average)
        computed = metrics_of(task, scores)
        # Only videos that all members have are combined.
        counts = counted["counts"] | {"evaluated": computed["num_videos"]}
        counts["rejected_later"] = counts["accepted"] - counts["evaluated"]
        record = identity | {"protocol": spec.protocol_name, "counts": counts}
        record |= {"dataset": counted["dataset"], "subset": counted["subset"]} | computed
        write_checked_json(metrics, record)
        stage.finish()
    return record
