"""Without a Session, waits are named, and only a lost GPU or a deadlock restarts the ranks."""

from dataclasses import replace

import pytest
from test_diagnosis_rules import SEEDS, Job, receiving, stalled, waiting

from ftrain.comms.protocol.diagnosis_messages import (
    CUT,
    GroupProgress,
    PendingCollective,
    QuietRank,
    StepTimes,
)
from ftrain.comms.protocol.phases import Phase


class Script(Job):
    """Its ranks' phase is always unknown."""

    def __init__(self, ranks=4, seed=0, **settings):
        super().__init__(ranks, seed, **{"user_stall_s": 100} | settings)
        self.more = {}  # fields of each node's reports
        self.offset = 0

    def report(self, rank, **fields):
        states = fields.get("stalled", ())
        fields["stalled"] = tuple(replace(one, phase=Phase.UNTRACKED) for one in states)
        fields["steps"] = tuple(replace(r, without_session=True) for r in fields.get("steps", ()))
        fields |= {"steps_done": self.step, "step_offset": self.offset} | self.more.get(rank, {})
        super().report(rank, without_session=True, **fields)

    def wait_for(self, rank, seconds, **fields):
        """One rank works for so long, and then training goes on."""
        others = (one for one in range(self.ranks) if one != rank)
        both = {"step": self.step, "world": self.ranks}
        self.stall(seconds, *waiting(*others, **both), stalled(rank, 6, **both, **fields))
        self.train(3)

    def quiet(self, seconds, *states):
        """Polls in which these ranks stay as they are; a time of 1 stands for "all the time"."""
        for poll in range(2, round(seconds * 4) + 1):
            self.now_s += 0.25
            for one in states:
                now = replace(one, idle_s=one.idle_s * poll / 4, waiting_s=one.waiting_s * poll / 4)
                self.report(one.rank, quiet=(now,))

    def told(self):
        assert not any(one.failures for one in self.verdicts)
        return [(one.ranks, one.step, one.notify) for one in self.verdicts]


@pytest.fixture
def job():
    job = Script()
    job.train(3)
    return job


def test_a_rank_is_named_after_the_warning_time_and_notified_after_the_stall_time(job):
    job.wait_for(2, 29)
    assert not job.verdicts
    job.wait_for(2, 400)
    assert job.told() == [((2,), 6, False), ((2,), 6, True)]
    first, second = job.verdicts
    assert first.text.startswith("rank 2 (node 2) has kept ranks 0, 1, 3 waiting in all_reduce 7 ")
    assert (first.syndrome, first.stacks_of) == ("noncommunication_hang", (0, 2))
    assert [one.evidence["waited_s"] for one in (first, second)] == pytest.approx([30, 100], abs=1)


@pytest.mark.parametrize("seed", SEEDS[:4])
def test_a_wait_that_has_ended_is_reported_again_only_at_twice_its_length(seed):
    """The seed orders the nodes' reports of each wait's end."""
    job = Script(seed=seed)
    job.train(3)
    for seconds in (40, 40, 75, 140):
        job.wait_for(0, seconds)
    assert job.told() == [((0,), 3, False)]
    job.wait_for(0, 300)
    assert job.told()[1:] == [((0,), 15, True)]
    assert job.verdicts[1].evidence["waited_s"] == pytest.approx(280, abs=2)


def test_the_waits_for_one_rank_and_in_the_set_up_do_not_delay_other_reports():
    job = Script()
    job.wait_for(1, 90)
    job.wait_for(0, 90)
    job.wait_for(1, 35)
    job.wait_for(1, 35)
    job.wait_for(2, 35)
    assert job.told() == [((1,), 0, False), ((0,), 3, False), ((1,), 6, False), ((2,), 12, False)]


@pytest.mark.slow
def test_ranks_that_take_turns_are_not_reported_for_ever():
    job = Script(ranks=24, user_warn_s=4)
    job.train(3)
    for rank in range(24):
        job.wait_for(rank, 5)
    assert len(job.told()) == 17


