"""Which launches resume a checkpoint that lacks a pipeline stage."""

import pytest

from ftrain.comms.protocol.messages import NodePlace, StageRebuild
from ftrain.configs.schema import RecoveryConfig
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.restore_policy import RestorePolicy

STAGES = (StageRebuild(1, (0, 2)),)
INCOMPLETE, COMPLETE = DurableVersion(2, 20, "b", 3, 1, STAGES), DurableVersion(1, 10, "a", 3, 1)


def decide(checkpoints, ranks=3, **settings):
    form = Form(3, tuple(NodePlace(n, 1, n, 1, "", "") for n in range(ranks)), (), 0)
    return RestorePolicy(RecoveryConfig(**settings), "; ".join).decide(form, checkpoints, (), 1.0)


@pytest.mark.parametrize(("steps_max", "step", "stages"), [(0, 20, STAGES), (10, 10, ())])
def test_checkfree_rebuilds_unless_an_exact_checkpoint_is_near(steps_max, step, stages):
    plan = decide([INCOMPLETE, COMPLETE], checkfree=True, rollback_steps_max=steps_max).plan
    assert (plan.version.step, plan.stages) == (step, stages)


@pytest.mark.parametrize("launch", [{}, {"checkfree": True, "ranks": 6}])
def test_other_launches_take_the_complete_one_and_never_start_over(launch):
    decision = decide([INCOMPLETE, COMPLETE], **launch)
    assert (decision.plan.version.step, decision.plan.stages) == (10, ())
    assert "step 20 is incomplete: it lacks stage 1" in decision.unusable[0]
    assert "step 20 is incomplete" in decide([INCOMPLETE], **launch).error
