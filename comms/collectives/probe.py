"""How fast a link is: a short transfer that nobody needs, timed by whoever sends it."""

from __future__ import annotations

import fcntl
import select
import socket
import struct
import termios
import time
from contextlib import suppress

_PART_BYTES = 64 * 1024
_LOOK_S = 0.002
_TRASH = memoryview(bytes(_PART_BYTES))


def send_probe(sock: socket.socket, nbytes: int, seconds: float) -> tuple[int, float]:
    """Send up to ``nbytes`` for up to ``seconds``; return the bytes delivered and their time.

    Only the second half counts, because TCP begins slowly; 0 bytes: nothing came through.
    Raises OSError.
    """
    sock.setblocking(False)
    poll = select.poll()
    poll.register(sock, select.POLLOUT)
    sent, began_s = 0, time.monotonic()
    seen: list[tuple[int, float]] = [(0, began_s)]  # bytes that have arrived, and when
    while seen[-1][0] < nbytes and seen[-1][1] < began_s + seconds:
        if sent < nbytes:
            poll.poll(_LOOK_S * 1e3)
            with suppress(BlockingIOError):
                sent += sock.send(_TRASH[: nbytes - sent])
        else:
            time.sleep(_LOOK_S)  # nothing tells when bytes have arrived
        queued = struct.unpack("=i", fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))[0]
        # With TLS the queue also holds record headers, and parts of what is not counted as sent.
        seen.append((max(seen[-1][0], sent - queued), time.monotonic()))
    arrived, ended_s = seen[-1]
    half, since_s = next(one for one in reversed(seen) if one[0] <= arrived // 2)
    return arrived - half, ended_s - since_s


def take_probe(sock: socket.socket, nbytes: int, seconds: float) -> None:
    """Receive and discard up to ``nbytes``, for up to ``seconds``.  Raises OSError."""
    room = bytearray(_PART_BYTES)
    deadline_s = time.monotonic() + seconds
    while nbytes > 0 and (left_s := deadline_s - time.monotonic()) > 0:
        sock.settimeout(left_s)
        count = sock.recv_into(room)
        if not count:
            return
        nbytes -= count
