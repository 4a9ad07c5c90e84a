"""The job coordinator's persistent state, including failure counts and the open incident."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import (
    CTRL_C,
    EarlierHangs,
    FailureKind,
    Formation,
    MeasuredRates,
    MemoryLevel,
    NodePlace,
    NodeReport,
    OwnCheckpoint,
    RankFailure,
    ScriptStart,
    StartRequest,
    VersionId,
)
from ftrain.recovery.protocol.membership.effects import Incident
from ftrain.recovery.protocol.membership.outage import Outage
from ftrain.recovery.protocol.membership.quarantine import QuarantineState
from ftrain.recovery.protocol.membership.replay import ReplayState, Ruling
from ftrain.recovery.protocol.membership.roster import Trouble, is_consequence
from ftrain.recovery.protocol.membership.script_progress import ScriptProgress, script_start

EXIT_FAILED = 1
EXIT_SAVED = 75  # EX_TEMPFAIL: saved, run me again
EXIT_STOPPED = 79  # in place of 75 after `ftrain stop`: saved, but don't run me again
EXIT_FORCED = 130
_NEW_STARTS_MAX = 3  # in a launch; a further one counts as a failure
_HANG_KINDS = (FailureKind.GIL, FailureKind.STALL, FailureKind.DESYNC)
_PASSED_ON = ("SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1")  # the script was offered SIGUSR2 before
_BUG_KINDS = (FailureKind.EXCEPTION, FailureKind.EXIT, FailureKind.CUDA_OOM, FailureKind.DESYNC)


@dataclass(frozen=True, slots=True)
class OpenIncident:
    """Something broke, and not every node runs again."""

    epoch: int
    step: int
    cause: str = ""  # in words, by the most telling evidence so far
    failures: tuple[RankFailure, ...] = ()
    nodes: tuple[tuple[int, str], ...] = ()
    recomputed: int = 0
    samples_lost: int = 0

    @property
    def refusal(self) -> str:
        """See :attr:`Trouble.refusal`."""
        return Trouble(self.failures, self.nodes).refusal

    def joined(self, trouble: Trouble, places: tuple[NodePlace, ...]) -> OpenIncident:
        """A copy with later failures added: the first report seldom names the root cause."""
        known = Trouble(self.failures, self.nodes).joined(trouble).located(places)
        return replace(
            self, cause=known.describe(places), failures=known.failures, nodes=known.nodes
        )

    def rewound(self, reached: int, restored: int) -> OpenIncident:
        """A copy that counts the steps from ``restored`` to ``reached`` as recomputed."""
        # A new coordinator may have opened it before any node had reported its step.
        step = self.step if self.step or self.failures else reached
        return replace(self, step=step, recomputed=self.recomputed + max(0, reached - restored))


@dataclass(frozen=True, slots=True, kw_only=True)
class SizeState:
    """What an elastic job remembers of its sizes; the present one is that of ``seats``."""

    first_epoch: int = 0  # snapshots of earlier epochs are of another size
    formed: int = 0  # nodes of the last formation
    proven: int = 0  # nodes of the last generation that completed a step
    proven_before: int = 0  # the size before that one, in case its first updates show damage
    pinned: str = ""  # why no other size is tried
    growing: bool = False  # the ranks are being paused to add nodes


@dataclass(frozen=True, slots=True)
class StepDown:
    """The level to which snapshots have given way, in a job with this much memory."""

    level: MemoryLevel
    limit_bytes: int  # of the node that was short
    nodes: int


@dataclass(frozen=True, slots=True)
class NearLimit:
    """An agent whose ranks run near the memory limit, where an OOM kill would end it too."""

    node: int
    incarnation: int
    step_down: StepDown  # if it is not heard of again


@dataclass(frozen=True, slots=True)
class Requeues:
    """How many launches in a row have ended on broken hardware at ``step``, without progress."""

    count: int = 0
    step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipHard:
    """What must survive the coordinator; plain values, JSON-able by msgspec."""

    launch: str = ""  # the `ftrain launch` that everything belongs to, but what `of_launch` keeps
    epoch: int = 0  # highest ever granted, over all launches of the run
    durable: VersionId | None = None  # newest published
    incomplete: VersionId | None = None  # a restored checkpoint that lacks pipeline stages
    formation: Formation | None = None  # of `epoch`, once it is made
    # The newest formations' epochs, and what each restored: a full disk may lack their fences.
    parents: tuple[tuple[int, VersionId | None], ...] = ()
    seats: tuple[int, ...] = ()  # node numbers of the last formation that was made, in rank order
    racks: tuple[tuple[int, str], ...] = ()  # of those nodes, where known
    size: SizeState = field(default_factory=SizeState)
    formations: int = 0  # made so far
    rollbacks: int = 0  # of those, in place
    new_starts: int = 0  # of those, because the ranks have asked for it
    start_request: StartRequest | None = None  # the newest that came with one of those
    base: VersionId | None = None  # newest committed when `epoch` was granted
    failures_in_row: int = 0  # at one step, or with no newly committed version in between
    failed_at: int = -1  # highest boundary that any rank had come to at the newest one
    same_in_row: int = 0  # of which the newest ones had this very cause:
    last_cause: str = ""
    hangs: EarlierHangs = field(default_factory=EarlierHangs)
    counted_epoch: int = 0  # the failure that ended this epoch is counted
    row_epoch: int = 0  # the first of the failures in a row ended this epoch
    judged_epoch: int = 0  # this epoch is over, and quarantine has dealt with the reason
    quarantine: QuarantineState = field(default_factory=QuarantineState)
    # These nodes' hardware may have caused the failure that was judged last.
    suspects: tuple[int, ...] = ()
    # This counts the run's earlier launches, and this one too once it has ended.
    requeues: Requeues = field(default_factory=Requeues)
    replay: ReplayState = field(default_factory=ReplayState)
    unreachable: tuple[str, ...] = ()  # addresses of donors that ranks could not read from
    snapshots: bool = True  # False: they did not fit in memory, so the ranks write checkpoints
    memory: MemoryLevel = MemoryLevel.FULL  # the lowest of any node
    step_down: StepDown | None = None  # later launches begin with it
    near_limit: tuple[NearLimit, ...] = ()
    excused_epoch: int = 0  # it had an OOM kill to which snapshots have given way
    stop_cause: str = ""  # a graceful stop was asked for
    giving_up: str = ""  # no restart helps, and why: what memory holds is being saved
    give_up_code: int = EXIT_FAILED  # the exit code then
    stop_step: int = -1  # the boundary that ranks of `epoch` end at
    leaving: tuple[tuple[int, str], ...] = ()  # the ranks pause to replace these nodes, and why
    timed_out_at: int = -1  # the boundary that they had reached when a pause gave up
    timed_out_on_notice: bool = False  # a cloud's notice had set its deadline
    script_killed: bool = False  # it has outlasted a stop, after its loop or without a Session
    learning_stopped: bool = False  # as the newest formation's ranks have last reported
    incident: OpenIncident | None = None
    ended: int = -1  # exit code, once the job is over
    end_reason: str = ""
    rates: MeasuredRates = field(default_factory=MeasuredRates)
    script: ScriptProgress = field(default_factory=ScriptProgress)
    trained_without_session: bool = False  # in any launch; no checkpoint of ftrain's shows that
    outage: Outage = field(default_factory=Outage)
    bucket: str | None = None  # see Formation.bucket

    @staticmethod
    def of_launch(hard: MembershipHard | None, launch: str) -> MembershipHard:
        """What of ``hard`` counts in ``launch``."""
        if hard is None:
            return MembershipHard(launch=launch)
        if hard.launch != launch:
            return MembershipHard(
                launch=launch,
                epoch=hard.epoch,
                durable=hard.durable,
                trained_without_session=hard.trained_without_session,
            )
        return hard

    def exit_code(self, otherwise: int) -> int:
        """What the job ends with: a job that was given up keeps its code however it is saved."""
        return self.give_up_code if self.giving_up else otherwise

    @property
    def ending(self) -> bool:
        """Whether the job is to end once it is saved."""
        return bool(self.stop_cause or self.giving_up)

    @property
    def stop_signal(self) -> str:
        """The signal that has asked for the stop; SIGTERM if something else has."""
        name = self.stop_cause.partition(" ")[0]
        if name == CTRL_C:
            return "SIGINT"
        return name if name in _PASSED_ON else "SIGTERM"

    @property
    def ends_on_hardware(self) -> bool:
        """Whether the job ends because it lacks a spare for a node with broken hardware."""
        return bool(self.giving_up) and self.give_up_code == EXIT_SAVED

    @property
    def counted_failures(self) -> int:
        """The failures in a row that count towards ``max_restarts``."""
        uncounted = self.outage.uncounted if self.outage.row_epoch == self.row_epoch else 0
        return self.failures_in_row - uncounted

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks can still get a new snapshot."""
        return self.snapshots and self.memory is not MemoryLevel.CHECKPOINTS

    @property
    def complete(self) -> VersionId | None:
        """The durable version, unless it lacks pipeline stages."""
        return self.durable if self.durable != self.incomplete else None

    @property
    def own_checkpoint(self) -> OwnCheckpoint | None:
        """The match of ``--resume-from`` that the present formation was given."""
        return self.formation.own_checkpoint if self.formation else None

    @property
    def restarts(self) -> int:
        """Starts of the ranks in this launch, before the formation in hand.  A start that the
        ranks have asked for takes the place of the one before it."""
        return self.formations - self.rollbacks - self.new_starts


