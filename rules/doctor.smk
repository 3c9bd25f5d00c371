"""The job of `flowdistill doctor --profile`. This is a workflow of its own."""

import os
import sys
from pathlib import Path

from pipeline_lib.orchestration.slurm import prepare_slurm

FOLDER = Path(config["folder"])
SEARCH_PATH = [str(Path(sys.executable).parent), config["launchers"], *os.get_exec_path()]
os.environ.update(PATH=os.pathsep.join(SEARCH_PATH))
prepare_slurm()


# Under this name the profile gives it the nodes, GPUs and launcher of a distillation.
rule distill:
    """Check the collectives between all ranks. Reads nothing; writes result.txt."""
    output:
        FOLDER / "result.txt",
    log:
        FOLDER / "collectives.log",
    resources:
        launcher="python",
    params:
        device=config["device"],
    shell:
        "exec {resources.launcher} -m pipeline_lib.orchestration.collectives {params.device} {output:q} &> {log:q}"


onstart:
    prepare_slurm()
