"""A new leader's calls to the supervisors of other hosts.

If the former leader's host is gone, the job need not wait a whole lease for its node.  And a host
whose coordinator process is down, or can't reach etcd, has no other way to learn who leads.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress

from ftrain.comms.errors import FtrainError
from ftrain.comms.job import JobSpec
from ftrain.comms.store.base import Leader
from ftrain.comms.transport.addresses import parse_address
from ftrain.launch.common.coordination.leader_address import announce_leader

_PERIOD_S = 0.25
_CALLS_MAX = 64  # at a time
_NOBODY_THERE = frozenset({errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EHOSTDOWN})


async def announce_to_missing(
    job: JobSpec, leader: Leader, supervisors: Mapping[int, str], connected: Container[int]
) -> None:
    """Tell each node that does not connect by itself who leads; tries for one node lease."""
    deadline_s = time.monotonic() + job.config.detection.node_lease_s
    calls = asyncio.Semaphore(_CALLS_MAX)

    async def announce(node: int) -> None:
        while time.monotonic() < deadline_s:
            await asyncio.sleep(_PERIOD_S)
            async with calls:
                with suppress(FtrainError):
                    if node not in connected:
                        await announce_leader(job, supervisors[node], leader)
                    return

    await asyncio.gather(*map(announce, supervisors))


async def probe_host(address: str, timeout_s: float, on_result: Callable[[bool], None]) -> None:
    """Connect to a supervisor until that succeeds, and report each attempt."""
    deadline_s = time.monotonic() + timeout_s
    while (began_s := time.monotonic()) < deadline_s:
        answered = await asyncio.to_thread(_accepts_connections, address)
        if answered is not None:
            on_result(answered)
        if answered:
            return
        await asyncio.sleep(began_s + _PERIOD_S - time.monotonic())


def _accepts_connections(address: str) -> bool | None:
    """The kernel answers, however busy the supervisor is.  None: this host could not ask."""
    try:
        socket.create_connection(parse_address(address), _PERIOD_S).close()
    except OSError as error:
        return False if isinstance(error, TimeoutError) or error.errno in _NOBODY_THERE else None
    return True
