"""The events of ``events.jsonl`` as typed records, and the functions that write and read them.

Field names are the names on disk, so they never change; a new field needs a default.  Reading
skips torn lines and ignores unknown fields.  A line of an unknown kind, or with fields that don't
fit its kind, becomes an :class:`UnknownEvent`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec import Struct, field

from ftrain.checkpoint.interval import Interval
from ftrain.comms.monitoring.events import EventLog, read_events
from ftrain.comms.protocol.messages import (
    Adoption,
    ChoiceReport,
    Formation,
    HardwareFinding,
    Notice,
    RankFailure,
    RestorePlan,
    Transfer,
    VersionId,
)
from ftrain.recovery.protocol.audit import Verdict
from ftrain.recovery.protocol.lapses import Lapse
from ftrain.recovery.protocol.membership.replay import Decision
from ftrain.recovery.protocol.resize_effect import ResizeEffect
from ftrain.recovery.protocol.would_have import WatchCost, WouldHave

EVENTS_FILE = "events.jsonl"


class Event(Struct, frozen=True, kw_only=True, tag_field="kind"):
    """Fields of every event.  The log sets the two times when it writes the event."""

    wall_s: float = 0.0
    monotonic_ns: int = 0
    launch: str | None = None  # None: the same launch as the event before


class TextEvent(Event, frozen=True, kw_only=True):
    """An event with a line of text for people."""

    text: str = ""


class UnknownEvent(TextEvent, frozen=True, kw_only=True):
    """A line that this version of ftrain can't interpret."""

    fields: dict[str, Any]  # the whole line


# ---- launches


class DroppedEvent(Event, frozen=True, kw_only=True, tag="dropped"):
    """The log reached its size limit and dropped its oldest events."""

    events: int


class LaunchEvent(Event, frozen=True, kw_only=True, tag="launch"):
    """A coordinator process started: the first of a launch, or a replacement."""

    pid: int = 0
    run_id: str = ""
    command: str = ""  # the script and its arguments, without secrets
    watch: bool = False  # it only watches the job


class PhaseData(Struct, frozen=True):
    """Payload of :class:`PhaseEvent`."""

    phase: str
    epoch: int


class PhaseEvent(TextEvent, frozen=True, kw_only=True, tag="phase"):
    """The job entered another phase."""

    data: PhaseData


class WaitData(Struct, frozen=True, kw_only=True):
    """Payload of :class:`WaitEvent`; ``name`` and ``since_s`` identify the wait."""

    name: str
    what: str
    since_s: float  # Unix time
    waited_s: float
    deadline_s: float | None = None  # Unix time
    key: str = ""  # the setting that gives the deadline, or would
    limit: str = ""  # in words, if the deadline is not a point in time
    routine: bool = False  # healthy jobs have it too
    ended: bool = False
    transfer: Transfer | None = None  # the one that will end last
    node: int = -1  # of that transfer
    host: str = ""  # of that node, in a job on several hosts


class WaitEvent(TextEvent, frozen=True, kw_only=True, tag="wait"):
    """The job waits for something, still does, or has stopped waiting."""

    data: WaitData


class FormationEvent(Event, frozen=True, kw_only=True, tag="formation"):
    """A rendezvous completed: which nodes train, and what they restore."""

    formation: Formation


class NodesData(Struct, frozen=True):
    """Payload of :class:`NodesEvent`."""

    hosts: tuple[tuple[int, str], ...] = ()  # node and host name, of those that are new
    lost: tuple[int, ...] = ()  # all that are lost now


class NodesEvent(TextEvent, frozen=True, kw_only=True, tag="nodes"):
    """Hosts have joined, or nodes were lost or are back."""

    data: NodesData


class SparesData(Struct, frozen=True):
    """Payload of :class:`SparesEvent`."""

    nodes: tuple[int, ...] = ()  # all that could replace a node now
    lost: tuple[int, ...] = ()  # since the previous such event


class SparesEvent(TextEvent, frozen=True, kw_only=True, tag="spares"):
    """The idle spares have changed.  It has a text if one is lost, none is left, or one is back."""

    data: SparesData


