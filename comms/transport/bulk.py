"""Bulk data sent by a thread, on a socket that an event loop also knows."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from ftrain.comms.protocol.frames import DATA_BYTES_MAX, FrameSender
from ftrain.comms.transport.addresses import is_loopback

_LOWER_EFFORT = 1 << 2  # RFC 8622, as a byte of the header
STALLED_S = 10.0  # without the peer taking anything
WINDOW_BYTES = 256 * 1024  # under way within one host, and in the background on a short line
_SHORT_S = 100e-6  # as many bytes in each of these are 2.6 GB/s
_PLAIN = b"reno"  # built into every kernel, and allowed to everybody
_MIN_RTT_AT = 148  # in Linux's struct tcp_info: u32, in microseconds


def limit_window(sock: socket.socket, option: int) -> None:
    """Limit ``SO_SNDBUF`` or ``SO_RCVBUF`` of a connection within one host.

    Linux lets megabytes queue up, which then have left the cores' caches before they are copied
    again: on a loopback device moving them takes up to twice the core time.  A real link needs that
    much to be fast, however short it is, so there the kernel sizes the buffers.
    """
    if _is_short(sock) and _is_local(sock):
        sock.setsockopt(socket.SOL_SOCKET, option, WINDOW_BYTES)
    send_unpaced(sock)


def limit_receiving(sock: socket.socket, nbytes: int, *, if_short: bool = False) -> None:
    """Let the peer run only so far ahead of the reader, for as long as the connection lasts."""
    if not if_short or _is_short(sock):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, nbytes)


def _is_local(sock: socket.socket) -> bool:
    try:
        peer = sock.getpeername()[0]
    except OSError:  # it has gone, which the next call finds
        return False
    return peer == sock.getsockname()[0] or is_loopback(peer)


def send_unpaced(sock: socket.socket) -> None:
    """Use Reno on a low-latency link, where BBR's pacing timers cost CPU time for no gain."""
    if _is_short(sock):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _PLAIN)


def _is_short(sock: socket.socket) -> bool:
    least_s = round_trip_s(sock)
    return least_s is not None and least_s <= _SHORT_S


def round_trip_s(sock: socket.socket) -> float | None:
    """The shortest round trip that the kernel has seen on a TCP connection; None if unknown."""
    if sock.family == socket.AF_UNIX:
        return None
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT_AT + 4)
    if len(info) < _MIN_RTT_AT + 4:
        return None
    return float(struct.unpack_from("=I", info, _MIN_RTT_AT)[0]) / 1e6


def send_frames(
    sock: socket.socket,
    sender: FrameSender | None,
    views: Iterable[memoryview],
    urgent: bool = False,
) -> None:
    """Send everything in ``views``, one behind the other; the socket may be non-blocking.

    Without a ``sender`` the bytes have no frames, and nothing checks them.
    Unless ``urgent``, the packets are marked so that a network may let training's go first.
    Raises OSError, TimeoutError among them when the peer takes nothing for too long.
    """
    limit_window(sock, socket.SO_SNDBUF)
    if sock.family == socket.AF_INET:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, 0 if urgent else _LOWER_EFFORT)
    timeout_s = sock.gettimeout()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeval(STALLED_S))
    sock.setblocking(True)  # the kernel waits, so a buffer takes the GIL once
    try:
        for view in views:
            if sender is None:
                _send(sock, [view])
                continue
            for start in range(0, view.nbytes, DATA_BYTES_MAX):
                chunk = view[start : start + DATA_BYTES_MAX]
                _send(sock, [memoryview(sender.data(chunk)), chunk])
    finally:
        sock.settimeout(timeout_s)


def timeval(timeout_s: float) -> bytes:
    """The value of a socket's timeout option."""
    microseconds = max(1, round(timeout_s * 1e6))  # 0 would be for ever
    return struct.pack("@ll", *divmod(microseconds, 1_000_000))


def _send(sock: socket.socket, parts: list[memoryview]) -> None:
    while parts:
        try:
            count = sock.sendmsg(parts)
        except BlockingIOError:
            raise TimeoutError(f"it took nothing for {STALLED_S:g} s") from None
        while parts and count >= parts[0].nbytes:
            count -= parts.pop(0).nbytes
        if count:
            parts[0] = parts[0][count:]
