"""The code inside a rank.  Scripts call the modules of this folder, which rest on five layers."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
