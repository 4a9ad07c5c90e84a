"""The coordinator's side of spikes and rewinds; ``recovery/protocol/rewind.py`` decides."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from ftrain.checkpoint.protocol.marks import Mark
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.run_files.events import Event, SpikeData, SpikeEvent
from ftrain.launch.coordinator.checkpoints import CheckpointAccess
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.features.save_requests import SaveRequests
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.replay import GoingBack, ReplayState, Rewind
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.rewind import pins
from ftrain.recovery.protocol.spikes import LASTING_UPDATES

_PINS = ("rewind", "next rewind", "wider rewind")


def is_known(spike: SpikeData, reported: Sequence[SpikeEvent]) -> bool:
    """Whether another rank has reported this spike, or a rank did before a restart."""
    near = LASTING_UPDATES * spike.update_steps
    return any(abs(spike.step - one.data.step) < near for one in reported[-100:])


class RewindCheckpoints(JobFeature):
    """Keeps the checkpoints that a rewind may need, and marks those that one leaves behind.

    If not ``enabled``, it pins nothing.
    """

    def __init__(
        self, store: DurableStore, bad: BadVersions, rewinds: Sequence[Rewind], *, enabled: bool
    ) -> None:
        self._store = store
        self._bad = bad
        self._rewinds = rewinds
        self._enabled = enabled
        self._marked: GoingBack | None = None
        # The step of the oldest pinned checkpoint.
        self.oldest: int | None = None
        # The number of steps in one update, which each spike's report tells.
        self.update_steps = rewinds[-1].update_steps if rewinds else 1

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Finish the marks of an earlier coordinator, and pin before anything is deleted."""
        state = job.machine.hard.replay
        checkpoints = job.features[Publishing].checkpoints
        rewinds = cls(
            job.directories.store,
            job.features[Restores].policy.bad_versions,
            state.rewinds,
            enabled=bool(job.spec.config.numerics.rewinds_max),
        )
        rewinds.follow(state, checkpoints)
        rewinds.pin(checkpoints)
        return rewinds

    def is_repeated(self, notice: Notice, event: Event) -> bool:
        """Whether a spike is known.  Even then, its report tells the length of an update."""
        if not isinstance(event, SpikeEvent):
            return False
        self.update_steps = event.data.update_steps
        return is_known(event.data, self._job.log.summary.account.diagnosis.spikes)

    def on_direct_uploads(self, store: DurableStore) -> None:
        """Pin the checkpoints in the bucket."""
        self._store = store
        self._job.spawn(off_loop(self.pin, self._job.features[Publishing].checkpoints))

    def on_phase(self) -> None:
        """Ask for a checkpoint to go back to, as soon as the job trains."""
        if self._job.machine.phase is Phase.RUNNING and self.needs_checkpoint:
            self._job.features[SaveRequests].request()

    def before_store(self, hard: MembershipHard) -> None:
        """Mark what a rewind leaves behind."""
        self.follow(hard.replay, self._job.features[Publishing].checkpoints)

    def on_published(self, key: VersionKey) -> None:
        """Pin before the sweep."""
        self.pin(self._job.features[Publishing].checkpoints)

    @property
    def needs_checkpoint(self) -> bool:
        """Whether there is none to go back to yet."""
        return self._enabled and self.oldest is None

    def pin(self, checkpoints: CheckpointAccess) -> None:
        """Pin the checkpoints for a rewind, at the start and before each sweep; blocks on disk."""
        if not self._enabled:
            return
        # The sweep reports a directory that can't be read.
        with suppress(FtrainError):
            versions = self._store.survey().versions
            steps = [found.step for found in versions]
            if versions and (onset := versions[0].overflows_since) is not None:
                # A rewind goes back before the overflows, however long ago they began.
                steps = [step for step in steps if step <= onset] or steps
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
