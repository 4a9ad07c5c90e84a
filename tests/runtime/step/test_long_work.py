"""A snapshot comes before work that a stop can't wait for, and before no other."""

import torch.distributed as dist

from ftrain.runtime.state import long_work
from ftrain.runtime.state.long_work import LongWork


def rank(generation=1):
    work = LongWork()
    work.begin_generation(generation, grace_s=40)
    return work


def test_work_is_short_only_once_that_is_known():
    work = rank()
    assert not work.is_short("evaluate")
    work.done("evaluate", 10, 9.9)
    assert work.is_short("evaluate")
    assert not work.is_short("save")
    work.done("evaluate", 20, 10.0)
    for step in range(30, 190, 10):
        assert not work.is_short("evaluate")
        work.done("evaluate", step, 1.0)
    assert work.is_short("evaluate")


def test_long_work_is_foreseen_from_its_third_time_until_it_stays_away():
    work = rank()
    work.done("evaluate", 99, 60)
    assert not work.expected
    work.done("evaluate", 199, 60)
    work.done("log", 200, 0.1)
    work.done("log", 201, 0.1)
    assert [step for step in range(999) if work.is_expected(step, 1)] == [299, 399]
    # With 8 steps in an update, the snapshot is that of the update before.
    assert [step for step in range(0, 999, 8) if work.is_expected(step, 8)] == [296, 392]
    restarted = rank(2)
    restarted.load(work.state())
    assert restarted.expected == work.expected


def test_ranks_learn_of_each_others_work(monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(long_work, "group_store", lambda: (store, 3))
    first, second, waiting = rank(), rank(), rank()
    waiting.done("evaluate", 10, 0.0)
    for step in (10, 20):
        first.done("evaluate", step, 60)
        second.done("evaluate", step, 60)
        second.done("save", 2 * step, 60)
    for one in (first, second, waiting):
        one.catch_up()
        assert sorted(one.expected) == [30, 40, 60, 80]
        assert not one.is_short("evaluate")


def test_a_name_for_each_step_takes_bounded_memory():
    work = rank()
    for step in range(1000):
        work.done(f"long {step}", step, 60)
        work.done(f"short {step}", step, 0)
    assert len(work.state()) == sum(work.is_short(f"short {step}") for step in range(1000)) == 64
