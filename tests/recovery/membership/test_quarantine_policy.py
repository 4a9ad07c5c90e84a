"""The coordinator's machine with nodes that fail, hang, are unhealthy or want to leave."""

from __future__ import annotations

from dataclasses import replace

import pytest
from coordinated_job import DONE, IDLE, LEASE, RUNNING, STOPPED, Job

from ftrain.comms.protocol.messages import (
    Formation,
    HardwareFinding,
    Held,
    NodeGone,
    Order,
    RankFailure,
    RestorePlan,
    Share,
    StopRequest,
    VersionId,
)
from ftrain.recovery.protocol.donors import needed_donors
from ftrain.recovery.protocol.membership.effects import EndJob, Form
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.plan import choose_restore

POLICY = QuarantinePolicy(
    failures_max=2, stop_ticks=20, quarantine_ticks=100, spare_ticks=50, hour_ticks=300
)
ECC = "RuntimeError: ECC error at 0x7f00"


class Steered(Job):
    """Two members with one rank each, running, and their spares."""

    def __init__(self, spares=1, max_restarts=3, drain_ticks=-1, sizing=None, **policy):
        options = {"quarantine": replace(POLICY, **policy), "drain_ticks": drain_ticks}
        super().__init__(2, max_restarts, spares, grace_ticks=400, sizing=sizing, **options)
        self.up = set(range(2 + spares))
        self.step = 0
        self.say(*sorted(self.up, reverse=True))
        if self.machine.phase is Phase.GATHERING:
            self.rest()
        self.go()

    def rest(self, *but, **changes):
        """All nodes but these stop, and pass the health check that they are asked for."""
        for node in sorted(self.up - set(but)):
            self.say(node)
            told = self.directives[node]
            answer = {"state": STOPPED, "epoch": told.epoch, "health_check": told.health_check}
            self.say(node, **answer | changes)

    def go(self):
        self.run(self.step)
        self.rest(*self.machine.members, failures=())
        self.effects.clear()

    def train(self):
        self.step += 10
        self.say(step_max=self.step, committed=VersionId(self.machine.hard.epoch, self.step))

    def crash(self, *nodes, cause=ECC, kind="exception", go=True):
        for node in nodes:
            rank = self.machine.members.index(node)
            self.say(node, failures=(RankFailure(rank, kind, cause, 5),))
        self.rest()
        if go and self.machine.phase is Phase.FORMING:
            self.go()

    def wait(self, ticks):
        for _ in range(ticks):
            self.say(*self.up)
            self.tick()

    def save(self):
        """The members pause for a swap, and take its snapshot."""
        assert self.order is Order.PAUSE
        self.say(saved_for_move=True)
        assert self.order is Order.STOP
        self.say(saved_for_move=False)

    def swap(self, node):
        refusal = self.machine.request_swap(node, self.machine.hard.epoch, "it is slow")
        self.take()
        if not refusal:
            self.save()
            self.rest()
            self.go()
        return refusal

    def lose(self, node):
        self.up.remove(node)
        self.give(NodeGone(node, self.reports[node].incarnation, "SIGKILL"))
        self.rest()

    @property
    def state(self):
        return self.machine.members, [entry.node for entry in self.disk.quarantine.nodes]


def swapped(**options):
    job = Steered(**options)
    job.crash(1)
    assert job.state == ((0, 1), [])
    job.crash(1)
    assert job.state == ((0, 2), [1])
    return job


# ---------------------------------------------------------------- blame


def test_strikes_and_quarantine_survive_the_coordinator():
    job = Steered()
    for expected in (((0, 1), []), ((0, 2), [1])):
        job.crash(1)
        job.start()
        job.say(*job.up)
        assert (job.machine.phase, job.state) == (Phase.RUNNING, expected)


def test_a_new_coordinator_does_not_count_a_failure_twice():
    job = Steered(spares=1, health_checks=True)
    job.say(1, failures=(RankFailure(1, "exception", ECC, 5),))
    job.rest(health_check=1)  # judged, and the next check is pending
    job.start()
    job.say(*job.up)
    job.rest()
    job.go()
    assert job.state == ((0, 1), [])


