# A SLURM cluster where you have one GPU: snakemake --profile profiles/small --configfile my.yaml -- distill_k400
# This file holds all site-specific settings. Edit it, or a copy of its folder, as described in docs/cluster.md.
executor: slurm
jobs: 4                                       # jobs in the queue at a time; those that need the GPU wait for it
cores: 1024                                   # the most that one job may request; a dry run would otherwise assume 1
# Jobs with short time limits are scheduled sooner. Each retry resumes from a checkpoint, so a training job can run for
# up to (retries + 1) times its time limit.
retries: 20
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
  # slurm_partition: gpu                      # `sinfo` lists them; without it the cluster's default is used
  # slurm_account: my_group                   # `sacctmgr show associations user=$USER` lists them
  runtime: 30                                 # minutes
  mem_mb: 4000 * min(attempt, 3)              # the first retries get more
  disk_mb: 1000                               # unused by SLURM; the default would look at inputs that do not exist yet
  # Two minutes before its time limit, a training is told to save a checkpoint and exit. If that takes longer, allow more:
  # slurm_extra: "'--signal=USR1@300'"

set-threads:
  manifest: 4
  generate_videos: 4
  extract_frames: 4
  extract_motion: 4
  extract_motion_later: 4
  extract_motion_on_cpu: 4
  propose: 4
  evaluate_run: 4
  retrieve: 4
  features: 4
  time_inference: 4
  train_teacher: 12                           # cores for the data loader
  train_baseline: 12
  distill: 12
  pretrain: 12
  finetune: 12

# If the GPUs are in a separate partition, add `slurm_partition: gpu` to each rule below with `max_gres`.
set-resources:
  manifest: {runtime: 120}
  extract_frames: {runtime: 120, mem_mb: "8000 * min(attempt, 3)"}
  extract_motion: &motion {runtime: 120, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  extract_motion_later: *motion
  extract_motion_on_cpu: {runtime: 120, mem_mb: "16000 * min(attempt, 3)"}   # Farneback, frame difference
  propose: {runtime: 240, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  evaluate_run: {runtime: 120, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  retrieve: {runtime: 120, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  features: {runtime: 120, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  time_inference: {runtime: 60, mem_mb: "16000 * min(attempt, 3)", max_gres: "gpu:1"}
  write_report: {mem_mb: "16000 * min(attempt, 3)"}   # the boxes of UCF101-24 need more than the default
  # Training memory does not grow with retries: most of them follow a time limit, and SLURM refuses more than a node has.
  # One process on one GPU: no `launcher` is needed.
  # The time limit grows from 4 to 24 hours, because the longest trainings need 400 hours on one GPU. If your partition
  # allows less than 24 hours, lower the 6 and raise `retries`.
  train_teacher: &training {runtime: "240 * min(attempt, 6)", mem_mb: 32000, max_gres: "gpu:1"}
  train_baseline: *training
  distill: *training
  pretrain: {<<: *training, mem_mb: 48000}
  finetune: *training
  load_weights: {max_gres: "gpu:1"}           # an experiment without training steps
