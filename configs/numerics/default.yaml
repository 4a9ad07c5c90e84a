enabled: true  # look for non-finite updates, loss spikes and corruption
audit_every_steps: 0  # run one step in so many twice, to find silent corruption; 0: none
skips_max: 0  # bad batches that are left out within 1000 steps; the next one ends the job
rewinds_max: 0  # likewise, of rewinds after a lasting spike; 0: spikes are only reported
