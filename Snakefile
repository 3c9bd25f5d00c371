"""From raw video to motion-distilled networks. `flowdistill list experiments` lists the targets."""

import signal

from snakemake.utils import min_version

# Earlier versions run jobs that a checkpoint has made unnecessary.
min_version("9.17")

# SLURM sends SIGUSR1 to every process of a job shortly before its time limit. The stage catches it and saves a checkpoint;
# the Snakemake process above it has to survive until then.
signal.signal(signal.SIGUSR1, signal.SIG_IGN)


include: "rules/common.smk"
include: "rules/data.smk"
include: "rules/train.smk"
include: "rules/evaluate.smk"
include: "rules/targets.smk"


rule all:
    """the demo"""
    default_target: True
    input:
        target("demo"),


onstart:
    end_jobs_on_interrupt()
    interrupt_with_watcher()
    if CONFIG.time_limit_minutes is not None:
        interrupt_after(CONFIG.time_limit_minutes)
    fetch_pretrained_weights()


onsuccess:
    remove_tokens()
    report_outdated()


onerror:
    remove_tokens()
    log_message("Not everything has finished. Finished work is kept, and the same command resumes.")
    # The kernel's OOM killer leaves nothing in the job's log.
    if any("died with <Signals.SIGKILL" in Path(name).read_text(errors="replace") for name in log):
        log_message(
            "A job was killed (SIGKILL), probably for too little memory. Close other programs, or run one job at a time "
            "(--cores 1)."
        )
