#!/usr/bin/env bash
# Start a real SLURM cluster on this machine: munged, slurmctld and one slurmd per node, all as root.
#
#   tests/slurm/start.sh          install (Debian or Ubuntu, with apt) and start; does nothing if SLURM is running
#   tests/slurm/stop.sh           stop the cluster
#
# Environment:
#   PIPELINE_SLURM_NODES      number of nodes, each a slurmd with its own port and spool directory (default 2)
#   PIPELINE_SLURM_CPUS       CPUs per node (default: the machine's CPUs divided among the nodes, at least 2)
#   PIPELINE_SLURM_KILL_WAIT  seconds between SIGTERM and SIGKILL at a time limit (default 10; sites use 30)
#
# Exit status: 0 if SLURM is running, and 3 if it is unavailable here (no root or no packages), which is not a failure.
set -euo pipefail

MARKER="# written by tests/slurm/start.sh"
CONFIGURATION=/etc/slurm/slurm.conf
SPOOL=/var/spool/pipeline_slurm
HOST="$(hostname -s)"

unavailable() { echo "no SLURM here: $1" >&2; exit 3; }

# Succeed if there are nodes and all of them are usable.
answers() {
    local states
    command -v sinfo >/dev/null && states="$(timeout 10 sinfo --noheader --Node --format=%T 2>/dev/null)" &&
        [ -n "$states" ] && ! grep -qvE '^(idle|mixed|allocated|completing)$' <<<"$states"
}

if answers; then
    echo "SLURM answers already"
    exit 0
fi
[ "$(id -u)" = 0 ] || unavailable "installing and starting it needs root"
if [ -e "$CONFIGURATION" ] && ! grep -qF "$MARKER" "$CONFIGURATION"; then
    unavailable "$CONFIGURATION belongs to a cluster that does not answer; it is left alone"
fi

if ! command -v slurmctld >/dev/null || ! command -v slurmd >/dev/null || ! command -v munged >/dev/null; then
    command -v apt-get >/dev/null || unavailable "slurm-wlm and munge are not installed and there is no apt-get"
    log="$(mktemp)"
    export DEBIAN_FRONTEND=noninteractive
    # Wait at most a few minutes for an unresponsive mirror or for another apt process.
    patience=(-o Acquire::Retries=2 -o Acquire::http::Timeout=20 -o Acquire::https::Timeout=20 -o DPkg::Lock::Timeout=60)
    install=(timeout 300 apt-get "${patience[@]}" install --yes --quiet --no-install-recommends slurm-wlm munge)
    # The package lists of a fresh container are empty or stale. Update them only if the first attempt fails.
    if ! "${install[@]}" >"$log" 2>&1; then
        if ! { timeout 120 apt-get "${patience[@]}" update --quiet && "${install[@]}"; } >>"$log" 2>&1; then
            tail -n 20 "$log" >&2
            unavailable "apt-get could not install slurm-wlm and munge"
        fi
    fi
    rm -f "$log"
fi

mkdir -p "$SPOOL/state" /var/log/slurm /run/munge /etc/munge /var/lib/munge /var/log/munge
chown -R root:root /run/munge /etc/munge /var/lib/munge /var/log/munge
chmod 755 /run/munge
chmod 700 /etc/munge /var/lib/munge /var/log/munge
if [ ! -s /etc/munge/munge.key ]; then
    (umask 077 && head -c 1024 /dev/urandom >/etc/munge/munge.key)
fi
chmod 600 /etc/munge/munge.key
# A killed munged leaves its socket behind, so query the daemon itself.
if ! munge -n </dev/null >/dev/null 2>&1; then
    munged --force
fi

