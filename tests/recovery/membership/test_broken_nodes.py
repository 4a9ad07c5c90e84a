"""The coordinator's machine with broken hardware, hosts that the run remembers, and racks."""

from dataclasses import replace

import pytest
from coordinated_job import IDLE, LEASE, STOPPED, Job
from test_quarantine_policy import LOST, POLICY, SYSTEM, Steered, hold

from ftrain.comms.protocol.messages import HostId, NodeGone, Phases, RankFailure, VersionId
from ftrain.recovery.protocol.membership import requeues
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.node_ranks import assign_node_ranks
from ftrain.recovery.protocol.membership.records import MembershipHard, Requeues
from ftrain.recovery.protocol.membership.script_progress import ScriptProgress
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.membership.warm_spares import moved_to_warm_spares

ECC = {"kind": "cuda", "cause": "CUDA error: uncorrectable ECC error encountered"}
DRIVER = {"kind": "cuda", "cause": "CUDA error: CUDA unknown error"}
KERNEL = {"kind": "cuda", "cause": "CUDA error: an illegal memory access was encountered"}
ORDINAL = {"kind": "cuda", "cause": "CUDA error: invalid device ordinal"}
BUG = {"kind": "exception", "cause": "ValueError: bad shape"}
KILL = {"kind": "signal", "cause": "SIGKILL"}
UNHEALTHY = "its health command failed"


def end_of(job):
    return next((effect for effect in job.effects if isinstance(effect, EndJob)), None)


def fail_until_the_end(job, *nodes, **failure):
    """Returns the exit code and the number of failures."""
    for count in range(1, 10):
        job.crash(*nodes, **failure)
        if end := end_of(job):
            return end.exit_code, count
    raise AssertionError(job.machine.reason)


def broken(job):
    return {e.node: e.evidence.text for e in job.disk.quarantine.nodes if e.evidence}


def lose_the_spare(job):
    job.up.remove(2)
    job.give(NodeGone(2, 1, "SIGKILL"))


def has_trained(job):
    job.say(phases=Phases(stepped_ns=1))


# ---------------------------------------------------------------- the evidence


@pytest.mark.parametrize(
    ("findings", "nodes", "failure", "end"),
    [
        ({1: LOST}, [1], KERNEL, (75, 1)),
        ({1: LOST}, [0, 1], KERNEL, (75, 1)),
        ({1: LOST}, [1], {"kind": "exception", "cause": "RuntimeError: NCCL error"}, (75, 1)),
        ({1: LOST}, [0], KILL, (75, 4)),
        ({}, [1], ECC, (75, 2)),
        # The script's own errors.
        ({1: LOST}, [1], BUG, (1, 4)),
        ({1: LOST}, [0, 1], {"kind": "exception", "cause": "RuntimeError: no data"}, (1, 4)),
        ({}, [1], KERNEL, (1, 4)),
        # Faults that all hosts have.
        ({0: LOST, 1: LOST}, [0, 1], KERNEL, (1, 4)),
        ({}, [0, 1], ECC, (1, 4)),
    ],
)
def test_which_failures_end_a_job_without_a_spare_with_75(findings, nodes, failure, end):
    job = Steered(spares=0)
    for node, found in findings.items():
        job.say(node, hardware=found)
    job.wait(3)
    assert job.machine.phase is Phase.RUNNING  # a reading interrupts no rank
    assert fail_until_the_end(job, *nodes, **failure) == end
    assert list(broken(job)) == [1] * (end[0] == 75)


def test_the_end_names_the_node_and_the_evidence():
    job = Steered(spares=0)
    job.train()
    job.say(1, hardware=LOST, host_id=HostId("gpu07"))
    job.crash(1, **KERNEL)
    why = "node 1 has broken hardware (GPU 1 has fallen off the bus), and no spare is left"
    assert job.effects == [EndJob(75, why)]
    assert job.disk.quarantine.nodes[0].evidence.host == HostId("gpu07")


@pytest.mark.parametrize("switch", ["failures_max", "swaps_per_hour_max"])
def test_either_limit_turns_it_off(switch):
    job = Steered(spares=0, **{switch: 0})
    job.say(1, hardware=LOST, bad_host="it was broken")
    assert fail_until_the_end(job, 1, **ECC) == (1, 4)
    assert job.state == ((0, 1), [])