class ResizeData(Struct, frozen=True):
    """Payload of :class:`ResizeEvent`."""

    epoch: int
    step: int  # from which training continues
    nodes: int
    world_size: int
    nodes_before: int = 0  # 0: the launch starts with this size
    world_size_before: int = 0


class ResizeEvent(TextEvent, frozen=True, kw_only=True, tag="resize"):
    """An elastic job starts, or continues with another number of nodes."""

    data: ResizeData


class ResizeEffectEvent(TextEvent, frozen=True, kw_only=True, tag="resize_effect"):
    """The first updates on another number of ranks were compared with those before."""

    data: ResizeEffect


class RateJumpEvent(TextEvent, frozen=True, kw_only=True, tag="rate_jump"):
    """The same, and the learning rate has jumped."""

    data: ResizeEffect


class UnequalDrawsEvent(TextEvent, frozen=True, kw_only=True, tag="unequal_draws"):
    """On other ranks or another layout, the random numbers or samples no longer fit together."""


class SpotData(Struct, frozen=True, kw_only=True):
    """What one host has heard from its cloud."""

    node: int
    status: str  # notice | warning (early) | unheard (the service does not answer)
    cause: str = ""
    left_s: float | None = None  # until the machine ends


class SpotEvent(TextEvent, frozen=True, kw_only=True, tag="spot"):
    """A cloud has announced a machine's end, or its notices can't be heard."""

    data: SpotData


class AdoptionEvent(TextEvent, frozen=True, kw_only=True, tag="adoption"):
    """This replica group has taken a fleet's state that lacks its own work."""

    data: Adoption


class RunningEvent(Event, frozen=True, kw_only=True, tag="running"):
    """Every rank completed its first step of the launch."""

    first_step: int


class TotalStepsData(Struct, frozen=True):
    """Payload of :class:`TotalStepsEvent`."""

    total_steps: int


class TotalStepsEvent(TextEvent, frozen=True, kw_only=True, tag="total_steps"):
    """A node learned the length of the run."""

    data: TotalStepsData


class SummaryData(Struct, frozen=True):
    """Payload of :class:`SummaryEvent`."""

    rows: dict[str, Any]
    counted_step: int = -1  # optimizer steps of a script that runs no Session loop


class SummaryEvent(TextEvent, frozen=True, kw_only=True, tag="summary"):
    """The end of a launch: the text that was printed, and the table for the report."""

    data: SummaryData


class EndData(Struct, frozen=True, omit_defaults=True):
    """Payload of :class:`EndEvent`."""

    exit_code: int
    saved_step: int | None = None
    by_user: bool = False
    signalled: bool = False  # a watched job was stopped, and exits with 1 as torchrun does
    repeats: bool = False
    broken_hardware: bool = False


class EndEvent(TextEvent, frozen=True, kw_only=True, tag="end"):
    """The launch ended; the text says why."""

    data: EndData


# ---- failures


class IncidentEvent(TextEvent, frozen=True, kw_only=True, tag="incident"):
    """The job recovered from a failure; docs/reference/run_directory.md explains the fields."""

    step: int = 0
    cause: str = ""
    failures: tuple[RankFailure, ...] = ()
    nodes: tuple[tuple[int, str], ...] = ()
    epoch: int = 0
    new_epoch: int = 0
    restore: RestorePlan | None = None
    steps_recomputed: int = 0
    samples_lost: int = 0
    restart_s: float = 0.0
    noticed_ns: int = 0
    phases_s: dict[str, float] = field(default_factory=dict)
    healed_step: int = 0
    progress_known: bool = True
    in_place: bool = False
    new_ranks: tuple[int, ...] = ()
    fallback: str = ""
    detection_s: float = 0.0
    step_s: float = 0.0
    check: str = ""  # a CheckOutcome; "" in the logs of earlier releases
    check_reason: str = ""
    check_details: tuple[str, ...] = ()
    same_data: bool | None = None
    hardware: tuple[str, ...] = ()
    script_start: str = ""
    own_checkpoint_step: int = 0

    @property
    def steps_known(self) -> bool:
        """Whether ``steps_recomputed`` is a count."""
        return self.progress_known or self.script_start in ("resumed", "started_over")


