"""A newcomer to the fleet gets the state that the others train on, from several of them at once."""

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

_SILENCE_S = 2.0  # of a member, before others are asked: all wait for this rank meanwhile
_TIMEOUT_S = 30.0  # with members that do not come to the boundary
_ASKED_MAX = 64  # at a time


class Healing:
    """A joining rank's attempt to fetch the state before its first average, number ``op``.

    ``places`` lists all members in ring order.  ``on_unreachable`` is called when one does not
    answer, since it may have failed unnoticed.
    """

    def __init__(
        self,
        access: Access,
        places: Sequence[Place],
        op: int,
        on_unreachable: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_unreachable = on_unreachable
        self._places, self._name = places, str(op)
        self._own = access.identity.node
        self._fetcher = Fetcher(access, _SILENCE_S)
        self._donors: tuple[Found, ...] = ()
        self.step = -1  # of the state that was found

    def find(self, came_at: int, *, goes_on: Callable[[], bool]) -> bytes | None:
        """Find the donors, and return their non-tensor state; None if this rank has the state.

        If all are new, the first in the ring with the newest step has it.  ``came_at`` is this
        rank's step, or -1 if its state is incomplete.  Raises PeerLostError once ``goes_on`` says
        that the membership has changed, and FleetLeftError if nobody has a complete state.
        """
        others = [place for place in self._places if place.node != self._own]
        end_s = time.monotonic() + _TIMEOUT_S
        while goes_on() and time.monotonic() < end_s:
            with ThreadPoolExecutor(min(len(others), _ASKED_MAX) or 1, "ftrain-heal") as pool:
                found = [one for one in pool.map(self._look, others) if one is not None]
            if donors := [one for one in found if one.digest]:
                elected = agree([offer_of(one) for one in donors])
                self._donors, self.step = tuple(donors), elected.revision
                return next(one.small for one in donors if one.content == elected.content)
            came = {one.peer: one.revision for one in found if one.new} | {self._own: came_at}
            if len(came) == len(self._places) and self._is_first(came):
                return None
            time.sleep(0.01)  # the others are on their way to that boundary
        raise PeerLostError("the fleet's membership changed while its state was being asked for")

    def fetch(self, tensors: Sequence[StateTensor]) -> int:
        """Fill ``tensors``, a share from each donor, frozen ones only where they differ.

        Returns the bytes received.  Raises PeerLostError, which leaves the values undefined;
        StateError if the donors have other tensors; CorruptionError if a write does not verify.
        """
        moving = {one.name for one in tensors if one.changes is not Changes.NEVER}
        live = {one.name: one.tensor for one in tensors}
        snapshot = Snapshot(live, -1, unknown=moving)
        # Other threads write the blocks, and must come after the kernels that initialise them.
        StreamEvents(gpus_of(live.values())).synchronize()
        self._fetcher.everything(self._donors, self._name, snapshot)
        return sum(self._fetcher.received.values())

    def _is_first(self, came: dict[int, int]) -> bool:
        """Whether a fleet of only new members continues from this rank's state."""
        best = max(came.values())
        if best < 0:
            raise FleetLeftError(
                "all that had the fleet's state were lost before it was whole anywhere else: this"
                " replica group has to begin again with its own"
            )
        return next(place.node for place in self._places if came[place.node] == best) == self._own

    def _look(self, place: Place) -> Found | None:
        try:
            return self._fetcher.look(place.state, self._name)
        except FtrainError:
            self._on_unreachable()
            return None