@pytest.mark.parametrize(("trained", "end"), [(False, (1, 4)), (True, (75, 2))])
def test_a_drivers_error_counts_only_once_the_set_up_has_worked(trained, end):
    job = Steered(spares=0)
    if trained:
        has_trained(job)
    assert fail_until_the_end(job, 1, **DRIVER) == end


@pytest.mark.parametrize(
    ("trained", "first", "end"),
    [
        pytest.param(True, KERNEL, (75, 2), id="a GPU fails and is gone"),
        pytest.param(True, ORDINAL, (1, 3), id="the script names a wrong GPU in its evaluation"),
        pytest.param(False, ORDINAL, (1, 3), id="more ranks than GPUs"),
    ],
)
def test_a_missing_gpu_counts_only_if_it_was_there(trained, first, end):
    job = Steered(spares=0)
    if trained:
        has_trained(job)
    job.crash(1, **first)
    job.say(phases=Phases())  # the new ranks never train
    assert fail_until_the_end(job, 1, **ORDINAL) == end
    assert list(broken(job)) == [1] * (end[0] == 75)


def test_a_system_error_of_nccl_hides_no_lost_gpu_of_another_node():
    job = Steered(spares=0)
    job.say(1, hardware=LOST)
    assert fail_until_the_end(job, 0, kind="exception", cause=SYSTEM) == (75, 4)


@pytest.mark.parametrize(
    ("options", "end"),
    [
        ({"failures_max": 3}, (75, 3)),
        ({"failures_max": 9}, (75, 4)),
        ({"max_restarts": 1}, (75, 2)),
        ({"max_restarts": 0}, (1, 1)),
    ],
)
def test_how_often_a_hardware_error_has_to_repeat(options, end):
    assert fail_until_the_end(Steered(spares=0, **options), 1, **ECC) == end


def test_a_first_hardware_error_after_the_last_restart_gets_one_more():
    job = Steered(spares=0)
    for _ in range(3):
        job.crash(0, **KILL)
    assert fail_until_the_end(job, 1, **ECC) == (75, 2)


def test_a_hardware_error_that_training_outlasts_is_forgotten():
    job = Steered(spares=0)
    for _ in range(3):
        job.crash(1, **ECC)
        job.train()
        job.wait(POLICY.quarantine_ticks + 1)
    assert (job.machine.phase, job.state) == (Phase.RUNNING, ((0, 1), []))


def test_a_reading_that_comes_after_the_job_has_given_up_changes_its_end():
    job = Job(max_restarts=0, quarantine=POLICY, save_at_end=True)
    job.say()
    job.run()
    hold(job, sharded=True)
    job.say(1, failures=(RankFailure(1, *KERNEL.values(), 5),))
    job.say(state=STOPPED)
    assert (job.machine.phase, job.disk.give_up_code) == (Phase.SAVING, 1)
    job.say(1, hardware=LOST)
    assert (job.machine.phase, job.disk.give_up_code) == (Phase.SAVING, 75)


def test_ranks_that_cannot_be_stopped_on_a_lost_gpu():
    job = Steered(spares=0)
    job.say(0, failures=(RankFailure(0, *KILL.values(), 5),))
    job.say(1, hardware=LOST)
    job.rest(1)
    job.wait(POLICY.stop_ticks + POLICY.spare_ticks + 1)
    assert (end_of(job).exit_code, list(broken(job))) == (75, [1])


@pytest.mark.parametrize(("unhealthy", "code"), [([1], 75), ([0, 1], 1)])
def test_a_failed_health_command_is_waited_for_and_counts_unless_all_fail_it(unhealthy, code):
    job = Steered(spares=0, health_checks=True)
    job.say(0, failures=(RankFailure(0, *KILL.values(), 5),))
    job.rest(health_check=1)
    job.rest(*{0, 1} - {*unhealthy}, unhealthy=UNHEALTHY)
    job.rest()
    for _ in range(POLICY.spare_ticks):
        assert end_of(job) is None
        job.rest()
        job.tick()
    assert end_of(job).exit_code == code
    assert broken(job) == ({1: UNHEALTHY} if code == 75 else {})


# ---------------------------------------------------------------- what takes the node's place