class ResumeEvent(TextEvent, frozen=True, kw_only=True, tag="resume"):
    """The check of a generation that continues the run without a failure, as in a new launch."""

    step: int = 0
    epoch: int = 0
    check: str = ""  # a CheckOutcome
    check_reason: str = ""
    check_details: tuple[str, ...] = ()


class UnrecoveredEvent(TextEvent, frozen=True, kw_only=True, tag="unrecovered"):
    """The launch ended during an incident."""

    restart_s: float


class FailedStartEvent(TextEvent, frozen=True, kw_only=True, tag="failed_start"):
    """Ranks failed before each had completed a step."""

    data: dict[str, Any] = field(default_factory=dict)


# ---- diagnosis


class VerdictEvent(TextEvent, frozen=True, kw_only=True, tag="verdict"):
    """Diagnosis named a hung, slow or corrupt rank or link; see docs/reference/diagnosis.md."""

    syndrome: str
    ranks: tuple[int, ...] = ()
    links: tuple[tuple[int, int], ...] = ()  # sending and receiving node; groups in a fleet's log
    nodes: tuple[int, ...] = ()
    location: str = "unknown"  # rank | sender | receiver | link | unknown
    action: str = "report"  # report | restart | swap | reroute
    epoch: int = 0
    step: int = 0  # since which it holds
    evidence: dict[str, Any] = field(default_factory=dict)
    stacks: dict[str, str] = field(default_factory=dict)  # by rank
    notified: bool = True  # False: it was only printed

    @property
    def is_wait(self) -> bool:
        """Whether it names a wait in a script without a Session, which may be intended."""
        return self.evidence.get("proven") is False


class WouldHaveEvent(TextEvent, frozen=True, kw_only=True, tag="would_have"):
    """A launch that only watches has left out an action, or the job has gone on without it."""

    data: WouldHave


class WatchCostEvent(TextEvent, frozen=True, kw_only=True, tag="watch_cost"):
    """What watching has cost on one node so far."""

    data: WatchCost


class StallData(Struct, frozen=True):
    """Payload of :class:`StallEvent`."""

    step: int
    stalled_s: float
    notified: bool  # False: a stall of about this length has ended there before
    stacks: dict[str, str]  # of a few ranks' main threads


class StallEvent(TextEvent, frozen=True, kw_only=True, tag="stall"):
    """The ranks have shown no progress, or have ended no step, for long."""

    data: StallData


class SlowdownEvent(TextEvent, frozen=True, kw_only=True, tag="slowdown"):
    """Time that the rank or link of a slow verdict has cost since the previous such event."""

    syndrome: str
    lost_s: float
    ranks: tuple[int, ...] = ()
    links: tuple[tuple[int, int], ...] = ()
    ended: bool = False  # the verdict no longer holds


class ProbeEvent(Event, frozen=True, kw_only=True, tag="probe"):
    """The agents measured the links between them."""

    nbytes: int  # sent over each link
    delays: tuple[tuple[int, int, float], ...]  # sending node, receiving node, seconds or -1: cut


class QuarantineData(Struct, frozen=True):
    """Payload of :class:`QuarantineEvent`."""

    node: int
    cause: str = ""
    released: bool = False


class QuarantineEvent(TextEvent, frozen=True, kw_only=True, tag="quarantine"):
    """A node was taken out of the job, or may be used again."""

    data: QuarantineData


class BadHostData(Struct, frozen=True):
    """Payload of :class:`BadHostEvent`."""

    node: int
    host: str
    gpus: tuple[str, ...]
    evidence: str
    command: str  # for an operator, where the job files can't keep the host out


class BadHostEvent(TextEvent, frozen=True, kw_only=True, tag="bad_host"):
    """The run remembers a host with broken hardware."""

    data: BadHostData


