"""Train the models. All stages share one trainer, but each has its own rule so that it can be configured by name."""

from pipeline_lib.config.experiments import PUBLISHERS

IMPORT_LOG = str(LAYOUT.log("weights", "{source}"))
WEIGHTS = Artifact(LAYOUT.weights("{experiment}", "{split}", "{seed}"), "train", "{experiment}", "{split}-{seed}")


rule import_weights:
    """Download and convert pretrained weights.

    Reads the publisher's checkpoint.
    Writes imported/SOURCE.safetensors. Unlike in the other rules, this file is the declared output.
    """
    output:
        LAYOUT.imported("{source}"),
    log:
        IMPORT_LOG,
    wildcard_constraints:
        source=rf"(?:{one_of(PUBLISHERS)})\w+",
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
    """Train a network, or resume its training.

    Reads the manifest, all frames or motion shards, the teacher's weights and the initial weights, if any.
    Writes experiments/EXPERIMENT/SPLIT-SEED/weights.safetensors and metrics.jsonl, and checkpoints/ while it runs.
    """
    input:
        WEIGHTS.inputs,
    output:
        WEIGHTS.token,
    log:
        WEIGHTS.log,
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("train_teacher")),
    # Teachers go first because students depend on them. Shorter jobs, such as fine-tuning, fill the gaps.
    priority: 10
    conda:
        "../envs/training.yaml"
    threads: lambda wildcards: gpu_threads(training_gpus(wildcards), CONFIG.hardware.num_threads * CORES_PER_THREAD)
    resources:
        # A cluster profile replaces this with torchrun (docs/cluster-reference.md).
        launcher=lambda wildcards: launcher(training_gpus(wildcards)),
        gpu_permille=lambda wildcards: gpu_permille(training_gpus(wildcards)),
    params:
        arguments=WEIGHTS.arguments,
    shell:
        "PYTHONSAFEPATH=1 exec {resources.launcher} -m pipeline_lib {params.arguments:q} &> {log:q}"


use rule train_teacher as train_baseline with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("train_baseline")),
    priority: 8


use rule train_teacher as pretrain with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("pretrain")),


use rule train_teacher as distill with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("distill")),


use rule train_teacher as finetune with:
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("finetune")),
    priority: 5
