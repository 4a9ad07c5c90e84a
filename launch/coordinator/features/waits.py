"""Collects what the job waits for, and reports it to the event log and to every host."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Self

import msgspec

from ftrain.comms.files.background import FileQueue
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import FleetObstacle, NodeReport, Notice
from ftrain.comms.protocol.waits import Wait
from ftrain.configs.schema import FleetConfig
from ftrain.launch.common.cluster.slurm import STOP_DEADLINE
from ftrain.launch.common.run_files.events import WaitData
from ftrain.launch.common.run_files.waits import WaitTracker, wait_text
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.steering import TICK_S
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.roster import name_nodes
from ftrain.recovery.protocol.membership.transitions import Phase

_SLOW_WRITE_S = 1.0
_WITH_RANKS = (Phase.STARTING, Phase.RECOVERING, Phase.RUNNING)


class JobWaits(JobFeature):
    """The membership machine's waits, and those of the coordinator's own I/O.

    Args:
        state_writes: the queue that stores the machine's state.
        may_act: false while etcd does not confirm that this coordinator leads.
    """

    def __init__(
        self,
        job: JobSpec,
        machine: Membership,
        tick_s: float,
        state_writes: FileQueue,
        may_act: Callable[[], bool],
        announce: Callable[[Notice], None],
    ) -> None:
        self._spec = job
        self._machine = machine
        self._tick_s = tick_s
        self._state_writes = state_writes
        self._may_act = may_act
        self._tracker = WaitTracker(lambda event: announce(_notice(event.data)))
        self._stop_deadline_s: float | None = None
        self._extended_s = 0.0

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Report the waits of the job's machine."""
        may_act = job.term.may_act if job.term else lambda: True
        return cls(job.spec, job.machine, TICK_S, job.state_writes, may_act, job.log.announce)

    async def run(self) -> None:
        """Report until cancelled."""
        await self._tracker.follow(self._current, lambda: self._machine.is_steady)

    def on_phase(self) -> None:
        """Report now, so that the end of a wait comes before the events that follow from it."""
        self._tracker.update(self._current())

    def notices(self) -> list[Notice]:
        """The open waits, for a host that has just connected."""
        return [_notice(wait) for wait in self._tracker.reported()]

    def stop_requested(self) -> None:
        """Start the grace period, after which the supervisor that asked ends its launch."""
        if self._stop_deadline_s is None:
            self._stop_deadline_s = time.monotonic() + self._spec.config.launch.stop_grace_s

    def extend_stop(self, left_s: float) -> Notice:
        """Slurm or a cloud leaves a stop this much time; returns what tells the supervisors."""
        self._extended_s = time.monotonic() + left_s
        return Notice(STOP_DEADLINE, "", {"left_s": left_s})

    def _current(self) -> Iterator[Wait]:
        if self._machine.phase is Phase.FINISHED:
            return
        for wait in self._waits():
            if self._stop_deadline_s is None:
                yield wait
            else:
                left_s = max(self._stop_deadline_s, self._extended_s) - time.monotonic()
                key = "" if self._extended_s > self._stop_deadline_s else "launch.stop_grace_s"
                stop = replace(wait, left_s=left_s, key=key, limit="")
                yield stop if left_s < wait.left_s else wait

    def _waits(self) -> Iterator[Wait]:
        config = self._spec.config
        training = self._machine.phase is Phase.RUNNING
        # Without a lease, the machine and its timeouts stand still.
        if not self._may_act():
            what = f"etcd at {config.store.endpoints}"
            if training:
                yield Wait("etcd", f"{what}, which checkpoints and restarts need")
            else:
                yield Wait("etcd", what, config.launch.rejoin_timeout_s, "launch.rejoin_timeout_s")
            return
        if self._state_writes.delay_s > _SLOW_WRITE_S and not training:
            yield Wait("storage", f"the coordinator's state to be written in {self._spec.run_dir}")
        yield from self._machine.waits(self._tick_s)
        reports = self._machine.member_reports()
        if wait := fleet_wait(config.fleet, self._machine.phase, reports):
            yield wait


def fleet_wait(config: FleetConfig, phase: Phase, reports: Sequence[NodeReport]) -> Wait | None:
    """What a replica group in ``phase`` waits for in its fleet, given its nodes' reports."""
    obstacle = max((one.fleet_obstacle for one in reports), default=FleetObstacle.NONE)
    nodes = [one.node for one in reports if one.awaits_fleet]
    if obstacle is FleetObstacle.NO_COORDINATOR and phase in _WITH_RANKS:
        what = f"the fleet's coordinator at {config.coordinator}"
        if phase is not Phase.RUNNING:
            return Wait("fleet_coordinator", what, config.join_timeout_s, "fleet.join_timeout_s")
        if nodes:
            return Wait("fleet_coordinator", f"{what}, without which training can't go on")
        return Wait("fleet_coordinator", f"{what}, which joins and failures need; training goes on")
    if phase is not Phase.RUNNING or not nodes:
        return None
    limit = "until they arrive or the fleet removes them"
    if obstacle is FleetObstacle.TOO_FEW:
        limit = "no deadline while there are fewer than fleet.groups_min"
    return Wait("fleet", f"other replica groups, on {name_nodes(nodes)}", limit=limit)


def _notice(wait: WaitData) -> Notice:
    return Notice("wait", wait_text(wait, time.time()), msgspec.to_builtins(wait))