@pytest.mark.parametrize(
    ("nodes", "kind", "cause"),
    [
        ((0, 1), "exception", ECC),
        ((1,), "exception", "RuntimeError: Connection reset by peer"),
        ((1,), "exception", "ftrain.comms.errors.PeerLostError: no answer"),
        ((1,), "desync", "it skipped a collective"),
        ((1,), "restore", "a damaged chunk"),
    ],
)
def test_what_counts_against_no_node(nodes, kind, cause):
    job = Steered()
    for _ in range(3):
        job.crash(*nodes, kind=kind, cause=cause)
    assert job.state == ((0, 1), [])


SYSTEM = "c10::DistBackendError: nccl hit async error: unhandled system error (run with NCCL_DEBUG"
REMOTE = "c10::DistBackendError: nccl hit async error: remote process exited or there was a network"
FAILED = "torch.distributed.DistBackendError: NCCL operation failed"


@pytest.mark.parametrize(
    ("attempts", "replaced"),
    [
        pytest.param([{1: SYSTEM}] * 2, [1], id="a dead card"),
        pytest.param([{0: REMOTE, 1: SYSTEM}] * 2, [1], id="a dead card and its peer"),
        pytest.param([{0: SYSTEM}, {1: SYSTEM}], [], id="another node each time"),
        pytest.param([{0: SYSTEM, 1: SYSTEM}] * 3, [], id="all nodes"),
        pytest.param([{1: REMOTE}] * 3, [], id="only a peer"),
        pytest.param([{0: SYSTEM, 1: "SIGSEGV"}] * 2, [1], id="a crash and a system error"),
        pytest.param([{0: FAILED, 1: "SIGSEGV"}] * 2, [1], id="a crash and a failed wait"),
    ],
)
def test_which_of_nccls_errors_count_against_their_node(attempts, replaced):
    job = Steered()
    for causes in attempts:
        for node, cause in causes.items():
            kind = "signal" if cause == "SIGSEGV" else "exception"
            job.say(node, failures=(RankFailure(node, kind, cause, 5),))
        job.rest()
        job.go()
    assert job.state == ((0, 2) if replaced else (0, 1), replaced)


def test_a_peer_that_only_reports_the_loss_is_not_blamed():
    job = Steered()
    for _ in range(2):
        job.say(0, failures=(RankFailure(0, "exception", "RuntimeError: Socket Timeout", 1),))
        job.crash(1)
    assert job.state == ((0, 2), [1])


def test_old_strikes_are_forgotten_once_training_has_gone_on():
    job = Steered()
    job.crash(1)
    job.train()
    job.wait(101)
    job.crash(1)
    assert job.state == ((0, 1), [])
    job.wait(101)  # a slow start
    job.crash(1)
    assert job.state == ((0, 2), [1])


def test_a_failure_that_follows_the_rank_releases_the_node_and_ends_the_job():
    job = swapped(spares=2)
    job.crash(2)
    assert job.state == ((0, 2), [])
    job.crash(2)
    (end,) = job.effects
    assert end.exit_code == 1
    assert end.reason.startswith(f"rank 1 (node 2) raised {ECC}: 4 failures in a row")


def quarantine_notices(job):
    return [notice.text for notice in job.notices if notice.kind == "quarantine"]


def on_trial(kind="exception"):
    """Node 1 has raised twice in step 20, and its spare has started from step 10."""
    job = Steered()
    job.train()
    for _ in range(2):
        job.say(step=20, step_max=20)
        job.crash(1, kind=kind, cause="ValueError: bad shape", go=False)
        job.say(*job.up, step=10)
        job.go()
    assert job.state == ((0, 2), [1])
    return job


@pytest.mark.parametrize("kind", ["exception", "exit", "cuda_oom"])
def test_a_node_is_blamed_for_the_scripts_error_once_the_step_succeeds_elsewhere(kind):
    job = on_trial(kind)
    job.say(step=21, step_max=21)  # the rank may have failed after the others' step
    job.say(0, step=22, step_max=22)
    job.start()
    job.say(*job.up)
    assert (quarantine_notices(job), job.machine.has_trial) == ([], True)
    job.say(step=22, step_max=22)
    job.say(step=23, step_max=23)
    assert quarantine_notices(job) == [
        "node 1 is quarantined: its ranks failed 2 times, last with ValueError: bad shape; "
        "the step has succeeded without it"
    ]
    assert (job.state, job.machine.has_trial) == (((0, 2), [1]), False)