def count_failure(
    hard: MembershipHard, committed: VersionId | None, reached: int, cause: str, counted: int = -1
) -> MembershipHard:
    """Count a failure of ``hard.epoch``, whose ranks had come to boundary ``reached``.

    A version committed since the epoch's grant breaks the row, unless it failed where it did the
    last time: then steps were only recomputed.  Ranks may be a boundary apart.  A script without
    a Session loop has progressed if it ``counted`` more steps than at every failure before.
    """
    progressed = _committed_since_grant(hard, committed)
    if counted >= 0:
        progressed, reached = counted > hard.failed_at + 1, max(counted, hard.failed_at)
    elif hard.failed_at - 1 <= reached <= hard.failed_at or (hard.script.step and not reached):
        progressed, reached = False, hard.failed_at
    same = not progressed and cause == hard.last_cause
    return replace(
        hard,
        failures_in_row=1 if progressed else hard.failures_in_row + 1,
        same_in_row=hard.same_in_row + 1 if same else 1,
        failed_at=reached,
        last_cause=cause,
        counted_epoch=hard.epoch,
        row_epoch=hard.epoch if progressed or not hard.failures_in_row else hard.row_epoch,
    )


def end_on_purpose(hard: MembershipHard, committed: VersionId | None) -> MembershipHard:
    """``hard.epoch`` ends for a swap, which is no failure; its progress still breaks a row."""
    row = 0 if _committed_since_grant(hard, committed) else hard.failures_in_row
    return replace(hard, judged_epoch=hard.epoch, failures_in_row=row, unreachable=())


