"""A ring's algorithm and frames, without I/O."""
