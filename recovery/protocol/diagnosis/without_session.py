"""The rules for hangs in a script without a Session, whose phases are unknown.

An evaluation, a save or a compilation on one rank looks just like a hang there.  So the ranks are
restarted only on proof: a GPU is lost, or they wait for each other.  Any other wait is described,
and ``wait_reports.py`` decides when the user hears of it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.diagnosis_messages import PendingCollective, QuietRank
from ftrain.comms.protocol.messages import FailureKind
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome, failures_of
from ftrain.recovery.protocol.diagnosis.hangs import HangRules, all_awaited
from ftrain.recovery.protocol.diagnosis.idle_ranks import split_waiting
from ftrain.recovery.protocol.diagnosis.wait_graph import Wait, WaitGraph
from ftrain.recovery.protocol.timeouts import Timeout

_NO_PROOF = "Nothing proves a hang, so the job continues"


@dataclass(frozen=True, slots=True)
class OpenWait:
    """A wait that may yet end by itself."""

    diagnosis: Diagnosis
    waited_s: float
    rank: int  # one that waits


@dataclass(slots=True)
class ScriptHangRules(HangRules):
    """Judges one moment of such a script.  Every stalled rank has to be given as in a step."""

    lost_gpus: Mapping[int, tuple[str, ...]] = field(default_factory=dict)  # by node

    def judge(self) -> Diagnosis | None:
        """The hang that the evidence proves, or else a cut link, which is only reported."""
        early = replace(self, timeout_s=self.early_timeout_s)
        return (
            early._lost_gpu()
            or early._mismatch(filter(self._cannot_complete, self.graph.waits))
            or self._certain_deadlock()
            or early._behind_cut_link()
        )

    @property
    def early_timeout_s(self) -> float:
        """A cause that does not depend on the steps' length is found before a wait is reported."""
        return min(self.timeout_s, max(self.config.hang_s, self.config.user_warn_s))

    @property
    def _hang(self) -> Timeout:
        timeout = Timeout.of_hang(self.config, self.timeout_s)
        if self.config.hang_s < self.timeout_s == self.config.user_warn_s:
            return replace(timeout, setting="detection.user_warn_s")
        return timeout

    def retried(self) -> None:
        """No restart waits for NCCL's retries."""

    def follow_waits(self) -> None:
        """No restart has a timeout that an earlier wait could extend."""

    def waiting_ranks(self, quiet: Collection[QuietRank]) -> set[int]:
        """The ranks that wait for others.  ``quiet`` also shows waits that are not recorded.

        Those are known only by the stack, and a host whose GPU is stuck may be blocked anywhere in
        torch.distributed.  So they excuse a missing rank only if another one is missing too.
        """
        recorded = set(filter(self._is_waiting, self.graph.stalled))
        unrecorded = _unrecorded_s(quiet).keys() - recorded
        missing = set[int]().union(*map(self.graph.missing, self._awaited())) - recorded
        return recorded | (unrecorded if missing - unrecorded else unrecorded - missing)

    def open_wait(self, quiet: Collection[QuietRank]) -> OpenWait | None:
        """The wait that holds the job up."""
        waiting = self.waiting_ranks(quiet)
        for wait in sorted(self._awaited(), key=self._stalled_s, reverse=True):
            if suspects := self.graph.missing(wait) - waiting:
                return self._wait_for_ranks(suspects, wait)
        if found := self._wait_of_all():
            return found
        working = set(range(self.world_size)) - waiting
        waiting_s = _unrecorded_s(quiet)
        if not waiting_s or not working:
            return None
        step = max(state.step for state in quiet)
        return self._unrecorded_wait(working, waiting_s, step)

    def _awaited(self) -> list[Wait]:
        return [w for w in self.graph.waits if any(map(_holds_up, w.pending.values()))]

    def _lost_gpu(self) -> Diagnosis | None:
        for node, gpus in sorted(self.lost_gpus.items()):
            stalled = [
                rank
                for rank, state in sorted(self.graph.stalled.items())
                if self.node_of[rank] == node
                and not state.exited
                and state.stalled_s > self._hang.seconds
            ]
            if not stalled:
                continue
            ranks = [rank for rank in stalled if not self.graph.waits_of(rank)] or stalled
            text = (
                f"{', '.join(gpus)} of node {node} {'is' if len(gpus) == 1 else 'are'} lost, and "
                f"{self._name(ranks)} can't continue"
            )
            found = self._diagnosis(Syndrome.NONCOMMUNICATION_HANG, ranks, text, {"section": "gpu"})
            failures = failures_of(FailureKind.STALL, ranks, text, self.node_of)
            return replace(found, failures=failures)
        return None

    def _cannot_complete(self, wait: Wait) -> bool:
        """Whether all ranks have entered it, and none can do anything but wait."""
        if wait.absent or not wait.known or not all(map(self._is_waiting, wait.members)):
            return False
        return not (wait.is_nccl_barrier and any(map(self._waits_on_gpu, wait.pending)))

    def _certain_deadlock(self) -> Diagnosis | None:
        rules = self._of_awaited_cycles()
        ranks = rules.graph.deadlocked()
        # Of several open operations, a rank may in truth be waiting for another one.
        waits = {id(wait): wait for rank in ranks for wait in self.graph.waits_of(rank)}
        others = set[int]().union(*map(self.graph.missing, waits.values())) - ranks
        if all(map(self._is_blocked, ranks)) and not any(map(self._may_proceed, others)):
            return rules._deadlock()
        return None

    def _of_awaited_cycles(self) -> ScriptHangRules:
        """These rules, on a graph whose cycles have no operation that a rank has only begun."""
        if all_awaited(self._cycles()[1]):
            return self
        stalled = {
            rank: replace(state, pending=tuple(one for one in state.pending if one.awaited))
            for rank, state in self.graph.stalled.items()
        }
        return replace(self, graph=WaitGraph(stalled))

    def _is_waiting(self, rank: int) -> bool:
        return any(_holds_up(wait.pending[rank]) for wait in self.graph.waits_of(rank))

    def _is_blocked(self, rank: int) -> bool:
        """A host that uses the CPU may be in a long backward pass, or have a thread that sends."""
        return self._waits_on_gpu(rank) or self.graph.stalled[rank].idle_s > self._hang.seconds

    def _waits_on_gpu(self, rank: int) -> bool:
        state = self.graph.stalled[rank]
        return bool(state.gpu_stalled_s) or any(p.presumed or p.first_use for p in state.pending)

    def _behind_cut_link(self) -> Diagnosis | None:
        if self.link_fault is None or not self.link_fault.cut:
            return None
        for wait in self.graph.stuck_in_transit():
            if self._in_transit_s(wait) > self._hang.seconds:
                return replace(self._transit_verdict(wait, self._hang), failures=())
        return None

    def _wait_for_ranks(self, suspects: Collection[int], wait: Wait) -> OpenWait:
        waited_s = self._stalled_s(wait)
        text = self._kept_waiting(suspects, wait.pending, f"in {wait.name} for {waited_s:.0f} s")
        found = self._about(Syndrome.NONCOMMUNICATION_HANG, suspects, text, wait)
        states = [self.graph.stalled.get(rank) for rank in suspects]
        evidence = found.evidence | {"absent": sorted(suspects)}
        if all(state and state.gpu_stalled_s > waited_s / 2 for state in states):
            evidence["section"] = "gpu"
        # The hosts of waiting GPUs may be steps ahead.
        states += [self.graph.stalled[rank] for rank in wait.pending]
        step = min(state.step for state in states if state)
        return _unproven(replace(found, evidence=evidence, step=step), waited_s, wait.pending)

    def _unrecorded_wait(
        self, suspects: Collection[int], waiting_s: Mapping[int, float], step: int
    ) -> OpenWait:
        waited_s = min(waiting_s.values())
        text = self._kept_waiting(suspects, waiting_s, f"for {waited_s:.0f} s")
        evidence: dict[str, object] = {
            "waiting": sorted(waiting_s),
            "absent": sorted(suspects),
            "waited_s": round(waited_s, 3),
        }
        found = self._diagnosis(Syndrome.NONCOMMUNICATION_HANG, suspects, text, evidence)
        return _unproven(replace(found, step=step), waited_s, waiting_s)

    def _kept_waiting(self, suspects: Collection[int], waiting: Collection[int], how: str) -> str:
        verb = "has" if len(suspects) == 1 else "have"
        text = f"{self._name(suspects)} {verb} kept {self._name(waiting)} waiting {how}"
        state = self.graph.stalled.get(min(suspects)) if len(suspects) == 1 else None
        if state is not None and state.exited:
            return f"{text}, and has exited"
        if state is not None and state.frozen:
            return f"{text}, and holds the GIL"
        if state is not None and state.gpu_stalled_s > self._hang.seconds:
            return f"{text}, and its GPU is busy or stuck"
        return text

    def _wait_of_all(self) -> OpenWait | None:
        """The ranks wait in a collective that all have entered, or for each other."""
        if not self.probed and self.probes_longer:  # the probe may yet find a cut link
            return None
        for wait in self.graph.stuck_in_transit():
            if wait.presumed and self._another_may_proceed(wait.members):
                continue
            found = self._transit_verdict(wait, self._timeout("user_warn_s"))
            return _unproven(found, self._in_transit_s(wait), wait.pending)
        ranks, waits = self._of_awaited_cycles()._cycles()
        if not waits:
            return None
        found = self._cycle_verdict(ranks, waits, self._timeout("user_warn_s"))
        text = found.text.removeprefix("deadlock, ")
        return _unproven(replace(found, text=text), min(map(self._stalled_s, waits)), ranks)


def _holds_up(one: PendingCollective) -> bool:
    """A host goes on after it has enqueued a collective on a GPU, and blocks at some later call."""
    return one.awaited or one.presumed


def _unrecorded_s(quiet: Collection[QuietRank]) -> dict[int, float]:
    """For how long ranks have waited, by their stacks."""
    return split_waiting([state for state in quiet if not state.exited])[0]


def _unproven(found: Diagnosis, waited_s: float, waiting: Collection[int]) -> OpenWait:
    found = replace(found, text=f"{found.text}. {_NO_PROOF}", failures=())
    return OpenWait(found, waited_s, min(waiting))
