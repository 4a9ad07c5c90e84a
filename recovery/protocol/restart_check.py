"""Plans the step that a restart repeats for its check, and combines the ranks' results."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from ftrain.comms.protocol.messages import (
    CheckOutcome,
    FailureKind,
    RankFailure,
    RestartCheck,
    RestoreLevel,
    RestorePlan,
    VersionId,
)
from ftrain.recovery.protocol.planner import Memory
from ftrain.snapshot.protocol.custody import LEAN_SLOTS

# After these, the repeated steps are meant to come out differently.
_WRONG_BEFORE = (
    FailureKind.NON_FINITE,
    FailureKind.SPIKE,
    FailureKind.OVERFLOW,
    FailureKind.CORRUPTION,
    FailureKind.LOSS,
    FailureKind.DESYNC,
)
_SEVERITY = (
    CheckOutcome.EXACT,
    CheckOutcome.RESTORED,
    CheckOutcome.CLOSE,
    CheckOutcome.UNCHECKED,
    CheckOutcome.CHANGED,
    CheckOutcome.DIFFERS,
)


def why_not_comparable(plan: RestorePlan, failures: Iterable[RankFailure]) -> str:
    """Why the steps that ``plan`` repeats need not equal their first run; "" if they must."""
    if plan.stages:
        return "CheckFree is approximate"
    if any(failure.kind in _WRONG_BEFORE for failure in failures):
        return "the first run of the repeated steps may have been wrong"
    return ""


def with_step_to_repeat(
    plan: RestorePlan,
    memory: Memory,
    recorded_update: int,
    plan_without: Callable[[Collection[VersionId]], RestorePlan],
) -> RestorePlan:
    """The plan for the previous snapshot, if ``plan`` repeats no update whose result is known.

    ``recorded_update`` is the first step of the newest such update.  The check goes back only to a
    snapshot of that very step, so it never costs more than one update, however far apart the
    snapshots are.  It never makes a restore come from a slower tier.
    """
    best = plan.version
    if plan.level != RestoreLevel.MEMORY or best is None:
        return plan
    held = {one.version for records in memory.held.values() for one in records}
    previous = max((one for one in held if one < best), default=None)
    if previous is None or previous != VersionId(best.epoch, recorded_update):
        return plan
    if any(one.epoch == best.epoch and one > best for one in held):
        return plan
    if plan.round is not None and not _has_third_slot(memory):
        return plan  # parity holds on to one slot and the restored snapshot to the other
    older = plan_without({one for one in memory.versions if one >= best})
    if older.level != RestoreLevel.MEMORY or older.version != previous:
        return plan
    reason = f"{previous} from memory, so that the restart check can repeat a step"
    return replace(
        plan,
        version=previous,
        sources=older.sources,
        nearest=older.nearest,
        reason="; ".join([reason, *plan.reason.split("; ")[1:]]),
        check_steps=best.step - previous.step,
    )


def _has_third_slot(memory: Memory) -> bool:
    """Whether every node that holds whole snapshots holds more than lean mode could."""
    counts = (len({one.version for one in held if one.whole}) for held in memory.held.values())
    return all(count > LEAN_SLOTS for count in counts if count)


def combined(checks: Collection[RestartCheck]) -> RestartCheck:
    """One result for several ranks or nodes: the worst.

    A rank without the fingerprint of its state may see only that a batch or a logged loss differs,
    or nothing at all.  That is harmless if every rank with such a fingerprint has the same bits.

    A rank on a new node has only its inventory.  The other ranks' repeated step depends on what it
    computes, so their agreement makes the job's result exact.
    """
    provisional = any(one.provisional for one in checks)
    of_state = [one for one in checks if one.state_compared]
    if of_state and all(one.outcome == CheckOutcome.EXACT for one in of_state):
        checks = [one for one in checks if one.state_compared or one.conclusive]
    if any(one.outcome == CheckOutcome.EXACT for one in checks):
        checks = [one for one in checks if one.outcome != CheckOutcome.RESTORED or one.conclusive]
    worst = max(
        checks,
        key=lambda one: (
            _SEVERITY.index(one.outcome),
            one.conclusive,
            one.same_data is False,
            one.same_data is True,
        ),
    )
    known = {one.same_data for one in checks} - {None}
    same_data = all(known) if known else None
    return replace(
        worst, same_data=same_data, state_compared=bool(of_state), provisional=provisional
    )


def alarm(check: RestartCheck) -> str:
    """What to tell the user of a check that differs."""
    return f"THE RESTART IS NOT EXACT: {check.reason} differs from before. Remedy: {check.remedy}"
