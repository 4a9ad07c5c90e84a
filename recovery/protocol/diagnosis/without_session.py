"""The rules for hangs in a script without a Session, whose phases are unknown.

An evaluation, a save or a compilation on one rank looks just like a hang there.  So the ranks are
restarted only on proof.  At each look at the job, ``rules.py`` asks in this order:

1. :meth:`ScriptHangRules.judge` restarts the ranks if a GPU is lost, if they have made different
   calls, or if they wait for each other.
2. ``idle_ranks.py`` restarts them if some ranks stay idle, and all the others wait for them.
3. :meth:`ScriptHangRules.open_wait` describes any other wait, and ``wait_reports.py`` decides when
   the user hears of it.

A *recorded* wait is an operation in the wait-for graph (``wait_graph.py``).  An *unrecorded* wait
is known only from a quiet rank's stack or its count of collectives.  An operation is *awaited*
unless it is asynchronous and the script has not waited for it yet.  It is *presumed* if the host
has enqueued it on a GPU, which may be held up just before it.

The class adds the conditions that make a proof, and inherits the rest from ``hangs.py``:

- the rules ``_mismatch`` and ``_deadlock``, and ``_cycles``, which finds the graph's cycles;
- ``_may_proceed`` and ``_another_may_proceed``: whether a rank may yet release the others;
- ``_stalled_s`` and ``_in_transit_s``: how long a wait has lasted;
- the ``_verdict`` methods, which build a ``Diagnosis``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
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

    diagnosis: Diagnosis  # describes the wait, and restarts nothing
    waited_s: float
    rank: int  # one of the waiting ranks, whose next completed step shows that the wait has ended


@dataclass(slots=True)
class ScriptHangRules(HangRules):
    """Judges one moment of a script without a Session, in place of ``HangRules``.

    ``rules.py`` sets the phase of every stalled rank in ``graph`` to ``Phase.STEP``.
    """

    lost_gpus: Mapping[int, tuple[str, ...]] = field(default_factory=dict)  # by node

    def judge(self) -> Diagnosis | None:
        """Return the hang that the evidence proves, or else a cut link, which is only reported.

        Unlike in ``HangRules``, a frozen rank does not suspend the rules.  Here it may be in a long
        call that holds the GIL, so the wait for it is described like any other.
        """
        # The inherited rules read their timeout from `timeout_s`, so a copy gives them a shorter
        # one.  A deadlock keeps the full timeout, which grows with the step: a rank that looks
        # blocked may be in a long step.
        early_rules = replace(self, timeout_s=self.early_timeout_s)
        return (
            early_rules._lost_gpu()
            or early_rules._mismatch(filter(self._cannot_complete, self.graph.waits))
            or self._certain_deadlock()
            or early_rules._behind_cut_link()
        )

    @property
    def early_timeout_s(self) -> float:
        """The timeout for causes that don't depend on the length of a step.

        It is short enough for them to be found before the wait is reported as unproven.
        """
        return min(self.timeout_s, max(self.config.hang_s, self.config.user_warn_s))

    @property
    def _hang_timeout(self) -> Timeout:
        """As in ``HangRules``, but naming ``user_warn_s`` where the timeout comes from that."""
        timeout = Timeout.of_hang(self.config, self.timeout_s)
        if self.config.hang_s < self.timeout_s == self.config.user_warn_s:
            return replace(timeout, setting="detection.user_warn_s")
        return timeout

    def retried(self) -> None:
        """Report nothing, because no restart waits for NCCL's retries here."""

    def follow_waits(self) -> None:
        """Do nothing, because no restart here has a timeout that an earlier wait could extend."""

    def waiting_ranks(self, quiet: Collection[QuietRank]) -> set[int]:
        """Return the ranks that wait for others, and are therefore no suspects.

        Unrecorded waits are weak evidence, since a host whose GPU is stuck may be blocked anywhere
        in torch.distributed.  So such a wait excuses a rank that is missing from a collective only
        if another missing rank has no such excuse.
        """
        recorded = set(filter(self._is_waiting, self.graph.stalled))
        unrecorded = _unrecorded_waits_s(quiet).keys() - recorded
        missing = self._missing_from(self._blocking_waits()) - recorded
        has_other_suspect = bool(missing - unrecorded)
        if has_other_suspect:
            return recorded | unrecorded
        return recorded | (unrecorded - missing)

    def open_wait(self, quiet: Collection[QuietRank]) -> OpenWait | None:
        """Return the wait that holds the job up, if any.  It is called when nothing is proven.

        The first of these is chosen: the longest recorded wait for a rank that is not waiting
        itself, a wait of all ranks, or an unrecorded wait for a working rank.
        """
        waiting = self.waiting_ranks(quiet)
        for wait in sorted(self._blocking_waits(), key=self._stalled_s, reverse=True):
            if suspects := self.graph.missing(wait) - waiting:
                return self._wait_for_ranks(suspects, wait)
        if wait_of_all := self._wait_of_all():
            return wait_of_all

        working = set(range(self.world_size)) - waiting
        waiting_s = _unrecorded_waits_s(quiet)
        if not waiting_s or not working:
            return None
        step = max(state.step for state in quiet)
        return self._unrecorded_wait(working, waiting_s, step)

    def _blocking_waits(self) -> list[Wait]:
        """Return the operations that hold up at least one rank."""
        return [w for w in self.graph.waits if any(map(_holds_up, w.pending.values()))]

    def _missing_from(self, waits: Iterable[Wait]) -> set[int]:
        """Return the ranks that any of these operations still waits for."""
        return {rank for wait in waits for rank in self.graph.missing(wait)}

    def _lost_gpu(self) -> Diagnosis | None:
        """Find stalled ranks on a node whose agent has reported a lost GPU."""
        for node, gpus in sorted(self.lost_gpus.items()):
            stalled = [
                rank
                for rank, state in sorted(self.graph.stalled.items())
                if self.node_of[rank] == node
                and not state.exited
                and state.stalled_s > self._hang_timeout.seconds
            ]
            if not stalled:
                continue
            # A rank that has reached a collective probably still has its GPU.
            ranks = [rank for rank in stalled if not self.graph.waits_of(rank)] or stalled
            text = (
                f"{', '.join(gpus)} of node {node} {'is' if len(gpus) == 1 else 'are'} lost, and "
                f"{self._name(ranks)} can't continue"
            )
            diagnosis = self._verdict(
                Syndrome.NONCOMMUNICATION_HANG, ranks, text, {"section": "gpu"}
            )
            failures = failures_of(FailureKind.STALL, ranks, text, self.node_of)
            return replace(diagnosis, failures=failures)
        return None

    def _cannot_complete(self, wait: Wait) -> bool:
        """Whether all ranks have entered the operation, and none can do anything but wait."""
        if wait.absent or not wait.known or not all(map(self._is_waiting, wait.members)):
            return False
        # NCCL completes a barrier together with an all-reduce of one number.
        return not (wait.is_nccl_barrier and any(map(self._waits_on_gpu, wait.pending)))

    def _certain_deadlock(self) -> Diagnosis | None:
        """Find a cycle of awaited operations whose ranks are all blocked."""
        awaited_only = self._with_awaited_cycles()
        ranks = awaited_only.graph.deadlocked()
        # A rank with several open operations may in truth wait for one outside the cycle.  So no
        # rank that is missing from any of them may be able to proceed.
        waits = {id(wait): wait for rank in ranks for wait in self.graph.waits_of(rank)}
        others = self._missing_from(waits.values()) - ranks
        if all(map(self._is_blocked, ranks)) and not any(map(self._may_proceed, others)):
            return awaited_only._deadlock()
        return None

    def _with_awaited_cycles(self) -> ScriptHangRules:
        """Return these rules on a graph whose cycles consist only of awaited operations.

        An operation that is not awaited proves no deadlock, because its rank may still be working.
        """
        _, waits_in_cycles = self._cycles()
        if all_awaited(waits_in_cycles):
            return self
        stalled = {
            rank: replace(state, pending=tuple(call for call in state.pending if call.awaited))
            for rank, state in self.graph.stalled.items()
        }
        return replace(self, graph=WaitGraph(stalled))

    def _is_waiting(self, rank: int) -> bool:
        """Whether a recorded operation holds ``rank`` up."""
        return any(_holds_up(wait.pending[rank]) for wait in self.graph.waits_of(rank))

    def _is_blocked(self, rank: int) -> bool:
        """Whether ``rank`` waits on its GPU, or its host is idle.

        A host that uses the CPU may be in a long backward pass, or have a thread that sends.
        """
        return (
            self._waits_on_gpu(rank) or self.graph.stalled[rank].idle_s > self._hang_timeout.seconds
        )

    def _waits_on_gpu(self, rank: int) -> bool:
        """Whether the rank seems to wait on its GPU.

        It does if the GPU is stalled, or if a pending operation is presumed, or is the first of its
        kind in its group (``first_use``).  Either is true only of an operation on a GPU.
        """
        state = self.graph.stalled[rank]
        return bool(state.gpu_stalled_s) or any(p.presumed or p.first_use for p in state.pending)

    def _behind_cut_link(self) -> Diagnosis | None:
        """Report a collective that a cut link holds up.  A restart would not help it."""
        if self.link_fault is None or not self.link_fault.cut:
            return None
        for wait in self.graph.stuck_in_transit():
            if self._in_transit_s(wait) > self._hang_timeout.seconds:
                return replace(self._transit_verdict(wait, self._hang_timeout), failures=())
        return None

    def _wait_for_ranks(self, suspects: Collection[int], wait: Wait) -> OpenWait:
        """Describe a recorded wait for ``suspects``."""
        waited_s = self._stalled_s(wait)
        text = self._kept_waiting_text(
            suspects, wait.pending, f"in {wait.name} for {waited_s:.0f} s"
        )
        diagnosis = self._wait_verdict(Syndrome.NONCOMMUNICATION_HANG, suspects, text, wait)
        states = [self.graph.stalled.get(rank) for rank in suspects]
        evidence = diagnosis.evidence | {"absent": sorted(suspects)}
        if all(state and state.gpu_stalled_s > waited_s / 2 for state in states):
            evidence["section"] = "gpu"
        # The hosts of waiting GPUs may be steps ahead, so the earliest step is named.
        states += [self.graph.stalled[rank] for rank in wait.pending]
        step = min(state.step for state in states if state)
        return _unproven(replace(diagnosis, evidence=evidence, step=step), waited_s, wait.pending)

    def _unrecorded_wait(
        self, suspects: Collection[int], waiting_s: Mapping[int, float], step: int
    ) -> OpenWait:
        """Describe an unrecorded wait for ``suspects``.  ``waiting_s`` has its length by rank."""
        waited_s = min(waiting_s.values())
        text = self._kept_waiting_text(suspects, waiting_s, f"for {waited_s:.0f} s")
        evidence: dict[str, object] = {
            "waiting": sorted(waiting_s),
            "absent": sorted(suspects),
            "waited_s": round(waited_s, 3),
        }
        diagnosis = self._verdict(Syndrome.NONCOMMUNICATION_HANG, suspects, text, evidence)
        return _unproven(replace(diagnosis, step=step), waited_s, waiting_s)

    def _kept_waiting_text(
        self, suspects: Collection[int], waiting: Collection[int], how: str
    ) -> str:
        """Return a message about who waits for whom, with the state of a single suspect."""
        verb = "has" if len(suspects) == 1 else "have"
        text = f"{self._name(suspects)} {verb} kept {self._name(waiting)} waiting {how}"
        state = self.graph.stalled.get(min(suspects)) if len(suspects) == 1 else None
        if state is not None and state.exited:
            return f"{text}, and has exited"
        if state is not None and state.frozen:
            return f"{text}, and holds the GIL"
        if state is not None and state.gpu_stalled_s > self._hang_timeout.seconds:
            return f"{text}, and its GPU is busy or stuck"
        return text

    def _wait_of_all(self) -> OpenWait | None:
        """Describe a wait in a collective that all ranks have entered, or in a cycle."""
        if not self.probed and self.probes_longer:  # the probe may yet find a cut link
            return None
        for wait in self.graph.stuck_in_transit():
            if wait.presumed and self._another_may_proceed(wait.members):
                continue
            diagnosis = self._transit_verdict(wait, self._timeout_of("user_warn_s"))
            return _unproven(diagnosis, self._in_transit_s(wait), wait.pending)
        ranks, waits = self._with_awaited_cycles()._cycles()
        if not waits:
            return None
        diagnosis = self._cycle_verdict(ranks, waits, self._timeout_of("user_warn_s"))
        text = diagnosis.text.removeprefix("deadlock, ")
        return _unproven(replace(diagnosis, text=text), min(map(self._stalled_s, waits)), ranks)


def _holds_up(call: PendingCollective) -> bool:
    """Whether the operation blocks its rank, which a presumed one does even if not awaited.

    A host goes on after it has enqueued a collective on a GPU, and blocks at some later call.
    """
    return call.awaited or call.presumed


def _unrecorded_waits_s(quiet: Collection[QuietRank]) -> dict[int, float]:
    """Return, by rank, for how long the quiet ranks have been waiting."""
    waiting_s, _ = split_waiting([state for state in quiet if not state.exited])
    return waiting_s


def _unproven(diagnosis: Diagnosis, waited_s: float, waiting: Collection[int]) -> OpenWait:
    """Turn a verdict into an open wait of the ranks in ``waiting``, which restarts nothing."""
    diagnosis = replace(diagnosis, text=f"{diagnosis.text}. {_NO_PROOF}", failures=())
    return OpenWait(diagnosis, waited_s, min(waiting))