def test_the_end_of_the_script_ends_a_trial():
    job = on_trial()
    job.say(step=20, step_max=20, state=DONE)
    assert len(quarantine_notices(job)) == 1


def test_nobody_hears_of_a_quarantine_if_the_error_follows_the_rank():
    job = on_trial()
    job.say(step=20, step_max=20)
    job.crash(2, cause="ValueError: bad shape")
    job.say(step=30, step_max=30)
    assert (job.state, quarantine_notices(job)) == (((0, 2), []), [])


@pytest.mark.parametrize(("kind", "cause"), [("signal", "SIGSEGV"), ("cuda", "CUDA error: x")])
def test_other_failures_are_blamed_at_once(kind, cause):
    job = Steered()
    for _ in range(2):
        job.crash(1, kind=kind, cause=cause)
    assert len(quarantine_notices(job)) == 1


@pytest.mark.parametrize(
    ("kind", "max_restarts", "failures"),
    [("signal", 9, 2), ("exception", 9, 4), ("exception", 2, 3)],
)
def test_an_elastic_job_shrinks_later_for_the_scripts_error(kind, max_restarts, failures):
    sizing = ElasticSize(ElasticPolicy(nodes_min=1, last_call_ticks=3, timeout_ticks=50), 2)
    job = Steered(spares=0, max_restarts=max_restarts, sizing=sizing)
    for _ in range(failures):
        assert job.state == ((0, 1), [])
        job.crash(1, kind=kind, go=False)
        if not job.state[1]:
            job.go()
    assert job.state[1] == [1]


def test_a_scripts_symptom_blames_no_node_later_but_another_symptom_does():
    job = swapped(spares=2)
    for address in range(4):
        job.train()
        job.crash(2, cause=f"RuntimeError: ECC error at 0x{address}a")
        assert job.state == ((0, 2), [])
    for _ in range(2):
        job.train()
        job.crash(0, kind="signal", cause="SIGSEGV")
    assert job.state == ((1, 2), [0])


@pytest.mark.parametrize(
    ("kind", "first", "later", "quarantined"),
    [
        ("cuda", "CUDA error: device-side assert triggered", "CUDA error: misaligned address", []),
        ("cuda_oom", "CUDA out of memory. 2 GiB", "CUDA out of memory. 20 MiB", []),
        ("cuda", "CUDA error: uncorrectable ECC error", "CUDA error: misaligned address", [1]),
        ("cuda", "CUDA error: uncorrectable ECC error", "CUDA error: uncorrectable ECC error", [1]),
    ],
)
def test_a_gpu_error_on_another_node_clears_a_node_unless_it_was_of_the_hardware(
    kind, first, later, quarantined
):
    job = Steered(spares=2)
    for _ in range(2):
        job.crash(1, kind=kind, cause=first)
    assert job.state == ((0, 2), [1])
    job.train()
    job.crash(0, kind=kind, cause=later)
    assert job.state == ((0, 2), quarantined)


def test_an_unrelated_failure_of_the_spare_releases_nobody():
    job = swapped()
    job.train()
    job.crash(2, kind="signal", cause="SIGKILL")
    assert job.state == ((0, 2), [1])


def test_the_spare_gets_one_start_when_the_restarts_are_used_up():
    job = swapped(max_restarts=1)
    job.crash(2)
    assert job.machine.phase is Phase.FINISHED


@pytest.mark.parametrize("options", [{"spares": 0}, {"swaps_per_hour_max": 0}, {"failures_max": 0}])
def test_without_a_swap_the_node_gets_every_restart(options):
    job = Steered(**options)
    for _ in range(3):
        job.crash(1)
    assert (job.machine.phase, job.state) == (Phase.RUNNING, ((0, 1), []))
    job.crash(1)
    assert [type(effect) for effect in job.effects] == [EndJob]


# ---------------------------------------------------------------- the way back


def test_a_released_node_is_a_spare_on_probation():
    job = swapped()
    job.train()
    job.wait(102)
    assert job.state == ((0, 2), [])
    job.lose(0)
    job.go()
    job.up.add(0)
    job.say(0, incarnation=2, epoch=0, state=IDLE)
    job.train()
    job.crash(1)
    assert job.state == ((0, 2), [1])


