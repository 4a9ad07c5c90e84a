"""Returns a rank to an earlier step without restarting its process."""
