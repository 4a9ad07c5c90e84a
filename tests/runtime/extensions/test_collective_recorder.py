"""What a rank records for diagnosis, with real process groups."""

from pathlib import Path

import pytest
from forked_script import Forked

from ftrain.comms.monitoring.rank_tables import COLLECTIVES_KEPT, RankTables, Status
from ftrain.comms.monitoring.telemetry import PAGE_BYTES, TelemetryPage
from ftrain.runtime.extensions.diagnosis.gpu_operations import GpuQueue, Span
from ftrain.runtime.extensions.diagnosis.gpu_progress import Mark


@pytest.mark.slow
@pytest.mark.parametrize("name", ["recorder_job.py", "sampled_job.py", "script_job.py"])
def test_gloo(tmp_path, name):
    job = str(Path(__file__).with_name(name))
    ranks = [Forked(job, "gloo", str(tmp_path / "store"), str(rank)) for rank in range(2)]
    try:
        assert [rank.wait(120) for rank in ranks] == [0, 0]
        assert [rank.stdout.read() for rank in ranks] == ["checked\n"] * 2
    finally:
        for rank in ranks:
            rank.kill()
            rank.stdin.close()
            rank.stdout.close()


class Stream:
    """Marks that a test lets the GPU pass."""

    def __init__(self):
        self.marks = []

    def span(self):
        self.marks += (marks := [Mark(None, self), Mark(None, self)])
        return Span(*marks)

    def run_to(self, mark):
        for one in self.marks[: self.marks.index(mark) + 1]:
            one.passed = True


def gpu_queue():
    tables = RankTables(TelemetryPage(-1))
    queue = GpuQueue(tables, tables.add_group(5, 0, 1, 2))

    def seen():
        queue.poll()
        [group] = tables.groups()
        return group.enqueued, group.entered, [one.sequence for one in tables.pending()]

    return tables, queue, seen


def test_a_gpu_is_pending_only_in_the_last_bucket_and_only_once_it_waits():
    (tables, queue, seen), stream = gpu_queue(), Stream()
    buckets = [queue.add(0, 64, stream.span()) for _ in range(3)]
    wait = stream.span()
    for bucket in buckets:
        bucket.wait = wait
    assert seen() == (3, 0, [])
    stream.run_to(buckets[1].call.end)
    assert seen() == (3, 2, [])
    stream.run_to(wait.begin)
    assert seen() == (3, 3, [3])
    assert tables.groups()[0].backlog_bytes == 192
    stream.run_to(wait.end)
    assert queue.poll() == 192
    assert seen() == (3, 3, [])


def test_a_prefetch_is_not_entered_before_an_earlier_operation_in_another_stream():
    (_, queue, seen), reducing, gathering = gpu_queue(), Stream(), Stream()
    first, second = queue.add(2, 64, reducing.span()), queue.add(1, 64, gathering.span())
    first.wait, second.wait = first.call, second.call
    gathering.run_to(second.call.begin)
    assert seen() == (2, 0, [])
    reducing.run_to(first.call.begin)
    assert seen() == (2, 2, [1])
    reducing.run_to(first.call.end)
    assert seen() == (2, 2, [2])
    queue.close()
    assert seen() == (2, 2, [])


def test_the_first_use_of_each_operation_and_root_is_marked():
    (tables, queue, seen), stream = gpu_queue(), Stream()

    def first_use(*calls):
        """While the GPU waits for these pairs of operation and root together."""
        operations = [queue.add(kind, 64, stream.span(), root) for kind, root in calls]
        wait = stream.span()
        for operation in operations:
            operation.wait = wait
        stream.run_to(wait.begin)
        seen()
        [pending] = tables.pending()
        assert pending.awaited
        return pending.first_use

    calls = (0, -1), (0, -1), (5, 0), (5, 0), (5, 1), (0, -1)
    assert list(map(first_use, calls)) == [True, False, True, False, True, False]
    assert first_use((7, -1), (0, -1))


def test_the_tables_fit_the_page_and_wrap_around():
    tables = RankTables(TelemetryPage(-1))
    assert tables._digests.end <= PAGE_BYTES
    row = tables.add_group(5, 0, 1, 2)
    for sequence in range(1, 3 * COLLECTIVES_KEPT):
        tables.complete(tables.enqueue(row, sequence, 0, 8, Status.AWAITED, 1), row, sequence, 2)
    tables.enqueue(row, 3 * COLLECTIVES_KEPT, 1, 8, Status.PENDING, 3)
    [pending] = tables.pending()
    assert (pending.sequence, pending.operation) == (3 * COLLECTIVES_KEPT, "all_gather")
