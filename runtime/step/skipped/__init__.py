"""Skipped steps in a loop that fetches its own batches."""
