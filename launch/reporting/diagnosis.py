"""The verdicts, stragglers, link delays and quarantined nodes of a launch, folded from events."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath

from msgspec.structs import replace

from ftrain.comms.protocol.messages import HardwareFinding, Skip
from ftrain.launch.common.output.host_names import node_text, with_hosts
from ftrain.launch.common.output.step_numbers import StepNumbers
from ftrain.launch.common.run_files.events import (
    AuditEvent,
    EndEvent,
    Event,
    FormationEvent,
    HardwareEvent,
    LaunchEvent,
    NodesEvent,
    NumericsEvent,
    ProbeEvent,
    QuarantineEvent,
    SlowdownEvent,
    SpikeEvent,
    VerdictEvent,
)
from ftrain.recovery.protocol.audit import Outcome
from ftrain.recovery.protocol.membership.replay import Action

SYNDROMES = {
    "communication_hang": "communication hang",
    "noncommunication_hang": "hang outside communication",
    "communication_slow": "slow communication",
    "noncommunication_slow": "slow rank",
    "mismatched_collectives": "mismatched collectives",
    "silent_corruption": "silent corruption",
    "unequal_random_numbers": "unequal random numbers",
    "uneven_load": "uneven load",
}
SLOW_SYNDROMES = ("communication_slow", "noncommunication_slow", "uneven_load")
_NAMED_MAX = 4  # entries of a list in one line of text
_CONTROL = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]")

Link = tuple[int, int]  # sending node, receiving node
_Key = tuple[str, frozenset[int], frozenset[Link]]
_FRAME = re.compile(r'File "(.*)", line (\d+)')
# torch.compile names its generated files by a hash.
_LIBRARY = re.compile(
    r"/lib/python|/(?:site|dist)-packages/|/ftrain/(?:runtime|recovery|comms|launch)/|^<"
    r"|/c[a-z2-7]{51}\.py$"
)
_JOINS_THREADS = re.compile(r'/threading\.py", line \d+ in _shutdown$', re.MULTILINE)


@dataclass(slots=True)
class Finding:
    """A verdict, and for a slow one what it has cost."""

    event: VerdictEvent
    lost_s: float = 0.0
    ended_s: float | None = None  # Unix time; None while a slow verdict holds, and for the others
    hosts: dict[int, str] = field(default_factory=dict)  # of its nodes at the time
    notified: bool = True  # it, or an earlier report of the same wait

    @property
    def culprit(self) -> str:
        """The rank, link or node that it names, with their hosts."""
        text = culprit_text(self.event)
        if "node" in text or not self.hosts:
            return with_hosts(text, self.hosts)
        return f"{text} on {_listed(list(self.hosts.values()))}"

    @property
    def is_slow(self) -> bool:
        """Whether it names a straggler."""
        return self.event.syndrome in SLOW_SYNDROMES

    @property
    def is_trouble(self) -> bool:
        """Whether it may be a sign of failing hardware, and not just of what the script does."""
        return not self.event.is_wait and self.event.syndrome != "uneven_load"

    @property
    def name(self) -> str:
        """Its kind in words."""
        return "long wait" if self.event.is_wait else syndrome_text(self.event.syndrome)


@dataclass(slots=True)
class Quarantine:
    """One stay of a node in quarantine.  Points in time are Unix times."""

    node: int
    cause: str
    began_s: float
    released_s: float | None = None
    host: str = ""  # in a job on several hosts


@dataclass(slots=True)
class DiagnosisSummary:
    """What diagnosis has found in one launch."""

    findings: list[Finding] = field(default_factory=list)
    quarantines: list[Quarantine] = field(default_factory=list)
    probe: ProbeEvent | None = None  # the newest
    lost_s: float = 0.0  # to stragglers
    decisions: list[NumericsEvent] = field(default_factory=list)  # about failed steps
    spikes: list[SpikeEvent] = field(default_factory=list)
    skipped: dict[Skip, int] = field(default_factory=dict)  # samples lost in each
    planned: tuple[Skip, ...] | None = None  # before the launch began, and still ahead then
    audits_equal: int = 0
    audit_findings: list[AuditEvent] = field(default_factory=list)  # the other outcomes
    audit_s: float = 0.0
    hardware: dict[int, tuple[HardwareFinding, ...]] = field(default_factory=dict)  # by node, now
    hardware_counts: Counter[tuple[int, HardwareFinding]] = field(default_factory=Counter)
    hosts: dict[int, str] = field(default_factory=dict)  # the newest of each node
    hardware_hosts: dict[tuple[int, HardwareFinding], str] = field(default_factory=dict)
    learning_stopped_at: int | None = None  # the step, while a loss scaler skips every update
    _slow: dict[_Key, Finding] = field(default_factory=dict)  # the newest for each culprit

    @property
    def stragglers(self) -> list[Finding]:
        """The slow verdicts that still hold."""
        return [finding for finding in self._slow.values() if finding.ended_s is None]

    @property
    def quarantined(self) -> list[Quarantine]:
        """The stays that are not over."""
        return [stay for stay in self.quarantines if stay.released_s is None]

    @property
    def audits_ended(self) -> bool:
        """Whether an audit has turned the later ones off."""
        return any(event.data.outcome.ends_audits for event in self.audit_findings)

    def host_of(self, node: int) -> str:
        """The node's host; "" if it is unknown, or the job's only one."""
        host = self.hosts.get(node, "")
        return host if any(other != host for other in self.hosts.values()) else ""

    def add(self, event: Event) -> None:
        """Fold in the next event of the launch."""
        if isinstance(event, FormationEvent):  # new ranks report it again
            self.learning_stopped_at = None
        if isinstance(event, FormationEvent) and self.planned is None:
            plan = event.formation.restore
            start = plan.version.step if plan.version is not None else 0
            self.planned = tuple(skip for skip in plan.skips if skip.step + skip.count > start)
        match event:
            case VerdictEvent():
                self._add_verdict(event)
            case NodesEvent():
                self.hosts.update(event.data.hosts)
            case SlowdownEvent():
                self._add_slowdown(event)
            case ProbeEvent():
                self.probe = event
            case SpikeEvent():
                self.spikes.append(event)
            case NumericsEvent(data=decision):
                self.decisions.append(event)
                stopped = decision.action is Action.LEARNING_STOPPED
                self.learning_stopped_at = decision.step if stopped else None
                if (skip := decision.skip) is not None:
                    self.skipped[Skip(skip.step, skip.count)] = decision.samples_lost
                for skip in decision.withdrawn:
                    self.skipped.pop(Skip(skip.step, skip.count), None)
            case AuditEvent(data=verdict):
                self.audit_s += verdict.seconds
                if verdict.outcome is Outcome.EQUAL:
                    self.audits_equal += 1
                else:
                    self.audit_findings.append(event)
            case HardwareEvent(data=data):
                new = (f for f in data.findings if f not in self.hardware.get(data.node, ()))
                self.hardware_counts.update((data.node, finding) for finding in new)
                self.hardware[data.node] = data.findings
                for finding in data.findings:
                    self.hardware_hosts[data.node, finding] = self.host_of(data.node)
            case QuarantineEvent():
                self._add_quarantine(event)
            case FormationEvent() | LaunchEvent() | EndEvent():
                # New ranks, or a new coordinator, are judged afresh.
                for straggler in self.stragglers:
                    straggler.ended_s = event.wall_s

    def rows(self, numbers: StepNumbers | None = None) -> dict[str, str]:
        """The rows of the table at the end of a launch; none if nothing was found."""
        numbers = numbers or StepNumbers()
        rows = {}
        if self.findings:
            counts = Counter(f"{one.name} ({one.culprit})" for one in self.findings)
            parts = [f"{count} × {name}" if count > 1 else name for name, count in counts.items()]
            rows["verdicts"] = _listed(parts)
        if self.quarantines:
            released = {
                node_text(q.node, q.host): q.released_s is not None for q in self.quarantines
            }
            nodes = [f"{node}{' (released)' if over else ''}" for node, over in released.items()]
            rows["quarantined"] = _listed(nodes)
        if self.spikes:
            rows["spikes"] = named("step", [numbers.own(one.data.step) for one in self.spikes])
        if self.decisions:
            actions = Counter(event.data.action for event in self.decisions)
            rows["numerics"] = ", ".join(f"{count} × {name}" for name, count in actions.items())
        if self.audits_equal or self.audit_findings:
            outcomes = Counter(event.data.outcome for event in self.audit_findings)
            found = "".join(f", {count} {name}" for name, count in outcomes.items())
            rows["audits"] = f"{self.audits_equal} equal{found} ({self.audit_s:.2f} s)"
        if self.planned:
            rows["planned skips"] = numbers.convert(_ranges(self.planned))
        if self.skipped:
            rows["skipped"] = numbers.convert(_ranges(self.skipped))
            rows["samples lost"] = str(sum(self.skipped.values()))
        return rows

    def _add_verdict(self, event: VerdictEvent) -> None:
        if (earlier := self._slow.get(_key(event))) is not None and earlier.ended_s is None:
            if (earlier.event.action, event.action) == ("report", "swap"):  # the same verdict
                earlier.event = replace(earlier.event, action="swap")
                return
            earlier.ended_s = event.wall_s
        notified = event.notified
        if self.findings and _continues_reported_hang(event, self.findings[-1].event):
            notified |= self.findings.pop().notified
        nodes = [node for link in event.links for node in link] or event.nodes
        hosts = {node: host for node in nodes if (host := self.host_of(node))}
        self.findings.append(finding := Finding(event, hosts=hosts, notified=notified))
        if finding.is_slow:
            self._slow[_key(event)] = finding

    def _add_slowdown(self, event: SlowdownEvent) -> None:
        lost_s, key = max(0.0, event.lost_s), _key(event)
        self.lost_s += lost_s
        if key not in self._slow:  # the log has dropped its verdict
            verdict = VerdictEvent(syndrome=event.syndrome, ranks=event.ranks, links=event.links)
            self._slow[key] = Finding(verdict)
        finding = self._slow[key]
        finding.lost_s += lost_s
        finding.ended_s = (finding.ended_s or event.wall_s) if event.ended else None

    def _add_quarantine(self, event: QuarantineEvent) -> None:
        data = event.data
        stay = next((one for one in self.quarantined if one.node == data.node), None)
        if stay is None and not data.released:
            host = self.host_of(data.node)
            self.quarantines.append(Quarantine(data.node, data.cause, event.wall_s, host=host))
        elif stay is not None and data.released:
            stay.released_s = event.wall_s


def _key(event: VerdictEvent | SlowdownEvent) -> _Key:
    return event.syndrome, frozenset(event.ranks), frozenset(event.links)


def syndrome_text(syndrome: str) -> str:
    """A syndrome in words, also one of a later release."""
    return SYNDROMES.get(syndrome) or one_line(syndrome.replace("_", " "))


def _continues_reported_hang(event: VerdictEvent, before: VerdictEvent) -> bool:
    same = (_key(event), event.epoch, event.step) == (_key(before), before.epoch, before.step)
    return same and before.action == "report" and (event.action == "restart" or event.is_wait)


def script_lines(stacks: Mapping[str, str]) -> str:
    """Where in the user's own code each rank stands; "" without stacks."""
    places = []
    for rank, stack in stacks.items():
        frames = _FRAME.findall(stack)
        own = [frame for frame in frames if not _LIBRARY.search(frame[0])] or frames
        if _JOINS_THREADS.search(stack):
            places.append(f"rank {rank} has ended its script and waits for a non-daemon thread")
        elif own:
            path, line = own[0]
            places.append(f"rank {rank} is at {PurePath(path).name} line {line}")
    return ", ".join(places)


