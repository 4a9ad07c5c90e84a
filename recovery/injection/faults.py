"""The catalogue of injected faults, their schedules, and the faults that run inside a rank.

A signal needs no help from its target. For a fault that runs inside a rank, the injector sets a
field of the rank's telemetry page (:func:`arm`) and the Session checks it in each hook
(:func:`poll_fault`), at the cost of a few memory reads.
"""

from __future__ import annotations

import ctypes
import math
import mmap
import os
import random
import resource
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, IntEnum

import msgspec

from ftrain.comms.errors import ConfigError
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import FaultConfig, FaultsConfig, FleetConfig, public_name

OOM_ALLOWANCE_BYTES = 64 * 1024 * 1024  # what an OOM target may still allocate before it dies
FOREVER_NS = 2**61  # the duration of a fault that has none
DIRECTIONS = ("send", "receive", "both")
_NO_FLEET = FleetConfig()
_DEFAULTS = FaultConfig(kind="")
_DURATION_S_MAX = 1e9
_FACTOR_MAX = 1e6
_RATE_MAX = 4e9  # SO_MAX_PACING_RATE takes 32 bits on older kernels
_PERIOD_S_MIN = 0.1
_EXIT_CODE = 3
_HANG_S = 24 * 3600
_TOUCH_BYTES = 1024 * 1024


class InjectedFault(RuntimeError):
    """What a rank's script sees raised by the faults ``exception`` and ``bad_node``."""


class FaultKind(IntEnum):
    """The kinds of injected fault; the number is written to the telemetry page."""

    SIGKILL = 1
    SIGSTOP = 2
    SEGFAULT = 3
    EXIT = 4
    EXCEPTION = 5
    GIL_HANG = 6
    OOM = 7
    SKIP_COLLECTIVE = 8
    NODE = 9
    SMP = 10
    WORKER_SERVER = 11
    AGENT = 12
    COORDINATOR = 13
    FLEET_COORDINATOR = 14
    SLOW_RANK = 15
    SLOW_LOADER = 16
    HUNG_LOADER = 17
    BIT_FLIP = 18
    BAD_NODE = 19
    SLOW_LINK = 20
    CUT_LINK = 21
    FLAPPING_LINK = 22
    SLOW_SNAPSHOT_MANAGER = 23
    SLOW_FORK_SERVER = 24
    SLOW_AGENT = 25
    SLOW_COORDINATOR = 26
    SLOW_DISK = 27
    FULL_DISK = 28
    FAILING_DISK = 29
    NAN_ONCE = 30
    NAN_ON_NODE = 31
    NAN_BATCH = 32
    SPIKE = 33
    GRADIENT_FLIP = 34


# The telemetry words of each slowdown: the delay in each step, and the time at which it ends.
SLOWDOWNS = {
    FaultKind.SLOW_RANK: (Word.SLOW_STEP_DELAY_NS, Word.SLOW_STEP_UNTIL_NS),
    FaultKind.SLOW_LOADER: (Word.SLOW_LOADER_DELAY_NS, Word.SLOW_LOADER_UNTIL_NS),
}
LINK_FAULTS = (FaultKind.SLOW_LINK, FaultKind.CUT_LINK, FaultKind.FLAPPING_LINK)
SLOW_PROCESSES = (
    FaultKind.SLOW_SNAPSHOT_MANAGER,
    FaultKind.SLOW_FORK_SERVER,
    FaultKind.SLOW_AGENT,
    FaultKind.SLOW_COORDINATOR,
)
DISK_FAULTS = (FaultKind.SLOW_DISK, FaultKind.FULL_DISK, FaultKind.FAILING_DISK)
NUMERICAL_FAULTS = (
    FaultKind.NAN_ONCE,
    FaultKind.NAN_ON_NODE,
    FaultKind.NAN_BATCH,
    FaultKind.SPIKE,
    FaultKind.GRADIENT_FLIP,
)
WITH_DURATION = (
    *SLOWDOWNS,
    FaultKind.HUNG_LOADER,
    FaultKind.BAD_NODE,
    *LINK_FAULTS,
    *SLOW_PROCESSES,
    *DISK_FAULTS,
)
_COORDINATOR_KILLS = (FaultKind.COORDINATOR, FaultKind.FLEET_COORDINATOR)
# These occur at a fixed place in the step, whatever the phase.
_FIXED_PLACE = (*SLOWDOWNS, FaultKind.HUNG_LOADER, FaultKind.BIT_FLIP, *NUMERICAL_FAULTS)
NEED_SESSION = (FaultKind.SKIP_COLLECTIVE, FaultKind.BIT_FLIP, *NUMERICAL_FAULTS)
_KINDS_BY_KEY = {
    "duration_s": WITH_DURATION,
    "factor": (*SLOWDOWNS, *SLOW_PROCESSES, FaultKind.SPIKE),
    "peer": LINK_FAULTS,
    "direction": LINK_FAULTS,
    "bytes_per_s": (FaultKind.SLOW_LINK, FaultKind.SLOW_DISK),
    "latency_s": (FaultKind.SLOW_DISK,),
    "period_s": (FaultKind.FLAPPING_LINK,),
}


