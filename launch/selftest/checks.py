"""Decides from the hosts' logs whether each scenario held."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from ftrain.comms.monitoring.events import read_events
from ftrain.comms.protocol.messages import RestorePlan
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    FormationEvent,
    HardwareEvent,
    IncidentEvent,
    WarningEvent,
    read_log,
)
from ftrain.launch.selftest.results import (
    ALL_REDUCE,
    DIGESTS,
    REFERENCE,
    AllReduce,
    Check,
    StateDigest,
)
from ftrain.launch.selftest.scenarios import Scenario
from ftrain.recovery.injection.injector import FAULTS_FILE
from ftrain.recovery.protocol.membership.roster import name_some

_SOURCES = {
    "memory": "from memory",
    "parity": "from parity",
    "durable": "from the checkpoint",
    "fresh": "from the beginning",
}


class Evidence(Struct, frozen=True, kw_only=True):
    """What the logs of one host, or of all, say."""

    digests: tuple[StateDigest, ...] = ()
    faults: tuple[tuple[str, int], ...] = ()  # kind and generation of those that took effect
    incidents: tuple[IncidentEvent, ...] = ()
    restores: tuple[tuple[int, RestorePlan], ...] = ()  # by generation
    warnings: tuple[str, ...] = ()
    all_reduces: tuple[AllReduce, ...] = ()  # at most one


def read_digests(run_dir: Path) -> tuple[StateDigest, ...]:
    """What this host's ranks have recorded so far."""
    digests = []
    for path in sorted(run_dir.glob(f"{DIGESTS}/rank*.jsonl")):
        for line in path.read_bytes().splitlines():
            with suppress(msgspec.DecodeError):  # torn by a kill, and written again
                digests.append(msgspec.json.decode(line, type=StateDigest))
    return tuple(digests)


def read_evidence(run_dir: Path) -> Evidence:
    """Read the evidence from this host's logs."""
    events = list(read_log(run_dir / EVENTS_FILE))
    formations = [event.formation for event in events if isinstance(event, FormationEvent)]
    return Evidence(
        digests=read_digests(run_dir),
        faults=tuple(
            (record["fault"], record["epoch"])
            for record in read_events(run_dir / FAULTS_FILE)
            if record["kind"] == "fault_end" and "struck_ns" in record
        ),
        incidents=tuple(event for event in events if isinstance(event, IncidentEvent)),
        restores=tuple((formation.epoch, formation.restore) for formation in formations),
        warnings=tuple(
            e.text for e in events if isinstance(e, WarningEvent | HardwareEvent) and e.text
        ),
        all_reduces=tuple(
            msgspec.json.decode(path.read_bytes(), type=AllReduce)
            for path in run_dir.glob(ALL_REDUCE)
        ),
    )


def merged(parts: Sequence[Evidence]) -> Evidence:
    """The evidence of all hosts."""
    return Evidence(
        **{
            name: tuple(item for part in parts for item in getattr(part, name))
            for name in Evidence.__struct_fields__
        }
    )


def judge(scenario: Scenario, evidence: Evidence, world_size: int) -> Check:
    """A scenario holds if its fault took effect, the state came from the expected source, and every
    rank then reached the reference's digest."""
    if scenario.skipped:
        return Check(scenario.name, "skipped", scenario.skipped)
    try:
        generation, step, recovery = _recovery(scenario, evidence)
        _compare(scenario.end, generation, step, evidence.digests, world_size)
    except _Failed as failure:
        return Check(scenario.name, "failed", str(failure))
    return Check(scenario.name, "held", f"{recovery}equal to plain PyTorch at step {scenario.end}")


def warnings_of(evidence: Evidence) -> tuple[str, ...]:
    """The launches' warnings, and the failures that nobody injected."""
    unplanned = [
        f"a failure that was not injected: {incident.cause}"
        for incident in evidence.incidents
        if not any(incident.epoch <= at < incident.new_epoch for _, at in evidence.faults)
    ]
    return tuple(dict.fromkeys((*unplanned, *evidence.warnings)))


class _Failed(Exception):
    """Why a scenario did not hold."""


def _recovery(scenario: Scenario, evidence: Evidence) -> tuple[int, int, str]:
    """The generation that must reach the scenario's end, its first step, and a description."""
    if not evidence.restores:
        raise _Failed("the ranks were never started")
    restores, timing = dict(evidence.restores), ""
    if scenario.fault is not None:
        incident = _incident(scenario, evidence)
        generation, timing = incident.new_epoch, f" in {incident.restart_s:.1f} s"
    elif scenario.source:  # the resume: the generation after that which ended the first launch
        trained = (one.generation for one in evidence.digests if one.generation != REFERENCE)
        first = min(trained, default=max(restores))
        generation = min((one for one in restores if one > first), default=0)
        if not generation:
            raise _Failed("the ranks were not started again")
    else:
        return min(restores), 0, ""
    plan = restores.get(generation)
    if plan is None or plan.level != scenario.source:
        found = "in an unknown way" if plan is None else _SOURCES.get(plan.level, plan.level)
        why = f" ({plan.reason})" if plan is not None and plan.reason else ""
        raise _Failed(f"the job continued {found}, not {_SOURCES[scenario.source]}{why}")
    step = plan.version.step if plan.version is not None else 0
    return generation, step, f"continued at step {step} {_SOURCES[plan.level]}{timing}; "


def _incident(scenario: Scenario, evidence: Evidence) -> IncidentEvent:
    fault = scenario.fault
    assert fault is not None
    fault_epoch = dict(evidence.faults).get(fault.kind)
    if fault_epoch is None:
        raise _Failed(f"the fault ({fault.kind} at step {fault.at_step}) was never injected")
    incident = next(
        (one for one in evidence.incidents if one.epoch <= fault_epoch < one.new_epoch), None
    )
    if incident is None:
        raise _Failed("the fault was injected, and the job did not recover from it")
    ranks = {failure.rank for failure in incident.failures}
    if fault.rank not in ranks and fault.node not in dict(incident.nodes):
        raise _Failed(f"the job restarted for another reason than the fault: {incident.cause}")
    return incident


def _compare(
    end: int, generation: int, step: int, digests: Sequence[StateDigest], world_size: int
) -> None:
    at_end = [one for one in digests if one.step == end]
    reference = {one.rank: one.digest for one in at_end if one.generation == REFERENCE}
    if len(reference) < world_size:
        raise _Failed(f"plain PyTorch did not reach step {end}")
    if differing := {one.rank for one in at_end if one.digest != reference[one.rank]}:
        raise _Failed(
            f"the state at step {end} differs from plain PyTorch's on {_ranks(differing)}"
        )
    # An earlier generation's digest, or one of ranks that began anew, says nothing of the restore.
    restored = {
        one.rank for one in at_end if one.generation >= generation and one.resumed_at >= step
    }
    if missing := set(range(world_size)) - restored:
        raise _Failed(f"{_ranks(missing)} did not train from step {step} to step {end}")


def _ranks(ranks: set[int]) -> str:
    return f"rank{'s' * (len(ranks) > 1)} {name_some([str(rank) for rank in sorted(ranks)], ', ')}"
