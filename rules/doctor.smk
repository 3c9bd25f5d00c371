"""Run the test job of `flowdistill doctor --profile`. This is a separate workflow."""

from pathlib import Path

from pipeline_lib.orchestration.runtime.process import prepare_process, supervise_jobs

FOLDER = Path(config["folder"])
prepare_process(Path(config["launchers"]))


# The rule is called `distill` so that the profile gives it the same nodes, GPUs and launcher as a real distillation.
rule distill:
    """Check that all ranks can communicate, and write the outcome to result.txt."""
    output:
        FOLDER / "result.txt",
    log:
        FOLDER / "collectives.log",
    resources:
        launcher="python",
    params:
        device=config["device"],
    shell:
        "exec {resources.launcher} -m flowdistill.workflow.collectives {params.device} {output:q} &> {log:q}"


onstart:
    supervise_jobs()
