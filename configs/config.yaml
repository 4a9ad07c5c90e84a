# The root: one choice per group. Every key is explained in schema.py.
defaults:
  - _self_
  - preset: default
  - launch: default
  - snapshot: default
  - checkpoint: default
  - recovery: default
  - numerics: default
  - detection: default
  - faults: none
  - events: default
  - metrics: default
  - notify: default
  - fleet: default
  - diloco: default
  - store: default
  - spot: "off"
