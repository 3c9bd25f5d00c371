"""Run the jobs of `flowdistill fit --profile`, which extract the features that are not cached yet.

This is a separate workflow. It runs in the folder of job files that `flowdistill/fitting/features/extract.py` has prepared.
"""

import sys

from pipeline_lib.orchestration.runtime.process import prepare_process, supervise_jobs
from pipeline_lib.utils.gpu import usable_gpus

prepare_process()


resource_scopes:
    gpu_permille="local",


rule embed:
    """Add the features of a batch of videos to the store, and list the videos that could not be decoded."""
    input:
        "{index}.job.json",
    output:
        "{index}.rejected.json",
    log:
        "logs/{index}.log",
    threads: 2
    resources:
        gpu_permille=1000 if usable_gpus() else 0,
    params:
        python=sys.executable,
    shell:
        "{params.python:q} -m flowdistill embed-shard {input} {output} --threads {threads} >> {log} 2>&1"


onstart:
    supervise_jobs()
