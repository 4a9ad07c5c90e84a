"""The coordinator's decisions about restores, without a coordinator."""

from dataclasses import replace

import pytest
from test_checkfree_plan import memory as pipeline_memory

from ftrain.comms.protocol.messages import (
    Formation,
    Held,
    NodePlace,
    NodeReport,
    NodeState,
    RankFailure,
    RoundId,
    Share,
    VersionId,
)
from ftrain.configs.schema import RecoveryConfig
from ftrain.recovery.protocol.membership.effects import Form, PlanHandover
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.planner import Memory, plan_restore
from ftrain.recovery.protocol.restart_check import with_step_to_repeat
from ftrain.recovery.protocol.restore_policy import RestorePolicy

PLACE = NodePlace(0, 1, 0, 1, "", "")
CHECKPOINTS = [DurableVersion(1, step, f"1/{step}.json", 1, 1) for step in (20, 10)]


def new_policy(**config):
    return RestorePolicy(RecoveryConfig(**config), lambda problems: " & ".join(problems))


def report(node=0, snapshots=(), epoch=1, **fields):
    held = tuple(Held(VersionId(1, s), 0, "", (Share("0", 0, 0, 1),), True, -1) for s in snapshots)
    return NodeReport(node, 1, 1, epoch, NodeState.STOPPED, 1, "", "", **{"held": held, **fields})


def decide(policy, epoch=2, snapshots=(), checkpoints=CHECKPOINTS, problems=()):
    form = Form(epoch, (PLACE,), (report(snapshots=snapshots),), restarts=1, reached=30)
    return policy.decide(form, checkpoints, problems, step_s=1.0)


def fail(policy, decision, kind, epoch=2, reported_in=None, step=-1):
    failure = RankFailure(0, kind, "the cause", 1, step=step)
    formation = Formation(epoch, (PLACE,), "", 1, decision.plan, 1)
    return policy.on_failures(formation, report(epoch=reported_in or epoch, failures=(failure,)))


def source(decision):
    return decision.plan.level, decision.plan.version and decision.plan.version.step


def test_a_new_run_starts_at_step_0_but_one_with_unusable_checkpoints_does_not():
    new = decide(new_policy(), checkpoints=[])
    assert (source(new), new.error, new.warnings) == (("fresh", None), "", ())
    assert decide(new_policy(), checkpoints=[], problems=("a", "b")).error == "a & b"


def test_each_failed_restore_leads_to_the_next_source_and_at_last_to_an_error():
    policy = new_policy()
    for epoch, expected in enumerate([("memory", 30), ("durable", 20), ("durable", 10)], 2):
        decision = decide(policy, epoch, snapshots=[30])
        assert (source(decision), decision.error) == (expected, "")
        (warning,) = fail(policy, decision, "restore", epoch)
        assert "damaged" in warning
        assert warning.endswith("the cause")
        assert fail(policy, decision, "restore", epoch) == []  # agents repeat their reports
    error = decide(policy, 5, snapshots=[30]).error
    assert "step 20" in error
    assert "step 10" in error


@pytest.mark.parametrize(("kind", "reported_in"), [("signal", 2), ("restore", 1), ("loss", 1)])
def test_other_failures_and_those_of_earlier_generations_rule_nothing_out(kind, reported_in):
    policy = new_policy()
    assert fail(policy, decide(policy), kind, reported_in=reported_in) == []
    assert policy.on_failures(None, report(failures=(RankFailure(0, kind, "", 1),))) == []
    assert source(decide(policy, 3)) == ("durable", 20)


def test_a_non_finite_loss_rolls_back_until_it_repeats_at_the_same_step():
    policy = new_policy()
    (warning,) = fail(policy, decide(policy), "loss", step=21)
    assert "older" in warning
    older = decide(policy, 3)
    assert (source(older), older.unusable) == (("durable", 10), ())
    assert fail(policy, older, "loss", epoch=3, step=21) == []
    newest = decide(policy, 4)
    assert (source(newest), newest.plan.trusted) == (("durable", 20), True)
    assert (len(newest.warnings), decide(policy, 5).warnings) == (1, ())


def test_unusable_checkpoints_are_reported_when_the_list_changes_and_a_checkpoint_is_restored():
    policy = new_policy()
    assert not policy.should_report_unusable(decide(policy, snapshots=[30], problems=("a",)))
    lists = [(), ("a",), ("a",), (), ("a",), ("a", "b")]
    reported = [policy.should_report_unusable(decide(policy, problems=one)) for one in lists]
    assert reported == [False, True, False, False, False, True]


def test_a_replaced_node_is_read_only_if_no_member_has_the_snapshot():
    donor = replace(PLACE, node=1)
    for own, donors in (([], (donor,)), ([30], ())):
        form = Form(2, (PLACE,), (report(0, own), report(1, [30])), 1, 30, (donor,))
        decision = new_policy().decide(form, CHECKPOINTS, (), 1.0)
        assert (source(decision), decision.donors) == (("memory", 30), donors)