def test_a_spare_takes_over_and_the_next_broken_node_ends_the_job():
    job = Steered()
    for _ in range(2):
        job.crash(1, **ECC)
    assert job.state == ((0, 2), [1])
    job.wait(3 * POLICY.quarantine_ticks)
    job.start()
    job.say(*job.up)
    assert fail_until_the_end(job, 2, **ECC) == (75, 2)
    assert list(broken(job)) == [1, 2]


@pytest.mark.parametrize("replace_ticks", [0, 20])
def test_an_absent_spare_is_waited_for_but_not_for_ever(replace_ticks):
    job = Steered(replace_ticks=replace_ticks)
    lose_the_spare(job)
    job.say(1, hardware=LOST)
    job.crash(1, **KERNEL)
    (wait,) = job.machine.waits(1.0)
    assert wait.left_s == (replace_ticks or POLICY.spare_ticks)
    job.wait(round(wait.left_s) - 1)
    assert end_of(job) is None
    job.wait(2)
    assert (end_of(job).exit_code, job.disk.ends_on_hardware) == (75, True)


def test_the_job_saves_from_the_broken_nodes_memory_before_it_waits():
    job = Job(spares=1, quarantine=POLICY, save_at_end=True)
    job.say(0, 1, 2)
    job.run()
    job.give(NodeGone(2, 1, "SIGKILL"))
    version = hold(job, sharded=True)
    job.say(1, hardware=LOST, failures=(RankFailure(1, *KERNEL.values(), 5),))
    job.say(state=STOPPED)
    assert (job.machine.phase, job.disk.ending) == (Phase.SAVING, False)
    assert [job.directives[node].flush for node in (0, 1)] == [version] * 2


@pytest.mark.parametrize(
    ("failure", "findings", "repair"),
    [(KERNEL, LOST, {"hardware": ()}), (ECC, (), {"incarnation": 2})],
    ids=["a reset", "another host"],
)
def test_a_node_is_used_again_once_its_evidence_is_gone(failure, findings, repair):
    job = Steered()
    lose_the_spare(job)
    job.say(1, hardware=findings)
    while not broken(job):
        job.crash(1, **failure)
    job.say(1, **repair)
    job.wait(LEASE)
    job.go()
    assert job.state == ((0, 1), [])


@pytest.mark.parametrize(("nodes_min", "code"), [(1, None), (2, 75)])
def test_an_elastic_job_shrinks_if_it_may(nodes_min, code):
    settings = ElasticPolicy(nodes_min=nodes_min, last_call_ticks=3, timeout_ticks=500)
    job = Steered(spares=0, sizing=ElasticSize(settings, 2))
    job.say(1, hardware=LOST)
    job.crash(1, **KERNEL)
    job.rest()
    job.wait(2)
    assert (end_of(job) and end_of(job).exit_code) == code
    assert job.machine.members == (0, 1)[:nodes_min]


# ---------------------------------------------------------------- later launches


def later_launch(spares, heard, **of_node_0):
    job = Job(spares=spares, quarantine=POLICY)
    job.say(0, bad_host="it was broken", **of_node_0)
    job.say(*heard)
    return job


def test_a_bad_host_is_used_last():
    job = later_launch(1, [1, 2])
    job.run()
    assert job.machine.members == (2, 1)
    assert job.machine.spares == []
    job.say(0, bad_host="")  # the user has cleared it
    job.tick()
    assert job.machine.spares == [0]


def test_a_bad_host_is_used_at_once_if_there_is_no_other_and_then_keeps_its_ranks():
    job = later_launch(0, [1])
    epoch = job.run()
    job.fail(epoch)
    job.run()
    assert job.machine.members == (0, 1)


def test_a_spare_that_is_slow_to_join_is_waited_for():
    job = later_launch(1, [1])
    for _ in range(POLICY.spare_ticks):
        assert job.machine.phase is Phase.GATHERING
        job.say(0, 1)
        job.tick()
    job.say(2, state=IDLE)
    job.run()
    assert job.machine.members == (2, 1)


def test_a_bad_host_whose_gpu_still_needs_a_reset_gets_no_ranks():
    job = later_launch(0, [1], hardware=LOST)
    assert [effect.exit_code for effect in job.effects] == [75]


