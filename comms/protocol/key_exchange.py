"""X25519 (RFC 7748), for handshakes whose secret is short enough to be guessed.

The library is imported on first use, which a job with a generated secret never makes.
"""

from __future__ import annotations

_LONG_SECRET_BYTES = 32  # as many hex digits hold 128 bits


def is_short(secret: bytes) -> bool:
    """Whether a secret is treated as a password."""
    return len(secret) < _LONG_SECRET_BYTES


class KeyExchange:
    """One side of one exchange.  ``private`` is 32 fresh random bytes."""

    def __init__(self, private: bytes) -> None:
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

        self._private = X25519PrivateKey.from_private_bytes(private)
        self.public: bytes = self._private.public_key().public_bytes_raw()

    def shared(self, peer: bytes) -> bytes | None:
        """The value that only both sides know; None if the peer's key would make it predictable."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

        try:
            return self._private.exchange(X25519PublicKey.from_public_bytes(peer))
        except ValueError:
            return None