class Target(Enum):
    """What a fault hits."""

    RANK = "rank"
    NODE = "node"
    JOB = "job"


@dataclass(frozen=True, slots=True)
class FaultSpec:
    """One row of the catalogue."""

    kind: FaultKind
    target: Target
    inside: bool  # committed by code inside the rank
    what: str

    @property
    def name(self) -> str:
        """The fault's name in ``job.json`` and ``faults.jsonl``."""
        return self.kind.name.lower()

    @property
    def has_phase(self) -> bool:
        """Whether a phase can be chosen for it."""
        return self.kind not in _FIXED_PLACE


_ROWS = (
    FaultSpec(FaultKind.SIGKILL, Target.RANK, False, "SIGKILL of one rank"),
    FaultSpec(FaultKind.SIGSTOP, Target.RANK, False, "SIGSTOP of one rank, SIGCONT after resume_s"),
    FaultSpec(FaultKind.SEGFAULT, Target.RANK, True, "a rank reads address 0"),
    FaultSpec(FaultKind.EXIT, Target.RANK, True, "a rank exits at once with code 3"),
    FaultSpec(FaultKind.EXCEPTION, Target.RANK, True, "a rank's script sees an exception raised"),
    FaultSpec(FaultKind.GIL_HANG, Target.RANK, True, "a rank sleeps in C, holding the GIL"),
    FaultSpec(FaultKind.OOM, Target.RANK, True, "the kernel kills a rank for its memory (cgroup)"),
    FaultSpec(FaultKind.SKIP_COLLECTIVE, Target.RANK, True, "a rank leaves out one all-reduce"),
    FaultSpec(FaultKind.NODE, Target.NODE, False, "SIGKILL of every process of one node"),
    FaultSpec(FaultKind.SMP, Target.NODE, False, "SIGKILL of a node's snapshot manager"),
    FaultSpec(FaultKind.WORKER_SERVER, Target.NODE, False, "SIGKILL of a node's fork server"),
    FaultSpec(FaultKind.AGENT, Target.NODE, False, "SIGKILL of a node's agent"),
    FaultSpec(FaultKind.COORDINATOR, Target.JOB, False, "SIGKILL of the coordinator"),
    FaultSpec(FaultKind.FLEET_COORDINATOR, Target.JOB, False, "SIGKILL of a fleet's coordinator"),
    FaultSpec(FaultKind.SLOW_RANK, Target.RANK, True, "a rank waits before each forward pass"),
    FaultSpec(FaultKind.SLOW_LOADER, Target.RANK, True, "a rank waits for each batch"),
    FaultSpec(FaultKind.HUNG_LOADER, Target.RANK, True, "a rank's next batch does not come"),
    FaultSpec(FaultKind.BIT_FLIP, Target.RANK, True, "one bit of a rank's parameters flips"),
    FaultSpec(FaultKind.BAD_NODE, Target.NODE, False, "a node's ranks fail in every step"),
    FaultSpec(FaultKind.SLOW_LINK, Target.NODE, False, "connections between nodes are throttled"),
    FaultSpec(FaultKind.CUT_LINK, Target.NODE, False, "data between nodes is dropped"),
    FaultSpec(FaultKind.FLAPPING_LINK, Target.NODE, False, "a link goes down and up repeatedly"),
    FaultSpec(FaultKind.SLOW_SNAPSHOT_MANAGER, Target.NODE, False, "a snapshot manager is slow"),
    FaultSpec(FaultKind.SLOW_FORK_SERVER, Target.NODE, False, "a node's fork server is slow"),
    FaultSpec(FaultKind.SLOW_AGENT, Target.NODE, False, "a node's agent is slow"),
    FaultSpec(FaultKind.SLOW_COORDINATOR, Target.JOB, False, "the coordinator is slow"),
    FaultSpec(FaultKind.SLOW_DISK, Target.JOB, False, "checkpoint reads and writes are slow"),
    FaultSpec(FaultKind.FULL_DISK, Target.JOB, False, "checkpoint writes fail with ENOSPC"),
    FaultSpec(FaultKind.FAILING_DISK, Target.JOB, False, "checkpoint reads and writes get EIO"),
    FaultSpec(FaultKind.NAN_ONCE, Target.RANK, True, "a rank's gradients are NaN, once"),
    FaultSpec(FaultKind.NAN_ON_NODE, Target.NODE, True, "a node's gradients are NaN from then on"),
    FaultSpec(FaultKind.NAN_BATCH, Target.RANK, True, "one batch always gives NaN gradients"),
    FaultSpec(FaultKind.SPIKE, Target.JOB, True, "one batch always gives a far too large update"),
    FaultSpec(FaultKind.GRADIENT_FLIP, Target.RANK, True, "a gradient's sign flips, once"),
)
CATALOGUE: dict[str, FaultSpec] = {row.name: row for row in _ROWS}
KINDS = tuple(map(public_name, CATALOGUE))

