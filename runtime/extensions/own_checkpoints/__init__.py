"""For scripts that save and load their own checkpoints, and for their move to a Session."""
