defaults:
  - skip
  - _self_

rewinds_max: 3
