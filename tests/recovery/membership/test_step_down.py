"""The coordinator follows the nodes' memory levels, excuses OOM kills, and remembers both."""

from __future__ import annotations

from dataclasses import replace

import pytest
from coordinated_job import DONE, IDLE, STOPPED, Job, running

from ftrain.comms.protocol.messages import (
    Held,
    MemoryLevel,
    NodeGone,
    NodeMemory,
    Order,
    ProtectionCost,
    RankFailure,
    VersionId,
)
from ftrain.configs.schema import CheckpointConfig, FtrainConfig, SnapshotConfig
from ftrain.launch.coordinator.state import STEP_DOWN
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.coordinator.steering import usable_near_limit, usable_step_down
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.records import NearLimit, StepDown
from ftrain.recovery.protocol.membership.transitions import Phase

LEAN, NO_PARITY, NONE = MemoryLevel.LEAN, MemoryLevel.NO_PARITY, MemoryLevel.CHECKPOINTS
OOM = RankFailure(1, "oom", "killed for memory", 5)
LOST_PEER = RankFailure(0, "exception", "RuntimeError: Connection closed by peer", 5)


def short(epoch, level, *, killed=False):
    return NodeMemory(epoch, level, "stepping down", True, short=True, killed=killed)


def warnings(job):
    return [notice.text for notice in job.notices if notice.kind == "warning"]


def test_all_nodes_follow_the_lowest_level_and_the_newest_snapshot_is_saved_without_parity():
    job, epoch = running(save_at_end=True)
    job.say(step_max=90, committed=VersionId(epoch, 8))
    job.say(memory=NodeMemory(epoch, LEAN))  # a large state is no news
    assert (job.directives[0].formation.memory, warnings(job)) == (LEAN, [])
    assert job.machine.hard.step_down is None
    job.say(memory=short(epoch, NO_PARITY), memory_limit_bytes=100)
    assert warnings(job) == ["node 0: stepping down"]
    order = job.directives[1]
    assert (order.formation.memory, order.flush) == (NO_PARITY, VersionId(epoch, 8))
    assert job.disk.step_down == StepDown(NO_PARITY, 100, 2)


@pytest.mark.parametrize("spares", [0, 1])
def test_a_kill_to_which_snapshots_give_way_counts_against_nothing(spares):
    job, epoch = running(max_restarts=0, spares=spares, quarantine=QuarantinePolicy(failures_max=1))
    job.say(*range(2 + spares), memory=NodeMemory(epoch, may_give_way=True))
    job.say(0, failures=(LOST_PEER,))
    job.say(1, failures=(OOM,))
    job.say(1, memory=short(epoch, LEAN, killed=True))
    job.start()
    job.say(*range(2 + spares), state=STOPPED, epoch=epoch)
    hard = job.machine.hard
    assert (job.machine.phase, hard.memory, hard.failures_in_row) == (Phase.FORMING, LEAN, 0)
    assert (job.machine.members, hard.quarantine.blame.strikes) == ((0, 1), ())


def test_a_kill_without_a_step_down_counts():
    job, epoch = running(max_restarts=0)
    job.say(memory=NodeMemory(epoch, NO_PARITY, may_give_way=True))
    job.say(1, failures=(OOM,))
    job.say(state=STOPPED)
    assert [type(effect) for effect in job.effects] == [EndJob]


def publish(job, version):
    order = job.directives[0]
    assert (order.order, order.flush) == (Order.FLUSH, version)
    job.say(epoch=order.fence, flush=version, fence=order.fence, prepared=(version,))
    job.machine.published(order.fence, version)
    job.take()


def stop_holding(job, version):
    for node in range(2):
        job.say(node, state=STOPPED, held=(Held(version, node, "d", (), True, 1),))


def test_ranks_lose_their_snapshots_only_after_a_checkpoint_and_another_step():
    job, epoch = running(save_at_end=True)
    job.say(step_max=90, committed=(newest := VersionId(epoch, 8)))
    job.say(1, memory=short(epoch, NONE))
    job.say(step_max=100)
    publish(job, newest)  # at once, since the ranks may not get through their step
    job.say(step_max=102)
    publish(job, VersionId(epoch, 102))
    assert job.machine.phase is Phase.RUNNING  # they may be saving their result
    job.say(step_max=103)
    assert job.machine.reason == "node 1 ran short of memory"
    stop_holding(job, newest)
    assert (job.machine.hard.snapshots, job.machine.hard.failures_in_row) == (False, 0)
    assert [report.held for report in job.effects[-1].reports] == [(), ()]


def test_after_a_kill_the_newest_snapshot_is_saved_before_it_is_given_up():
    job, epoch = running(save_at_end=True)
    job.say(step_max=90, committed=(newest := VersionId(epoch, 8)))
    job.say(1, failures=(OOM,), memory=short(epoch, NONE, killed=True))
    stop_holding(job, newest)
    assert (job.machine.phase, job.machine.hard.snapshots) == (Phase.SAVING, True)
    publish(job, newest)
    job.say()
    assert not job.machine.hard.snapshots
    assert [report.held for report in job.effects[-1].reports] == [(), ()]


