"""Describes incidents, failed starts and tracebacks for the event log and the terminal."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

import msgspec

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.comms.errors import FleetLeftError
from ftrain.comms.protocol.messages import (
    CheckOutcome,
    Phases,
    RankFailure,
    RestartCheck,
    RestoreLevel,
    RestorePlan,
    ScriptStart,
    StageRebuild,
)
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.run_files.events import (
    IncidentEvent,
    ResumeEvent,
)
from ftrain.launch.common.run_files.rank_logs import without_own_frames
from ftrain.launch.reporting.diagnosis import hardware_text
from ftrain.launch.reporting.summary import Account
from ftrain.recovery.protocol.membership.effects import Incident
from ftrain.recovery.protocol.membership.pause import timeout_text
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.roster import (
    RAISED_KINDS,
    Trouble,
    is_consequence,
    name_some,
)
from ftrain.recovery.protocol.membership.script_progress import script_start
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.restart_check import alarm

_SECOND_NS = 1_000_000_000
_MORE = "`ftrain report` lists all"
_LATE_DETECTION_S = 2.0  # then the restart's time alone would understate the pause
_SLOW_WORKERS_S = 1.0  # forked workers start in a small part of that
# A replica group restarts to join again.  The incident's line says why, and the script has no part.
_LEFT_FLEET = f"{FleetLeftError.__module__}.{FleetLeftError.__name__}:"
_TRACEBACKS_MAX = 16  # shown for one generation
# A traceback up to the end of its last frame, which leaves the error's type and message.
_STACK = re.compile(r'(?s:.*)^  File ".*\n(?:    .*\n)*', re.MULTILINE)
_CAUSE_CHARACTERS_MAX = 500  # every rank gets it in its environment
# What reports call the phases and the restore sources that the event log names.
PHASE_NAMES = {
    "stopped": "stop ranks",
    "forked": "plan and fork",
    "script": "start script",
    "formed": "script setup",
    "restored": "restore state",
    "stepped": "first step",
}
SOURCE_NAMES = {"durable": "disk", "fresh": "beginning"}
RECOVERY_PHASES = tuple(PHASE_NAMES)


@dataclass(frozen=True, slots=True)
class IncidentRecord:
    """A failure and the recovery from it."""

    step: int  # highest boundary that a rank had reached
    cause: str
    failures: tuple[RankFailure, ...]
    nodes: tuple[tuple[int, str], ...]
    epoch: int
    new_epoch: int
    restore: RestorePlan
    steps_recomputed: int
    samples_lost: int
    restart_s: float  # noticed -> every rank completed its first step
    noticed_ns: int  # CLOCK_MONOTONIC of the coordinator's host
    phases_s: dict[str, float]  # end of each phase, in seconds after the fault was noticed
    healed_step: int = 0  # of a state that other replica groups gave it; 0: none did
    progress_known: bool = True  # False: the script runs no Session loop
    own_checkpoint_step: int = 0  # of the script's own checkpoint, if the ranks continue from it
    in_place: bool = False  # the ranks kept their processes
    new_ranks: tuple[int, ...] = ()  # except for these
    fallback: str = ""  # why they did not, despite recovery.in_place
    detection_s: float = 0.0
    step_s: float = 0.0  # median step time before it
    check: RestartCheck | None = None  # None: it is not known yet
    rebuild: str = "average"  # recovery.rebuild
    world_size: int = 0
    hardware: tuple[str, ...] = ()  # findings on any node, at the failure or during the recovery
    script_start: str = ""  # without a Session loop: "resumed", "started_over" or "unknown"
    timed_out: bool = False  # it was planned, but no step ended in time to be saved
    timed_out_on_notice: bool = False
    step_offset: int = 0  # the run's step minus that of the trainer which has gone on
    worker_start_s: float = 0.0  # the longest start of a loader's worker that was not forked

    @property
    def line(self) -> str:
        """The incident in one plain line."""
        return self._recovery_text() + self._workers_text() + hardware_text(self.hardware)

    def _workers_text(self) -> str:
        if self.worker_start_s < _SLOW_WORKERS_S:
            return ""
        return (
            f" DataLoader workers took {self.worker_start_s:.1f} s to start, which "
            'multiprocessing_context="fork" avoids.'
        )

    def _script_text(self) -> str:
        # If the launch's first start has failed, the steps of earlier launches are not known.
        lost = f", {count_text(self.steps_recomputed, 'step')} lost" if self.step else ""
        if self.script_start == "resumed":
            return f"the script resumed at step {self.own_checkpoint_step}{lost}"
        if self.script_start == "started_over":
            return f"the script started over{lost}"
        if "stepped" not in self.phases_s:
            return "the script ended before ftrain had counted a step"
        return "the script loaded weights of an unknown step, so the steps lost are unknown"

    def _recovery_text(self) -> str:
        cause = self.cause.rstrip(".")
        if not self.progress_known:
            where = f"optimizer step {self.step}: " if self.step else ""
            took = f" in {self.restart_s:.2f} s" if "stepped" in self.phases_s else ""
            return f"{where}{cause}. Restarted{took}; {self._script_text()}."
        pause = (
            f" Training paused for {self.detection_s + self.restart_s:.1f} s, "
            f"{self.detection_s:.1f} s of it before the failure was detected."
        )
        healed = self.healed_step
        source = f"at the fleet's step {healed}" if healed else _source(self.restore)
        version = None if self.restore.in_memory else self.restore.version
        if version is not None and 0 < self.step_offset == version.step:
            source = "from the beginning"  # the checkpoint is of the previous run or trainer
        if self.own_checkpoint_step:
            source = f"from the script's own checkpoint of step {self.own_checkpoint_step}"
        how = "Rolled back in place" if self.in_place else "Restarted"
        path = f" Not in place, because {self.fallback.rstrip('.')}." if self.fallback else ""
        if 0 < self.world_size == len(self.new_ranks):  # on spares that had run their set-up
            how, path = "Restarted", " No rank was left to keep in place."
        elif self.new_ranks:
            ranks = name_some([str(rank) for rank in self.new_ranks], ", ")
            how = "Recovered in place"
            path = f" Only rank{'s' * (len(self.new_ranks) > 1)} {ranks} started anew."
        if self.timed_out and self.steps_recomputed:
            cost = timeout_text(self.steps_recomputed, noticed=self.timed_out_on_notice)
            path += f" {cost.capitalize()}."
        known = self.samples_lost or (self.check is not None and self.check.same_data)
        samples = f", {count_text(self.samples_lost, 'sample')} lost" if known else ""
        return (
            f"step {self.step}: {cause}. {how} {source} in {self.restart_s:.2f} s; "
            f"{count_text(self.steps_recomputed, 'step')} recomputed{samples}.{path}"
            + "".join(_approximation(stage, self.rebuild) for stage in self.restore.stages)
            + (f" Check: {_outcome(self.check)}." if self.check else "")
            + (pause if self.detection_s >= _LATE_DETECTION_S else "")
        )

    @property
    def warning(self) -> str:
        """What to tell the user if the check has found a difference; else ""."""
        return _warning(self.check)

    def event(self, launch: str) -> IncidentEvent:
        """The incident as an event of ``launch``."""
        fields = msgspec.to_builtins(self) | {"launch": launch, "text": self.line}
        check = self.check or RestartCheck(self.new_epoch, CheckOutcome.UNCHECKED, "")
        fields |= {"check": str(check.outcome), "check_reason": check.reason}
        fields |= {"check_details": check.details, "same_data": check.same_data}
        return msgspec.convert(fields, IncidentEvent)


@dataclass(frozen=True, slots=True)
class ResumeRecord:
    """A generation that continues the run without a failure: after a new launch or a resize."""

    step: int
    new_epoch: int
    check: RestartCheck | None = None  # None: it is not known yet
    complete: bool = False  # the state has no step left

    @property
    def is_plain_restore(self) -> bool:
        """Whether the state is complete, and the check has nothing to add to that."""
        check = self.check
        if not self.complete or check is None:
            return False
        is_plain = check.outcome in (CheckOutcome.RESTORED, CheckOutcome.UNCHECKED)
        return is_plain and not (check.remedy or check.details)

    @property
    def line(self) -> str:
        """The resume in one line for the terminal."""
        text = f"step {self.step}: {'restored' if self.complete else 'resumed'}."
        if (check := self.check) is None or self.is_plain_restore:
            return text
        return f"{text} Check: {check.outcome} ({check.reason}){_caveat(check)}."

    @property
    def warning(self) -> str:
        """What to tell the user if the check has found a difference; else ""."""
        return _warning(self.check)

    def event(self, launch: str) -> ResumeEvent:
        """The resume as an event of ``launch``."""
        check = self.check or RestartCheck(self.new_epoch, CheckOutcome.UNCHECKED, "")
        return ResumeEvent(
            launch=launch,
            text=self.line,
            step=self.step,
            epoch=self.new_epoch,
            check=str(check.outcome),
            check_reason=check.reason,
            check_details=check.details,
        )


def _warning(check: RestartCheck | None) -> str:
    if check is None or check.outcome != CheckOutcome.DIFFERS:
        return ""
    more = _MORE if check.details else "`ftrain verify` shows more"
    return f"{alarm(check)}. {more}, and recovery.check=stop ends the job in this case"


def make_record(
    incident: Incident,
    *,
    heard_ns: int,
    closed_ns: int,
    one_host: bool,
    rebuilt: Iterable[StageRebuild] = (),
    rebuild: str = "average",
) -> IncidentRecord:
    """The record of an incident that is over.

    Args:
        heard_ns: when the coordinator heard of it.
        closed_ns: when the coordinator heard that every node runs again.
        one_host: all nodes share this host's clock, so their own times are used.
        rebuilt: by CheckFree, in starts of this incident that then failed.
        rebuild: the setting ``recovery.rebuild``.
    """
    noticed = [failure.noticed_ns for failure in incident.failures]
    noticed += [phases.noticed_ns for _, phases in incident.phases if phases.noticed_ns]
    # The failures of an older incident that was still open may be long past.
    begin_ns = min([n for n in noticed if n > 0] + [heard_ns]) if one_host else heard_ns
    ends = _latest((phases for _, phases in incident.phases), 0 if one_host else closed_ns)
    phases_s = {
        part: (end_ns - begin_ns) / _SECOND_NS for part, end_ns in ends.items() if end_ns > begin_ns
    }
    end_s = phases_s.get("stepped", (closed_ns - begin_ns) / _SECOND_NS)
    record = IncidentRecord(
        step=incident.step,
        cause=incident.cause,
        failures=incident.failures,
        nodes=incident.nodes,
        epoch=incident.epoch,
        new_epoch=incident.new_epoch,
        restore=_with_weights(incident, rebuilt, averaged=rebuild != "initial"),
        steps_recomputed=incident.steps_recomputed,
        samples_lost=incident.samples_lost,
        restart_s=end_s,
        noticed_ns=begin_ns,
        phases_s=phases_s,
        healed_step=incident.healed_step,
        progress_known=incident.progress_known,
        in_place=incident.formation.in_place,
        new_ranks=incident.formation.new_ranks,
        fallback=incident.formation.fallback,
        rebuild=rebuild,
        timed_out=incident.timed_out,
        timed_out_on_notice=incident.timed_out_on_notice,
        world_size=incident.formation.world_size,
        worker_start_s=max((phases.worker_start_s for _, phases in incident.phases), default=0.0),
    )
    return record if incident.progress_known else _without_session(record, incident)


def _without_session(record: IncidentRecord, incident: Incident) -> IncidentRecord:
    start, step = script_start(phases for _, phases in incident.phases)
    known = start in (ScriptStart.RESUMED, ScriptStart.STARTED_OVER)
    return replace(
        record,
        script_start=start.name.lower() if known else "unknown",
        own_checkpoint_step=step,
        steps_recomputed=max(0, incident.step - step) if known else 0,
        healed_step=0,
    )


def _outcome(check: RestartCheck) -> str:
    reason = "" if check.outcome == CheckOutcome.EXACT else f" ({check.reason})"
    return f"{check.outcome}{reason}{_caveat(check)}"


def _caveat(check: RestartCheck) -> str:
    """What follows the result, unless an alarm says it."""
    if check.outcome == CheckOutcome.DIFFERS:
        return ""
    return "".join(f". {one}" for one in (check.remedy, _MORE * bool(check.details)) if one)


def _with_weights(
    incident: Incident, earlier: Iterable[StageRebuild], *, averaged: bool
) -> RestorePlan:
    """The plan, with the weights that ranks reported."""
    reported = dict(pair for _, phases in incident.phases for pair in phases.rebuild_weights)
    stages = {}
    for one in (*earlier, *incident.restore.stages):
        first = reported.get(one.stage, 0.0)
        sources = one.sources if averaged else ()
        stages[one.stage] = replace(
            one, sources=sources, weights=(first, 1 - first)[: len(sources)]
        )
    if not stages:
        return incident.restore
    return replace(incident.restore, level=RestoreLevel.CHECKFREE, stages=tuple(stages.values()))


def _approximation(rebuild: StageRebuild, how: str) -> str:
    terms = zip(rebuild.weights, rebuild.sources, strict=True)
    formula = " + ".join(f"{weight:.3f} × stage {source}" for weight, source in terms)
    told = {
        "skip": f"{formula}, with zero output layers",
        "initial": "the script's initial weights",
    }
    return f" Stage {rebuild.stage} is approximate: {told.get(how, formula)}."


def _latest(phases: Iterable[Phases], stepped_ns: int = 0) -> dict[str, int]:
    """When the last node was done with each part.

    Given ``stepped_ns``, the nodes have other clocks, which are aligned at the end of the first
    step: collectives make that nearly the same moment everywhere.
    """
    ends: dict[str, int] = {}
    for each in phases:
        if stepped_ns and not each.stepped_ns:
            continue
        shift_ns = stepped_ns and stepped_ns - each.stepped_ns
        for part in RECOVERY_PHASES:
            end_ns = getattr(each, f"{part}_ns")
            ends[part] = max(ends.get(part, 0), end_ns and end_ns + shift_ns)
    return ends


@dataclass(slots=True)
class FailedStarts:
    """Detects failed starts, which get no incident record because the incident stays open."""

    max_restarts: int
    _before: MembershipHard = field(default_factory=MembershipHard)
    _starting: bool = False
    _pending: MembershipHard | None = None  # before the start that failed
    _newest: tuple[int, str] = (0, "")  # the generation whose start failed last, and why

    def begin(self, hard: MembershipHard, phase: Phase) -> None:
        """Note the membership state before the machine gets an input."""
        self._before, self._starting = hard, phase in (Phase.FORMING, Phase.STARTING)

    def end(self, hard: MembershipHard, phase: Phase) -> str:
        """Describe a failed start after an input, once all its ranks have reported; else ""."""
        if self._starting and hard.counted_epoch != self._before.counted_epoch:
            self._pending = self._before
        self._before = hard
        if self._pending is None or phase is Phase.STOPPING:
            return ""
        before, self._pending = self._pending, None
        if hard.incident is not None and hard.incident.refusal:
            return ""
        what = "the restart" if before.failures_in_row or before.formations > 1 else "the start"
        self._newest = hard.counted_epoch, _describe_new_failures(before, hard) or hard.last_cause
        text = f"{what} failed: {self._newest[1]}"
        number = hard.counted_failures
        limit = self.max_restarts
        if hard.outage.epoch == hard.counted_epoch:
            number = hard.outage.restart
            limit = hard.outage.restarts_max
        if number > limit or hard.stop_cause or hard.giving_up or hard.end_reason:
            return text
        if hard.failures_in_row == before.failures_in_row and hard.script.failed:
            # An older checkpoint is next.
            return text
        return f"{text.rstrip('.')}; trying again (restart {number} of {limit})"

    def newest_cause(self, hard: MembershipHard) -> str:
        """Why the ranks ended last: the open incident's cause, or that of a failed start in it."""
        if hard.incident is None:
            return ""
        epoch, cause = self._newest
        cause = cause if epoch >= hard.incident.epoch else ""
        return (cause or hard.incident.cause)[:_CAUSE_CHARACTERS_MAX]