PHASES: dict[str, tuple[Phase, ...]] = {
    "any": tuple(Phase),
    "forward_backward": (Phase.STEP,),
    "optimizer": (Phase.OPTIMIZER,),
    "boundary": (Phase.BOUNDARY,),
    "recovery": (Phase.STARTING, Phase.RESTORING),
}


def check_fault(
    fault: FaultConfig,
    *,
    nodes: int,
    world_size: int,
    fleet: FleetConfig = _NO_FLEET,
    now: bool = False,
) -> FaultSpec:
    """The fault's row of the catalogue; ``now`` says that it fires at once if no time is set.

    Raises :class:`ConfigError` for a fault that means nothing in a job of that size, with
    these replica groups.
    """
    spec = CATALOGUE.get(fault.kind)
    if spec is None:
        raise ConfigError(f"faults: kind={fault.kind!r} is none of {', '.join(KINDS)}")
    where = f"fault {public_name(fault.kind)}"
    times = (fault.at_step >= 0, fault.at_s >= 0, fault.mtbf_s > 0)
    if sum(times) > 1 or not (now or any(times)):
        wanted = "at most" if now else "exactly"
        raise ConfigError(
            f"{where}: set {wanted} one of at_step, at_s and mtbf_s, not {sum(times)}"
        )
    if fault.phase not in PHASES:
        raise ConfigError(f"{where}: phase={fault.phase!r} is none of {', '.join(PHASES)}")
    if not -1 <= fault.rank < world_size:
        raise ConfigError(
            f"{where}: rank={fault.rank}, but the job has ranks 0 to {world_size - 1}"
        )
    if not -1 <= fault.node < nodes:
        raise ConfigError(f"{where}: node={fault.node}, but the job has nodes 0 to {nodes - 1}")
    _check_in_fleet(fault, fleet)
    if spec.target is Target.RANK and fault.node >= 0 and fault.rank >= 0:
        raise ConfigError(f"{where}: set rank or node, not both, for a fault of one rank")
    if spec.target is Target.JOB and max(fault.rank, fault.node) >= 0:
        why = "all nodes use the disk" if spec.kind in DISK_FAULTS else "there is one coordinator"
        why = "it hits all ranks" if spec.kind is FaultKind.SPIKE else why
        raise ConfigError(f"{where}: {why}, leave out rank and node")
    if spec.kind is FaultKind.SKIP_COLLECTIVE and fault.phase not in ("any", "forward_backward"):
        raise ConfigError(f"{where}: it happens in forward_backward, leave out phase={fault.phase}")
    if fault.count_max < 1 or fault.delay_s < 0 or fault.down_s < 0:
        raise ConfigError(f"{where}: count_max must be 1 or more, delay_s and down_s not negative")
    if fault.resume_s >= 0 and spec.kind is not FaultKind.SIGSTOP:
        raise ConfigError(f"{where}: resume_s belongs to sigstop, leave it out")
    if fault.down_s > 0 and spec.kind not in (*_COORDINATOR_KILLS, FaultKind.NODE):
        raise ConfigError(f"{where}: down_s belongs to coordinator and node, leave it out")
    if fault.phase != "any" and not spec.has_phase:
        raise ConfigError(f"{where}: its place in the step is fixed, leave out phase={fault.phase}")
    _check_settings(fault, spec.kind)
    if spec.kind in LINK_FAULTS:
        _check_link(fault, nodes)
    return spec


