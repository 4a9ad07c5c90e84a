"""Messages, channels, membership, ring collectives, fleets, stores and shared utilities."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
