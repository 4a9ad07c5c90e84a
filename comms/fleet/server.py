"""A fleet's coordinator as a server: :class:`FleetCoordinator` over connections and a store."""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Callable
from contextlib import suppress

import msgspec

from ftrain.comms.errors import (
    FtrainError,
    LeadershipLostError,
    PeerLostError,
    RemoteProtocolError,
    RunDirectoryError,
)
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator, Phase
from ftrain.comms.fleet.protocol.messages import (
    Farewell,
    FleetDirective,
    FleetHard,
    LinkCounters,
    LinkMeasured,
    Order,
    PeerStatus,
)
from ftrain.comms.fleet.protocol.plausible import fault_of_counters, fault_of_status
from ftrain.comms.fleet.protocol.topology import Better, Topology, better_order
from ftrain.comms.fleet.site_check import SiteChecks
from ftrain.comms.protocol.handshake import SITE_CHECK
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.protocol.ready import Announce
from ftrain.comms.transport.channel import Channel, Identity, Server, serve
from ftrain.comms.transport.tls import server_context
from ftrain.comms.wire import BAD_INPUT

TICK_S = 0.05
_STORE_PAUSE_S = 0.2  # before what could not be stored is stored again
_LOOK_S = 0.01
_YIELD_S = 5.0  # for a peer to be found out as lost whose place another launch takes
_TAKEN = (
    "another launch has a replica group of this number in the fleet: give every launch groups of"
    " its own, with fleet.group"
)


def encode_hard(hard: FleetHard) -> bytes:
    """Serialize the coordinator's persistent state."""
    return msgspec.json.encode(hard)


def decode_hard(state: bytes | None) -> FleetHard | None:
    """What :func:`encode_hard` made; RunDirectoryError for anything else."""
    if state is None:
        return None
    try:
        return msgspec.json.decode(state, type=FleetHard)
    except BAD_INPUT as error:
        raise RunDirectoryError(
            f"what is stored of the fleet's coordinator can't be read ({error}): begin a new run"
        ) from None


