"""``recovery.in_place`` in a rank: it outlives its peers, or joins ranks that have."""
