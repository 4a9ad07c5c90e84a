"""State transfer: a joining rank fetches the fleet's training state from several groups at once.

A *donor* is the same-numbered rank of another group that has the state, and ``standing.py`` is its
side of the transfer.  A rank is *new* until it has the fleet's state.  When a fleet starts, all are
new, and they choose one state to continue from.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from ftrain.checkpoint.device import StreamEvents, gpus_of
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import FleetLeftError, FtrainError, PeerLostError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.shared_state import agree
from ftrain.comms.fleet.state_fetch import Fetcher, Found, offer_of
from ftrain.comms.fleet.state_snapshot import Snapshot

# A donor that is silent for so long is given up.  It is short, since the whole fleet is waiting.
_SILENCE_S = 2.0
_FIND_TIMEOUT_S = 30.0  # for some member to reach the step boundary and offer its state
_PARALLEL_REQUESTS_MAX = 64


class Healing:
    """One attempt of a joining rank to get the fleet's state, within one view of the membership.

    The training thread calls :meth:`find`, and then :meth:`fetch` if there is something to fetch.
    After a PeerLostError, the caller tries again with a new instance.  DiLoCo uses only
    :meth:`find`, and has its own way to fetch.

    Args:
        access: this rank's identity, and what it needs to connect to others.
        places: the addresses of this rank and its counterparts in all other groups, in ring order.
        op: the number of this rank's first collective.  Donors offer the state that precedes it.
        on_unreachable: called when a member does not answer, since it may have failed unnoticed.
    """

    def __init__(
        self,
        access: Access,
        places: Sequence[Place],
        op: int,
        on_unreachable: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_unreachable = on_unreachable
        self._places = places
        self._state_name = str(op)
        self._own_peer = access.identity.node  # in a fleet, `node` is a peer's number
        self._fetcher = Fetcher(access, _SILENCE_S)
        self._donors: tuple[Found, ...] = ()
        self.step = -1  # of the donors' state, once find() has returned it

    def find(self, came_at: int, *, goes_on: Callable[[], bool]) -> bytes | None:
        """Ask all other members until some offer the state, and return its non-tensor part.

        Returns None if the fleet starts from this rank's own state.  That is so if all members are
        new, and this one is the first in the ring among those with the highest step.

        Args:
            came_at: the step of this rank's own state; -1 if a transfer has partly overwritten it.
            goes_on: returns False once the membership has changed.

        Raises:
            PeerLostError: the membership has changed, or no member has offered the state in time.
            FleetLeftError: no member has a complete state.
        """
        others = [place for place in self._places if place.node != self._own_peer]
        deadline_s = time.monotonic() + _FIND_TIMEOUT_S
        while goes_on() and time.monotonic() < deadline_s:
            threads = min(len(others), _PARALLEL_REQUESTS_MAX) or 1
            with ThreadPoolExecutor(threads, "ftrain-heal") as pool:
                answers = [answer for answer in pool.map(self._look, others) if answer is not None]

            # An answer has a digest only if it offers a state, and its revision is that state's
            # step.  If the offers differ, the most common one of the newest step is elected.
            donors = [answer for answer in answers if answer.digest]
            if donors:
                elected = agree([offer_of(donor) for donor in donors])
                self._donors = tuple(donors)
                self.step = elected.revision
                return next(donor.small for donor in donors if donor.content == elected.content)

            new_steps = {answer.peer: answer.revision for answer in answers if answer.new}
            new_steps[self._own_peer] = came_at
            all_are_new = len(new_steps) == len(self._places)
            if all_are_new and self._starts_the_fleet(new_steps):
                return None
            time.sleep(0.01)  # a donor does not notify when it reaches the boundary
        raise PeerLostError("the fleet's membership changed while its state was being asked for")

    def fetch(self, tensors: Sequence[StateTensor]) -> int:
        """Fill the live ``tensors`` with a part from each donor, and return the bytes received.

        Tensors that never change, such as frozen parameters, are fetched only where they differ.
        If a donor dies, the others supply its part.

        Raises:
            PeerLostError: no donor is left for some part.  The tensors' values are then undefined.
            StateError: the donors' tensors have other names, shapes or dtypes.
            CorruptionError: a tensor does not hold what was written to it.
        """
        changing = {state.name for state in tensors if state.changes is not Changes.NEVER}
        live = {state.name: state.tensor for state in tensors}
        target = Snapshot(live, -1, unknown=changing)  # hashes only the other tensors
        # The fetcher's threads write to the tensors, and must not overtake the kernels that
        # initialise them.
        StreamEvents(gpus_of(live.values())).synchronize()
        self._fetcher.everything(self._donors, self._state_name, target)
        return sum(self._fetcher.received.values())

    def _starts_the_fleet(self, steps: dict[int, int]) -> bool:
        """Return whether a fleet of new peers, with these steps, starts from this rank's state."""
        highest = max(steps.values())
        if highest < 0:
            raise FleetLeftError(
                "all that had the fleet's state were lost before it was whole anywhere else: this"
                " replica group has to begin again with its own"
            )
        first = next(place.node for place in self._places if steps[place.node] == highest)
        return first == self._own_peer

    def _look(self, place: Place) -> Found | None:
        """Ask one member what it offers; return None if it does not answer."""
        try:
            return self._fetcher.look(place.state, self._state_name)
        except FtrainError:
            self._on_unreachable()
            return None