class SpareWarmData(Struct, frozen=True):
    """Payload of :class:`SpareWarmEvent`, for the spare's slowest rank."""

    node: int
    cold_s: float  # from the script's start to the end of a few updates, in a new process
    warm_s: float  # the same when it runs again
    fetch_s: float  # estimated, for its state to come from another node
    traces: int  # of Dynamo, in the first run
    repeated_traces: int  # in the second


class SpareWarmEvent(TextEvent, frozen=True, kw_only=True, tag="spare_warm"):
    """An idle spare has run the script, and waits to run it again as a lost rank."""

    data: SpareWarmData


class HardwareData(Struct, frozen=True):
    """Payload of :class:`HardwareEvent`."""

    node: int
    findings: tuple[HardwareFinding, ...] = ()  # all that hold now


class HardwareEvent(TextEvent, frozen=True, kw_only=True, tag="hardware"):
    """The findings about a node's GPUs and ports have changed; the text names the new ones."""

    data: HardwareData


class NumericsEvent(TextEvent, frozen=True, kw_only=True, tag="numerics"):
    """A decision about a step that failed because of its numbers or its batch."""

    data: Decision


class SpikeData(Struct, frozen=True, kw_only=True):
    """Payload of :class:`SpikeEvent`."""

    step: int
    rank: int
    series: str
    value: float
    median: float
    update_steps: int = 1


class SpikeEvent(TextEvent, frozen=True, kw_only=True, tag="spike"):
    """The loss or the gradient norm has jumped."""

    data: SpikeData


class AuditEvent(TextEvent, frozen=True, kw_only=True, tag="audit"):
    """A step was run twice or three times, or can't be."""

    data: Verdict


# ---- checkpoints


class SaveData(Struct, frozen=True):
    """Payload of :class:`SaveEvent`."""

    step: int
    epoch: int = 0  # not 0: only this generation's snapshot of the step will do


class SaveEvent(TextEvent, frozen=True, kw_only=True, tag="save"):
    """The script requested a checkpoint."""

    data: SaveData


class WrittenData(Struct, frozen=True):
    """Payload of :class:`WrittenEvent`."""

    cost_s: float  # training time on all cores
    node: int = 0
    version: VersionId | None = None
    nbytes: int = 0
    seconds: float = 0.0
    busy_share: float = 1.0  # of the node's cores during the write; 1 if unknown


class WrittenEvent(TextEvent, frozen=True, kw_only=True, tag="written"):
    """A node wrote its part of a checkpoint."""

    data: WrittenData


class PublishedEvent(Event, frozen=True, kw_only=True, tag="published"):
    """A checkpoint is complete on disk."""

    fence: int
    version: VersionId
    path: str = ""


class CopiedEvent(Event, frozen=True, kw_only=True, tag="copied"):
    """A checkpoint is complete in the object store."""

    fence: int
    step: int
    place: str
    bytes: int
    took_s: float
    behind_s: float  # since it was published
    node_bytes: tuple[tuple[int, int], ...] = ()  # who uploaded how much; node -1: the coordinator


class CopyFailedEvent(TextEvent, frozen=True, kw_only=True, tag="copy_failed"):
    """A request to the object store failed."""

    reason: str  # name of the error class


# ---- snapshots and parity


class MemoryData(Struct, frozen=True):
    """Payload of :class:`MemoryEvent`."""

    node: int
    bytes: int
    slots: int
    ranks: int
    state_bytes: int = 0  # of one snapshot
    plan: str = ""  # what was chosen and what it covers, once that is known

    @property
    def snapshot_bytes(self) -> int:
        """The size of one snapshot; estimated for the events of earlier releases."""
        return self.state_bytes or self.bytes // self.slots


class MemoryEvent(TextEvent, frozen=True, kw_only=True, tag="memory"):
    """The memory that the snapshots of a node take."""

    data: MemoryData


