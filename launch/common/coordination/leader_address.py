"""Where a job's elected coordinator is, for the processes of one host.

The host's own coordinator process watches etcd, and writes each new leader into a memory file that
the supervisor holds.  ``JobSpec.coordinator`` is then the path of that file instead of an address.
It is not in the run directory, whose file system may stall.  A new leader also announces itself to
the supervisor of a host that does not connect, whose coordinator may have failed or lost etcd.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from ftrain.comms import wire
from ftrain.comms.errors import PeerLostError
from ftrain.comms.fleet.leader_file import read_leader
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.job import JobSpec
from ftrain.comms.store.base import Leader
from ftrain.comms.transport.addresses import format_address, parse_address
from ftrain.comms.transport.channel import Channel, Identity, connect, serve

_RECORD_BYTES = 2048  # a constant size, so that one write replaces the record
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class LeaderAnnouncement:
    """A new leader's message that tells a supervisor who leads."""

    leader: Leader


wire.register(LeaderAnnouncement)


@contextmanager
def leader_file(first: Leader) -> Iterator[str]:
    """Create the file; yields the path under which this process's children open it."""
    fd = memfd_create("ftrain-leader")
    try:
        path = f"/proc/{os.getpid()}/fd/{fd}"
        set_leader(path, first)
        yield path
    finally:
        os.close(fd)


def set_leader(path: str, leader: Leader) -> None:
    """Record ``leader`` unless a later one is known.  Raises OSError."""
    with open(path, "r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # the supervisor and the coordinator both write
        known = read_leader(Path(path))
        if known is None or known.term <= leader.term:
            file.write(msgspec.json.encode(leader).ljust(_RECORD_BYTES))


@asynccontextmanager
async def following_leaders(job: JobSpec, first: Leader) -> AsyncIterator[JobSpec]:
    """For the supervisor: hold the file and accept announcements.  Yields the job with both."""
    assert job.election is not None
    launch = job.config.launch

    async def hear(channel: Channel) -> None:
        if isinstance(message := await channel.receive(), LeaderAnnouncement):
            await asyncio.to_thread(set_leader, path, message.leader)

    with leader_file(first) as path:
        identity = Identity(job.run_id, "front", launch.node_rank, os.getpid())
        secret = bytes.fromhex(job.secret)
        server = await serve(format_address(launch.bind, 0), identity, secret, hear)
        try:
            address = format_address(launch.host, parse_address(server.address)[1])
            yield replace(job, coordinator=path, election=replace(job.election, supervisor=address))
        finally:
            server.close()
            await server.wait_closed()


async def announce_leader(job: JobSpec, supervisor: str, leader: Leader) -> None:
    """Tell the supervisor at that address who leads.  Raises as :func:`connect`."""
    identity = Identity(job.run_id, "coordinator", job.config.launch.node_rank, os.getpid())
    async with await connect(supervisor, identity, bytes.fromhex(job.secret)) as channel:
        channel.post(LeaderAnnouncement(leader))
        await channel.finish()


def coordinator_address(job: JobSpec) -> str:
    """``host:port`` of the newest coordinator that this host knows of; "" if there is none."""
    if job.election is None:
        return job.coordinator
    leader = read_leader(Path(job.coordinator))
    return "" if leader is None else leader.address


def coordinates_here(job: JobSpec) -> bool:
    """Whether that coordinator is this host's."""
    if job.election is None:
        return job.config.launch.node_rank == 0
    return coordinator_address(job) == job.election.address


@asynccontextmanager
async def coordinator_channel(job: JobSpec, identity: Identity) -> AsyncIterator[Channel]:
    """A connection to the coordinator.  It is closed when another host leads, because a lost host
    closes nothing.  Raises as :func:`connect`."""
    address, secret = coordinator_address(job), bytes.fromhex(job.secret)
    if job.election is None:
        async with await connect(address, identity, secret) as channel:
            yield channel
        return
    if not address:
        raise PeerLostError("it is not known which host leads")
    moved = asyncio.create_task(_until_moved(job, address))
    connecting = asyncio.create_task(connect(address, identity, secret))
    try:
        await asyncio.wait((moved, connecting), return_when=asyncio.FIRST_COMPLETED)
        if not connecting.done():
            raise PeerLostError(f"the coordinator at {address} no longer leads")
        async with connecting.result() as channel:
            moved.add_done_callback(lambda _: channel.close())
            yield channel
    finally:
        moved.cancel()
        connecting.cancel()


async def _until_moved(job: JobSpec, address: str) -> None:
    while coordinator_address(job) in (address, ""):
        await asyncio.sleep(_POLL_S)