def grant_new_start(
    hard: MembershipHard, committed: VersionId | None, trouble: Trouble
) -> tuple[MembershipHard, str]:
    """End ``hard.epoch`` without a failure if the ranks only ask for that; and their reason."""
    asking = [f for f in trouble.failures if f.kind == FailureKind.NEW_START]
    telling = trouble.telling()
    only_that = len(telling.failures) == len(asking) and not telling.losses().nodes
    if not (asking and only_that) or hard.ending or hard.new_starts >= _NEW_STARTS_MAX:
        return hard, ""
    request = next((one.request for one in asking if one.request), hard.start_request)
    granted = replace(hard, new_starts=hard.new_starts + 1, start_request=request)
    return end_on_purpose(granted, committed), asking[0].cause


def follow_ruling(hard: MembershipHard, ruling: Ruling) -> MembershipHard:
    """Store the ruling's state, and add the samples that it skips to the open incident."""
    incident, lost = hard.incident, sum(one.samples_lost for one, _ in ruling.decisions)
    if incident is not None and lost:
        incident = replace(incident, samples_lost=incident.samples_lost + lost)
    return replace(hard, replay=ruling.state, incident=incident)


def end_for_replay(hard: MembershipHard, committed: VersionId | None) -> MembershipHard:
    """Call :func:`end_on_purpose`, uncounting a peer's lost connection that was heard first."""
    counted = hard.counted_epoch == hard.epoch
    return end_on_purpose(replace(hard, failures_in_row=hard.failures_in_row - counted), committed)


def _committed_since_grant(hard: MembershipHard, committed: VersionId | None) -> bool:
    return committed is not None and (hard.base is None or committed > hard.base)


def count_trouble(
    hard: MembershipHard,
    committed: VersionId | None,
    reached: int,
    trouble: Trouble,
    counted: int = -1,
) -> MembershipHard:
    """Count what ended ``hard.epoch``, once per epoch, whoever counts."""
    # A version that can't be restored is refused from then on, so such failures are finite.
    named = hard.formation is not None and hard.formation.restore.version is not None
    finite = named and any(
        f.kind in (FailureKind.RESTORE, FailureKind.LOSS) for f in trouble.failures
    )
    ends_snapshots = FailureKind.MEMORY, FailureKind.NO_MANAGER
    finite = finite or (hard.snapshots and any(f.kind in ends_snapshots for f in trouble.failures))
    if hard.epoch in (hard.counted_epoch, hard.judged_epoch) or finite:
        return hard
    if any(f.kind in _HANG_KINDS for f in trouble.failures):
        hard = replace(hard, hangs=hard.hangs.with_another(reached))
    return count_failure(hard, committed, reached, trouble.nature(), counted)


def describe_failures(hard: MembershipHard) -> str:
    """Describe the consecutive failures since the job last made progress."""
    row = hard.failures_in_row
    same = min(hard.same_in_row, row)  # a spare's extra start is not counted in the row
    said = f"{row} failures in a row without getting any further"
    if row == 1:
        said = "1 failure, and --max-restarts allows no restart"
    return said + f", {same} of them identical" * (same > 1) + hard.script.advice()


