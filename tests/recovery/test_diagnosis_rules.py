"""The diagnosis rules on simulated jobs, whose faults the rules are never told."""

import random
from dataclasses import replace
from statistics import median

import pytest

from ftrain.comms import wire
from ftrain.comms.protocol.diagnosis_messages import (
    CUT,
    UNNAMED,
    GroupProgress,
    PendingCollective,
    ProbeOrder,
    ProbeResult,
    QuietRank,
    ReplicaDigest,
    StalledRank,
    StepTimes,
    TelemetryReport,
)
from ftrain.comms.protocol.messages import EarlierHangs, RankFailure
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.collective_counts import unequal_counts
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, TimeLost
from ftrain.recovery.protocol.diagnosis.links import delay_matrix, locate, probe_peers
from ftrain.recovery.protocol.diagnosis.rules import DiagnosisRules, Send, TimeSteps
from ftrain.recovery.protocol.diagnosis.transfers import _Recent

SEEDS = range(12)


class Job:
    """Nodes of one rank each, which report to the rules and answer their probes."""

    def __init__(self, ranks=4, seed=0, **settings):
        self.rules = DiagnosisRules(DetectionConfig(**settings))
        self.ranks, self.chance = ranks, random.Random(seed)
        self.now_s, self.step, self.epoch = 1000.0, 0, 1
        self.verdicts, self.losses, self.probes = [], [], 0
        self.orders = []  # the steps at which all ranks were told to time their steps
        self.lag_s = 0.0  # of every agent in a probe
        self.delays, self.silent, self.hangs = {}, set(), EarlierHangs()

    def report(self, rank, **fields):
        if rank not in self.silent:
            place = {"first_rank": rank, "local_world": 1, "world_size": self.ranks}
            fields |= {"probe_address": f"node{rank}:1", "hangs": self.hangs}
            fields.setdefault("step_s", 0.1)
            self.take(TelemetryReport(node=rank, epoch=self.epoch, **place, **fields))

    def take(self, message):
        for output in self.rules.receive(self.now_s, message):
            if isinstance(output, Diagnosis):
                self.verdicts.append(output)
            elif isinstance(output, TimeLost):
                self.losses.append(output)
            elif isinstance(output, TimeSteps):
                assert sorted(output.nodes) == list(range(self.ranks))
                self.orders.append(self.step)
            elif isinstance(output, Send) and isinstance(output.message, ProbeOrder):
                self.probes += 1
                node, order = output.node, output.message
                found = tuple((p, self.delays.get((node, p), 0.004)) for p, _ in order.peers)
                self.answer(
                    ProbeResult(
                        node, order.epoch, order.round, found, self.lag_s, order.time_factor
                    )
                )

    def answer(self, result):
        self.take(result)

    def train(self, steps, compute=None, loading=None, transfer_s=0.005, jitter=0.03, **more):
        """Bulk-synchronous steps; ``compute`` and ``loading`` give some ranks other times."""
        for _ in range(steps):
            rows = [
                StepTimes(
                    rank,
                    self.step,
                    1,
                    (loading or {}).get(rank, 0.002),
                    (compute or {}).get(rank, 0.1) * self.chance.lognormvariate(0, jitter),
                    0.0,
                )
                for rank in range(self.ranks)
            ]
            rows = [replace(row, **{k: f(row) for k, f in more.items()}) for row in rows]
            total_s = max(row.busy_s for row in rows) + transfer_s
            self.now_s, self.step = self.now_s + total_s, self.step + 1
            for row in self.chance.sample(rows, len(rows)):
                self.report(row.rank, steps=(replace(row, waiting_s=total_s - row.busy_s),))

    def sample(self, samples, **times):
        """Steps of which only every 127th is timed."""
        for _ in range(samples):
            self.now_s, self.step = self.now_s + 13, self.step + 126
            self.train(1, stands_for=lambda row: 1, **times)

    def stall(self, seconds, *states):
        """Polls in which these ranks stay as they are; ``idle_s=1`` stands for "all the time"."""
        for poll in range(2, round(seconds * 4) + 1):
            self.now_s += 0.25
            for state in states:
                now = replace(state, stalled_s=poll / 4, idle_s=state.idle_s * poll / 4)
                self.report(state.rank, stalled=(now,))
                self.now_s += 0.07 / len(states)

    def only(self):
        [verdict] = self.verdicts
        return verdict


def stalled(rank, enqueued=7, waits="", nbytes=64, world=4, awaited=True, **fields):
    """A rank that has enqueued so many collectives of the world, and waits in the last one."""
    pending = (PendingCollective(1, enqueued, waits, nbytes, awaited),) if waits else ()
    groups = (GroupProgress(1, 0, 1, world, enqueued, enqueued - bool(waits)),)
    return StalledRank(rank=rank, stalled_s=0, groups=groups, pending=pending, **fields)


def receiving(rank, source, **fields):
    """A rank in the first recv from ``source``."""
    group, state = 100 + 10 * source + rank, stalled(rank, 6, **fields)
    pair = GroupProgress(group, min(rank, source), abs(rank - source), 2, 1, 0)
    pending = (PendingCollective(group, 1, "recv", 4),)
    return replace(state, groups=(*state.groups, pair), pending=pending)


