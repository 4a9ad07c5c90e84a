# ftrain launch --config-name ftrain.yaml train.py
# Keys that are left out keep their defaults. Add --cfg job to print them all.
launch:
  nproc_per_node: 2 # or gpu, for one rank per GPU
  run_dir: ftrain-runs/train # the same command resumes this run; --run-dir starts another

checkpoint:
  # every_s: 10m # by default 5m, or more while writing is slow
  keep_last: 2
  # remote: s3://bucket/prefix # also upload checkpoints

# metrics:
#   port: 9464 # for Prometheus