def test_time_without_a_coordinator_counts():
    job = swapped()
    job.options["now_ticks"] = 100
    job.start()
    job.wait(2)
    assert job.state == ((0, 2), [])


def test_a_quarantined_node_is_better_than_none():
    job = swapped()
    job.lose(2)
    job.wait(LEASE - 1)
    assert job.machine.phase is Phase.GATHERING
    job.wait(1)
    job.go()
    assert job.state == ((0, 1), [])


def test_a_slow_node_is_recalled_before_a_failing_one_ends_the_job():
    job = Steered(swaps_per_hour_max=1)
    assert job.swap(1) == ""
    for _ in range(3):
        job.crash(0)
    assert job.state == ((0, 2), [1])
    job.crash(0)
    assert (job.machine.phase, job.state) == (Phase.RUNNING, ((1, 2), [0]))


# ---------------------------------------------------------------- on request


def test_a_requested_swap_is_no_failure_and_survives_the_coordinator():
    job = Steered(max_restarts=0)
    assert job.machine.request_swap(1, 1, "it is slow") == ""
    job.take()
    job.start()  # no node has heard of it
    job.say(*job.up)
    job.save()
    job.rest()
    job.run()
    assert job.effects[-1].cause == "node 1 was replaced: it is slow"
    assert (job.state, job.disk.failures_in_row) == (((0, 2), [1]), 0)


def test_a_node_that_stays_after_its_last_strike_is_named():
    job = Steered(spares=0)
    for _ in range(POLICY.failures_max):
        assert not [notice for notice in job.notices if notice.kind == "warning"]
        job.machine.strike(1, job.machine.hard.epoch, "an audit found silent corruption")
        job.take()
    assert job.notices[-1].kind == "warning"
    assert job.notices[-1].text == (
        "node 1 is not replaced, although an audit found silent corruption: no spare is available"
    )


def test_why_a_request_is_refused():
    job = Steered(spares=2, swaps_per_hour_max=1, quarantine_ticks=1000)
    assert job.machine.request_swap(1, 0, "") == "generation 0 is over"
    assert job.swap(2) == "node 2 has no ranks"
    assert job.swap(1) == ""
    assert job.swap(0) == "the limit of detection.swaps_per_hour_max=1 is reached"
    job.wait(301)
    assert job.swap(0) == ""
    assert job.state == ((3, 2), [1, 0])
    assert Steered(spares=0).swap(1) == "no spare is available"
    job.say(3, state=DONE)
    assert job.swap(2) == "the job is finishing"
    job.give(StopRequest("SIGTERM"))
    assert job.swap(2) == "the job is pausing"


def test_slowness_that_follows_the_ranks_releases_the_node():
    job = Steered(spares=2)
    assert job.swap(1) == ""
    for _ in range(2):
        assert "followed these ranks" in job.swap(2)
        assert job.state == ((0, 2), [])


# ---------------------------------------------------------------- nodes that cannot run


def stuck(**options):
    job = Steered(**options)
    job.say(0, failures=(RankFailure(0, "signal", "SIGKILL", 5),))
    job.rest(1)
    job.wait(20)
    assert job.machine.phase is Phase.STOPPING
    job.wait(1)
    return job


def test_a_node_that_cannot_stop_is_replaced_whatever_the_budget():
    job = stuck(swaps_per_hour_max=0)
    job.run()
    job.wait(200)
    assert job.reports[1].state is RUNNING
    assert job.state == ((0, 2), [1])  # and not released while its ranks live


def test_without_a_spare_a_stuck_node_goes_on_when_its_ranks_end():
    job = stuck(spares=0)
    job.wait(15)
    job.rest()
    job.wait(LEASE)
    job.go()
    assert job.state == ((0, 1), [])


def test_without_a_spare_a_stuck_node_is_not_waited_for_for_ever():
    job = stuck(spares=0)
    job.wait(50)
    why = "node 1 is quarantined (its ranks could not be stopped), and no spare came in time"
    assert job.effects == [EndJob(1, why)]


