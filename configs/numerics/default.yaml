enabled: true  # look for non-finite updates, loss spikes and corruption
skips_max: 0  # bad batches that are left out within 1000 steps; the next one ends the job
rewinds_max: 0  # likewise, of rewinds after a lasting spike; 0: spikes are only reported
