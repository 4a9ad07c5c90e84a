"""Carries out :class:`MeasureLink`, in a rank, in the coordinator or in ``ftrain check-site``."""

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
_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)


def measure_link(access: Access, wanted: MeasureLink, congestion: str = "") -> LinkMeasured:
    """Probe the target on all connections at once, and wait for that.  Their rates add up."""
    results: list[tuple[int, float, float]] = []
    obstacles: list[Obstacle] = []

    def run() -> None:
        try:
            results.append(probe(access, wanted.target, wanted.nbytes, wanted.seconds, congestion))
        except (FtrainError, OSError, UnicodeError) as error:
            obstacles.append(obstacle_of(error))

    others = [
        threading.Thread(target=run, name="ftrain-probe", daemon=True)
        for _ in range(min(wanted.connections, _CONNECTIONS_MAX) - 1)
    ]
    for thread in others:
        thread.start()
    run()
    for thread in others:
        thread.join()
    if not results:
        return LinkMeasured(wanted.number, 0, 0.0, obstacle=obstacles[0])
    bytes_per_s = sum(nbytes / seconds for nbytes, seconds, _ in results if seconds)
    mean_s = fmean(seconds for _, seconds, _ in results)
    latency_s = min(latency_s for _, _, latency_s in results)
    return LinkMeasured(wanted.number, round(bytes_per_s * mean_s), mean_s, latency_s)


def obstacle_of(error: Exception) -> Obstacle:
    """What an error of :meth:`Access.open` says about the address."""
    if isinstance(error, socket.gaierror | UnicodeError):
        return Obstacle.UNKNOWN_NAME
    if isinstance(error, ConnectionRefusedError):
        return Obstacle.REFUSED
    if isinstance(error, TimeoutError):
        return Obstacle.NO_ANSWER
    if isinstance(error, FtrainError | ConnectionError):
        return Obstacle.OTHER_SERVICE
    if isinstance(error, OSError) and error.errno in _SHORTAGES:
        return Obstacle.LOCAL
    return Obstacle.NO_ROUTE
