"""Pure protocol code: messages, frames, the handshake, the ring algorithm and error classes."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
