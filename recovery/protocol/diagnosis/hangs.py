"""Explains a job whose ranks have stalled, from the wait-for graph.

The evidence is what the backends have completed, so it holds whether a waiting host sleeps or
spins.  A rank that others wait for while it works, as in an evaluation or a save, is no hang.
A GPU that has work and makes no progress, outside any collective, is stuck once no other rank can
release it: libraries such as DeepEP wait for their peers inside their own kernels.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.diagnosis_messages import UNNAMED, StalledRank
from ftrain.comms.protocol.messages import EarlierHangs, FailureKind, RankFailure
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.findings import (
    STACKS_MAX,
    Diagnosis,
    Location,
    Syndrome,
    failures_of,
    name_ranks,
    nodes_of,
)
from ftrain.recovery.protocol.diagnosis.links import LinkFault
from ftrain.recovery.protocol.diagnosis.retries import Retries, retry_text
from ftrain.recovery.protocol.diagnosis.wait_graph import Wait, WaitGraph
from ftrain.recovery.protocol.timeouts import HANG_SHARE as HANG_SHARE
from ftrain.recovery.protocol.timeouts import (
    LOADING,
    WAIT_MARGIN,
    EndedWaits,
    Timeout,
    may_be_warming_up,
)

_LOOP_PHASES = (Phase.STEP, Phase.OPTIMIZER, Phase.BOUNDARY)
_LEFT_PHASES = (Phase.HOLDING, Phase.SAVING, Phase.STOPPED, Phase.FINISHED)  # launch no kernels
_CONNECT_TIMEOUTS = 5  # times user_stall_s for a host that is busy connecting, as for a compile
_WATCHDOG_LEAD_S = 1.0  # where a node's watchdog has the same timeout, it reports first
_SLOWEST_BYTES_PER_S = 10e6  # assumed until a group has shown more
_SLOW_LINK_MARGIN = 8.0  # an all-reduce sends its bytes twice, and snapshots share the link
_STALL_STEPS = 2  # median steps without progress, after which a collective is reported as stalled
_OPEN_OPERATIONS = "open operations"  # the kind of wait that looks like a deadlock


@dataclass(slots=True)
class HangRules:
    """Judges one moment of one generation of ranks."""

    config: DetectionConfig
    graph: WaitGraph
    node_of: Mapping[int, int]
    timeout_s: float
    link_fault: LinkFault | None = None  # by a probe during this stall
    probed: bool = True  # False: a probe's result is worth waiting for
    hangs: EarlierHangs = field(default_factory=EarlierHangs)
    earlier_step_s: float = 0.0  # the median step before the restart; 0: unknown
    step: int = 0  # the job's, for suspects that have not stalled
    world_size: int = 0  # `node_of` lacks the ranks of nodes that have never reported
    ended_waits: EndedWaits = field(default_factory=EndedWaits)
    step_s: float = 0.0  # median
    probes_longer: bool = False  # a busy host has spoiled a probe, which is repeated with more time
    _retries: Retries = field(init=False)

    def __post_init__(self) -> None:
        self._retries = Retries(self.graph, self.node_of)

    def judge(self) -> Diagnosis | None:
        """The hang that the evidence proves, if any."""
        if any(state.frozen for state in self.graph.stalled.values()):
            return None  # its node's watchdog reports it, and it explains every wait
        return (
            self._mismatch(self.graph.waits)
            or self._stuck_gpu()
            or self._in_transit()
            or self._deadlock()
            or self._missing_rank()
            or self._stalled_gpus()
        )

    @property
    def early_timeout_s(self) -> float:
        """The time within which a cut link has to be found."""
        return self.timeout_s

    def explain(self, findings: Sequence[RankFailure]) -> Diagnosis:
        """The verdict for what a node's own watchdog has found, which restarts the ranks."""
        first = findings[0]
        same = [failure for failure in findings if failure.kind == first.kind]
        ranks = [failure.rank for failure in same]
        syndrome, location = Syndrome.NONCOMMUNICATION_HANG, Location.RANK
        if first.kind == FailureKind.DESYNC:
            syndrome = Syndrome.MISMATCH
        if first.kind == FailureKind.STALL and all(map(self.graph.waits_of, ranks)):
            if (found := replace(self, timeout_s=0.0, probed=True).judge()) and found.failures:
                return found
            syndrome, location = Syndrome.COMMUNICATION_HANG, Location.UNKNOWN
        verb = "is out of step" if syndrome is Syndrome.MISMATCH else "hangs"
        if len(ranks) > 1:
            verb = "are out of step" if syndrome is Syndrome.MISMATCH else "hang"
        text = f"{self._name(ranks)} {verb}: {first.cause}"
        found = self._diagnosis(syndrome, ranks, text, {"watchdog": first.kind})
        if syndrome is Syndrome.MISMATCH and first.step >= 0:
            # The other nodes' counts may not be here yet.  Stacks are of later steps.
            text = (
                f"{self._name(ranks)} called another number of collectives than the other ranks in "
                f"step {first.step} or earlier ({first.cause})"
            )
            failures = failures_of(FailureKind.DESYNC, ranks, text, self.node_of)
            return replace(found, text=text, step=first.step, failures=failures, stacks_of=())
        return replace(found, location=location, failures=tuple(findings))

    def retried(self) -> Diagnosis | None:
        """The report on a stalled collective whose restart waits for NCCL's retries."""
        if not self._retries.waits:
            return None
        in_transit = {id(wait) for wait in self.graph.stuck_in_transit()}
        deadlocked = self.graph.deadlocked()
        stall_s = max(self.config.hang_s, _STALL_STEPS * self.step_s)
        impatient = replace(self, timeout_s=min(stall_s, self.timeout_s))
        for wait in self._retries.waits:
            if id(wait) not in in_transit and deadlocked.isdisjoint(wait.pending):
                continue
            states = [self.graph.stalled[rank] for rank in wait.members]
            waited_s = self._in_transit_s(wait)
            if waited_s <= impatient._transit_timeout(wait, states).seconds:
                continue
            if any(state.frozen for state in states):
                continue
            if wait.presumed and self._another_may_proceed(wait.members):
                continue
            timeout = self._transit_limit(wait, states)
            text = (
                f"{wait.name} has not completed for {waited_s:.1f} s, although "
                f"{self._name(wait.members)} have all entered it. "
                f"{retry_text(self._retries.of_ranks(wait.members))}, so ftrain waits until "
                f"{timeout.seconds:.0f} s before it restarts the ranks ({timeout.setting})"
            )
            found = self._restart(Syndrome.COMMUNICATION_HANG, wait.pending, text, wait)
            return replace(found, location=Location.UNKNOWN, failures=(), stacks_of=())
        return None

    def follow_waits(self) -> None:
        """Measure the waits that the rules time, to learn which of them end."""
        if any(state.frozen for state in self.graph.stalled.values()):
            return
        for kind, seconds, state in self._timed_waits():
            # Fast-forwarding repeats the data's waits in the first step, so those count.
            first_step = state.first_step and kind != LOADING
            warming_up = may_be_warming_up(self.hangs, state.step, first_step)
            if state.phase in _LOOP_PHASES and not warming_up:
                self.ended_waits.waiting(kind, seconds, state.rank, state.steps_done)

    def _timed_waits(self) -> Iterator[tuple[str, float, StalledRank]]:
        stalled = self.graph.stalled
        for state in stalled.values():
            if state.loading and not (state.gpu_stalled_s or self.graph.waits_of(state.rank)):
                yield LOADING, min(state.idle_s, state.stalled_s), state
        for rank, wait in self.graph.roots().items():
            state = stalled[rank]
            if state.gpu_stalled_s and not self.graph.may_wait_unseen(rank):
                yield self._gpu_kind(rank, wait), min(state.gpu_stalled_s, state.stalled_s), state
        for wait in self.graph.stuck_in_transit():
            waited_s = self._in_transit_s(wait)
            if not self._is_explained(wait, waited_s):
                yield wait.operation.operation, waited_s, stalled[min(wait.pending)]
        ranks, waits = self._cycles()
        if waits and not all_awaited(waits):
            yield _OPEN_OPERATIONS, min(map(self._waited_s, waits)), stalled[min(ranks)]

    def _is_explained(self, wait: Wait, waited_s: float) -> bool:
        """Whether the wait has an allowance of its own, so that it says nothing about others."""
        retry_s = self._retries.of_ranks(wait.members)
        if self.link_fault is not None or (retry_s and waited_s <= retry_s + self.config.hang_s):
            return True
        if wait.presumed and self._another_may_proceed(wait.members):
            return True
        # In a step that has hung, and is the first after the restart, every operation is new.
        first_step = self.graph.stalled[min(wait.pending)].first_step
        connects = any(one.may_connect for one in wait.pending.values()) and not first_step
        return connects or wait.sequence == 1 or WAIT_MARGIN * waited_s <= self._transfer_s(wait)

    def _allowed(self, kind: str, timeout: Timeout) -> Timeout:
        if not self.timeout_s:  # a watchdog's timeout has passed already
            return timeout
        return self.ended_waits.allow(self.config, kind, timeout)

    def _with_retries(self, timeout: Timeout, ranks: Collection[int]) -> Timeout:
        if not self.timeout_s:
            return timeout
        return timeout.with_retries(self.config, self._retries.of_ranks(ranks))

    def _timeout(self, key: str) -> Timeout:
        return Timeout.of(self.config, key)

    @property
    def _hang(self) -> Timeout:
        return Timeout.of_hang(self.config, self.timeout_s)

    def _extended(self, timeout: Timeout, ranks: Iterable[int]) -> Timeout:
        if not self.timeout_s:  # a watchdog's timeout has passed already
            return timeout
        step = min(self.graph.stalled[rank].step for rank in ranks)
        return timeout.extended(self.config, self.hangs, step)

    def _waited_s(self, wait: Wait) -> float:
        """How long all of the operation's ranks have waited for it inside their steps."""
        if any(self.graph.stalled[rank].phase not in _LOOP_PHASES for rank in wait.pending):
            return -1.0
        return self._stalled_s(wait)

    def _stalled_s(self, wait: Wait) -> float:
        return min(self.graph.stalled[rank].stalled_s for rank in wait.pending)

    def _mismatch(self, waits: Iterable[Wait]) -> Diagnosis | None:
        """Find unequal calls in any phase.  Outside the steps, async ones may just be abandoned."""
        for wait in waits:
            if not (odd := wait.odd_ranks()):
                continue
            awaited = any(one.awaited for one in wait.pending.values())
            waited_s = self._stalled_s(wait) if awaited else self._waited_s(wait)
            if waited_s > HANG_SHARE * self.timeout_s:
                others = sorted(wait.pending.keys() - set(odd)) or odd
                other = next(r for r in others if _call(wait, r) != _call(wait, odd[0]))
                text = (
                    f"{self._name(odd[:1])} called {_call(wait, odd[0])} where rank {other} called "
                    f"{_call(wait, other)}, as collective {wait.sequence} of the group of "
                    f"{self._name(wait.members)}"
                )
                return self._restart(Syndrome.MISMATCH, odd, text, wait)
        return None

    def _stuck_gpu(self) -> Diagnosis | None:
        roots = self.graph.roots()
        stuck = [rank for rank, wait in sorted(roots.items()) if self._is_stuck(rank, wait)]
        if not stuck or self._another_may_proceed(stuck):
            return None
        wait, stalled_s = roots[stuck[0]], self.graph.stalled[stuck[0]].gpu_stalled_s
        gpus, verb = ("GPU", "is") if len(stuck) == 1 else ("GPUs", "are")
        text = (
            f"the {gpus} of {self._name(stuck)} {verb} stuck: no progress for {stalled_s:.1f} s "
            f"before {wait.name}, which blocks {self._name(wait.pending)} "
            f"({self._gpu_timeout(stuck[0], wait).setting})"
        )
        found = self._restart(Syndrome.NONCOMMUNICATION_HANG, stuck, text, wait)
        return replace(found, evidence=found.evidence | {"section": "gpu"})

    def _another_may_proceed(self, suspects: Collection[int]) -> bool:
        """Whether the suspects may be waiting, in a way that is not recorded, for another rank."""
        others = {*range(self.world_size), *self.node_of}.difference(suspects)
        return any(map(self._may_proceed, others))

    def _may_proceed(self, rank: int) -> bool:
        """Whether it works, or is held up by neither a collective nor its GPU."""
        state = self.graph.stalled.get(rank)
        if state is None or state.works:
            return True
        if state.exited or state.phase in _LEFT_PHASES:
            return False
        if waits := [wait for wait in self.graph.waits_of(rank) if wait.pending[rank].awaited]:
            return any(not wait.absent and wait.pending[rank].first_use for wait in waits)
        return state.phase not in _LOOP_PHASES or state.gpu_stalled_s <= self._hang.seconds

    def _is_stuck(self, rank: int, wait: Wait) -> bool:
        state = self.graph.stalled[rank]
        if state.exited or state.gpu_opaque or state.phase not in _LOOP_PHASES:
            return False
        if min(state.gpu_stalled_s, state.stalled_s) <= self._gpu_timeout(rank, wait).seconds:
            return False
        return self._waited_s(wait) > HANG_SHARE * self.timeout_s and not (
            self.graph.may_wait_unseen(rank)
        )

    def _gpu_timeout(self, rank: int, wait: Wait) -> Timeout:
        timeout, warn = self._extended(self._hang, [rank]), self._timeout("user_warn_s")
        if self.graph.stalled[rank].first_step:
            # Only the ranks before a restart can tell how long a step takes.
            earlier = Timeout(self.config.hang_steps * self.earlier_step_s, "detection.hang_steps")
            first = earlier if earlier.seconds else self._timeout("user_stall_s")
            timeout = max(timeout, first, warn)
        elif not self._has_enqueued(rank, wait):
            timeout = max(timeout, warn)  # the host may be evaluating
        return self._allowed(self._gpu_kind(rank, wait), timeout)

    def _gpu_kind(self, rank: int, wait: Wait) -> str:
        """An evaluation on one rank must not delay the verdict on a GPU that sticks in a step."""
        return "GPU" if self._has_enqueued(rank, wait) else "GPU and host"

    def _has_enqueued(self, rank: int, wait: Wait) -> bool:
        """Whether the rank's host has enqueued an operation of the group beyond its GPU."""
        progress = self.graph.progress(rank, wait.group)
        return progress is not None and progress.ahead > 0

    def _stalled_gpus(self) -> Diagnosis | None:
        """The last resort, where no recorded collective shows who waits for whom."""
        states = [
            state
            for state in self.graph.stalled.values()
            if state.gpu_stalled_s and state.phase in _LOOP_PHASES and not state.exited
        ]
        if not states or len(states) < len(self.node_of):
            return None
        limit = max(self._timeout("user_stall_s"), replace(self._hang, seconds=self.timeout_s))
        limit = self._extended(limit, (state.rank for state in states))
        if any(state.gpu_stalled_s <= limit.seconds for state in states):
            return None
        if not (ranks := [s.rank for s in states if not self.graph.waits_of(s.rank)]):
            return None
        text = (
            f"no GPU has made progress for {limit.seconds:g} s ({limit.setting}); "
            f"{self._name(ranks)} may be stuck"
        )
        found = self._diagnosis(Syndrome.NONCOMMUNICATION_HANG, ranks, text, {"section": "gpu"})
        failures = failures_of(FailureKind.STALL, ranks, text, self.node_of)
        return replace(found, location=Location.UNKNOWN, failures=failures)

    def _in_transit(self) -> Diagnosis | None:
        for wait in self.graph.stuck_in_transit():
            states = [self.graph.stalled[rank] for rank in wait.members]
            waited_s = self._in_transit_s(wait)
            timeout = self._transit_limit(wait, states)
            if waited_s <= timeout.seconds:
                continue
            if wait.presumed and self._another_may_proceed(wait.members):
                continue
            if not self.probed and (self.probes_longer or waited_s < 2 * self.timeout_s):
                continue
            return self._transit_verdict(wait, timeout)
        return None

    def _transit_verdict(self, wait: Wait, timeout: Timeout) -> Diagnosis:
        waited_s = self._in_transit_s(wait)
        what = f"{wait.name} has not completed for {waited_s:.1f} s ({timeout.setting})"
        fault = self.link_fault
        if fault is None or not fault.cut:
            text = f"{what}, although {self._name(wait.members)} have all entered it"
            if wait.presumed:
                text += ", unless a GPU is stuck just before it"
            found = self._restart(Syndrome.COMMUNICATION_HANG, wait.pending, text, wait)
            return replace(found, location=Location.UNKNOWN)
        text = f"{fault.name} is cut: {what}"
        nodes = set(fault.nodes)
        ranks = [rank for rank, node in self.node_of.items() if node in nodes]
        found = self._restart(Syndrome.COMMUNICATION_HANG, ranks, text, wait)
        return replace(found, location=fault.location, links=fault.links, nodes=fault.nodes)

    def _in_transit_s(self, wait: Wait) -> float:
        stalled_s = min(self.graph.stalled[rank].stalled_s for rank in wait.members)
        return min(self._waited_s(wait), stalled_s)

    def _transit_limit(self, wait: Wait, states: Sequence[StalledRank]) -> Timeout:
        timeout = self._transit_timeout(wait, states)
        if self.link_fault is None or not self.link_fault.cut:
            timeout = self._allowed(wait.operation.operation, timeout)
        return self._with_retries(timeout, wait.members)

    def _transit_timeout(self, wait: Wait, states: Sequence[StalledRank]) -> Timeout:
        if not self.timeout_s:
            return self._hang
        fault = self.link_fault
        # Also behind a cut link: restarting again and again would only use up the restart limit.
        if any(state.first_step for state in states):
            return self._extended(self._timeout("user_stall_s"), wait.members)
        if fault is not None and fault.cut:
            return self._hang
        if any(one.may_connect for one in wait.pending.values()):
            return self._extended(self._connect_timeout(wait, states), wait.members)
        timeout = replace(self._hang, seconds=self._transfer_s(wait))
        if wait.operation.operation == UNNAMED:  # it may be unusually large
            timeout = max(timeout, self._timeout("user_stall_s" if fault else "user_warn_s"))
        return self._extended(timeout, wait.members)

    def _connect_timeout(self, wait: Wait, states: Sequence[StalledRank]) -> Timeout:
        """Hosts connect inside the call, so one that sleeps or has gone on is not connecting."""
        timeout = self._timeout("user_stall_s")
        if any(s.idle_s < 1 and not self._has_enqueued(s.rank, wait) for s in states):
            setting = f"{_CONNECT_TIMEOUTS} times {timeout.setting}"
            return Timeout(_CONNECT_TIMEOUTS * timeout.seconds, setting)
        return timeout

    def _transfer_s(self, wait: Wait) -> float:
        """The hang timeout, and more for a large collective."""
        fault = self.link_fault
        groups = [g for rank in wait.members if (g := self.graph.progress(rank, wait.group))]
        nbytes = max(wait.operation.nbytes, *(group.backlog_bytes for group in groups))
        timeout_s = HANG_SHARE * self.timeout_s
        if fault is not None:
            return timeout_s + _SLOW_LINK_MARGIN * nbytes / fault.bytes_per_s
        assumed_s = timeout_s + nbytes / _SLOWEST_BYTES_PER_S
        # The group moves a step's bytes within a step, so a step's collectives get no extra time.
        shown = min((group.bytes_per_s for group in groups if group.bytes_per_s), default=0)
        shown_s = _SLOW_LINK_MARGIN * nbytes / shown if shown else assumed_s
        return max(timeout_s, min(assumed_s, shown_s))

    def _cycles(self) -> tuple[set[int], list[Wait]]:
        """The ranks that wait for each other, and the operations in which they do."""
        ranks = self.graph.deadlocked()
        return ranks, [w for w in self.graph.waits if w.absent & ranks and ranks & w.pending.keys()]

    def _deadlock(self) -> Diagnosis | None:
        ranks, waits = self._cycles()
        timeout = self._hang
        if self.timeout_s and not all_awaited(waits):
            # A rank may be computing meanwhile, or compiling.
            compiles = any(s.first_step and s.idle_s < 1 for s in self.graph.stalled.values())
            least = self._timeout("user_stall_s" if compiles else "user_warn_s")
            timeout = self._allowed(_OPEN_OPERATIONS, max(self._extended(timeout, ranks), least))
        # A collective that NCCL retries may have completed on some ranks, which have gone on.
        timeout = self._with_retries(timeout, ranks)
        if not waits or min(map(self._waited_s, waits)) <= timeout.seconds:
            return None
        if any(wait.presumed for wait in waits) and self._another_may_proceed(ranks):
            return None
        return self._cycle_verdict(ranks, waits, timeout)

    def _cycle_verdict(self, ranks: set[int], waits: list[Wait], timeout: Timeout) -> Diagnosis:
        steps = "; ".join(
            f"{self._name(ranks & w.pending.keys())} in {w.name} for {self._name(w.absent & ranks)}"
            for w in waits[:4]
        )
        # Where most ranks wait in one collective, the few that wait elsewhere have left the path.
        largest = max(waits, key=lambda wait: len(wait.pending))
        others = ranks - largest.pending.keys()
        suspects = others if 0 < len(others) < len(largest.pending) else ranks
        text = f"deadlock, the ranks wait for each other: {steps} ({timeout.setting})"
        return self._restart(Syndrome.MISMATCH, suspects, text, largest)

    def _missing_rank(self) -> Diagnosis | None:
        timeout_s = HANG_SHARE * self.timeout_s
        roots = self.graph.roots()
        waits = {id(wait): wait for wait in roots.values()}  # thousands of ranks may share one
        waited = {key: (self._waited_s(w), self._name(w.pending)) for key, w in waits.items()}
        idle = [rank for rank in roots if self.graph.stalled[rank].idle_s > timeout_s]
        for rank, wait in sorted(roots.items()):
            state, (waited_s, who) = self.graph.stalled[rank], waited[id(wait)]
            if waited_s <= timeout_s:
                continue
            name, waiting = self._name([rank]), f"{who} in {wait.name}"
            if state.exited:
                text = f"{name} has exited, which blocks {waiting}"
                return self._restart(Syndrome.MISMATCH, [rank], text, wait)
            idle_s = min(state.idle_s, state.stalled_s, waited_s)
            if state.phase not in _LOOP_PHASES or idle_s <= timeout_s:
                continue
            if state.gpu_stalled_s > timeout_s:  # the host is idle because it waits for its GPU
                continue
            if (state.first_step or not state.loading) and idle_s <= self.config.user_warn_s:
                continue
            where = "in data loading" if state.loading else "in the script"
            text = f"{name} has been idle {where} for {idle_s:.1f} s, which blocks {waiting}"
            # A loader that stalls again after a restart is slow at this step, and not hung.
            restartable = state.loading and not state.first_step and not self.hangs.at(state.step)
            timeout = self._extended(self._timeout("user_stall_s"), [rank])
            if restartable:
                timeout = min(timeout, self._allowed(LOADING, self._timeout("loader_stall_s")))
            if restartable and idle_s > timeout.seconds:
                text += f" ({timeout.setting})"
                found = self._restart(Syndrome.NONCOMMUNICATION_HANG, [rank], text, wait)
                return replace(found, evidence=found.evidence | {"section": "data loading"})
            # The watchdog takes a rank that is idle in a backward pass for one that waits.
            if idle_s > timeout.seconds + _WATCHDOG_LEAD_S and not self._another_may_proceed(idle):
                text += f" ({timeout.setting})"
                return self._restart(Syndrome.NONCOMMUNICATION_HANG, [rank], text, wait)
            if state.loading and self.ended_waits.is_usual(LOADING, idle_s):
                continue
            text += f"; it is restarted at {timeout.seconds:g} s ({timeout.setting})"
            found = self._restart(Syndrome.NONCOMMUNICATION_HANG, [rank], text, wait)
            return replace(found, failures=())
        return None

    def _restart(
        self, syndrome: Syndrome, ranks: Collection[int], text: str, wait: Wait
    ) -> Diagnosis:
        kind = FailureKind.DESYNC if syndrome is Syndrome.MISMATCH else FailureKind.STALL
        failures = failures_of(kind, ranks, text, self.node_of)
        return replace(self._about(syndrome, ranks, text, wait), failures=failures)

    def _about(
        self, syndrome: Syndrome, ranks: Collection[int], text: str, wait: Wait
    ) -> Diagnosis:
        evidence: dict[str, object] = {
            "operation": wait.operation.operation,
            "sequence": wait.sequence,
            "nbytes": wait.operation.nbytes,
            "members": sorted(wait.members),
            "waiting": sorted(wait.pending),
            "absent": sorted(wait.absent),
            "waited_s": round(self._stalled_s(wait), 3),
        }
        return self._diagnosis(syndrome, ranks, text, evidence)

    def _diagnosis(
        self, syndrome: Syndrome, ranks: Collection[int], text: str, evidence: dict[str, object]
    ) -> Diagnosis:
        suspects = tuple(sorted(ranks))
        others = sorted(self.node_of.keys() - set(suspects))
        healthy = [rank for rank in others if self.graph.waits_of(rank)] or others
        stalled = self.graph.stalled
        return Diagnosis(
            syndrome=syndrome,
            text=text,
            ranks=suspects,
            nodes=nodes_of(suspects, self.node_of),
            step=min(
                (stalled[rank].step for rank in suspects if rank in stalled), default=self.step
            ),
            evidence=evidence,
            stacks_of=(*healthy[:1], *suspects[:STACKS_MAX]),
        )

    def _name(self, ranks: Collection[int]) -> str:
        return name_ranks(ranks, self.node_of)


def all_awaited(waits: Iterable[Wait]) -> bool:
    """Whether each rank is known to be waiting for its operation."""
    return all(one.awaited for wait in waits for one in wait.pending.values())


def _call(wait: Wait, rank: int) -> str:
    one = wait.pending[rank]
    return "barrier" if one.operation == "barrier" else f"{one.operation} of {one.nbytes} bytes"
