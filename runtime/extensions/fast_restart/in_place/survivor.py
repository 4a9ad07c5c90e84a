"""A rank whose peer has failed: it waits for the agent's order, and then discards its step.

The order comes once the node's snapshots are complete.  Nothing that follows it is saved or
recorded, because an aborted collective on a GPU ends without an error and with wrong values.
"""

from __future__ import annotations

import threading
import time
from functools import partial
from typing import NoReturn

from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.handoff import launch_handoff
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import Park
from ftrain.runtime.base.process_group import peer_failed
from ftrain.runtime.extensions.fast_restart.in_place.rank import InPlaceRank, installed
from ftrain.runtime.state.models.compiled_shapes import HANDOFF_NAME, SHAPES
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.rollback.parking import RollbackControl

_ORDER_S = 5.0  # on top of the times for noticing a lost node and for completing snapshots
_FILES = FileQueue("ftrain-dynamic-sizes")


class Survivor(StepObserver):
    """The router's error handler in one generation.  Any thread may call its methods."""

    _lifecycle: RollbackControl

    def __init__(self, lifecycle: RollbackControl, rank: InPlaceRank) -> None:
        super().__init__(lifecycle)
        self._rank = rank
        self._lock = threading.Lock()
        self._answered = False
        self._sizes = b""
        self._deadline_s = 0.0  # for the order, after the first error

    def ready(self) -> None:
        """Take the router's errors, and watch for the order in the heartbeat's thread."""
        self._rank.router.errors = self
        self._generation.polls.insert(0, self.poll)

    def objection(self, *, regroup: bool) -> str:
        """Why the process groups can't be replaced."""
        if regroup and any(module.static_graph for module in self._run.ddp.modules):
            return self._rank.obstacle() or "its DDP has static_graph"
        return self._rank.obstacle() if regroup else ""

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """Tell the spares when Dynamo has made other sizes dynamic."""
        environment = self._generation.environment
        if environment.rank == environment.world_size - 1 and SHAPES.state() != self._sizes:
            self._sizes = SHAPES.state()
            write = launch_handoff(environment.config).write
            _FILES.submit(partial(write, HANDOFF_NAME, self._sizes))

    def before_parking(self) -> None:
        """The order may have come since the last heartbeat."""
        self.poll()

    @property
    def active(self) -> bool:
        """Whether the current step could be discarded."""
        return self._lifecycle.rollback.obstacles.in_loop

    def poll(self) -> None:
        """Obey the order if it has come, or tell the agent why not."""
        lifecycle = self._lifecycle
        if lifecycle.generation.page[Word.PARK] != Park.ABORT:
            return
        with self._lock:
            if self._answered:
                return
            self._answered = True
            if why := lifecycle.rollback.obstacles.known(regroup=True):
                self._rank.launcher.refuse(why)
            else:
                lifecycle.discard_steps()
                self._rank.discard()

    def discards(self, error: RuntimeError) -> bool:
        """Wait for the order; False if it does not come, or the error is this rank's own."""
        if not self._rank.discarding and peer_failed(error):
            config = self._lifecycle.generation.environment.config
            wait_s = config.detection.node_lease_s + config.snapshot.finish_capture_s + _ORDER_S
            self._deadline_s = self._deadline_s or time.monotonic() + wait_s
            while not self._rank.discarding and time.monotonic() < self._deadline_s:
                time.sleep(0.001)  # a field in shared memory has no event to wait for
                self.poll()
        return self._rank.discarding

    def fail(self, error: RuntimeError) -> NoReturn:
        """End the rank."""
        self._rank.launcher.fail(error)


@observer(Order.STATE + 5)
def _observe(lifecycle: RollbackControl) -> StepObserver | None:
    return None if (rank := installed()) is None else Survivor(lifecycle, rank)
