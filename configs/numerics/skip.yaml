defaults:
  - default
  - _self_

skips_max: 10