def test_a_wait_that_a_restart_has_ended_is_reported_again(job):
    job.stall(40, *waiting(0, 1, 3), stalled(2, 6))
    job.epoch += 1
    job.train(3)
    job.stall(40, *waiting(0, 1, 3), stalled(2, 6))
    assert [one.ranks for one in job.verdicts] == [(2,), (2,)]


def test_waits_are_told_apart_in_a_script_that_shows_no_steps():
    job = Script()
    for seconds in (40, 40, 90):
        job.stall(seconds, *waiting(1, 2, 3), stalled(0, 6))
    waited_s = [one.evidence["waited_s"] for one in job.verdicts]
    assert waited_s == pytest.approx([30, 80], abs=1)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"idle_s": 1, "loading": True}, "30 s. Nothing"),
        ({"frozen": True}, "holds the GIL"),
        ({"exited": True}, "has exited"),
        ({"gpu_stalled_s": 900}, "its GPU is busy or stuck"),
    ],
)
def test_nothing_about_the_absent_rank_proves_a_hang(job, fields, said):
    job.wait_for(1, 1000, **fields)
    assert job.told() == [((1,), 3, False), ((1,), 3, True)]
    assert said in job.verdicts[0].text


def test_a_rank_that_keeps_calling_other_collectives_is_named_too(job):
    job.stall(35, *waiting(0, 2, 3))
    assert job.only().ranks == (1,)


def test_only_the_end_of_a_chain_of_waits_is_named_also_while_it_dissolves(job):
    job.stall(40, receiving(1, 0), receiving(2, 1), receiving(3, 2), stalled(0, 6))
    for rank in (0, 1):
        job.report(rank)
    for _ in range(40):
        job.now_s += 0.25
        for rank in (2, 3):
            job.report(rank, stalled=(replace(receiving(rank, rank - 1), stalled_s=45),))
    assert job.only().ranks == (0,)


def test_a_rank_that_shows_its_wait_a_little_later_is_not_named(job):
    for poll in range(130, 170):
        job.now_s += 0.25
        for state in waiting(0, 2, 3) if poll > 134 else waiting(2):
            job.report(state.rank, stalled=(replace(state, stalled_s=poll / 4),))
    assert job.only().ranks == (1,)


def test_suspects_that_keep_changing_are_reported_in_the_end(job):
    for poll in range(2, 260):
        job.now_s += 0.25
        for state in waiting(0, 2, 3):
            is_seen = bool(state.rank or poll % 8 < 4)
            job.report(state.rank, stalled=(replace(state, stalled_s=poll / 4),) * is_seen)
    assert 1 in job.only().ranks


def test_a_collective_that_a_gpu_has_not_completed_is_a_wait_wherever_the_host_is(job):
    states = waiting(0, 2, 3, awaited=False)
    job.stall(35, *states, stalled(1, 6))
    assert not job.verdicts
    on_gpus = [replace(one, pending=(replace(one.pending[0], presumed=True),)) for one in states]
    job.stall(35, *on_gpus, stalled(1, 6))
    assert job.only().ranks == (1,)


def test_a_wait_for_an_idle_rank_is_reported_once_although_idleness_is_measured_late(job):
    for poll in range(2, 200):
        job.now_s += 0.25
        seconds, measured_s = poll / 4, max(0, poll / 4 - 6)
        for state in (*waiting(0, 1, 3), stalled(2, 6)):
            times = {"idle_s" if state.rank == 2 else "waiting_s": measured_s}
            quiet = QuietRank(rank=state.rank, phase=Phase.UNTRACKED, **times)
            job.report(state.rank, stalled=(replace(state, stalled_s=seconds),), quiet=(quiet,))
    assert "a restart follows" in job.only().text


def test_a_wait_that_is_not_recorded_is_named_by_the_stacks(job):
    job.quiet(35, *(QuietRank(rank=rank, waiting_s=1, step=3) for rank in (0, 1, 3)))
    assert job.told() == [((2,), 3, False)]


