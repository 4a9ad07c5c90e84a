enabled: true  # look for non-finite updates, loss spikes and corruption
skips_max: 0  # bad batches that are left out within 1000 steps; the next one ends the job
