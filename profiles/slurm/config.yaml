# A SLURM cluster: snakemake --profile profiles/slurm --configfile my.yaml -- distill_k400
# This file holds all site-specific settings. Edit it, or a copy of its folder, as described in docs/cluster.md.
executor: slurm
jobs: 100                                     # jobs in the queue at a time
cores: 1024                                   # the most that one job may request; a dry run would otherwise assume 1
# A job that ran out of time or memory, or lost its node, is resubmitted and resumes. A training job can therefore run
# for up to (retries + 1) times its time limit. Raise this number if jobs are often preempted.
retries: 8
slurm-status-command: squeue                  # works without accounting; use sacct if there is slurmdbd
slurm-init-seconds-before-status-checks: 5
slurm-requeue: true                           # after a node failure or a preemption
latency-wait: 30                              # seconds that a shared file system may take to show a file
rerun-incomplete: true
keep-going: true
show-failed-logs: true
scheduler: greedy
scheduler-subsample: 200

default-resources:
  # slurm_partition: cpu                      # `sinfo` lists them; without it the cluster's default is used
  # slurm_account: my_group                   # `sacctmgr show associations user=$USER` lists them
  runtime: 60                                 # minutes
  mem_mb: 4000 * min(attempt, 3)              # the first retries get more
  disk_mb: 1000                               # unused by SLURM; the default would look at inputs that do not exist yet
  # Two minutes before its time limit, a training is told to save a checkpoint and exit. If that takes longer, allow more:
  # slurm_extra: "'--signal=USR1@300'"

set-threads:
  manifest: 16
  generate_videos: 4
  extract_frames: 8
  extract_motion: 8
  extract_motion_later: 8
  extract_motion_on_cpu: 8
  propose: 8
  evaluate_run: 8
  retrieve: 8
  features: 8
  time_inference: 8

# If the GPUs are in a separate partition, add `slurm_partition: gpu` to each rule below with `max_gres`.
set-resources:
  manifest: {runtime: 720, mem_mb: "16000 * min(attempt, 3)"}
  extract_frames: {runtime: "240 * min(attempt, 3)", mem_mb: "8000 * min(attempt, 3)"}
  # One GPU per job; the scheduler decides how many jobs run at a time.
  extract_motion: &motion {runtime: "480 * min(attempt, 3)", mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  extract_motion_later: *motion
  extract_motion_on_cpu: {runtime: "480 * min(attempt, 3)", mem_mb: "16000 * min(attempt, 3)"}   # Farneback, frame difference
  propose: {runtime: "480 * min(attempt, 3)", mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}   # a person detector on keyframes
  evaluate_run: {runtime: "480 * min(attempt, 3)", mem_mb: "32000 * min(attempt, 3)", max_gres: "gpu:1"}
  retrieve: {runtime: "480 * min(attempt, 3)", mem_mb: "32000 * min(attempt, 3)", max_gres: "gpu:1"}
  features: {runtime: "480 * min(attempt, 3)", mem_mb: "32000 * min(attempt, 3)", max_gres: "gpu:1"}
  time_inference: {runtime: 60, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  write_report: {mem_mb: "16000 * min(attempt, 3)"}   # the boxes of UCF101-24 need more than the default
  # The most that a training may have. Each job requests only the GPUs that its recipe can use (docs/cluster-reference.md).
  train_teacher: &training
    max_gres: "gpu:8"                         # GPUs per node, or with their type: "gpu:a100:8"
    max_nodes: 1
    threads_per_gpu: 12                       # cores that decode for each GPU; `flowdistill estimate` shows the need
    # This does not grow with retries: most of them follow a time limit, and SLURM refuses more than a node has.
    mem_mb: max(32000, 2000 * threads)
    runtime: 1440
    launcher: torchrun.sh                     # starts one process per GPU
  train_baseline: *training
  distill: *training
  # MoDist's batches of 1,024 videos wait in shared and in pinned memory (`flowdistill estimate` shows what a job needs).
  pretrain: {<<: *training, mem_mb: "max(32000, 3000 * threads)"}
  load_weights: {max_gres: "gpu:1"}           # an experiment without training steps
  finetune: {max_gres: "gpu:1", threads_per_gpu: 17, mem_mb: 64000, runtime: "480 * min(attempt, 3)", launcher: torchrun.sh}
