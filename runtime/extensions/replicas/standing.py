"""Where this rank stands, for others that come to the fleet and need its state.

From the boundary of a step until the step's average is over no parameter changes, and the average
needs the newcomer: so what is read from live tensors in between is the state at the boundary.  That
is offered under the number of the average.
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

_IDLE_S = 30.0
_WAIT_S = 0.5  # for a boundary, and until it is read, before the newcomer is told to ask again


@dataclass(slots=True)
class _Boundary:
    """The state at one step boundary.  It is read when the first joining rank asks."""

    op: int
    step: int
    tensors: tuple[StateTensor, ...]
    small: bytes
    updated: StreamEvents  # after the kernels that produce this state
    storages: list[object]  # a newcomer needs this state even if the script offloads it meanwhile
    reader: threading.Thread | None = None
    snapshot: Snapshot | None = None


class Standing:
    """Gives this rank's state to others of its lane, from threads of its own."""

    def __init__(self, access: Access) -> None:
        self._changed = threading.Condition()
        self._here: _Boundary | None = None
        self._newest = -1  # average that this rank has come to
        self._came_at = 0
        self._settled = False
        self._closed = False
        self._gpu = rank_gpu() if cuda_in_use() else None
        self.find_other: Find = lambda name: None  # serves the names that are not numbers
        self._server = StateServer(access, self._find, _IDLE_S)
        self.address = self._server.address

    @property
    def sent_bytes(self) -> int:
        """Bytes of tensors served so far."""
        return self._server.sent_bytes

    def came(self, step: int) -> None:
        """Announce that this rank is joining with the state of ``step``; -1: an incomplete one."""
        with self._changed:
            self._came_at = step

    def settle(self) -> None:
        """This rank has the fleet's state."""
        with self._changed:
            self._settled = True
            self._changed.notify_all()

    def stand(self, op: int, step: int, tensors: tuple[StateTensor, ...], small: bytes) -> None:
        """This rank has come to a boundary."""
        updated = StreamEvents(gpus_of(tensors) if self._gpu else ())
        storages: list[object] = [storage() for storage in storages_of(tensors)]
        with self._changed:
            self._here, self._newest = _Boundary(op, step, tensors, small, updated, storages), op
            self._changed.notify_all()

    def move(self) -> None:
        """Parameters are about to change."""
        with self._changed:
            self._here = None

    def close(self) -> None:
        """Stop serving state."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            reader = self._here.reader if self._here is not None else None
        self._server.close()
        if reader is not None:
            reader.join()

    # ------------------------------------------------------------ inside

    def _find(self, name: str) -> Snapshot | StateAnswer | None:
        """The state at the boundary before an average, if this rank comes there soon."""
        if self._gpu is not None:  # this thread goes on to read what it finds
            use_in_thread(self._gpu)
        if not name.isdecimal():
            return self.find_other(name) if self._settled else StateAnswer(found=False, new=True)
        op = int(name)
        with self._changed:
            self._changed.wait_for(
                lambda: self._closed or not self._settled or self._newest >= op, _WAIT_S
            )
            if not self._settled:
                return StateAnswer(found=False, revision=self._came_at, new=True)
            here = self._here
            if here is None or here.op != op:
                return None
            if here.reader is None:
                here.reader = threading.Thread(target=self._read, args=(here,), daemon=True)
                here.reader.start()
            self._changed.wait_for(
                lambda: self._closed or here.snapshot or self._here is not here, _WAIT_S
            )
            return here.snapshot if self._here is here else None

    def _read(self, here: _Boundary) -> None:
        """Hash everything, which may take longer than a newcomer waits for an answer."""
        if self._gpu is not None:
            use_in_thread(self._gpu)
        here.updated.synchronize()  # the script's stream need not be this thread's
        live = {tensor.name: tensor.tensor for tensor in here.tensors}
        snapshot = Snapshot(live, here.step, small=here.small)
        with self._changed:  # what was read is of one step only if `here` is still where it stands
            here.snapshot = snapshot
            self._changed.notify_all()
