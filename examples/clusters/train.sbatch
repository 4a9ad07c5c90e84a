#!/bin/bash
# Trains with spare nodes, and requeues itself until the run is complete. See docs/clusters.md.
#
#   RUN_DIR=/shared/my-run sbatch --nodes=9 --gpus-per-node=8 train.sbatch [key=value ...] train.py
#
# For a container under Pyxis, also set CONTAINER_IMAGE, and CONTAINER_MOUNTS=SRC:DST,... for your
# data. Don't give sbatch --container-image: this script needs the host's Slurm commands.
#
# --mem=0 asks for all of a node's memory. Snapshots may take half, and need 4 to 6 times the node's
# part of the model and optimizer state. See "Sizing memory" in docs/clusters.md.
#
#SBATCH --job-name=ftrain
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=USR1@180

run_dir=${RUN_DIR:?set RUN_DIR to a directory that all nodes share}
spares=${SPARES:-1} # of the allocation's nodes
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
tolerant=(--no-kill --kill-on-bad-exit=0 --wait=0 --overlap) # a task's end affects no other

container=()
if [[ $CONTAINER_IMAGE ]]; then
    mkdir -p "$run_dir" && run_dir=$(realpath "$run_dir") || exit 2
    mounts=$PWD:$PWD,$run_dir:$run_dir${CONTAINER_MOUNTS:+,$CONTAINER_MOUNTS}
    container=(--container-image="$CONTAINER_IMAGE" --container-mounts="$mounts" --container-workdir="$PWD")
fi

# Many systems map their own name to 127.0.1.1. Another node then knows the real address.
endpoint=$head
if ((SLURM_JOB_NUM_NODES > 1)) && [[ $(getent ahostsv4 "$head") = 127.* ]]; then
    read -r endpoint _ < <(srun "${tolerant[@]}" --nodes=1 --ntasks=1 --exclude="$head" getent ahostsv4 "$head")
fi

# After scancel or a preemption, Slurm decides whether the job runs again.
cancelled=false
trap 'cancelled=true' TERM

# This script runs on the first node. If that is lost, --no-kill would leave the job idle until its
# time limit, so two other nodes watch for it.
watchers=$((SLURM_JOB_NUM_NODES < 3 ? SLURM_JOB_NUM_NODES : 3))
srun "${tolerant[@]}" --job-name=watch --output=/dev/null --nodes=$watchers --ntasks=$watchers bash -c '
    trap "" USR1
    while sleep 30; do
        read -r state nodes < <(squeue --noheader --jobs="$SLURM_JOB_ID" --format="%T %N")
        if [[ $state = RUNNING ]] && [[ $(scontrol show hostnames "$nodes" | head -n 1) != "$1" ]]; then
            scontrol requeue "$SLURM_JOB_ID"
        fi
    done' watch "$head" &

# The grace period fits into the warning of --signal. Slurm never adds a node to a running job,
# so there is little use in waiting for one.
srun "${tolerant[@]}" "${container[@]}" --open-mode=append --output=slurm-%j-node%n.out \
    ftrain launch --run-dir="$run_dir" --nnodes=$((SLURM_JOB_NUM_NODES - spares)) \
    --spares="$spares" --nproc-per-node="${RANKS_PER_NODE:-gpu}" \
    --rdzv-endpoint="${endpoint:-$head}:29400" --rdzv-id="$SLURM_JOB_ID" \
    launch.drain=true launch.stop_grace_s=150 launch.replace_timeout_s=30 "$@"
code=$?

# srun reports its tasks' highest code, which may be that of one drained or killed node.
# The event log has the job's own.
if ((code >= 75)); then
    recorded=$(sed -n '/"kind":"launch"/s/.*//p; /"kind":"end"/s/.*"exit_code":\([0-9]*\).*/\1/p' \
        "$run_dir/events.jsonl" | tail -n 1)
    code=${recorded:-$code}
fi

nodes_left=$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%D)
if ! $cancelled && ((code == 75 || (code != 0 && nodes_left < SLURM_JOB_NUM_NODES))); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