def _describe_new_failures(before: MembershipHard, hard: MembershipHard) -> str:
    """What the open incident has more than before, in words."""
    if hard.incident is None:
        return ""
    known = before.incident
    failures = () if known is None else known.failures
    nodes = () if known is None else known.nodes
    trouble = Trouble(
        tuple(f for f in hard.incident.failures if f not in failures),
        tuple(n for n in hard.incident.nodes if n not in nodes),
    )
    return trouble.describe(hard.formation.places if hard.formation is not None else ())


def begins(restore: RestorePlan, published: VersionKey | None = None, *, new: bool = False) -> str:
    """Where a launch starts, in words.

    Args:
        published: the newest durable version ever.
        new: the launch has ``--new``.
    """
    if new and not restore.in_memory:
        # A requeued job continues the run that it has begun, so the ranks say which one they get.
        return "starts at step 0" if restore.version is None else "--new keeps its earlier runs"
    if restore.version is None and published is not None:
        return f"starts at step 0: step {published[1]} was saved once, but no checkpoint is left"
    if restore.version is None:
        return "starts at step 0"
    if restore.in_memory:  # this host has replaced node 0, and the others have waited for it
        return f"found step {restore.version.step} in the other nodes' memory"
    return f"found the checkpoint of step {restore.version.step}"  # the script may not use it


