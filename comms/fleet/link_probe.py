"""Measures the rate and latency of the network to another peer, for a :class:`MeasureLink` request.

A rank does this when the coordinator looks for a faster ring order.  The site check
(``site_check.py``) does it on both sides, in the coordinator and in the joining process.
"""

from __future__ import annotations

import errno
import socket
import threading
from statistics import fmean

from ftrain.comms.errors import FtrainError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.messages import LinkMeasured, MeasureLink, Obstacle
from ftrain.comms.fleet.ring.probe import probe

_CONNECTIONS_MAX = 64
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)


def measure_link(access: Access, wanted: MeasureLink, congestion: str = "") -> LinkMeasured:
    """Probe the target over all requested connections at once, and block until they are done.

    The rates of the connections that worked are added up.  If none did, the result has no bytes,
    and its ``obstacle`` says why the first one failed.  ``congestion`` names a TCP congestion
    control algorithm; by default the system's is used.
    """
    results: list[tuple[int, float, float]] = []  # bytes, seconds, and one-way latency in seconds
    obstacles: list[Obstacle] = []

    def probe_one_connection() -> None:
        try:
            results.append(probe(access, wanted.target, wanted.nbytes, wanted.seconds, congestion))
        except (FtrainError, OSError, UnicodeError) as error:
            obstacles.append(obstacle_of(error))

    # The calling thread probes one connection itself.
    threads = [
        threading.Thread(target=probe_one_connection, name="ftrain-probe", daemon=True)
        for _ in range(min(wanted.connections, _CONNECTIONS_MAX) - 1)
    ]
    for thread in threads:
        thread.start()
    probe_one_connection()
    for thread in threads:
        thread.join()
    if not results:
        return LinkMeasured(wanted.number, 0, 0.0, obstacle=obstacles[0])

    # The answer has room for one transfer, so express the total rate over the mean duration.
    bytes_per_s = sum(nbytes / seconds for nbytes, seconds, _ in results if seconds)
    mean_s = fmean(seconds for _, seconds, _ in results)
    latency_s = min(latency_s for _, _, latency_s in results)
    return LinkMeasured(wanted.number, round(bytes_per_s * mean_s), mean_s, latency_s)


def obstacle_of(error: Exception) -> Obstacle:
    """Classify an error of :meth:`Access.open`, so that the user can be told what to fix."""
    if isinstance(error, socket.gaierror | UnicodeError):  # UnicodeError: a malformed host name
        return Obstacle.UNKNOWN_NAME
    if isinstance(error, ConnectionRefusedError):
        return Obstacle.REFUSED
    if isinstance(error, TimeoutError):
        return Obstacle.NO_ANSWER
    if isinstance(error, FtrainError | ConnectionError):  # it connected, but the handshake failed
        return Obstacle.OTHER_SERVICE
    if isinstance(error, OSError) and error.errno in _OUT_OF_RESOURCES:
        return Obstacle.LOCAL
    return Obstacle.NO_ROUTE
