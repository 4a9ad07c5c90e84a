"""Copies live tensors into a snapshot while training goes on."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
