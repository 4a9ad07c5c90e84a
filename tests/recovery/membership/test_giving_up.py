"""The coordinator's machine when no restart helps, and when no version gets durable."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from coordinated_job import DONE, STOPPED, Job, running

from ftrain.comms.protocol.messages import (
    Formation,
    Held,
    NodeGone,
    NodeState,
    Order,
    RankFailure,
    RestorePlan,
    StopRequest,
    VersionId,
)
from ftrain.recovery.protocol.membership.effects import Announce, EndJob, Form, Publish
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Phase


def test_a_job_that_is_given_up_saves_first_and_hurries_only_after_a_stop_request() -> None:
    job, epoch = running(max_restarts=0, save_at_end=True, grace_ticks=30)
    version = VersionId(epoch, 8)
    job.say(step_max=9, kept_max=9, committed=version)
    held = [(Held(version, n, "d", (), True, 1),) for n in range(2)]
    for node in range(2):
        job.say(node, held=held[node])
    job.fail(epoch)
    assert (job.machine.phase, job.order) == (Phase.SAVING, Order.FLUSH)
    assert job.effects == []
    job.start()  # a new coordinator goes on with it
    for node in range(2):
        job.say(node, state=STOPPED, epoch=epoch + 1, held=held[node])
    assert (job.machine.phase, job.order) == (Phase.SAVING, Order.FLUSH)
    for _ in range(100):
        job.say()
        job.tick()
    assert (job.machine.phase, job.effects) == (Phase.SAVING, [])
    job.give(StopRequest("SIGTERM"))
    for _ in range(31):
        job.say()
        job.tick()
    (end,) = job.effects
    assert end.exit_code == 1
    assert "raised ValueError: bad shape" in end.reason
    assert "launch.stop_grace_s" in end.reason


def test_a_mistake_of_the_scripts_is_not_tried_again() -> None:
    job, _ = running(max_restarts=3)
    failure = RankFailure(1, "usage", "Session(counter=…) has no state (train.py, line 4)", 5)
    job.say(1, failures=(failure,))
    assert job.effects == [EndJob(2, f"rank 1 (node 1) can't continue: {failure.cause}")]


def test_a_refusal_blames_no_rank_and_hides_no_failure() -> None:
    refusal = RankFailure(1, "usage", "this launch is refused.\n  To go on:", 5, refused=True)
    lost_peer = RankFailure(0, "exception", "RuntimeError: Connection closed by peer", 6)
    job, _ = running(max_restarts=3)
    job.say(1, failures=(refusal, lost_peer))
    assert job.effects == [EndJob(2, refusal.cause)]
    assert Trouble((refusal, lost_peer)).refusal == refusal.cause
    assert not Trouble((refusal, RankFailure(0, "signal", "SIGKILL", 4))).refusal
    assert not Trouble((refusal,), ((2, "was lost"),)).refusal
    assert not Trouble().refusal


def test_a_mistake_is_told_once_although_each_rank_has_other_words_for_it() -> None:
    job, _ = running(max_restarts=3)
    causes = ("bias has another shape", "weight has another shape", "bias has another shape")
    failures = [
        RankFailure(rank, "usage", one, 5 + rank, node=1) for rank, one in enumerate(causes)
    ]
    job.say(1, failures=tuple(failures))
    told = "rank 0 (node 1), rank 2 (node 1) can't continue: bias has another shape"
    assert job.effects == [EndJob(2, told)]


def test_failing_writes_are_told_once_and_then_rarely() -> None:
    job, epoch = running(flush_ticks=10**6)
    told: list[str] = []

    def say(**changes: Any) -> None:
        for node in range(2):
            job.sequence += 1
            job.reports[node] = replace(job.reports[node], sequence=job.sequence, **changes)
            job.machine.receive(job.reports[node])
            ready = job.machine.ready()
            job.directives.update(ready.messages)  # type: ignore[arg-type]
            told.extend(e.notice.text for e in ready.effects if isinstance(e, Announce))

    for second in range(150):
        for _ in range(20):
            job.machine.tick()
            say()
        if second % 5 == 0:
            job.machine.request_flush()
        say()
        order = job.directives[0]
        say(
            flush=order.flush,
            flush_attempt=order.flush_attempt,
            fence=epoch,
            refused="the disk is full",
            write_failed=True,
        )
    assert told[0] == "no checkpoint could be written: node 0: the disk is full"
    assert 2 <= len(told) <= 4
    assert "times so far" in told[-1]


def test_the_end_is_written_again_when_the_disk_takes_it_by_then() -> None:
    """An answer to the first attempt is not taken for one to the second."""
    job, epoch = running(save_at_end=True)
    version = VersionId(epoch, 8)
    job.say(step_max=8, kept_max=8, committed=version, state=NodeState.DONE)
    attempts = {job.directives[0].flush_attempt}
    job.say(flush=version, fence=epoch, refused="the disk is full", write_failed=True)
    assert job.effects == []
    for _ in range(20):
        job.say()  # nodes repeat what they said
        job.tick()
    attempts.add(job.directives[0].flush_attempt)
    assert len(attempts) == 2, "the second attempt has to be told from the first"
    assert job.effects == []
    job.say(flush=version, fence=epoch, refused="", write_failed=False, prepared=(version,))
    assert job.effects == [Publish(epoch, version, (0, 1))]
    job.machine.published(epoch, version)
    job.take()
    assert job.effects[-1] == EndJob(0, "every rank is done")


def test_a_finished_run_that_was_saved_without_a_launcher_is_finished() -> None:
    """Nobody told this coordinator of the durable version that the run goes on from."""
    job = Job(save_at_end=True)
    for node in range(2):
        job.say(node)
    form = job.effects.pop()
    assert isinstance(form, Form)
    plan = RestorePlan("durable", VersionId(1, 100), fence=1, path="…/1/100.json")
    formation = Formation(form.epoch, form.places, "h", 1, plan, 0)
    job.machine.formed(form.epoch, formation)
    job.take()
    done = {"state": NodeState.DONE, "step": 100, "step_max": 100, "kept_max": 100}
    job.say(epoch=form.epoch, **done)
    assert job.effects == [EndJob(0, "every rank is done")]


def test_a_replica_group_that_waits_for_others_may_end_before_the_agreed_boundary() -> None:
    job, epoch = running()
    job.give(StopRequest("SIGTERM"))
    job.say(0, pausing=True, boundaries=(8,))
    job.say(1, pausing=True, boundaries=(8,))
    job.say(state=DONE, stopped_at=7)
    assert (job.order, job.directives[0].flush) == (Order.FLUSH, VersionId(epoch, 7))


def test_ranks_that_come_to_no_boundary_are_ended_and_what_memory_holds_is_saved() -> None:
    job, epoch = running(save_at_end=True, grace_ticks=30)
    job.give(StopRequest("SIGTERM"))
    job.say(0, pausing=True, boundaries=(8,))
    for _ in range(14):
        job.say()
        job.tick()
    assert job.machine.phase is Phase.PAUSING
    for _ in range(2):
        job.say()
        job.tick()
    assert job.machine.phase is Phase.STOPPING
    held = (Held(VersionId(epoch, 5), 0, "", (), True, -1),)
    job.say(0, state=STOPPED, held=held)
    job.say(1, state=STOPPED, held=(replace(held[0], rank=1),))
    assert (job.order, job.directives[0].flush) == (Order.FLUSH, VersionId(epoch, 5))


def test_a_job_stops_if_a_lost_node_is_not_replaced_in_time() -> None:
    job, _ = running(quarantine=QuarantinePolicy(replace_ticks=20))
    job.give(NodeGone(1, job.machine.reports[1].incarnation, "it was killed"))
    for _ in range(20):
        job.say(0, state=STOPPED)
        job.tick()
    assert (job.machine.phase, job.machine.hard.stop_cause) == (Phase.GATHERING, "")
    job.tick(2)
    (end,) = [effect for effect in job.effects if isinstance(effect, EndJob)]
    assert "a lost node was not replaced within launch.replace_timeout_s" in end.reason