def waiting(*ranks, **fields):
    return [stalled(rank, waits="all_reduce", **fields) for rank in ranks]


# ---- the backend's own timeout


def time_out(job, rank):
    job.now_s += 20  # its watchdog takes that long to end it
    job.report(rank, findings=(RankFailure(rank, "exception", "NCCL operation timed out", 0),))


EVALUATING = {"phase": Phase.DECLARED}


@pytest.mark.parametrize("reported", [True, False])
def test_a_timeout_names_the_rank_that_never_entered(reported):
    job = Job()
    job.train(3)
    late = [stalled(2, 6, **EVALUATING)] * reported
    job.stall(10, *waiting(0, 1, 3, **EVALUATING), *late)
    assert job.verdicts == []
    time_out(job, 0)
    found = job.only()
    assert found.text.startswith("rank 2 (node 2) never entered all_reduce 7, in which rank 0 ")
    assert [(one.rank, one.kind) for one in found.failures] == [(2, "stall")]


def test_a_timeout_names_the_end_of_a_chain_of_waits():
    job = Job()
    job.train(3)
    job.stall(10, receiving(1, 2, **EVALUATING), *waiting(0, 3, **EVALUATING))
    time_out(job, 0)
    assert job.only().ranks == (2,)


def test_a_timeout_names_nobody_if_all_ranks_have_entered_in_the_end():
    job = Job()
    job.train(3)
    job.stall(5, *waiting(0, 1, 3, **EVALUATING))
    job.stall(10, *waiting(0, 1, 2, 3, **EVALUATING))
    time_out(job, 0)
    assert job.verdicts == []


def test_a_timeout_in_the_set_up_names_the_rank_that_works():
    job = Job(ranks=3)
    job.report(0)
    for poll in range(1, 40):
        job.now_s += 0.25
        job.report(1, quiet=(QuietRank(rank=1, waiting_s=poll / 4, collectives=1),))
        job.now_s += 0.25
        job.report(2, quiet=(QuietRank(rank=2, blocked_s=poll / 4, collectives=1),))
    time_out(job, 2)
    assert job.only().text.startswith("rank 0 (node 0) never reached a collective, in which rank 2")


# ---- slow ranks


@pytest.mark.parametrize("seed", SEEDS)
def test_a_straggler_is_named_with_its_section_its_start_and_its_cost(seed):
    job = Job(ranks=2 + seed % 7, seed=seed)
    rank, factor = job.chance.randrange(job.ranks), job.chance.choice((1.5, 2, 4))
    added_s, section = 0.107 * (factor - 1), ("compute", "data loading")[seed % 2]
    fault = {"loading": {rank: 0.002 + added_s}} if seed % 2 else {"compute": {rank: 0.1 + added_s}}
    job.train(30)
    job.train(10, **fault)
    found = job.only()
    assert (found.syndrome, found.ranks, found.step) == ("noncommunication_slow", (rank,), 30)
    assert found.evidence["section"] == section
    assert found.evidence["ratio"] == pytest.approx(factor, rel=0.1)
    assert found.text.startswith(f"rank {rank} (node {rank}) has been ")
    job.train(90, **fault)
    job.train(30)
    assert job.only() == found
    assert job.probes == 0
    assert [lost.ended for lost in job.losses][-2:] == [False, True]
    assert sum(lost.lost_s for lost in job.losses) == pytest.approx(100 * added_s, rel=0.1)


@pytest.mark.parametrize("shared_gpu", [False, True])
def test_a_rank_that_takes_turns_on_a_gpu_is_no_straggler(shared_gpu):
    job = Job(ranks=2, seed=0)
    job.rules = DiagnosisRules(DetectionConfig(), shared_gpu=shared_gpu)
    job.train(30)
    job.train(100, compute={1: 0.4})
    assert bool(job.verdicts) == bool(job.losses) == (not shared_gpu)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_uneven_work_is_no_fault(seed):
    job = Job(ranks=2 + seed % 7, seed=seed)
    job.train(600, jitter=0.1 * (1 + seed % 5))
    job.train(1, compute={0: 30.0})  # an evaluation
    job.train(5, compute={1: 0.3})
    job.train(50, compute=dict.fromkeys(range(job.ranks), 0.4))  # longer sequences everywhere
    assert job.verdicts == []


def test_a_rank_with_larger_batches_is_expected_to_take_longer():
    job = Job()
    job.train(100, compute={0: 0.2}, batch_size=lambda row: 16 if row.rank == 0 else 8)
    assert job.verdicts == []
    job.train(20, compute={0: 0.4}, batch_size=lambda row: 16 if row.rank == 0 else 8)
    assert job.only().ranks == (0,)


