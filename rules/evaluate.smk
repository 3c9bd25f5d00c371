"""Evaluate models and ensembles, and write the report."""

EVALUATION = ("{experiment}", "{split}", "{seed}", "{protocol}")
EVALUATION_LOG = ("{experiment}", "{split}-{seed}", "{protocol}")

SCORES = Artifact(LAYOUT.scores(*EVALUATION), "evaluate", *EVALUATION_LOG)
RETRIEVAL = Artifact(LAYOUT.retrieval(*EVALUATION), "retrieve", *EVALUATION_LOG)
FEATURES = Artifact(LAYOUT.features(*EVALUATION), "features", *EVALUATION_LOG)
REPORT = Artifact(LAYOUT.report("{target}"), "report", "{target}")


rule evaluate_run:
    """Evaluate a trained network.

    Reads experiments/EXPERIMENT/SPLIT-SEED/weights.safetensors, the manifest, and all shards.
    Writes scores.h5 and metrics.json in evaluations/EXPERIMENT/SPLIT-SEED/PROTOCOL/.
    """
    input:
        SCORES.inputs,
    output:
        SCORES.token,
    log:
        SCORES.log,
    wildcard_constraints:
        experiment=none_of(PLAN.names_of_stage("ensemble")),
    # Frame extraction could otherwise occupy all cores and leave a GPU idle.
    priority: 1
    conda:
        "../envs/training.yaml"
    threads: gpu_threads(1)
    resources:
        launcher=launcher(1),
        gpu_permille=gpu_permille(1),
    params:
        arguments=SCORES.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


# Compute nearest-neighbor recall and k-NN accuracy from the same inputs, and write them to retrieval.json.
use rule evaluate_run as retrieve with:
    input:
        RETRIEVAL.inputs,
    output:
        RETRIEVAL.token,
    log:
        RETRIEVAL.log,
    params:
        arguments=RETRIEVAL.arguments,


# Compute one pooled feature vector per video from the same inputs, and write the vectors to features.parquet.
use rule evaluate_run as features with:
    input:
        FEATURES.inputs,
    output:
        FEATURES.token,
    log:
        FEATURES.log,
    params:
        arguments=FEATURES.arguments,


# Average the scores of an ensemble's members, and write scores.h5 and metrics.json.
use rule evaluate_run as ensemble with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("ensemble")),
    threads: CORES_PER_THREAD
    resources:
        launcher="python",
        gpu_permille=0,


rule write_report:
    """Write a target's report.

    Reads the manifests, training logs and evaluations of the target's experiments.
    Writes report/TARGET.html.
    """
    input:
        REPORT.inputs,
    output:
        REPORT.token,
    log:
        REPORT.log,
    wildcard_constraints:
        target=r"[\w+]+",
    conda:
        "../envs/report.yaml"
    threads: CORES_PER_THREAD
    params:
        arguments=REPORT.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"
