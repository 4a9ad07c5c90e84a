enabled: true  # look for non-finite updates, loss spikes and corruption
