"""Finds values that a restart would lose, and checks that a restart was exact."""