def _check_settings(fault: FaultConfig, kind: FaultKind) -> None:
    where = f"fault {public_name(fault.kind)}"
    for key, kinds in _KINDS_BY_KEY.items():
        if kind not in kinds and getattr(fault, key) != getattr(_DEFAULTS, key):
            names = ", ".join(each.name.lower() for each in kinds)
            raise ConfigError(f"{where}: {key} belongs to {names}, leave it out")
    if kind in NUMERICAL_FAULTS and fault.at_step >= 0 and fault.delay_s:
        raise ConfigError(f"{where}: it hits exactly at_step, leave out delay_s")
    ranges = {
        "duration_s": (
            fault.duration_s != 0 and fault.duration_s <= _DURATION_S_MAX,
            f"more than 0 and at most {_DURATION_S_MAX:g}, or -1 for the rest of the job",
        ),
        "factor": (1 < fault.factor <= _FACTOR_MAX, f"more than 1 and at most {_FACTOR_MAX:g}"),
        "direction": (fault.direction in DIRECTIONS, f"one of {', '.join(DIRECTIONS)}"),
        "bytes_per_s": (1 <= fault.bytes_per_s <= _RATE_MAX, f"1 to {_RATE_MAX:g}"),
        "latency_s": (0 <= fault.latency_s <= _DURATION_S_MAX, f"0 to {_DURATION_S_MAX:g}"),
        "period_s": (_PERIOD_S_MIN <= fault.period_s < math.inf, f"at least {_PERIOD_S_MIN:g}"),
    }
    for key, (valid, wanted) in ranges.items():
        if not valid:
            raise ConfigError(f"{where}: {key} must be {wanted}, not {getattr(fault, key)!r}")


def _check_link(fault: FaultConfig, nodes: int) -> None:
    where = f"fault {public_name(fault.kind)}"
    if nodes < 2:
        raise ConfigError(f"{where}: a job of one node has no link; see --local-nodes")
    if not -1 <= fault.peer < nodes:
        raise ConfigError(f"{where}: peer={fault.peer}, but the job has nodes 0 to {nodes - 1}")
    if fault.peer >= 0 and fault.node in (-1, fault.peer):
        raise ConfigError(
            f"{where}: peer={fault.peer} is one end of the link; set node to the other"
        )


def _check_in_fleet(fault: FaultConfig, fleet: FleetConfig) -> None:
    where = f"fault {public_name(fault.kind)}"
    of_fleet = CATALOGUE[fault.kind].kind is FaultKind.FLEET_COORDINATOR
    if not fleet.numbers and (fault.group != -1 or of_fleet):
        raise ConfigError(f"{where}: this job has no replica groups; see --replica-groups")
    if of_fleet and not (fleet.groups or fleet.directory):
        raise ConfigError(
            f"{where}: it is in the launch that this one joins: give the fault to that"
        )
    if fault.group not in (-1, *fleet.numbers):
        here = ", ".join(map(str, fleet.numbers))
        raise ConfigError(f"{where}: group={fault.group} is not in this launch, which has {here}")


def check_schedule(
    faults: FaultsConfig, *, nodes: int, world_size: int, fleet: FleetConfig = _NO_FLEET
) -> None:
    """Check every fault of the configuration; raises :class:`ConfigError` for the first bad one."""
    for fault in faults.schedule:
        check_fault(fault, nodes=nodes, world_size=world_size, fleet=fleet)


def assign_faults(faults: FaultsConfig, groups: Sequence[int]) -> FaultsConfig:
    """The schedule with a group for every fault, drawn from ``groups`` where it names none.

    Poisson arrivals are split into as many thinner streams as there are groups, so that ``mtbf_s``
    and ``count_max`` stay those of the whole fleet.
    """
    chance = random.Random(faults.seed)
    assigned = []
    for fault in faults.schedule:
        if fault.group >= 0:
            assigned.append(fault)
        elif fault.mtbf_s <= 0:
            assigned.append(replace(fault, group=chance.choice(groups)))
        else:
            hit = chance.sample(groups, min(len(groups), fault.count_max))
            for place, group in enumerate(hit):
                count = len(range(place, fault.count_max, len(hit)))
                mtbf_s = fault.mtbf_s * fault.count_max / count
                assigned.append(replace(fault, group=group, mtbf_s=mtbf_s, count_max=count))
    return replace(faults, schedule=tuple(assigned))


