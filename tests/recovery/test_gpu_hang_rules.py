"""The hang rules on simulated jobs whose hosts run ahead of their GPUs, and broken variants."""

import random
from dataclasses import replace
from pathlib import Path

import pytest
from test_diagnosis_rules import Job, stalled

from ftrain.comms.protocol.diagnosis_messages import GroupProgress, PendingCollective
from ftrain.comms.protocol.messages import EarlierHangs
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.configs.schema import DetectionConfig
from ftrain.launch.common.run_files.telemetry_log import TELEMETRY_FILE, read_telemetry
from ftrain.recovery.protocol.diagnosis import hangs, rules
from ftrain.recovery.protocol.diagnosis.hangs import HangRules
from ftrain.recovery.protocol.diagnosis.wait_graph import WaitGraph
from ftrain.recovery.protocol.watchdog import RankSample, Watchdog

pytestmark = pytest.mark.slow

SEEDS = range(6)


class GpuJob(Job):
    """Of 3 to 8 ranks, one of which is ``odd``. They share a host. The hang timeout is 3 s."""

    def __init__(self, seed, **settings):
        super().__init__(ranks=3 + seed % 6, seed=seed, **settings)
        self.odd = self.chance.randrange(self.ranks)
        self.peers = [rank for rank in range(self.ranks) if rank != self.odd]

    def report(self, rank, **fields):
        """``gpu_stalled_s=1`` stands for "all the time"."""
        states = fields.pop("stalled", ())
        states = tuple(replace(s, gpu_stalled_s=s.gpu_stalled_s * s.stalled_s) for s in states)
        super().report(rank, stalled=states, **fields)

    def gpu(self, rank, entered=7, waits="all_reduce", nbytes=64, group=None, **fields):
        """A GPU that has work, and whose host is some collectives ahead of it."""
        state = stalled(rank, entered, waits, nbytes, self.ranks, **{"gpu_stalled_s": 1} | fields)
        counts = {"ahead": self.chance.randint(1, 9), "retry_s": 0} | (group or {})
        progress = replace(state.groups[0], enqueued=entered + counts["ahead"], **counts)
        return replace(state, groups=(progress,))

    def behind(self, **fields):
        """The peers wait in a collective that the odd rank's GPU has not reached."""
        odd = self.gpu(self.odd, self.chance.randint(2, 6), "", **fields)
        return [odd, *map(self.gpu, self.peers)]

    def all_entered(self, **fields):
        return [self.gpu(rank, **fields) for rank in range(self.ranks)]

    def restarts_between(self, early_s, late_s, states):
        self.stall(early_s, *states)
        assert not any(found.failures for found in self.verdicts)
        self.stall(late_s, *states)
        assert self.verdicts
        assert self.verdicts[-1].failures
        return self.verdicts[-1]

    def is_left_alone(self, states):
        self.stall(6, *states)
        assert not any(found.failures for found in self.verdicts)


def a_stuck_gpu_is_the_only_suspect(seed):
    job = GpuJob(seed)
    found = job.restarts_between(2, 3, job.behind(idle_s=seed % 2))
    assert (found.syndrome, found.ranks) == ("noncommunication_hang", (job.odd,))
    assert found.text.startswith(f"the GPU of rank {job.odd} (node {job.odd}) is stuck")
    assert [(failure.rank, failure.kind) for failure in found.failures] == [(job.odd, "stall")]


def a_gpu_whose_host_has_not_enqueued_the_collective_gets_longer(seed):
    job = GpuJob(seed, user_warn_s=8)
    assert job.restarts_between(7, 9, job.behind(group={"ahead": 0})).ranks == (job.odd,)


def a_gpu_that_is_stuck_again_in_its_first_step_is_not_given_ten_minutes(seed):
    job = GpuJob(seed, user_warn_s=5)
    job.restarts_between(2, 3, job.behind())
    job.epoch, job.verdicts, job.hangs = 2, [], EarlierHangs(1, 0)
    assert job.restarts_between(4, 6, job.behind(first_step=True)).ranks == (job.odd,)


def a_long_kernel_gets_longer_after_each_restart(seed):
    job = GpuJob(seed, user_warn_s=5, user_stall_s=12)
    for count, timeout_s in enumerate((2.25, 5, 12)):
        job.epoch, job.verdicts, job.hangs = count + 1, [], EarlierHangs(count, 0)
        found = job.restarts_between(timeout_s - 0.5, timeout_s + 1, job.behind())
        assert "(detection.hang_s" in found.text
    job.epoch, job.verdicts, job.hangs = 4, [], EarlierHangs(1, 0)
    job.restarts_between(23, 25, job.all_entered(waits=""))


def a_gpu_that_others_wait_for_is_not_always_stuck(seed):
    for reason in (
        {"first_step": True},
        {"phase": Phase.DECLARED},
        {"gpu_opaque": True},
        {"gpu_stalled_s": 0},
    ):
        job = GpuJob(seed, user_warn_s=4)
        job.is_left_alone(job.behind(**reason))


