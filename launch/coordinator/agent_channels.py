"""The coordinator's connections to the agents."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, KeysView
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from ftrain.comms import wire
from ftrain.comms.errors import PeerLostError
from ftrain.comms.protocol.messages import Directive, Order
from ftrain.comms.transport.channel import Channel


@dataclass(slots=True)
class _Agent:
    channel: Channel
    directive: bytes = b""  # the newest that was sent on this connection


class AgentChannels:
    """Sends to agents by node number.  A message for an agent that is not connected is lost.

    A directive names every node, so it is encoded once for all of them.  The membership machine
    repeats directives, but a connection delivers or breaks, so each is sent once per connection.

    With ``heartbeats``, a short ``WAIT`` takes the place of each repeat.  It shows the agent of a
    watched job that the machine still decides.
    """

    def __init__(self, *, heartbeats: bool = False) -> None:
        self._heartbeats = heartbeats
        self._agents: dict[int, _Agent] = {}
        self._encoded: dict[bool, tuple[Directive, bytes]] = {}  # with and without a formation

    @property
    def nodes(self) -> KeysView[int]:
        """The nodes whose agents are connected."""
        return self._agents.keys()

    @contextmanager
    def connected(self, channel: Channel) -> Iterator[None]:
        """Use ``channel`` for its node, until it ends or the node connects again.

        Raises :class:`PeerLostError` for a replaced host that is back from a partition.
        """
        node, agent = channel.peer.node, _Agent(channel)
        known = self._agents.get(node)
        if known is not None and known.channel.peer.incarnation > channel.peer.incarnation:
            raise PeerLostError(f"node {node} has a newer agent")
        self._agents[node] = agent
        try:
            yield
        finally:
            if self._agents.get(node) is agent:
                del self._agents[node]

    def broadcast(self, message: object) -> None:
        """Send to every agent that is connected."""
        for node in list(self._agents):
            self.send(node, message)

    def send(self, node: int, message: object) -> None:
        """Send without waiting."""
        agent = self._agents.get(node)
        if agent is None:
            return
        with suppress(PeerLostError):
            if not isinstance(message, Directive):
                agent.channel.post(message)
            elif (payload := self._encode(message)) != agent.directive:
                agent.directive = payload
                agent.channel.post_encoded(payload)
            elif self._heartbeats:
                agent.channel.post(Directive(message.epoch, Order.WAIT))

    def _encode(self, directive: Directive) -> bytes:
        large = directive.formation is not None
        known = self._encoded.get(large)
        if known is None or (known[0] is not directive and known[0] != directive):
            known = self._encoded[large] = directive, wire.encode(directive)
        return known[1]


class HostConnections:
    """Notices a host that was killed as a whole, so that no supervisor reports its agent's end."""

    def __init__(self, on_disconnected: Callable[[int], None]) -> None:
        self._on_disconnected = on_disconnected
        self._open: Counter[int] = Counter()
        self._supervised: set[int] = set()  # nodes with a supervisor of their own

    @contextmanager
    def counted(self, channel: Channel) -> Iterator[None]:
        """Count an agent's or a supervisor's connection as open during the block."""
        node = channel.peer.node
        self._open[node] += 1
        if channel.peer.role == "front":
            self._supervised.add(node)
        try:
            yield
        finally:
            self._open[node] -= 1
            if not self._open[node] and node in self._supervised:
                self._on_disconnected(node)
