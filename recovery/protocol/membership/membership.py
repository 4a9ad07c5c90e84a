"""The job coordinator's state machine: which nodes run, in which epoch, and when the job ends.

It manages one replica group with a fixed number of nodes, plus spares; ``elastic.py`` extends it
to a number that changes.

* An **epoch** is one generation of ranks.  It is granted when every node rank has a node and no
  rank is alive.  It is persisted in ``hard`` before any message names it, so a crash cannot grant
  it twice (unless the disk refuses the write).  Nodes with a node rank are **members**.
* Each node is sent its whole :class:`Directive` until its report shows that it complied, so
  messages may be lost or duplicated.
* The nodes' state is known only from their reports.  A restarted coordinator waits for the reports
  and continues from them.  If all nodes run the epoch in ``hard``, training is not disturbed.
* A checkpoint is published with the epoch as its **fence**, and the next epoch is not granted
  until the publication is answered.  No manifest can therefore appear under an old fence.
* Failures are consecutive if they recur at one step or before a new snapshot is committed.  More
  than ``max_restarts`` of them end the job, as does an error that no restart can fix.  The newest
  snapshot is saved first; ``grace_ticks`` limit that only after a stop request.
* A job that ends without all of its ranks saves through a **handover** (``handover.py``).
* The last save begins once the snapshots are final, although ranks may still be exiting.
* Once the ranks of an epoch are gone, :class:`Quarantine` decides whether a node is to blame.  A
  quarantined node loses its node rank to a spare, and may serve as a **donor** of its snapshots.
* A new member that can't reach a node whose snapshots it needs (``cuts.py``) gives way to another
  spare.  Without one, a handover brings it the state.  If its ranks fail then, the job waits.
* A step that failed because of its numbers or its batch is judged by :class:`ReplayRules` instead.
* A stop, a swap and a resize begin with a **pause**: the ranks agree on a step boundary and take a
  snapshot there.  ``pause.py`` limits the wait for it.
* With ``drain_ticks`` >= 0, SIGTERM at a node asks for the same swap after that delay, and the node
  is dismissed once its snapshots are superseded.  Without a spare, the job is saved and stops.
* Snapshots give memory back in steps (``step_down.py``).  After the last one, all later epochs run
  without them: the ranks publish checkpoints, and :meth:`Membership.discovered` is told of those.
* If every failed rank is still alive, stopping begins as :class:`Parking`.  Parked ranks count as
  gone, and the next epoch runs in them if its plan allows.  Any obstacle leads to an ordinary stop.
* With ``in_place``, the survivors of a failure park too, and only the other ranks get new
  processes.  A swap or drain then begins as a :class:`Move`, while the ranks still train.
  With ``warm_spares`` too, idle spares run the script beforehand (``warm_spares.py``).

:class:`InPlace` owns the state of parking and moves, and :class:`FinalSave` that of the last
checkpoint and of handovers.  Neither changes ``hard`` or the phase.
Only :meth:`Membership._enter` changes the phase, along ``transitions.TRANSITIONS``.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import asdict, replace

from ftrain.comms.protocol.messages import (
    Directive,
    Formation,
    MeasuredRates,
    MemoryLevel,
    NodeGone,
    NodePlace,
    NodeReport,
    NodeState,
    Notice,
    Order,
    Park,
    Repair,
    Skip,
    StopRequest,
    VersionId,
)
from ftrain.comms.protocol.ready import Address, Ready
from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.membership import phase_waits, saving, step_down
from ftrain.recovery.protocol.membership.blame import faults_of, lost_a_peer
from ftrain.recovery.protocol.membership.cuts import CUT_S, Cuts, Link
from ftrain.recovery.protocol.membership.directives import (
    Addresses,
    Outbox,
    directive_of,
    for_leavers,
    for_spares,
    with_health_check,
)
from ftrain.recovery.protocol.membership.drain import DRAIN_SIGNAL, Drains, is_dispensable
from ftrain.recovery.protocol.membership.effects import (
    Announce,
    Discard,
    EndJob,
    Form,
    Handover,
    Obstacle,
)
from ftrain.recovery.protocol.membership.flush import CheckpointCommit, due
from ftrain.recovery.protocol.membership.handover import TRIES, holders_of
from ftrain.recovery.protocol.membership.leadership import HostProbe
from ftrain.recovery.protocol.membership.node_ranks import (
    describe_changes,
    vacant_node_ranks,
)
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.pause import PauseClock, has_paused
from ftrain.recovery.protocol.membership.quarantine import Quarantine, Quarantined, QuarantinePolicy
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    EXIT_FORCED,
    MembershipHard,
    StepDown,
    begin_incident,
    close_incident,
    count_failure,
    count_trouble,
    describe_failures,
    end_for_replay,
    end_on_purpose,
    follow_ruling,
    grant_new_start,
    hopeless_start,
    inherit_incident,
    judge_own_checkpoint,
    with_new_count,
)
from ftrain.recovery.protocol.membership.replay import (
    Action,
    Nodes,
    ReplayRules,
    ReplayState,
    Rewind,
    Ruling,
)
from ftrain.recovery.protocol.membership.roster import (
    AT_REST,
    Disconnected,
    Roster,
    Trouble,
    is_at_rest,
    name_nodes,
    name_some,
    places_of,
)
from ftrain.recovery.protocol.membership.transitions import Event, Phase, after
from ftrain.recovery.protocol.membership.warm_spares import for_idle_spare

_WRITE_PAUSE_TICKS = 10  # before the end of the run is tried to be written again
_STALL_SHOWN_S = 3.0  # a transfer that advances reports more often
_RUNS = (NodeState.RUNNING, NodeState.DONE)
_Told = list[tuple[NodeReport, Directive]]
_Awaited = tuple[str, float, str]  # what, the ticks until the deadline, and its setting


class Membership:
    """The membership machine of one replica group of ``nodes`` nodes; ``spares`` more wait.

    ``launch`` names one ``ftrain launch``: equal in all coordinator processes of it, different in
    every other (the modification time of job.json serves).  What ``hard`` says besides the epoch
    and the newest durable version is forgotten when it belongs to another launch.
    ``now_ticks`` is the time of this process's start, on a clock that they all share.
    ``skips``, ``rewinds`` and ``stepped_down`` are those of earlier launches.

    Receives :class:`NodeReport`, :class:`NodeGone` and :class:`StopRequest`; sends a
    :class:`Directive` to node numbers; its effects are :class:`Form`, :class:`PlanHandover`,
    :class:`Publish`, :class:`Discard`, :class:`Incident`, :class:`Announce`, :class:`EndJob`.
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
    ) -> None:
        self._nodes = nodes
        self._max_restarts = max_restarts
        self._resend_ticks = resend_ticks
        self._clock = PauseClock(grace_ticks, tick_s)
        self._roster = Roster(nodes + spares, lease_ticks)
        self._cuts = Cuts(self._roster, tick_s)
        self._hard = MembershipHard.of_launch(hard, launch)
        if self._hard is not hard:
            earlier = ReplayState(skips=tuple(sorted(skips)), rewinds=rewinds)
            self._hard = replace(self._hard, replay=earlier, step_down=stepped_down)
        self._replays, self._stored = replays, hard
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []
        self._addresses = Addresses()
        self._outbox = Outbox(resend_ticks)
        self._reason = ""
        self._awaited: _Awaited | None = None  # the nodes that the current phase waits for
        self._committed = saving.Committed()
        self._reached = 0  # highest boundary of any rank since the last formation
        self._kept = 0  # ... of which a rank set out to keep the version
        self._asked = 0  # ... of which the script has requested a checkpoint
        self._short_at = -1  # the boundary after which the ranks save before their snapshots end
        self._checkpoint = CheckpointCommit(flush_ticks, flush_margin, self._emit)
        self._checkpoint.full_copies = full_copies
        self._final = saving.FinalSave(self._committed, enabled=save_at_end)
        self._wait_ticks = 0  # before forming again after a formation could not be made
        policy = quarantine or QuarantinePolicy()
        self._quarantine = Quarantine(
            policy, self._hard.quarantine, now_ticks, lambda notice: self._emit(Announce(notice))
        )
        self._drains, self._drain_ticks = Drains(drain_ticks >= 0), drain_ticks
        self._blames_nodes = spares > 0 and policy.failures_max > 0
        self._need_reset: set[int] = set()  # nodes whose newest report says so
        self._vacancies = self._vacant_ticks = 0  # node ranks for which no node is in sight
        resumed = self._hard.formations > 0
        self._in_place = InPlace(policy, enabled=in_place, resumed=resumed, warm_spares=warm_spares)
        formation = self._hard.formation
        self._phase = Phase.RECOVERING if formation else Phase.GATHERING
        self._places: tuple[NodePlace, ...] = formation.places if formation else ()
        if self._hard.ended >= 0:
            self._phase = Phase.FINISHED
            self._emit(EndJob(self._hard.ended, self._hard.end_reason))

    @property
    def phase(self) -> Phase:
        """What the coordinator is busy with."""
        return self._phase

    @property
    def reason(self) -> str:
        """Why it is in that phase, or what it waits for, in words."""
        return self._reason

    @property
    def hard(self) -> MembershipHard:
        """The newest hard state (persisted once :meth:`ready` was taken and done)."""
        return self._hard

    @property
    def members(self) -> tuple[int, ...]:
        """The nodes of the present formation, or else of the last one, in rank order."""
        granted = tuple(place.node for place in self._places)
        return granted or self._hard.seats or tuple(range(self._nodes))

    @property
    def reports(self) -> tuple[NodeReport, ...]:
        """Newest report of each node that was heard of, by node; spares too."""
        return self._roster.reports()

    @property
    def counted_step(self) -> int:
        """The optimizer steps of a script that runs no Session loop; else -1."""
        current = (r for r in self.member_reports() if r.epoch == self._hard.epoch)
        return max((report.counted_step for report in current), default=-1)

    @property
    def spares(self) -> list[int]:
        """The nodes that could take a member's place now."""
        return self._quarantine.spares(self._staying(), self.members)

    def absence(self, node: int) -> str:
        """Why a node does not count as present, such as "was lost: …"; "" if it is present."""
        return self._roster.absence(node)

    def member_reports(self) -> tuple[NodeReport, ...]:
        """Newest report of each member that was heard of, in rank order."""
        return self._roster.reports(self.members)

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._roster.tick()
        self._wait_ticks = max(0, self._wait_ticks - 1)
        self._checkpoint.tick(self._reached, self._all_done)
        self._serve_awaited()
        if self._checkpoint.request.waits is not None and self._can_save(kept=True):
            self.request_flush(kept=True)
        self._outbox.tick()
        self._in_place.tick()
        self._final.handover.tick()
        ending = self._phase is Phase.PAUSING or (self._hard.giving_up and self._hard.ended < 0)
        self._clock.paused_ticks += self._phase is Phase.PAUSING
        if ending and self._hard.stop_cause:
            self._clock.stop_ticks += 1
            if self._clock.left_ticks < 0 and self._hard.giving_up:
                why = "what memory holds could not be saved within launch.stop_grace_s"
                self._end(*self._final.end_unsaved(self._hard, why))
        self._watch_nodes()
        self._watch_drains()
        self._watch_links()
        self._advance()

    def receive(self, message: object) -> None:
        """A node's report, a notice of a node's end, or a stop request."""
        self.receive_all([message])

    def receive_all(self, messages: Iterable[object]) -> None:
        """Several messages, and then one decision, whose cost is linear in the nodes."""
        for message in messages:
            if isinstance(message, NodeReport):
                self._hear(message)
            elif isinstance(message, NodeGone):
                self._hear_gone(message)
            elif isinstance(message, Disconnected):
                self._roster.disconnected(message.node)
            elif isinstance(message, HostProbe):
                self._roster.probed(message)
            elif isinstance(message, StopRequest):
                self._ask_stop(message.cause)
        self._advance()

    def formed(self, epoch: int, formation: Formation | Obstacle) -> None:
        """Answer to :class:`Form`."""
        if self._phase is not Phase.FORMING or epoch != self._hard.epoch:
            return  # overtaken by a failure
        if isinstance(formation, Obstacle) and formation.lasting:
            self._end(EXIT_FAILED, formation.why)
        elif isinstance(formation, Obstacle):
            why = f"no new generation can begin: {formation.why}"
            self._hard = count_failure(self._hard, self._committed.newest, self._reached, why)
            if self._hard.failures_in_row > self._max_restarts:
                self._give_up(Event.NOT_FORMED, EXIT_FAILED, why)
            else:
                self._wait_ticks = self._resend_ticks
                self._enter(Event.NOT_FORMED, why)
        else:
            step = formation.restore.version.step if formation.restore.version else 0
            self._hard = saving.formed(self._hard, formation, self._reached, step)
            self._reached = self._kept = self._asked = step
            self._in_place.formed()
            self._checkpoint.request.renew(VersionId(epoch, step))
            self._enter(Event.FORMED, f"generation {epoch}: {formation.restore.reason}")
        self._advance()

    def planned(self, epoch: int, handover: Handover | Obstacle) -> None:
        """Answer to :class:`PlanHandover`."""
        if self._phase is not Phase.SAVING or epoch != self._hard.epoch:
            return
        if isinstance(handover, Obstacle) and handover.lasting and self._hard.ending:
            self._end(*self._final.end_unsaved(self._hard, handover.why))
        elif isinstance(handover, Obstacle):
            self._handover_failed(None, handover.why)
        elif handover.version is None:
            self._hard = replace(self._hard, durable=handover.checkpoint)
            retry_ticks = self._final.nothing_to_write(self._hard, handover.missing)
            self._wait_ticks = retry_ticks or self._wait_ticks
            self._enter(Event.SAVED, "no newer snapshot can be saved")
        else:
            self._hard = replace(self._hard, durable=self._hard.durable or handover.checkpoint)
            self._final.assign(handover.tasks)
            self._explain(f"saving {handover.reason}")
            self._aim_at(handover.version)
        self._advance()

    def published(self, fence: int, version: VersionId, rescued: bool = False) -> None:
        """Answer to :class:`Publish`: done.  ``rescued``: not where the same command would look."""
        asked = self._checkpoint.publishing
        if asked is None or (fence, version) != (asked.fence, asked.version):
            return
        if version in self._committed.withdrawn:  # meanwhile
            self.publish_failed(f"step {version.step} was withdrawn")
            return
        self._checkpoint.published(version)
        self._final.published()
        self._hard = replace(self._hard, durable=version)
        if not rescued:
            data: dict[str, object] = {"step": version.step, "fence": fence}
            self._say("info", f"step {version.step} is checkpointed", data)
        self._advance()

    def checkpoints_lost(self) -> None:
        """All checkpoints so far are gone, so another is needed at once."""
        self._hard = replace(self._hard, durable=None)
        self.request_flush(kept=True)

    def publish_failed(self, why: str, incomplete: bool = False) -> None:
        """Answer to :class:`Publish`: it could not be done, and nothing appeared."""
        self._checkpoint.publish_failed(why, incomplete=incomplete)
        self._retry_flush(why)
        self._advance()

    def discovered(self, version: VersionId) -> None:
        """Ranks without snapshots have published ``version``, which counts as progress."""
        if version.epoch == self._hard.epoch:
            self._committed.newest = max(version, self._committed.newest or version)
            self._hard = replace(self._hard, durable=max(version, self._hard.durable or version))
            self._hard = step_down.with_checkpoint(self._hard)

    def measured(self, rates: MeasuredRates) -> None:
        """Store the rates, for this launch's next coordinator too."""
        self._hard = replace(self._hard, rates=rates)

    def expect_save(self, save_s: float) -> None:
        """A stop needs this long once its step has ended, so it keeps that much of its time."""
        self._clock.save_ticks = math.ceil(save_s / self._clock.tick_s)

    def extend_stop(self, left_s: float) -> None:
        """The stop under way has this much time left, even if its grace period ends before."""
        self._clock.allow(round(left_s / self._clock.tick_s))

    def request_flush(self, every: int = 0, *, kept: bool = False) -> None:
        """Ask for a durable version, or (``every`` > 0) one of the next boundary that it divides.
        Unless the wish is ``kept`` until then, it counts only if nothing is being written."""
        at = VersionId(self._hard.epoch, max(self._reached, self._asked))
        if self._can_save(kept=kept):
            self._checkpoint.begin(at, requested=kept)
            self._aim_ahead(0 if every else self._checkpoint.margin, every)
            self._advance()
        elif kept:
            self._checkpoint.request.waits = at

    def request_step(self, step: int) -> None:
        """The script wants a checkpoint of ``step`` or later, perhaps before a report shows it."""
        self._asked = max(self._asked, step)
        self.request_flush(kept=True)

    def keep_snapshot(self, version: VersionId) -> None:
        """Checkpoint this very snapshot, which the ranks wait for before they replace it."""
        if self._phase in (Phase.RECOVERING, Phase.STARTING, Phase.RUNNING):
            self._checkpoint.awaited = version
            self._serve_awaited()

    def _serve_awaited(self) -> None:
        checkpoint, durable = self._checkpoint, self._hard.durable
        if (version := checkpoint.awaited) is None:
            return
        replaced = (newest := self._committed.newest) is not None and newest.step > version.step
        if replaced or (durable is not None and durable.step >= version.step):
            checkpoint.awaited = None
            return
        if checkpoint.round is not None and checkpoint.round.target.step > version.step:
            checkpoint.round = None  # that step can't come first
        if self._can_save(kept=True):
            self.request_flush(kept=True)

    def checkpoint_due(self) -> None:
        """The interval is over.  A recovery only delays the checkpoint; one under way counts."""
        if self._checkpoint.busy(self._reached, preempt=True):
            return
        busy = step_down.slots_are_busy(self._hard, self.member_reports(), self._committed.newest)
        if not (busy and self._save_newest()):  # a newer snapshot would have to wait for a slot
            self.request_flush(kept=True)

    def _save_newest(self) -> bool:
        """Checkpoint the snapshot that the nodes hold now; False if that is not possible."""
        newest, durable = self._committed.newest, self._hard.durable
        if newest is None or newest.epoch != self._hard.epoch or not self._can_save(kept=True):
            return False
        if not newest.step or (durable is not None and durable >= newest):
            return False
        self._checkpoint.begin(newest, requested=True)
        self._aim_at(newest, self._checkpoint.margin)
        return True

    def request_swap(
        self, node: int, epoch: int, cause: str, *, urgent: bool = False, hung: bool = False
    ) -> str:
        """Replace a node of ``epoch`` that is slow or badly connected with a spare.

        Returns "" if the swap begins, else why not.  The restart does not count as a failure.
        ``urgent``: the node must not train on while its spare gets ready.
        ``hung``: the ranks can't end their step, so there is no pause.
        """
        if epoch != self._hard.epoch:
            return f"generation {epoch} is over"
        if self._phase not in (Phase.STARTING, Phase.RUNNING) and not self._pauses_to_move:
            return f"the job is {self._phase.value}"
        if node not in self.members:
            return f"node {node} has no ranks"
        if self._any_done():
            return "the job is finishing"
        moving = self._in_place.move is not None or self._pauses_to_move
        taken = {*self._next_seats()} - {*self.members} if moving else set()
        present, refusal = [r for r in self._staying() if r.node not in taken], ""
        if not (moving and self._quarantine.entry(node)):
            refusal = self._quarantine.swap_requested(node, epoch, cause, present, self.members)
        if not refusal:
            trouble = Trouble(nodes=((node, f"was replaced: {cause}"),))
            if hung:
                self._begin_swap(trouble, "the ranks could not reach a step boundary")
            else:
                self._plan_move(trouble, -1 if urgent else self._quarantine.policy.spare_ticks)
            self._advance()
        return refusal

    def strike(self, node: int, epoch: int, cause: str) -> None:
        """Count a fault that the ranks have repaired; after its last one the node is replaced."""
        last = self._quarantine.on_last_strike(node)
        self._quarantine.strike(node, epoch)
        if last:
            self.request_swap(node, epoch, cause, urgent=True)

    def _can_save(self, *, kept: bool) -> bool:
        busy = self._checkpoint.busy(self._reached, preempt=kept)
        idle = self._phase is Phase.RUNNING and not (busy or self._wait_ticks)
        return idle and self._hard.snapshots and self.counted_step < 0 and not self._all_done()

    def ready(self) -> Ready[MembershipHard]:
        """What has to be done now."""
        self._direct()
        if self._hard.quarantine is not self._quarantine.state:
            self._hard = replace(self._hard, quarantine=self._quarantine.state)
        hard = self._hard if self._hard != self._stored else None
        self._stored = self._hard
        ready = Ready(hard, tuple(self._messages), tuple(self._effects))
        self._messages, self._effects = [], []
        return ready

    # ------------------------------------------------------------------ what is heard

    def _hear(self, report: NodeReport) -> None:
        # An ending job has no time to spare, and does not wait for exits anyway.
        if self._roster.exit_advanced(report) and not self._hard.ending:
            self._quarantine.exit_advanced(report.node)
            self._in_place.exit_advanced()
        if not self._roster.accept(report):
            return
        self._committed.hear(report)
        (self._need_reset.add if report.needs_reset else self._need_reset.discard)(report.node)
        if self._hard.durable in self._committed.withdrawn:  # whoever published it deletes it
            self._hard = replace(self._hard, durable=None)
        if report.epoch == self._hard.epoch:
            self._reached = max(self._reached, report.step_max)
            self._kept = max(self._kept, report.kept_max)
        self._checkpoint.hear(report)
        if signals := self._drains.stop_signals(report):
            self._ask_stop(f"{signals[0]} at node {report.node}")
        self._hear_memory(report)

    def _hear_memory(self, report: NodeReport) -> None:
        before = self._hard.memory
        self._hard, warning = step_down.hear(self._hard, report)
        if warning:
            self._say("warning", warning, {"epoch": self._hard.epoch})
        lost_parity = self._hard.memory <= MemoryLevel.NO_PARITY < before
        if lost_parity and self._final.enabled and report.memory.short and not report.memory.killed:
            self._save_newest()

    def _end_snapshots(self) -> bool:
        """Have the ranks write their live state, and then restart them without snapshots.

        Ranks that take no further step may be saving their result, and are left alone.
        Returns whether the restart has begun.
        """
        hard = self._hard
        if not step_down.ends_snapshots(hard) or self._any_done():
            return False
        if self._short_at < 0 and self._can_save(kept=True):
            self._short_at = self._reached
            self._checkpoint.begin(VersionId(hard.epoch, self._reached), requested=True)
            self._aim_ahead(self._checkpoint.margin, 0)
        saved = hard.durable.step if hard.durable is not None else 0
        if not 0 <= self._short_at < saved < self._reached:
            return False
        node = min(self.member_reports(), key=lambda report: report.memory.level).node
        why = "ran short of memory"
        self._begin_swap(Trouble(nodes=((node, why),)), f"node {node} {why}")
        return True

    def _hear_gone(self, gone: NodeGone) -> None:
        """Record an agent's end, unless a successor has ranks: new coordinators hear old news."""
        if not any(p.node == gone.node and p.incarnation > gone.incarnation for p in self._places):
            self._roster.gone(gone)

    def _ask_stop(self, cause: str) -> None:
        if self._phase is Phase.FINISHED:
            return
        if cause.startswith("force"):
            self._end(EXIT_FORCED, f"stopped by force: {cause}")
        elif not self._hard.stop_cause:
            self._hard = replace(self._hard, stop_cause=cause)
            self._clock.stop_ticks = self._drains.waited(self.members)  # their time runs already

    # ------------------------------------------------------------------ phases

    def _enter(self, event: Event, reason: str) -> None:
        before, self._phase = self._phase, after(self._phase, event)
        self._final.entered(before, self._phase)
        self._in_place.entered(event)
        self._clock.paused_ticks = 0
        if self._hard.leaving and self._phase is Phase.STOPPING:  # a failure came during the pause
            leaving, hard = Trouble(nodes=self._hard.leaving), replace(self._hard, leaving=())
            self._hard = begin_incident(hard, leaving, self._places, self._reached)
        if self._phase in (Phase.STOPPING, Phase.GATHERING):
            self._checkpoint.abort()
            script = self._hard.script.after(self._hard.epoch, self.member_reports())
            self._hard = replace(self._hard, script=script)
        self._vacancies = 0
        self._explain(reason)

    def _explain(self, reason: str) -> None:
        if reason != self._reason:
            self._reason = reason
            self._say("phase", reason, {"phase": self._phase.value, "epoch": self._hard.epoch})

    def _await_nodes(self, what: str, left_ticks: float, key: str) -> None:
        self._awaited = what, left_ticks, key
        self._explain(f"waiting for {what}")

    def _await_reports(self, unheard: Collection[int]) -> None:
        what = f"{name_nodes(unheard)} to report to the new coordinator"
        self._awaited = what, self._roster.return_ticks(unheard), "detection.node_lease_s"

    def _emit(self, effect: object) -> None:
        self._effects.append(effect)

    def _say(self, kind: str, text: str, data: dict[str, object]) -> None:
        self._emit(Announce(Notice(kind, text, data)))

    def _end(self, exit_code: int, reason: str) -> None:
        self._checkpoint.abort()
        reason += saving.timeout_cost(self._hard, self._reached)
        self._hard = replace(self._hard, ended=exit_code, end_reason=reason)
        self._enter(Event.OVER, reason)
        self._emit(EndJob(exit_code, reason))

    def _advance(self) -> None:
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
        self._roster.stuck = self._quarantine.stuck
        for _ in handlers:  # as many phases as one input may pass through
            self._watch_resets()
            before = self._phase
            if before is Phase.FINISHED:
                return
            self._awaited = None
            handlers[before]()
            if self._phase is before:
                return

    def _recovering(self) -> None:
        """A new coordinator process learns where the nodes stand."""
        if unheard := set(self._roster.unheard()) & set(self.members):
            self._await_reports(unheard)
            self._explain("the coordinator is new and waits for the nodes' reports")
            return
        trouble = self._trouble(started=False)
        here = [r for r in self.member_reports() if r.epoch == self._hard.epoch]
        if self._hard.judged_epoch == self._hard.epoch:
            self._enter(Event.BROKEN, "the ranks are being restarted; the coordinator is new")
        elif trouble or self._hard.giving_up:
            self._break(trouble)
        elif self._hard.leaving:
            self._enter(Event.PAUSE, "the ranks pause for a swap; the coordinator is new")
        elif len(here) == self._nodes and all(r.state in _RUNS for r in here):
            self._enter(Event.ALL_RUN, "every node runs on; the coordinator is new")
        elif len(here) == self._nodes and any(r.state in _RUNS for r in here):
            self._enter(Event.SOME_RUN, "the ranks have started; the coordinator is new")
        else:
            # How far the ranks have come in finding each other nobody can tell.
            self._enter(Event.BROKEN, "the coordinator died while the ranks were being started")

    def _gathering(self) -> None:
        """No rank is alive; wait until each seat has a node, then grant the next epoch."""
        self._follow_parking()
        self._places = self._hard.formation.places if self._hard.formation else ()
        if self._hard.ending:
            self._save_from_memory()
            return
        present = self._staying()
        self._quarantine.review(present, self._hard.epoch)
        admitted = self._quarantine.admitted(present)
        expected = [*self._roster.unheard(), *self._quarantine.checking(present)]
        empty = vacant_node_ranks(self._hard.seats, self._nodes, admitted, expected)
        self._vacancies = 0 if expected else len(empty)
        if empty and self._final.final_step and not expected:
            self._save_the_end()
        elif empty:
            missing = name_some([self._why_missing(node) for node in empty], "; ")
            some = f"{len(empty)} of " if len(empty) < self._nodes else ""
            what = f"{some}{self._nodes} node{'s' * (self._nodes > 1)}: {missing}"
            self._await_nodes(what, *self._vacancy_deadline(empty))
        elif not self._in_place.stopped(self._roster, self._hard.epoch):
            self._explain("waiting for the nodes to have no rank alive")
        elif self._checkpoint.publishing is None and self._wait_ticks == 0 and self._may_start():
            self._grant()

    def _may_start(self) -> bool:
        return self._links_allow_start() and self._may_free()

    def _may_free(self) -> bool:
        """False until a job whose snapshots end has saved the newest one, or has failed to."""
        return not step_down.ends_snapshots(self._hard) or self._try_to_save()

    def _try_to_save(self) -> bool:
        """Save the newest snapshot in a handover; True once that is done, or has failed."""
        if len(self._final.handover.failed) >= TRIES:
            return True
        return not holders_of(self._unsaved(self._roster.present())) or self._hand_over()

    def _unsaved(self, reports: tuple[NodeReport, ...]) -> tuple[NodeReport, ...]:
        if self._hard.memory is not MemoryLevel.CHECKPOINTS:
            return reports
        return step_down.unsaved(reports, self._hard.durable)

    def _vacancy_deadline(self, empty: Collection[int]) -> tuple[float, str]:
        """The ticks until :meth:`_watch_nodes` ends the wait for these nodes, and the setting."""
        quarantine, policy = self._quarantine, self._quarantine.policy
        if {*empty} <= {*quarantine.checking(self._staying())}:
            return policy.health_ticks, "detection.health_timeout_s"
        limits: list[tuple[float, str]] = []
        if self._hard.formations:
            limits.append((policy.replace_ticks or math.inf, "launch.replace_timeout_s"))
        if any(quarantine.entry(report.node) for report in self._roster.present(empty)):
            limits.append((policy.spare_ticks, "detection.spare_timeout_s"))
        ticks, key = min(limits, default=(math.inf, ""))
        return ticks - self._vacant_ticks, key

    def _grant(self) -> None:
        self._final.reset()
        self._cuts.started()
        present, last = self._roster.present(), self._hard.seats
        epoch = max(self._hard.epoch, *(r.epoch for r in present)) + 1
        admitted = self._roster.reports(self._quarantine.admitted(self._staying()))
        seats = self._in_place.assign(last, self._nodes, admitted)
        able = [r.node for r in admitted if self._may_donate(r)]
        seats = self._in_place.with_warm_spares(seats, admitted, able)
        self._places = places_of(self._roster.reports(seats))
        if changes := describe_changes(last, seats):
            why = "" if last else ": the job starts with the nodes that are ready"
            self._say("info", changes + why, {"epoch": epoch})
        hard = inherit_incident(self._hard, present)
        hard, warning = step_down.recall(hard, self._roster.reports(seats))
        if warning:
            self._say("warning", warning, {"epoch": epoch})
        hard = replace(hard, snapshots=hard.snapshots and not step_down.ends_snapshots(hard))
        self._hard = replace(
            hard, epoch=epoch, formation=None, base=self._committed.newest, stop_step=-1
        )
        present = self._unsaved(present)
        self._enter(
            Event.COMPLETE, f"all {self._nodes} nodes are there: starting generation {epoch}"
        )
        seated = set(seats)
        donors = places_of(r for r in present if r.node not in seated and self._may_donate(r))
        restarts, replay = self._hard.restarts, self._hard.replay
        form = Form(epoch, self._places, present, restarts, self._reached, donors, replay)
        self._emit(self._in_place.offer(form, recovery=self._hard.incident is not None))

    def _may_donate(self, report: NodeReport) -> bool:
        reachable = report.smp_address not in ("", *self._hard.unreachable)
        return reachable and any(h.whole for h in report.held) and not self._may_leave(report)

    def _why_missing(self, node: int) -> str:
        entry = self._quarantine.entry(node)
        why = f"is quarantined ({entry.cause})" if entry else "is running its health check"
        why = "is draining" if node in self._drains.longer_than(0) else why
        return f"node {node} {self._roster.absence(node) or why}"

    def _forming(self) -> None:
        if trouble := self._trouble(started=False):
            self._break(trouble)
        elif self._hard.stop_cause:
            self._enter(Event.STOP_ASKED, f"stopping before the start: {self._hard.stop_cause}")

    def _starting(self) -> None:
        """The ranks start; what fails here counts like any failure."""
        if trouble := self._trouble(started=False):
            self._break(trouble)
        elif self._restart_after_warm_failure():
            return
        elif all(r.epoch == self._hard.epoch and r.state in _RUNS for r in self.member_reports()):
            self._enter(Event.ALL_RUN, f"generation {self._hard.epoch} runs")
        elif self._hard.stop_cause:
            self._enter(Event.STOP_ASKED, f"stopping before a step: {self._hard.stop_cause}")
        elif self._in_place.parked_too_long(self.member_reports()):
            self._enter(Event.BROKEN, "parked ranks did not exit")
        elif refusal := self._in_place.hear_refusal(self._hard.formation, self.member_reports()):
            self._hard = end_on_purpose(self._hard, self._committed.newest)
            self._enter(Event.BROKEN, refusal)
        elif (link := self._suspect_link()) and self._ends_start(link):
            self._begin_swap(Trouble(nodes=((link.node, f"can't reach node {link.peer}"),)))

    def _running(self) -> None:
        trouble = self._trouble(started=True)
        self._close_incident()
        done = self._all_done() and all(r.stopped_at < 0 for r in self.member_reports())
        self._watch_replay(finished=done and not trouble)
        if trouble:
            self._final.final_step = self._kept if done and self._final.enabled else 0
            self._break(trouble)
        elif self._restart_after_warm_failure():
            return
        elif done:
            self._finish()  # also when a stop was asked for: there is nothing left to stop
        elif self._hard.stop_cause:
            self._enter(Event.STOP_ASKED, f"stopping: {self._hard.stop_cause}")
        elif not (self._end_snapshots() or self._watch_move()):
            self._save_early()
            self._watch_flush()

    def _save_early(self) -> None:
        """Begin to write the last snapshot once every rank has sealed it."""
        flush = self._checkpoint.round
        target = self._final.early_target(self._hard, self.member_reports())
        if target is None or self._checkpoint.publishing is not None:
            return
        if self._phase is Phase.RUNNING and flush is not None and flush.target < target:
            return  # only a stop is in a hurry
        self._final.early = target
        if flush is None or flush.target != target:
            self._aim_at(target)

    @property
    def _writes_early(self) -> bool:
        flush = self._checkpoint.round
        return flush is not None and flush.target == self._final.early

    def _all_done(self) -> bool:
        return all(r.state is NodeState.DONE for r in self.member_reports())

    def _any_done(self) -> bool:
        return any(r.state is NodeState.DONE for r in self.member_reports())

    def _finish(self) -> None:
        """Every rank ended by itself: the last version goes to the durable level, then all is over.

        Without it, the same command would train the end of the run once more.
        """
        final, hard, kept = self._final, self._hard, self._kept
        assert hard.formation is not None
        if uneven := final.uneven_end(hard, self.member_reports(), kept):
            kept = self._committed.newest.step if self._committed.newest else 0
            self._checkpoint.give_up_after(kept)
        if not final.lacks_end(hard, kept):
            self._end(0, f"every rank is done{uneven}")
        elif self._checkpoint.busy(self._reached, preempt=False):
            self._watch_flush()
        elif (target := final.end_target(hard, kept)) is not None:
            if not self._wait_ticks:
                final.try_end(hard.formation, self._roster.present(), target)
                self._aim_at(target)
        elif final.end_needs_handover(hard.formation.restore, self.members, kept, self._reached):
            self._give_up(Event.BROKEN, 0, "every rank is done")
        else:
            self._end(EXIT_FAILED, saving.unsaved_end(kept, hard.complete, self._checkpoint.error))

    def _stopping(self) -> None:
        """Every present node ends its ranks; only then may anything new begin."""
        if self._places and self._hard.incident is not None:
            trouble = self._trouble(started=False)
            if losses := trouble.losses():
                self._hard = begin_incident(self._hard, losses, self._places, self._reached)
            self._hear_failed_step(trouble)
            mistakes = trouble.mistakes()
            if mistakes and not self._hard.ending:
                self._give_up(None, mistakes.exit_code, mistakes.describe(self._places))
                return
        # A new coordinator must know its spares before it judges a replay.
        unheard = self._hard.replay.heard is not None and self._roster.unheard()
        self._follow_parking()
        if unheard:
            self._await_reports(unheard)
        elif self._in_place.stopped(self._roster, self._hard.epoch):
            self._judge()
            if self._phase is Phase.STOPPING:
                parked = self._in_place.parking is not None
                self._enter(Event.ALL_STOPPED, "no rank trains" if parked else "no rank is alive")
        elif self._in_place.parking is None and self._roster.snapshots_final(self._hard.epoch):
            self._judge()  # every failure is known, and they may end the job
            if self._phase is Phase.STOPPING and self._saves_last:
                self._enter(Event.ALL_STOPPED, "the killed ranks can't write any more")

    @property
    def _saves_last(self) -> bool:
        """Whether a handover would be the job's last, after which no new ranks need memory."""
        return self._hard.ending or bool(self._final.final_step)

    def _pausing(self) -> None:
        """Agree on a boundary that no rank has passed, and let all ranks save there."""
        reports = self.member_reports()
        if trouble := self._trouble(started=True):
            self._break(trouble)
        elif self._hard.leaving and self._all_done() and all(r.stopped_at < 0 for r in reports):
            self._hard = replace(self._hard, leaving=())
            self._enter(Event.ALL_ENDED, "every rank ended before the swap")
        elif self._pauses_to_move and self._restart_after_warm_failure():
            return
        elif self._hard.leaving and all(map(has_paused, reports)):
            self._end_pause("the ranks have saved their step")
        elif self._pause_ticks() < 0 and not self._stops_saved_early:
            self._hard = replace(self._hard, timed_out_at=self._reached)
            self._in_place.cancel("no step ended in time")
            self._end_pause("no step ended in time: saving the newest snapshot")
        elif self._hard.stop_step < 0:
            self._agree_on_step(reports)
        elif self._hard.leaving:
            self._watch_flush()
        else:
            self._await_exits(reports)

    @property
    def _stops_saved_early(self) -> bool:
        """Whether a stop lacks only the ranks' exits, so that its timeout must not end the save."""
        agreed = self._hard.stop_step >= 0 and not self._hard.leaving
        return agreed and self._hard.ending and self._final.early is not None

    def _pause_ticks(self) -> float:
        """How much longer the pause waits.  Growth alone is in no hurry."""
        hard, clock, reports = self._hard, self._clock, self.member_reports()
        # Without a snapshot to fall back on, nothing is gained by giving up.
        limited = bool(hard.leaving) or self._final.saves_snapshots(hard)
        if limited and hard.stop_cause:
            return clock.for_stop(reports, self._committed.newest)
        if limited and (waited := self._drains.waited(self.members)):
            to_spare = bool(self.spares) and not hard.size.growing
            return clock.for_drain(reports, waited, to_spare=to_spare)
        return clock.for_swap(reports, self._committed.newest) if hard.leaving else math.inf

    def _agree_on_step(self, reports: tuple[NodeReport, ...]) -> None:
        if not all(r.pausing or r.state is NodeState.DONE for r in reports):
            return
        step = max(b for r in reports for b in (r.step_max, *r.boundaries))
        newest = self._committed.newest
        recent = newest is not None and newest.epoch == self._hard.epoch and newest.step >= step - 1
        if recent and self._hard.leaving and self._in_place.move is None:
            self._end_pause("the newest step is saved")  # the next one may be a long evaluation
        else:
            self._hard = replace(self._hard, stop_step=step)
            self._explain(f"all ranks stop at step {step}")

    def _end_pause(self, reason: str) -> None:
        """Stop the ranks that are left, or keep them for a move in place."""
        hard, move = self._hard, self._in_place.move
        if hard.ending or not hard.leaving:
            self._hard = replace(hard, leaving=())
            self._enter(Event.BROKEN, reason)
            return
        self._begin_swap(Trouble(), self._in_place.fallback)
        if move is not None and hard.formation is not None:
            self._in_place.begin_move(move, hard.formation, hard.stop_step)

    def _await_exits(self, reports: tuple[NodeReport, ...]) -> None:
        early = self._final.early
        if early is not None and self._checkpoint.publishing is not None:
            return
        if all(r.state is NodeState.DONE for r in reports):
            ended_at = saving.ended_at(reports, self._hard.stop_step)
        elif early is not None and self._pause_ticks() < 0:
            ended_at = early.step
        else:
            self._save_early()
            self._watch_flush()
            return
        if ended_at is None:
            self._enter(Event.BROKEN, "the ranks stopped at different steps")
        elif ended_at < 0:  # they were past their last boundary when the stop came
            self._enter(Event.ALL_ENDED, "every rank ended before it was told where to")
        elif self.counted_step >= 0:
            self._enter(Event.BROKEN, "the script has ended, and has no snapshot to save")
        else:
            self._enter(Event.ENDED, f"saving step {ended_at}")
            last = VersionId(self._hard.epoch, ended_at)
            if not (self._writes_early and last == early):
                self._aim_at(last)

    def _saving(self) -> None:
        """A handover is written, or the boundary at which the ranks have paused."""
        flush, durable, handover = self._checkpoint.round, self._hard.durable, self._final.handover
        if flush is None or self._checkpoint.publishing is not None:
            return
        paused = handover.tasks is None
        saved = (durable is not None and durable >= flush.target) if paused else handover.done
        if saved and durable is not None and self._hard.ending:
            self._end(*self._final.end_saved(self._hard, durable.step))
        elif saved and durable is not None:
            handover.failed.clear()
            self._enter(Event.SAVED, f"step {durable.step} is saved")
        elif lost := [n for n in set(self._writers) - flush.answered if self._roster.absence(n)]:
            self._retry_flush(f"node {lost[0]} {self._roster.absence(lost[0])}")
        else:
            self._watch_flush()

    # ------------------------------------------------------------------ parking

    @property
    def keeps_ranks(self) -> bool:
        """Whether ranks are parking so that others can be replaced."""
        parking = self._in_place.parking
        return parking is not None and parking.reason is not Park.ROLLBACK

    def _follow_parking(self) -> None:
        if self._in_place.parking is not None:
            staying = [r for r in self._staying() if not self._quarantine.entry(r.node)]
            self._in_place.advance(self._roster.present(), staying, ending=self._hard.ending)
        if self._in_place.parking is not None and step_down.ends_snapshots(self._hard):
            self._in_place.cancel("snapshots have given way to the job")

    def _plan_move(self, leaving: Trouble, ticks_max: int) -> None:
        """Swap nodes; with ``in_place``, once their spares are ready or after ``ticks_max``."""
        why = self._in_place.obstacle(self._hard, self._phase, self.counted_step)
        if self._pauses_to_move:
            self._hard = replace(self._hard, leaving=self._all_leaving(leaving).nodes)
        elif self._phase is not Phase.RUNNING or self.counted_step >= 0:  # nothing to save
            self._begin_swap(leaving, why)
        elif why or not self._in_place.enabled:
            self._pause_to_move(leaving, why)
        else:
            self._in_place.plan_move(leaving, ticks_max)

    @property
    def _pauses_to_move(self) -> bool:
        return self._phase is Phase.PAUSING and bool(self._hard.leaving) and not self._hard.ending

    def _all_leaving(self, more: Trouble) -> Trouble:
        move = self._in_place.move
        planned = move.leaving if move is not None else Trouble()
        return planned.joined(Trouble(nodes=self._hard.leaving)).joined(more)

    def _pause_to_move(self, leaving: Trouble, fallback: str) -> None:
        """Have the ranks save their step.  ``fallback``: why they can't be kept after that."""
        leaving = self._all_leaving(leaving)
        if fallback:
            self._in_place.cancel(fallback)
        self._hard = replace(self._hard, leaving=leaving.nodes)
        self._enter(Event.PAUSE, f"pausing at a step boundary: {leaving.describe(self._places)}")

    def _next_seats(self) -> tuple[int, ...]:
        admitted = self._roster.reports(self._quarantine.admitted(self._staying()))
        return self._in_place.assign(self.members, self._nodes, admitted)

    def _watch_move(self) -> bool:
        """Whether the planned move has begun."""
        in_place, formation = self._in_place, self._hard.formation
        leaving = in_place.lost_move(self._quarantine.state.nodes, self.members)
        if leaving and not (self._any_done() or self._roster.unheard()):
            self._plan_move(leaving, self._quarantine.policy.spare_ticks)
        if (move := in_place.move) is not None and formation is not None:
            seats, staying = self._next_seats(), self._staying()
            if seats == self.members or self._any_done():
                in_place.cancel("")
            elif (why := in_place.due_move(formation, seats, staying, self._reached)) is not None:
                self._pause_to_move(move.leaving, why)
        return self._phase is not Phase.RUNNING

    def _restart_after_warm_failure(self) -> bool:
        """Restart if a warm rank failed: ftrain's fault, so it counts against no limit or node."""
        found = self._in_place.hear_warm_failure(self._hard.epoch, self.member_reports())
        if found is None:
            return False
        node, why = found
        text = f"all ranks restart in new processes, and no spare warms up again, because {why}"
        self._say("warning", text, {"epoch": self._hard.epoch})
        if self._hard.incident is None:
            self._begin_swap(Trouble(nodes=((node, "asked for new processes"),)), why)
        else:
            self._hard = end_on_purpose(self._hard, self._committed.newest)
            self._enter(Event.BROKEN, why)
        return True

    def _warming(self, told: _Told) -> _Told:
        """``told``, with a warm-up for each spare that could take a seat."""
        usable = set(self.spares)
        trains = self._phase is Phase.RUNNING and self._hard.snapshots and self.counted_step < 0
        running = self._hard.formation if trains and not self._any_done() else None
        return [
            (r, for_idle_spare(d, r, running, self._nodes) if r.node in usable else d)
            for r, d in told
        ]

    # ------------------------------------------------------------------ failures

    def _trouble(self, *, started: bool) -> Trouble:
        parks = bool(self._hard.leaving)
        return self._roster.trouble(self._places, self._hard.epoch, started=started, parks=parks)

    def _break(self, trouble: Trouble) -> None:
        self._hard, why = grant_new_start(self._hard, self._committed.newest, trouble)
        if why:
            self._say("info", f"ftrain: {why}", {"epoch": self._hard.epoch})
            self._enter(Event.BROKEN, why)
            return
        cause = trouble.describe(self._places)
        counted = self.counted_step
        replayed, hard = self._hear_failed_step(trouble), self._hard
        if self._phase is Phase.STARTING and self._suspect_link() and not replayed:
            hard = end_on_purpose(hard, self._committed.newest)  # no fault of a node or the script
            self._quarantine.check_all(self._roster.present())
        elif not replayed:
            hard = with_new_count(hard, self.member_reports())
            hard = count_trouble(hard, self._committed.newest, self._reached, trouble, counted)
        self._hard = begin_incident(hard, trouble, self._places, max(self._reached, counted))
        mistakes = trouble.mistakes()
        may_be_excused = self._blames_nodes or hard.own_checkpoint is not None
        may_be_excused |= any(report.memory.may_give_way for report in self.member_reports())
        if hard.ending:
            self._enter(Event.BROKEN, hard.giving_up or cause)
        elif mistakes:
            self._give_up(Event.BROKEN, mistakes.exit_code, mistakes.describe(self._places))
        elif hard.failures_in_row > self._max_restarts and not may_be_excused:
            self._give_up(Event.BROKEN, EXIT_FAILED, f"{cause}: {describe_failures(hard)}")
        else:  # too many failures are then left to _judge, since a swap or a fallback may help
            before = self._phase
            self._enter(Event.BROKEN, cause)
            all_alive = not trouble.nodes and all(r.can_park for r in self.member_reports())
            self._in_place.failed(self._hard, before, counted, all_alive=all_alive)

    def _give_up(self, event: Event | None, exit_code: int, reason: str) -> None:
        """No restart helps: the job ends with ``exit_code`` once what memory holds is durable."""
        if not self._final.enabled:
            self._end(exit_code, reason)
            return
        self._hard = replace(self._hard, giving_up=reason, give_up_code=exit_code)
        if event is not None:
            self._enter(event, reason)

    def _close_incident(self) -> None:
        hard = self._hard
        if hard.incident is not None and hard.formation is not None:
            closed = close_incident(hard.incident, hard.formation, self.member_reports())
            self._emit(replace(closed, timed_out=hard.timed_out_at >= 0))
            self._hard = replace(hard, incident=None, timed_out_at=-1)

    # ------------------------------------------------------------------ replays

    def _hear_failed_step(self, trouble: Trouble) -> bool:
        """Whether the epoch ends with a step that the replay rules will judge."""
        hard = self._hard
        if self._replays is None or hard.judged_epoch == hard.epoch:
            return False
        state = self._replays.hear(hard.replay, hard.epoch, trouble.failures, self._places)
        self._hard = replace(hard, replay=state)
        return state.heard is not None

    def _watch_replay(self, *, finished: bool = False) -> None:
        """A snapshot commits only if it is sound, so one after the replayed step ends a replay."""
        hard, newest = self._hard, self._committed.newest
        if self._replays is not None and hard.replay.replay is not None:
            step = newest.step if newest is not None and newest.epoch == hard.epoch else 0
            sound = 2**63 if finished else step
            self._follow(self._replays.progress(hard.replay, sound, self._replay_nodes()))

    def _judge_failed_step(self) -> None:
        assert self._replays is not None
        self._hard = end_for_replay(self._hard, self._committed.newest)
        self._quarantine.check_all(self._staying())
        self._follow(self._replays.judge(self._hard.replay, self._replay_nodes()))

    def _replay_nodes(self) -> Nodes:
        return Nodes(self._quarantine, self._staying(), self.members)

    def _follow(self, ruling: Ruling) -> None:
        self._hard = follow_ruling(self._hard, ruling)
        for decision, text in ruling.decisions:
            if decision.action is Action.STOP:  # the job's last message has the text
                self._say("numerics", f"step {decision.step} ends the job", asdict(decision))
                self._give_up(None, EXIT_FAILED, text)
            else:
                self._say("numerics", text, asdict(decision))

    # ------------------------------------------------------------------ quarantine

    def _judge(self) -> None:
        """Every failure of the epoch is known: replace the node that is to blame, or give up."""
        hard = self._hard
        if hard.judged_epoch == hard.epoch or hard.ending:
            return
        trouble, present = self._trouble(started=False), self._staying()
        if self._hear_failed_step(trouble):
            self._judge_failed_step()
            return
        self._watch_replay()
        hard, excused = step_down.judge(self._hard)
        if not excused:
            hard, excused = judge_own_checkpoint(hard, trouble)
        unreachable = hard.unreachable if hard.row_epoch < hard.epoch else ()
        if hard.formation is not None and any(map(lost_a_peer, trouble.failures)):
            unreachable += tuple(donor.smp_address for donor in hard.formation.donors)
        self._hard = replace(hard, judged_epoch=hard.epoch, unreachable=unreachable)
        if warning := saving.no_snapshots_warning(trouble.failures):
            self._hard = step_down.lowered(self._hard, MemoryLevel.CHECKPOINTS)
            self._say("warning", warning, {"epoch": hard.epoch})
        self._quarantine.check_all(present)
        too_many = hard.failures_in_row > self._max_restarts
        reset = self._await_resets(self.members)  # that explains the failure
        blames = self._blames_nodes and not (reset or excused)
        faults = faults_of(trouble, self._places) if blames else ()
        fault = self._quarantine.blame(faults, hard.epoch, hard.row_epoch) if faults else None
        swapped = fault is not None and self._quarantine.swap_failing(
            fault, hard.epoch, present, self.members, last_chance=too_many
        )
        if reset or swapped:  # the spare gets one start in any case
            row = min(hard.failures_in_row, self._max_restarts)
            script = replace(hard.script, failed=())  # the node was the cause, and no checkpoint
            self._hard = replace(self._hard, failures_in_row=row, script=script)
        elif too_many:
            cause = trouble.describe(self._places) or hard.last_cause
            self._give_up(None, EXIT_FAILED, f"{cause}: {describe_failures(hard)}")
        elif (why := hopeless_start(hard)) and not (
            len(faults) == 1 and self._quarantine.spares(present, self.members)
        ):  # one node's environment may be broken, which a spare would fix
            self._give_up(None, EXIT_FAILED, f"{trouble.describe(self._places)}; {why}")

    def _watch_resets(self) -> None:
        """Take out the nodes whose GPUs need a reset, but never interrupt ranks that train."""
        if not self._need_reset or self._hard.ending:
            return
        if self._phase is Phase.GATHERING:
            self._await_resets(self._need_reset)
        elif self._phase is Phase.RUNNING:
            self._await_resets(self._need_reset.difference(self.members))
        elif self._phase is Phase.STARTING and not self._trouble(started=False):
            # The start does not wait for a reading, so one may arrive now.
            if any(r.epoch == self._hard.epoch and r.state in _RUNS for r in self.member_reports()):
                return
            entries = self._await_resets(self._need_reset, explain=not self._roster.unheard())
            leaving = [(e.node, f"was replaced: {e.cause}") for e in entries]
            if nodes := tuple(one for one in leaving if one[0] in self.members):
                self._plan_move(Trouble(nodes=nodes), -1)

    def _await_resets(self, nodes: Collection[int], *, explain: bool = False) -> list[Quarantined]:
        if self._need_reset.isdisjoint(nodes):
            return []
        return self._quarantine.await_resets(nodes, self._staying(), self._nodes, explain=explain)

    def _begin_swap(self, trouble: Trouble, fallback: str = "") -> None:
        trouble = self._all_leaving(trouble)
        hard = replace(end_on_purpose(self._hard, self._committed.newest), leaving=())
        self._in_place.cancel(fallback)
        step = max(self._reached, self.counted_step)
        self._hard = begin_incident(hard, trouble, self._places, step)
        self._quarantine.check_all(self._roster.present())
        self._enter(Event.BROKEN, trouble.describe(self._places))

    def _stop_limit(self) -> tuple[int, str]:
        """The ticks that killed ranks have to exit, and the setting."""
        limit = self._quarantine.policy.stop_ticks, phase_waits.STOP_TIMEOUT_KEY
        before_save = self._clock.kill_ticks, "launch.stop_grace_s"  # it needs the rest
        return min(limit, before_save) if self._hard.ending else limit

    def _watch_nodes(self) -> None:
        """Once per tick: the timeouts for stopping ranks, for quarantine and for finding a node."""
        quarantine, epoch, present = self._quarantine, self._hard.epoch, self._staying()
        quarantine.tick()
        if self._phase in (Phase.RECOVERING, Phase.FINISHED):
            return
        killing = self._phase in (Phase.STOPPING, Phase.GATHERING) and not self._in_place.parking
        told = self._roster.present() if killing else ()
        ticks_max, _ = self._stop_limit()
        awaited = (r for r in told if not (self._hard.ending and r.exiting_epoch >= epoch))
        quarantine.watch_stops([r.node for r in awaited if not is_at_rest(r, epoch)], ticks_max)
        quarantine.review(present, epoch)
        vacant = self._vacancies and not self._hard.ending
        self._vacant_ticks = self._vacant_ticks + 1 if vacant else 0
        if not self._vacant_ticks:
            return
        if self._hard.formations and 0 < quarantine.policy.replace_ticks < self._vacant_ticks:
            self._ask_stop("a lost node was not replaced within launch.replace_timeout_s")
        timed_out = self._vacant_ticks >= quarantine.policy.spare_ticks
        # A lost node's agent is usually back within a lease, and is the better choice.
        due = timed_out or self._vacant_ticks % self._roster.lease_ticks == 0
        if due and not quarantine.recall(self._vacancies, present, epoch) and timed_out:
            able = {entry.node for entry in quarantine.reserves(present, epoch)}
            held = [r.node for r in self._roster.present(self.members) if quarantine.entry(r.node)]
            if unable := [node for node in held if node not in able]:
                why = "; ".join(map(self._why_missing, unable))
                self._give_up(None, EXIT_FAILED, f"{why}, and no spare came in time")

    # ------------------------------------------------------------------ cut links

    def _suspect_link(self) -> Link | None:
        return self._cuts.suspect(self.members, self._quarantine.cut_off)

    def _ends_start(self, link: Link) -> bool:
        """Whether the restore needs a link that is cut, or another spare can do without it."""
        formation = self._hard.formation
        needed = formation is not None and link.peer in formation.restore.needed_by(link.node)
        replaceable = not self._quarantine.swap_refusal(self._staying(), self.members)
        return self._cuts.is_cut(link) and (needed or replaceable)

    def _links_allow_start(self) -> bool:
        """Act on a suspect link while no rank is alive; False while the next start has to wait."""
        link = self._suspect_link()
        if link is None or self._quarantine.entry(link.node):
            return True
        if not self._cuts.is_cut(link):
            self._explain(str(link))
            return False
        quarantine, present, members = self._quarantine, self._staying(), self.members
        blames_peer = link.peer in members and quarantine.cut_off_from(link.peer, present)
        if blames_peer and self._final.enabled:
            if not self._try_to_save():
                return False
            if self._final.handover.settled:  # nothing needs the peer's snapshots any more
                quarantine.swap_unreachable(link.peer, present)
                return False
        refusal = quarantine.swap_cut_off(link.node, link.peer, present, members)
        if not refusal:
            return False  # the next round seats the spare
        self._announce_cut(link, refusal)
        if link.tried and link.stalled_ticks < self._cuts.retry_ticks:
            self._explain(str(link))
            return False
        return not self._final.enabled or self._try_to_save()

    def _announce_cut(self, link: Link, refusal: str) -> None:
        if link.announced:
            return
        link.announced = True
        then = "the job keeps the newest snapshot, and waits for the link or a spare"
        if self._final.enabled:
            then = "the other nodes save the newest snapshot, and the ranks start from there"
        text = f"{link} for {CUT_S:g} s, and {refusal}: {then}. Check the network between them"
        self._say("warning", text, {"epoch": self._hard.epoch})

    def _watch_links(self) -> None:
        """Once per tick: a cut link is waited for as long as a lost node."""
        self._cuts.tick()
        waits = self._phase in (Phase.GATHERING, Phase.STARTING)
        if waits and (link := self._suspect_link()) and self._link_ticks_left(link) < 0:
            self._ask_stop(f"{link}, and no spare came within launch.replace_timeout_s")

    def _link_ticks_left(self, link: Link) -> float:
        limit = self._quarantine.policy.replace_ticks
        return limit - link.ticks if limit and link.tried else math.inf

    def _link_wait(self, tick_s: float, after_s: float = 0.0) -> Wait | None:
        link = self._suspect_link()
        if link is None or self._hard.ending or link.stalled_ticks * tick_s < after_s:
            return None
        starting = self._phase is Phase.STARTING
        if link.tried:
            left_s = self._link_ticks_left(link) * tick_s
            return phase_waits.for_cut_link(link, left_s, starting=starting)
        left_s = max(0, self._cuts.cut_ticks - link.stalled_ticks) * tick_s
        return phase_waits.for_suspect_link(link, left_s)

    # ------------------------------------------------------------------ draining

    def _staying(self) -> list[NodeReport]:
        return [r for r in self._roster.present() if not (r.signals and self._drains.asked(r))]

    def _may_leave(self, report: NodeReport) -> bool:
        if not self._drains.asked(report) or report.node in (*self.members, *self._hard.seats):
            return False
        return report.state in AT_REST and is_dispensable(report, self._committed.newest)

    def _watch_drains(self) -> None:
        """Once per tick: move the ranks of draining nodes elsewhere, or else stop the job."""
        self._drains.tick(r for r in self._roster.present() if r.signals)
        if not self._drains.longer_than(0):
            return
        if self._hard.ending or self._phase in (Phase.RECOVERING, Phase.FINISHED):
            return
        if late := self._needed(self._drains.longer_than(self._clock.usable_ticks)):
            self._ask_stop(f"{DRAIN_SIGNAL} at node {late[0]}, and no spare took over in time")
            return
        members = set(self.members)
        leaving = [n for n in self._drains.longer_than(self._drain_ticks) if n in members]
        if not leaving:
            return
        trains = self._phase in (Phase.STARTING, Phase.RUNNING) or self._pauses_to_move
        if not self._can_drain():
            if not self._roster.unheard():
                self._ask_stop(f"{DRAIN_SIGNAL} at node {leaving[0]}")
        elif trains and not self._any_done():
            why = f"was drained ({DRAIN_SIGNAL})"
            trouble = Trouble(nodes=tuple((node, why) for node in leaving))
            self._plan_move(trouble, self._clock.grace_ticks // 4)  # for the spares' set-up

    def _needed(self, nodes: Iterable[int]) -> list[int]:
        """The nodes among ``nodes`` that the job still depends on."""
        hard, needed = self._hard, set(self.members)
        if hard.formation is None:  # it is not known yet who has to donate
            needed.update(hard.seats)
        needed.update(self._donors())
        return [node for node in nodes if node in needed]

    def _donors(self) -> list[int]:
        """The nodes whose snapshots the new ranks may still have to read."""
        formation = self._hard.formation
        if formation is None or self._phase in (Phase.RUNNING, Phase.PAUSING):
            return []
        return [donor.node for donor in formation.donors]

    def _can_drain(self) -> bool:
        """Whether there is a spare for each draining member, and a snapshot to give it."""
        staying, members = self._staying(), set(self.members)
        reserves = [e for e in self._quarantine.reserves(staying, 0) if e.node not in members]
        spares = len(self._quarantine.spares(staying, members)) + len(reserves)
        wanted = len(members.intersection(self._drains.longer_than(0)))
        return spares >= wanted and self.counted_step < 0 and self._hard.takes_snapshots

    # ------------------------------------------------------------------ durable versions

    @property
    def _writers(self) -> tuple[int, ...]:
        return self._final.writers or self.members

    def _aim_ahead(self, margin: int, every: int) -> None:
        hard, at = self._hard, VersionId(self._hard.epoch, max(self._reached, self._asked - 1))
        ahead = due(at, self._committed.newest, hard.durable, margin, every)
        awaited = self._checkpoint.awaited
        self._aim_at(awaited or ahead, margin, 0 if awaited else every)

    def _aim_at(self, version: VersionId, margin: int = 0, every: int = 0) -> None:
        self._checkpoint.attempt(version, self._hard.epoch, self._writers, margin, every)

    def _watch_flush(self) -> None:
        last = self._phase is Phase.SAVING
        if failure := self._checkpoint.advance(self._hard.epoch, self._writers, keep_round=last):
            self._retry_flush(failure)
        elif why := self._overdue_commit():
            self._checkpoint.error = why
            self._retry_flush(why)

    def _overdue_commit(self) -> str:
        """Why to end a round early; never for the last step.  A stop's handover needs no commit."""
        flush = self._checkpoint.round
        last = flush and self._phase is Phase.RUNNING and flush.target.step == self._kept
        if flush is None or last or self._checkpoint.publishing:
            return ""
        return self._final.overdue_commit(self._hard, flush, self.member_reports())

    def _retry_flush(self, why: str) -> None:
        before = self._checkpoint.round
        if before is not None and before.write_failed:
            self._wait_ticks = _WRITE_PAUSE_TICKS  # what was in the way may go
        if self._phase is Phase.SAVING and self._final.handover.tasks is None:  # a handover follows
            self._enter(Event.REFUSED, f"the checkpoint could not be saved yet: {why}")
            return
        if self._phase is Phase.SAVING:
            self._handover_failed(before.target if before else None, why)
            return
        training = self._phase is Phase.RUNNING and not (self._any_done() or self._final.early)
        if again := self._checkpoint.retry(training=training):
            self._aim_ahead(*again)
        if training and (before is None or before.write_failed):  # None: the manifest failed
            self._discard(before.target if before else None)

    def _discard(self, failed: VersionId | None) -> None:
        """Delete a failed attempt's files, which may take the space that the next one needs."""
        step = max((v.step for v in (failed, self._committed.newest) if v), default=0)
        if (retry := self._checkpoint.round) is not None:
            step = min(step, retry.target.step - 1)
        repairs = any(report.updates.repair is not Repair.NONE for report in self.member_reports())
        if repairs or step_down.ends_snapshots(self._hard):
            step = min(step, self._reached - 1)  # the ranks write their last step only once
        self._emit(Discard(self._hard.epoch, step))

    # ------------------------------------------------------------------ the handover

    def _hand_over(self) -> bool:
        """Begin a handover when that is possible; True once none is needed."""
        hard, busy = self._hard, self._checkpoint.publishing is not None or self._wait_ticks
        ready = self._roster.snapshots_final if self._saves_last else self._roster.at_rest
        if busy or not ready(hard.epoch):
            return False
        if not self._final.needs_handover(hard, present := self._roster.present()):
            return True
        event, request = self._final.begin_handover(hard, present)
        self._hard = replace(hard, epoch=request.epoch, judged_epoch=request.epoch, formation=None)
        self._places = ()
        self._enter(event, "saving the newest snapshot that the nodes can complete")
        self._emit(request)
        return False

    def _handover_failed(self, version: VersionId | None, why: str) -> None:
        final, hard = self._final, self._hard
        self._wait_ticks = final.handover.fail(version)
        if hard.ending and len(final.handover.failed) >= TRIES:
            self._end(*final.end_unsaved(hard, f"the last checkpoint could not be saved: {why}"))
        else:
            self._enter(Event.REFUSED, f"the newest snapshot could not be saved yet: {why}")

    def _save_the_end(self) -> None:
        """Every rank was done when a node was lost.  If the others can complete the last
        snapshot, the job does not wait for that node."""
        if len(self._final.handover.failed) < TRIES and not self._hand_over():
            return
        if (saved := self._hard.complete) and saved.step >= self._final.final_step:
            self._end(0, "every rank is done")
        else:
            self._final.reset()

    def _save_from_memory(self) -> None:
        """The job is to end and no rank is alive: save what the present nodes can complete."""
        final, roster, hard, members = self._final, self._roster, self._hard, self.members
        if final.final_step:  # that handover looked for the last step only
            final.reset()
        # A new coordinator has not heard of all nodes.  A replaced one may hold what a spare lacks.
        awaited = [n for n in roster.unheard() if hard.formations > (n not in members)]
        if not awaited and self._hand_over():
            # Only now: the wait may use up the grace period.
            awaited = [] if final.handover.settled else list({*roster.may_return()} & {*members})
            if not awaited:
                absences = [self._why_missing(n) for n in members if roster.absence(n)]
                reports = self.member_reports()
                end = final.end_without_writing(hard, reports, self._nodes, self._reached)
                self._end(*(end or final.end_lost(hard, absences)))
        if self._phase is Phase.GATHERING:
            if awaited:
                what = f"{name_nodes(awaited)}, which may hold the snapshot to save"
                self._awaited = what, roster.return_ticks(awaited), "detection.node_lease_s"
            self._explain(f"stopping: waiting for nodes {awaited or 'to have no rank alive'}")

    # ------------------------------------------------------------------ waits

    def waits(self, tick_s: float) -> Iterator[Wait]:
        """Why the job neither trains nor ends at this moment.  Changes nothing."""
        phase, epoch = self._phase, self._hard.epoch
        if self._awaited and phase in (Phase.RECOVERING, Phase.GATHERING, Phase.STOPPING):
            what, ticks, key = self._awaited
            starting = not self._hard.formations and bool(self._roster.unheard())
            yield Wait("nodes", what, ticks * tick_s, key, routine=starting)
        running, reports = phase is Phase.RUNNING, self.member_reports()
        busy = [r.node for r in reports if r.state is not NodeState.DONE]
        writing = self._roster.reports(self._writers)
        save = phase_waits.for_save(
            self._checkpoint, self._writers, tick_s, routine=running, reports=writing
        )
        if phase in (Phase.STOPPING, Phase.GATHERING):
            (ticks, key), parking = self._stop_limit(), self._in_place.parking is not None
            if ranks := phase_waits.for_exit(self._roster, ticks * tick_s, key, parking=parking):
                yield ranks
            elif self._awaited is None:
                yield save or self._link_wait(tick_s) or Wait("restart", f"a retry: {self._reason}")
        elif phase in (Phase.FORMING, Phase.STARTING):
            behind = [r for r in reports if r.epoch != epoch or r.state not in _RUNS]
            yield self._start_wait(behind, tick_s)
        elif phase is Phase.PAUSING:
            moving = bool(self._hard.leaving)
            busy = [r.node for r in reports if not has_paused(r)] if moving else busy
            yield phase_waits.for_pause(busy, self._pause_ticks() * tick_s, exits=not moving)
        elif phase is Phase.SAVING:
            yield save or Wait("save", "the checkpoint directory to be read")
        elif running and save and not busy:
            yield save
        elif running and 0 < len(busy) < len(reports):
            yield Wait("end", f"the script to end on {name_nodes(busy)}", routine=True)

    def _start_wait(self, behind: list[NodeReport], tick_s: float) -> Wait:
        """A link that holds the start up, or else a long transfer, or else the script."""
        formation = self._hard.formation
        current = [report for report in behind if report.epoch == self._hard.epoch]
        restore = phase_waits.for_restore(current, formation.restore) if formation else None
        start = phase_waits.for_start(behind, forming=self._phase is Phase.FORMING)
        return self._link_wait(tick_s, after_s=_STALL_SHOWN_S) or restore or start

    # ------------------------------------------------------------------ directives

    def _for_writer(self, node: int, directive: Directive) -> Directive:
        """The members' directive as one of them gets it."""
        tasks = self._final.handover.tasks if directive.order is Order.FLUSH else None
        return replace(directive, task=tasks[node]) if tasks else directive

    def _direct(self) -> None:
        """Send each node its directive when it is new, and again until it is followed."""
        reports, members = self._roster.reports(), set(self.members)
        flush = self._checkpoint.round
        writes = self._phase is Phase.PAUSING and self._stops_saved_early and self._writes_early
        phase = Phase.SAVING if writes else self._phase
        directive = directive_of(phase, self._hard, reports, flush, self._reason, self._addresses)
        aside = for_spares(directive, self._hard, reports)
        if self._in_place.parking is not None and directive.order is Order.STOP:
            directive = self._in_place.parking.directive(self._reason)
        answered = flush.answered if flush is not None else set()
        obeying = set(self._writers) if directive.order is Order.FLUSH else members
        told = [
            (r, self._for_writer(r.node, directive) if r.node in obeying else aside)
            for r in reports
            if r.node in obeying or r.node not in members
        ]
        if (move := self._in_place.move) is not None:
            told = [(r, d if r.node in members else move.directive(r.node, d)) for r, d in told]
        if self._in_place.warms_spares and len(reports) > len(members):
            told = self._warming(told)
        if any(r.signals for r in reports):
            told = [(r, for_leavers(d) if self._may_leave(r) else d) for r, d in told]
        if self._quarantine.policy.health_checks:
            told = [(r, with_health_check(d, self._quarantine.check_of(r.node))) for r, d in told]
        self._messages += self._outbox.due(told, flush_answered=answered)