def a_long_kernel_on_all_gpus_is_restarted_only_as_a_last_resort(seed):
    job = GpuJob(seed, user_stall_s=20)
    assert job.restarts_between(19, 21, job.all_entered(waits="")).location == "unknown"


def the_last_resort_waits_for_nodes_that_a_new_coordinator_has_not_heard(seed):
    job = GpuJob(seed, user_stall_s=4)
    job.is_left_alone([job.gpu(rank, waits="") for rank in job.peers])


def with_pair(state, other, entered, pending=False):
    """``state`` has entered so many transfers with the rank ``other``."""
    pair = GroupProgress(9, min(state.rank, other), abs(state.rank - other), 2, entered, 0)
    pair = replace(pair, retry_s=0)
    more = (PendingCollective(9, entered, "recv", 4),) * pending
    return replace(state, groups=(*state.groups, pair), pending=(*state.pending, *more))


def a_gpu_may_wait_unseen_for_a_rank_that_evaluates(seed):
    job = GpuJob(seed)
    odd, first, *rest = job.behind()
    evaluating = replace(first, pending=(), gpu_stalled_s=0)
    job.is_left_alone([with_pair(odd, first.rank, 1), with_pair(evaluating, odd.rank, 0), *rest])


def a_gpu_that_waits_unseen_for_a_stuck_one_is_not_named(seed):
    job = GpuJob(seed)
    odd, first, *rest = job.behind()
    stuck = with_pair(job.gpu(first.rank, 6, ""), odd.rank, 0)
    found = job.restarts_between(2, 3, [with_pair(odd, first.rank, 1), stuck, *rest])
    assert found.ranks == (first.rank,)


def a_gpu_is_stuck_only_once_no_peer_can_release_it(seed):
    job = GpuJob(seed)
    odd, first, *rest = job.behind()
    compiling = job.gpu(first.rank, 6, "", gpu_stalled_s=0)
    for peer in (
        [],  # it makes progress
        [compiling],
        [replace(compiling, loading=True, idle_s=1)],
        [replace(compiling, phase=Phase.DECLARED, gpu_stalled_s=1)],
        [replace(first, works=True)],  # with a prefetch pending
    ):
        job.is_left_alone([odd, *peer, *rest])
    assert job.restarts_between(2, 3, [odd, first, *rest]).ranks == (job.odd,)


def a_collective_gets_time_to_connect_only_at_its_first_use(seed):
    name = ("gather", "all_to_all", "broadcast")[seed % 3]
    for first_use, ahead, idle_s, timeout_s in (
        (False, 0, 0, 2.25),
        (True, 1, 0, 5),
        (True, 0, 1, 5),
        (True, 0, 0, 25),
    ):
        job = GpuJob(seed, user_stall_s=5)
        states = job.all_entered(waits=name, group={"ahead": ahead}, idle_s=idle_s)
        states = [replace(s, pending=(replace(s.pending[0], first_use=first_use),)) for s in states]
        job.restarts_between(timeout_s - 0.5, timeout_s + 1, states)


def one_wait_may_cover_a_completed_transfer(seed):
    job = GpuJob(seed)
    first, second, *rest = job.all_entered()
    first = with_pair(first, second.rank, 2, pending=True)
    evaluating = [replace(job.gpu(state.rank, 6, ""), gpu_stalled_s=0) for state in rest]
    job.is_left_alone([first, with_pair(second, first.rank, 2), *evaluating])


def a_large_collective_of_a_step_hangs_within_the_timeout(seed):
    job = GpuJob(seed)
    nbytes = job.chance.randint(10**8, 4 * 10**9)
    shown = {"bytes_per_s": int(nbytes * job.chance.uniform(1, 50) / 0.3)}  # steps of up to 0.3 s
    found = job.restarts_between(2, 3, job.all_entered(nbytes=nbytes, group=shown))
    assert found.syndrome == "communication_hang"


def a_collective_on_a_slow_link_gets_the_time_that_it_needs(seed):
    job = GpuJob(seed)
    rate = job.chance.randint(10**8, 10**9)
    group = {"bytes_per_s": rate, "backlog_bytes": 2 * rate * (seed % 2)}
    job.restarts_between(12, 17, job.all_entered(nbytes=64 if seed % 2 else 2 * rate, group=group))


def watchdog_verdicts(sample_of):
    watchdog = Watchdog(DetectionConfig(user_stall_s=20), range(2))
    return [
        verdict
        for poll in range(1, 120)
        for verdict in watchdog.observe(poll * 250_000_000, [sample_of(r, poll) for r in (0, 1)])
    ]


def host(rank, poll, **fields):
    fields = {"step": 5, "steps_done": 3} | fields
    return RankSample(rank=rank, phase=Phase.STEP, gil_beat=poll, **fields)