def give_up_reason(cause: str, hard: MembershipHard) -> str:
    """Say why the job ends: the last failure's ``cause``, and how many failures there were."""
    return f"{cause.rstrip('.')}: {describe_failures(hard)}"


def judge_own_checkpoint(hard: MembershipHard, trouble: Trouble) -> tuple[MembershipHard, bool]:
    """Note a start that may have failed on the script's checkpoint; and whether it is excused.

    A kill leaves one checkpoint half written, so the first move to an older one is not counted.
    """
    given = hard.own_checkpoint
    script = hard.script.after_failure(hard.epoch, given, trouble)
    excused = bool(given and given.has_older and script.failed and not hard.script.failed)
    uncounted = excused and hard.counted_epoch == hard.epoch
    row, same = hard.failures_in_row - uncounted, hard.same_in_row - uncounted
    return replace(hard, script=script, failures_in_row=row, same_in_row=same), excused


def with_new_count(hard: MembershipHard, reports: tuple[NodeReport, ...]) -> MembershipHard:
    """A new checkpoint of an unknown step is progress, although the count begins at 0 again."""
    start, _ = script_start(one.phases for one in reports if one.epoch == hard.epoch)
    is_new = start is ScriptStart.NEW_CHECKPOINT and hard.counted_epoch != hard.epoch
    return replace(hard, failed_at=-1) if is_new else hard


def hopeless_start(hard: MembershipHard) -> str:
    """Why no further start is tried, if all since the last step failed in imports or arguments."""
    if hard.incident is None:
        return ""
    trouble = Trouble(hard.incident.failures, hard.incident.nodes).telling()
    limits = [failure.restarts_max for failure in trouble.failures]
    if trouble.nodes or not limits or None in limits:
        return ""
    if hard.failures_in_row <= max(limit or 0 for limit in limits):
        return ""
    return "a restart does not fix an error in the script's imports or arguments"


def failure_repeats(hard: MembershipHard, max_restarts: int) -> bool:
    """Whether the job has failed in a way that other hosts would repeat.

    Signals, hangs, GPU errors and lost peers don't count, because a host may be their cause.
    Nor does an error that can pass.
    """
    if hard.ended == EXIT_FAILED and hard.learning_stopped and hard.incident is None:
        return not hard.stop_cause
    if hard.ended != EXIT_FAILED or hard.incident is None or hard.ends_on_hardware:
        return False
    trouble = Trouble(hard.incident.failures, hard.incident.nodes).telling()
    if trouble.losses().nodes or not trouble.failures:
        return False
    if any(f.kind not in _BUG_KINDS or is_consequence(f) or f.transient for f in trouble.failures):
        return False
    identical = hard.counted_failures > max_restarts and hard.same_in_row > 1
    return identical or bool(hopeless_start(hard))


def begin_incident(
    hard: MembershipHard, trouble: Trouble, places: tuple[NodePlace, ...], reached: int
) -> MembershipHard:
    """Open an incident, or add to the one that is open."""
    open_ = hard.incident or OpenIncident(hard.epoch, reached)
    return replace(hard, incident=open_.joined(trouble, places))


def inherit_incident(hard: MembershipHard, reports: tuple[NodeReport, ...]) -> MembershipHard:
    """Open an incident if nodes have trained before this launch's first generation.

    Then the launch has replaced node 0, whose loss no coordinator was there to record.
    """
    if hard.formations or hard.incident is not None:
        return hard
    trained = [report for report in reports if report.held]
    if not trained or any(report.node == 0 for report in trained):
        return hard
    epoch = max(one.version.epoch for report in trained for one in report.held)
    reached = max(report.step_max for report in trained)
    lost = Trouble(nodes=((0, "was lost with its coordinator"),))
    return replace(hard, incident=OpenIncident(epoch, reached).joined(lost, ()))


def close_incident(
    incident: OpenIncident, formation: Formation, reports: tuple[NodeReport, ...]
) -> Incident:
    """The record of an incident that is over."""
    restored = formation.restore.version
    # Other replica groups may have given it another state than it came back with.
    began = min((report.phases.began_step for report in reports), default=0)
    healed = began not in (0, restored.step if restored is not None else 0)
    trained = any(report.phases.stepped_ns for report in reports)  # not who came back too late
    return Incident(
        epoch=incident.epoch,
        step=incident.step,
        cause=incident.cause,
        failures=incident.failures,
        nodes=incident.nodes,
        phases=tuple((r.node, r.phases) for r in reports),
        formation=formation,
        steps_recomputed=max(0, incident.step - began) if healed else incident.recomputed,
        samples_lost=incident.samples_lost,
        healed_step=began if healed and trained else 0,
        progress_known=all(report.counted_step < 0 for report in reports),
    )
