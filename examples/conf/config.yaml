# ftrain launch --config-dir examples/conf examples/llama/train.py
# Keys that are left out keep their defaults. Add --cfg job to print them all.
vars:
  name: llama

launch:
  nproc_per_node: 2
  run_dir: ${oc.env:RUNS,ftrain-runs}/${vars.name}

checkpoint:
  every_s: 2m

events:
  bytes_max: 200MB
