"""The job coordinator's view of the nodes: newest reports, leases and failures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.error_classes import ErrorClass, classify
from ftrain.comms.protocol.messages import (
    FailureKind,
    NodeGone,
    NodePlace,
    NodeReport,
    NodeState,
    RankFailure,
)
from ftrain.recovery.protocol.membership.leadership import HostProbe

GPU_KINDS = {ErrorClass.DEVICE: FailureKind.CUDA, ErrorClass.OUT_OF_MEMORY: FailureKind.CUDA_OOM}
RAISED_KINDS = (FailureKind.EXCEPTION, *GPU_KINDS.values())
AT_REST = (NodeState.IDLE, NodeState.STOPPED)
_MISTAKES = (FailureKind.USAGE, FailureKind.UNSAVED, FailureKind.STARTED_OVER)
_UNHEARD = "was lost: it did not report to the new coordinator"
_STOP_WAIT_LEASES = 5  # how long a graceful stop waits for a silent node's memory
_FAILURES_OF_A_KIND_MAX = 32  # that an incident records, since it is persisted
_NAMED_MAX = 16
_RECONNECTS_PER_LEASE = 10
_PROBES_MISSED_MAX = 4  # a few lost packets prove nothing


@dataclass(frozen=True, slots=True)
class Trouble:
    """Why a formation can't go on; false when it can."""

    failures: tuple[RankFailure, ...] = ()
    nodes: tuple[tuple[int, str], ...] = ()  # nodes that were lost or broke the rules, and how

    def __bool__(self) -> bool:
        return bool(self.failures or self.nodes)

    def telling(self) -> Trouble:
        """The root causes, if known: without ranks that lost a peer or nodes that just stopped."""
        roots = tuple(f for f in self.failures if not is_consequence(f))
        lost = self.losses().nodes
        return Trouble(roots, lost) if roots or lost else self

    def losses(self) -> Trouble:
        """A copy that keeps only the lost nodes, not those that merely obey a stop."""
        return replace(self, nodes=tuple((n, why) for n, why in self.nodes if "lost" in why))

    def mistakes(self) -> Trouble:
        """The failures that no restart can fix: script errors, and a failed final checkpoint.

        Only the first cause of each kind is kept, because ranks describe one mistake differently:
        after a change to the model, each names a tensor of its own share.
        """
        found = [f for f in self.failures if f.kind in _MISTAKES]
        first = {f.kind: f.cause for f in reversed(found)}
        return Trouble(tuple(f for f in found if f.cause == first[f.kind]))

    @property
    def refusal(self) -> str:
        """The ranks' words, if they have refused the launch and nothing has failed; else ""."""
        telling = self.telling()
        # After a resize, the job goes back to its last size instead of ending.
        refused = (f.refused and f.kind == FailureKind.USAGE for f in telling.failures)
        is_refusal = telling.failures and not telling.nodes and all(refused)
        return telling.failures[0].cause if is_refusal else ""

    @property
    def exit_code(self) -> int:
        """The exit code of a job that ends because of :meth:`mistakes`."""
        return 2 if any(f.kind == FailureKind.USAGE for f in self.failures) else 1

    def joined(self, later: Trouble) -> Trouble:
        """Merge in ``later``, keeping each failure once and each node's newest message."""
        failures = dict.fromkeys(self.failures)
        counts = Counter((f.kind, is_consequence(f)) for f in failures)
        for failure in later.failures:
            kind = failure.kind, is_consequence(failure)
            if counts[kind] < _FAILURES_OF_A_KIND_MAX and failure not in failures:
                failures[failure] = None
                counts[kind] += 1
        nodes = dict(self.nodes) | dict(later.nodes)
        return Trouble(tuple(failures), tuple(sorted(nodes.items())))

    def located(self, places: tuple[NodePlace, ...]) -> Trouble:
        """A copy in which each failure names its node, since a spare may take the rank later."""
        where = ranks_to_nodes(places) if self.failures else {}
        found = (replace(f, node=where.get(f.rank, -1)) if f.node < 0 else f for f in self.failures)
        return replace(self, failures=tuple(found))

    def nature(self) -> str:
        """What happened, apart from the rank that it happened to: equal when a bug comes back."""
        telling = self.telling()
        kinds = sorted({f"{f.kind}: {f.cause}" for f in telling.failures})
        return name_some([*kinds, *(f"node {n} {why}" for n, why in telling.nodes)], "; ")

    def describe(self, places: tuple[NodePlace, ...]) -> str:
        """One line: what happened to whom. ``places`` says where the ranks live."""
        telling = self.telling().located(places)
        ranks: dict[str, dict[tuple[int, int], None]] = {}  # rank and node, in order, each once
        for f in telling.failures:
            if f.job_wide or f.refused:  # its cause names the ranks, or is about none
                ranks.setdefault(f.cause, {})
                continue
            what = (
                "had no memory for a snapshot"
                if f.kind == FailureKind.MEMORY
                else f"{_verb(f)} {failure_text(f)}"
            )
            ranks.setdefault(what, {})[f.rank, f.node] = None
        said = []
        for what, who in ranks.items():
            victims = [
                f"rank {rank} (node {node})" if node >= 0 else f"rank {rank}" for rank, node in who
            ]
            said.append(f"{name_some(victims, ', ')} {what}" if who else what)
        said += [f"node {node} {cause}" for node, cause in telling.nodes]
        return name_some(said, "; ")