def the_watchdog_does_not_compare_hosts_that_are_ahead(seed):
    ahead = random.Random(seed).randint(1, 5)

    def sample(rank, poll):
        return host(rank, poll, step=5 + rank * ahead, where=Where.BACKWARD, gpu_behind=True)

    assert watchdog_verdicts(sample) == []


def a_host_that_waits_for_a_working_gpu_has_not_stalled(seed):
    counter = ("gpu_events", "steps_done")[seed % 2]
    assert watchdog_verdicts(lambda r, poll: host(r, poll, **{counter: 1 + poll // 20})) == []


def the_watchdog_lets_sleeping_hosts_connect(seed):
    def timeouts(first_use):
        fields = {"where": Where.COLLECTIVE, "collectives": 9, "boundaries": ((5, 8),)}
        verdicts = watchdog_verdicts(lambda r, poll: host(r, poll, first_use=first_use, **fields))
        return {verdict.evidence.split()[-1] for verdict in verdicts}

    assert timeouts(False) == {"(detection.hang_s)"}
    assert timeouts(True) == {"(detection.user_stall_s)"}


SCENARIOS = [
    a_gpu_that_waits_unseen_for_a_stuck_one_is_not_named,
    a_gpu_is_stuck_only_once_no_peer_can_release_it,
    a_collective_gets_time_to_connect_only_at_its_first_use,
    the_watchdog_lets_sleeping_hosts_connect,
    a_stuck_gpu_is_the_only_suspect,
    a_gpu_whose_host_has_not_enqueued_the_collective_gets_longer,
    a_gpu_that_is_stuck_again_in_its_first_step_is_not_given_ten_minutes,
    a_long_kernel_gets_longer_after_each_restart,
    a_gpu_that_others_wait_for_is_not_always_stuck,
    a_long_kernel_on_all_gpus_is_restarted_only_as_a_last_resort,
    the_last_resort_waits_for_nodes_that_a_new_coordinator_has_not_heard,
    a_gpu_may_wait_unseen_for_a_rank_that_evaluates,
    one_wait_may_cover_a_completed_transfer,
    a_large_collective_of_a_step_hangs_within_the_timeout,
    a_collective_on_a_slow_link_gets_the_time_that_it_needs,
    the_watchdog_does_not_compare_hosts_that_are_ahead,
    a_host_that_waits_for_a_working_gpu_has_not_stalled,
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario):
    for seed in SEEDS:
        scenario(seed)


def test_telemetry_without_the_gpu_fields_still_replays():
    run_dir = Path(__file__).parents[1] / "compat/releases/ddce29c/frozen/run"
    messages, replay = list(read_telemetry(run_dir)), rules.DiagnosisRules(DetectionConfig())
    assert len(messages) == len((run_dir / TELEMETRY_FILE).read_text().splitlines()) > 0
    assert [output for message in messages for output in replay.receive(*message)] == []


def ignoring(**defaults):
    """A watchdog that does not see these fields of a sample."""
    take = Watchdog._take
    return Watchdog, "_take", lambda self, sample: take(self, replace(sample, **defaults))


def groups_without(**defaults):
    progress = WaitGraph.progress
    return WaitGraph, "progress", lambda *a: (one := progress(*a)) and replace(one, **defaults)


BROKEN = {
    "enqueued is entered": (GroupProgress, "entered", property(lambda self: self.enqueued)),
    "no stuck GPU rule": (HangRules, "_stuck_gpu", lambda self: None),
    "a restart forgets the step time": (
        rules._Generation,
        "step_s",
        property(lambda self: 0.0, lambda self, value: None),
    ),
    "timeouts never grow": (HangRules, "_extended", lambda self, timeout, ranks: timeout),
    "no last resort": (HangRules, "_stalled_gpus", lambda self: None),
    "every absent rank is stuck": (HangRules, "_is_stuck", lambda *_: True),
    "an evaluation's backlog is a hang": (HangRules, "_has_enqueued", lambda *_: True),
    "declared phases are judged": (hangs, "_LOOP_PHASES", tuple(Phase)),
    "no kernel waits for a peer": (HangRules, "_may_proceed", lambda *_: False),
    "nothing connects": (PendingCollective, "may_connect", False),
    "everything connects": (PendingCollective, "may_connect", True),
    "the watchdog knows no first use": ignoring(first_use=False),
    "every wait is seen": (WaitGraph, "may_wait_unseen", lambda *_: False),
    "every covered operation is open": (WaitGraph, "_gpu_waits_for_a_rank", lambda *_: False),
    "a fixed throughput": groups_without(bytes_per_s=0),
    "only the last bucket's size counts": groups_without(backlog_bytes=0),
    "no margin for the link": (hangs, "_SLOW_LINK_MARGIN", 1.0),
    "hosts are compared": ignoring(gpu_behind=False),
    "only the host makes progress": ignoring(gpu_events=0),
}


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_variant_is_caught(name, monkeypatch):
    monkeypatch.setattr(*BROKEN[name], raising=False)
    with pytest.raises(AssertionError):
        [scenario(seed) for scenario in SCENARIOS for seed in (0, 1)]