def ended(earlier, first, saved, counted=0):
    """The count and the exit code of a launch that has restored ``first`` and saved ``saved``."""
    hard = MembershipHard(
        giving_up="broken",
        give_up_code=75,
        requeues=earlier,
        parents=() if first is None else ((1, VersionId(1, first) if first else None),),
        durable=VersionId(2, saved) if saved else None,
        script=ScriptProgress(counted),
    )
    hard = replace(hard, requeues=requeues.counted(hard))
    return hard.requeues, requeues.final_end(hard, 75, "broken")[0]


@pytest.mark.parametrize(
    ("launch", "result"),
    [
        ((Requeues(), 0, 10), (Requeues(0, 10), 75)),
        ((Requeues(), 10, 10), (Requeues(1, 10), 75)),
        ((Requeues(1, 10), 10, 10), (Requeues(2, 10), 75)),
        ((Requeues(2, 10), 10, 10), (Requeues(3, 10), 1)),
        ((Requeues(3, 10), 10, 11), (Requeues(0, 11), 75)),
        # A launch in between has trained, and was killed.
        ((Requeues(2, 10), 50, 50), (Requeues(1, 50), 75)),
        # No ranks were started.
        ((Requeues(2, 10), None, 10), (Requeues(3, 10), 1)),
        ((Requeues(2, 10), None, 0), (Requeues(3, 10), 1)),
        # Without a Session.
        ((Requeues(2, 10), 0, 0, 10), (Requeues(3, 10), 1)),
        ((Requeues(2, 10), 0, 0, 40), (Requeues(0, 40), 75)),
        # Steps that are in no checkpoint are no progress.
        ((Requeues(), 0, 0), (Requeues(1, 0), 75)),
        ((Requeues(2, 0), 0, 0), (Requeues(3, 0), 1)),
    ],
)
def test_the_third_launch_without_progress_exits_with_1(launch, result):
    assert ended(*launch) == result


def test_any_other_end_breaks_the_row():
    assert requeues.counted(MembershipHard(stop_cause="x", requeues=Requeues(2, 9))) == Requeues()


# ---------------------------------------------------------------- racks

RACKS = {0: "a", 1: "a", 2: "b", 3: "b", 4: "a", 5: "b"}


@pytest.mark.parametrize(
    ("present", "first", "members"),
    [
        ({0, 1, 2, 4, 5}, (), (0, 1, 2, 5)),
        ({0, 1, 2, 4, 5}, (4,), (0, 1, 2, 5)),
        ({0, 1, 2, 4}, (), (0, 1, 2, 4)),
        ({1, 2, 5}, (), (-1, 1, 2, 5)),
        ({2, 3, 4, 5}, (), (4, 5, 2, 3)),
    ],
)
def test_a_spare_of_the_lost_nodes_rack_comes_first(present, first, members):
    assert assign_node_ranks((0, 1, 2, 3), 4, present, first=first, racks=RACKS) == members


def test_ranks_do_not_leave_their_rack_for_a_warm_spare():
    assert moved_to_warm_spares((0, 1, 2, 3), {4: 9.0, 5: 2.0}, [], [3], RACKS) == (0, 1, 2, 5)
    assert moved_to_warm_spares((0, 1, 2, 3), {4: 9.0}, [], [3], RACKS) == (0, 1, 2, 3)


@pytest.mark.parametrize(
    ("racks", "spare", "warned"),
    [("aaba", 3, False), ("aabb", 2, True), ("abcd", 2, False), ("aa  ", 2, False)],
)
def test_a_replacement_from_another_rack_gets_a_warning(racks, spare, warned):
    job = Job(spares=2, quarantine=POLICY)
    for node, rack in enumerate(racks):
        job.say(node, rack=rack.strip())
    epoch = job.run()
    job.start()  # this coordinator never hears from the lost node
    for _ in range(LEASE + 2):
        job.say(0, 2, 3)
        job.tick()
    job.say(0, 2, 3, state=STOPPED, epoch=epoch)
    job.run()
    assert job.machine.members == (0, spare)
    texts = [notice.text for notice in job.notices if notice.kind == "warning"]
    moved = "node 2 is in rack b, but its ranks were in rack a"
    assert [text.partition(":")[0] for text in texts] == [moved] * warned
