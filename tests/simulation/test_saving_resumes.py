"""Snapshots and checkpoints go on after a fault, also if no restart of the ranks follows it."""

import pytest
from sim_cluster import Cluster, Machines, simulate
from sim_parts import as_part
from sim_schedule import Fault, Options, Schedule
from sim_shrink import failure

from ftrain.checkpoint.protocol.commit import VersionCommit
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints


def after_some_checkpoints(kind):
    fault = Fault(100, kind, ticks=20, detail="now")
    return Schedule(1, Options(local_world=1, flush_every_ticks=20), (fault,))


def deaf_after_a_restart():
    """As if the peers kept the address of a node's first manager."""
    started = set()

    def commit(*, me):
        machine = VersionCommit(me=me)
        if me in started:
            machine.receive = lambda message: None
        started.add(me)
        return machine

    return Machines(commit=commit)


class NeedsItsOwnFence(Membership):
    def __init__(self, **options):
        super().__init__(**options)
        self._checkpoints.request = lambda *_, **__: False

    def _grant(self):
        vars(self._checkpoints).pop("request", None)
        super()._grant()


@as_part("_checkpoints")
class WaitsForeverAfterAFullDisk(Checkpoints):
    def _discard(self, failed):
        self.commit.round = None
        self._retry.start(10**9)


@pytest.mark.parametrize(
    ("kind", "mutant"),
    [
        ("smp_dies", deaf_after_a_restart),
        ("coordinator_dies", lambda: Machines(membership=NeedsItsOwnFence)),
        ("disk_full", lambda: Machines(membership=WaitsForeverAfterAFullDisk)),
    ],
)
@pytest.mark.slow
def test_a_job_that_trains_on_without_saving_is_caught(kind, mutant):
    assert simulate(after_some_checkpoints(kind)).incidents == []
    said = failure(after_some_checkpoints(kind), mutant())
    assert "no progress" in said
    assert "newest checkpoint: step" in said


@as_part("_checkpoints")
class KeepsFailedFiles(Checkpoints):
    def _discard(self, failed):
        pass


@pytest.mark.parametrize("machine", [Membership, KeepsFailedFiles])
def test_the_files_of_failed_attempts_do_not_pile_up(machine):
    full = Fault(1, "disk_full", ticks=1000)
    schedule = Schedule(1, Options(local_world=1, flush_every_ticks=20), (full,))
    cluster = Cluster(schedule, Machines(membership=machine))
    for _ in range(200):
        cluster.tick()
    left = [v for fence, v in cluster.files if (fence, v.step) > cluster.discarded]
    assert (len(left) <= 1) == (machine is Membership)


class DropsATurnWhileRecovering(Membership):
    def checkpoint_due(self):
        self.request_flush()


@pytest.mark.parametrize("machine", [Membership, DropsATurnWhileRecovering])
@pytest.mark.parametrize("due", [49, 55])
def test_a_recovery_only_delays_a_timed_checkpoint(machine, due):
    schedule = Schedule(1, Options(local_world=1), (Fault(50, "rank_dies"),))
    cluster = Cluster(schedule, Machines(membership=machine))
    while cluster.now < 180:
        cluster.tick()
        if cluster.now == due:
            cluster.membership.checkpoint_due()
    assert len(cluster.checkers.published) == (machine is Membership)