class FleetServer:
    """Runs until it is cancelled, or another coordinator leads.

    Args:
        machine: made from what the store held.
        save: stores durably before it returns, from a thread; what it raises is told, and it is
            tried again, while nothing that depends on it is said.
        announce: receives events for observers.
        assured_s: for how long nobody else can lead; nothing is said when that is not positive.
        topology: has links measured, for a better order of the ring; None: nobody does.
        dark_s: after which the connection to a peer counts as ended whose host is silent, though
            its process would have more time.
        encrypt: peers have to use TLS.
        sites: checks the network to each new host, and answers ``ftrain check-site``; None: peers
            are admitted unchecked.
    """

    def __init__(
        self,
        machine: FleetCoordinator,
        run_id: str,
        secret: bytes,
        *,
        save: Callable[[bytes], None],
        announce: Callable[[Notice], None],
        assured_s: Callable[[], float] = lambda: math.inf,
        topology: Topology | None = None,
        dark_s: float = 2.0,
        encrypt: bool = True,
        sites: SiteChecks | None = None,
    ) -> None:
        self._sites = sites
        self._encrypt = encrypt
        self._dark_s = dark_s
        self._machine = machine
        self._identity = Identity(run_id, "fleet", -1, 0)
        self._secret = secret
        self._save, self._announce, self._assured_s = save, announce, assured_s
        self._topology = topology
        self._arranging: asyncio.Future[Better | None] | None = None
        self._channels: dict[int, Channel] = {}
        self._launches: dict[int, str] = {}  # of who is connected
        self._dirty = asyncio.Event()
        self._server: Server | None = None
        self._storing = False

    async def run(
        self, listener: socket.socket | str, ready: Callable[[str], None] | None = None
    ) -> None:
        """Serve, telling ``ready`` the address; raises LeadershipLostError when ``save`` does."""
        if self._encrypt:
            server_context()  # else the first peer would stop the loop for it
        self._server = await serve(
            listener, self._identity, self._secret, self._serve, encrypt=self._encrypt
        )
        pump = asyncio.get_running_loop().create_task(self._pump())
        try:
            if ready is not None:
                ready(self._server.address)
            while not pump.done():
                await asyncio.sleep(TICK_S)
                # Nobody could hear, and so answer, what is not stored yet or must not be said.
                if not self._storing and self._assured_s() > 0:
                    self._machine.tick()
                    self._arrange()
                self._dirty.set()
            await pump
        finally:
            pump.cancel()
            self._server.close()
            await self._server.wait_closed()
            with suppress(asyncio.CancelledError):
                await pump

    async def _serve(self, channel: Channel) -> None:
        peer = channel.peer
        if peer.role == SITE_CHECK and self._sites is not None:
            await self._sites.answer(channel)
        if peer.role != "rank" or peer.node < 0:
            return
        if self._is_superseded(peer):
            await self._send_away(channel, _TAKEN)
            return
        first = await channel.receive()
        if why := await self._network_problem(channel, first):
            await self._send_away(channel, why)
            return
        launch = first.launch if isinstance(first, PeerStatus) else ""
        old = self._channels.get(peer.node)
        foreign = old is not None and self._launches.get(peer.node) != launch
        if self._is_superseded(peer) or (old and foreign and not await self._gone(old)):
            await self._send_away(channel, _TAKEN)
            return
        channel.require_host(self._dark_s)
        self._launches[peer.node] = launch
        if old := self._channels.get(peer.node):
            old.close()
        self._channels[peer.node] = channel
        await self._listen(channel, first)

    async def _network_problem(self, channel: Channel, first: object) -> str:
        """Check a new host.  The machine does not know of it yet, so no member waits for it."""
        if self._sites is None or not isinstance(first, PeerStatus) or fault_of_status(first):
            return ""
        return await self._sites.refusal(channel, first, self._machine.hard.view)

    def _is_superseded(self, peer: Identity) -> bool:
        old = self._channels.get(peer.node)
        return old is not None and old.peer.incarnation > peer.incarnation

    async def _listen(self, channel: Channel, first: object) -> None:
        """Pass a peer's messages on to the machine, until its connection ends."""
        peer = channel.peer
        self._machine.connected(peer.node, peer.incarnation)
        self._dirty.set()
        try:
            while True:
                message = first or await channel.receive()
                first = None
                if isinstance(message, LinkMeasured):
                    if self._topology is not None:
                        self._topology.measured(peer.node, message)
                    continue
                if isinstance(message, LinkCounters):
                    if why := fault_of_counters(message):
                        raise RemoteProtocolError(f"{peer} sent what can't be: {why}")
                    self._machine.link_counters(peer.node, message)
                    continue
                if not isinstance(message, PeerStatus) or (
                    (message.peer, message.incarnation) != (peer.node, peer.incarnation)
                ):
                    raise RemoteProtocolError(f"{peer} sent what it may not say")
                if why := fault_of_status(message):
                    self._machine.refuse(peer.node, peer.incarnation, why)
                    raise RemoteProtocolError(f"{peer} sent what can't be: {why}")
                self._machine.receive(message)
                self._dirty.set()
        finally:
            if self._channels.get(peer.node) is channel:
                del self._channels[peer.node]
                self._machine.disconnected(peer.node, peer.incarnation)
                self._dirty.set()

    async def _gone(self, channel: Channel) -> bool:
        """Whether a peer is out of the fleet, or is soon."""
        peer = channel.peer
        for _ in range(round(_YIELD_S / TICK_S)):
            places = self._machine.hard.view.places
            there = any((p.node, p.incarnation) == (peer.node, peer.incarnation) for p in places)
            if channel.closed or not there:
                return True
            await asyncio.sleep(TICK_S)
        return False

    async def _send_away(self, channel: Channel, why: str) -> None:
        """Tell a peer to leave for a reason that only its user can remove."""
        peer = channel.peer
        number = self._machine.hard.number  # it must not take this for stale
        directive = FleetDirective(
            peer.node,
            peer.incarnation,
            Order.LEAVE,
            number,
            reason=why,
            farewell=Farewell.UNFIT,
        )
        await channel.send(directive)
        await channel.finish()

    def _arrange(self) -> None:
        """Have links measured while nothing changes, and the ring's order bettered."""
        if self._topology is None or self._machine.phase is not Phase.STEADY:
            return
        if self._arranging is not None and self._arranging.done():
            better, self._arranging = self._arranging.result(), None
            if better is not None:
                self._announce(Notice("fleet", f"the ring gets another order: {better.why}", {}))
                self._machine.reorder(better.order)
                return
        self._topology.stands(self._machine.hard.view)
        for peer, wanted in self._topology.tick():
            if channel := self._channels.get(peer):
                with suppress(PeerLostError):
                    channel.post(wanted)
        if self._arranging is None and (question := self._topology.question()):
            loop = asyncio.get_running_loop()
            self._arranging = loop.run_in_executor(None, better_order, question)

    async def _pump(self) -> None:
        """Store, then send: one after the other, whatever comes in meanwhile."""
        while True:
            await self._dirty.wait()
            self._dirty.clear()
            while self._assured_s() > 0 and (ready := self._machine.ready()):
                if ready.hard_state is not None:
                    await self._store(encode_hard(ready.hard_state))
                for address, message in ready.messages:
                    channel = self._channels.get(address)  # type: ignore[call-overload]
                    if channel is not None:
                        with suppress(PeerLostError):
                            channel.post(message)
                for effect in ready.effects:
                    if isinstance(effect, Announce):
                        self._announce(effect.notice)

    async def _store(self, state: bytes) -> None:
        """Store ``state``, with retries, and wait until the lease allows announcing it."""
        told, self._storing = False, True
        while self._storing:
            try:
                await asyncio.get_running_loop().run_in_executor(None, self._save, state)
                self._storing = False
            except LeadershipLostError:
                raise
            except FtrainError as error:
                if not told:
                    text = f"the fleet's membership can't change for now: {error}"
                    self._announce(Notice("warning", text, {}))
                told = True
                await asyncio.sleep(_STORE_PAUSE_S)
        while self._assured_s() <= 0:  # a lease is renewed soon after etcd is back
            await asyncio.sleep(_LOOK_S)