def culprit_text(verdict: VerdictEvent) -> str:
    """``rank 5``, ``link 0→1`` or ``node 2 sending``."""
    ends = {"sender": (0, "sending"), "receiver": (1, "receiving")}
    if verdict.links and verdict.location in ends:
        end, doing = ends[verdict.location]
        return f"{named('node', sorted({link[end] for link in verdict.links}))} {doing}"
    if verdict.location == "node" and verdict.nodes:
        return f"links of {named('node', verdict.nodes)}"
    if verdict.links:
        return named("link", [f"{sender}→{receiver}" for sender, receiver in verdict.links])
    if verdict.ranks:
        return named("rank", verdict.ranks)
    return named("node", verdict.nodes) if verdict.nodes else "not located"


def verdict_text(finding: Finding) -> str:
    """The verdict's line, with the time that it has cost."""
    event = finding.event
    text = event.text or f"{syndrome_text(event.syndrome)}: {culprit_text(event)}"
    cost = f" [{finding.lost_s:.1f} s lost]" if finding.lost_s >= 0.05 else ""
    return one_line(text) + cost


def probe_text(probe: ProbeEvent) -> str:
    """The cut links and the slowest one, against the median."""
    cut = [f"{sender}→{receiver}" for sender, receiver, delay_s in probe.delays if delay_s < 0]
    timed = sorted((delay_s, a, b) for a, b, delay_s in probe.delays if delay_s >= 0)
    parts = [f"{named('link', cut)} cut"] if cut else []
    if timed:
        (slowest_s, sender, receiver), median_s = timed[-1], timed[(len(timed) - 1) // 2][0]
        parts.append(
            f"slowest link {sender}→{receiver} {slowest_s * 1e3:,.1f} ms,"
            f" median {median_s * 1e3:,.1f} ms"
        )
    return "; ".join(parts) or "no links"


def hardware_text(findings: Sequence[str]) -> str:
    """A sentence to append to an incident or a verdict; "" without findings."""
    return f" Hardware: {_listed(findings, '; ')}." if findings else ""


def report_lines(diagnosis: DiagnosisSummary) -> Iterator[str]:
    """Everything that was found, for ``ftrain report``."""
    for finding in diagnosis.findings:
        yield f"verdict: {verdict_text(finding)}"
        if places := script_lines(finding.event.stacks):
            yield f"  {one_line(places)}"
    for spike in diagnosis.spikes:
        yield one_line(spike.text)
    for decision in diagnosis.decisions:
        yield f"numerics: {one_line(decision.text)}"
    for audit in diagnosis.audit_findings:
        yield one_line(audit.text)
    for (node, found), count in diagnosis.hardware_counts.items():
        times = f" ({count} times)" if count > 1 else ""
        where = node_text(node, diagnosis.hardware_hosts.get((node, found), ""))
        yield f"hardware: {where}: {one_line(str(found))}{times}"
    for stay in diagnosis.quarantines:
        released = "" if stay.released_s is None else " (released since)"
        yield f"{node_text(stay.node, stay.host)} was quarantined: {one_line(stay.cause)}{released}"
    if diagnosis.probe is not None:
        yield f"last link probe: {probe_text(diagnosis.probe)}"


def printable(text: str) -> str:
    """The text without control characters: users' text must not steer the terminal."""
    return _CONTROL.sub(" ", text)


def one_line(text: str) -> str:
    """Printable text that can't pass for several lines of output."""
    return " ".join(printable(text).split())


def _ranges(skips: Iterable[Skip]) -> str:
    spans: list[list[int]] = []
    for skip in sorted(skips):
        if not spans or skip.step > spans[-1][1] + 1:
            spans.append([skip.step, skip.step])
        spans[-1][1] = max(spans[-1][1], skip.step + skip.count - 1)
    return _listed([f"step {a}" if a == b else f"steps {a} to {b}" for a, b in spans])


def named(noun: str, names: Sequence[object]) -> str:
    """``rank 5``, or ``ranks 1, 2, 3, 4 and 9 more``."""
    return f"{noun}{'s' if len(names) > 1 else ''} {_listed(names)}"


def _listed(names: Sequence[object], separator: str = ", ") -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return separator.join(map(str, names[:_NAMED_MAX])) + more
