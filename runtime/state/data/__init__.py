"""The data position: samplers, loaders and streams that resume at the exact sample."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