def test_a_node_that_fails_its_check_after_one_failure_is_replaced():
    job = Steered(health_checks=True)
    job.say(0, failures=(RankFailure(0, "signal", "SIGKILL", 5),))
    job.rest(health_check=1)
    job.rest(1)
    assert job.machine.reason == "waiting for 1 of 2 nodes: node 1 is running its health check"
    job.rest(0, 2, unhealthy="its health command failed")
    job.run()
    assert job.state == ((0, 2), [1])
    for unhealthy, quarantined in (("it still fails", [1]), ("", [])):
        job.wait(102)
        assert job.state[1] == [1]  # until it has answered
        job.rest(0, 2, unhealthy=unhealthy)
        job.wait(1)
        assert job.state[1] == quarantined


# ---------------------------------------------------------------- donors


def hold(job, sharded):
    version = VersionId(job.machine.hard.epoch, 7)
    records = [
        Held(version, rank, "", (Share(str(rank) if sharded else "0-1", rank, 0, 1),), True, -1)
        for rank in (0, 1)
    ]
    for node in (0, 1):
        job.say(node, held=(records[node], replace(records[1 - node], whole=False)))
    return version


def plan_of(job):
    form = job.effects[-1]
    assert isinstance(form, Form)
    return needed_donors(form, choose_restore(form.held, 2, None))


@pytest.mark.parametrize("sharded", [False, True])
def test_a_replaced_node_is_read_from_only_if_no_member_has_the_state(sharded):
    job = Steered(failures_max=1)
    version = hold(job, sharded)
    job.crash(1, go=False)
    plan, donors = plan_of(job)
    assert (plan.version, plan.sources) == (version, (0, 1) if sharded else (0,))
    assert [donor.smp_address for donor in donors] == (["h1:1"] if sharded else [])


def test_a_donor_that_ranks_could_not_reach_is_not_tried_again():
    job = Steered(failures_max=1)
    hold(job, True)
    job.crash(1, go=False)
    plan, donors = plan_of(job)
    form = job.effects.pop()
    job.machine.formed(2, Formation(2, form.places, "h", 1, plan, 1, donors))
    job.take()
    job.say(epoch=2)
    job.say(2, failures=(RankFailure(1, "exception", "PeerLostError: timed out", 5),))
    assert job.machine.phase is not Phase.STARTING
    job.rest()
    assert plan_of(job)[0] == replace(RestorePlan("fresh"), reason=plan_of(job)[0].reason)
    assert job.state == ((0, 2), [1])


# ---------------------------------------------------------------- draining


def test_a_drained_node_stays_until_there_is_a_newer_snapshot():
    job = Steered(drain_ticks=3, max_restarts=0, swaps_per_hour_max=0)
    hold(job, True)
    job.say(1, signals=("SIGTERM",))
    job.wait(3)
    assert job.machine.phase is Phase.RUNNING
    job.wait(1)
    job.save()
    job.rest()
    job.go()
    assert (job.state, job.directives[1].order) == (((0, 2), []), Order.STOP)
    job.train()
    assert (job.directives[1].order, job.directives[1].exit_code) == (Order.LEAVE, 75)


def test_a_drained_spare_leaves_at_once():
    job = Steered(drain_ticks=3)
    job.say(2, signals=("SIGTERM",))
    assert job.directives[2].order is Order.LEAVE
    job.wait(300)
    assert job.machine.phase is Phase.RUNNING


@pytest.mark.parametrize(
    ("nodes", "name"), [((1, 2), "SIGTERM"), ((0, 1), "SIGTERM"), ((2,), "SIGUSR1")]
)
def test_a_job_stops_if_it_cannot_be_drained(nodes, name):
    job = Steered(drain_ticks=3)
    job.say(*nodes, signals=(name,))
    job.wait(4)
    assert job.order is Order.PAUSE


def test_a_handover_that_takes_half_the_grace_period_becomes_a_stop():
    job = Steered(drain_ticks=3)
    job.say(1, signals=("SIGTERM",))
    job.wait(4)
    job.save()
    job.rest()
    job.wait(200)
    assert job.disk.stop_cause == "SIGTERM at node 1, and no spare took over in time"


