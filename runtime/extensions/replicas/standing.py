"""The donor's side of a state transfer: offers this rank's live state to groups that join.

The state is not copied.  From a step boundary until that step's all-reduce is complete, no
optimizer steps, and the all-reduce can't complete without the joining group.  So the trained
tensors hold the boundary's state for as long as that group reads them.  The state is offered under
the all-reduce's number, which the joining group knows as that of its first collective.

The script's own writes are not held back.  If it updates a parameter in place before
``backward()``, such as a teacher's moving average, the joining group may get the updated value.

``healing.py`` is the joining side.  DiLoCo offers only a status in this way, and serves its tensors
through :attr:`Standing.find_other`.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass

from ftrain.checkpoint.device import StreamEvents, cuda_in_use, gpus_of, rank_gpu, use_in_thread
from ftrain.checkpoint.tensors import StateTensor, storages_of
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.state_messages import StateAnswer
from ftrain.comms.fleet.state_server import Find, StateServer
from ftrain.comms.fleet.state_snapshot import Snapshot

_IDLE_S = 30.0  # the server closes a connection that is silent for so long
# A request waits so long for this rank to reach the boundary, and again for the state to be hashed.
# After that, the joining rank is told that there is nothing yet, and asks again.
_WAIT_S = 0.5


@dataclass(slots=True)
class _Offer:
    """The state at one step boundary.  It is hashed only when the first joining rank asks."""

    op: int  # the number of the collective that follows the boundary
    step: int
    tensors: tuple[StateTensor, ...]
    other_state: bytes  # everything but the tensors, encoded
    updated: StreamEvents  # recorded after the kernels that produce this state
    storages: list[object]  # keep the memory alive, even if the script offloads a tensor meanwhile
    hasher: threading.Thread | None = None
    snapshot: Snapshot | None = None  # the live tensors with their hashes, once `hasher` is done


class Standing:
    """Serves this rank's state to the same-numbered ranks of joining groups.

    ``FleetConnection`` owns it.  A rank calls :meth:`set_joining_step` before it joins, and
    :meth:`settle` once it has the fleet's state.  In each step it then calls :meth:`offer` and
    :meth:`withdraw`.  The state server's threads answer the requests.
    """

    def __init__(self, access: Access) -> None:
        self._changed = threading.Condition()  # guards the next five fields
        self._offer: _Offer | None = None
        self._newest_op = -1  # of any offer so far
        self._joining_step = 0  # the argument of set_joining_step()
        self._settled = False  # this rank has the fleet's state
        self._closed = False

        self._gpu = rank_gpu() if cuda_in_use() else None
        # Answers requests for names that are not a collective's number.  DiLoCo replaces it.
        self.find_other: Find = lambda name: None
        self._server = StateServer(access, self._find, _IDLE_S)
        self.address = self._server.address

    @property
    def sent_bytes(self) -> int:
        """Bytes of tensors served so far."""
        return self._server.sent_bytes

    def set_joining_step(self, step: int) -> None:
        """Set the step that this rank reports while it is joining; -1 if its state is incomplete.

        If all groups are joining, they compare these steps to choose the state to start from.
        """
        with self._changed:
            self._joining_step = step

    def settle(self) -> None:
        """Note that this rank has the fleet's state, so that it answers as a donor from now on."""
        with self._changed:
            self._settled = True
            self._changed.notify_all()

    def offer(self, op: int, step: int, tensors: tuple[StateTensor, ...], small: bytes) -> None:
        """Offer the state at a step boundary, until :meth:`withdraw` or the next call.

        Args:
            op: the number of the collective that follows the boundary.
            step: the number of completed steps.
            tensors: the live tensors, which must not change during the offer.
            small: all other state, encoded.
        """
        updated = StreamEvents(gpus_of(tensors) if self._gpu else ())
        storages: list[object] = [storage() for storage in storages_of(tensors)]
        with self._changed:
            self._offer = _Offer(op, step, tensors, small, updated, storages)
            self._newest_op = op
            self._changed.notify_all()

    def withdraw(self) -> None:
        """Withdraw the offer.  Call this before an optimizer changes the parameters."""
        with self._changed:
            self._offer = None

    def close(self) -> None:
        """Stop the server, and wait for the thread that hashes the offered state, if any."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            hasher = self._offer.hasher if self._offer is not None else None
        self._server.close()
        if hasher is not None:
            hasher.join()

    # ---- in other threads

    def _find(self, name: str) -> Snapshot | StateAnswer | None:
        """Answer a request for the state called ``name``; the server's threads call this.

        Returns the state; or an answer with ``new=True`` if this rank is still joining itself; or
        None if it does not offer that state at present.
        """
        # The calling thread goes on to read the tensors, so it needs this rank's GPU.
        if self._gpu is not None:
            use_in_thread(self._gpu)
        if not name.isdecimal():
            return self.find_other(name) if self._settled else StateAnswer(found=False, new=True)

        op = int(name)
        with self._changed:
            self._changed.wait_for(
                lambda: self._closed or not self._settled or self._newest_op >= op, _WAIT_S
            )
            if not self._settled:
                return StateAnswer(found=False, revision=self._joining_step, new=True)
            offer = self._offer
            if offer is None or offer.op != op:
                return None

            if offer.hasher is None:
                offer.hasher = threading.Thread(target=self._read, args=(offer,), daemon=True)
                offer.hasher.start()
            self._changed.wait_for(
                lambda: self._closed or offer.snapshot or self._offer is not offer, _WAIT_S
            )
            # If the offer was withdrawn meanwhile, the hashes may be a mix of two steps.
            return offer.snapshot if self._offer is offer else None

    def _read(self, offer: _Offer) -> None:
        """Hash the offered tensors, in a thread of its own, since that may outlast a request."""
        if self._gpu is not None:
            use_in_thread(self._gpu)
        offer.updated.synchronize()  # the script's stream need not be this thread's
        live = {tensor.name: tensor.tensor for tensor in offer.tensors}
        snapshot = Snapshot(live, offer.step, small=offer.other_state)
        with self._changed:
            offer.snapshot = snapshot
            self._changed.notify_all()
