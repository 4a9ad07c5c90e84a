"""The coordinator's side of spikes and rewinds; ``recovery/protocol/rewind.py`` decides."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import suppress

from ftrain.checkpoint.protocol.marks import Mark
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.launch.common.events import SpikeData, SpikeEvent
from ftrain.launch.coordinator.checkpoints import CheckpointAccess
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.membership.replay import GoingBack, ReplayState, Rewind
from ftrain.recovery.protocol.rewind import pins
from ftrain.recovery.protocol.spikes import LASTING_UPDATES

_PINS = ("rewind", "next rewind", "wider rewind")


def is_known(spike: SpikeData, reported: Sequence[SpikeEvent]) -> bool:
    """Whether another rank has reported this spike, or a rank did before a restart."""
    near = LASTING_UPDATES * spike.update_steps
    return any(abs(spike.step - one.data.step) < near for one in reported[-100:])


class RewindCheckpoints:
    """Keeps the checkpoints that a rewind may need, and marks those that one leaves behind.

    If not ``enabled``, it pins nothing.
    """

    def __init__(
        self, store: DurableStore, bad: BadVersions, rewinds: Sequence[Rewind], *, enabled: bool
    ) -> None:
        self._store, self._bad, self._rewinds, self._enabled = store, bad, rewinds, enabled
        self._marked: GoingBack | None = None
        self.oldest: int | None = None  # the step of the oldest pinned checkpoint
        self.update_steps = rewinds[-1].update_steps if rewinds else 1  # a spike's report tells

    @property
    def needs_checkpoint(self) -> bool:
        """Whether there is none to go back to yet."""
        return self._enabled and self.oldest is None

    def pin(self, checkpoints: CheckpointAccess) -> None:
        """Pin the checkpoints for a rewind, at the start and before each sweep; blocks on disk."""
        if not self._enabled:
            return
        with suppress(FtrainError):  # the sweep reports a directory that can't be read
            versions = self._store.survey().versions
            steps = [found.step for found in versions]
            if versions and (onset := versions[0].overflows_since) is not None:
                steps = [step for step in steps if step <= onset] or steps  # however long ago
            if pinned := pins(steps, self._rewinds, self.update_steps):
                self.oldest = pinned[0]
                checkpoints.pins.update(zip(_PINS, itertools.cycle(pinned)))

    def follow(self, state: ReplayState, checkpoints: CheckpointAccess) -> None:
        """Mark the checkpoints that a rewind leaves behind.  Call it before storing ``state``, in
        that thread: with the skips but no marks, a later launch would resume after the spike."""
        self._rewinds = state.rewinds
        if (back := state.going_back) is not None and back != self._marked:
            self._bad.rule_out([Mark(back.epoch, back.step, back.reason)])
            checkpoints.mark_unsound(back.epoch, back.step, back.reason)
            self._marked = back