nodes="${PIPELINE_SLURM_NODES:-2}"
cpus="${PIPELINE_SLURM_CPUS:-$(($(nproc) / nodes))}"
if [ -z "${PIPELINE_SLURM_CPUS:-}" ] && [ "$cpus" -lt 2 ]; then cpus=2; fi
# As with CPUs, each node offers enough memory for one test job, regardless of what the machine has.
memory_mb="$(awk -v nodes="$nodes" '/^MemTotal/ {mb = int($2 / 1024 * 0.9 / nodes); print mb < 6000 ? 6000 : mb}' /proc/meminfo)"

mkdir -p "$(dirname "$CONFIGURATION")"
# config_overrides: a node offers the CPUs and the memory configured here, even if the machine has less.
# OverMemoryKill: without cgroups, this kills a job that uses more memory than it requested.
# MinJobAge: a large value keeps finished jobs in squeue, where the executor looks for them without accounting.
cat >"$CONFIGURATION" <<END
$MARKER
ClusterName=pipeline
SlurmctldHost=$HOST(127.0.0.1)
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
CryptoType=crypto/munge
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SwitchType=switch/none
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherFrequency=task=2
JobAcctGatherParams=OverMemoryKill
AccountingStorageType=accounting_storage/none
SchedulerType=sched/backfill
SchedulerParameters=bf_interval=2,sched_interval=2,requeue_delay=0
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=500
GresTypes=gpu
StateSaveLocation=$SPOOL/state
SlurmdSpoolDir=$SPOOL/slurmd.%n
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/pipeline_slurmd.%n.pid
SlurmctldLogFile=/var/log/slurm/slurmctld.log
SlurmdLogFile=/var/log/slurm/slurmd.%n.log
SlurmdParameters=config_overrides
JobRequeue=1
MinJobAge=3600
KillWait=${PIPELINE_SLURM_KILL_WAIT:-10}
BatchStartTimeout=60
SlurmdTimeout=60
ReturnToService=2
InactiveLimit=0
Waittime=0
PartitionName=main Nodes=ALL Default=YES MaxTime=INFINITE DefaultTime=60 State=UP
END
# The nodes share one machine, so each has its own port (Debian's build supports this) and a name known only to SLURM.
# Each node has one fake GPU. SLURM requires a device file, but nothing here confines a job to its devices. The tests
# check only that jobs request GPUs.
: >/etc/slurm/gres.conf
for index in $(seq "$nodes"); do
    echo "NodeName=pipeline$index NodeHostname=$HOST NodeAddr=127.0.0.1 Port=$((17000 + index)) CPUs=$cpus" \
        "RealMemory=$memory_mb Gres=gpu:1 State=UNKNOWN" >>"$CONFIGURATION"
    echo "NodeName=pipeline$index Name=gpu File=/dev/null" >>/etc/slurm/gres.conf
done
# Disable cgroups, because containers rarely let a daemon create them. SLURM 23.02 has a setting for this. In earlier
# versions, the cgroup v1 plugin starts without touching anything.
case "$(slurmd -V)" in
    *" "1*|*" "20.*|*" "21.*|*" "22.*) echo "CgroupPlugin=cgroup/v1" >/etc/slurm/cgroup.conf ;;
    *) echo "CgroupPlugin=disabled" >/etc/slurm/cgroup.conf ;;
esac

running() { [ -s "$1" ] && kill -0 "$(cat "$1")" 2>/dev/null; }
# -c discards the state of earlier runs.
running /run/slurmctld.pid || slurmctld -c
for index in $(seq "$nodes"); do
    running "/run/pipeline_slurmd.pipeline$index.pid" || slurmd -N "pipeline$index"
done

for _ in $(seq 60); do
    if answers; then
        sinfo
        exit 0
    fi
    # A node that was down when the controller stopped comes back as down.
    scontrol update nodename="pipeline[1-$nodes]" state=resume >/dev/null 2>&1 || true
    sleep 0.5
done
echo "slurmctld or slurmd did not come up; the ends of their logs:" >&2
tail -n 15 /var/log/slurm/slurmctld.log /var/log/slurm/slurmd.pipeline*.log >&2
exit 1
