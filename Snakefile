"""Train motion-distilled action recognition models, starting from raw video.

    videos → manifest → frames → optical flow → teacher → student → evaluation → report

Run `snakemake --cores all demo` to try it, and `flowdistill list experiments` to see the other targets.

rules/data.smk prepares frames and flow, rules/train.smk trains the models, and rules/evaluate.smk evaluates them.
Each rule lists its files in `reads` and `writes`, relative to the `output` folder of config.yaml, and runs one module of
pipeline_lib/stages. Snakemake deletes a job's outputs before it starts the job, so it is given empty tokens instead.
"""


# Load config.yaml. On a cluster, `rule_file` leads to a snapshot of rules/, so you can edit them during a run.
include: "bootstrap.smk"
include: rule_file("common.smk")
include: rule_file("resources.smk")
include: rule_file("data.smk")
include: rule_file("train.smk")
include: rule_file("evaluate.smk")
include: rule_file("targets.smk")


rule all:
    """Run the demo. This is the default target."""
    default_target: True
    input:
        target("demo"),


onstart:
    INVOCATION.start()


onsuccess:
    INVOCATION.finish()


onerror:
    INVOCATION.fail(log)
