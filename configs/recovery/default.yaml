check: warn  # if a repeated step differs from its first run: warn | stop | off
skip_init: true  # a restart doesn't initialize the weights that it restores
keep: []  # further state to save: ClassName.attribute | module:variable
ignore: []  # harmless values, named in the same way: not saved, not checked
in_place: false  # surviving ranks keep their processes, and only the others start anew
checkfree: false  # rebuild a lost pipeline stage from its neighbours, which is approximate
plus: false  # CheckFree+: also the first and the last stage
rebuild: average  # a lost stage's new weights: average | skip | initial
norm_power: 2.0  # a neighbour's weight is its gradient norm to this power
lr_scale: 1.1  # of a rebuilt stage
rollback_steps_max: 0  # an exact copy wins if it is at most this many steps older
