"""Finds non-finite updates and other bad numbers inside a rank."""
