#!/bin/bash
# Trains with spare nodes, and requeues itself, without hosts that have broken hardware, until the
# run is complete. See docs/reference/clusters.md.
#
#   RUN_DIR=/shared/my-run sbatch --nodes=9 --gpus-per-node=8 train.sbatch [key=value ...] train.py
#
# In a job array, %a in RUN_DIR stands for the task's index.
#
# For a container under Pyxis, also set CONTAINER_IMAGE, and CONTAINER_MOUNTS=SRC:DST,... for your
# data. Don't give sbatch --container-image: this script needs the host's Slurm commands.
#
# --mem=0 asks for all of a node's memory. Snapshots may take half, and need 2 to 6 times the node's
# part of the model and optimizer state. See "Sizing" in docs/reference/memory.md.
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
run_dir=${run_dir//%a/$SLURM_ARRAY_TASK_ID}
spares=${SPARES:-1} # of the allocation's nodes
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
tolerant=(--no-kill --kill-on-bad-exit=0 --wait=0 --overlap) # a task's end affects no other
began=$(date +%s)

# One task of an array has the array's own id, which Slurm's commands take for all its tasks.
job=$SLURM_JOB_ID
[[ $job = "$SLURM_ARRAY_JOB_ID" ]] && job+=_$SLURM_ARRAY_TASK_ID

job_info() {
    SLURM_TIME_FORMAT=%s squeue --noheader --states=all --jobs="$job" --format="$1"
}

container=()
if [[ $CONTAINER_IMAGE ]]; then
    if [[ ! -d $run_dir ]]; then # it must exist to be mounted, so ftrain can't hide it from Git
        mkdir -p "$run_dir" && echo '*' >"$run_dir/.gitignore" || exit 2
    fi
    run_dir=$(realpath "$run_dir") || exit 2
    mounts=$PWD:$PWD,$run_dir:$run_dir${CONTAINER_MOUNTS:+,$CONTAINER_MOUNTS}
    container=(--container-image="$CONTAINER_IMAGE" --container-mounts="$mounts" --container-workdir="$PWD")
    # ftrain asks squeue when the allocation ends. A container has none, so ask on its behalf.
    export FTRAIN_END_TIME_FILE=$PWD/slurm-$SLURM_JOB_ID.end
    while job_info "%A %e" >"$FTRAIN_END_TIME_FILE"; sleep 30; do :; done &>/dev/null &
    poller=$!
    trap 'kill $poller 2>/dev/null; rm -f "$FTRAIN_END_TIME_FILE"' EXIT
fi

# Many systems map their own name to 127.0.1.1. Another node then knows the real address.
endpoint=$head
if ((SLURM_JOB_NUM_NODES > 1)) && [[ $(getent ahostsv4 "$head") = 127.* ]]; then
    read -r endpoint _ < <(srun "${tolerant[@]}" --nodes=1 --ntasks=1 --exclude="$head" getent ahostsv4 "$head")
fi

# events PATTERN [SINCE]: matching lines of the event logs, by default of this allocation.
events() {
    grep -Ehs "$1" "$run_dir"/{,group-*/}events.jsonl |
        awk -F '"wall_s":' -v since="${2:-$began}" '$2 + 0 >= since { print; n++ } END { exit !n }'
}

# Whether this allocation has a checkpoint of a step that the run had not saved before.
saved_steps() { events '"kind":"published"' "$@" | grep -o '"step":[1-9][0-9]*'; }
saved_before=$(saved_steps 0)
made_progress() { saved_steps | grep -qvxFf <(echo "$saved_before"); }

# The run's newest end, or the failure of a whole command after it.  An allocation may have none of
# its own, and the hosts' clocks may differ.
last_end() { grep -Es '"kind":"(end|error)".*"exit_code":' "$run_dir/events.jsonl" | tail -n 1; }
end_before=$(last_end)

# The hosts with broken hardware that the run remembers, newest first.
bad_hosts() {
    grep -Ehos '"name":"[[:alnum:]_.-]+","expires_s":[0-9]+' "$run_dir"/{,group-*/}state/bad_hosts.json |
        sort -t : -k 3rn | awk -F '[":]+' -v now="$(date +%s)" '$6 > now && !seen[$3]++ { print $3 }'
}

hosts_in() { [[ $1 && $1 != '(null)' ]] && scontrol show hostnames "$1"; }

# The nodes that could run this job now: those in service that are like one of the allocation's.
usable_nodes() {
    local states='idle|allocated|mixed|completing|planned' like=%G reserved=()
    local reservation=$(job_info %v)
    [[ $(job_info %f) = '(null)' ]] || like='%G %f' # the job has a --constraint
    if [[ $reservation != '(null)' ]]; then
        states+='|reserved|maint'
        reserved=(--nodes="$(scontrol show reservation "$reservation" | grep -Po '(?<= )Nodes=\K\S+')")
    fi
    sinfo --noheader --Node --partition="$(job_info %P)" "${reserved[@]}" --format="%N|%T|$like" |
        awk -F '|' -v states="^($states)[~#%+-]?\$" '
            NR == FNR { ours[$1]; next }
            $1 in ours { kinds[$3] }
            $2 ~ states { kind[$1] = $3 }
            END { for (node in kind) if (kind[node] in kinds) print node }' <(hosts_in "$SLURM_JOB_NODELIST") -
}

# The bad hosts that the job can do without, if the nodes in $1 are excluded too.
hosts_to_exclude() {
    local usable=$(usable_nodes | grep -vxFf <(echo "$1"))
    local room=$(($(grep -c . <<<"$usable") - SLURM_JOB_NUM_NODES))
    local required=$(job_info %n)
    local known=$(sinfo --noheader --Node --all --format=%N)
    for host in $(bad_hosts | grep -xFf <(echo "$known") | grep -vxFf <(echo "$1"; hosts_in "$required")); do
        if ! grep -qxF "$host" <<<"$usable" || ((room-- > 0)); then
            echo "$host"
        else
            echo "The bad host $host is not excluded: the job could not start without it" >&2
        fi
    done
}

retry() {
    for _ in 1 2 3 4 5; do # the controller may be busy
        "$@" && return
        sleep 3
    done
    return 1
}

# Only a pending job's exclusions can change, so that follows the requeue, whose SIGTERM is ignored.
# A file has the hosts that this script has excluded. All other exclusions are the user's, and stay.
requeue_without_bad_hosts() (
    trap '' TERM
    file=$run_dir/state/slurm-$SLURM_JOB_ID.excluded
    if [[ ! -s $file && ! $(bad_hosts) ]] || ! excluded=$(retry job_info %x); then
        retry scontrol requeue "$job"
        exit
    fi
    own=$(hosts_in "$excluded" | grep -vxFf <(cat "$file" 2>/dev/null))
    added=$(hosts_to_exclude "$own")
    retry scontrol requeue "$job" || exit
    if retry scontrol update JobId="$job" ExcNodeList="$(echo $own $added | tr ' ' ,)"; then
        mkdir -p "$run_dir/state" && echo "$added" >"$file"
        [[ -z $added ]] || echo "Requeued without the bad hosts" $added >&2
    else
        echo "Requeued, but Slurm has refused to exclude the bad hosts" $added >&2
    fi
)

requeued=false
requeue() {
    # After `ftrain stop` the job stays stopped, even if its save has failed.
    [[ $(last_end) != "$end_before" && $(last_end) = *'"by_user":true'* ]] && return
    $requeued || requeue_without_bad_hosts && requeued=true
}

# SIGTERM comes at the time limit, and SIGKILL may follow before srun has ended. After scancel or a
# preemption, Slurm decides whether the job runs again.
cancelled=false
on_term() {
    if [[ $(job_info %r) != TimeLimit ]]; then
        cancelled=true
    elif made_progress; then
        requeue
    fi
}
trap on_term TERM

# This script runs on the first node. If that is lost, --no-kill would leave the job idle until its
# time limit, so two other nodes watch for it.
watchers=$((SLURM_JOB_NUM_NODES < 3 ? SLURM_JOB_NUM_NODES : 3))
srun "${tolerant[@]}" --job-name=watch --output=/dev/null --nodes=$watchers --ntasks=$watchers bash -c "
    $(declare -p run_dir job)
    $(declare -f job_info bad_hosts hosts_in usable_nodes hosts_to_exclude retry requeue_without_bad_hosts)"'
    trap "" USR1
    while sleep 30; do
        read -r state nodes < <(squeue --noheader --jobs="$job" --format="%T %N")
        if [[ $state = RUNNING ]] && [[ $(scontrol show hostnames "$nodes" | head -n 1) != "$1" ]]; then
            requeue_without_bad_hosts
        fi
    done' watch "$head" &

# The grace period fits into the warning of --signal. Slurm never adds a node to a running job,
# so there is little use in waiting for one.  A site's default binding may give a task one CPU, even
# with --exclusive.  --cpu-bind=none gives it all that the job has on its node, of whatever size.
srun "${tolerant[@]}" "${container[@]}" --cpu-bind=none --open-mode=append --output=slurm-%j-node%n.out \
    ftrain launch --run-dir="$run_dir" --nnodes=$((SLURM_JOB_NUM_NODES - spares)) \
    --spares="$spares" --nproc-per-node="${RANKS_PER_NODE:-gpu}" \
    --rdzv-endpoint="${endpoint:-$head}:29400" --rdzv-id="$SLURM_JOB_ID" \
    launch.drain=true launch.stop_grace_s=150 launch.replace_timeout_s=30 "$@" &
launch=$!
# Traps run between the sleeps. A signal that interrupts `wait` can make bash lose the exit code.
while kill -0 $launch 2>/dev/null; do sleep 0.3; done
wait $launch
code=$?

# srun reports its tasks' highest code, which may be that of one drained or killed node, or 1 after
# any kill for lack of memory.  The event log has the job's own.
if [[ $(last_end) != "$end_before" && $(last_end) =~ \"exit_code\":([0-9]+) ]]; then
    recorded=${BASH_REMATCH[1]}
    ((recorded == code)) || echo "srun exited with $code, but ftrain recorded $recorded" >&2
    code=$recorded
fi

# Slurm sends the warning of --signal up to a minute early, and ftrain may stop before it.
at_time_limit() {
    local end=$(job_info %e)
    [[ $end =~ ^[0-9]+$ ]] && ((end > began && end < $(date +%s) + 240)) ||
        events '"stop_cause":"(SIGUSR1|time limit)' >/dev/null
}

nodes_left=$(job_info %D)
if $cancelled || ((code == 0 || code == 79)); then # 79: `ftrain stop`
    :
elif [[ $(last_end) != "$end_before" && $(last_end) = *'"broken_hardware":true'* ]]; then
    ((code == 75)) && requeue # ftrain limits the launches without progress
elif ((${nodes_left:-SLURM_JOB_NUM_NODES} < SLURM_JOB_NUM_NODES)); then
    requeue
elif ! at_time_limit; then
    ((code == 75)) && requeue
elif made_progress; then # even if the last checkpoint was too slow
    requeue
elif ((code == 75)) && [[ $(events '"kind":"running"') || $* = *--no?python* ]]; then
    requeue # a program without a Session saves by itself
else
    echo "Not requeued: this allocation saved no new step. Raise --time, or see ftrain report $run_dir" >&2
fi
exit "$code"
