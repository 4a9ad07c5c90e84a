"""A newcomer to the fleet gets the state that the others train on, from several of them at once."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from ftrain.checkpoint.device import StreamEvents, gpus_of
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import FleetLeftError, FtrainError, PeerLostError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.shared_state import agree
from ftrain.comms.fleet.state_fetch import Fetcher, Found, offer_of
from ftrain.comms.fleet.state_snapshot import Snapshot
from ftrain.comms.protocol.place import Place

_SILENCE_S = 2.0  # of a member, before others are asked: all wait for this rank meanwhile
_TIMEOUT_S = 30.0  # with members that do not come to the boundary
_ASKED_MAX = 64  # at a time


class Healing:
    """One attempt of a newcomer to get the state at the boundary before an average.

    Args:
        places: of all members, in the ring's order.
        op: number of the first average that the newcomer takes part in.
        on_unreachable: called when a member does not answer; it may have failed unnoticed.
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
        """Everything but tensors, from those that have the fleet's state; None: this rank has it.

        When all are new, that is the one that came with the newest step, the first of them in the
        ring.  ``came_at`` is this rank's, -1 if its state is not whole.

        Raises PeerLostError once the membership is not that of ``places`` any more, which
        ``goes_on`` says; FleetLeftError if nobody has a state that is whole.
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
        """Fill ``tensors`` with what the donors have, each giving a share; returns the bytes.

        Of what is frozen only that travels which differs.

        Raises PeerLostError when not all is to be had: then there is anything in the tensors;
        StateError when the donors have other tensors; CorruptionError when a tensor does not hold
        what was written to it.
        """
        moving = {one.name for one in tensors if one.changes is not Changes.NEVER}
        live = {one.name: one.tensor for one in tensors}
        snapshot = Snapshot(live, -1, unknown=moving)
        # Other threads write the blocks, and must come after the kernels that initialise them.
        StreamEvents(gpus_of(live.values())).synchronize()
        self._fetcher.everything(self._donors, self._name, snapshot)
        return sum(self._fetcher.received.values())

    def _is_first(self, came: dict[int, int]) -> bool:
        """Whether this rank's state is what all that are new go on from."""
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
