"""Run the test job of `flowdistill doctor --profile`. This is a separate workflow."""

import os
import sys
from pathlib import Path

from pipeline_lib.orchestration.slurm import prepare_slurm

FOLDER = Path(config["folder"])
SEARCH_PATH = [str(Path(sys.executable).parent), config["launchers"], *os.get_exec_path()]
os.environ.update(PATH=os.pathsep.join(SEARCH_PATH))
prepare_slurm()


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
    prepare_slurm()
