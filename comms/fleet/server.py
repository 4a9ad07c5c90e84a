"""The fleet coordinator's I/O: connects the :class:`FleetCoordinator` state machine to its peers.

One event loop does everything but storing and the search for a ring order, which run in threads:

- A task for each peer passes that peer's messages to the machine.
- :meth:`FleetServer.run` ticks the machine.
- One output task takes what the machine wants done.  It first stores the machine's *hard state*,
  which has the current view, and only then sends the directives.

Because of that order, a coordinator may die at any point.  Its successor loads a state that is at
least as new as anything a peer has been told, so no view number is used twice.  A coordinator also
stays silent while its lease may have expired, since another one may have been elected by then.
Only refusals wait for neither the store nor the lease: they turn a peer away before the machine has
heard of it, and change no view.
"""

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
_STORE_RETRY_S = 0.2
_LEASE_POLL_S = 0.01
# How long a peer from another launch waits for the peer with its number to be declared lost.
_TAKEOVER_WAIT_S = 5.0
_NUMBER_TAKEN = (
    "another launch has a replica group of this number in the fleet: give every launch groups of"
    " its own, with fleet.group"
)


def encode_hard(hard: FleetHard) -> bytes:
    """Serialize the coordinator's persistent state."""
    return msgspec.json.encode(hard)


def decode_hard(state: bytes | None) -> FleetHard | None:
    """Reverse :func:`encode_hard`; None for an empty store, RunDirectoryError for invalid bytes."""
    if state is None:
        return None
    try:
        return msgspec.json.decode(state, type=FleetHard)
    except BAD_INPUT as error:
        raise RunDirectoryError(
            f"what is stored of the fleet's coordinator can't be read ({error}): begin a new run"
        ) from None


