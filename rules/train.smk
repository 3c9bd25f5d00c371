"""Training. There is one trainer, but each stage has a rule, because users force and configure rules by name."""

WEIGHTS = Artifact(LAYOUT.weights("{experiment}", "{split}", "{seed}"), "train", "{experiment}", "{split}-{seed}")


rule import_weights:
    """Download and convert pretrained weights.

    Reads the publisher's checkpoint.
    Writes the safetensors file in `output`, which is not a token.
    """
    output:
        LAYOUT.imported("{source}"),
    log:
        LAYOUT.log("weights", "{source}"),
    wildcard_constraints:
        source=rf"(?:{one_of(PUBLISHERS)})\w+",
    # Compute nodes are often offline.
    localrule: True
    conda:
        "../envs/training.yaml"
    params:
        root=lambda wildcards, output: Path(output[0]).parents[2],
    shell:
        "PYTHONSAFEPATH=1 exec python -m pipeline_lib job import-weights --source {wildcards.source:q} --root {params.root:q} --output {output:q} &> {log:q}"


rule train_teacher:
    """Train a network, or resume its training.

    Reads the manifest, all frames or motion shards, and the teacher's and the initial weights, if any.
    Writes experiments/EXPERIMENT/SPLIT-SEED/weights.safetensors and metrics.jsonl; checkpoints/ until it ends.
    """
    input:
        WEIGHTS.inputs,
    output:
        WEIGHTS.token,
    log:
        WEIGHTS.log,
    wildcard_constraints:
        experiment=one_of(PLAN.names_of_stage("train_teacher")),
    # Students wait for teachers. Long trainings go before fine-tuning and evaluation, which fill the gaps.
    priority: 10
    conda:
        "../envs/training.yaml"
    threads: lambda wildcards: gpu_threads(training_gpus(wildcards), CONFIG.hardware.num_threads * CORES_PER_THREAD)
    resources:
        # A cluster's profile sets torchrun here (docs/cluster.md).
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