def name_some(items: Sequence[str], separator: str) -> str:
    """Join ``items`` for a message, without making it longer in a larger job."""
    named = separator.join(items[:_NAMED_MAX])
    return named if len(items) <= _NAMED_MAX else f"{named}{separator}and more"


def name_nodes(nodes: Iterable[int]) -> str:
    """``node 3``, or ``nodes 1, 3``."""
    numbers = [str(node) for node in sorted(nodes)]
    return f"node{'s' * (len(numbers) > 1)} {name_some(numbers, ', ')}"


def failure_text(failure: RankFailure) -> str:
    """What happened to a rank.  A script's error takes one line, since its traceback is shown."""
    if failure.error:
        return f"{failure.cause} after {failure.error}"
    return error_line(failure.cause) if failure.kind in RAISED_KINDS else failure.cause


def error_line(message: str) -> str:
    """The first and the last line of a message.  A data loader's has a traceback between them."""
    lines = [line.strip() for line in message.strip().splitlines() if line.strip()]
    return " ".join(lines) if len(lines) <= 2 else f"{lines[0]} [...] {lines[-1]}"


def is_consequence(failure: RankFailure) -> bool:
    """Whether a rank only says that it lost another one."""
    # A script's own "Connection refused" reads like gloo's, but its rank has seen the cause.
    if failure.kind != FailureKind.EXCEPTION or failure.transient:
        return False
    return classify(failure.cause) is ErrorClass.PEER


def is_at_rest(report: NodeReport, epoch: int) -> bool:
    """Whether the node has no rank, and will start none of an epoch up to ``epoch``."""
    return report.state in AT_REST and report.epoch >= epoch


def _verb(failure: RankFailure) -> str:
    if failure.kind in (FailureKind.SIGNAL, FailureKind.EXIT, FailureKind.OOM):
        return "died:"
    if failure.kind in _MISTAKES:
        return "ended:" if failure.kind == FailureKind.UNSAVED else "can't continue:"
    return "raised" if failure.kind in RAISED_KINDS else "failed:"


def places_of(reports: Iterable[NodeReport]) -> tuple[NodePlace, ...]:
    """Every node's place in a formation of all of them, in this order."""
    places: list[NodePlace] = []
    first_rank = 0
    for r in reports:
        places.append(
            NodePlace(
                r.node, r.incarnation, first_rank, r.local_world, r.host, r.smp_address, r.rack
            )
        )
        first_rank += r.local_world
    return tuple(places)


def ranks_to_nodes(places: Iterable[NodePlace]) -> dict[int, int]:
    """Which node each rank of a formation lives on."""
    return {
        place.first_rank + local: place.node
        for place in places
        for local in range(place.local_world)
    }


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The connections of a node's agent and of its supervisor have both ended."""

    node: int


@dataclass(slots=True)
class _Entry:
    report: NodeReport | None = None
    silent_ticks: int = 0
    gone_incarnation: int = -1  # this incarnation and every earlier one is dead
    gone_cause: str = ""
    disconnected: bool = False  # since its newest report
    probes_missed: int = 0


