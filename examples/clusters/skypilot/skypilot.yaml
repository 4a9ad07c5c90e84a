# A managed job on spot machines that share only a bucket. See docs/reference/clusters.md.
# Fill in `infra` below, put ftrain's wheel beside train.py, and launch from that folder:
#
#   pip wheel --no-deps PATH_TO_FTRAIN
#   export FTRAIN_SECRET=$(openssl rand -hex 32)
#   sky jobs launch skypilot.yaml --env BUCKET=s3://my-bucket/my-run --secret FTRAIN_SECRET
#
# The same BUCKET resumes the run, so give each run its own prefix.
name: train
num_nodes: 3
workdir: .

resources:
  # Such as aws/us-east-2 or gcp/us-central1; change SPOT with the cloud. Without the region,
  # SkyPilot may start or recover the job in any other, where every uploaded byte is billed.
  infra: CLOUD/REGION_OF_THE_BUCKET
  accelerators: L4:1
  use_spot: true
  job_recovery:
    # After a notice, or if a GPU breaks, the hosts save and exit with 75 while their machines still
    # run. The default strategy then rents new ones; FAILOVER would use the same ones again.
    recover_on_exit_codes: [75]
    # More would also rent new machines after `ftrain stop`, a bug or a wrong command line.
    max_restarts_on_errors: 0

envs:
  BUCKET: null # the machines must be allowed to list, read, write and delete there
  SPOT: ec2 # whose notices to poll: ec2, google or azure; other polls none
  PORT: "29400"

secrets:
  FTRAIN_SECRET: null

setup: |
  set -e
  pip install uv
  uv venv --allow-existing --python 3.15 ~/ftrain-venv
  uv pip install --python ~/ftrain-venv torch ./ftrain-*.whl

run: |
  export PATH=~/ftrain-venv/bin:$PATH
  # The id outlasts recoveries, so new machines learn that the run has finished or was stopped.
  export FTRAIN_JOB_ID=$SKYPILOT_TASK_ID
  head=$(head -n 1 <<<"$SKYPILOT_NODE_IPS")
  ranks=$((SKYPILOT_NUM_GPUS_PER_NODE > 0 ? SKYPILOT_NUM_GPUS_PER_NODE : 1))

  # SkyPilot replaces all machines if one is lost, so the others save instead of waiting for it.
  # Don't add launch.drain: a drained host's exit would cancel the others.
  code=0
  ftrain launch --config-name ftrain.yaml --run-dir ~/ftrain-run \
    --nnodes "$SKYPILOT_NUM_NODES" --node-rank "$SKYPILOT_NODE_RANK" --nproc-per-node "$ranks" \
    --rdzv-endpoint "$head:$PORT" "checkpoint.remote=$BUCKET" "spot=$SPOT" \
    launch.replace_timeout_s=5 launch.rejoin_timeout_s=15 \
    train.py || code=$?

  # A failure is final while all machines run. If its cause is a preemption, as when the notice
  # was too short to save, SkyPilot has to see the machine go first. Other hosts may still upload.
  case $code in
    0 | 2 | 70 | 75) ;;
    *) sleep 180 ;;
  esac
  exit "$code"
