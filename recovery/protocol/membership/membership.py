"""The job coordinator's state machine: it forms and breaks the generations of one replica group.

* A **generation** (``epoch`` in messages and stored fields) is one start of the ranks.  It is
  granted when every node rank has a node and no rank is alive.  It is persisted in ``hard`` before
  any message names it, so a crash cannot grant it twice (unless the disk refuses the write).
  Nodes with a node rank are **members**.
* Each node is sent its whole :class:`Directive` until its report shows that it complied, so
  messages may be lost or duplicated.
* The nodes' state is known only from their reports.  A restarted coordinator waits for the reports
  and continues from them.  If all nodes run the generation in ``hard``, training is not disturbed.
* A checkpoint is published with the generation as its **fence**, and the next generation is not
  granted until the publication is answered.  No manifest can therefore appear under an old fence.
* If every failed rank is still alive, stopping begins as **parking** (``parking.py``).  Parked
  ranks count as gone, and the next generation runs in them if its plan allows.  With ``in_place``,
  the survivors of a failure park too.  Any obstacle leads to an ordinary stop.

Everything else is a rule in ``rules/``, whose ``__init__.py`` lists them.  Each phase has a method
here that asks its rules in order, and :meth:`Membership._apply` carries out their decisions.
Only :meth:`Membership._enter` changes the phase, along ``transitions.TRANSITIONS``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import assert_never

from ftrain.comms.protocol.messages import (
    Formation,
    MeasuredRates,
    NodeGone,
    NodeReport,
    Park,
    Skip,
    StopRequest,
    VersionId,
)
from ftrain.comms.protocol.ready import Ready
from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.membership import requeues, saving
from ftrain.recovery.protocol.membership.decisions import (
    AskStop,
    Awaited,
    Decision,
    End,
    Enter,
    GiveUp,
    Grant,
    HandOver,
    HandoverFailed,
    Replace,
    Restart,
    Stay,
)
from ftrain.recovery.protocol.membership.director import Director
from ftrain.recovery.protocol.membership.drain import Drains, Preemption
from ftrain.recovery.protocol.membership.effects import EndJob, Handover, Obstacle
from ftrain.recovery.protocol.membership.flush import CheckpointCommit
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.leadership import HostProbe
from ftrain.recovery.protocol.membership.outage import OutagePolicy
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.pause import PauseClock
from ftrain.recovery.protocol.membership.quarantine import Quarantine, QuarantinePolicy
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    MembershipHard,
    NearLimit,
    Requeues,
    StepDown,
    inherit_incident,
)
from ftrain.recovery.protocol.membership.replay import ReplayRules, ReplayState, Rewind
from ftrain.recovery.protocol.membership.retry import RetryDelay
from ftrain.recovery.protocol.membership.roster import (
    Disconnected,
    Roster,
    Trouble,
    name_nodes,
    places_of,
)
from ftrain.recovery.protocol.membership.rules.broken_nodes import BrokenNodes
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.rules.drains import DrainRules
from ftrain.recovery.protocol.membership.rules.failures import Failures
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.rules.kept_ranks import KeptRanks
from ftrain.recovery.protocol.membership.rules.last_save import LastSave
from ftrain.recovery.protocol.membership.rules.links import Links
from ftrain.recovery.protocol.membership.rules.memory import MemoryRules
from ftrain.recovery.protocol.membership.rules.outages import Outages
from ftrain.recovery.protocol.membership.rules.overdue import OverdueSaves
from ftrain.recovery.protocol.membership.rules.pauses import Pauses
from ftrain.recovery.protocol.membership.rules.placement import Placement
from ftrain.recovery.protocol.membership.rules.replays import Replays
from ftrain.recovery.protocol.membership.rules.resets import Resets
from ftrain.recovery.protocol.membership.rules.resizing import Resizing
from ftrain.recovery.protocol.membership.rules.size_trials import SizeTrials
from ftrain.recovery.protocol.membership.rules.stalls import StallPolicy, Stalls
from ftrain.recovery.protocol.membership.rules.stops import Stops
from ftrain.recovery.protocol.membership.rules.swaps import Swaps, pauses_to_swap
from ftrain.recovery.protocol.membership.sizing import SizePolicy
from ftrain.recovery.protocol.membership.status import Status
from ftrain.recovery.protocol.membership.transitions import Event, Phase, after


class Membership:
    """The membership machine of one replica group of ``nodes`` nodes; ``spares`` more wait.

    With ``sizing``, that policy chooses how many of the ``nodes`` each generation has.
    ``launch`` names one ``ftrain launch``: equal in all coordinator processes of it, different in
    every other (the modification time of job.json serves).  Of another launch's ``hard``, only the
    generation and the newest checkpoint count, with ``skips``, ``rewinds``, ``stepped_down``,
    ``near_limit`` and ``requeued``.
    ``now_ticks`` is the time of this process's start, on a clock that they all share.
    With ``drain_ticks`` >= 0, SIGTERM at a node asks for its replacement after that delay.
    A cloud's notice always does, but stops a job whose ranks are not ``movable``.

    It sends a :class:`Directive` to node numbers, and its effects are in ``effects.py``.
    """

    def __init__(
        self,
        *,
        nodes: int,
        spares: int = 0,
        hard: MembershipHard | None,
        max_restarts: int,
        lease_ticks: int,
        launch: str = "",
        resend_ticks: int = 3,
        flush_ticks: int = 3000,
        flush_margin: int = 2,
        full_copies: bool = False,
        grace_ticks: int = 600,
        save_at_end: bool = False,
        quarantine: QuarantinePolicy | None = None,
        now_ticks: int = 0,
        drain_ticks: int = -1,
        replays: ReplayRules | None = None,
        skips: Collection[Skip] = (),
        rewinds: tuple[Rewind, ...] = (),
        in_place: bool = False,
        warm_spares: bool = False,
        tick_s: float = 0.05,
        stepped_down: StepDown | None = None,
        near_limit: tuple[NearLimit, ...] = (),
        sizing: SizePolicy | None = None,
        outages: OutagePolicy | None = None,
        stalls: StallPolicy | None = None,
        movable: bool = True,
        requeued: Requeues | None = None,
    ) -> None:
        state = MembershipHard.of_launch(hard, launch)
        if state is not hard:
            earlier = ReplayState(skips=tuple(sorted(skips)), rewinds=rewinds)
            state = replace(
                state,
                replay=earlier,
                step_down=stepped_down,
                near_limit=near_limit,
                requeues=requeued or Requeues(),
            )
        self._journal = Journal(state, stored=hard)
        policy = quarantine or QuarantinePolicy()
        roster = Roster(nodes + spares, lease_ticks)
        quarantined = Quarantine(policy, state.quarantine, now_ticks, self._journal.announce)
        drains = Drains(drain_ticks >= 0, movable=movable)
        self._nodes = JobNodes(self._journal, roster, quarantined, drains, nodes)
        self._commit = CheckpointCommit(flush_ticks, flush_margin, self._journal.emit)
        self._commit.full_copies = full_copies
        self._final = saving.FinalSave(self._nodes.committed, enabled=save_at_end)
        resumed = state.formations > 0
        self._in_place = InPlace(policy, enabled=in_place, resumed=resumed, warm_spares=warm_spares)
        self._clock = PauseClock(grace_ticks, tick_s)
        self._retry = RetryDelay()
        self._resend_ticks = resend_ticks
        self._make_rules(
            max_restarts, spares, drain_ticks, replays, sizing, outages, stalls or StallPolicy()
        )
        self._phase = Phase.RECOVERING if state.formation else Phase.GATHERING
        if state.ended >= 0:
            self._phase = Phase.FINISHED
            self._journal.emit(EndJob(state.ended, state.end_reason))

    def _make_rules(
        self,
        max_restarts: int,
        spares: int,
        drain_ticks: int,
        replays: ReplayRules | None,
        sizing: SizePolicy | None,
        outages: OutagePolicy | None,
        stalls: StallPolicy,
    ) -> None:
        """Give each rule the state and the earlier rules that it needs, but not this machine."""
        job = (self._journal, self._nodes)
        final = self._final
        in_place = self._in_place
        elastic = sizing is not None
        tick_s = self._clock.tick_s
        self._checkpoints = Checkpoints(*job, self._commit, final, self._retry)
        self._handovers = Handovers(*job, self._checkpoints, final, self._retry)
        self._last_save = LastSave(*job, self._checkpoints, self._handovers, final, self._retry)
        self._stops = Stops(*job, self._clock, final)
        self._pauses = Pauses(*job, self._clock, in_place, self._checkpoints, self._last_save)
        self._swaps = Swaps(*job, in_place)
        self._drains = DrainRules(*job, self._clock, drain_ticks)
        self._kept_ranks = KeptRanks(*job, in_place)
        self._placement = Placement(*job, in_place)
        self._memory = MemoryRules(*job, self._checkpoints, self._handovers)
        self._links = Links(*job, self._handovers, tick_s)
        self._overdue = OverdueSaves(*job, self._checkpoints, final, tick_s)
        self._stalls = Stalls(*job, self._links, self._overdue, stalls, tick_s)
        self._resets = Resets(self._nodes)
        self._broken = BrokenNodes(*job)
        self._replays = Replays(*job, replays)
        self._outages = Outages(
            *job, self._handovers, in_place, outages or OutagePolicy(), max_restarts, tick_s
        )
        replaceable = spares > 0 or elastic
        self._failures = Failures(
            *job,
            self._replays,
            self._resets,
            self._broken,
            self._links,
            self._outages,
            max_restarts,
            replaceable,
        )
        self._resizing = Resizing(*job, self._handovers, self._placement, in_place, sizing)
        self._size_trials = SizeTrials(*job, elastic=elastic)
        self._status = Status(
            *job,
            self._checkpoints,
            self._stops,
            self._pauses,
            self._links,
            self._outages,
            self._stalls,
        )
        self._director = Director(*job, in_place, self._checkpoints, final, self._resend_ticks)

    @property
    def phase(self) -> Phase:
        """What the coordinator is busy with."""
        return self._phase

    @property
    def reason(self) -> str:
        """Why it is in that phase, or what it waits for, in words."""
        return self._status.reason

    @property
    def hard(self) -> MembershipHard:
        """The newest hard state (persisted once :meth:`ready` was taken and done)."""
        return self._journal.hard

    @property
    def members(self) -> tuple[int, ...]:
        """The nodes of the present generation, or else of the last one, in rank order."""
        return self._nodes.members

    @property
    def reports(self) -> tuple[NodeReport, ...]:
        """Newest report of each node that was heard of, by node; spares too."""
        return self._nodes.roster.reports()

    @property
    def counted_step(self) -> int:
        """The optimizer steps of a script that runs no Session loop; else -1."""
        return self._nodes.counted_step

    @property
    def spares(self) -> list[int]:
        """The nodes that could take a member's place now."""
        return self._nodes.spares()

    @property
    def has_trial(self) -> bool:
        """Whether a node was replaced that may yet turn out to be sound."""
        return bool(self._nodes.quarantine.on_trial)

    @property
    def keeps_ranks(self) -> bool:
        """Whether ranks are parking so that others can be replaced."""
        parking = self._in_place.parking
        return parking is not None and parking.reason is not Park.ROLLBACK

    @property
    def is_steady(self) -> bool:
        """Whether the job only trains, so that no decision is urgent that a tick could bring."""
        hard = self.hard
        nodes = self._nodes
        if self._phase is not Phase.RUNNING or hard.ending or hard.incident is not None:
            return False
        if self._commit.is_open or self._retry.running or self._in_place.move is not None:
            return False
        if nodes.roster.has_lease_running_out() or nodes.any_done():
            return False
        return not any(report.signals or report.stall for report in nodes.roster.present())

    @property
    def failed_request(self) -> str:
        """Why the last failed checkpoint has failed; "" while a request for one is still open."""
        commit = self._checkpoints.commit
        return "" if commit.request.waits or commit.request.written else commit.error

    @property
    def awaited_snapshot(self) -> VersionId | None:
        """The snapshot of :meth:`keep_snapshot`, until it is checkpointed or given up."""
        return self._commit.awaited

    def absence(self, node: int) -> str:
        """Why a node does not count as present, such as "was lost: …"; "" if it is present."""
        return self._nodes.roster.absence(node)

    def notice_left_s(self) -> float | None:
        """The time that a cloud's notice leaves the stop under way; None if none limits it."""
        return self._stops.notice_left_s()

    def member_reports(self) -> tuple[NodeReport, ...]:
        """Newest report of each member that was heard of, in rank order."""
        return self._nodes.member_reports()

    def waits(self, tick_s: float) -> Iterator[Wait]:
        """Why the job neither trains nor ends at this moment.  Changes nothing."""
        return self._status.waits(self._phase, tick_s, parking=self._in_place.parking is not None)

    def ready(self) -> Ready[MembershipHard]:
        """What has to be done now."""
        # In a pause, a checkpoint is written while a stop's ranks still exit, stall or await it.
        saves = self._phase is Phase.PAUSING and (
            self._last_save.saves_during_exits
            or self._overdue.saves_during_pause
            or self._pauses.saves_awaited
        )
        messages = self._director.due(Phase.SAVING if saves else self._phase, self.reason)
        if self.hard.quarantine is not self._nodes.quarantine.state:
            self._journal.update(quarantine=self._nodes.quarantine.state)
        return self._journal.take(messages)

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self.pass_time(1)

    def pass_time(self, ticks: int) -> None:
        """Several ticks, and then one decision.  For more than one, it should be steady."""
        phase = self._phase
        for _ in range(ticks):
            self._count_tick()
            # The others would count against nodes that have not got their new orders yet.
            if self._phase is not phase:
                break
        self._advance()

    def _count_tick(self) -> None:
        self._apply(self._resizing.tick(self._phase))
        self._nodes.roster.tick()
        self._retry.tick()
        self._outages.tick()
        if self._checkpoints.tick(self._phase):
            self._advance()
        self._director.tick()
        self._in_place.tick()
        self._final.handover.tick()
        self._pauses.tick(self._phase)
        self._apply(self._stops.tick(self._phase))
        self._nodes.quarantine.tick()
        if self._phase not in (Phase.RECOVERING, Phase.FINISHED):
            self._stops.watch_exits(self._phase, parking=self._in_place.parking is not None)
            self._apply(*self._placement.tick())
        self._apply(self._drains.tick(self._phase))
        self._stops.follow_notices(self._phase)
        self._apply(self._links.tick(self._phase))
        self._apply(*self._stalls.tick(self._phase))
        self._overdue.tick(self._phase, stalled=self._stalls.stalled)

    def receive(self, message: object) -> None:
        """A node's report, a notice of a node's end, or a stop request."""
        self.receive_all([message])

    def receive_all(self, messages: Iterable[object]) -> None:
        """Several messages, and then one decision, whose cost is linear in the nodes."""
        for message in messages:
            if isinstance(message, NodeReport):
                self._hear(self._nodes.of_this_size(message))
            elif isinstance(message, NodeGone):
                self._nodes.hear_gone(message)
            elif isinstance(message, Disconnected):
                self._nodes.roster.disconnected(message.node)
            elif isinstance(message, HostProbe):
                self._nodes.roster.probed(message)
            elif isinstance(message, StopRequest):
                self._apply(AskStop(message.cause))
            elif isinstance(message, Preemption):
                self._nodes.drains.hear(message, self._clock.tick_s)
                if message.stops_job:
                    self._apply(AskStop(f"{message.cause} at node {message.node}", noticed=True))
        self._advance()

    def _hear(self, report: NodeReport) -> None:
        # Slow exits get more time, unless the job ends: it has none to spare, and needs no exits.
        if self._nodes.roster.exit_advanced(report) and not self.hard.ending:
            self._nodes.quarantine.exit_advanced(report.node)
            self._in_place.exit_advanced()
        if not self._nodes.hear(report):
            return
        self._resets.hear(report)
        self._broken.hear(report)
        self._checkpoints.hear(report)
        self._hear_signals(report)
        self._memory.hear(self._phase, report)
        self._last_save.hear(report)

    def _hear_signals(self, report: NodeReport) -> None:
        if signals := self._nodes.drains.stop_signals(report):
            self._apply(AskStop(f"{signals[0]} at node {report.node}"))

    def formed(self, epoch: int, formation: Formation | Obstacle) -> None:
        """Answer to :class:`Form`.  It is dropped if a failure has overtaken it."""
        if self._phase is not Phase.FORMING or epoch != self.hard.epoch:
            return
        if isinstance(formation, Formation):
            self._start(formation)
        elif formation.lasting:
            self._end(EXIT_FAILED, formation.why)
        else:
            decision = self._failures.count_obstacle(formation.why)
            if isinstance(decision, Enter):
                self._retry.start(self._resend_ticks)
            self._apply(decision)
        self._advance()

    def planned(self, epoch: int, handover: Handover | Obstacle) -> None:
        """Answer to :class:`PlanHandover`."""
        if self._phase is Phase.SAVING and epoch == self.hard.epoch:
            self._apply(self._handovers.planned(handover))
            self._advance()

    def published(self, fence: int, version: VersionId, rescued: bool = False) -> None:
        """Answer to :class:`Publish`: done.  ``rescued``: not where the same command would look."""
        if not self._checkpoints.is_publishing(fence, version):
            return
        if version in self._nodes.committed.withdrawn:
            self.publish_failed(f"step {version.step} was withdrawn")
            return
        self._checkpoints.published(fence, version, rescued=rescued)
        self._final.published()
        self._advance()

    def publish_failed(self, why: str, incomplete: bool = False) -> None:
        """Answer to :class:`Publish`: it could not be done, and nothing appeared."""
        self._commit.publish_failed(why, incomplete=incomplete)
        if self._phase is Phase.SAVING:
            self._apply(self._handovers.write_failed(why))
        else:
            self._checkpoints.retry(self._phase)
        self._advance()

    def checkpoints_lost(self) -> None:
        """All checkpoints so far are gone, so another is needed at once."""
        self._journal.update(durable=None)
        self.request_flush(kept=True)

    def discovered(self, version: VersionId) -> None:
        """Ranks without snapshots have published ``version``, which counts as progress."""
        self._checkpoints.discovered(version)

    def upload_directly(self, bucket: str | None) -> None:
        """Further checkpoints go to the bucket, with this owner's token; for None, to disk."""
        self._journal.update(bucket=bucket)

    def measured(self, rates: MeasuredRates) -> None:
        """Store the rates, for this launch's next coordinator too."""
        self._journal.update(rates=rates)

    def expect_save(self, save_s: float) -> None:
        """A stop needs this long once its step has ended, so it keeps that much of its time."""
        self._stops.expect_save(save_s)

    def extend_stop(self, left_s: float) -> None:
        """The stop under way has this much time left, even if its grace period ends before."""
        self._stops.extend(left_s)

    def request_flush(self, every: int = 0, *, kept: bool = False) -> None:
        """Ask for a checkpoint, or (``every`` > 0) for one of the next step that it divides.
        Unless the request is ``kept`` until then, it counts only if nothing is being written."""
        if self._checkpoints.request(self._phase, every, kept=kept):
            self._advance()

    def request_step(self, step: int) -> None:
        """The script wants a checkpoint of ``step`` or later, perhaps before a report shows it."""
        if self._checkpoints.request_step(self._phase, step):
            self._advance()

    def keep_snapshot(self, version: VersionId) -> None:
        """Checkpoint this very snapshot, which the ranks wait for before they replace it."""
        if self._checkpoints.keep_snapshot(self._phase, version):
            self._advance()

    def checkpoint_due(self, age_s_max: float = 0.0) -> None:
        """The interval is over.  A recovery only delays the checkpoint; one under way counts.

        A lean job may write a snapshot that it has already, if that is newer than ``age_s_max``.
        """
        if self._checkpoints.interval_over(self._phase, age_s_max):
            self._advance()

    @property
    def checkpoint_age_s(self) -> float:
        """The training time since the snapshot that is being checkpointed; 0 if there is none."""
        attempt = self._commit.round
        return self._checkpoints.age_s(attempt.target) if attempt is not None else 0.0

    def request_swap(
        self, node: int, epoch: int, cause: str, *, urgent: bool = False, hung: bool = False
    ) -> str:
        """Replace a node of generation ``epoch`` that is slow or badly connected with a spare.

        Returns "" if the swap begins, else why not.  The restart does not count as a failure.
        ``urgent``: the node must not train on while its spare gets ready.
        ``hung``: the ranks can't end their step, so there is no pause.
        """
        refusal = self._swaps.admit(self._phase, node, epoch, cause)
        if not refusal:
            self._apply(self._swaps.requested(node, cause, urgent=urgent, hung=hung))
            self._advance()
        return refusal

    def strike(self, node: int, epoch: int, cause: str) -> None:
        """Count a fault that the ranks have repaired; after its last one the node is replaced."""
        last = self._nodes.quarantine.on_last_strike(node)
        self._nodes.quarantine.strike(node, epoch)
        if last and (refusal := self.request_swap(node, epoch, cause, urgent=True)):
            self._journal.say(
                "warning", f"node {node} is not replaced, although {cause}: {refusal}"
            )

    # ------------------------------------------------------------------ the phases

    def _advance(self) -> None:
        """Run the method of the phase until the phase stays, but through each phase only once."""
        handlers = {
            Phase.RECOVERING: self._recovering,
            Phase.GATHERING: self._gathering,
            Phase.FORMING: self._forming,
            Phase.STARTING: self._starting,
            Phase.RUNNING: self._running,
            Phase.STOPPING: self._stopping,
            Phase.PAUSING: self._pausing,
            Phase.SAVING: self._saving,
        }
        self._nodes.roster.stuck = self._nodes.quarantine.stuck
        for _ in handlers:
            self._apply(self._broken.watch(self._phase))
            if not self.hard.ending:
                self._apply(self._resets.watch(self._phase))
            before = self._phase
            if before is Phase.FINISHED:
                return
            self._status.awaited = None
            handlers[before]()
            if self._phase is before:
                return

    def _recovering(self) -> None:
        """A new coordinator process learns where the nodes stand."""
        if unheard := set(self._nodes.roster.unheard()) & set(self.members):
            self._await_reports(unheard)
            return
        hard = self.hard
        trouble = self._trouble(started=False)
        here = [report for report in self.member_reports() if report.epoch == hard.epoch]
        started = sum(map(self._nodes.has_started, here))
        if hard.judged_epoch == hard.epoch:
            self._enter(Event.BROKEN, "the ranks are being restarted; the coordinator is new")
        elif trouble or hard.giving_up:
            self._break(trouble)
        elif hard.leaving:
            self._enter(Event.PAUSE, "the ranks pause for a swap; the coordinator is new")
        elif started == self._nodes.size:
            self._enter(Event.ALL_RUN, "every node runs on; the coordinator is new")
        elif started and len(here) == self._nodes.size:
            self._enter(Event.SOME_RUN, "the ranks have started; the coordinator is new")
        else:
            # Nobody can tell how far the ranks have come in finding each other.
            self._enter(Event.BROKEN, "the coordinator died while the ranks were being started")

    def _gathering(self) -> None:
        """No rank is alive: wait until each node rank has a node, then grant a generation."""
        if resize := self._resizing.gather():
            self._apply(*resize)
            return
        self._kept_ranks.follow_parking()
        self._nodes.places = self.hard.formation.places if self.hard.formation else ()
        if self.hard.ending:
            self._apply(self._last_save.from_memory())
            return
        missing = self._placement.find_missing()
        if self._placement.vacancies and self._last_save.lacks_only_checkpoint:
            self._apply(self._last_save.finish_without_node())
        elif missing:
            self._await_nodes(missing)
        elif unheard := self._placement.unheard_survivors():
            self._await_reports(unheard)
        elif not self._in_place.stopped(self._nodes.roster, self.hard.epoch):
            self._apply(Stay("waiting for the nodes to have no rank alive"))
        elif not (self._checkpoints.publishing or self._retry.running):
            delay = self._links.before_start() or self._outages.before_start()
            self._apply(delay or self._memory.before_start() or Grant())

    def _await_nodes(self, missing: Collection[int]) -> None:
        """Wait for the ``missing`` nodes or for spares, unless none can come."""
        placement = self._placement
        if give_up := placement.without_waiting():
            self._apply(give_up)
            if self._phase is Phase.GATHERING:
                self._gathering()  # the job is ending now, so this begins its last save
            return
        if has_broken_node := bool(placement.unreplaced_broken()):
            # The save needs the ranks to be gone.
            self._in_place.cancel("no spare was available for a node with broken hardware")
        handover = None
        if placement.vacancies:
            handover = self._handovers.during_vacancy(has_broken_node=has_broken_node)
        self._apply(handover or placement.wait_for(missing))

    def _forming(self) -> None:
        """The generation's store and restore plan are being made."""
        if trouble := self._trouble(started=False):
            self._break(trouble)
        elif self.hard.stop_cause:
            self._enter(Event.STOP_ASKED, f"stopping before the start: {self.hard.stop_cause}")

    def _starting(self) -> None:
        """The ranks start; what fails here counts like any failure."""
        if trouble := self._trouble(started=False):
            self._break(trouble)
        elif restart := self._kept_ranks.check_warm_ranks():
            self._apply(restart)
        elif all(map(self._nodes.has_started, self.member_reports())):
            self._enter(Event.ALL_RUN, f"generation {self.hard.epoch} runs")
        elif self.hard.stop_cause:
            self._apply(self._stops.during_start(cut_off=self._links.suspect() is not None))
        else:
            self._overdue.follow_start()
            self._apply(self._kept_ranks.check_start() or self._links.check_start())

    def _running(self) -> None:
        """The ranks train, until they fail or end, or something planned pauses them."""
        trouble = self._trouble(started=True)
        finished = self._nodes.finished()
        self._failures.close_incident()
        self._outages.watch_training()
        self._failures.watch_trials(finished=finished and not trouble)
        self._apply(self._replays.watch(finished=finished and not trouble))
        if trouble:
            self._last_save.interrupted(finished=finished)
            self._break(trouble)
        elif restart := self._kept_ranks.check_warm_ranks():
            self._apply(restart)
        elif finished:
            # This comes before a stop request, for which there is nothing left to stop.
            self._apply(self._last_save.finish())
        elif self.hard.stop_cause:
            self._enter(Event.STOP_ASKED, f"stopping: {self.hard.stop_cause}")
        elif planned := self._memory.end_snapshots() or self._swaps.follow_move():
            self._apply(planned)
        else:
            self._last_save.save_early(Phase.RUNNING)
            self._checkpoints.follow(Phase.RUNNING)
            self._apply(self._resizing.pause_to_grow())

    def _pausing(self) -> None:
        """The ranks take a snapshot at a common step, for a drain, swap, resize or stop."""
        if timeout := self._resizing.check_exit(self._clock.grace_ticks):
            self._apply(timeout)
        elif trouble := self._trouble(started=True):
            if not self._pauses.awaits_script():
                self._break(trouble)
        elif ended := self._pauses.call_off():
            self._apply(ended)
        elif pauses_to_swap(self._phase, self.hard):
            self._apply(self._kept_ranks.check_warm_ranks() or self._pauses.follow())
        else:
            self._apply(self._pauses.follow())

    def _stopping(self) -> None:
        """Every present node ends its ranks; only then may anything new begin."""
        roster = self._nodes.roster
        has_incident = self._nodes.places and self.hard.incident is not None
        if has_incident and (give_up := self._failures.hear_more(self._trouble(started=False))):
            self._apply(give_up)
            return
        self._kept_ranks.follow_parking()
        parked = self._in_place.parking is not None
        # A new coordinator must know its spares before it judges a replay.
        if self.hard.replay.heard is not None and (unheard := roster.unheard()):
            self._apply(Stay(awaited=self._awaited_reports(unheard)))
        elif self._in_place.stopped(roster, self.hard.epoch):
            self._judge()
            if self._phase is Phase.STOPPING:
                self._enter(Event.ALL_STOPPED, "no rank trains" if parked else "no rank is alive")
        elif not parked and roster.snapshots_final(self.hard.epoch):
            # Every failure is known.  If they end the job, its save need not wait for the exits.
            self._judge()
            if self._phase is Phase.STOPPING and self._handovers.next_is_last:
                self._enter(Event.ALL_STOPPED, "the killed ranks can't write any more")

    def _saving(self) -> None:
        """A handover is written, or the step at which the ranks have paused."""
        self._apply(self._handovers.follow())

    def _await_reports(self, unheard: Collection[int]) -> None:
        reason = "the coordinator is new and waits for the nodes' reports"
        self._apply(Stay(reason, self._awaited_reports(unheard)))

    def _awaited_reports(self, unheard: Collection[int]) -> Awaited:
        what = f"{name_nodes(unheard)} to report to the new coordinator"
        return Awaited(what, self._nodes.roster.return_ticks(unheard), "detection.node_lease_s")

    # ------------------------------------------------------------------ forming and breaking

    def _apply(self, *decisions: Decision | None) -> None:
        """Carry out what the rules have decided."""
        for decision in filter(None, decisions):
            match decision:
                case Stay():
                    self._status.stay(self._phase, decision)
                case Enter(event, reason):
                    self._enter(event, reason)
                case Grant():
                    self._grant()
                case Replace():
                    self._apply(self._swaps.plan(self._phase, decision))
                case Restart():
                    self._restart(decision)
                case HandOver():
                    self._hand_over(decision)
                case HandoverFailed(version, why):
                    self._apply(self._handovers.failed(version, why))
                    self._apply(self._resizing.handover_failed(version, why))
                case AskStop(cause, noticed):
                    self._apply(self._stops.ask(self._phase, cause, noticed=noticed))
                case GiveUp():
                    self._apply(self._stops.give_up(decision))
                case End(exit_code, reason):
                    self._end(exit_code, reason)
                case _:
                    assert_never(decision)

    def _enter(self, event: Event, reason: str) -> None:
        before = self._phase
        self._phase = after(before, event)
        self._resizing.entered(before, event)
        self._size_trials.entered(self._phase)
        self._final.entered(before, self._phase)
        self._in_place.entered(event)
        self._pauses.entered()
        self._swaps.entered(self._phase)
        self._placement.vacancies = 0
        if self._phase in (Phase.STOPPING, Phase.GATHERING):
            self._commit.abort()
            script = self.hard.script.after(self.hard.epoch, self.member_reports())
            self._journal.update(script=script)
        self._status.explain(self._phase, reason)

    def _grant(self) -> None:
        """Give the next generation its number and its members, and ask for its plan."""
        nodes = self._nodes
        self._final.reset()
        self._links.granted()
        self._outages.granted()
        generation = nodes.next_generation()
        members = nodes.roster.reports(self._placement.choose(generation))
        nodes.places = places_of(members)
        self._journal.hard = inherit_incident(self.hard, nodes.roster.present())
        self._memory.choose_level(generation, members)
        base = nodes.committed.newest
        self._journal.update(epoch=generation, formation=None, base=base, stop_step=-1)
        reason = f"all {nodes.size} nodes are there: starting generation {generation}"
        self._enter(Event.COMPLETE, reason)
        self._journal.emit(self._placement.request_plan())

    def _start(self, formation: Formation) -> None:
        """The generation is planned, so its ranks are told to start."""
        generation = self.hard.epoch
        step = formation.restore.version.step if formation.restore.version else 0
        self._resizing.announce(formation)
        self._journal.hard = saving.formed(self.hard, formation, self._nodes.reached_step, step)
        self._nodes.resume_from(step)
        self._in_place.formed()
        self._checkpoints.resume_from(VersionId(generation, step))
        self._enter(Event.FORMED, f"generation {generation}: {formation.restore.reason}")

    def _hand_over(self, handover: HandOver) -> None:
        """A handover is a generation without ranks, so that it has a fence of its own."""
        generation = handover.request.epoch
        self._journal.update(epoch=generation, judged_epoch=generation, formation=None)
        self._nodes.places = ()
        self._enter(handover.event, "saving the newest snapshot that the nodes can complete")
        self._journal.emit(handover.request)

    def _trouble(self, *, started: bool) -> Trouble:
        return self._size_trials.classify(self._nodes.trouble(started=started))

    def _break(self, trouble: Trouble) -> None:
        """End the generation because of ``trouble``.  If the job goes on, ranks may park."""
        before = self._phase
        self._size_trials.pin(trouble)
        if decision := self._failures.count(before, trouble):
            self._apply(decision)
            return
        self._enter(Event.BROKEN, trouble.describe(self._nodes.places))
        all_alive = not trouble.nodes and all(r.can_park for r in self.member_reports())
        self._in_place.failed(self.hard, before, self.counted_step, all_alive=all_alive)

    def _judge(self) -> None:
        trouble = self._trouble(started=False)
        self._size_trials.pin(trouble)
        self._apply(self._failures.judge(trouble))

    def _restart(self, restart: Restart) -> None:
        """End the generation on purpose."""
        self._enter(Event.BROKEN, self._swaps.record_restart(restart))
        if restart.move is not None and self.hard.formation is not None:
            self._in_place.begin_move(restart.move, self.hard.formation, self.hard.stop_step)

    def _end(self, exit_code: int, reason: str) -> None:
        self._commit.abort()
        self._journal.update(requeues=requeues.counted(self.hard))
        exit_code, reason = requeues.final_end(self.hard, exit_code, reason)
        if not exit_code and self._last_save.has_stopped_learning:
            exit_code = EXIT_FAILED
        reason += saving.timeout_cost(self.hard, self._nodes.reached_step)
        self._journal.update(ended=exit_code, end_reason=reason)
        self._enter(Event.OVER, reason)
        self._journal.emit(EndJob(exit_code, reason))
