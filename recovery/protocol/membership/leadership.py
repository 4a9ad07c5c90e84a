"""An elected job coordinator: reports on its predecessor, and its limits without a valid lease."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import Directive
from ftrain.comms.protocol.ready import Address


@dataclass(frozen=True, slots=True)
class HostProbe:
    """The result of a new leader's attempt to connect to its predecessor's host."""

    node: int
    answered: bool
    election_ticks: int  # the leader's lease, which passes before a silent leader is replaced


class LeaderGuard:
    """Stands between a leader's driver and the world.

    Without a valid lease, messages are dropped (they are repeated) and effects wait.  Directives
    carry the term, so that a node that has heard a later leader ignores them.
    ``lease_valid`` returns whether no other coordinator can lead at this moment.
    """

    def __init__(
        self,
        term: int,
        lease_valid: Callable[[], bool],
        send: Callable[[Address, object], None],
        perform: Callable[[object], None],
    ) -> None:
        self._term = term
        self._lease_valid = lease_valid
        self._send = send
        self._perform = perform
        self._waiting: deque[object] = deque()

    def send(self, address: Address, message: object) -> None:
        """Send a message if the lease is valid; otherwise drop it."""
        if isinstance(message, Directive):
            message = replace(message, term=self._term)
        if self._lease_valid():
            self._send(address, message)

    def perform(self, effect: object) -> None:
        """Perform now, or in order once the lease is valid again."""
        self._waiting.append(effect)
        self.resume()

    def resume(self) -> bool:
        """Perform queued effects.  False: no lease, so nodes get no orders and timeouts pause."""
        while self._waiting and self._lease_valid():
            self._perform(self._waiting.popleft())
        return self._lease_valid()
