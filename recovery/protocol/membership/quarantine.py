"""Which nodes may be given ranks: quarantine, health checks, and the budget for swaps.

* A node that *can* run ranks (it fails repeatedly, or is slow) is quarantined only if a spare is
  there to replace it and the budget allows.  It is recalled if the job cannot run without it.
* After the script's own error, such a node is only **on trial**.  It gets no ranks, but nobody is
  told of a quarantine until the step has succeeded without it.
* A node that *cannot* (its ranks don't die, or it fails the health check) is quarantined in any
  case, and gets no ranks while that lasts.
* A node with a GPU that needs a reset is quarantined if the job has enough nodes without one.  It
  is recalled late: its ranks may well fail, but a reading alone never stops a job.
* A node with evidence of **broken** hardware (``rules/broken_nodes.py``) is quarantined in any
  case, and is not recalled while the evidence holds.
* A host that the run remembers as bad is recalled late too, and its quarantine does not expire.
* Health checks are numbered.  A node is told the number it has to reach, runs the check once it
  has no ranks, and reports the number with the result.

This is a part of :class:`Membership`, which persists :attr:`Quarantine.state`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import HostId, NodeReport, Notice
from ftrain.recovery.protocol.membership.blame import Blame, NodeFault, Strike, Trial
from ftrain.recovery.protocol.membership.roster import is_at_rest

# Why a node is in quarantine, in the order in which such nodes are recalled.
_KINDS = ("link", "request", "health", "stuck", "failures", "remembered", "reset", "broken")
_LINK, _REQUEST, _HEALTH, _STUCK, _FAILURES, _REMEMBERED, _RESET, _BROKEN = _KINDS
_NEVER = 1 << 62  # as `row_epoch`: there has been progress since everything


@dataclass(frozen=True, slots=True, kw_only=True)
class QuarantinePolicy:
    """The user's settings, with times in ticks."""

    failures_max: int = 0  # strikes that quarantine a node; 0: never
    stop_ticks: int = 1200
    quarantine_ticks: int = 36_000  # also how long strikes count
    replace_ticks: int = 0  # the job stops if a vacancy lasts longer; 0: never
    spare_ticks: int = 2400  # how long the job waits for a node that can't run ranks
    hour_ticks: int = 72_000
    swaps_per_hour_max: int = 4
    health_checks: bool = False
    health_ticks: int = 2400  # the agents' timeout for one check

    @property
    def enabled(self) -> bool:
        """Whether nodes are replaced because of their hardware.  Either limit turns that off."""
        return self.failures_max > 0 and self.swaps_per_hour_max > 0


@dataclass(frozen=True, slots=True)
class Evidence:
    """Why a node's hardware counts as broken."""

    text: str
    host: HostId
    # For hardware errors, this is the incarnation of the node's agent at that time.  It is -1 for
    # other evidence, whose end shows in the node's reports.
    error_incarnation: int = -1


@dataclass(frozen=True, slots=True)
class Quarantined:
    """One node in quarantine."""

    node: int
    kind: str
    cause: str
    since: int
    check: int = 0  # the newest health check that was asked of this node alone
    expired: bool = False  # its time is over, and `check` decides
    peer: int = -1  # the node that it could not reach
    trial_step: int = -1  # it is on trial until this step has succeeded; -1: it is not
    evidence: Evidence | None = None

    def is_broken(self, report: NodeReport) -> bool:
        """Whether there is evidence of broken hardware that still holds."""
        if self.evidence is None:
            return False
        # No check shows whether the errors have ended, so they count while that agent runs.
        had_errors = self.evidence.error_incarnation == report.incarnation
        return had_errors or bool(report.needs_reset or report.unhealthy)

    @property
    def cannot_run(self) -> bool:
        """Whether it was quarantined for its health check, or for ranks that don't die."""
        return self.kind in (_HEALTH, _STUCK)

    @property
    def is_remembered(self) -> bool:
        """Whether it is only held back because the run remembers its host as bad."""
        return self.kind == _REMEMBERED


