"""Run the test job of `flowdistill doctor --profile`. This is a separate workflow."""

import sys
from pathlib import Path

from pipeline_lib.orchestration.runtime.flags import read_flags
from pipeline_lib.orchestration.runtime.process import prepare_process, supervise_jobs
from pipeline_lib.orchestration.runtime.profiles import GPU_RESOURCES
from pipeline_lib.planning.placement import Placement

FOLDER = Path(config["folder"])
prepare_process(Path(config["launchers"]))

FLAGS = read_flags(sys.argv)
RESOURCES = FLAGS.resources
LIMIT = RESOURCES.limit("distill")
PLACEMENT = Placement(LIMIT.nodes, LIMIT.gpus_per_node)
REQUEST = RESOURCES.request("distill", PLACEMENT)
if config["device"] == "cpu":
    REQUEST = {name: value for name, value in REQUEST.items() if name not in ("gres", "gpu")}


# The rule is called `distill` so that the profile gives it the nodes, GPUs and launcher of the largest distillation.
rule distill:
    """Check that all ranks can communicate, and write the outcome to result.txt."""
    output:
        FOLDER / "result.txt",
    log:
        FOLDER / "collectives.log",
    threads: RESOURCES.threads("distill", PLACEMENT) or 1
    resources:
        **{name: REQUEST[name] for name in GPU_RESOURCES if name in REQUEST},
        launcher="python",
    params:
        device=config["device"],
    shell:
        "exec {resources.launcher} -m flowdistill.workflow.collectives {params.device} {output:q} &> {log:q}"


onstart:
    supervise_jobs(FLAGS, Path(config["submissions"]))