@dataclass(frozen=True, slots=True)
class ScheduleData:
    """Payload of :class:`ScheduleEvent`."""

    snapshot_steps: int  # 0: only for checkpoints
    snapshot_s: float
    parity_steps: int  # 0: no parity
    parity_s: float
    overhead: float  # share of the time
    step_overhead: float = 0.0  # the part of it that longer intervals would not save
    mtbf_s: float = 0.0  # that the intervals assume; 0: they don't follow the failure rate
    node_mtbf_s: float = 0.0  # likewise between node losses; 0 also without parity


class ScheduleEvent(TextEvent, frozen=True, kw_only=True, tag="schedule"):
    """The intervals of snapshots and parity were chosen, or fixed ones exceed the budget."""

    data: ScheduleData
    budget: float = 0.0  # share of the time; 0: not recorded


class IntervalEvent(TextEvent, frozen=True, kw_only=True, tag="checkpoint_interval"):
    """The default checkpoint interval has followed the write time or the failure rate."""

    data: Interval


class OverheadEvent(Event, frozen=True, kw_only=True, tag="overhead"):
    """The training time that protection has taken so far in one generation."""

    epoch: int
    lost_s: float
    step_share: float = 0.0  # of the median step time


class WithdrawnEvent(TextEvent, frozen=True, kw_only=True, tag="withdrawn"):
    """A snapshot was captured wrongly and is never restored."""

    data: VersionId


class RepairData(Struct, frozen=True):
    """Payload of :class:`RepairEvent`."""

    node: int
    version: VersionId | None = None
    damage: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()


class RepairEvent(TextEvent, frozen=True, kw_only=True, tag="repair"):
    """A damaged copy was found; a background scrub reports only the node."""

    data: RepairData


class ParityData(Struct, frozen=True):
    """Payload of :class:`ParityEvent`."""

    node: int
    version: VersionId
    nbytes: int
    fetched_bytes: int
    seconds: float
    fetch_s: float = 0.0  # of those, while it fetched; 0: a rate limit set the speed


class ParityEvent(TextEvent, frozen=True, kw_only=True, tag="parity"):
    """A node computed its parity of a snapshot."""

    data: ParityData


class RebuiltData(Struct, frozen=True):
    """Payload of :class:`RebuiltEvent`."""

    by: int  # the node that rebuilt it
    node: int
    version: VersionId
    nbytes: int
    seconds: float
    damage: tuple[str, ...]


class RebuiltEvent(TextEvent, frozen=True, kw_only=True, tag="rebuilt"):
    """The snapshot of a lost node was rebuilt from parity."""

    data: RebuiltData


class FetchedData(Struct, frozen=True):
    """Payload of :class:`FetchedEvent`."""

    node: int
    nbytes: int
    seconds: float
    donors: tuple[int, ...]


class FetchedEvent(TextEvent, frozen=True, kw_only=True, tag="fetched"):
    """A node fetched state for a restore from other nodes' snapshots."""

    data: FetchedData


class ParityCoverageEvent(TextEvent, frozen=True, kw_only=True, tag="worth"):
    """Which node losses the parity layout survives; once per launch."""

    data: dict[str, Any] = field(default_factory=dict)


class ProtectedData(Struct, frozen=True):
    """Payload of :class:`ProtectedEvent`."""

    step: int
    exposed_s: float  # time without parity


class ProtectedEvent(TextEvent, frozen=True, kw_only=True, tag="protected"):
    """Parity is complete again after a node loss."""

    data: ProtectedData


class LapseEvent(TextEvent, frozen=True, kw_only=True, tag="lapse"):
    """A tier has fallen behind training, is being repaired, or has caught up."""

    data: Lapse


# ---- messages


class InfoEvent(TextEvent, frozen=True, kw_only=True, tag="info"):
    """An informational message."""

    data: dict[str, Any] | None = None


class WarningEvent(TextEvent, frozen=True, kw_only=True, tag="warning"):
    """A problem that did not stop training."""

    data: dict[str, Any] | None = None


class DatasetEvent(TextEvent, frozen=True, kw_only=True, tag="dataset"):
    """The data is not that of the restored snapshot or checkpoint."""


