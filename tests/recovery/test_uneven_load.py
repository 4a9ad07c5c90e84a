"""A rank is slow only if it takes longer for the same work."""

import pytest
from test_diagnosis_rules import SEEDS, Job


def loads(**by_rank):
    return {"received_bytes": lambda row: 1e6 * by_rank.get(f"r{row.rank}", 1)}


def found(job):
    return [(one.syndrome, one.ranks) for one in job.verdicts]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_rank_that_receives_correspondingly_more_has_an_uneven_load(seed):
    job = Job(ranks=3 + seed % 5, seed=seed)
    load = job.chance.choice((2, 3, 5))
    share = job.chance.choice((0.5, 1))  # of the step, that depends on the load
    job.train(100, compute={1: 0.1 * (1 + share * (load - 1))}, **loads(r1=load))
    assert found(job) == [("uneven_load", (1,))]
    assert job.only().evidence["load_ratio"] == load
    job.train(40, **loads())
    assert job.losses[-1].ended
    lost_s = sum(one.lost_s for one in job.losses)
    assert lost_s == pytest.approx(10 * share * (load - 1), rel=0.1)


@pytest.mark.parametrize("load", [0.5, 1, 1.1, 1.5])
def test_a_rank_that_is_slower_than_its_load_explains_is_slow(load):
    job = Job()
    job.train(50, compute={1: 0.3}, **loads(r1=load))
    assert found(job) == [("noncommunication_slow", (1,))]


def test_a_loaded_rank_that_becomes_slow_is_named_as_slow():
    job = Job()
    job.train(30, compute={1: 0.2}, **loads(r1=2))
    job.train(30, compute={1: 0.6}, **loads(r1=2))
    assert found(job) == [("uneven_load", (1,)), ("noncommunication_slow", (1,))]


def test_a_rank_without_peers_is_compared_with_its_own_earlier_load():
    job, own_role = Job(), {"role": lambda row: row.rank}
    job.train(30, **own_role, **loads())
    job.train(30, compute={2: 0.3}, **own_role, **loads(r2=3))
    assert found(job) == [("uneven_load", (2,))]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_load_that_is_uneven_in_some_steps_is_no_intermittent_straggler(seed):
    job = Job(seed=seed)
    for _ in range(300):
        load = job.chance.choice((1, 1, 4))
        job.train(1, compute={2: 0.1 * load}, **loads(r2=load))
    assert ("noncommunication_slow", (2,)) not in found(job)


def test_a_load_that_comes_back_is_notified_only_once():
    job = Job()
    for _ in range(2):
        job.train(30, compute={1: 0.3}, **loads(r1=3))
        job.train(60, **loads())
    assert [one.notify for one in job.verdicts] == [True, False]
