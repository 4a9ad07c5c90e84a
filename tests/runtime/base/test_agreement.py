"""ftrain's decisions of all ranks, in torch's real stores.  Threads play the ranks."""

import json
import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from ftrain.comms.host.process import pid_namespace, start_ticks
from ftrain.comms.protocol.phases import Where
from ftrain.runtime.base.agreement import Meeting
from ftrain.runtime.base.process_group import peer_failed
from ftrain.runtime.step.monitor.frames import place_of, read_stack

RANKS = 4
TIMEOUT_S = 60.0


@pytest.fixture(params=["tcp", "file"])
def stores(request, tmp_path):
    """A connection for each rank."""
    if request.param == "file":
        found = [dist.FileStore(str(tmp_path / "store"), RANKS) for _ in range(RANKS)]
    else:
        found = [dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)]
        found += [dist.TCPStore("127.0.0.1", found[0].port) for _ in range(1, RANKS)]
    yield found
    found.clear()


def on_ranks(work, ranks=range(RANKS)):
    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(work, ranks))


def most(meeting, numbers):
    return meeting.start(numbers, may_exit=True)()


def test_all_ranks_get_the_maximum_in_any_order_and_no_key_is_left(stores):
    draw = random.Random(0)
    offers = [[[draw.randint(-(2**63), 2**63 - 1), 7] for _ in range(RANKS)] for _ in range(20)]
    meetings = on_ranks(lambda rank: Meeting(stores[rank], rank, RANKS, TIMEOUT_S))
    keys = stores[0].num_keys()

    def decide(rank):
        delays, results = random.Random(rank), []
        for offer in offers:
            time.sleep(delays.random() * 0.003)
            results.append(most(meetings[rank], offer[rank]))
        return results

    assert on_ranks(decide) == [[max(offer) for offer in offers]] * RANKS
    assert stores[0].num_keys() == keys


def test_truth_values_count_as_numbers(stores):
    def decide(rank):
        return most(Meeting(stores[rank], rank, RANKS, TIMEOUT_S), [rank == 1, False])

    assert on_ranks(decide) == [[1, 0]] * RANKS


def test_a_result_can_be_read_after_a_later_one(stores):
    def decide(rank):
        meeting = Meeting(stores[rank], rank, RANKS, TIMEOUT_S)
        vote = meeting.start([rank], may_exit=False)
        return most(meeting, [-rank]), vote()

    assert on_ranks(decide) == [([0], [RANKS - 1])] * RANKS


@pytest.mark.parametrize("arrived", [1, RANKS - 1, RANKS])
def test_the_keys_of_an_earlier_start_decide_nothing(stores, arrived):
    """torchrun's store outlives a restart.  The earlier start has ended in the middle of a vote."""

    def earlier(rank):
        if arrived == RANKS:
            Meeting(stores[rank], rank, RANKS, TIMEOUT_S).start([99], may_exit=False)
            return
        with pytest.raises(dist.DistStoreError):
            Meeting(stores[rank], rank, RANKS, 0.05)

    def later(rank):
        time.sleep(0.1 * (rank == 0))  # the others find the old name first
        return most(Meeting(stores[rank], rank, RANKS, TIMEOUT_S), [rank])

    on_ranks(earlier, range(arrived))
    assert on_ranks(later) == [[RANKS - 1]] * RANKS


def test_rank_0_keeps_its_store_until_all_have_the_result(stores):
    meetings = on_ranks(lambda rank: Meeting(stores[rank], rank, RANKS, TIMEOUT_S))
    results = [meeting.start([1], may_exit=True) for meeting in meetings]
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(results[0])
        assert [result() for result in results[1:-1]] == [[1]] * (RANKS - 2)
        with pytest.raises(TimeoutError):
            first.result(0.05)
        assert results[-1]() == first.result() == [1]


def test_rank_0_waits_for_a_slow_reader_although_its_neighbour_has_ended(monkeypatch):
    store = dist.HashStore()
    meetings = on_ranks(lambda rank: Meeting(store, rank, 3, TIMEOUT_S), range(3))
    results = [meeting.start([1], may_exit=True) for meeting in meetings]
    assert results[1]() == [1]
    monkeypatch.setattr(meetings[0], "_dead_rank", lambda: 1)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(results[0])
        with pytest.raises(TimeoutError):
            first.result(0.5)
        assert results[2]() == first.result() == [1]


def test_a_waiting_rank_leaves_the_store_to_other_threads_and_counts_as_waiting(stores):
    meetings = on_ranks(lambda rank: Meeting(stores[rank], rank, RANKS, TIMEOUT_S))
    waiting = threading.Thread(target=meetings[1].start([1], may_exit=False))
    waiting.start()
    time.sleep(0.02)
    assert stores[1].add("the script's", 1) == 1
    deadline_s = time.monotonic() + TIMEOUT_S
    while read_stack(waiting.ident, place_of) is not Where.COLLECTIVE:
        assert time.monotonic() < deadline_s
    for rank in (0, 2, 3):
        meetings[rank].start([1], may_exit=False)
    waiting.join()


def test_a_missing_rank_ends_the_wait_as_a_peers_failure(stores):
    meetings = on_ranks(lambda rank: Meeting(stores[rank], rank, RANKS, TIMEOUT_S))
    meetings[0]._timeout_s = 0.05
    with pytest.raises(dist.DistStoreError, match=r"within 0\.05 s") as raised:
        most(meetings[0], [1])
    assert peer_failed(raised.value)


@pytest.mark.parametrize("is_here", [True, False])
def test_a_dead_rank_of_the_same_host_ends_the_wait_early(is_here):
    store = dist.HashStore()
    meeting, _ = on_ranks(lambda rank: Meeting(store, rank, 2, TIMEOUT_S), range(2))
    with subprocess.Popen(["sleep", "600"]) as other:
        namespace = pid_namespace() if is_here else "another host"
        started = start_ticks(other.pid)
        process = {"namespace": namespace, "pid": other.pid, "started_ticks": started}
        store.set(f"{meeting._name}/process/1", json.dumps(process))
        other.kill()
    meeting._timeout_s = TIMEOUT_S if is_here else 0.3
    with pytest.raises(dist.DistStoreError, match="rank 1 has ended" if is_here else "within"):
        most(meeting, [1])
