"""Restores snapshots and checkpoints into live tensors, and verifies the result."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
