"""Run the jobs of `flowdistill predict --profile` and `flowdistill features --profile`.

This is a separate workflow. It runs in the folder of shards that `flowdistill/inference/batch.py` has prepared.
"""

import sys
from pathlib import Path

from pipeline_lib.orchestration.runtime.flags import read_flags
from pipeline_lib.orchestration.runtime.process import prepare_process, supervise_jobs
from pipeline_lib.orchestration.runtime.profiles import GPU_RESOURCES
from pipeline_lib.planning.placement import Placement
from pipeline_lib.utils.gpu import usable_gpus

prepare_process()

FLAGS = read_flags(sys.argv)
REQUEST = FLAGS.resources.request("infer", None if config["device"] == "cpu" else Placement(1, 1))


resource_scopes:
    gpu_permille="local",


rule infer:
    """Apply a model to one shard of videos."""
    input:
        "{shard}.videos.json",
    output:
        touch("{shard}.done"),
    log:
        "logs/{shard}.log",
    threads: 2
    resources:
        **{name: REQUEST[name] for name in GPU_RESOURCES if name in REQUEST},
        # On one machine, several jobs share a GPU, because decoding takes most of their time.
        gpu_permille=250 if usable_gpus() else 0,
    params:
        python=sys.executable,
    shell:
        "{params.python:q} -m flowdistill infer-shard {wildcards.shard} {log} --threads {threads} >> {log} 2>&1"


onstart:
    supervise_jobs(FLAGS, Path("submissions.jsonl"))