@dataclass(slots=True)
class Roster:
    """The nodes 0 to ``nodes`` - 1, as their reports describe them."""

    nodes: int
    lease_ticks: int
    stuck: frozenset[int] = frozenset()  # nodes whose ranks are no longer waited for
    _entries: list[_Entry] = field(init=False)

    def __post_init__(self) -> None:
        self._entries = [_Entry() for _ in range(self.nodes)]

    def tick(self) -> None:
        """One tick of silence for every node."""
        for entry in self._entries:
            entry.silent_ticks += 1

    def accept(self, report: NodeReport) -> bool:
        """Take a report unless a newer one is known; the one place where the stale is dropped."""
        if not 0 <= report.node < self.nodes:
            return False
        entry = self._entries[report.node]
        if report.incarnation <= entry.gone_incarnation:
            return False
        known = entry.report
        if known is not None and (report.incarnation, report.sequence) <= (
            known.incarnation,
            known.sequence,
        ):
            return False
        entry.report = report
        entry.silent_ticks, entry.disconnected = 0, False
        return True

    def disconnected(self, node: int) -> None:
        """Shorten a disconnected node's lease: a host that is alive reconnects at once."""
        if 0 <= node < self.nodes and (entry := self._entries[node]).report is not None:
            left_ticks = max(1, self.lease_ticks // _RECONNECTS_PER_LEASE)
            entry.silent_ticks = max(entry.silent_ticks, self.lease_ticks - left_ticks)
            entry.disconnected = True

    def probed(self, probe: HostProbe) -> None:
        """Count the election as silence of the former leader's node, if its host is silent too.

        The end of its term is no proof: only its coordinator, or its way to etcd, may have failed.
        """
        if not 0 <= probe.node < self.nodes or (entry := self._entries[probe.node]).report:
            return
        if probe.answered:
            entry.silent_ticks = entry.probes_missed = 0
            return
        entry.probes_missed += 1
        if entry.probes_missed == _PROBES_MISSED_MAX:
            entry.silent_ticks += probe.election_ticks

    def amend(self, change: Callable[[NodeReport], NodeReport]) -> None:
        """Apply ``change`` to every stored report."""
        for entry in self._entries:
            entry.report = entry.report and change(entry.report)

    def gone(self, message: NodeGone) -> None:
        """A node's agent ended; nothing that this incarnation sent counts from now on."""
        if not 0 <= message.node < self.nodes:
            return
        entry = self._entries[message.node]
        if message.incarnation > entry.gone_incarnation:
            entry.gone_incarnation = message.incarnation
            entry.gone_cause = message.cause

    def report(self, node: int) -> NodeReport | None:
        """A node's newest report, even of one that is absent now."""
        return self._entries[node].report

    def reports(self, nodes: Iterable[int] | None = None) -> tuple[NodeReport, ...]:
        """The newest reports of all nodes ever heard of, by node; or of ``nodes``, in order."""
        return tuple([e.report for e in self._select(nodes) if e.report is not None])

    def _select(self, nodes: Iterable[int] | None) -> list[_Entry]:
        return self._entries if nodes is None else [self._entries[node] for node in nodes]

    def absence(self, node: int) -> str:
        """Why a node does not count as present, in words; empty when it is present."""
        entry = self._entries[node]
        if entry.report is None:
            return f"was lost: {entry.gone_cause}" if entry.gone_cause else "has not reported yet"
        if entry.report.incarnation <= entry.gone_incarnation:
            return f"was lost: {entry.gone_cause}"
        if entry.silent_ticks > self.lease_ticks and entry.disconnected:
            return "was lost: its connections were closed"
        if entry.silent_ticks > self.lease_ticks:
            return "was lost: it is silent for longer than its lease"
        return ""

    def is_silent(self, nodes: Iterable[int], ticks: int) -> bool:
        """Whether one of ``nodes`` has not reported for more than ``ticks``."""
        return any(entry.silent_ticks > ticks for entry in self._select(nodes))

    def has_lease_running_out(self) -> bool:
        """Whether a node is in the second half of its lease."""
        half = self.lease_ticks // 2
        return any(half < entry.silent_ticks <= self.lease_ticks for entry in self._entries)

    def may_return(self) -> tuple[int, ...]:
        """Nodes that are silent, yet not known to be dead, and not for very long."""
        return tuple(
            n
            for n, e in enumerate(self._entries)
            if e.report is not None
            and e.report.incarnation > e.gone_incarnation
            and self.lease_ticks < e.silent_ticks <= _STOP_WAIT_LEASES * self.lease_ticks
        )

    def return_ticks(self, nodes: Iterable[int]) -> int:
        """How long the last of ``nodes`` remains in :meth:`unheard` or :meth:`may_return`."""
        return max(
            self.lease_ticks * (_STOP_WAIT_LEASES if e.report else 1) - e.silent_ticks
            for e in self._select(nodes)
        )

    def unheard(self, *, for_ever: bool = False) -> tuple[int, ...]:
        """Nodes that never reported; unless ``for_ever``, only while their first lease runs."""
        return tuple(
            n
            for n, e in enumerate(self._entries)
            if e.report is None
            and not e.gone_cause
            and (for_ever or e.silent_ticks <= self.lease_ticks)
        )

    def present(self, nodes: Iterable[int] | None = None) -> tuple[NodeReport, ...]:
        """The newest reports of the nodes that are present, by node; or of ``nodes``, in order."""
        return tuple(
            [
                e.report
                for e in self._select(nodes)
                if e.report is not None
                and e.report.incarnation > e.gone_incarnation
                and e.silent_ticks <= self.lease_ticks
            ]
        )

    def at_rest(self, epoch: int) -> bool:
        """No present node has a rank, nor will it start one of an epoch up to ``epoch``."""
        return all(is_at_rest(r, epoch) or r.node in self.stuck for r in self.present())

    def snapshots_final(self, epoch: int) -> bool:
        """As :meth:`at_rest`, but killed ranks that can't write any more may still be exiting."""
        busy = (r for r in self.present() if not is_at_rest(r, epoch) and r.node not in self.stuck)
        return all(report.exiting_epoch >= epoch for report in busy)

    def exit_advanced(self, report: NodeReport) -> bool:
        """Whether ``report`` shows more progress of the node's killed ranks than the known one."""
        known = self.report(report.node) if 0 <= report.node < self.nodes else None
        if known is None or known.incarnation != report.incarnation:
            return False
        return report.exit_progress > known.exit_progress

    def has_died(self, place: NodePlace) -> bool:
        """Whether the agent that has this place is known to be dead, and not just silent."""
        entry = self._entries[place.node]
        is_replaced = entry.report is not None and entry.report.incarnation != place.incarnation
        return is_replaced or entry.gone_incarnation >= place.incarnation

    def _replaced(self, place: NodePlace) -> str:
        """How a node was lost whose next agent is there already."""
        entry = self._entries[place.node]
        known = entry.gone_incarnation >= place.incarnation
        return f"was lost: {entry.gone_cause if known else 'its agent was restarted'}"

    def trouble(
        self, places: tuple[NodePlace, ...], epoch: int, *, started: bool, parks: bool = False
    ) -> Trouble:
        """What keeps ``places`` from running ``epoch``.

        ``started``: each was in it already.  ``parks``: their ranks were told to park.
        """
        failures: list[RankFailure] = []
        nodes: list[tuple[int, str]] = []
        for place in places:
            report = self.report(place.node)
            absence = self.absence(place.node)
            if report is None or absence:
                nodes.append((place.node, absence if "lost" in absence else _UNHEARD))
                continue
            if report.epoch == epoch:
                failures += report.failures
            fault = _place_fault(place, report, epoch, started=started)
            if parks and report.epoch == epoch and report.state is NodeState.PARKED:
                fault = ""
            if report.incarnation != place.incarnation:
                fault = self._replaced(place)
            if fault:
                nodes.append((place.node, fault))
        return Trouble(tuple(sorted(failures, key=lambda f: f.noticed_ns)), tuple(nodes))


def _place_fault(place: NodePlace, report: NodeReport, epoch: int, *, started: bool) -> str:
    if report.epoch > epoch or (started and report.epoch < epoch):
        return f"runs generation {report.epoch}, not {epoch}"
    stopped = report.state in (NodeState.STOPPED, NodeState.PARKED)  # as an earlier order said
    if report.epoch == epoch and not report.failures and stopped:
        return f"has stopped generation {epoch}"
    return ""
