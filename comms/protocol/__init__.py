"""Pure protocol code: messages, frames, the handshake, the ring algorithm and error classes."""