def parse_fault(pairs: Sequence[str]) -> FaultConfig:
    """A fault from ``key=value`` words, such as ``kind=sigkill rank=1``; a bare word is the kind.

    Raises :class:`ConfigError` naming the word that can't be read.
    """
    keys: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        keys[key if equals else "kind"] = value if equals else pair
    if "kind" not in keys:
        raise ConfigError(f"a fault needs kind=…, one of {', '.join(KINDS)}")
    if (public := public_name(keys["kind"])) != keys["kind"]:  # only stored files have this name
        raise ConfigError(f"there is no fault kind {keys['kind']!r}; did you mean '{public}'?")
    allowed = FaultConfig.__dataclass_fields__
    for key in keys:
        if key not in allowed:
            raise ConfigError(f"{key!r} is no key of a fault; there are {', '.join(allowed)}")
    try:
        return msgspec.convert(keys, FaultConfig, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{' '.join(pairs)}: {error}") from None


def arm(
    page: TelemetryPage,
    kind: FaultKind,
    step: int = 0,
    phase: Phase | None = None,
    argument: int = 0,
    duration_ns: int = 0,
) -> None:
    """Ask the rank that writes ``page`` to commit ``kind`` on itself, not before ``step``.

    A slowdown's ``argument`` is its delay in nanoseconds; it does not begin while that is 0.
    """
    if kind is FaultKind.SKIP_COLLECTIVE:
        phase = Phase.STEP  # the only hook that can leave an all-reduce out
    page[Word.FAULT_STEP] = step
    page[Word.FAULT_PHASE] = 0 if phase is None else phase + 1
    page[Word.FAULT_ARG] = OOM_ALLOWANCE_BYTES if kind is FaultKind.OOM else argument
    page[Word.FAULT_DURATION_NS] = duration_ns
    page[Word.FAULT_KIND] = kind  # last: the rank looks at this word first


def has_fault(page: TelemetryPage) -> bool:
    """Whether a fault is armed, or one that lasts has begun.  If not, no poll does anything."""
    return bool(
        page[Word.FAULT_KIND]
        or page[Word.BAD_NODE_UNTIL_NS]
        or page[Word.SLOW_STEP_UNTIL_NS]
        or page[Word.SLOW_LOADER_UNTIL_NS]
    )


def poll_fault(page: TelemetryPage, step: int, phase: Phase) -> FaultKind | None:
    """Commit the armed fault if it is due in ``step`` (completed steps) and ``phase``.

    To be called from the rank's main thread where the user's code would fail: in the forward hook
    (``Phase.STEP``), the optimizer hook, the boundary and while restoring.  Returns
    ``FaultKind.SKIP_COLLECTIVE`` when the caller is to leave one all-reduce out, else None.
    Raises :class:`InjectedFault` for the faults ``exception`` and ``bad_node``.
    """
    if phase is Phase.STEP:
        if (until_ns := page[Word.BAD_NODE_UNTIL_NS]) and time.monotonic_ns() < until_ns:
            raise InjectedFault("this device error was asked for by faults.kind=bad_node")
        _slow_down(page, FaultKind.SLOW_RANK, step, phase)
    number = page[Word.FAULT_KIND]
    if not number or number in _FIXED_PLACE or not is_due(page, number, step, phase):
        return None
    kind = FaultKind(number)
    argument = page[Word.FAULT_ARG]
    mark_fired(page, step, phase)
    fire_in_rank(kind, argument)
    return kind if kind is FaultKind.SKIP_COLLECTIVE else None


def poll_loader_fault(page: TelemetryPage, step: int) -> None:
    """Commit a loader fault that is due; to be called while the batch of ``step`` is drawn."""
    if is_due(page, FaultKind.HUNG_LOADER, step, Phase.BOUNDARY):
        duration_s = page[Word.FAULT_DURATION_NS] / 1e9
        mark_fired(page, step, Phase.BOUNDARY)
        time.sleep(duration_s)  # without the GIL, like a read from a dead file server
    _slow_down(page, FaultKind.SLOW_LOADER, step, Phase.BOUNDARY)


def fault_offset(page: TelemetryPage) -> int:
    """The stored step that ``at_step`` counts from: step 0 of the first run that the launch trains.

    The count goes on across a program's trainers.  It has not begun while finished ones are
    restored, or while a Session may yet leave the run that it has restored.
    """
    if page[Word.COUNTED_STEP]:
        return 0
    if page[Word.FAULT_OFFSET]:
        return page[Word.FAULT_OFFSET] - 1
    return page[Word.STEP]


def fix_fault_offset(page: TelemetryPage) -> None:
    """After a restore: keep the offset for the rest of the launch, unless there is one."""
    if not (page[Word.FAULT_OFFSET] or page[Word.COMPLETE]):
        page[Word.FAULT_OFFSET] = page[Word.STEP_OFFSET] + 1


def fault_step(page: TelemetryPage, step: int) -> int:
    """The stored ``step`` as ``at_step`` counts."""
    return max(0, step - fault_offset(page))


def is_due(page: TelemetryPage, kind: int, step: int, phase: Phase) -> bool:
    """Whether ``kind`` is armed for this step and phase."""
    return (
        page[Word.FAULT_KIND] == kind
        and fault_step(page, step) >= page[Word.FAULT_STEP]
        and page[Word.FAULT_PHASE] in (0, phase + 1)
    )


def mark_fired(page: TelemetryPage, step: int, phase: Phase, now_ns: int = 0) -> None:
    """Tell the injector that the armed fault begins now."""
    page[Word.FAULT_FIRED_STEP] = step
    page[Word.FAULT_FIRED_PHASE] = phase
    page[Word.FAULT_FIRED_NS] = now_ns or time.monotonic_ns()
    page[Word.FAULT_KIND] = 0  # once only, whatever becomes of this process


def _slow_down(page: TelemetryPage, kind: FaultKind, step: int, phase: Phase) -> None:
    delay, until = SLOWDOWNS[kind]
    if is_due(page, kind, step, phase) and page[Word.FAULT_ARG]:
        now_ns = time.monotonic_ns()
        page[delay], page[until] = page[Word.FAULT_ARG], now_ns + page[Word.FAULT_DURATION_NS]
        mark_fired(page, step, phase, now_ns)
    if page[until] and (left_ns := page[until] - time.monotonic_ns()) > 0:
        time.sleep(min(page[delay], left_ns) / 1e9)  # the delay is the fault


def fire_in_rank(kind: FaultKind, argument: int = 0) -> None:
    """Commit ``kind`` on this very process, now; ``argument`` as in ``Word.FAULT_ARG``."""
    # No core file of many GB.  The hard limit stays, since a process that lives on can't raise it.
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    if kind in (FaultKind.SIGKILL, FaultKind.SIGSTOP):
        os.kill(os.getpid(), signal.Signals[kind.name])
    elif kind is FaultKind.SEGFAULT:
        ctypes.string_at(0)
    elif kind is FaultKind.EXIT:
        os._exit(argument or _EXIT_CODE)
    elif kind is FaultKind.EXCEPTION:
        raise InjectedFault("this exception was asked for by faults.kind=exception")
    elif kind is FaultKind.GIL_HANG:
        left_s = argument or _HANG_S
        while left_s:  # the signal that asks for the rank's stack ends a sleep
            left_s = ctypes.PyDLL(None).sleep(left_s)
    elif kind is FaultKind.OOM:
        _exhaust_memory(argument or OOM_ALLOWANCE_BYTES)
    elif kind is not FaultKind.SKIP_COLLECTIVE:
        raise ConfigError(f"{kind.name.lower()} is not a fault that a rank commits on itself")


def _exhaust_memory(allowance_bytes: int) -> None:
    """Touch memory until the cgroup's limit makes the kernel kill this process.

    It stops far beyond the allowance: the cgroup is then gone, and others need the host's memory.
    """
    hoard = mmap.mmap(-1, 4 * allowance_bytes // _TOUCH_BYTES * _TOUCH_BYTES)
    for offset in range(0, len(hoard), _TOUCH_BYTES):
        hoard[offset : offset + _TOUCH_BYTES] = b"\xa5" * _TOUCH_BYTES
    hoard.close()