class ChoiceEvent(TextEvent, frozen=True, kw_only=True, tag="choice"):
    """A Session or trainer has found saved runs, and continues one of them or none."""

    data: ChoiceReport


class CannotRestartEvent(TextEvent, frozen=True, kw_only=True, tag="cannot_restart"):
    """The job trains and saves, but a restore would be refused."""


class ErrorEvent(TextEvent, frozen=True, kw_only=True, tag="error"):
    """The reason why the launch failed."""

    data: dict[str, Any] | None = None


class TracebackEvent(TextEvent, frozen=True, kw_only=True, tag="traceback"):
    """An exception of the training script."""

    data: dict[str, Any] | None = None


class FleetEvent(TextEvent, frozen=True, kw_only=True, tag="fleet"):
    """A message of a fleet's coordinator; a membership change sets all fields."""

    view: int | None = None
    members: tuple[int, ...] | None = None
    come: tuple[int, ...] | None = None
    gone: tuple[int, ...] | None = None
    lost: tuple[int, ...] | None = None
    why: str | None = None


ProblemEvent = (
    WarningEvent
    | ErrorEvent
    | FailedStartEvent
    | UnrecoveredEvent
    | DatasetEvent
    | LapseEvent
    | CannotRestartEvent
    | RateJumpEvent
    | UnequalDrawsEvent
    | StallEvent
    | AdoptionEvent
    | SpotEvent
)

EVENT_TYPES: dict[str, type[Event]] = {
    str(record.__struct_config__.tag): record
    for record in (*Event.__subclasses__(), *TextEvent.__subclasses__())
    if record not in (TextEvent, UnknownEvent)
}


# ---- the other logs of a run directory


class StepRecord(Struct, frozen=True, tag_field="kind", tag="step"):
    """A completed step in ``steps/rank<r>.jsonl``, without the values that the script logged."""

    step: int


class FaultRecord(Struct, frozen=True, tag_field="kind", tag="fault_begin"):
    """The start of an injected fault in ``faults.jsonl``."""

    id: str
    wall_s: float = 0.0
    fault: str = ""  # its kind
    epoch: int = -1
    rank: int = -1
    node: int = -1


# ---- writing and reading


def event_fields(event: Event) -> dict[str, Any]:
    """The JSON object of an event; fields that are None are left out."""
    if isinstance(event, UnknownEvent):
        return dict(event.fields)
    return {name: value for name, value in msgspec.to_builtins(event).items() if value is not None}


def write_event(log: EventLog, event: Event) -> None:
    """Append an event."""
    log.write(**event_fields(event))


def write_notice(log: EventLog, notice: Notice, launch: str) -> None:
    """Append a notice of one of the job's processes, with all the data that it carries."""
    log.write(notice.kind, text=notice.text, data=notice.data, launch=launch)


def write_fleet_notice(log: EventLog, notice: Notice) -> None:
    """Append a notice to the log of a fleet, where the data are top-level fields."""
    log.write(notice.kind, text=notice.text, **notice.data)


def parse_event(fields: Mapping[str, Any]) -> Event:
    """The record for the JSON object of one line."""
    if record := EVENT_TYPES.get(str(fields.get("kind"))):
        with suppress(msgspec.ValidationError):
            return msgspec.convert(fields, record)
    common = {name: fields[name] for name in TextEvent.__struct_fields__ if name in fields}
    try:
        return msgspec.convert({**common, "fields": fields}, UnknownEvent)
    except msgspec.ValidationError:
        return UnknownEvent(fields=dict(fields))


def read_log(path: str | os.PathLike[str]) -> Iterator[Event]:
    """The events of a file, oldest first; a missing file has none."""
    return map(parse_event, read_events(path))


def read_records[Record: (StepRecord, FaultRecord)](
    path: str | os.PathLike[str], record: type[Record]
) -> Iterator[Record]:
    """The lines of one kind in a step log or a fault log."""
    for fields in read_events(path):
        with suppress(msgspec.ValidationError):
            yield msgspec.convert(fields, record)
