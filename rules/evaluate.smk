"""Evaluate models and ensembles, and write the report."""


rule evaluate_run:
    """Evaluate a trained network."""
    input:
        reads(
            weights="experiments/{experiment}/{split}-{seed}/weights.safetensors",
            manifest="manifests/{dataset}/summary.json",
            frames="frames/{shard_owner}/{frame_format}/*.h5",
            motion="motion/{shard_owner}/{frame_format}/{motion}/*.h5",
            proposals="proposals/{shard_owner}/{frame_format}/{proposals}/*.parquet",
        ),
    output:
        writes(
            "evaluations/{experiment}/{split}-{seed}/{protocol}/scores.h5",
            "evaluations/{experiment}/{split}-{seed}/{protocol}/metrics.json",
        ),
    log:
        log_file("evaluate/{experiment}/{split}-{seed}/{protocol}"),
    wildcard_constraints:
        experiment=none_of(PLAN.names_of_stage("ensemble")),
    # Frame extraction could otherwise occupy all cores and leave a GPU idle.
    priority: 1
    conda:
        "../envs/training.yaml"
    threads: gpu_threads(1)
    resources:
        **one_gpu("evaluate_run"),
    params:
        arguments=stage_arguments("evaluate"),
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


# Compute nearest-neighbor recall and k-NN accuracy.
use rule evaluate_run as retrieve with:
    input:
        reads(
            weights="experiments/{experiment}/{split}-{seed}/weights.safetensors",
            manifest="manifests/{dataset}/summary.json",
            frames="frames/{shard_owner}/{frame_format}/*.h5",
            motion="motion/{shard_owner}/{frame_format}/{motion}/*.h5",
            proposals="proposals/{shard_owner}/{frame_format}/{proposals}/*.parquet",
        ),
    output:
        writes("evaluations/{experiment}/{split}-{seed}/{protocol}/retrieval.json"),
    log:
        log_file("retrieve/{experiment}/{split}-{seed}/{protocol}"),
    resources:
        **one_gpu("retrieve"),
    params:
        arguments=stage_arguments("retrieve"),


# Compute one pooled feature vector per video.
use rule evaluate_run as features with:
    input:
        reads(
            weights="experiments/{experiment}/{split}-{seed}/weights.safetensors",
            manifest="manifests/{dataset}/summary.json",
            frames="frames/{shard_owner}/{frame_format}/*.h5",
            motion="motion/{shard_owner}/{frame_format}/{motion}/*.h5",
            proposals="proposals/{shard_owner}/{frame_format}/{proposals}/*.parquet",
        ),
    output:
        writes("evaluations/{experiment}/{split}-{seed}/{protocol}/features.parquet"),
    log:
        log_file("features/{experiment}/{split}-{seed}/{protocol}"),
    resources:
        **one_gpu("features"),
    params:
        arguments=stage_arguments("features"),


# Average the scores of an ensemble's members.
use rule evaluate_run as ensemble with:
    input:
        reads(
            scores="evaluations/{member}/{protocol}/scores.h5",
            validation_scores="evaluations/{member}/{weights_from}/scores.h5",
            manifest="manifests/{dataset}/summary.json",
        ),
    output:
        writes(
            "evaluations/{experiment}/{split}-{seed}/{protocol}/scores.h5",
            "evaluations/{experiment}/{split}-{seed}/{protocol}/metrics.json",
        ),
    log:
        log_file("evaluate/{experiment}/{split}-{seed}/{protocol}"),
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("ensemble")),
    threads: CORES_PER_THREAD
    resources:
        launcher="python",
        gpu_permille=0,
    params:
        arguments=stage_arguments("ensemble"),


# Measure how long each network of a distillation takes from a video file to its scores.
use rule evaluate_run as time_inference with:
    input:
        reads(
            weights="experiments/{replicate}/weights.safetensors",
            scores="evaluations/{evaluation}/scores.h5",
            manifest="manifests/{dataset}/summary.json",
        ),
    output:
        writes("timings/{target}.json"),
    log:
        log_file("time_inference/{target}"),
    wildcard_constraints:
        target=r"\w+",
    resources:
        **one_gpu("time_inference"),
    params:
        arguments=stage_arguments("time_inference"),


rule write_report:
    """Write a target's report."""
    input:
        reads(
            manifests="manifests/{dataset}/summary.json",
            weights="experiments/{replicate}/weights.safetensors",
            scores="evaluations/{evaluation}/scores.h5",
            retrieval="evaluations/{retrieval}/retrieval.json",
            features="evaluations/{features}/features.parquet",
            timings="timings/{timed}.json",
        ),
    output:
        writes("report/{target}.html"),
    log:
        log_file("report/{target}"),
    wildcard_constraints:
        target=r"[\w+]+",
    conda:
        "../envs/report.yaml"
    threads: CORES_PER_THREAD
    params:
        arguments=stage_arguments("report"),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"
