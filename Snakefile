"""Train motion-distilled action recognition models, starting from raw video.

    videos → manifest → frames → optical flow → teacher → student → evaluation → report

Run `snakemake --cores all demo` to try it, and `flowdistill list experiments` to see the other targets.

rules/data.smk prepares frames and flow, rules/train.smk trains the models, and rules/evaluate.smk evaluates them.
Snakemake deletes a job's outputs before it starts the job, so the `output` of each rule is only an empty token file.
The rule's docstring names the files that it actually reads and writes, relative to the `output` folder of config.yaml.
"""

import os
import signal
import sys
from pathlib import Path

from snakemake.utils import min_version

# Before 9.17, Snakemake runs jobs that a checkpoint has made unnecessary.
min_version("9.17")

if os.name != "posix":
    sys.exit("error: The training workflow needs Linux or macOS. On Windows, use it inside WSL (see docs/install.md).")

# SLURM sends SIGUSR1 to every process of a job shortly before its time limit. The trainer catches the signal and saves a
# checkpoint. Its parent Snakemake process ignores the signal, so that it stays alive until the checkpoint is written.
signal.signal(signal.SIGUSR1, signal.SIG_IGN)

# On a cluster, each job parses this file again. It loads the library, the rules and the configuration from the
# snapshot that the invocation made when it started (pipeline_lib/orchestration/snapshot.py).
NODE_SNAPSHOT = os.environ.get("FLOWDISTILL_SNAPSHOT") if "--target-jobs" in sys.argv else None
CODE = ""
if NODE_SNAPSHOT:
    CODE = str(Path(NODE_SNAPSHOT).with_name(Path(NODE_SNAPSHOT, "code.txt").read_text()))
    sys.path.insert(0, CODE)


include: os.path.join(CODE, "rules/common.smk")
include: os.path.join(CODE, "rules/data.smk")
include: os.path.join(CODE, "rules/train.smk")
include: os.path.join(CODE, "rules/evaluate.smk")
include: os.path.join(CODE, "rules/targets.smk")


rule all:
    """Run the demo. This is the default target."""
    default_target: True
    input:
        target("demo"),


onstart:
    prepare_slurm()
    check_and_register_invocation()
    freeze_invocation()
    end_jobs_on_interrupt()
    interrupt_with_watcher()
    if CONFIG.time_limit_minutes is not None:
        interrupt_after(CONFIG.time_limit_minutes)
    fetch_pretrained_weights()


onsuccess:
    end_invocation()
    report_outdated()


onerror:
    end_invocation()
    log_message(
        "Some jobs did not finish. Completed work has been kept, so you can run the same command again to resume."
    )
    # The kernel's OOM killer leaves nothing in the job's log.
    if any("died with <Signals.SIGKILL" in Path(name).read_text(errors="replace") for name in log):
        log_message(
            "A job was killed (SIGKILL), probably because the machine has too little memory. Close other programs, or run one job at a time "
            "(--cores 1)."
        )
