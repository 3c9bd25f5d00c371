"""Combine the stored predictions of several replicates, without loading their models."""

from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import METRICS, SCORES, Layout
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions, read_record
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import EnsembleSpec
from pipeline_lib.config.stage_modules import ensemble_modules
from pipeline_lib.tasks.files import read_metrics, task_module


def evaluate_ensemble(spec: EnsembleSpec, root: Path, output: Path) -> dict[str, Any]:
    """Average the stored predictions of several replicates, and return the ensemble's metrics.

    Args:
        spec: The members, the protocol and the kind of average.
        root: The output root, with the members' evaluations.
        output: The folder that receives ``scores.h5`` and ``metrics.json``.
    """
    layout = Layout(root)
    scores = output / SCORES
    metrics = output / METRICS
    with Stage("ensemble", ensemble_modules(spec.task), scores, [metrics], root) as stage:
        members = {}
        validation_scores = {}
        for member in spec.members:
            experiment, _, replicate = member.partition("/")
            split, _, seed = replicate.partition("-")
            members[member] = layout.scores(experiment, split, seed, spec.protocol_name)
            if spec.weights_from is not None:
                validation_scores[member] = layout.scores(experiment, split, seed, spec.weights_from)

        # The members evaluate the same list of one manifest.
        member_metrics = read_metrics(members[spec.members[-1]].with_name(METRICS))
        member_record = read_record(members[spec.members[0]]) or {}
        identity = spec.model_dump(include={"task", "experiment", "split", "seed", "members", "average"})
        # The counts in the metrics, and every comparison, depend on the manifest too.
        inputs = {key: value for key, value in member_record.get("inputs", {}).items() if key.startswith("manifests/")}
        inputs = {path: artifact_digest(path) for path in (*members.values(), *validation_scores.values())} | inputs
        parameters = identity | {"protocol": spec.protocol.model_dump()}
        if stage.reuse(parameters, inputs, distribution_versions(["numpy", "h5py"])):
            return read_metrics(metrics)

        predictions = task_module(spec.task, "predictions")
        fitted = {"weights": predictions.fit_weights(validation_scores)} if validation_scores else {}
        predictions.combine(members, scores, stage.record, spec.average, **fitted)
        content = fitted | task_module(spec.task, "metrics").compute_metrics(scores)

        # Only videos that all members have are combined.
        counts = member_metrics["counts"] | {"evaluated": content["num_videos"]}
        counts["rejected_later"] = counts["accepted"] - counts["evaluated"]
        record = identity | {"protocol": spec.protocol_name, "counts": counts}
        record |= {"dataset": member_metrics["dataset"], "subset": member_metrics["subset"]} | content
        write_checked_json(metrics, record)
        stage.finish()
    return record
