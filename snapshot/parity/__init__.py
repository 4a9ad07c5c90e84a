"""Parity across nodes: encoding, scrubbing, and rebuilding a lost node's snapshots."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
