"""Finds the cause of a failed step by replaying it, and decides how the job goes on.

======================================  ===================  ===================================
The step                                Cause                Decision
======================================  ===================  ===================================
is clean on replay                      a transient fault    continue; a strike for the node
fails again, and is clean on a spare    the node             continue; the node stays quarantined
fails again, also on a spare if any     the batch or model   skip it if the budget allows, or stop
======================================  ===================  ===================================

A lasting spike or overflow is not replayed.  It leads to a rewind (rewind.py), as do bad batches in
a row.

A loop that fetches its own batches runs its body in a skipped step.  If the body fails there, a
single skip is tried without it, which suits a loop that picks its batch by the step's number.

The first replay takes a snapshot before the failed update, and whatever follows starts from that.

Only the step's own result moves a replay on.  Any other failure leaves the state as it is, so the
next generation replays the same step.  Every replay and every skip counts towards a limit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ftrain.comms.protocol.messages import (
    FailedUpdate,
    FailureKind,
    NodePlace,
    RankFailure,
    RestorePlan,
    Skip,
)
from ftrain.configs.schema import NumericsConfig
from ftrain.recovery.protocol import rewind
from ftrain.recovery.protocol.membership.replay import (
    Action,
    Decision,
    FailedStep,
    GoingBack,
    Nodes,
    Replay,
    ReplayState,
    Ruling,
)
from ftrain.recovery.protocol.membership.roster import Trouble, is_consequence, ranks_to_nodes

SKIP_WINDOW_STEPS = 1000  # in which `numerics.skips_max` holds
SKIPS_IN_ROW_MAX = 2
REPLAY_WINDOW_STEPS = 100
REPLAYS_MAX = 10  # in that window, apart from those that led to a skip
_RAISED = (FailureKind.EXCEPTION, FailureKind.CUDA_OOM)
_LASTING = (FailureKind.SPIKE, FailureKind.OVERFLOW)
_BY_HAND = "go back with `ftrain checkpoints rollback RUN --step N [--skip A:B]`"
_FETCH_ONLY = "After the loop has fetched its batch, add `if session.skipping: continue`"
_ONLY_DATA = "With Session(data=), a skip leaves out no batch that the loop fetches besides"
_OWN_CURSOR = (
    "Choose the batch by `step`, a global RNG or an integer in session.state, and not by a count "
    "of updates"
)


@dataclass(frozen=True, slots=True)
class NumericsRules:
    """The :class:`ReplayRules` of a job.

    ``in_fleet``: it is one of several replica groups.  The others have moved on, so it can't
    repeat a step as it was, and it can't skip one alone.
    """

    config: NumericsConfig
    in_fleet: bool = False
    extent: Callable[[], rewind.RunExtent] = rewind.RunExtent

    def hear(
        self,
        state: ReplayState,
        epoch: int,
        failures: Sequence[RankFailure],
        places: Sequence[NodePlace],
    ) -> ReplayState:
        """See :meth:`ReplayRules.hear`."""
        # A bad loss soon after a restore has an older snapshot tried first (bad_versions.py).
        if any(f.kind == FailureKind.LOSS for f in failures) or Trouble(tuple(failures)).mistakes():
            return replace(state, heard=None)
        heard = state.heard if state.heard and state.heard.epoch == epoch else None
        node_of = ranks_to_nodes(places)
        for failure in failures:
            if self._replays(failure, state) and failure.rank in node_of:
                node = node_of[failure.rank]
                origins = (node,) if _is_origin(failure) else ()
                brief = replace(failure, traceback="")
                heard = _joined(heard, FailedStep(epoch, brief, node, len(places), origins))
        return replace(state, heard=heard)

    def progress(self, state: ReplayState, sound_step: int, nodes: Nodes) -> Ruling:
        """See :meth:`ReplayRules.progress`."""
        replay = state.replay
        if replay is None or sound_step <= replay.failed.step:
            return Ruling(state)
        state, failed = replace(state, replay=None), replay.failed
        if failed.nodes != len(nodes.members):  # the step had other samples: it proves nothing
            return Ruling(state)
        if replay.replaced >= 0 and replay.replaced not in nodes.members:
            text = f"is clean on a spare: node {replay.replaced} is at fault and stays quarantined"
            return _ruling(state, Action.NODE, failed, text, node=replay.replaced, confirmed=True)
        text = "is clean on replay: the fault was transient"
        if failed.origin >= 0:
            nodes.quarantine.strike(failed.origin, failed.epoch)
            text += f", and counts against node {failed.origin}"
        return _ruling(state, Action.TRANSIENT, failed, text)

    def judge(self, state: ReplayState, nodes: Nodes) -> Ruling:
        """See :meth:`ReplayRules.judge`."""
        failed = state.heard
        if failed is None:
            return Ruling(state)
        earlier = self.progress(replace(state, heard=None), failed.step, nodes)
        ruling = self._judge(earlier.state, failed, nodes)
        return Ruling(ruling.state, earlier.decisions + ruling.decisions)

    def skipping_would_help(self, failure: RankFailure) -> bool:
        """Whether ``numerics=skip``, which this job lacks, would leave out the failed batch."""
        if self.config.skips_max or failure.kind not in _RAISED:
            return False
        skipping = replace(self, config=replace(self.config, enabled=True, skips_max=1))
        in_skip = failure.update is not None and (failure.update.skipped or failure.update.repeated)
        return not in_skip and skipping._replays(failure, ReplayState())

    def _replays(self, failure: RankFailure, state: ReplayState) -> bool:
        # An error that can pass says nothing about the batch, however often it comes back.
        if failure.step < 0 or is_consequence(failure) or failure.transient:
            return False
        update = failure.update
        if update is not None and failure.kind in _RAISED and (update.skipped or update.repeated):
            return True  # also for a rollback's skip, whatever the settings are
        if not self.config.enabled:
            return False
        if failure.kind in (FailureKind.NON_FINITE, *_LASTING):
            return True
        skippable = self.config.skips_max > 0 and not self.in_fleet and update is not None
        return skippable and failure.kind in _RAISED

    def _judge(self, state: ReplayState, failed: FailedStep, nodes: Nodes) -> Ruling:
        if self.in_fleet:
            why = "failed, and a replica group can't replay or skip a step"
            return _stop(state, failed, why, "Run again: if the step fails again, fix its batch")
        if (kind := failed.failure.kind) in _LASTING:
            if state.replay is not None and state.replay.replaced not in (-1, *nodes.members):
                nodes.quarantine.take_back(state.replay.replaced, f"a lasting {kind} came first")
            return self._rewind(state, failed, failed.step, f"begins a lasting {kind}")
        if (ruling := _judge_skip(state, failed)) is not None:
            return ruling
        replay, origin = state.replay, failed.origin
        again = replay is not None and _is_same(replay.failed, failed)
        on_spare = replay is not None and replay.replaced not in (-1, *nodes.members)
        if replay is not None and on_spare:
            nodes.quarantine.take_back(replay.replaced, f"step {failed.step} fails without it too")
        if replay is not None and again:
            failed = _with_longer_update(failed, replay.failed)
        if again and on_spare:
            return self._blame_batch(state, failed, "")
        if replay is not None and again and not failed.origins and replay.failed.origins:
            failed = replace(replay.failed, epoch=failed.epoch)  # its rank was not heard this time
            origin = failed.origin
        recent = tuple(s for s in state.replayed if s > failed.step - REPLAY_WINDOW_STEPS)
        if len(recent) >= REPLAYS_MAX:
            why = f"failed after {len(recent)} replays within {REPLAY_WINDOW_STEPS} steps"
            ways = "The model is unstable or the hardware is faulty: check the nodes, or "
            return _stop(state, failed, why, ways + _BY_HAND)
        following = replace(state, replayed=(*recent, failed.step), check_until=failed.step)
        refusal = "the fault has no single node as its origin"
        if origin in nodes.members and (again or nodes.quarantine.on_last_strike(origin)):
            trial_step = failed.step if kind in _RAISED else -1
            refusal = nodes.set_aside(origin, f"step {failed.step} failed on it", trial_step)
        if not refusal:
            text = f"failed{' again' * again}: replaying it with a spare for node {origin}"
            return _ruling(
                replace(following, replay=Replay(failed, origin)), Action.SPARE, failed, text
            )
        if again:
            return self._blame_batch(state, failed, refusal)
        text = "failed: replaying it to find the cause"
        return _ruling(replace(following, replay=Replay(failed)), Action.REPLAY, failed, text)

    def _blame_batch(self, state: ReplayState, failed: FailedStep, no_spare: str) -> Ruling:
        """The step fails every time; ``no_spare``: why it was not tried on a spare."""
        update, confirmed = failed.failure.update, not no_spare
        if update is not None and update.skipped:
            why = "is skipped, but its batch can't be consumed, because the loop's body fails"
            return _withdraw(state, failed, why, _FETCH_ONLY, _covering(state.skips, failed.step))
        skip = replace(update.steps if update is not None else Skip(failed.step), runs_body=True)
        why = "fails on a spare too, so the cause is its batch or the model"
        if no_spare:
            why = (
                "fails again on replay, so the cause is its batch or the model (no spare could "
                f"rule out the hardware: {no_spare})"
            )
        row = state.row if state.row and skip.step <= _end(state.row[-1]) else ()
        recent = sum(0 <= skip.step - one.step < SKIP_WINDOW_STEPS for one in state.skips)
        if len(row) >= SKIPS_IN_ROW_MAX and not all(one.runs_body for one in row):
            why = (
                f"fails too: the batch of step {row[0].step} can't be consumed, because the loop's "
                "body fails on it, so it has probably come again"
            )
            return _withdraw(state, failed, why, _FETCH_ONLY, row)
        if len(row) >= SKIPS_IN_ROW_MAX and self.config.rewinds_max:
            why = f"is the last of {len(row) + 1} batches in a row that fail"
            return self._rewind(replace(state, row=row), failed, row[0].step, why)
        if len(row) >= SKIPS_IN_ROW_MAX:  # these batches were not at fault
            state = replace(state, skips=tuple(one for one in state.skips if one not in row))
            why = (
                f"is the last of {len(row) + 1} batches in a row that fail, so the script or the "
                "state is at fault, and none of them is skipped"
            )
            ways = f"Fix the script, or {_BY_HAND}. {_ONLY_DATA}"
            return _stop(state, failed, why, ways, withdrawn=row)
        if _covering(state.skips, failed.step):
            return _stop(state, failed, "fails although it is skipped", "Fix the script")
        # Without ftrain, the framework would have left this update out and continued.
        allowed = update is not None and update.dropped and not self.config.skips_max
        if recent >= self.config.skips_max and not allowed:
            ways = "launch with numerics=skip to leave the batch out"
            if limit := self.config.skips_max:
                why += f"; numerics.skips_max={limit} in {SKIP_WINDOW_STEPS} steps is used up"
                ways = "raise numerics.skips_max"
            ways = f"Fix the data or the model, {ways}, or {_BY_HAND}"
            return _stop(state, failed, why, ways, confirmed=confirmed)
        state = replace(
            state,
            skips=tuple(sorted((*state.skips, skip))),
            replay=None,
            replayed=tuple(step for step in state.replayed if not skip.step <= step < _end(skip)),
            row=(*row, skip),
            check_until=_end(skip),
        )
        samples = update.samples if update is not None else 0
        what = "it" if skip.count == 1 else f"steps {skip.step} to {_end(skip) - 1}"
        text = f"{why}: skipping {what} on all ranks"
        if failed.failure.samples:
            text += f", since rank {failed.failure.rank} can't load {failed.failure.samples}"
        return _ruling(
            state, Action.SKIP, failed, text, confirmed=confirmed, skip=skip, samples_lost=samples
        )

    def _rewind(self, state: ReplayState, failed: FailedStep, onset: int, why: str) -> Ruling:
        """Go back before ``onset``, or stop there if the budget is used up."""
        update = failed.failure.update or FailedUpdate(Skip(failed.step), 0)
        size, limit = update.steps.count, self.config.rewinds_max
        planned = rewind.plan_rewind(state.rewinds, onset, size, self.extent())
        row = state.row if failed.failure.kind not in _LASTING else ()
        state = replace(state, replay=None, replayed=(), row=(), check_until=-1)
        if planned is None:
            ways = "Launch without numerics=rewind to continue from the newest state"
            return _withdraw(state, failed, f"{why}, and no checkpoint is older", ways, row)
        skip, reason = planned.skip, f"step {failed.step} {why}"
        if rewind.used_budget(state.rewinds, onset, size) >= limit:
            if earlier := rewind.recurring(state.rewinds, onset, size):
                row = tuple(one for one in state.skips if skip.step <= one.step < planned.end)
            back = min(earlier.skip.step, onset) if earlier else skip.step
            state = replace(state, going_back=GoingBack(failed.epoch, back, reason))
            why += f", and numerics.rewinds_max={limit} is used up"
            ways = "Lower the learning rate, fix the data or the script, or raise that limit"
            return _withdraw(state, failed, why, ways, row)
        steps = range(skip.step, planned.end)
        new = sum(not _covering(state.skips, step) for step in steps)
        state = replace(
            state,
            skips=tuple(sorted({*state.skips, skip})),
            rewinds=(*state.rewinds, planned),
            going_back=GoingBack(failed.epoch, skip.step, reason),
        )
        text = f"{why}: rewinding to leave out steps {skip.step} to {planned.end - 1} on all ranks"
        lost = new * update.samples // size
        return _ruling(state, Action.REWIND, failed, text, skip=skip, samples_lost=lost)


def with_replay(plan: RestorePlan, state: ReplayState) -> RestorePlan:
    """The plan, with the steps that its ranks skip and those that they check one by one."""
    restored = plan.version.step if plan.version is not None else 0
    until = state.check_until if state.check_until >= restored else -1
    plan = replace(plan, skips=tuple(sorted({*plan.skips, *state.skips})), replay_until=until)
    if state.replay is None or until < 0:
        return plan
    return replace(plan, replay_from=state.replay.failed.update_start)


def _judge_skip(state: ReplayState, failed: FailedStep) -> Ruling | None:
    """The ruling if the failure shows, without a replay, that a skip has not worked."""
    if (update := failed.failure.update) is None:
        return None
    if update.repeated:
        why = "has the batch of the skipped update before it, so the skip has left nothing out"
        before = _covering(state.skips, update.steps.step - 1)
        return _withdraw(state, failed, why, _OWN_CURSOR, before)
    tried = [one for one in _covering(state.row, failed.step) if one.runs_body]
    if not (update.skipped and tried):
        return None

    def without_body(skips: tuple[Skip, ...]) -> tuple[Skip, ...]:
        return tuple(replace(one, runs_body=False) if one in tried else one for one in skips)

    state = replace(state, skips=without_body(state.skips), row=without_body(state.row))
    text = "is skipped, and the loop's body fails in it: skipping it without the body"
    return _ruling(state, Action.REPLAY, failed, text)


def _end(skip: Skip) -> int:
    return skip.step + skip.count


def _covering(skips: Sequence[Skip], step: int) -> tuple[Skip, ...]:
    return tuple(one for one in skips if one.step <= step < _end(one))


def _is_origin(failure: RankFailure) -> bool:
    return failure.origin or failure.kind in _RAISED


def _is_same(first: FailedStep, second: FailedStep) -> bool:
    return (first.step, first.nodes) == (second.step, second.nodes)


def _with_longer_update(failed: FailedStep, before: FailedStep) -> FailedStep:
    """A rank that was just restarted has not seen how many steps an update has."""
    updates = [one.failure.update for one in (failed, before) if one.failure.update is not None]
    longest = max(updates, key=lambda update: update.steps.count, default=None)
    return replace(failed, failure=replace(failed.failure, update=longest))


def _joined(known: FailedStep | None, new: FailedStep) -> FailedStep:
    """A later step fails only in consequence.  Of one step, an origin's failure tells most."""
    if known is None or new.step < known.step:
        return new
    if new.step > known.step:
        return known
    origins = tuple(sorted({*known.origins, *new.origins}))[:2]  # none, one or several
    return replace(new if origins and not known.origins else known, origins=origins)