@dataclass(frozen=True, slots=True)
class QuarantineState:
    """What must survive the coordinator."""

    nodes: tuple[Quarantined, ...] = ()
    blame: Blame = Blame()  # noqa: RUF009 (it is frozen)
    swaps: tuple[int, ...] = ()  # when nodes that could run ranks were replaced
    check: int = 1  # the health check that every node has to pass
    changed_at: int = 0  # a new coordinator's clock starts no earlier
    released: frozenset[int] = frozenset()  # these are not held back as bad hosts again


class Quarantine:
    """Decides which nodes may run ranks, from the newest reports of those that are ``present``.

    ``now`` is the time in ticks, on a clock that keeps running while no coordinator does.
    """

    def __init__(
        self,
        policy: QuarantinePolicy,
        state: QuarantineState,
        now: int,
        announce: Callable[[Notice], None],
    ) -> None:
        self.policy = policy
        self.state = state
        self.nodes_min = 0  # of an elastic job, which above it needs no spare for a swap
        self._now = max(now, state.changed_at)
        self._announce = announce
        self._stopping_ticks: dict[int, int] = {}
        self._kept: set[int] = set()  # nodes that need a reset and were said not to be replaced

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._now += 1

    # ------------------------------------------------------------------ who may run ranks

    def entry(self, node: int) -> Quarantined | None:
        """The node's record, if it is in quarantine."""
        for entry in self.state.nodes:
            if entry.node == node:
                return entry
        return None

    @property
    def stuck(self) -> frozenset[int]:
        """Nodes whose ranks are not waited for."""
        return frozenset(entry.node for entry in self.state.nodes if entry.kind == _STUCK)

    @property
    def cut_off(self) -> frozenset[int]:
        """Nodes that were replaced because of a cut link."""
        return frozenset(entry.node for entry in self.state.nodes if entry.kind == _LINK)

    @property
    def on_trial(self) -> list[Quarantined]:
        """Nodes that were replaced, and are not known to be at fault."""
        return [entry for entry in self.state.nodes if entry.trial_step >= 0]

    def check_of(self, node: int) -> int:
        """The health check that a node has to pass; 0: none."""
        if not self.policy.health_checks:
            return 0
        entry = self.entry(node)
        return max(self.state.check, entry.check if entry else 0)

    def admitted(self, present: Sequence[NodeReport]) -> list[int]:
        """The nodes that may be given ranks now."""
        return [r.node for r in present if self.passed_check(r) and not self.entry(r.node)]

    def checking(self, present: Sequence[NodeReport]) -> list[int]:
        """The nodes that will be admitted if their running health check passes."""
        return [r.node for r in present if not (self._answered(r) or self.entry(r.node))]

    def spares(self, present: Sequence[NodeReport], members: Collection[int]) -> list[int]:
        """The nodes that could replace a member, as far as is known."""
        members = set(members)
        idle = (r for r in present if r.node not in members)
        return [r.node for r in idle if not (r.unhealthy or self.entry(r.node))]

    def reserves(self, present: Sequence[NodeReport], epoch: int) -> list[Quarantined]:
        """Quarantined nodes that could run ranks, the most promising first."""
        able = {r.node: r for r in present if is_at_rest(r, epoch) and not r.unhealthy}
        entries = (e for e in self.state.nodes if e.node in able and not e.is_broken(able[e.node]))
        return sorted(entries, key=lambda entry: (_KINDS.index(entry.kind), entry.since))

    def passed_check(self, report: NodeReport) -> bool:
        """Whether the node has passed the newest health check that was asked of it."""
        return self._answered(report) and not report.unhealthy

    def failed_check(self, report: NodeReport) -> bool:
        """Whether the node has failed that check."""
        return self._answered(report) and bool(report.unhealthy)

    def _answered(self, report: NodeReport) -> bool:
        return report.health_check >= self.check_of(report.node)

    # ------------------------------------------------------------------ into quarantine

    def check_all(self, present: Sequence[NodeReport]) -> None:
        """Every node has to pass a new health check."""
        if self.policy.health_checks:
            self._change(replace(self.state, check=self._next_check(present)))

    def blame(self, faults: Sequence[NodeFault], epoch: int, row_epoch: int) -> NodeFault | None:
        """Weigh the faults that ended ``epoch``; returns one whose node should be replaced."""
        blame = self.state.blame.since(self._now - self.policy.quarantine_ticks, row_epoch)
        if refuted := blame.refuted(faults, row_epoch):
            blame = replace(blame.without(refuted), script_epoch=epoch)
            for symptom in sorted({t.fault.symptom for t in refuted} & {f.symptom for f in faults}):
                blame = blame.with_script_symptom(symptom, self._now)
            self._acquit(refuted, "the failure came back without it, so it is the script's")
        suspect = faults[0] if len(faults) == 1 else None
        if suspect is not None and blame.is_scripts(suspect, row_epoch):
            blame, suspect = blame.with_script_symptom(suspect.symptom, self._now), None
        if suspect is not None:
            blame = blame.with_strikes(Strike(suspect.node, epoch, self._now))
        self._change(replace(self.state, blame=blame))
        guilty = suspect is not None and blame.count(suspect.node) >= self.policy.failures_max
        return suspect if guilty else None

    def swap_failing(
        self,
        fault: NodeFault,
        epoch: int,
        present: Sequence[NodeReport],
        members: Collection[int],
        *,
        last_chance: bool,
        step: int = 0,
    ) -> bool:
        """Quarantine a node that :meth:`blame` named, if it can be replaced.

        If the job would otherwise end (``last_chance``), the budget may be exceeded and another
        quarantined node may be recalled.  ``step`` is the last one that may have failed.
        """
        count = self.state.blame.count(fault.node)
        failed = f"failed {count} times, last with" if count > 1 else "failed with"
        cause = f"its ranks {failed} {fault.cause}"
        spares = self.spares(present, members)
        refusal = self._refusal(spares, members)
        # Without a spare a trial costs an elastic job two resizes, so it takes more failures.
        is_early = fault.own_error and count < 2 * self.policy.failures_max and not last_chance
        if is_early and not (spares or refusal):
            return False
        if refusal and last_chance and self.policy.swaps_per_hour_max:
            reserves = [e for e in self.reserves(present, epoch) if e.node not in members]
            if not spares and reserves:
                self._release(reserves[0], "the job would end without it")
            refusal = "" if spares or reserves else refusal
        if not refusal:
            self._swap(fault, epoch, _FAILURES, cause, step if fault.own_error else -1)
        elif count == self.policy.failures_max:
            text = f"node {fault.node} is not replaced, although {cause}: {refusal}"
            self._announce(Notice("warning", text, {}))
        return not refusal

    def swap_requested(
        self,
        node: int,
        epoch: int,
        cause: str,
        present: Sequence[NodeReport],
        members: Sequence[int],
    ) -> str:
        """Quarantine a member on request; otherwise returns why not."""
        node_rank = members.index(node)
        fault = NodeFault(node, node_rank, f"request: node rank {node_rank}", cause)
        recent = self.state.blame.since(self._now - self.policy.quarantine_ticks, _NEVER)
        refuted = recent.refuted([fault], _NEVER)
        if refuted or recent.is_scripts(fault, _NEVER):
            blame = self.state.blame.without(refuted).with_script_symptom(fault.symptom, self._now)
            self._change(replace(self.state, blame=blame))
            self._acquit(refuted, "its replacement has the same problem")
            return "the problem followed these ranks to a spare, so it is not the node's"
        refusal = self.swap_refusal(present, members)
        if not refusal:
            self._swap(fault, epoch, _REQUEST, cause)
        return refusal

    def swap_cut_off(
        self, node: int, peer: int, present: Sequence[NodeReport], members: Collection[int]
    ) -> str:
        """Quarantine a new member that can't reach ``peer``; otherwise returns why not."""
        if refusal := self.swap_refusal(present, members):
            return refusal
        self._change(replace(self.state, swaps=(*self._recent_swaps(), self._now)))
        self._quarantine(node, _LINK, f"it can't reach node {peer}", peer)
        return ""

    def cut_off_from(self, peer: int, present: Sequence[NodeReport]) -> list[Quarantined]:
        """The present nodes that were replaced because they could not reach ``peer``."""
        there = {report.node for report in present}
        return [entry for entry in self.state.nodes if entry.peer == peer and entry.node in there]

    def swap_unreachable(self, peer: int, present: Sequence[NodeReport]) -> None:
        """Quarantine a node that a second one can't reach, and release the first in its place."""
        for entry in self.cut_off_from(peer, present):
            self._release(entry, f"its replacement can't reach node {peer} either")
        self._quarantine(peer, _LINK, "several nodes can't reach it")

    def swap_refusal(self, present: Sequence[NodeReport], members: Collection[int]) -> str:
        """Why no member can be replaced now; "" if one can."""
        return self._refusal(self.spares(present, members), members)

    def await_resets(
        self, nodes: Collection[int], present: Sequence[NodeReport], size: int, *, explain: bool
    ) -> list[Quarantined]:
        """Quarantine those of ``nodes`` that need a reset, if a job of ``size`` can do without.

        Returns the new entries.  With ``explain``, a refusal is announced, once for each node.
        """
        free = [report for report in present if not self.entry(report.node)]
        sound = sum(not (report.needs_reset or report.unhealthy) for report in free)
        refusal = "" if sound >= (self.nodes_min or size) else "no spare is available"
        if not self.policy.enabled:
            refusal = "quarantine is turned off"
        broken = {r.node: r.needs_reset for r in free if r.needs_reset and r.node in nodes}
        for node, cause in broken.items():
            if not refusal:
                self._quarantine(node, _RESET, cause)
            elif explain and node not in self._kept:
                self._kept.add(node)
                text = f"node {node} is not quarantined, although {cause}: {refusal}"
                self._announce(Notice("warning", text, {}))
        return [entry for entry in self.state.nodes if entry.node in broken]

    def count_hardware_errors(self, nodes: Collection[int], epoch: int, row_epoch: int) -> None:
        """The ranks of these nodes have ended ``epoch`` with an error that only hardware causes."""
        blame = self.state.blame.since(self._now - self.policy.quarantine_ticks, row_epoch)
        errors = (*blame.hardware_errors, *(Strike(node, epoch, self._now) for node in nodes))
        blame = replace(self.state.blame, hardware_errors=errors)
        self._change(replace(self.state, blame=blame))

    def blame_script(self, symptom: str) -> None:
        """Only the script can have caused ``symptom``, so it counts against no node."""
        blame = self.state.blame.with_script_symptom(symptom, self._now)
        self._change(replace(self.state, blame=blame))

    def mark_broken(self, report: NodeReport, text: str, *, by_errors: bool = False) -> None:
        """Quarantine a node for the evidence in ``text``, even if nothing can replace it."""
        entry = self.entry(report.node)
        if entry is not None and entry.is_broken(report):
            return
        if entry is None or not entry.cannot_run:
            kind = _HEALTH if report.unhealthy else _BROKEN
            is_known = entry is not None and entry.kind == _RESET
            entry = Quarantined(report.node, kind, text, self._now, self.check_of(report.node))
            if not is_known:
                self._announce_quarantine(report.node, text)
        evidence = Evidence(text, report.host_id, report.incarnation if by_errors else -1)
        self._put(replace(entry, evidence=evidence))

    def hold_back(self, report: NodeReport) -> None:
        """Quarantine a node without ranks, because the run remembers its host as bad."""
        if not (self.entry(report.node) or report.node in self.state.released):
            cause = f"the run remembers {report.host_id.name} as a bad host ({report.bad_host})"
            self._quarantine(report.node, _REMEMBERED, cause)

    def strike(self, node: int, epoch: int) -> None:
        """Count a transient fault against a node."""
        blame = self.state.blame.with_strikes(Strike(node, epoch, self._now))
        self._change(replace(self.state, blame=blame))

    def on_last_strike(self, node: int) -> bool:
        """Whether one more fault is enough to replace the node."""
        recent = self.state.blame.since(self._now - self.policy.quarantine_ticks, _NEVER)
        return 0 < self.policy.failures_max <= recent.count(node) + 1

    def set_aside(
        self,
        node: int,
        cause: str,
        present: Sequence[NodeReport],
        members: Collection[int],
        trial_step: int = -1,
    ) -> str:
        """Quarantine a member, to replay a step on a spare; otherwise returns why not.

        It is no :class:`Trial`: only that step can acquit the node, with :meth:`take_back`.
        """
        if not (spares := self.spares(present, members)):  # with fewer nodes it is another step
            return "no spare is available"
        if not self.policy.failures_max:
            return "quarantine is turned off"
        if refusal := self._refusal(spares, members):
            return refusal
        self._change(replace(self.state, swaps=(*self._recent_swaps(), self._now)))
        self._quarantine(node, _FAILURES, cause, trial_step=trial_step)
        return ""

    def end_trials(self, steps_done: int) -> None:
        """Every rank has completed this many steps: blame the nodes on which one of them failed."""
        for entry in self.on_trial:
            if steps_done > entry.trial_step:
                cause = f"{entry.cause}; the step has succeeded without it"
                self._put(replace(entry, cause=cause, trial_step=-1))
                self._announce_quarantine(entry.node, cause)

    def take_back(self, node: int, why: str) -> None:
        """Undo :meth:`set_aside`.  Bad batches must not use up the budget for swaps."""
        entry = self.entry(node)
        if entry is not None and entry.kind == _FAILURES:
            swaps = list(self.state.swaps)
            if entry.since in swaps:
                swaps.remove(entry.since)
            self._change(replace(self.state, swaps=tuple(swaps)))
            self._release(entry, why, probation=False)

    def watch_stops(self, stopping: Collection[int], ticks_max: int) -> None:
        """Once per tick: these nodes were told to stop their ranks and have not done so yet."""
        self._stopping_ticks = {n: self._stopping_ticks.get(n, 0) + 1 for n in stopping}
        for node, ticks in self._stopping_ticks.items():
            if ticks > ticks_max and node not in self.stuck:
                self._quarantine(node, _STUCK, "its ranks could not be stopped")

    def exit_advanced(self, node: int) -> None:
        """The node's ranks are slow to exit and not stuck, so their timeout begins again."""
        self._stopping_ticks.pop(node, None)

    def _refusal(self, spares: Collection[int], members: Collection[int]) -> str:
        if not spares and not 0 < self.nodes_min < len(members):
            return "no spare is available"
        if len(self._recent_swaps()) >= (limit := self.policy.swaps_per_hour_max):
            return f"the limit of detection.swaps_per_hour_max={limit} is reached"
        return ""

    def _recent_swaps(self) -> tuple[int, ...]:
        return tuple(at for at in self.state.swaps if at > self._now - self.policy.hour_ticks)

    def _swap(self, fault: NodeFault, epoch: int, kind: str, cause: str, step: int = -1) -> None:
        # Without progress, a failure of the spare says nothing about a node that was only slow.
        trial = Trial(fault, epoch if kind == _FAILURES else 0, self._now)
        swaps = (*self._recent_swaps(), self._now)
        self._change(replace(self.state, swaps=swaps, blame=self.state.blame.with_trial(trial)))
        self._quarantine(fault.node, kind, cause, trial_step=step)

    def _quarantine(
        self, node: int, kind: str, cause: str, peer: int = -1, trial_step: int = -1
    ) -> None:
        check = self.check_of(node)
        entry = Quarantined(node, kind, cause, self._now, check, False, peer, trial_step)
        earlier = self.entry(node)
        self._put(replace(entry, evidence=earlier.evidence if earlier else None))
        if trial_step < 0:
            self._announce_quarantine(node, cause)
        else:
            text = f"ftrain: trying without node {node}, to tell whether it or the script fails"
            self._announce(Notice("info", text, {}))

    def _announce_quarantine(self, node: int, cause: str) -> None:
        data: dict[str, object] = {"node": node, "cause": cause, "released": False}
        self._announce(Notice("quarantine", f"node {node} is quarantined: {cause}", data))

    # ------------------------------------------------------------------ and out of it

    def review(self, present: Sequence[NodeReport], epoch: int) -> None:
        """Act on the results of health checks, and release the nodes whose time is over."""
        for report in present if self.state.nodes else (r for r in present if r.unhealthy):
            entry = self.entry(report.node)
            failed = self.failed_check(report)
            if entry is None:
                if failed:
                    self._quarantine(report.node, _HEALTH, report.unhealthy)
            elif entry.is_remembered and not report.bad_host:
                self._release(entry, "the run no longer remembers it as a bad host")
            elif not entry.expired:
                if self._now - entry.since >= self.policy.quarantine_ticks:
                    self._put(replace(entry, expired=True, check=self._next_check(present)))
            elif failed:
                self._quarantine(report.node, _HEALTH, report.unhealthy)
            elif report.needs_reset or report.bad_host or entry.is_broken(report):
                continue
            elif self._answered(report) and is_at_rest(report, epoch):
                passed = " and its health check passed" if self.policy.health_checks else ""
                self._release(entry, f"its time is over{passed}")

    def recall(self, needed: int, present: Sequence[NodeReport], epoch: int) -> bool:
        """Release the ``needed`` nodes that the job lacks; else repeat failed health checks."""
        passed = {report.node for report in present if self.passed_check(report)}
        reserves = [entry for entry in self.reserves(present, epoch) if entry.node in passed]
        if len(reserves) >= needed:
            for reserve in reserves[:needed]:
                self._release(reserve, "no other node is available")
            return True
        for report in present:
            if (entry := self.entry(report.node)) and self.failed_check(report):
                self._put(replace(entry, check=self._next_check(present)))
        return False

    def _acquit(self, trials: Sequence[Trial], why: str) -> None:
        for trial in trials:
            entry = self.entry(trial.fault.node)
            if entry is not None and entry.kind in (_FAILURES, _REQUEST):
                self._release(entry, why, probation=False)

    def _release(self, entry: Quarantined, why: str, *, probation: bool = True) -> None:
        blame = self.state.blame
        if probation and entry.kind == _FAILURES:  # one more failure sends it back
            strike = Strike(entry.node, 0, self._now)
            blame = blame.with_strikes(*[strike] * (self.policy.failures_max - 1))
        nodes = tuple(other for other in self.state.nodes if other.node != entry.node)
        released = self.state.released | {entry.node}
        self._change(replace(self.state, nodes=nodes, blame=blame, released=released))
        if entry.trial_step >= 0:
            self._announce(
                Notice("info", f"ftrain: node {entry.node} may be used again: {why}", {})
            )
            return
        data: dict[str, object] = {"node": entry.node, "cause": why, "released": True}
        text = f"node {entry.node} is released from quarantine: {why}"
        self._announce(Notice("quarantine", text, data))

    # ------------------------------------------------------------------ the state

    def _next_check(self, present: Sequence[NodeReport]) -> int:
        asked = (entry.check for entry in self.state.nodes)
        return 1 + max([self.state.check, *asked, *(report.health_check for report in present)])

    def _put(self, entry: Quarantined) -> None:
        others = (other for other in self.state.nodes if other.node != entry.node)
        self._change(replace(self.state, nodes=(*others, entry)))

    def _change(self, state: QuarantineState) -> None:
        if state != self.state:
            self.state = replace(state, changed_at=self._now)