@pytest.mark.parametrize(("in_torch", "named"), [((1,), (2,)), ((1, 2), (1, 2))])
def test_a_missing_rank_inside_torch_distributed_is_excused_only_by_another(job, in_torch, named):
    for poll in range(2, 140):
        job.now_s += 0.25
        for state in (*waiting(0, 3), stalled(1, 6), stalled(2, 6)):
            quiet = (QuietRank(rank=state.rank, waiting_s=poll / 4),) * (state.rank in in_torch)
            job.report(state.rank, stalled=(replace(state, stalled_s=poll / 4),), quiet=quiet)
    assert job.only().ranks == named


def test_an_idle_rank_is_still_restarted_but_its_warning_is_not_notified(job):
    ranks = [QuietRank(rank=rank, waiting_s=1, phase=Phase.UNTRACKED) for rank in (0, 1, 3)]
    job.quiet(110, *ranks, QuietRank(rank=2, idle_s=1, phase=Phase.UNTRACKED))
    warning, restart = job.verdicts
    assert "a restart follows at 100 s" in warning.text
    assert (warning.notify, warning.failures) == (False, ())
    assert [one.rank for one in restart.failures] == [2]


def test_the_time_inside_allow_idle_does_not_count(job):
    for poll in range(1000):
        job.now_s += 0.25
        job.report(2, quiet=(QuietRank(rank=2, idle_allowed=True),) * (poll < 900))
        for state in waiting(0, 1, 3):
            job.report(state.rank, stalled=(replace(state, stalled_s=poll / 4),))
    assert not job.verdicts


def test_a_collective_that_all_have_entered_is_only_reported(job):
    job.stall(200, *waiting(0, 1, 2, 3))
    assert [one.notify for one in job.verdicts] == [False, True]
    assert {(one.syndrome, one.failures) for one in job.verdicts} == {("communication_hang", ())}


@pytest.mark.parametrize(("step_s", "within_s"), [(0.1, 3), (60, 30), (0, 30)])
def test_a_cut_link_is_reported_before_the_wait_that_it_causes(job, step_s, within_s):
    job.delays = {(1, 0): CUT, (0, 1): CUT}
    job.more = {rank: {"step_s": step_s} for rank in range(4)}
    job.stall(200, *waiting(0, 1, 2, 3))
    found = job.only()
    assert (found.nodes, found.failures, found.notify) == ((0, 1), (), True)
    assert found.evidence["waited_s"] <= within_s
    # The link returns, and rank 0's node is the first to say that its rank has gone on.
    for _ in range(3):
        job.now_s += 0.1
        job.report(0)
    assert job.only() == found


def test_different_collectives_are_restarted_once_all_ranks_have_entered(job):
    odd = stalled(1, waits="barrier")
    job.stall(20, odd, *waiting(0, 2), stalled(3, 6))
    assert not job.verdicts
    job.stall(3, odd, *waiting(0, 2, 3))
    assert [(one.rank, one.kind) for one in job.only().failures] == [(1, "desync")]


def test_a_barrier_and_a_scalar_all_reduce_may_complete_together_on_gpus(job):
    others = waiting(0, 2, 3, nbytes=4, gpu_stalled_s=50)
    job.stall(20, stalled(1, waits="barrier", gpu_stalled_s=50), *others)
    assert not job.verdicts


@pytest.mark.parametrize("fields", [{"idle_s": 1}, {"gpu_stalled_s": 50}], ids=["CPU", "GPU"])
def test_ranks_that_wait_for_each_other_are_restarted(job, fields):
    job.stall(3, receiving(0, 1, **fields), receiving(1, 0, **fields))
    assert [(one.rank, one.kind) for one in job.only().failures] == [(0, "desync"), (1, "desync")]


def crossed(rank, **fields):
    """Rank 0 has begun a collective of group 1, and rank 1 one of group 2."""
    state = stalled(rank, 7 - rank, "all_reduce", world=2, **fields)
    groups = GroupProgress(1, 0, 1, 2, 7 - rank, 6), GroupProgress(2, 0, 1, 2, 6 + rank, 6)
    pending = (replace(state.pending[0], group=1 + rank, sequence=7),)
    return replace(state, groups=groups, pending=pending)


