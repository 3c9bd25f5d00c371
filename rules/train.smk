"""Train the models. All stages share one trainer, but each has its own rule so that it can be configured by name."""

from pipeline_lib.config.experiments import CHECKPOINT_FILES, PUBLISHERS

IMPORT_LOG = str(LAYOUT.log("weights", "{source}"))

IMPORT_PREFIX = one_of([*PUBLISHERS, CHECKPOINT_FILES])


rule import_weights:
    """Download and convert pretrained weights. This rule has no cache key, so its output is an ordinary file."""
    output:
        LAYOUT.root / "imported/{source}.safetensors",
    log:
        IMPORT_LOG,
    wildcard_constraints:
        source=rf"(?:{IMPORT_PREFIX})\w+",
    # Compute nodes are often offline.
    localrule: True
    conda:
        "../envs/training.yaml"
    params:
        # Snakemake never reruns a job for a change in a parameter that is derived from `output`.
        arguments=lambda wildcards, output: RERUNS.import_arguments(
            wildcards.source, Path(output[0]), IMPORT_LOG.format(**wildcards)
        ),
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib {params.arguments:q} &> {log:q}"


rule train_teacher:
    """Train the teacher, usually on optical flow, or resume from the checkpoints/ beside its weights.

    The rules below inherit these inputs, of which an experiment reads only those that it needs. `shard_owner` is the
    dataset, or the one that it is a subset of.
    """
    input:
        reads(
            manifest="manifests/{dataset}/summary.json",
            frames="frames/{shard_owner}/{frame_format}/*.h5",
            motion="motion/{shard_owner}/{frame_format}/{motion}/*.h5",
            strength="motion/{shard_owner}/{frame_format}/{motion}/*.strength.parquet",
            proposals="proposals/{shard_owner}/{frame_format}/{proposals}/*.parquet",
            teacher="experiments/{teacher}/weights.safetensors",
            init_from="experiments/{init_from}/weights.safetensors",
            pretrained="imported/{pretrained}.safetensors",
        ),
    output:
        writes(
            "experiments/{experiment}/{split}-{seed}/weights.safetensors",
            "experiments/{experiment}/{split}-{seed}/metrics.jsonl",
            "experiments/{experiment}/{split}-{seed}/specification.json",
        ),
    log:
        log_file("train/{experiment}/{split}-{seed}"),
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("train_teacher")),
    # Students and their teachers take longest, so they go first. Fine-tuning and baselines fill the gaps.
    priority: 10
    conda:
        "../envs/training.yaml"
    threads: training_threads
    resources:
        **CLUSTER_RESOURCES,
        # A cluster profile replaces this with torchrun (docs/cluster-reference.md).
        launcher=training_launcher,
        gpu_permille=lambda wildcards: gpu_permille(training_gpus(wildcards)),
    params:
        arguments=stage_arguments("train"),
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


# Train the RGB baseline on the labels alone.
use rule train_teacher as train_baseline with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("train_baseline")),
    priority: 8


# Train the RGB student on the labels and on the outputs of its `teacher`.
use rule train_teacher as distill with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("distill")),


# Alternatively, learn from motion without any labels, as MoDist does.
use rule train_teacher as pretrain with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("pretrain")),


# Continue from the weights in `init_from`, usually on another dataset.
use rule train_teacher as finetune with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("finetune")),
    priority: 5


# Take the weights in `init_from` as they are, to evaluate them or to use them as a teacher.
use rule train_teacher as load_weights with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("load_weights")),