def _withdraw(
    state: ReplayState, failed: FailedStep, why: str, ways: str, skips: tuple[Skip, ...]
) -> Ruling:
    """Stop, and take back ``skips``, which did not help."""
    state = replace(state, skips=tuple(one for one in state.skips if one not in skips))
    return _stop(state, failed, why, ways, withdrawn=skips)


def _stop(state: ReplayState, failed: FailedStep, why: str, ways: str, **more: Any) -> Ruling:
    failure = failed.failure
    verb = "raised" if failure.kind in _RAISED else "reports:"
    batch = f" on {failure.update.batch}" if failure.update and failure.update.batch else ""
    text = f"{why}. Rank {failure.rank} (node {failed.node}) {verb} {failure.cause}{batch}. {ways}"
    return _ruling(replace(state, replay=None), Action.STOP, failed, text, **more)


def _ruling(
    state: ReplayState, action: Action, failed: FailedStep, text: str, **more: Any
) -> Ruling:
    failure = failed.failure
    decision = Decision(
        action=action,
        failure=failure.kind,
        step=failed.step,
        epoch=failed.epoch,
        rank=failure.rank,
        cause=failure.cause,
        **{"node": failed.origin, **more},
    )
    return Ruling(state, ((decision, f"step {failed.step} {text}"),))