def test_checkfree_is_announced_and_remembered_or_ends_the_job():
    def after_losing(*nodes):
        policy, memory = new_policy(checkfree=True), pipeline_memory(nodes)
        reports = tuple(report(node, held=tuple(held)) for node, held in memory.held.items())
        return policy, policy.decide(Form(2, memory.places, reports, 1, 30), [], (), 1.0)

    policy, rebuilt = after_losing(1)
    assert (source(rebuilt), rebuilt.error) == (("checkfree", 30), "")
    assert ["stage 1" in warning for warning in rebuilt.warnings] == [True]
    later = replace(rebuilt.plan, level="memory", version=VersionId(2, 30), stages=())
    assert policy.rebuilds.take(later) == rebuilt.plan.stages
    _, stuck = after_losing(1, 2)
    assert "adjacent stages 1 and 2" in stuck.error
    assert stuck.warnings == ()


def test_a_resize_does_not_save_a_snapshot_that_failed_to_restore():
    policy, request = new_policy(), PlanHandover(3, (0,), (report(snapshots=[30]),))
    assert policy.decide_handover(request, CHECKPOINTS)[0].version == VersionId(1, 30)
    fail(policy, decide(policy, snapshots=[30]), "restore")
    handover, _ = policy.decide_handover(request, CHECKPOINTS)
    assert (handover.version, handover.checkpoint) == (None, VersionId(1, 20))


@pytest.mark.parametrize(
    ("snapshots", "checkpoint", "kind", "end", "config", "expected"),
    [
        ([28, 29, 30], 20, "signal", 99, {}, 29),
        ([26, 30], 20, "stall", 99, {}, 26),  # with gradient accumulation
        ([30], 20, "signal", 99, {}, 30),
        ([29, 30], 30, "signal", 99, {}, 30),  # never behind a checkpoint
        ([29, 30], 20, "signal", 30, {}, 30),  # the run is complete
        ([29, 30], 20, "desync", 99, {}, 30),
        ([29, 30], 20, "signal", 99, {"check": "off"}, 30),
    ],
)
def test_the_restart_check_goes_back_one_snapshot(
    snapshots, checkpoint, kind, end, config, expected
):
    recorded = 26 if 26 in snapshots else 29
    form = Form(2, (PLACE,), (report(snapshots=snapshots, recorded_update=recorded),), 1, 30)
    checkpoints = [DurableVersion(1, checkpoint, "", 1, 1)]
    failures = [RankFailure(0, kind, "", 1)]
    plan = new_policy(**config).decide(form, checkpoints, (), 1.0, failures, end).plan
    assert (plan.level, plan.version.step, plan.check_steps) == ("memory", expected, 30 - expected)
    assert bool(plan.unchecked) == (kind == "desync" or bool(config))


@pytest.mark.parametrize(
    ("snapshots", "recorded", "expected"),
    [
        ([8, 39], [38, 38], 39),  # the snapshots in between were skipped, or not due
        ([35, 39], [35, 31], 35),  # one update of four steps
        ([31, 39], [35, 35], 39),
        ([38, 39], [38, 39], 39),  # a later update is repeated anyway
        ([38, 39], [-1, 38], 38),  # a spare has no fingerprints
        ([38, 39], [-1, -1], 39),
    ],
)
def test_the_restart_check_costs_at_most_one_update(snapshots, recorded, expected):
    reports = tuple(
        report(node, snapshots * (node == 0), recorded_update=step)
        for node, step in enumerate(recorded)
    )
    places = PLACE, replace(PLACE, node=1, first_rank=1, local_world=0)
    plan = new_policy().decide(Form(2, places, reports, 1, 39), [], (), 1.0, (), 99).plan
    assert (plan.version.step, plan.check_steps) == (expected, 39 - expected)


@pytest.mark.parametrize(("ranks", "expected"), [(1, 29), (2, 30)])
def test_the_restart_check_adds_to_a_lost_update_only_without_survivors(ranks, expected):
    held = tuple(
        Held(VersionId(1, step), rank, "", (Share(str(rank), 0, 0, 1),), True, -1)
        for step in (29, 30)
        for rank in range(ranks)
    )
    reports = (report(held=held, kept_max=31, recorded_update=29),)
    form = Form(2, (replace(PLACE, local_world=ranks),), reports, 1, 31)
    assert new_policy().decide(form, [], (), 1.0, (), 99).plan.version.step == expected


@pytest.mark.parametrize(("bad", "expected"), [(29, 30), (30, 29)])
def test_the_restart_check_adds_no_second_snapshot_to_one_that_was_bad(bad, expected):
    policy = new_policy()
    policy.bad_versions.withdraw([VersionId(1, bad)])
    form = Form(2, (PLACE,), (report(snapshots=[28, 29, 30], recorded_update=29),), 1, 30)
    assert policy.decide(form, CHECKPOINTS, (), 1.0, (), 99).plan.version.step == expected


@pytest.mark.parametrize(("snapshots", "expected"), [([29, 30], 30), ([28, 29, 30], 29)])
def test_the_restart_check_leaves_a_slot_beside_the_one_that_parity_keeps(snapshots, expected):
    memory = Memory((PLACE,), {0: report(snapshots=snapshots).held})
    plan = replace(plan_restore(memory, None), round=RoundId(1, 7))
    older = with_step_to_repeat(
        plan, memory, 29, lambda out: plan_restore(memory, None, frozenset(out))
    )
    assert (older.version.step, older.round) == (expected, plan.round)