def fail_to_import(job, *nodes, restarts_max=1):
    """The ranks of these nodes fail before their first step; returns the job's end, if any."""
    if job.machine.phase is Phase.FORMING:
        job.form()
    for node in nodes:
        rank, now = job.machine.members.index(node), job.machine.hard.epoch
        failure = RankFailure(rank, "exception", "ImportError: x", now, restarts_max=restarts_max)
        job.say(node, epoch=now, failures=(failure,))
    job.rest()
    return next((effect for effect in job.effects if isinstance(effect, EndJob)), None)


def test_an_import_error_is_tried_twice_unless_a_spare_may_help_or_it_follows_a_crash():
    for job, nodes in ((Steered(spares=0), [1]), (Steered(), [0, 1])):
        assert fail_to_import(job, *nodes) is None
        assert "a restart does not fix" in fail_to_import(job, *nodes).reason
    job = Steered()
    assert [fail_to_import(job, 1, restarts_max=0) for _ in range(2)] == [None, None]
    job.go()
    assert job.state == ((0, 2), [1])
    job = Steered(spares=0)
    job.crash(1, go=False)
    assert [fail_to_import(job, 1) for _ in range(2)] == [None, None]


# ---------------------------------------------------------------- GPUs that need a reset

LOST = (HardwareFinding("gpu_lost", "GPU 1", "has fallen off the bus", needs_reset=True),)
HOT = (HardwareFinding("throttling", "GPU 1", "is throttled (temperature)"),)


@pytest.mark.parametrize(
    ("findings", "options", "state"),
    [
        (LOST, {}, ((0, 2), [1])),
        (LOST, {"max_restarts": 0}, ((0, 2), [1])),
        (HOT, {}, ((0, 1), [])),
        (LOST, {"failures_max": 0}, ((0, 1), [])),
        (LOST, {"swaps_per_hour_max": 0}, ((0, 1), [])),
    ],
)
def test_a_node_that_needs_a_reset_trains_on_and_is_replaced_at_a_restart(findings, options, state):
    job = Steered(**options)
    job.say(1, hardware=findings)
    job.wait(3)
    assert (job.machine.phase, job.state) == (Phase.RUNNING, ((0, 1), []))
    job.crash(1)
    assert (job.machine.phase, job.state) == (Phase.RUNNING, state)


def test_a_reading_that_arrives_during_the_start_replaces_the_node_without_a_failure():
    job = Job(spares=1, quarantine=POLICY, max_restarts=0)
    job.say(0, 1)
    epoch = job.form()  # it has waited for no reading
    job.say(1, hardware=LOST)
    assert job.machine.phase is Phase.STARTING  # the spare has not reported yet
    job.say(2)
    job.say(0, 1, 2, state=STOPPED, epoch=epoch)
    job.run()
    assert job.machine.members == (0, 2)
    assert job.effects[-1].cause == "node 1 was replaced: GPU 1 has fallen off the bus"
    assert not [notice for notice in job.notices if notice.kind == "warning"]


def test_without_a_sound_spare_the_node_keeps_its_ranks_and_that_is_said_once():
    job = Steered()
    job.say(1, 2, hardware=LOST)
    job.crash(0)
    job.crash(1, cause="ValueError: another error")
    assert job.state == ((0, 1), [])
    assert [n.text for n in job.notices if n.text.startswith("node 1 is not")] == [
        "node 1 is not quarantined, although GPU 1 has fallen off the bus: no spare is available"
    ]


def test_a_spare_that_needs_a_reset_is_passed_over_until_it_is_reset():
    job = Steered(spares=2)
    job.say(2, hardware=LOST)
    job.start()
    job.wait(POLICY.quarantine_ticks + 5)
    assert (job.machine.phase, job.state) == (Phase.RUNNING, ((0, 1), [2]))
    assert not [notice for notice in job.notices if notice.kind == "quarantine"]
    assert job.swap(1) == ""
    assert job.state == ((0, 3), [2, 1])
    job.say(2, hardware=())
    job.wait(1)
    assert job.state == ((0, 3), [1])


def test_a_node_that_needs_a_reset_is_recalled_if_the_job_has_no_other():
    job = Steered()
    job.say(2, hardware=LOST)
    assert job.state == ((0, 1), [2])
    job.lose(1)
    job.wait(LEASE)
    job.go()
    assert job.state == ((0, 2), [])