@pytest.mark.parametrize("fields", [{}, {"awaited": False, "idle_s": 1}], ids=["busy", "async"])
def test_open_collectives_in_opposite_orders_prove_nothing_while_the_ranks_may_go_on(fields):
    job = Script(ranks=2)
    job.train(3)
    job.stall(1000, crossed(0, **fields), crossed(1, **fields))
    assert len(job.told()) == (0 if fields else 2)


def with_open(state, group, first, size):
    """The rank has also begun the first collective of another group, and may not wait for it."""
    pending = PendingCollective(group, 1, "all_reduce", 64, awaited=False)
    progress = GroupProgress(group, first, 1, size, 1, 0)
    return replace(state, groups=(*state.groups, progress), pending=(*state.pending, pending))


def test_a_further_open_collective_does_not_hide_a_deadlock(job):
    job.stall(3, with_open(receiving(0, 1, idle_s=1), 5, 0, 2), receiving(1, 0, idle_s=1))
    assert [one.rank for one in job.only().failures] == [0, 1]


def test_a_cycle_proves_nothing_while_its_ranks_may_be_waiting_for_a_working_one():
    job = Script(ranks=3)
    job.train(3)
    job.stall(1000, *(with_open(crossed(rank, idle_s=1), 5, 0, 3) for rank in (0, 1)))
    assert job.told()


def test_a_lost_gpu_is_restarted_only_if_its_ranks_stall(job):
    job.more = {2: {"lost_gpus": ("GPU 5",)}}
    job.train(100)
    assert not job.verdicts
    job.stall(3, *waiting(0, 1, 3), stalled(2, 6, gpu_stalled_s=3))
    found = job.only()
    assert found.text == "GPU 5 of node 2 is lost, and rank 2 (node 2) can't continue"
    assert [(one.rank, one.kind) for one in found.failures] == [(2, "stall")]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_slow_rank_is_named_with_the_scripts_own_step(seed):
    job = Script(ranks=2 + seed % 5, seed=seed)
    job.offset = 500
    job.more = {0: {"step_offset": 0}}  # it can't tell where the script has resumed
    job.train(20)
    job.train(12, compute={1: 0.3})
    found = job.only()
    assert (found.ranks, found.step, found.evidence["section"]) == ((1,), 520, "script")
    assert "slower than its peers since step 520" in found.text
    assert job.rules.without_session


def test_a_short_stage_with_its_peers_shapes_is_named_once_it_is_slow_for_its_own_work():
    job, stages = Script(ranks=3), {0: 0.02, 1: 0.045, 2: 0.045}
    job.train(10, compute=stages, transfer_s=0.06)
    job.train(15, compute=stages | {0: 0.07}, transfer_s=0.06)
    assert job.only().ranks == (0,)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_uneven_batches_are_no_fault_although_their_sizes_are_unknown(seed):
    job = Script(ranks=2 + seed % 7, seed=seed)
    for _ in range(10):
        job.epoch += 1
        job.train(60, jitter=0.1 * (1 + seed % 5))
    assert not job.verdicts


def test_the_links_of_a_job_that_mostly_waits_are_measured_right_after_its_first_steps():
    """Its nodes report those steps at once, and then nothing until the next timed step."""
    job = Script()
    for rank in range(4):
        job.report(rank, steps=tuple(StepTimes(rank, step, 1, 0, 0.02, 0.08) for step in range(8)))
    assert job.probes == 4


def test_a_session_after_steps_of_the_scripts_own_is_judged_from_its_first_step():
    before = Script()
    before.train(200)
    before.train(20, compute={1: 0.3})
    job = Job()
    job.rules, job.now_s = before.rules, before.now_s
    job.train(12, compute={2: 0.3})
    assert [lost.ended for lost in job.losses] == [True]
    assert (job.only().ranks, job.only().step) == ((2,), 0)
    assert not job.rules.without_session
