"""The coordinator's side of repairing corrupt replicas; ``RepairState`` decides."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Self

from ftrain.checkpoint.protocol.marks import Mark
from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import NodePlace, NodeReport, RestorePlan, VersionId
from ftrain.launch.coordinator.checkpoints import CheckpointAccess
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.state import REPLICA_REPAIR
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis
from ftrain.recovery.protocol.repair import RepairState

_TRIES_MAX = 2
_PIN = "replicas"


class ReplicaRepair(JobFeature):
    """Pins the last checkpoint on which the replicas agreed, and goes back to it after a verdict.

    The state is in ``state/replicas.json``, for the next coordinator of the same launch.
    """

    def __init__(
        self, job: JobSpec, launch: str, checkpoints: CheckpointAccess, bad: BadVersions
    ) -> None:
        config = job.config
        # The other groups of a fleet have the bad gradients too, and do not go back with this one.
        self._enabled = (
            config.numerics.enabled and config.checkpoint.enabled and not config.fleet.coordinator
        )
        self._tries_max = max(_TRIES_MAX, config.detection.node_failures_max if job.spares else 0)
        self._checkpoints = checkpoints
        self._bad = bad
        self._noticed_ns = time.monotonic_ns()
        self._state = RepairState(launch=launch)

        # The state is written in a thread of its own, which also marks the unsound checkpoints.
        self._store = StateStore(Path(job.run_dir, "state"))
        self._stored = self._state
        self._writing = threading.Lock()
        self._storing: asyncio.Future[None] | None = None

        # Without the file, the replicas have to agree anew.
        stored = self._store.read(REPLICA_REPAIR)
        if stored is not None and stored.launch == launch:
            self._change(stored)

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Pin and rule out the job's checkpoints."""
        return cls(
            replace(job.spec, run_dir=str(job.directories.run_dir)),
            job.launch,
            job.features[Publishing].checkpoints,
            job.features[Restores].policy.bad_versions,
        )

    async def before_planning(self) -> None:
        """The plan must not choose a checkpoint that is about to be marked."""
        await self.stored()

    def equal(self, epoch: int, step: int, comparisons: int) -> None:
        """See ``RepairState.equal``."""
        if self._enabled:
            self._change(self._state.equal(epoch, step, comparisons))

    def differ(self, epoch: int, verdict: Diagnosis) -> bool:
        """Take a corruption verdict; whether the job goes back because of it."""
        if self._enabled:
            if epoch > self._state.epoch:
                self._noticed_ns = time.monotonic_ns()
            self._change(self._state.differ(epoch, verdict))
        return self._state.epoch == epoch

    def amend(self, report: NodeReport) -> NodeReport:
        """Add the verdict to ``report`` as a failure of its ranks, which may have ended by now.

        Every node's report gets it, so that the last one to finish can't end the job.
        """
        failures = self._state.failures(report.epoch, self._noticed_ns)
        return replace(report, failures=(*report.failures, *failures)) if failures else report

    async def stored(self) -> None:
        """Wait until the checkpoints after a verdict are marked."""
        if self._storing is not None and self._state.going_back:
            await asyncio.shield(self._storing)

    def obstacle(self, places: Iterable[NodePlace], plan: RestorePlan) -> str:
        """Why the job stops rather than start on ``places`` from ``plan``; "": it starts."""
        if not self._state.has_failed({place.node for place in places}, self._tries_max):
            return ""
        kept = "There is no earlier checkpoint"
        if plan.version is not None and not plan.in_memory:
            kept = f"The next launch resumes from the sound checkpoint of step {plan.version.step}"
        elif plan.version is not None:
            kept = f"The next launch resumes at step {self._state.agreed} or earlier"
        return (
            f"{self._state.cause}. Going back did not help: they differed in {self._state.tries} "
            f"attempts. {kept}. If the script makes replicas differ on purpose, run again with "
            "detection.digest_every_steps=0; otherwise fix it, or replace the hardware"
        )

    def began(self, epoch: int, plan: RestorePlan) -> None:
        """Generation ``epoch`` starts from ``plan``."""
        if self._state.agreed >= 0:
            self._change(self._state.began(epoch, plan.version.step if plan.version else 0))

    def on_plan(self, generation: int, plan: RestorePlan) -> None:
        """The replicas have to agree anew from the restored step."""
        self.began(generation, plan)

    def note_on(self, saved: VersionId | None) -> str:
        """What to add to a job's last message if it has saved an unsound state."""
        if saved is None or not (self._state.going_back and self._mark.covers(saved)):
            return ""
        return f"; step {saved.step} is {self._mark}, so the next launch resumes before it"

    @property
    def _mark(self) -> Mark:
        return Mark(self._state.epoch, self._state.agreed, self._state.reason)

    def _change(self, state: RepairState) -> None:
        if state == self._state:
            return
        self._state = state
        if state.pin is None:
            self._checkpoints.pins.pop(_PIN, None)
        else:
            self._checkpoints.pins[_PIN] = state.pin
        if state.going_back:
            self._bad.rule_out([self._mark])
        if state.going_back or self._storing is None or self._storing.done():
            self._storing = asyncio.ensure_future(off_loop(self._write_newest))

    def _write_newest(self) -> None:
        """Writes only the newest state, so that a stalled disk does not build up a queue."""
        with self._writing:
            while (state := self._state) != self._stored:
                # A full disk is reported when the coordinator's state can't be stored.
                self._store.write(REPLICA_REPAIR, state)
                if state.going_back:
                    self._checkpoints.mark_unsound(state.epoch, state.agreed, state.reason)
                self._stored = state