def test_a_job_that_is_too_large_without_snapshots_too_forgets_their_step_down():
    job = Job(stepped_down=StepDown(NONE, 100, 2))
    job.say(memory_limit_bytes=100)
    job.run()
    assert not job.machine.hard.snapshots
    job.say(1, failures=(OOM,))
    assert job.disk.step_down is None  # at once, because the launch may end now
    job.say(state=STOPPED)
    assert (job.disk.step_down, job.disk.failures_in_row) == (None, 1)


@pytest.mark.parametrize(
    ("limit", "nodes", "kept"),
    [(1000, 2, True), (1010, 2, True), (500, 1, True), (1100, 2, False), (1000, 3, False)],
)
def test_a_later_launch_begins_at_the_level_unless_it_has_more_memory(limit, nodes, kept):
    known = StepDown(NO_PARITY, 1000, 2)
    job = Job(nodes, stepped_down=known)
    job.say(memory_limit_bytes=limit)
    expected = (NO_PARITY, known, 1) if kept else (MemoryLevel.FULL, None, 0)
    assert (job.disk.memory, job.disk.step_down, len(warnings(job))) == expected


def near(epoch, level=NO_PARITY):
    return {"memory": NodeMemory(epoch, LEAN, after_kill=level), "memory_limit_bytes": 1000}


def next_launch(job, limit=1000, incarnations=(2, 2)):
    job.options["near_limit"] = job.disk.near_limit
    job.start("second")
    for node, incarnation in enumerate(incarnations):
        state = {"state": IDLE, "memory": NodeMemory(), "signals": ()}
        job.say(node, incarnation=incarnation, memory_limit_bytes=limit, **state)


@pytest.mark.parametrize(("limit", "level"), [(1000, NO_PARITY), (1100, MemoryLevel.FULL)])
def test_a_launch_whose_predecessor_was_killed_near_the_same_limit_steps_down(limit, level):
    job, epoch = running()
    job.say(0, **near(epoch))
    assert (job.disk.memory, job.disk.step_down) == (LEAN, None)
    next_launch(job, limit)
    assert (job.machine.phase, job.disk.memory, job.disk.near_limit) == (Phase.FORMING, level, ())
    assert job.disk.step_down == (StepDown(level, 1000, 2) if limit == 1000 else None)
    assert "node 0 ended without warning near its memory limit" in warnings(job)[0]


@pytest.mark.parametrize(
    "last_words",
    [
        {"memory": NodeMemory(1, LEAN)},
        {"signals": ("SIGTERM",)},
        {"state": STOPPED},
        {"state": DONE},
    ],
    ids=["far_again", "deleted", "ranks_stopped", "finished"],
)
def test_no_other_end_of_the_predecessor_is_taken_for_a_kill(last_words):
    job, epoch = running(drain_ticks=3)
    job.say(0, **near(epoch))
    job.say(0, **last_words)
    next_launch(job)
    assert (job.machine.phase, job.disk.memory) == (Phase.FORMING, MemoryLevel.FULL)
    assert (job.disk.step_down, warnings(job)) == (None, [])


def test_a_node_near_its_limit_that_outlives_the_coordinators_host_was_not_killed():
    job, epoch = running()
    job.say(1, **near(epoch))
    next_launch(job, incarnations=(2, 1))
    assert (job.machine.phase, job.disk.step_down) == (Phase.FORMING, None)


@pytest.mark.parametrize(("near_node", "level"), [(1, NO_PARITY), (0, LEAN)])
def test_a_running_job_steps_down_if_the_node_that_it_has_lost_was_near(near_node, level):
    job, epoch = running(spares=1)
    job.say(2, epoch=epoch)
    job.say(near_node, **near(epoch))
    job.give(NodeGone(1, 1, "SIGKILL"))
    job.say(0, state=STOPPED)
    assert (job.machine.members, job.disk.memory) == ((0, 2), level)
    assert any("so the job now has no parity" in one for one in warnings(job)) is (near_node == 1)


def test_a_stored_step_down_obeys_new_settings(tmp_path):
    StateStore(tmp_path).write(STEP_DOWN, known := StepDown(NONE, 1000, 2))
    stored = StateStore(tmp_path).read(STEP_DOWN)
    assert usable_step_down(stored, FtrainConfig()) == known
    off = FtrainConfig(checkpoint=CheckpointConfig(enabled=False))
    assert usable_step_down(stored, off).level is NO_PARITY
    never = FtrainConfig(snapshot=SnapshotConfig(lean="never"))
    assert usable_step_down(replace(known, level=LEAN), never) is None
    nodes = NearLimit(0, 1, replace(known, level=LEAN)), NearLimit(1, 1, known)
    assert usable_near_limit(nodes, never) == nodes[1:]
    StateStore(tmp_path).write(STEP_DOWN, None)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("protected", "step"), [(4, 8), (8, 92)])
def test_a_lean_checkpoint_that_is_due_does_not_wait_for_a_parity_round(protected, step):
    job, epoch = running(save_at_end=True)
    job.say(memory=NodeMemory(epoch, LEAN), protection=ProtectionCost(parity_steps=100))
    job.say(step_max=90, committed=VersionId(epoch, 8), protected=VersionId(epoch, protected))
    job.machine.checkpoint_due()
    job.take()
    assert job.directives[0].flush == VersionId(epoch, step)
