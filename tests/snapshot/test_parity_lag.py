"""Training waits for parity that lags, within a budget, and warns when it stops waiting."""

import os
import threading
from contextlib import contextmanager

import pytest
from manager_process import Rank, until
from parity_group import ParityNodes

from ftrain.configs.schema import SnapshotConfig
from ftrain.snapshot.protocol.lag import ParityLag
from ftrain.snapshot.protocol.messages import Flush, Flushed
from ftrain.snapshot.protocol.schedule import Wish

STEP_S, STEPS = 0.1, 2000


def train(round_s, **options):
    """Simulate back-to-back parity rounds; returns the lags, the time waited and the messages."""
    config = SnapshotConfig(**options)
    lag, lags, messages = ParityLag(config), [], []
    now_s = waited_s = 0.0
    protected, encoding, done_s = -1, 0, round_s(0)
    for step in range(STEPS):
        now_s += STEP_S
        required = lag.required_step(step)
        began_s, deadline_s = now_s, now_s + lag.timeout_s(now_s)
        while True:
            behind = required is not None and protected < required
            if done_s > (deadline_s if behind else now_s):
                break
            now_s = max(now_s, done_s)
            protected, encoding = encoding, step - step % config.fixed_steps
            done_s += round_s(step)
        now_s = deadline_s if behind else now_s
        waited_s += now_s - began_s
        messages.append(lag.record(now_s, step, protected if behind else None))
        lags.append(step + 1 - max(protected, 0))
    return lags, waited_s, list(filter(None, messages))


@pytest.mark.parametrize(
    ("round_s", "options"), [(0.09, {}), (0.9, {"every_steps": 10}), (50, {"parity_lag_max": 0})]
)
def test_no_wait_within_the_bound(round_s, options):
    assert train(lambda _: round_s, **options)[1:] == (0, [])


def test_a_slow_first_round_is_waited_for():
    lags, waited_s, messages = train(lambda step: 0.05 if step else 4)
    assert (max(lags), messages) == (3, [])
    assert waited_s == pytest.approx(3.65)


def test_parity_that_never_comes_costs_one_wait_and_warns_every_minute():
    _, waited_s, messages = train(lambda _: float("inf"))
    assert waited_s == pytest.approx(SnapshotConfig().parity_wait_s_max)
    assert ["no snapshot has parity yet" in text for text in messages] == [True] * 4


@pytest.mark.parametrize("round_s", [0.25, 0.5, 3])
def test_slow_parity_costs_a_bounded_share_unless_the_user_allows_more(round_s):
    _, waited_s, messages = train(lambda _: round_s, parity_wait_share_max=0.1)
    assert waited_s <= 10 + 0.1 * (STEPS * STEP_S + waited_s)
    assert "parity covers only step" in messages[0]
    lags, _, messages = train(lambda _: round_s, parity_wait_share_max=1)
    assert (max(lags), messages) == (3, [])


def test_the_bound_holds_again_after_parity_catches_up():
    lags, _, messages = train(lambda step: {0: 30, 1500: 2}.get(step, 0.05))
    assert max(lags[:300]) > 100
    assert max(lags[300:]) == 3
    assert ["caught up" in text for text in messages] == [False, True]


@contextmanager
def polling(client):
    """Read the manager's messages, as a rank's capture thread does."""
    stop = threading.Event()

    def poll():
        while not stop.wait(0.005):
            client.poll()

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield client
    finally:
        stop.set()
        thread.join()


def test_a_rank_waits_until_parity_arrives_or_its_manager_dies(tmp_path):
    with ParityNodes(tmp_path, 2) as world:
        world.join()
        world.protect(1)
        with polling(world.ranks[1].client) as client:
            world.ranks[1].capture(2)
            until(lambda: client.wait_for_parity(2, 0.01) == 1)
            world.ranks[0].capture(2)
            assert client.wait_for_parity(2, 60) is None
            assert client.wait_for_parity(9, 0) is None  # there is no newer snapshot to wait for
            world.ranks[1].capture(3)
            assert client.wait_for_parity(3, 0.01) == 2
            world.managers[1].kill()
            assert client.wait_for_parity(3, 60) is None


def test_replicated_state_is_never_waited_for(tmp_path):
    with ParityNodes(tmp_path, 2) as world:
        world.ranks = {n: Rank(world.managers[n], n, world_size=2) for n in range(2)}
        world.capture(1)
        world.managers[1].newest_committed(world.version(1))
        world.ranks[1].capture(2)
        assert world.ranks[1].client.wait_for_parity(2, 0) is None


def test_parity_and_checkpoint_threads_keep_their_cpu_share(tmp_path):
    with ParityNodes(tmp_path, 2) as world:
        world.join()
        world.protect(1)
        manager = world.managers[0]
        manager.link.send(Flush(world.version(1), 1))
        manager.expect(Flushed)
        threads = map(int, os.listdir(f"/proc/{manager.process.pid}/task"))
        assert {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads} == {os.nice(0)}


def test_a_lean_rank_gets_parity_for_a_snapshot_that_the_schedule_had_left_out(tmp_path):
    with ParityNodes(tmp_path, 2) as world:
        world.join()
        world.protect(1)
        with polling(world.ranks[1].client) as client:
            until(lambda: world.ranks[0].client.wish(Wish(1, 10, 100, from_step=5)))
            until(lambda: client.schedule_status.schedule is not None)
            world.capture(15)
            world.managers[0].newest_committed(world.version(15))
            until(lambda: client.wait_for_parity(15, 0.2) == 1)
            until(lambda: client.wish(Wish(1, 10, 0, from_step=20)))
            assert client.wait_for_parity(15, 60) is None


def test_a_snapshot_that_asks_for_parity_gets_it_within_the_interval(tmp_path):
    with ParityNodes(tmp_path, 2) as world:
        world.join()
        world.protect(1)
        with polling(world.ranks[1].client) as client:
            until(lambda: world.ranks[0].client.wish(Wish(1, 10, 100, from_step=5)))
            until(lambda: client.schedule_status.schedule is not None)
            for rank in world.ranks.values():
                rank.client.parity_wanted = 20
            for step, protected in ((15, 1), (20, 20), (25, 20)):
                world.capture(step)
                world.managers[0].newest_committed(world.version(step))
                assert client.wait_for_parity(protected, 60) is None
                if protected < step:
                    assert client.wait_for_parity(step, 0.3) == protected
