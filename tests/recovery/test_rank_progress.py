"""What counts as a rank's progress, from simulated counters."""

from dataclasses import replace

import pytest

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.recovery.process_usage import Usage
from ftrain.recovery.progress import ProgressTracker, stall_of
from ftrain.recovery.protocol.watchdog import RankSample

TIMEOUT_S = 600


class Rank:
    def __init__(self, rank=0, timeout_s=TIMEOUT_S):
        self.page = TelemetryPage(-1)
        self.usage = Usage()
        self.reads = 0
        self.now_s = 0
        self.sample = RankSample(rank=rank, phase=Phase.DECLARED)
        self.tracker = ProgressTracker(self.page, self.read_usage, timeout_s)

    def read_usage(self):
        self.reads += 1
        return self.usage

    def run(self, seconds, does=lambda rank: None):
        for _ in range(seconds):
            self.now_s += 1
            does(self)
            self.tracker.update(self.now_s * 10**9, self.sample)
        return stall_of([self.tracker], [self.sample])


def counts(field):
    def does(rank):
        rank.sample = replace(rank.sample, **{field: rank.now_s})

    return does


def sets(word):
    def does(rank):
        rank.page[word] = rank.now_s

    return does


def writes(nbytes, every_s=1):
    def does(rank):
        more = nbytes * (rank.now_s % every_s == 0)
        rank.usage = replace(rank.usage, io_bytes=rank.usage.io_bytes + more)

    return does


def downloads(rank):
    rank.usage = replace(rank.usage, tcp_bytes={1: rank.now_s * 20_000})


PROGRESS = {
    "downloads at 20 kB/s": downloads,
    "writes a shard every five minutes": writes(10**8, 300),
    "calls collectives": sets(Word.MAIN_COLLECTIVES),
    "completes kernels": counts("gpu_work"),
    "restores": counts("restore_progress"),
    "fast-forwards": counts("fast_forwarded"),
}
NO_PROGRESS = {
    "sleeps": lambda rank: None,
    "spins": counts("process_cpu_ns"),
    "logs a line each second": writes(200),
    "has a metrics client that sends 100 kB every 15 s": writes(100_000, 15),
}


@pytest.mark.parametrize("name", PROGRESS)
def test_work_without_a_step_is_progress(name):
    rank = Rank()
    rank.run(TIMEOUT_S, PROGRESS[name])
    assert all(rank.run(60, PROGRESS[name]).progress for _ in range(20))


@pytest.mark.parametrize("name", NO_PROGRESS)
def test_a_stall_is_found_at_the_timeout_and_lasts(name):
    rank = Rank()
    assert rank.run(TIMEOUT_S, NO_PROGRESS[name]) is None
    assert not any(rank.run(seconds, NO_PROGRESS[name]).progress for seconds in (1, *[60] * 20))


@pytest.mark.parametrize("steps", [counts("step"), sets(Word.COUNTED_STEP)])
def test_ranks_that_end_steps_report_nothing_and_cost_no_read_of_proc(steps):
    rank = Rank()
    assert rank.run(2 * TIMEOUT_S, steps) is None
    assert rank.reads == 0


def test_a_requested_stack_is_not_progress():
    rank = Rank(timeout_s=4)
    rank.run(10)
    rank.tracker.expect_stack()
    rank.run(1, writes(30_000))
    assert not rank.run(1).progress


def test_a_node_names_its_living_ranks_and_those_that_wait():
    ranks = [Rank(0), Rank(1), Rank(2)]
    ranks[1].page[Word.MAIN_WHERE] = Where.COLLECTIVE
    ranks[2].sample = replace(ranks[2].sample, alive=False)
    for rank in ranks:
        rank.run(TIMEOUT_S + 1)
    stall = stall_of([rank.tracker for rank in ranks], [rank.sample for rank in ranks])
    assert stall.phases == ((0, Phase.DECLARED), (1, Phase.DECLARED))
    assert (stall.waiting, stall.progress) == ((1,), False)
