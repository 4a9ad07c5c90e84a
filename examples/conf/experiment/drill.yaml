# @package _global_
# +experiment=drill: kill a rank early, in a run directory of its own.
defaults:
  - override /faults: kill_rank

vars:
  name: drill

faults:
  at_step: 5

checkpoint:
  every_steps: 10
