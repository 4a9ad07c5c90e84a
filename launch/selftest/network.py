"""Measures snapshot traffic: all hosts at once fetch from the next one, as a rebuild would."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

from msgspec import Struct
from msgspec.structs import replace

from ftrain.comms.errors import FtrainError
from ftrain.comms.host.process import run_in_background
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.transport.addresses import (
    format_address,
    interface_address,
    interface_names,
    listen_tcp,
)
from ftrain.comms.transport.channel import Channel, Identity, Server
from ftrain.launch.common.output.formatting import age_text, size_text
from ftrain.launch.selftest.hosts import Hosts
from ftrain.launch.selftest.results import Host, Link
from ftrain.recovery.protocol.rates import SLOW_REBUILD_S
from ftrain.snapshot.lanes import LANES_MAX, Cores, Lanes
from ftrain.snapshot.network import Connections, Interfaces, Network
from ftrain.snapshot.parity.layout import BLOCK_BYTES
from ftrain.snapshot.protocol.messages import ChunkAnswer, InterfacesAnswer, InterfacesRequest
from ftrain.snapshot.protocol.rebuild import RANGE_BYTES_MAX
from ftrain.snapshot.source import Source

_MEASURE_S = 2.0
_WARM_UP_SHARE = 0.25  # of that time: threads start, and blocks and TCP windows grow
_REQUEST_BYTES_MIN = 32 << 10
_REQUEST_BLOCKS_MIN = 4
_REQUEST_SHORT_S = 0.25  # after a shorter request, the next one is larger
_STATE_BYTES = 100e9


class _Addresses(Struct, frozen=True):
    main: str
    named: list[str]  # on ``snapshot.interfaces``


def measure_network(own: Host, hosts: Hosts, setting: str) -> Host:
    """``own`` with its rate, its link and any warnings; ``setting`` is ``snapshot.interfaces``.

    All hosts call it together.  Raises PeerLostError if one leaves, UsageError if it can't listen.
    """
    identity = Identity(hosts.token, "selftest", hosts.node, os.getpid())
    secret = bytes.fromhex(hosts.secret or "")
    with ExitStack() as stack:
        listener = stack.enter_context(listen_tcp(format_address(hosts.bind, 0)))
        interfaces = Interfaces(setting, hosts.bind)
        warnings = list(interfaces.problems)
        stack.enter_context(_serving(listener, interfaces, identity, secret))
        address = format_address(hosts.host, listener.getsockname()[1])
        ring = hosts.combine(_Addresses(address, interfaces.addresses), list, list[_Addresses])
        peer = (hosts.node + 1) % len(ring)
        network = Network(identity, secret, interfaces.hosts, warnings.append)
        stack.callback(network.close)
        connections = Connections(network, lambda node: ring[node].main, urgent=True)
        lanes = max(Cores().paused(), 2, len(interfaces.hosts))  # so every interface is tried
        buffers = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(lanes)]
        sources, rate = [], None
        with _reported(peer, warnings):
            sources = [stack.enter_context(connections.lane())(peer) for _ in range(lanes)]
        hosts.combine(True, all, bool)  # all are connected
        with _reported(peer, warnings):
            rate = _fetch_rate(sources, buffers)
        hosts.combine(True, all, bool)  # nobody needs this host's server any more
    own = replace(own, warnings=(*own.warnings, *warnings))
    if not rate:
        return own
    names = dict(zip(ring[peer].named, interface_names(setting), strict=False))
    names[ring[peer].main] = _interface_of(hosts.host)
    used = tuple(dict.fromkeys(names[source.address] for source in sources))
    link = Link(peer=peer, interfaces=used, lanes=lanes, rebuild_100gb_s=_STATE_BYTES / rate)
    return replace(own, rates=replace(own.rates, network=rate), link=link)


def slow_network_warnings(hosts: Sequence[Host]) -> tuple[str, ...]:
    """One warning if the slowest host would need minutes for a rebuild."""
    host = max(hosts, key=lambda one: one.link.rebuild_100gb_s if one.link else 0)
    link, rate = host.link, host.rates.network
    if not (link and rate) or link.rebuild_100gb_s < SLOW_REBUILD_S:
        return ()
    return (
        f"rebuilding a lost node may take {age_text(link.rebuild_100gb_s)} per 100 GB of its state:"
        f" snapshot traffic from node {link.peer} to node {host.node} reached"
        f" {size_text(round(rate))}/s on {','.join(link.interfaces)}. If the hosts have a faster"
        " network, name it in snapshot.interfaces (docs/reference/parity.md#network)",
    )


@contextmanager
def _reported(peer: int, warnings: list[str]) -> Iterator[None]:
    try:
        yield
    except FtrainError as error:
        warnings.append(
            f"snapshot traffic from node {peer} failed ({error}): check that node's --local-addr,"
            " snapshot.interfaces, and any firewall between the hosts"
        )


def _interface_of(host: str) -> str:
    """The interface that has this address or host name; else ``host`` itself."""
    with suppress(OSError):
        addresses = {entry[4][0] for entry in socket.getaddrinfo(host, None)}
        for _, name in socket.if_nameindex():
            if interface_address(name) in addresses:
                return name
    return host


def _fetch_rate(sources: Sequence[Source], buffers: Sequence[memoryview]) -> float:
    with closing(Lanes("ftrain-fetch", lambda: len(sources), background=False)) as lanes:
        began_s, pairs = time.monotonic(), zip(sources, buffers, strict=False)
        return sum(lanes.map(lambda pair: _lane_rate(*pair, began_s), pairs))


def _lane_rate(source: Source, buffer: memoryview, began_s: float) -> float:
    """Counts from the last block of the warm-up to the first one after the time is up."""
    since_s, total = began_s, 0
    with closing(source):  # gives up the rest of the last request
        for nbytes in _fetch_blocks(source, buffer):
            now_s, total = time.monotonic(), total + nbytes
            if now_s - began_s >= _MEASURE_S:
                break
            if now_s - began_s < _WARM_UP_SHARE * _MEASURE_S:
                since_s, total = now_s, 0
    return total / (now_s - since_s)


def _fetch_blocks(source: Source, buffer: memoryview) -> Iterator[int]:
    """Yields each block's size.  A slow link keeps small blocks, so it also ends in time."""
    nbytes = _REQUEST_BYTES_MIN
    while True:
        asked_s, size = time.monotonic(), min(nbytes // _REQUEST_BLOCKS_MIN, BLOCK_BYTES)
        chunk = source.chunk(VersionId(0, 0), 0, nbytes, nbytes)
        for _ in range(nbytes // size):
            chunk.read_into(buffer[:size])
            yield size
        if time.monotonic() - asked_s < _REQUEST_SHORT_S:
            nbytes = min(4 * nbytes, RANGE_BYTES_MAX)


@contextmanager
def _serving(
    listener: socket.socket, interfaces: Interfaces, identity: Identity, secret: bytes
) -> Iterator[None]:
    """A thread answers in place of a snapshot manager, with random bytes."""
    data = memoryview(os.urandom(BLOCK_BYTES))
    senders = ThreadPoolExecutor(LANES_MAX, "ftrain-send", run_in_background)
    stop: Future[None] = Future()

    async def answer(channel: Channel) -> None:
        while True:
            request = await channel.receive()
            if isinstance(request, InterfacesRequest):
                await channel.send(InterfacesAnswer(tuple(interfaces.addresses)))
            else:
                await channel.send(ChunkAnswer())
                blocks = [data[: request.nbytes - at] for at in range(0, request.nbytes, len(data))]
                await channel.send_data_by(senders, blocks, request.urgent, raw=True)

    async def serve() -> None:
        listeners = (listener, *interfaces.listeners)
        servers = [Server(one, identity, secret, answer) for one in listeners]
        await asyncio.wrap_future(stop)
        for server in servers:
            server.close()
            await server.wait_closed()

    with senders, ThreadPoolExecutor(1, "ftrain-serve") as thread:
        try:
            served = thread.submit(asyncio.run, serve())
            yield
        finally:
            stop.set_result(None)
        served.result()
