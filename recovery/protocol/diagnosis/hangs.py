"""Explains a job whose ranks have stalled, from the wait-for graph of ``wait_graph.py``.

The evidence is what the backends have completed, so it holds whether a waiting host sleeps or
spins.  A rank that others wait for while it works, as in an evaluation or a save, is no hang.
A GPU that has work and makes no progress, outside any collective, counts as stuck only once no
other rank can release it, because libraries such as DeepEP wait for peers inside their own kernels.

A rank's *host* is its CPU side, which may be far ahead of its GPU.  A *root* is a rank that others
wait for, and that itself waits for nobody.  A collective is *in transit* once all of its ranks have
entered it.  "Allowances" in ``docs/design/diagnosis.md`` tabulates the timeouts that are used here.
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
from ftrain.recovery.protocol.timeouts import (
    HANG_SHARE,
    LOADING,
    WAIT_MARGIN,
    EndedWaits,
    Timeout,
    may_be_warming_up,
)

_LOOP_PHASES = (Phase.STEP, Phase.OPTIMIZER, Phase.BOUNDARY)
# A rank in these phases launches no more kernels, so it can't release another rank's GPU.
_AFTER_LOOP_PHASES = (Phase.HOLDING, Phase.SAVING, Phase.STOPPED, Phase.FINISHED)
_CONNECT_TIMEOUTS = 5  # a host that is busy connecting gets this many times user_stall_s
_WATCHDOG_LEAD_S = 1.0  # lets a node's watchdog report first, where it has the same timeout
_SLOWEST_BYTES_PER_S = 10e6  # the throughput that is assumed until a group has shown more
# Multiplies a transfer's expected time.  An all-reduce sends its bytes twice, and snapshots share
# the link.
_SLOW_LINK_MARGIN = 8.0
_STALL_STEPS = 2  # median steps without progress, after which a collective is reported as stalled
# In `EndedWaits`, the kind of a cycle with asynchronous operations, which only looks like a
# deadlock.
_OPEN_OPERATIONS = "open operations"


@dataclass(slots=True)
class HangRules:
    """Judges one moment of one generation of ranks.

    ``rules.py`` creates a new instance in the coordinator for each look at the job, and calls
    :meth:`follow_waits` and then :meth:`judge` or :meth:`explain`.  Only ``ended_waits`` is
    changed.
    """

    config: DetectionConfig
    graph: WaitGraph
    node_of: Mapping[int, int]
    timeout_s: float  # the hang timeout; 0: a watchdog's timeout has passed, so no rule waits
    link_fault: LinkFault | None = None  # what a probe has found during this stall
    probed: bool = True  # False: the links have not been measured yet, which is worth waiting for
    hangs: EarlierHangs = field(default_factory=EarlierHangs)  # that ended earlier generations
    earlier_step_s: float = 0.0  # the median step before the restart; 0: unknown
    step: int = 0  # the job's step, for a verdict whose suspects have not stalled
    world_size: int = 0  # needed because `node_of` lacks the nodes that have never reported
    ended_waits: EndedWaits = field(default_factory=EndedWaits)
    step_s: float = 0.0  # the median step; 0: unknown
    probes_longer: bool = False  # a busy host has spoiled a probe, which is repeated with more time
    _retries: Retries = field(init=False)

    def __post_init__(self) -> None:
        self._retries = Retries(self.graph, self.node_of)

    def judge(self) -> Diagnosis | None:
        """Return the verdict of the first rule that applies, or None.

        A verdict restarts the ranks if it has ``failures``, and is otherwise only a warning.
        """
        # A frozen rank is stopped or holds the GIL.  That explains every wait, and its node's
        # watchdog reports it.
        if any(state.frozen for state in self.graph.stalled.values()):
            return None
        return (
            self._mismatch(self.graph.waits)
            or self._stuck_gpu()
            or self._communication_hang()
            or self._deadlock()
            or self._missing_rank()
            or self._stalled_gpus()
        )

    @property
    def early_timeout_s(self) -> float:
        """The time within which a probe has to find a cut link."""
        return self.timeout_s

    def explain(self, findings: Sequence[RankFailure]) -> Diagnosis:
        """Return the verdict for the failures that a node's own watchdog has found.

        The ranks restart in any case.  The watchdog sees only its node, so this may name other
        suspects than it did.
        """
        first = findings[0]
        ranks = [failure.rank for failure in findings if failure.kind == first.kind]
        syndrome = Syndrome.NONCOMMUNICATION_HANG
        location = Location.RANK
        if first.kind == FailureKind.DESYNC:
            syndrome = Syndrome.MISMATCH

        # If the watchdog's suspects all wait in collectives, the cause is elsewhere.  Look for it
        # in the graph, without waiting for a timeout or a probe.
        if first.kind == FailureKind.STALL and all(map(self.graph.waits_of, ranks)):
            diagnosis = replace(self, timeout_s=0.0, probed=True).judge()
            if diagnosis and diagnosis.failures:
                return diagnosis
            syndrome = Syndrome.COMMUNICATION_HANG
            location = Location.UNKNOWN

        verb = "is out of step" if syndrome is Syndrome.MISMATCH else "hangs"
        if len(ranks) > 1:
            verb = "are out of step" if syndrome is Syndrome.MISMATCH else "hang"
        text = f"{self._name(ranks)} {verb}: {first.cause}"
        diagnosis = self._verdict(syndrome, ranks, text, {"watchdog": first.kind})
        if syndrome is Syndrome.MISMATCH and first.step >= 0:
            # The other nodes' counts may not have arrived, so the exact step is unknown.  The
            # ranks have run on since, so their stacks would show nothing.
            text = (
                f"{self._name(ranks)} called another number of collectives than the other ranks in "
                f"step {first.step} or earlier ({first.cause})"
            )
            failures = failures_of(FailureKind.DESYNC, ranks, text, self.node_of)
            return replace(diagnosis, text=text, step=first.step, failures=failures, stacks_of=())
        return replace(diagnosis, location=location, failures=tuple(findings))

    def retried(self) -> Diagnosis | None:
        """Return a warning about a stalled collective that NCCL may be retrying, or None.

        The restart waits for the retries, but the user hears of the stall within seconds.
        """
        if not self._retries.waits:
            return None
        in_transit = {id(wait) for wait in self.graph.stuck_in_transit()}
        deadlocked = self.graph.deadlocked()
        stall_s = max(self.config.hang_s, _STALL_STEPS * self.step_s)
        early_rules = replace(self, timeout_s=min(stall_s, self.timeout_s))
        for wait in self._retries.waits:
            if id(wait) not in in_transit and deadlocked.isdisjoint(wait.pending):
                continue
            states = [self.graph.stalled[rank] for rank in wait.members]
            waited_s = self._in_transit_s(wait)
            if waited_s <= early_rules._base_transit_timeout(wait, states).seconds:
                continue
            if any(state.frozen for state in states):
                continue
            if wait.presumed and self._another_may_proceed(wait.members):
                continue
            timeout = self._transit_timeout(wait, states)
            text = (
                f"{wait.name} has not completed for {waited_s:.1f} s, although "
                f"{self._name(wait.members)} have all entered it. "
                f"{retry_text(self._retries.of_ranks(wait.members))}, so ftrain waits until "
                f"{timeout.seconds:.0f} s before it restarts the ranks ({timeout.setting})"
            )
            diagnosis = self._restart_verdict(Syndrome.COMMUNICATION_HANG, wait.pending, text, wait)
            return replace(diagnosis, location=Location.UNKNOWN, failures=(), stacks_of=())
        return None

    def follow_waits(self) -> None:
        """Tell ``ended_waits`` how long the current waits have lasted.

        If such a wait ends by itself, later waits of its kind get a longer timeout.  Waits of a
        process that is warming up don't count, because they may be for a compile or a connection.
        """
        if any(state.frozen for state in self.graph.stalled.values()):
            return
        for kind, seconds, state in self._timed_waits():
            # Waits for data do count in a first step, because fast-forwarding repeats them there.
            first_step = state.first_step and kind != LOADING
            warming_up = may_be_warming_up(self.hangs, state.step, first_step)
            if state.phase in _LOOP_PHASES and not warming_up:
                self.ended_waits.waiting(kind, seconds, state.rank, state.steps_done)

    def _timed_waits(self) -> Iterator[tuple[str, float, StalledRank]]:
        """Yield each wait that a rule is timing: its kind, its length, and a rank that is in it."""
        stalled = self.graph.stalled
        for state in stalled.values():
            if state.loading and not (state.gpu_stalled_s or self.graph.waits_of(state.rank)):
                yield LOADING, min(state.idle_s, state.stalled_s), state

        for rank, wait in self.graph.roots().items():
            state = stalled[rank]
            if state.gpu_stalled_s and not self.graph.may_wait_unseen(rank):
                yield self._gpu_kind(rank, wait), min(state.gpu_stalled_s, state.stalled_s), state

        # A collective's kind is its name, such as "all_reduce".
        for wait in self.graph.stuck_in_transit():
            waited_s = self._in_transit_s(wait)
            if not self._has_own_allowance(wait, waited_s):
                yield wait.operation.operation, waited_s, stalled[min(wait.pending)]

        ranks, waits = self._cycles()
        if waits and not all_awaited(waits):
            yield _OPEN_OPERATIONS, min(map(self._waited_in_loop_s, waits)), stalled[min(ranks)]

    def _has_own_allowance(self, wait: Wait, waited_s: float) -> bool:
        """Whether a known cause explains a wait in transit, so that it must extend no timeout."""
        retry_s = self._retries.of_ranks(wait.members)
        may_be_retrying = retry_s and waited_s <= retry_s + self.config.hang_s
        if self.link_fault is not None or may_be_retrying:
            return True
        if wait.presumed and self._another_may_proceed(wait.members):
            return True
        # A wait in a process's first step counts only if that step has hung before.  Every
        # operation is new in such a step, so being new explains nothing there.
        first_step = self.graph.stalled[min(wait.pending)].first_step
        may_connect = any(call.may_connect for call in wait.pending.values()) and not first_step
        if may_connect or wait.sequence == 1:
            return True
        return WAIT_MARGIN * waited_s <= self._transfer_timeout_s(wait)

    def _with_ended_waits(self, kind: str, timeout: Timeout) -> Timeout:
        """Lengthen ``timeout`` if a long wait of this kind has ended by itself before."""
        if not self.timeout_s:  # a watchdog's timeout has passed already
            return timeout
        return self.ended_waits.allow(self.config, kind, timeout)

    def _with_retries(self, timeout: Timeout, ranks: Collection[int]) -> Timeout:
        """Lengthen ``timeout`` to NCCL's retry time, if one of the ranks may wait for a retry."""
        if not self.timeout_s:
            return timeout
        return timeout.with_retries(self.config, self._retries.of_ranks(ranks))

    def _timeout_of(self, key: str) -> Timeout:
        """Return the timeout that the setting ``detection.KEY`` gives."""
        return Timeout.of(self.config, key)

    @property
    def _hang_timeout(self) -> Timeout:
        """The share of the hang timeout for which evidence has to hold."""
        return Timeout.of_hang(self.config, self.timeout_s)

    def _extended(self, timeout: Timeout, ranks: Iterable[int]) -> Timeout:
        """Lengthen ``timeout`` if earlier generations have hung at these ranks' step."""
        if not self.timeout_s:  # a watchdog's timeout has passed already
            return timeout
        step = min(self.graph.stalled[rank].step for rank in ranks)
        return timeout.extended(self.config, self.hangs, step)

    def _waited_in_loop_s(self, wait: Wait) -> float:
        """Return ``_stalled_s``, or -1 if a waiting rank is outside its training loop.

        -1 exceeds no timeout, so a rule that uses this judges only the steps.
        """
        if any(self.graph.stalled[rank].phase not in _LOOP_PHASES for rank in wait.pending):
            return -1.0
        return self._stalled_s(wait)

    def _stalled_s(self, wait: Wait) -> float:
        """Return for how long all ranks that wait in the operation have been stalled."""
        return min(self.graph.stalled[rank].stalled_s for rank in wait.pending)

    def _mismatch(self, waits: Iterable[Wait]) -> Diagnosis | None:
        """Find ranks that have made different calls under one sequence number.

        This applies in any phase if a rank waits for its call.  Outside the steps, asynchronous
        calls that no rank waits for may simply have been abandoned.
        """
        for wait in waits:
            odd_ranks = wait.odd_ranks()
            if not odd_ranks:
                continue
            is_awaited = any(call.awaited for call in wait.pending.values())
            waited_s = self._stalled_s(wait) if is_awaited else self._waited_in_loop_s(wait)
            if waited_s > HANG_SHARE * self.timeout_s:
                odd_call = _describe_call(wait, odd_ranks[0])
                others = sorted(wait.pending.keys() - set(odd_ranks)) or odd_ranks
                other = next(rank for rank in others if _describe_call(wait, rank) != odd_call)
                text = (
                    f"{self._name(odd_ranks[:1])} called {odd_call} where rank {other} called "
                    f"{_describe_call(wait, other)}, as collective {wait.sequence} of the group of "
                    f"{self._name(wait.members)}"
                )
                return self._restart_verdict(Syndrome.MISMATCH, odd_ranks, text, wait)
        return None

    def _stuck_gpu(self) -> Diagnosis | None:
        """Find roots whose GPUs make no progress, and that no other rank can release."""
        roots = self.graph.roots()
        stuck = [rank for rank, wait in sorted(roots.items()) if self._is_stuck(rank, wait)]
        if not stuck or self._another_may_proceed(stuck):
            return None

        wait = roots[stuck[0]]
        stalled_s = self.graph.stalled[stuck[0]].gpu_stalled_s
        gpus, verb = ("GPU", "is") if len(stuck) == 1 else ("GPUs", "are")
        text = (
            f"the {gpus} of {self._name(stuck)} {verb} stuck: no progress for {stalled_s:.1f} s "
            f"before {wait.name}, which blocks {self._name(wait.pending)} "
            f"({self._gpu_timeout(stuck[0], wait).setting})"
        )
        diagnosis = self._restart_verdict(Syndrome.NONCOMMUNICATION_HANG, stuck, text, wait)
        return replace(diagnosis, evidence=diagnosis.evidence | {"section": "gpu"})

    def _another_may_proceed(self, suspects: Collection[int]) -> bool:
        """Whether a rank other than the suspects may still get on, and so release them.

        The suspects may be waiting for that rank in a way that is not recorded.
        """
        others = {*range(self.world_size), *self.node_of}.difference(suspects)
        return any(map(self._may_proceed, others))

    def _may_proceed(self, rank: int) -> bool:
        """Whether ``rank`` works, or is held up by neither a collective nor its GPU."""
        state = self.graph.stalled.get(rank)
        if state is None or state.works:
            return True
        if state.exited or state.phase in _AFTER_LOOP_PHASES:
            return False
        waits = [wait for wait in self.graph.waits_of(rank) if wait.pending[rank].awaited]
        if waits:
            # The backend may just be connecting for a new kind of operation.
            return any(not wait.absent and wait.pending[rank].first_use for wait in waits)
        return state.phase not in _LOOP_PHASES or state.gpu_stalled_s <= self._hang_timeout.seconds

    def _is_stuck(self, rank: int, wait: Wait) -> bool:
        """Whether the GPU of ``rank``, a root that is absent from ``wait``, is past its timeout."""
        state = self.graph.stalled[rank]
        if state.exited or state.gpu_opaque or state.phase not in _LOOP_PHASES:
            return False
        if min(state.gpu_stalled_s, state.stalled_s) <= self._gpu_timeout(rank, wait).seconds:
            return False
        has_blocked_others = self._waited_in_loop_s(wait) > HANG_SHARE * self.timeout_s
        return has_blocked_others and not self.graph.may_wait_unseen(rank)

    def _gpu_timeout(self, rank: int, wait: Wait) -> Timeout:
        """Return for how long the GPU of ``rank`` may stand still before it enters ``wait``."""
        timeout = self._extended(self._hang_timeout, [rank])
        warn_timeout = self._timeout_of("user_warn_s")
        if self.graph.stalled[rank].first_step:
            # This process has not shown how long a step takes, but an earlier generation may have.
            earlier = Timeout(self.config.hang_steps * self.earlier_step_s, "detection.hang_steps")
            first_step_timeout = earlier if earlier.seconds else self._timeout_of("user_stall_s")
            timeout = max(timeout, first_step_timeout, warn_timeout)
        elif not self._has_enqueued(rank, wait):
            timeout = max(timeout, warn_timeout)  # the host may be evaluating
        return self._with_ended_waits(self._gpu_kind(rank, wait), timeout)

    def _gpu_kind(self, rank: int, wait: Wait) -> str:
        """Return the kind under which ``ended_waits`` keeps a wait for this rank's GPU.

        There are two, so that a long evaluation on one rank does not delay the verdict on a GPU
        that sticks in a step.
        """
        return "GPU" if self._has_enqueued(rank, wait) else "GPU and host"

    def _has_enqueued(self, rank: int, wait: Wait) -> bool:
        """Whether the rank's host is ahead of its GPU by an operation in the group of ``wait``."""
        progress = self.graph.progress(rank, wait.group)
        return progress is not None and progress.ahead > 0

    def _stalled_gpus(self) -> Diagnosis | None:
        """Find a job whose GPUs all stand still, and suspect those that wait in no collective.

        This is the last resort, for when no recorded collective shows who waits for whom.
        """
        states = [
            state
            for state in self.graph.stalled.values()
            if state.gpu_stalled_s and state.phase in _LOOP_PHASES and not state.exited
        ]
        # A node that has not reported to this coordinator yet may still be working.
        if not states or len(states) < max(self.world_size, len(self.node_of)):
            return None

        full_hang_timeout = replace(self._hang_timeout, seconds=self.timeout_s)
        limit = max(self._timeout_of("user_stall_s"), full_hang_timeout)
        limit = self._extended(limit, (state.rank for state in states))
        if any(state.gpu_stalled_s <= limit.seconds for state in states):
            return None

        ranks = [state.rank for state in states if not self.graph.waits_of(state.rank)]
        if not ranks:
            return None
        text = (
            f"no GPU has made progress for {limit.seconds:g} s ({limit.setting}); "
            f"{self._name(ranks)} may be stuck"
        )
        diagnosis = self._verdict(Syndrome.NONCOMMUNICATION_HANG, ranks, text, {"section": "gpu"})
        failures = failures_of(FailureKind.STALL, ranks, text, self.node_of)
        return replace(diagnosis, location=Location.UNKNOWN, failures=failures)

    def _communication_hang(self) -> Diagnosis | None:
        """Find a collective that all of its ranks have entered, and that does not complete."""
        for wait in self.graph.stuck_in_transit():
            states = [self.graph.stalled[rank] for rank in wait.members]
            waited_s = self._in_transit_s(wait)
            timeout = self._transit_timeout(wait, states)
            if waited_s <= timeout.seconds:
                continue
            # A GPU may in truth be held up just before the collective, by a rank that still works.
            if wait.presumed and self._another_may_proceed(wait.members):
                continue
            # Wait for the probe, because a restart would not help behind a cut link.
            if not self.probed and (self.probes_longer or waited_s < 2 * self.timeout_s):
                continue
            return self._transit_verdict(wait, timeout)
        return None

    def _transit_verdict(self, wait: Wait, timeout: Timeout) -> Diagnosis:
        """Return the verdict on a collective in transit, naming the cut link if there is one."""
        waited_s = self._in_transit_s(wait)
        what = f"{wait.name} has not completed for {waited_s:.1f} s ({timeout.setting})"
        fault = self.link_fault
        if fault is None or not fault.cut:
            text = f"{what}, although {self._name(wait.members)} have all entered it"
            if wait.presumed:
                text += ", unless a GPU is stuck just before it"
            diagnosis = self._restart_verdict(Syndrome.COMMUNICATION_HANG, wait.pending, text, wait)
            return replace(diagnosis, location=Location.UNKNOWN)

        text = f"{fault.name} is cut: {what}"
        nodes = set(fault.nodes)
        ranks = [rank for rank, node in self.node_of.items() if node in nodes]
        diagnosis = self._restart_verdict(Syndrome.COMMUNICATION_HANG, ranks, text, wait)
        return replace(diagnosis, location=fault.location, links=fault.links, nodes=fault.nodes)

    def _in_transit_s(self, wait: Wait) -> float:
        """Return for how long all members have been stalled; -1 as for ``_waited_in_loop_s``."""
        stalled_s = min(self.graph.stalled[rank].stalled_s for rank in wait.members)
        return min(self._waited_in_loop_s(wait), stalled_s)

    def _transit_timeout(self, wait: Wait, states: Sequence[StalledRank]) -> Timeout:
        """Return for how long a collective may stay in transit before the ranks restart."""
        timeout = self._base_transit_timeout(wait, states)
        if self.link_fault is None or not self.link_fault.cut:
            timeout = self._with_ended_waits(wait.operation.operation, timeout)
        return self._with_retries(timeout, wait.members)

    def _base_transit_timeout(self, wait: Wait, states: Sequence[StalledRank]) -> Timeout:
        """Return ``_transit_timeout`` without the allowances for ended waits and NCCL's retries."""
        if not self.timeout_s:
            return self._hang_timeout
        fault = self.link_fault
        # A first step gets the long timeout even behind a cut link.  Restarting again and again
        # would only use up the restart limit.
        if any(state.first_step for state in states):
            return self._extended(self._timeout_of("user_stall_s"), wait.members)
        if fault is not None and fault.cut:
            return self._hang_timeout
        if any(call.may_connect for call in wait.pending.values()):
            return self._extended(self._connect_timeout(wait, states), wait.members)
        timeout = replace(self._hang_timeout, seconds=self._transfer_timeout_s(wait))
        if wait.operation.operation == UNNAMED:  # its size is unknown, and may be unusually large
            timeout = max(timeout, self._timeout_of("user_stall_s" if fault else "user_warn_s"))
        return self._extended(timeout, wait.members)

    def _connect_timeout(self, wait: Wait, states: Sequence[StalledRank]) -> Timeout:
        """Return the timeout of a collective for which the backend may be setting up connections.

        It is longer while a host is busy connecting, as it is for a compile.  A host connects
        inside the call, so it is not connecting if it sleeps or has enqueued later operations.
        """
        timeout = self._timeout_of("user_stall_s")
        if any(s.idle_s < 1 and not self._has_enqueued(s.rank, wait) for s in states):
            setting = f"{_CONNECT_TIMEOUTS} times {timeout.setting}"
            return Timeout(_CONNECT_TIMEOUTS * timeout.seconds, setting)
        return timeout

    def _transfer_timeout_s(self, wait: Wait) -> float:
        """Return the hang timeout's share, or more if the collective is large for its links."""
        fault = self.link_fault
        progresses = (self.graph.progress(rank, wait.group) for rank in wait.members)
        groups = [progress for progress in progresses if progress]
        nbytes = max(wait.operation.nbytes, *(group.backlog_bytes for group in groups))
        timeout_s = HANG_SHARE * self.timeout_s
        if fault is not None:
            return timeout_s + _SLOW_LINK_MARGIN * nbytes / fault.bytes_per_s

        # Use the throughput that the group has shown, where that gives less time than the assumed
        # one.  The group moves a step's bytes within a step, so those get no extra time.
        assumed_s = timeout_s + nbytes / _SLOWEST_BYTES_PER_S
        bytes_per_s = min((group.bytes_per_s for group in groups if group.bytes_per_s), default=0)
        measured_s = _SLOW_LINK_MARGIN * nbytes / bytes_per_s if bytes_per_s else assumed_s
        return max(timeout_s, min(assumed_s, measured_s))

    def _cycles(self) -> tuple[set[int], list[Wait]]:
        """Return the ranks that wait for each other, and the operations in which they do."""
        ranks = self.graph.deadlocked()
        return ranks, [w for w in self.graph.waits if w.absent & ranks and ranks & w.pending.keys()]

    def _deadlock(self) -> Diagnosis | None:
        """Find ranks that wait for each other in different operations."""
        ranks, waits = self._cycles()
        timeout = self._hang_timeout
        if self.timeout_s and not all_awaited(waits):
            # A rank that has only begun an operation may be computing meanwhile, or compiling.
            may_compile = any(s.first_step and s.idle_s < 1 for s in self.graph.stalled.values())
            minimum = self._timeout_of("user_stall_s" if may_compile else "user_warn_s")
            timeout = self._with_ended_waits(
                _OPEN_OPERATIONS, max(self._extended(timeout, ranks), minimum)
            )
        # A collective that NCCL retries may have completed on some ranks, which have gone on.
        timeout = self._with_retries(timeout, ranks)
        if not waits or min(map(self._waited_in_loop_s, waits)) <= timeout.seconds:
            return None
        if any(wait.presumed for wait in waits) and self._another_may_proceed(ranks):
            return None
        return self._cycle_verdict(ranks, waits, timeout)

    def _cycle_verdict(self, ranks: set[int], waits: list[Wait], timeout: Timeout) -> Diagnosis:
        """Return the verdict on a deadlock, whose text lists up to four of its waits."""
        edges = "; ".join(
            f"{self._name(ranks & w.pending.keys())} in {w.name} for {self._name(w.absent & ranks)}"
            for w in waits[:4]
        )
        # If most ranks wait in one collective, the few that wait elsewhere took another branch.
        largest = max(waits, key=lambda wait: len(wait.pending))
        others = ranks - largest.pending.keys()
        suspects = others if 0 < len(others) < len(largest.pending) else ranks
        text = f"deadlock, the ranks wait for each other: {edges} ({timeout.setting})"
        return self._restart_verdict(Syndrome.MISMATCH, suspects, text, largest)

    def _missing_rank(self) -> Diagnosis | None:
        """Find a root that has exited, or whose host is idle in its training loop."""
        timeout_s = HANG_SHARE * self.timeout_s
        roots = self.graph.roots()
        # Thousands of roots may share one wait, so its length and its ranks' names are made once.
        waits = {id(wait): wait for wait in roots.values()}
        summaries = {
            key: (self._waited_in_loop_s(wait), self._name(wait.pending))
            for key, wait in waits.items()
        }
        idle_roots = [rank for rank in roots if self.graph.stalled[rank].idle_s > timeout_s]

        for rank, wait in sorted(roots.items()):
            state = self.graph.stalled[rank]
            waited_s, waiting_ranks = summaries[id(wait)]
            if waited_s <= timeout_s:
                continue
            name = self._name([rank])
            waiting = f"{waiting_ranks} in {wait.name}"
            if state.exited:
                text = f"{name} has exited, which blocks {waiting}"
                return self._restart_verdict(Syndrome.MISMATCH, [rank], text, wait)

            idle_s = min(state.idle_s, state.stalled_s, waited_s)
            if state.phase not in _LOOP_PHASES or idle_s <= timeout_s:
                continue
            if state.gpu_stalled_s > timeout_s:  # the host is idle because it waits for its GPU
                continue
            # Only a data loader after the first step is reported before user_warn_s.
            if (state.first_step or not state.loading) and idle_s <= self.config.user_warn_s:
                continue
            where = "in data loading" if state.loading else "in the script"
            text = f"{name} has been idle {where} for {idle_s:.1f} s, which blocks {waiting}"
            if diagnosis := self._idle_verdict(state, idle_s, idle_roots, text, wait):
                return diagnosis
        return None

    def _idle_verdict(
        self, state: StalledRank, idle_s: float, idle_roots: list[int], text: str, wait: Wait
    ) -> Diagnosis | None:
        """Return the restart for an idle root, or a warning while its timeout has not passed.

        Returns None if a data loader's wait of about this length has ended by itself before.
        """
        rank = state.rank
        # A loader that stalls again after a restart is slow at this step, and not hung.
        is_loader_suspect = state.loading and not state.first_step and not self.hangs.at(state.step)
        timeout = self._extended(self._timeout_of("user_stall_s"), [rank])
        if is_loader_suspect:
            loader_timeout = self._with_ended_waits(LOADING, self._timeout_of("loader_stall_s"))
            timeout = min(timeout, loader_timeout)
        if is_loader_suspect and idle_s > timeout.seconds:
            text += f" ({timeout.setting})"
            diagnosis = self._restart_verdict(Syndrome.NONCOMMUNICATION_HANG, [rank], text, wait)
            return replace(diagnosis, evidence=diagnosis.evidence | {"section": "data loading"})

        # The node's watchdog usually reports first.  But it misses a rank that is idle in a
        # backward pass, because it takes that for a wait.
        is_overdue = idle_s > timeout.seconds + _WATCHDOG_LEAD_S
        if is_overdue and not self._another_may_proceed(idle_roots):
            text += f" ({timeout.setting})"
            return self._restart_verdict(Syndrome.NONCOMMUNICATION_HANG, [rank], text, wait)

        if state.loading and self.ended_waits.is_usual(LOADING, idle_s):
            return None
        text += f"; it is restarted at {timeout.seconds:g} s ({timeout.setting})"
        diagnosis = self._restart_verdict(Syndrome.NONCOMMUNICATION_HANG, [rank], text, wait)
        return replace(diagnosis, failures=())

    def _restart_verdict(
        self, syndrome: Syndrome, ranks: Collection[int], text: str, wait: Wait
    ) -> Diagnosis:
        """Return ``_wait_verdict`` with the failures that restart the job."""
        kind = FailureKind.DESYNC if syndrome is Syndrome.MISMATCH else FailureKind.STALL
        failures = failures_of(kind, ranks, text, self.node_of)
        return replace(self._wait_verdict(syndrome, ranks, text, wait), failures=failures)

    def _wait_verdict(
        self, syndrome: Syndrome, ranks: Collection[int], text: str, wait: Wait
    ) -> Diagnosis:
        """Return a verdict against ``ranks`` whose evidence describes ``wait``."""
        evidence: dict[str, object] = {
            "operation": wait.operation.operation,
            "sequence": wait.sequence,
            "nbytes": wait.operation.nbytes,
            "members": sorted(wait.members),
            "waiting": sorted(wait.pending),
            "absent": sorted(wait.absent),
            "waited_s": round(self._stalled_s(wait), 3),
        }
        return self._verdict(syndrome, ranks, text, evidence)

    def _verdict(
        self, syndrome: Syndrome, ranks: Collection[int], text: str, evidence: dict[str, object]
    ) -> Diagnosis:
        """Return a verdict against ``ranks`` that restarts nothing.

        It asks for the suspects' stacks, and for that of a healthy rank, if possible a waiting one.
        """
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
    """Whether every rank is known to wait for its operation, and has not merely begun it."""
    return all(call.awaited for wait in waits for call in wait.pending.values())


def _describe_call(wait: Wait, rank: int) -> str:
    """Describe for a message what ``rank`` has called."""
    call = wait.pending[rank]
    return "barrier" if call.operation == "barrier" else f"{call.operation} of {call.nbytes} bytes"
