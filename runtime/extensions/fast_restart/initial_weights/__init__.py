"""Skips the random initialization of weights that a restart's restore overwrites."""