class FleetServer:
    """Serves a fleet's peers for one term of one coordinator.

    It runs in the process of ``launch/coordinator/fleet_coordinator.py``, or in the thread of
    ``standalone.py``.

    Args:
        machine: the state machine, created from what the store held.
        run_id, secret: the fleet's name and secret, which peers prove in the handshake.
        save: stores the hard state durably before it returns, and is called from a thread.  After
            an FtrainError the server warns and retries, and sends no directive meanwhile.
        announce: receives the notices for the user and the event log.
        lease_left_s: returns for how many more seconds the lease rules out another leader.
            Unless that is positive, the machine does not tick and its directives wait.
        topology: schedules link measurements to find a faster ring order; None for no probing.
        host_timeout_s: a peer's connection ends once its host has acknowledged no data for this
            long, even if the machine would wait longer for a process that merely does not answer.
        encrypt: peers have to use TLS.
        sites: checks the network to each new host, and answers ``ftrain check-site``.  With None,
            peers are admitted unchecked.
    """

    def __init__(
        self,
        machine: FleetCoordinator,
        run_id: str,
        secret: bytes,
        *,
        save: Callable[[bytes], None],
        announce: Callable[[Notice], None],
        lease_left_s: Callable[[], float] = lambda: math.inf,
        topology: Topology | None = None,
        host_timeout_s: float = 2.0,
        encrypt: bool = True,
        sites: SiteChecks | None = None,
    ) -> None:
        self._sites = sites
        self._encrypt = encrypt
        self._host_timeout_s = host_timeout_s
        self._machine = machine
        self._identity = Identity(run_id, "fleet", -1, 0)  # -1: the coordinator is no peer
        self._secret = secret
        self._save = save
        self._announce = announce
        self._lease_left_s = lease_left_s
        self._topology = topology

        self._order_search: asyncio.Future[Better | None] | None = None  # runs in a thread
        self._channels: dict[int, Channel] = {}  # peer -> its current connection
        self._launches: dict[int, str] = {}  # peer -> the launch behind that connection
        self._output_due = asyncio.Event()  # set after an input to the machine
        self._server: Server | None = None
        self._storing = False

    async def run(
        self, listener: socket.socket | str, ready: Callable[[str], None] | None = None
    ) -> None:
        """Serve peers until the task is cancelled, or another coordinator has taken over.

        Args:
            listener: a listening socket, or the ``host:port`` on which to listen.
            ready: called with the address once peers can connect.

        Raises:
            LeadershipLostError: ``save`` has found that another coordinator leads.
        """
        # Create the TLS context now, or the first peer's handshake would block the loop for it.
        if self._encrypt:
            server_context()
        self._server = await serve(
            listener, self._identity, self._secret, self._serve_peer, encrypt=self._encrypt
        )
        output_task = asyncio.get_running_loop().create_task(self._store_and_send())

        try:
            if ready is not None:
                ready(self._server.address)
            while not output_task.done():
                await asyncio.sleep(TICK_S)
                # The machine's time stands still while its output is held back.  Otherwise it would
                # remove peers for not answering directives that they never got.
                if not self._storing and self._lease_left_s() > 0:
                    self._machine.tick()
                    self._improve_ring_order()
                self._output_due.set()
            await output_task  # raises what ended it
        finally:
            output_task.cancel()
            self._server.close()
            await self._server.wait_closed()
            with suppress(asyncio.CancelledError):
                await output_task

    # ------------------------------------------------------------------ one task for each peer

    async def _serve_peer(self, channel: Channel) -> None:
        """Decide whether the machine hears of an authenticated connection, and then serve it."""
        peer = channel.peer
        if peer.role == SITE_CHECK and self._sites is not None:
            await self._sites.answer(channel)
        if peer.role != "rank" or peer.node < 0:
            return

        if self._is_superseded(peer):
            await self._refuse(channel, _NUMBER_TAKEN)
            return
        first_message = await channel.receive()
        if problem := await self._network_problem(channel, first_message):
            await self._refuse(channel, problem)
            return

        # A launch may replace its own peer at once, as after a restart.  Another launch's peer
        # must be gone first, because two launches may have been given the same group by mistake.
        launch = first_message.launch if isinstance(first_message, PeerStatus) else ""
        previous = self._channels.get(peer.node)
        is_taken = False
        if previous is not None and self._launches.get(peer.node) != launch:
            is_taken = not await self._wait_until_gone(previous)

        # A newer incarnation may have connected during the awaits, so check again after the last.
        if is_taken or self._is_superseded(peer):
            await self._refuse(channel, _NUMBER_TAKEN)
            return

        channel.require_host(self._host_timeout_s)
        self._launches[peer.node] = launch
        if replaced := self._channels.get(peer.node):
            replaced.close()
        self._channels[peer.node] = channel
        await self._receive_from(channel, first_message)

    async def _network_problem(self, channel: Channel, first_message: object) -> str:
        """Run the site check on a new host, and return why it must not join; empty if it may.

        The machine does not know of the peer yet, so no member waits for this check.  An invalid
        first message passes here, and is rejected by :meth:`_receive_from`.
        """
        if self._sites is None:
            return ""
        if not isinstance(first_message, PeerStatus) or fault_of_status(first_message):
            return ""
        return await self._sites.refusal(channel, first_message, self._machine.hard.view)

    def _is_superseded(self, peer: Identity) -> bool:
        """Whether a newer incarnation of ``peer`` is connected."""
        current = self._channels.get(peer.node)
        return current is not None and current.peer.incarnation > peer.incarnation

    async def _receive_from(self, channel: Channel, first_message: object) -> None:
        """Check a peer's messages and pass them on, until its connection ends or one is invalid."""
        peer = channel.peer
        self._machine.connected(peer.node, peer.incarnation)
        self._output_due.set()
        try:
            while True:
                message = first_message or await channel.receive()
                first_message = None

                if isinstance(message, LinkMeasured):
                    if self._topology is not None:
                        self._topology.measured(peer.node, message)
                    continue
                if isinstance(message, LinkCounters):
                    if why := fault_of_counters(message):
                        raise RemoteProtocolError(f"{peer} sent an invalid message: {why}")
                    self._machine.link_counters(peer.node, message)
                    continue

                # Anything else has to be a status, and of the peer that made the handshake.
                if not isinstance(message, PeerStatus) or (
                    (message.peer, message.incarnation) != (peer.node, peer.incarnation)
                ):
                    raise RemoteProtocolError(f"{peer} sent a message that is not its own status")
                if why := fault_of_status(message):
                    self._machine.refuse(peer.node, peer.incarnation, why)
                    raise RemoteProtocolError(f"{peer} sent an invalid message: {why}")
                self._machine.receive(message)
                self._output_due.set()
        finally:
            if self._channels.get(peer.node) is channel:  # else a new connection has replaced it
                del self._channels[peer.node]
                self._machine.disconnected(peer.node, peer.incarnation)
                self._output_due.set()

    async def _wait_until_gone(self, channel: Channel) -> bool:
        """Wait for the channel's peer to disconnect or be out of the view; False on timeout."""
        peer = channel.peer
        for _ in range(round(_TAKEOVER_WAIT_S / TICK_S)):
            is_in_view = any(
                (place.node, place.incarnation) == (peer.node, peer.incarnation)
                for place in self._machine.hard.view.places
            )
            if channel.closed or not is_in_view:
                return True
            await asyncio.sleep(TICK_S)
        return False

    async def _refuse(self, channel: Channel, why: str) -> None:
        """Tell a peer to leave for a reason that only its user can fix, bypassing the machine."""
        peer = channel.peer
        number = self._machine.hard.number  # the peer would ignore an older number as stale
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

    # ------------------------------------------------------------------ ticks and output

    def _improve_ring_order(self) -> None:
        """Take one tick's step towards a faster ring order, unless the view is changing."""
        if self._topology is None or self._machine.phase is not Phase.STEADY:
            return

        # If a search has found a better order, the machine makes a planned view change to it.
        if self._order_search is not None and self._order_search.done():
            better = self._order_search.result()
            self._order_search = None
            if better is not None:
                self._announce(Notice("fleet", f"the ring gets another order: {better.why}", {}))
                self._machine.reorder(better.order)
                return

        # Ask peers for the measurements that are due.
        self._topology.stands(self._machine.hard.view)
        for peer, request in self._topology.tick():
            if channel := self._channels.get(peer):
                with suppress(PeerLostError):
                    channel.post(request)

        # Search again when the measured rates have changed.  In a large fleet that takes seconds.
        if self._order_search is None:
            question = self._topology.question()
            if question:
                loop = asyncio.get_running_loop()
                self._order_search = loop.run_in_executor(None, better_order, question)

    async def _store_and_send(self) -> None:
        """Carry out the machine's outputs one at a time: store, then send, then announce.

        The machine keeps receiving messages while a store is in progress.  Only this task takes its
        outputs, so a later directive can't overtake the store.
        """
        while True:
            await self._output_due.wait()
            self._output_due.clear()
            while self._lease_left_s() > 0:
                ready = self._machine.ready()
                if not ready:
                    break

                if ready.hard_state is not None:
                    await self._store(encode_hard(ready.hard_state))
                # A peer that misses a directive gets another when it sends its status again.
                for peer, directive in ready.messages:
                    channel = self._channels.get(peer)  # type: ignore[call-overload]
                    if channel is not None:
                        with suppress(PeerLostError):
                            channel.post(directive)
                for effect in ready.effects:
                    if isinstance(effect, Announce):
                        self._announce(effect.notice)

    async def _store(self, state: bytes) -> None:
        """Store ``state``, retrying until that works, and wait until the lease allows sending."""
        has_warned = False
        self._storing = True
        while self._storing:
            try:
                await asyncio.get_running_loop().run_in_executor(None, self._save, state)
                self._storing = False
            except LeadershipLostError:
                raise
            except FtrainError as error:
                if not has_warned:
                    text = f"the fleet's membership can't change for now: {error}"
                    self._announce(Notice("warning", text, {}))
                has_warned = True
                await asyncio.sleep(_STORE_RETRY_S)

        # After an outage of etcd, the write may succeed shortly before the lease is renewed.
        while self._lease_left_s() <= 0:
            await asyncio.sleep(_LEASE_POLL_S)
