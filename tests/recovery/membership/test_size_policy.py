"""The policy that chooses an elastic job's size, and what no policy can do."""

from __future__ import annotations

from coordinated_job import Job

from ftrain.comms.protocol.messages import Order
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.records import SizeState
from ftrain.recovery.protocol.membership.sizing import (
    AwaitFirstNodes,
    KeepSize,
    LastCall,
    Resize,
    Supply,
    TooFew,
)

SIZES = SizeState()


def two_to_four(kind=ElasticSize, **settings):
    return kind(ElasticPolicy(nodes_min=2, last_call_ticks=3, timeout_ticks=10, **settings), 4)


def wait(policy, ticks):
    for _ in range(ticks):
        policy.tick()


def test_a_lost_member_is_waited_for_but_a_drained_one_is_not():
    policy = two_to_four()
    assert policy.choose(SIZES, Supply(last_size=4, admitted=3)) == Resize(3)
    lost = Supply(last_size=4, admitted=3, member_lost=True)
    assert policy.choose(SIZES, lost) == LastCall(3, 4, 3)
    wait(policy, 3)
    assert policy.choose(SIZES, lost) == Resize(3)
    policy.granted()
    assert policy.choose(SIZES, lost) == LastCall(3, 4, 3)


def test_too_few_nodes_save_before_their_time_is_over():
    policy, alone = two_to_four(), Supply(last_size=2, admitted=1)
    assert policy.choose(SIZES, alone) == TooFew(1, 2, 10, save=False)
    wait(policy, 3)
    assert policy.choose(SIZES, alone) == TooFew(1, 2, 7, save=True)


def test_nodes_that_may_still_come_are_waited_for():
    policy = two_to_four()
    checking = Supply(last_size=3, admitted=3, checking=True)
    assert policy.choose(SIZES, checking) == LastCall(3, 4, None)
    assert policy.choose(SIZES, Supply(last_size=0, admitted=4, unheard=(1,))) == AwaitFirstNodes()


def test_only_allowed_and_unpinned_sizes_are_used():
    policy = two_to_four(sizes=(2, 4))
    assert [policy.size_for(SIZES, nodes) for nodes in (2, 3, 4, 5)] == [2, 2, 4, 4]
    assert policy.limits(SizeState(proven=2, pinned="it can't run on 4 nodes")) == (2, 2)


def test_growth_waits_for_the_last_call_unless_it_fills_the_job():
    policy = two_to_four()
    assert policy.is_growth_due(SIZES, 2, 2, trains=True)
    assert not policy.is_growth_due(SIZES, 2, 1, trains=True)
    wait(policy, 3)
    assert policy.is_growth_due(SIZES, 2, 1, trains=True)


def test_postponed_growth_keeps_the_size_for_a_while():
    policy, more = two_to_four(), Supply(last_size=2, admitted=4)
    policy.postpone_growth()
    assert (policy.may_grow(SIZES, 2), policy.choose(SIZES, more)) == (False, KeepSize())
    wait(policy, 10)
    assert (policy.may_grow(SIZES, 2), policy.choose(SIZES, more)) == (True, Resize(4))


def test_ranks_that_train_pause_first_however_hasty_the_policy_is():
    class Hasty(ElasticSize):
        def is_growth_due(self, sizes, size, newcomers, *, trains):
            return True

    job = Job(nodes=4, sizing=two_to_four(Hasty))
    job.say(0, 1)
    job.tick(3)
    job.run()
    job.tick()
    assert job.order is Order.PAUSE