def complete_at(account: Account) -> int:
    """The last step of the Session or trainer, if the launch found it done already; else 0."""
    if not (account.only_restored and account.complete):
        return 0
    return account.step - (account.step_offset or 0)


def _source(restore: RestorePlan) -> str:
    if restore.level == RestoreLevel.MEMORY:
        return "from memory"
    if restore.level == RestoreLevel.CHECKFREE:
        return "with CheckFree"
    if restore.level == RestoreLevel.PARITY:
        return "from memory, rebuilt from other nodes' parity"
    if restore.level == RestoreLevel.DURABLE and restore.version is not None:
        return f"from the checkpoint of step {restore.version.step}"
    return "from the beginning"


@dataclass(slots=True)
class Tracebacks:
    """Reports each distinct traceback once, with every rank that raised it."""

    _pending: dict[int, dict[int, RankFailure]] = field(default_factory=dict)  # epoch -> rank
    _nodes: dict[tuple[int, int], int] = field(default_factory=dict)  # (epoch, rank) -> node
    _shown: set[str] = field(default_factory=set)
    _counts: Counter[int] = field(default_factory=Counter)  # of distinct tracebacks, by epoch

    def add(self, epoch: int, node: int, failures: Iterable[RankFailure]) -> bool:
        """Take a node's failures of an epoch; whether one of them is new."""
        known = self._pending.setdefault(epoch, {})
        before = len(known)
        for failure in failures:
            known.setdefault(failure.rank, failure)
            self._nodes[epoch, failure.rank] = node
        return len(known) > before

    def take(self, epoch: int) -> list[str]:
        """What to show of an epoch, now that its ranks are gone.

        Only exceptions that can be the fault are shown: not those that followed from a rank that
        was killed, nor those about a peer that went away.
        """
        failures = sorted(self._pending.pop(epoch, {}).values(), key=_root_cause_order)
        nodes = {failure.rank: self._nodes.pop((epoch, failure.rank)) for failure in failures}
        if not failures or not is_script_error(failures[0]):
            return []
        raised: dict[str, list[int]] = {}
        for failure in failures:
            if (
                is_script_error(failure)
                and failure.traceback  # a rank that aborted has printed its error itself
                and not failure.cause.startswith(_LEFT_FLEET)
                and _root_cause_order(failure)[0] == _root_cause_order(failures[0])[0]
            ):
                raised.setdefault(failure.traceback, []).append(failure.rank)
        texts = []
        for text, ranks in raised.items():
            where = name_some([f"rank {rank} (node {nodes[rank]})" for rank in ranks], ", ")
            if without_own_frames(text) in self._shown:
                continue  # the incident's line says what it was
            self._counts[epoch] += 1
            if self._counts[epoch] <= _TRACEBACKS_MAX:
                texts.append(f"{where} {self._new_part(text).rstrip()}")
            elif self._counts[epoch] == _TRACEBACKS_MAX + 1:
                texts.append("further ranks raised other exceptions: see their logs")
        return texts

    def _new_part(self, text: str) -> str:
        """Messages often differ by a number, such as the GPU's, which needs no second stack."""
        stack = found[0] if (found := _STACK.match(text)) else text
        is_known = without_own_frames(stack) in self._shown
        self._shown |= {without_own_frames(text), without_own_frames(stack)}
        if is_known:
            return f"raised at the same place:\n{text.removeprefix(stack)}"
        return f"raised:\n{text}"


def is_script_error(failure: RankFailure) -> bool:
    """Whether the script has raised an exception, or has exited for a known reason."""
    return failure.kind in RAISED_KINDS or bool(failure.error)


def _root_cause_order(failure: RankFailure) -> tuple[bool, int]:
    """Sorts failures: what can be the fault first, and then what came first."""
    return is_consequence(failure), failure.noticed_ns
