"""Measures what protection costs a rank, and asks for the intervals that the budget allows."""