def test_ranks_are_compared_within_their_role_or_with_their_own_past():
    for role in (lambda row: row.rank // 2, lambda row: row.rank):
        job = Job()
        job.train(60, compute={2: 0.3, 3: 0.3}, role=role)
        assert job.verdicts == []
        job.train(12, compute={2: 0.3, 3: 0.6}, role=role)
        assert job.only().ranks == (3,)
        assert ("than before" in job.only().text) == (role(StepTimes(3, 0, 0, 0, 0, 0)) == 3)


def test_a_rank_without_a_core_is_reported_only_if_that_lasts():
    job, starved = Job(), {"compute": {1: 0.2}, "cpu_wait_s": lambda row: 0.1 * (row.rank == 1)}
    job.train(40, **starved)
    assert job.verdicts == []
    job.train(40, **starved)
    assert job.only().text.endswith("because it waits for a CPU core")


def extra(seconds, section="compute_s"):
    """For ``Job.train``: adds ``seconds(rank, step)`` to a section."""
    return {section: lambda row: getattr(row, section) + seconds(row.rank, row.step)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_rank_that_is_slow_in_some_steps_is_named_by_what_it_costs(seed):
    job, every = Job(ranks=2 + seed % 5, seed=seed), (2, 3, 5, 20)[seed % 4]
    rank, section = job.chance.randrange(1, job.ranks), ("compute_s", "loading_s")[seed % 3 > 0]
    fault = extra(lambda r, step: 0.1 * every * (r == rank and step % every == 0), section)
    job.train(20)
    job.train(40 * every, jitter=0.1, **fault)
    found = job.only()
    assert (found.syndrome, found.ranks) == ("noncommunication_slow", (rank,))
    assert found.evidence["section"] == ("compute" if section == "compute_s" else "data loading")
    assert found.evidence["ratio"] == pytest.approx(1.85, rel=0.1)
    assert f"in {found.evidence['late_steps']} of {found.evidence['steps']} steps" in found.text
    job.train(20 + 6 * every)
    assert [lost.ended for lost in job.losses].count(True) == 1
    assert sum(lost.lost_s for lost in job.losses) == pytest.approx(4 * every, rel=0.15)


def test_rank_0_is_named_for_frequent_delays_that_are_no_schedule():
    chance = random.Random(0)
    for fault in (
        extra(lambda rank, step: 0.3 * (rank == 0 and step % 3 == 0), "loading_s"),
        extra(lambda rank, step: 0.3 * (rank == 0 and chance.random() < 0.3)),
    ):
        job = Job(ranks=3)
        job.train(150, **fault)
        assert job.only().ranks == (0,)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_pauses_that_are_shared_scheduled_or_cheap_are_no_fault(seed):
    chance = random.Random(seed)
    starved = extra(lambda rank, step: 0.3 * (rank == 1 and step % 2))
    for pauses in (
        extra(lambda rank, step: 0.5 * (chance.random() < 0.1)),  # garbage collection
        extra(lambda rank, step: 0.5 * ((step + rank) % 4 == 0)),
        extra(lambda rank, step: 0.05 * chance.paretovariate(1.5)),
        extra(lambda rank, step: 0.3 * (rank == 0 and step % 3 == 0)),  # logging
        extra(lambda rank, step: (rank == 0) * (step % 8 == 0) * 2.0, "loading_s"),  # evaluation
        extra(lambda rank, step: (rank == 0) * ((step % 10 == 0) + (step % 25 == 0) * 1.5)),
        extra(lambda rank, step: 0.3 * (rank in (0, 1) and step % 3 == 0)),
        extra(lambda rank, step: (rank == 1) * (0.05 * (step % 5 == 0) + 60 * (step == 100))),
        starved | {"cpu_wait_s": lambda row: 0.3 * (row.rank == 1 and row.step % 2)},
    ):
        job = Job(ranks=2 + seed, seed=seed)
        job.train(160, **pauses)
        assert job.verdicts == []


# ---- slow links


def everyone(ranks, node):
    return [(node, other) for other in range(ranks) if other != node]


@pytest.mark.parametrize(
    ("hot", "location", "nodes"),
    [
        ([(1, 3)], "link", (1, 3)),
        ([(1, 3), (3, 1)], "link", (1, 3)),
        (everyone(4, 2), "sender", (2,)),
        ([link[::-1] for link in everyone(4, 2)], "receiver", (2,)),
        ([link[::way] for link in everyone(4, 0) for way in (1, -1)], "node", (0,)),
    ],
)
def test_slow_transfers_are_located_by_a_probe(hot, location, nodes):
    job = Job()
    job.train(30)
    job.delays = dict.fromkeys(hot, 0.5)
    job.train(10, transfer_s=0.1)
    found = job.only()
    assert (found.syndrome, found.location, found.nodes) == ("communication_slow", location, nodes)
    assert (sorted(found.links), found.step) == (sorted(hot), 30)
    job.train(40)
    assert [(lost.ended, round(lost.lost_s, 2)) for lost in job.losses] == [(True, 0.95)]


def test_a_link_that_was_always_slow_is_found_by_one_probe():
    job = Job()
    job.delays = {(0, 1): 0.5}
    job.train(200, transfer_s=0.3)
    assert (job.only().links, job.probes) == (((0, 1),), 4)


def test_slow_transfers_over_healthy_links_are_reported_late_and_probed_rarely():
    job = Job()
    job.train(30)
    job.train(100, transfer_s=0.1)
    assert job.verdicts == []
    job.train(100, transfer_s=0.1)
    assert (job.only().syndrome, job.only().location) == ("communication_slow", "unknown")
    assert job.probes <= 4 * 8


def test_an_agent_that_was_silent_or_did_not_run_measures_nothing():
    results = [
        ProbeResult(0, 1, 1, ((1, 0.9), (2, CUT), (3, 0.004))),
        ProbeResult(1, 1, 1, ((0, 0.9),), lag_s=0.5),
        ProbeResult(3, 1, 1, ((0, 0.004),)),
    ]
    assert delay_matrix(results) == {(0, 3): 0.004, (3, 0): 0.004}
    assert locate(delay_matrix(results)) is None
    results[1] = replace(results[1], delays=((0, 0.3),), lag_s=0.1)
    assert locate(delay_matrix(results)).links == ((0, 1),)


def test_a_delay_that_a_busy_agent_has_extrapolated_blames_no_node():
    """Recorded on a busy host.  Only the link from node 2 to node 1 was slow."""
    results = [
        ProbeResult(0, 1, 1, ((1, 0.196), (2, 9.136)), lag_s=0.293),
        ProbeResult(1, 1, 1, ((0, 0.538), (2, CUT)), lag_s=0.178),
        ProbeResult(2, 1, 1, ((0, 0.712), (1, 3.413)), lag_s=0.371),
    ]
    assert locate(delay_matrix(results)) is None


@pytest.mark.parametrize("lag_s", [0.15, 0.37])
def test_busy_agents_get_more_time_to_locate_a_slow_link(lag_s):
    job = Job(ranks=3)
    job.train(30)
    job.delays, job.lag_s = {(2, 1): 3.4}, lag_s
    job.train(10, transfer_s=0.1)
    assert job.only().links == ((2, 1),)


def test_a_slow_link_is_not_hidden_by_its_delayed_acknowledgements():
    matrix = {(0, 1): 0.01, (1, 0): 0.02, (1, 2): 6.5, (2, 1): 2.1}
    assert locate(matrix).links == ((1, 2), (2, 1))


def test_a_large_job_probes_only_neighbours():
    assert probe_peers(range(9), 0) == list(range(1, 9))
    assert probe_peers(range(1024), 0) == [1, 2, 3, 4, 1020, 1021, 1022, 1023]


# ---- hangs

MISMATCH, TRANSIT = "mismatched_collectives", "communication_hang"
HANGS = {
    "another operation": ([*waiting(0, 1, 3), stalled(2, waits="broadcast")], MISMATCH, (2,)),
    "another size": ([*waiting(0, 2, 3), *waiting(1, nbytes=128)], MISMATCH, (1,)),
    "a cycle": ([receiving(0, 1), receiving(1, 0), *waiting(2, 3)], MISMATCH, (0, 1)),
    "one rank waits elsewhere": ([*waiting(0, 1, 2), receiving(3, 0)], MISMATCH, (3,)),
    "an exit": ([*waiting(0, 1, 2), stalled(3, 6, exited=True)], MISMATCH, (3,)),
    "all have entered": (waiting(0, 1, 2, 3), TRANSIT, (0, 1, 2, 3)),
    "spinning hosts": (waiting(0, 1, 2, 3, awaited=False), TRANSIT, (0, 1, 2, 3)),
    "some have passed it": ([*waiting(0, 1), *waiting(2, 3, enqueued=8)], TRANSIT, (0, 1)),
}
NO_HANGS = {
    "an evaluation": [*waiting(0, 1, 2), stalled(3, 6)],
    "a chain to an evaluation": [*waiting(0, 1), receiving(2, 3), stalled(3, 6)],
    "a busy loader": [*waiting(0, 1, 2), stalled(3, 6, loading=True)],
    "a short sleep": [*waiting(0, 1, 2), stalled(3, 6, idle_s=1)],
    "a declared phase": [*waiting(0, 1, 2), stalled(3, 6, idle_s=1, phase=Phase.DECLARED)],
    "all in a declared phase": waiting(0, 1, 2, 3, phase=Phase.DECLARED),
    "all loaders are slow": [stalled(rank, loading=True, idle_s=1) for rank in range(4)],
    "the first step": waiting(0, 1, 2, 3, first_step=True),
    "a group's first collective": waiting(0, 1, 2, 3, enqueued=1),
    "a very large collective": waiting(0, 1, 2, 3, nbytes=10**9),
    "abandoned operations after the loop": [
        *waiting(0, 1, 2, awaited=False, phase=Phase.FINISHED),
        stalled(3, waits="broadcast", awaited=False, phase=Phase.FINISHED),
    ],
    "NCCL's barrier and an all-reduce wait for a rank that works": [
        *waiting(0, 1, nbytes=4, **EVALUATING),
        stalled(2, waits="barrier", **EVALUATING),
    ],
    "a send and its receive": [
        stalled(rank, waits=name, world=2, **EVALUATING)
        for rank, name in enumerate(("send", "recv"))
    ],
    "uneven splits": [stalled(r, waits="all_to_all", nbytes=r, **EVALUATING) for r in range(4)],
    "join() mirrors a slow step": [*waiting(0, 1), *waiting(2, phase=Phase.UNTRACKED)],
    "a rank without telemetry": waiting(0, 1, 2),
    "a frozen rank, which its watchdog reports": [*waiting(0, 1, 2), *waiting(3, frozen=True)],
}


@pytest.mark.parametrize("name", HANGS)
def test_a_hang_is_explained_and_restarted_within_the_timeout(name):
    states, syndrome, ranks = HANGS[name]
    job = Job()
    job.train(10)
    job.stall(2.0, *states)
    assert job.verdicts == []
    job.stall(3.0, *states)
    found = job.only()
    assert (found.syndrome, found.ranks) == (syndrome, ranks)
    assert found.failures
    assert {failure.rank for failure in found.failures} <= set(ranks)
    assert ranks[0] in found.stacks_of
    assert len(ranks) == 4 or found.stacks_of[0] not in ranks


@pytest.mark.parametrize("name", NO_HANGS)
def test_a_long_wait_alone_is_no_hang(name):
    job = Job()
    job.train(10)
    job.stall(25.0, *NO_HANGS[name])
    assert job.verdicts == []


@pytest.mark.parametrize("phase", Phase)
def test_different_collectives_prove_a_hang_in_any_phase(phase):
    job = Job()
    job.stall(3.0, *waiting(0, 1, 3, nbytes=4), stalled(2, waits="barrier", phase=phase))
    found = job.only()
    assert found.text.startswith("rank 2 (node 2) called barrier where rank 0 called all_reduce")
    assert [(one.rank, one.kind) for one in found.failures] == [(2, "desync")]
    assert found.evidence["waited_s"] == 2.5


@pytest.mark.parametrize(
    ("settings", "loading", "restart_s"),
    [({"user_stall_s": 40}, False, 40), ({}, True, 30), ({"user_stall_s": 9}, True, 9)],
)
def test_an_idle_rank_is_restarted_at_the_announced_time(settings, loading, restart_s):
    job, states = Job(**settings), [*waiting(0, 1, 2), stalled(3, 6, idle_s=1, loading=loading)]
    job.stall(restart_s, *states)
    assert f"it is restarted at {restart_s} s" in job.only().text
    job.stall(restart_s + 2, *states)
    assert [one.rank for one in job.verdicts[-1].failures] == [3]


def test_an_idle_rank_may_wait_for_one_that_compiles():
    job = Job(user_stall_s=40)
    job.stall(50, *waiting(0, 1), stalled(2, 6), stalled(3, 6, idle_s=1))
    assert not job.only().failures


def test_the_telemetry_of_a_node_that_fell_silent_expires():
    job = Job(hang_s=10)
    job.stall(9.0, *waiting(3))
    job.silent = {3}
    job.stall(60.0, *waiting(0, 1, 2, 3))
    assert job.verdicts == []


@pytest.mark.parametrize(("delay", "syndrome"), [(CUT, TRANSIT), (2.0, "communication_slow")])
def test_a_probe_tells_a_cut_link_from_a_slow_one(delay, syndrome):
    job = Job()
    job.train(10)
    job.delays = {(2, 1): delay}
    job.stall(10.0, *waiting(0, 1, 2, 3, nbytes=2**20))
    found = job.only()
    assert (found.syndrome, found.links, found.nodes) == (syndrome, ((2, 1),), (1, 2))
    assert bool(found.failures) == (delay == CUT)


class BusyJob(Job):
    """Its probes take time."""

    def __init__(self, lag_s, **settings):
        super().__init__(**settings)
        self.lag_s, self.answers = lag_s, []

    def answer(self, result):
        self.answers.append((self.now_s + 0.6 * result.time_factor, result))

    def report(self, rank, **fields):
        while self.answers and self.answers[0][0] <= self.now_s:
            self.take(self.answers.pop(0)[1])
        super().report(rank, **fields)


@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.parametrize(("lag_s", "located"), [(0.15, True), (0.37, True), (0.5, False)])
def test_a_restart_waits_a_limited_time_for_busy_agents_to_find_a_cut(ranks, lag_s, located):
    job = BusyJob(lag_s, ranks=ranks, hang_s=2)
    job.train(10)
    job.delays = {(0, 1): CUT}
    job.stall(12.0, *waiting(*range(ranks), world=ranks))
    assert job.only().failures
    assert job.only().links == ((0, 1),) * located


def test_ranks_that_were_restarted_behind_a_cut_link_wait_for_it():
    job = Job()
    job.delays = {(2, 1): CUT}
    job.stall(60.0, *waiting(0, 1, 2, 3, first_step=True))
    assert job.verdicts == []


@pytest.mark.parametrize("still_cut", [True, False])
def test_a_set_up_that_waits_for_a_cut_link_is_not_blamed_on_a_rank(still_cut):
    job = Job(ranks=2)
    job.delays = {(0, 1): CUT}
    job.stall(3.0, *waiting(0, 1, world=2))
    job.epoch, job.verdicts, job.delays = 2, [], job.delays if still_cut else {}
    for second in range(4, 60):
        job.now_s += 1
        job.report(0, quiet=(QuietRank(rank=0, idle_s=second),))
        job.report(1, quiet=(QuietRank(rank=1, waiting_s=second),))
    assert job.only().links == ((0, 1),) * still_cut
    assert ("allow_idle" in job.only().text) != still_cut
    assert not job.only().failures


def wait_in_the_set_up(job, seconds):
    """The next generation, in which no rank is idle, so that none can be blamed."""
    job.epoch += 1
    job.verdicts = []
    for second in range(4, seconds):
        job.now_s += 1
        for rank in range(job.ranks):
            job.report(rank, quiet=(QuietRank(rank=rank, waiting_s=second),))


def test_a_cut_link_that_was_taken_for_a_hang_ends_the_next_start_at_once():
    """A verdict with failures and links has a spare replace one end."""
    job = Job(ranks=2)
    job.stall(3.0, *waiting(0, 1, world=2))
    assert (job.only().syndrome, job.only().links) == (TRANSIT, ())
    job.delays = {(0, 1): CUT}
    wait_in_the_set_up(job, 7)
    assert (job.only().syndrome, job.only().links) == (TRANSIT, ((0, 1),))
    assert job.only().failures
    wait_in_the_set_up(job, 60)  # there was no spare
    assert not job.only().failures


def test_a_set_up_behind_a_known_cut_is_restarted_at_the_announced_time():
    job = Job(ranks=2, user_stall_s=50)
    job.delays = {(0, 1): CUT}
    job.stall(3.0, *waiting(0, 1, world=2))
    wait_in_the_set_up(job, 50)
    assert "a restart follows at 50 s" in job.only().text
    for _ in range(2):
        wait_in_the_set_up(job, 52)
        assert [(one.links, bool(one.failures)) for one in job.verdicts] == [
            (((0, 1),), False),
            (((0, 1),), True),
        ]


def test_a_set_up_after_a_hang_may_wait_while_its_links_work():
    job = Job(ranks=2, user_stall_s=50)
    job.stall(3.0, *waiting(0, 1, world=2))
    wait_in_the_set_up(job, 60)
    assert job.verdicts == []


def test_a_hung_loader_is_reported_and_restarted_once_for_each_step():
    job, states = Job(), [*waiting(0, 1, 2), stalled(3, 6, loading=True, idle_s=1, step=5)]
    job.stall(3.0, *states)
    assert (job.only().syndrome, job.only().ranks) == ("noncommunication_hang", (3,))
    assert not job.only().failures
    job.stall(31.0, *states)
    assert [[f.rank for f in found.failures] for found in job.verdicts] == [[], [3]]
    assert job.verdicts[1].failures[0].cause.endswith("(detection.loader_stall_s)")
    job.epoch, job.verdicts, job.hangs = 2, [], EarlierHangs(1, 5)
    job.stall(70.0, *states)
    assert not job.only().failures
    assert "restarted at 1200 s (detection.user_stall_s, extended" in job.only().text


def test_a_collective_that_has_timed_out_before_gets_longer():
    job = Job(user_warn_s=8)
    job.hangs = EarlierHangs(1, 5)
    job.stall(7.5, *waiting(0, 1, 2, 3, step=5))
    assert job.verdicts == []
    job.stall(9.0, *waiting(0, 1, 2, 3, step=5))
    assert "(detection.hang_s, extended" in job.only().failures[0].cause


@pytest.mark.parametrize("idle", [False, True])
def test_a_rank_that_compiles_with_an_open_transfer_is_not_deadlocked(idle):
    job, compiling = Job(user_warn_s=4), receiving(3, 0, first_step=True, idle_s=idle)
    compiling = replace(compiling, pending=(replace(compiling.pending[0], awaited=False),))
    job.stall(6.0, *waiting(0, 1, 2, first_step=True, idle_s=1), compiling)
    assert [found.text[:8] for found in job.verdicts] == ["deadlock"] * idle


def test_a_watchdogs_finding_becomes_a_verdict_that_names_a_healthy_rank_too():
    job, failure = Job(), RankFailure(2, "stopped", "the process has been stopped", 0)
    job.stall(2.0, *waiting(0, 1, 3), stalled(2, 6, frozen=True))
    job.report(2, findings=(failure,))
    found = job.only()
    assert (found.syndrome, found.ranks) == ("noncommunication_hang", (2,))
    assert (found.failures, found.stacks_of) == ((failure,), (0, 2))


def test_reports_of_earlier_ranks_are_ignored():
    job = Job()
    job.epoch = 2
    job.train(1)
    job.epoch = 1
    job.stall(10.0, *waiting(0, 1, 2, 3))
    assert job.verdicts == []


# ---- a skipped collective


def skip_in_step_20(job, boundaries=range(31), caught_up_at=99):
    for rank in range(job.ranks):
        rows = [(n, (n - (rank == 1 and 20 < n < caught_up_at),)) for n in boundaries]
        job.report(rank, counts=tuple(rows))
    assert job.verdicts == []


def replicas_differ(job):
    for rank in range(job.ranks):
        digest = ReplicaDigest(rank, 30, 9, job.ranks, int(rank == 1), 30 - (rank == 1))
        job.report(rank, digests=(digest,))


def the_watchdog_notices(job):
    job.report(1, findings=(RankFailure(1, "desync", "29 collectives up to step 30", 0),))


def the_calls_differ(job):
    calls = ["all_reduce", "barrier", "all_reduce"][: job.ranks]
    job.stall(3, *(stalled(r, waits=c, world=job.ranks, step=30) for r, c in enumerate(calls)))


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("symptom", [replicas_differ, the_watchdog_notices, the_calls_differ])
def test_each_symptom_of_a_skipped_collective_names_its_rank_and_step(symptom, ranks):
    skip_in_step_20(job := Job(ranks))
    symptom(job)
    replicas_differ(job)
    found = job.only()
    assert (found.syndrome, found.ranks, found.step) == (MISMATCH, (1,), 20)
    assert "fewer collectives than the other ranks in step 20 (" in found.text
    assert ("called barrier" in found.text) == (symptom is the_calls_differ)
    assert [(f.rank, f.kind, f.cause) for f in found.failures] == [(1, "desync", found.text)]


@pytest.mark.parametrize(
    ("boundaries", "when"), [((10, 25), "in steps 10 to 24"), ((), "in step 29 or earlier")]
)
def test_without_the_counts_of_every_step_a_range_is_named(boundaries, when):
    skip_in_step_20(job := Job(), boundaries)
    replicas_differ(job)
    assert when in job.only().text


def test_counts_that_became_equal_again_explain_nothing():
    skip_in_step_20(job := Job(), caught_up_at=22)
    the_watchdog_notices(job)
    assert job.only().step == 30


def test_a_watchdogs_finding_names_the_step_before_the_other_nodes_have_reported():
    job = Job(ranks=2)
    finding = RankFailure(1, "desync", "20 collectives up to step 21, other ranks 21", 0, step=20)
    job.report(1, counts=((26, (25,)),), findings=(finding,))
    found = job.only()
    assert (found.syndrome, found.ranks, found.step, found.stacks_of) == (MISMATCH, (1,), 20, ())
    assert "collectives than the other ranks in step 20 or earlier (" in found.text
    assert [(f.rank, f.cause, f.job_wide) for f in found.failures] == [(1, found.text, True)]


# ---- corruption


def test_a_skipped_update_is_named_as_the_reason_why_replicas_differ():
    job = Job(ranks=2)
    for rank in range(2):
        job.report(rank, digests=(ReplicaDigest(rank, 30, 9, 2, rank, 30, 30 - rank),))
    assert "because rank 1 (node 1) called optimizer.step() in fewer steps" in job.only().text


@pytest.mark.parametrize(("replicas", "named"), [(4, (1,)), (3, (1,)), (2, (0, 1))])
def test_a_deviating_replica_is_named_once(replicas, named):
    job = Job(ranks=replicas)
    for step in (100, 200, 300):
        for rank in range(replicas):
            digest = step + (rank == 1 and step > 100)
            job.report(rank, digests=(ReplicaDigest(rank, step, 9, replicas, digest),))
    found = job.only()
    assert (found.syndrome, found.ranks, found.step) == ("silent_corruption", named, 200)
    assert found.evidence["last_equal_step"] == 100


def test_replicas_that_differ_by_their_random_numbers_are_not_called_corrupt():
    job = Job(ranks=2)
    for step, rank in (100, 0), (100, 1), (200, 0), (200, 1):
        digest = ReplicaDigest(rank, step, 9, 2, rank * (step > 100), unequal_random=True)
        job.report(rank, digests=(digest,))
    found = job.only()
    assert (found.syndrome, found.step) == ("unequal_random_numbers", 200)
    assert "corrupt" not in found.text


def test_a_report_survives_the_wire():
    place = {"node": 0, "epoch": 1, "first_rank": 0, "local_world": 1, "world_size": 2}
    steps = (StepTimes(0, 1, 2**62, 0.1, 0.2, 0.3),)
    report = TelemetryReport(**place, steps=steps, stalled=(receiving(0, 1),))
    assert wire.decode(wire.encode(report)) == report


def test_the_running_median_of_transfer_times_is_that_of_the_newest_values():
    recent, chance = _Recent(), random.Random(0)
    values = [round(chance.random(), 2) for _ in range(400)]  # with repeats
    for count, value in enumerate(values, 1):
        recent.add(value)
        assert recent.median == median(values[:count][-128:])


def test_a_few_late_samples_give_no_verdict_but_have_every_step_timed():
    job = Job()
    job.train(10)
    job.sample(20)
    job.sample(2, compute={2: 0.15})
    assert job.orders == []
    job.sample(6, compute={2: 0.15})
    assert job.orders
    assert job.verdicts == []  # they stand for 1.2 s, and not for the steps between them
    job.train(3, compute={2: 0.15}, stands_for=lambda row: 1)
    assert job.only().ranks == (2,)


def test_the_orders_end_although_a_rank_stays_slow_and_the_sample_then_gives_its_cost():
    job = Job()
    job.train(1000, compute={2: 0.2}, jitter=0)
    assert job.only().ranks == (2,)
    assert 128 < max(job.orders) < 400
    orders, lost_s = len(job.orders), sum(one.lost_s for one in job.losses)
    job.sample(20, compute={2: 0.2}, jitter=0)
    assert len(job.orders) == orders
    added_s = sum(one.lost_s for one in job.losses) - lost_s
    assert added_s == pytest.approx(20 * 127 * 0.1, abs=5)


def presumed(state):
    """As torch's flight recorder shows a GPU's collective within one host."""
    pending = tuple(replace(one, presumed=True, first_use=False) for one in state.pending)
    groups = tuple(replace(one, from_torch=True, retry_s=0) for one in state.groups)
    return replace(state, pending=pending, groups=groups, gpu_stalled_s=10.0)


@pytest.mark.parametrize(("ranks", "verdicts"), [(2, 1), (3, 0)])
def test_a_collective_that_gpus_may_not_have_reached_hangs_only_if_no_rank_works(ranks, verdicts):
    job = Job(ranks)
    job.train(10)
    job.stall(8, *(presumed(stalled(rank, waits="all_reduce", world=2)) for rank in (0, 1)))
    assert len(job.verdicts) == verdicts
    assert all(one.text.endswith("unless a GPU is stuck just before it") for one in job.verdicts)


def counted(state):
    """As sequence numbers show it."""
    state = presumed(state)
    return replace(state, groups=tuple(replace(one, counted=True) for one in state.groups))


def unnamed(rank, enqueued=7, **fields):
    return counted(stalled(rank, enqueued, waits=UNNAMED, nbytes=0, **fields))


def test_a_stuck_gpu_is_named_without_the_name_of_the_collective():
    job = Job(3)
    job.train(10)
    behind = counted(stalled(2, 6, world=3))
    behind = replace(behind, groups=(replace(behind.groups[0], enqueued=7, ahead=1),))
    job.stall(4, unnamed(0, world=3), unnamed(1, world=3), behind)
    assert job.only().ranks == (2,)
    assert "stuck: no progress" in job.only().text
    assert "before collective 7" in job.only().text


def test_a_collective_of_unknown_size_gets_user_warn_s():
    for seconds, verdicts in ((29, 0), (32, 1)):
        job = Job(2)
        job.train(10)
        job.stall(seconds, unnamed(0, world=2), unnamed(1, world=2))
        assert len(job.verdicts) == verdicts
    assert job.only().syndrome == "communication_hang"
    assert "detection.user_warn_s" in job.only().text


def test_an_unnamed_collective_is_no_mismatch():
    job = Job(3)
    job.train(10)
    job.stall(8, unnamed(0, world=3), counted(stalled(1, waits="broadcast", world=3)))
    assert job.verdicts == []


def test_a_counted_collective_may_be_queued_behind_a_wait_in_another_group():
    """Rank 0 waits for rank 2, whose host evaluates, and has enqueued a collective with rank 1."""
    job = Job(3)
    job.train(10)
    first, second = (counted(stalled(rank, waits="all_reduce", world=2)) for rank in (0, 1))
    pair = GroupProgress(2, 0, 2, 2, 5, 4, from_torch=True, retry_s=0, counted=True)
    waits = PendingCollective(2, 5, "all_reduce", 64, first_use=False, presumed=True)
    first = replace(first, groups=(*first.groups, pair), pending=(*first.pending, waits))
    third = StalledRank(rank=2, stalled_s=0, groups=(replace(pair, enqueued=4),), gpu_stalled_s=10)
    job.stall(8, first, second, third)
    assert job.verdicts == []


def test_the_backends_counts_are_not_compared_with_the_flight_recorders():
    job = Job(3)
    job.train(10)
    from_entries = presumed(stalled(0, waits="broadcast", world=3))
    job.stall(8, from_entries, counted(stalled(1, waits="all_reduce", world=3)))
    assert job.verdicts == []


def test_counts_from_torch_are_not_compared_with_recorded_ones():
    job = Job(3)
    job.train(10)
    from_torch = presumed(stalled(0, 7, waits="broadcast", world=3))
    job.stall(8, from_torch, stalled(1, 7, waits="all_reduce", world=3))
    assert job.verdicts == []


@pytest.mark.parametrize("in_slowdown", [False, True])
def test_a_rank_that_notices_a_slowdown_alone_has_the_others_time_their_steps(in_slowdown):
    job = Job()
    job.train(10)
    for step in range(20, 24):
        assert job.orders == []
        job.report(1, steps=(StepTimes(1, step, 1, 0, 0.1, 0.1, in_slowdown=in_slowdown),))
    assert len(job.orders) == in_slowdown


@pytest.mark.parametrize(
    ("counts", "how", "numbers"),
    [
        ([9, 10, 10, 9, 10], "fewer", "9"),
        ([12, 10, 10, 11], "more", "11 or 12"),
        ([9, 10, 10, 11], "fewer or more", "9 or 11"),
    ],
)
def test_a_verdict_on_unequal_counts_is_true_of_every_suspect(counts, how, numbers):
    verdict = unequal_counts(dict(enumerate(counts)), 4, 5, dict.fromkeys(range(5), 0))
    assert verdict.ranks == (0, 3)
    assert f"called {how} collectives than" in verdict.text
    assert f"({numbers} collectives up to step 5, not 10)" in verdict.text
