"""When a rank counts as stalled, and when as idle."""

import pytest

from ftrain.comms.monitoring.rank_tables import RankTables, Status
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import GroupProgress, PendingCollective
from ftrain.recovery.protocol.watchdog import RankSample
from ftrain.recovery.stalls import StallTracker

POLL_NS = 250_000_000


def watch(tracker, polls, io_bytes=0, cpu_ns=0, child_cpu_ns=0, works=False):
    """The rank's state after so many polls, with these amounts between two of them."""
    for poll in polls:
        sample = RankSample(
            rank=0, gil_beat=poll + 1, io_bytes=poll * io_bytes, process_cpu_ns=poll * cpu_ns
        )
        state = tracker.update(
            poll * POLL_NS, sample, 2 * POLL_NS, lambda p=poll: (p * child_cpu_ns, 0), works
        )
    return state


@pytest.mark.parametrize(
    ("activity", "idle"),
    [
        ({}, True),
        ({"io_bytes": 5000, "cpu_ns": 10**6}, True),
        ({"io_bytes": 10**6}, False),
        ({"cpu_ns": 10**8}, False),
        ({"child_cpu_ns": 10**8}, False),
    ],
)
def test_logging_is_not_work_and_a_loader_workers_work_is(activity, idle):
    state = watch(StallTracker(TelemetryPage(-1)), range(41), **activity)
    assert state.stalled_s == 10
    assert state.idle_s == (10 if idle else 0)


def test_a_working_rank_is_stalled_only_if_it_or_its_gpu_waits():
    page = TelemetryPage(-1)
    tracker, tables = StallTracker(page), RankTables(page)
    assert watch(tracker, range(5), works=True) is None
    page[Word.GPU_STALLED_NS] = POLL_NS
    assert watch(tracker, range(5, 7), works=True).idle_s == 0
    page[Word.GPU_STALLED_NS] = 0
    tables.enqueue(tables.add_group(7, 0, 1, 2), 1, 0, 64, Status.AWAITED, 0)
    assert watch(tracker, range(7, 12), works=True).pending


def test_an_enqueued_collective_is_progress():
    page = TelemetryPage(-1)
    tracker, tables = StallTracker(page), RankTables(page)
    assert watch(tracker, range(5)).pending == ()
    tables.enqueue(tables.add_group(7, 0, 1, 2), 1, 0, 64, Status.PENDING, 0)
    assert watch(tracker, range(5, 7)) is None
    assert [one.group for one in watch(tracker, range(7, 9)).pending] == [7]


def test_a_rank_that_has_yet_to_read_torchs_recorder_gives_evidence_only_if_it_cannot():
    page = TelemetryPage(-1)
    page[Word.COLLECTIVES_UNREAD] = 1
    tracker = StallTracker(page)
    assert watch(tracker, range(9)) is None
    for changes in ({"state": "T"}, {"alive": False}):
        sample = RankSample(rank=0, gil_beat=9, **changes)
        state = tracker.update(9 * POLL_NS, sample, POLL_NS, lambda: (0, 0))
        assert state.frozen or state.exited


def test_reading_torchs_recorder_is_no_progress_but_a_change_of_its_counters_is():
    page = TelemetryPage(-1)
    tracker, tables = StallTracker(page), RankTables(page)
    watch(tracker, range(5))
    group = GroupProgress(7, 0, 1, 2, 5, 4, 0, 64, 1000, from_torch=True, retry_s=30)
    pending = PendingCollective(7, 5, "gather", 64, awaited=False, first_use=True, presumed=True)
    tables.set_read_groups([(group, pending)])
    state = watch(tracker, range(5, 9))
    assert (state.stalled_s, state.groups, state.pending) == (2, (group,), (pending,))
    tables.note_activity()
    assert watch(tracker, range(9, 10)) is None


def test_a_rank_whose_diagnosis_has_failed_gives_no_evidence():
    page = TelemetryPage(-1)
    page[Word.DIAGNOSIS_FAILED] = 1
    assert watch(StallTracker(page), range(41)) is None
