"""A rank whose peer has failed: it waits for the agent's order, and then discards its step.

The order comes once the node's snapshots are complete.  Nothing that follows it is saved or
recorded, because an aborted collective on a GPU ends without an error and with wrong values.
"""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, NoReturn

from ftrain.comms.protocol.messages import Park
from ftrain.comms.telemetry import Word
from ftrain.runtime.in_place.rank import InPlaceRank
from ftrain.runtime.process_group import peer_failed

if TYPE_CHECKING:
    from ftrain.runtime.lifecycle import StepLifecycle

_ORDER_S = 5.0  # on top of the times for noticing a lost node and for completing snapshots


class Survivor:
    """The router's error handler in one generation.  Any thread may call its methods."""

    def __init__(self, lifecycle: StepLifecycle, rank: InPlaceRank) -> None:
        self._lifecycle, self._rank = lifecycle, rank
        self._lock = threading.Lock()
        self._answered = False
        self._deadline_s = 0.0  # for the order, after the first error

    @property
    def active(self) -> bool:
        """Whether the current step could be discarded."""
        return self._lifecycle.rollback.in_loop

    def poll(self) -> None:
        """Obey the order if it has come, or tell the agent why not."""
        lifecycle = self._lifecycle
        if lifecycle.generation.page[Word.PARK] != Park.ABORT:
            return
        with self._lock:
            if self._answered:
                return
            self._answered = True
            if why := lifecycle.rollback.known_obstacle(regroup=True):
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
