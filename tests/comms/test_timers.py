"""Aligned timers and batches of ticks, on a clock that jumps to the next timer."""

import asyncio

import pytest
from jumping_loop import run_jumping

from ftrain.comms.timers import Ticker, sleep_aligned


def now_s():
    return round(asyncio.get_running_loop().time(), 3)


@pytest.mark.parametrize(("start_s", "first_s"), [(100.0, 100.5), (100.2, 100.5), (100.3, 101.0)])
def test_loops_wake_at_multiples_of_their_period_whatever_their_work_takes(start_s, first_s):
    async def loop():
        woke = []
        for _ in range(3):
            await sleep_aligned(0.5)
            woke.append(now_s())
            await asyncio.sleep(0.07)
        return woke

    assert run_jumping(loop(), start_s) == [first_s, first_s + 0.5, first_s + 1]


def test_batches_add_up_to_the_time():
    async def wait():
        ticker = Ticker(0.05)
        return [(await ticker.wait(batch), now_s()) for batch in (1, 10, 10, 1, 0)]

    expected = [(1, 100.15), (7, 100.5), (10, 101.0), (1, 101.05), (1, 101.1)]
    assert run_jumping(wait(), 100.1) == expected


def test_a_batch_can_be_taken_in_parts_and_ended_early():
    async def wait():
        ticker = Ticker(0.05)
        assert ticker.take_due() == 0
        waiting = asyncio.create_task(ticker.wait(10))
        await asyncio.sleep(0.12)
        assert (ticker.take_due(), ticker.take_due()) == (2, 0)
        await asyncio.sleep(0.05)
        ticker.hurry()
        ticker.hurry()
        return await waiting, now_s()

    assert run_jumping(wait(), 100.0) == (2, 100.2)


@pytest.mark.parametrize("batch", [1, 10])
def test_a_process_that_was_stopped_gets_no_more_ticks_than_it_waited_for(batch):
    async def wait():
        ticker = Ticker(0.05)
        waiting = asyncio.create_task(ticker.wait(batch))
        await asyncio.sleep(0)
        asyncio.get_running_loop().now_s += 60
        due = ticker.take_due()
        ticker.hurry()
        return due + await waiting

    assert run_jumping(wait(), 100.0) == batch
