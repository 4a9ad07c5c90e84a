"""The training state of a rank: what is saved, and which ranks share it."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
