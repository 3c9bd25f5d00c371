#!/usr/bin/env bash
# Replace `python` in a training rule. Each task of the SLURM job runs one torchrun, which starts one process per GPU.
# The rendezvous is on the job's first node, at a port that is derived from the job ID.
set -euo pipefail
# torchrun must outlive SIGUSR1, which SLURM sends before the time limit: its processes catch it and save.
trap '' USR1
# The executor hides most of SLURM's variables from the rule, so they are read with scontrol.
job="$(scontrol show job --oneliner "$SLURM_JOB_ID")"
field() { sed -n "s|.* $1=\([^ ]*\).*|\1|p" <<<"$job"; }
agents="$(field NumTasks)"
# On a CPU partition, each task runs a single process.
processes="${PROCESSES_PER_TASK:-$(python -c 'import torch; print(max(torch.cuda.device_count(), 1))')}"
if [ "${agents:-1}" -le 1 ]; then
    exec torchrun --standalone --nproc-per-node="$processes" "$@"
fi
# SLURM's node names are not always valid host names, so use the address.
head="$(scontrol show node --oneliner "$(field BatchHost)" | sed -n 's/.* NodeAddr=\([^ ]*\).*/\1/p')"
# Since SLURM 22.05, a step no longer inherits --cpus-per-task from its job.
# srun resets ignored signals, so each task ignores SIGUSR1 again.
exec srun --ntasks="$agents" --cpus-per-task="$(field CPUs/Task)" --kill-on-bad-exit=1 \
    bash -c 'trap "" USR1; exec torchrun "$@"' torchrun \
    --nnodes="$agents" --nproc-per-node="$processes" --max-restarts=0 \
    --rdzv-id="$SLURM_JOB_ID" --rdzv-backend=c10d --rdzv-endpoint="$head:$((20000 + SLURM_JOB_ID % 20000))" "$@"
