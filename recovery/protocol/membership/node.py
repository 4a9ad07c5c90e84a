"""The agent's state machine: what a node's ranks should do, and what the node reports.

* The newest directive is the desired state.  After every input, :meth:`NodeMember._pursue` takes
  the next step towards it.  Within an epoch, orders only advance (run, hold, stop at a boundary,
  stop, finish), so a late or repeated directive cannot undo a newer one.  Directives of earlier
  epochs are dropped, and so are those of a coordinator whose term is over.
* Ranks start only for a formation that names this agent's incarnation.  A restarted agent has no
  state and must not follow orders meant for its predecessor.
* When a rank fails, the survivors finish the running captures at once.  They are not killed until
  the coordinator orders a stop; meanwhile they wait in a collective.
* A rank may report a failure and stay alive.  While no rank has a real one, the coordinator can
  have them all park.  Parked ranks run an ``in_place`` formation; any other order kills them.
* A stop with ``park`` kills only the ranks that have failed, once the captures are finished.  The
  others abort their collectives and park.  Any obstacle turns it into an ordinary stop.
* Ranks may take minutes to exit.  The report says when their snapshots are final, which is all
  that a save needs.
* A spare keeps standby ranks for as long as its directive names them, and those of a warm-up for
  as long as it allows them.
* The agent persists nothing.  Each start has a new incarnation, and ``sequence`` orders reports.

Only :meth:`NodeMember._enter` changes the phase, along ``TRANSITIONS``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from types import MappingProxyType

from ftrain.comms.errors import LocalProtocolError
from ftrain.comms.protocol.messages import (
    Directive,
    FailureKind,
    FleetObstacle,
    Formation,
    HardwareFinding,
    Held,
    HeldParity,
    HostId,
    MemoryLevel,
    NodeMemory,
    NodeReport,
    NodeStall,
    NodeState,
    Order,
    Phases,
    ProtectionCost,
    RankFailure,
    RestartCheck,
    StandbyState,
    Transfer,
    Updates,
    VersionId,
    WarmState,
)
from ftrain.comms.protocol.ready import Address, Ready
from ftrain.recovery.protocol.membership.directives import AS_SPARE
from ftrain.recovery.protocol.membership.effects import (
    AbortRanks,
    CheckHealth,
    Exit,
    FinishCaptures,
    FlushVersion,
    ForkRanks,
    HoldRanks,
    KeepStandby,
    KillRanks,
    ReleaseRanks,
    UpdatePeers,
)
from ftrain.recovery.protocol.membership.records import EXIT_FAILED

REPORT_EVERY_TICKS = 5
_WITHDRAWN_MAX = 8  # versions named in a report
_PREPARED_KEPT = 8  # versions named in a report as written under the present fence
_WARM_UP = (0, -1)  # in place of a standby's epoch and first rank


class Phase(StrEnum):
    """What the node is busy with."""

    IDLE = "idle"  # no rank was ever started by this agent
    FORKING = "forking"
    STARTING = "starting"  # the ranks are there; not every one has done a step
    RUNNING = "running"
    FINISHING = "finishing"  # captures are being finished
    BROKEN = "broken"  # captures are finished; waiting to be told to stop
    ABORTING = "aborting"  # the failed ranks are being ended, and the others discard their step
    PARKED = "parked"  # the ranks have closed their generation, and wait for the next
    KILLING = "killing"  # the ranks are being ended
    STOPPED = "stopped"
    DONE = "done"
    EXITING = "exiting"


class Event(StrEnum):
    """What changes the phase."""

    RUN = "told to run"
    FORKED = "ranks are forked"
    STEPPED = "every rank did a step"
    ENDED = "every rank ended by itself"
    FAILED = "a rank failed"
    STOP = "told to stop"
    CAPTURED = "captures are finished"
    ABORT = "told to keep the surviving ranks"
    PARKED = "captures are finished, and the ranks are parked"
    KILL = "told to end the ranks"
    GONE = "no rank is left"
    LEAVE = "told to leave"


def _alive(**others: Phase) -> dict[Event, Phase]:
    """The row of a phase in which ranks are alive."""
    row = {
        Event.FAILED: Phase.FINISHING,
        Event.STOP: Phase.FINISHING,
        Event.KILL: Phase.KILLING,
        Event.ENDED: Phase.DONE,
    }
    return row | {Event[name]: phase for name, phase in others.items()}


TRANSITIONS: Mapping[Phase, Mapping[Event, Phase]] = MappingProxyType(
    {
        Phase.IDLE: {
            Event.RUN: Phase.FORKING,
            Event.STOP: Phase.STOPPED,
            Event.LEAVE: Phase.EXITING,
        },
        Phase.FORKING: {
            Event.FORKED: Phase.STARTING,
            Event.FAILED: Phase.FINISHING,
            Event.STOP: Phase.FINISHING,
            Event.KILL: Phase.KILLING,
        },
        Phase.STARTING: _alive(STEPPED=Phase.RUNNING),
        Phase.RUNNING: _alive(),
        Phase.FINISHING: {
            Event.CAPTURED: Phase.BROKEN,
            Event.PARKED: Phase.PARKED,
            Event.KILL: Phase.KILLING,
        },
        Phase.BROKEN: {Event.ABORT: Phase.ABORTING, Event.KILL: Phase.KILLING},
        Phase.ABORTING: {Event.STOP: Phase.FINISHING, Event.KILL: Phase.KILLING},
        Phase.PARKED: {Event.RUN: Phase.FORKING, Event.KILL: Phase.KILLING},
        Phase.KILLING: {Event.GONE: Phase.STOPPED},
        Phase.STOPPED: {
            Event.RUN: Phase.FORKING,
            Event.STOP: Phase.STOPPED,
            Event.LEAVE: Phase.EXITING,
        },
        Phase.DONE: {Event.KILL: Phase.KILLING, Event.LEAVE: Phase.EXITING},
        Phase.EXITING: {},
    }
)

_REPORTED: Mapping[Phase, NodeState] = MappingProxyType(
    {
        Phase.IDLE: NodeState.IDLE,
        Phase.FORKING: NodeState.STARTING,
        Phase.STARTING: NodeState.STARTING,
        Phase.RUNNING: NodeState.RUNNING,
        Phase.STOPPED: NodeState.STOPPED,
        Phase.PARKED: NodeState.PARKED,
        Phase.DONE: NodeState.DONE,
        Phase.EXITING: NodeState.STOPPED,
    }
)

# Within one epoch a directive counts only if it is no step back from the wanted one.
_RANK_OF_ORDER: Mapping[Order, int] = MappingProxyType(
    {Order.RUN: 0, Order.PAUSE: 1, Order.STOP_AT: 2, Order.STOP: 3, Order.FINISH: 4}
)
# What a report says of an epoch in which nothing has happened yet.
_NOTHING_YET: Mapping[str, object] = MappingProxyType(
    {
        "failures": (),
        "phases": Phases(),
        "step": 0,
        "counted_step": -1,
        "without_session": False,
        "learning_stopped": False,
        "step_max": 0,
        "kept_max": 0,
        "kept_min": -1,
        "pausing": False,
        "saved_for_move": False,
        "boundaries": (),
        "stopped_at": -1,
        "sealed_step": -1,
        "can_park": False,
        "earliest_step": 0,
        "lost_ranks": (),
        "obstacle": "",
        "warm_failure": "",
        "protection": ProtectionCost(),
        "fleet_obstacle": FleetObstacle.NONE,
        "updates": Updates(),
        "transfers": (),
        "left_loop": False,
        "stall": None,
    }
)
_AT_WORK = (Phase.STARTING, Phase.RUNNING)
_AT_REST = (Phase.IDLE, Phase.STOPPED)


class NodeMember:
    """The machine of node ``node``'s agent, in its process number ``incarnation``.

    ``incarnation`` must be greater than that of any agent of this node before, within the run.
    Receives :class:`Directive`; sends its :class:`NodeReport` to ``"coordinator"``: at once when
    something happened, with the next tick when only progress did, else every
    ``report_every_ticks``.  In a large job, the last two wait for ``quiet_ticks``.  Its other
    inputs are the engine's answers; each names the epoch that it is about, and is dropped when that
    has passed.  With ``watch``, ranks at work outlive a job that has ended well without them.
    """

    def __init__(
        self,
        *,
        node: int,
        incarnation: int,
        local_world: int,
        host: str,
        rack: str = "",
        host_id: HostId | None = None,
        report_every_ticks: int = REPORT_EVERY_TICKS,
        quiet_ticks: int = 0,
        memory_limit_bytes: int = 0,
        watch: bool = False,
    ) -> None:
        report = NodeReport(node, incarnation, 0, 0, NodeState.IDLE, local_world, host, "")
        self._report = replace(
            report, rack=rack, host_id=host_id or HostId(), memory_limit_bytes=memory_limit_bytes
        )
        self._report_every_ticks = report_every_ticks
        self._quiet_ticks = quiet_ticks
        self._watch = watch
        self._ticks = 0
        self._phase = Phase.IDLE
        self._epoch = 0
        self._abandoned = False
        self._term = 0  # highest that a directive had
        self._wanted = Directive(0, Order.RUN)
        self._formation: Formation | None = None
        self._holding = False  # HoldRanks was asked for in this epoch
        self._stop_step = -1  # ReleaseRanks was asked for, with this boundary
        self._waiting: set[int] = set()  # ranks that have reported a failure and are alive
        self._lost: RankFailure | None = None  # of a parked rank
        self._aborted = False  # AbortRanks was asked for in this epoch
        self._standby: tuple[int, int] | None = None  # epoch and first rank that were asked for
        # Target, fence and attempt: asked of the engine and not answered yet; to be asked then.
        self._flushing: tuple[VersionId, int, int] | None = None
        self._flush_next: tuple[VersionId, int, int] | None = None
        self._flush_effect: FlushVersion | None = None  # of the latter
        self._checking = False  # CheckHealth is not answered yet
        self._exiting = False  # the killed ranks can't write any more
        self._urgent = True
        self._changed = True
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    @property
    def phase(self) -> Phase:
        """What the node is busy with."""
        return self._phase

    @property
    def epoch(self) -> int:
        """The epoch that the ranks belong to, or that was stopped last."""
        return self._epoch

    @property
    def formation(self) -> Formation | None:
        """The newest formation in which this node had ranks."""
        return self._formation

    @property
    def is_spare(self) -> bool:
        """Whether the coordinator's last order was to wait while other nodes have the ranks."""
        return self._wanted.reason == AS_SPARE

    @property
    def report(self) -> NodeReport:
        """The report as of now."""
        return self._report

    @property
    def leaving(self) -> bool:
        """Whether it is known that this agent will start no more ranks."""
        return self._abandoned or self._wanted.order is Order.FINISH or bool(self._report.signals)

    @property
    def is_steady(self) -> bool:
        """Whether the node only trains, or waits as a spare, and has no order to carry out."""
        report = self._report
        if self.leaving or self._flushing or report.warming or report.transfers:
            return False
        if self._phase in _AT_REST:
            return self.is_spare
        trains = self._phase is Phase.RUNNING and self._wanted.order is Order.RUN
        return trains and not (report.failures or report.stall or report.left_loop)

    def sources_to_probe(self) -> list[str]:
        """The addresses of the snapshot managers that this node has to reach, until it trains.

        One that has not answered stays among them in later generations, whatever those restore.
        """
        formation, report = self._formation, self._report
        if formation is None or self.is_spare or self._phase in (Phase.RUNNING, Phase.DONE):
            return []
        addresses = set(report.unreachable)
        if self._phase in (Phase.FORKING, Phase.STARTING):
            needed = set(formation.restore.needed_by(report.node))
            places = (*formation.places, *formation.donors)
            addresses &= {place.smp_address for place in places}
            addresses |= {place.smp_address for place in places if place.node in needed}
        return sorted(addresses - {""})

    # ------------------------------------------------------------------ the machine

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._ticks += 1
        due = self._changed or self._ticks >= self._report_every_ticks
        if due and self._ticks >= self._quiet_ticks:
            self._urgent = True

    def receive(self, message: object) -> None:
        """Follow a directive of the coordinator, unless it is stale."""
        if self._phase is Phase.EXITING or self._abandoned:
            return
        if not isinstance(message, Directive):
            return
        self._term = max(self._term, message.term)
        if not self._accepts(message):
            return
        if message.formation is not None and message.epoch == self._epoch:
            self._update_peers(message.formation)
        if message.order is Order.FLUSH:
            self._ask_flush(message)
        elif message.order is Order.LEAVE:
            self._leave(message.exit_code)
        else:
            self._wanted = message
        self._pursue()

    def ready(self) -> Ready[None]:
        """What has to be done now."""
        if self._urgent:
            self._urgent = self._changed = False
            self._ticks = 0
            self._report = replace(self._report, sequence=self._report.sequence + 1)
            self._messages.append(("coordinator", self._report))
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages, self._effects = [], []
        return ready

    def _accepts(self, directive: Directive) -> bool:
        """The one place where stale directives, and those for another incarnation, are dropped."""
        if directive.term < self._term or directive.epoch < max(self._epoch, self._wanted.epoch):
            return False
        if directive.order in (Order.WAIT, Order.FLUSH):
            return directive.order is Order.FLUSH
        if directive.order is Order.LEAVE:  # it may have been meant for an earlier incarnation
            return bool(self._report.signals) and self._phase in _AT_REST
        if directive.order is Order.RUN and not self._is_mine(directive.formation):
            return False
        if directive.epoch > self._wanted.epoch:
            return True
        return _RANK_OF_ORDER[directive.order] >= _RANK_OF_ORDER[self._wanted.order]

    def _is_mine(self, formation: Formation | None) -> bool:
        me = (self._report.node, self._report.incarnation)
        return formation is not None and me in {(p.node, p.incarnation) for p in formation.places}

    # ------------------------------------------------------------------ from what is to the wanted

    def _pursue(self) -> None:
        """Take every step towards the wanted directive that can be taken now."""
        wanted = self._wanted
        if self._report.exiting_epoch >= 0:
            self._promise_stop()
        if wanted.order is Order.FINISH:
            self._leave(wanted.exit_code)
        elif self._phase is Phase.PARKED:
            self._pursue_parked(wanted)
        elif wanted.epoch > self._epoch and self._phase not in _AT_REST:
            self._stop()  # whatever is wanted of a newer epoch, the old ranks go first
        elif wanted.order is Order.RUN and wanted.epoch > self._epoch:
            self._run(wanted)
        elif wanted.order is Order.STOP and wanted.park and self._phase not in _AT_REST:
            self._keep_survivors()
        elif wanted.order is Order.STOP:
            self._stop()
            self._check_health(wanted.health_check)
            self._keep_standby(wanted.standby, keep_warm=wanted.keep_warm)
        elif self._phase in _AT_WORK and wanted.epoch == self._epoch:
            if wanted.order in (Order.PAUSE, Order.STOP_AT) and not self._holding:
                self._holding = True
                self._tell(can_park=self._report.can_park and bool(wanted.park))
                self._effects.append(HoldRanks(self._epoch, wanted.park, wanted.signal))
            if wanted.order is Order.STOP_AT and self._stop_step < 0:
                self._stop_step = wanted.stop_step
                self._effects.append(ReleaseRanks(self._epoch, wanted.stop_step))

    def _promise_stop(self) -> None:
        """Report up to which epoch no rank will write.  Orders only advance, so that stays true."""
        stops = self._wanted.order is Order.STOP
        epoch = max(self._epoch, self._report.exiting_epoch, self._wanted.epoch if stops else 0)
        self._tell_now(exiting_epoch=epoch)

    def _pursue_parked(self, wanted: Directive) -> None:
        formation = wanted.formation if wanted.order is Order.RUN else None
        in_place = formation is not None and formation.keeps_ranks_of(self._report.node)
        if not (self._report.can_park and (in_place or wanted.park)):
            self._kill()
        elif in_place:
            self._run(wanted)

    def _keep_survivors(self) -> None:
        report = self._report
        failed = tuple(sorted({failure.rank for failure in report.failures}))
        if self._phase is Phase.DONE:
            self._refuse_parking(f"the script has ended on node {report.node}")
        elif self._aborted and not report.can_park:
            self._refuse_parking(f"node {report.node} had another failure meanwhile")
        if self._report.obstacle or len(failed) == report.local_world:
            self._stop()
        elif self._phase is Phase.BROKEN:
            self._aborted = True
            self._tell(can_park=True, lost_ranks=failed)
            self._effects.append(AbortRanks(self._epoch, failed))
            self._enter(Event.ABORT)
        elif not self._aborted:
            self._stop()  # as far as finishing the captures

    def _refuse_parking(self, why: str) -> None:
        self._tell_now(can_park=False, obstacle=self._report.obstacle or why)

    def _keep_standby(self, formation: Formation | None, *, keep_warm: bool) -> None:
        usable = formation if self._phase in _AT_REST and self._is_mine(formation) else None
        wanted = None if usable is None else (usable.epoch, self._first_rank(usable))
        warm = WarmState(usable.world_size) if usable is not None and usable.warm_up else None
        if warm is not None or (usable is None and keep_warm and self._standby == _WARM_UP):
            wanted = _WARM_UP
        if wanted != self._standby:
            self._standby = wanted
            self._tell(standby=None, warm=warm)
            self._effects.append(KeepStandby(usable))

    def _first_rank(self, formation: Formation) -> int:
        return next(p.first_rank for p in formation.places if p.node == self._report.node)

    def _refuse_in_place(self, formation: Formation) -> None:
        """The parked ranks are gone.  New ones would not be in the other nodes' process group."""
        first = self._first_rank(formation)
        lost = self._lost or RankFailure(first, FailureKind.FORK, "its parked ranks are gone", 0)
        self._stop()
        self._tell_now(failures=(lost,))

    def _run(self, wanted: Directive) -> None:
        assert wanted.formation is not None  # _accepts has seen to it
        if wanted.formation.keeps_ranks_of(self._report.node) and self._phase is not Phase.PARKED:
            self._refuse_in_place(wanted.formation)
            return
        self._epoch = wanted.epoch
        self._waiting, self._lost, self._aborted = set(), None, False
        self._standby = None  # ForkRanks adopts or ends them
        self._formation = wanted.formation
        self._holding, self._stop_step = False, -1
        version = wanted.formation.restore.version
        step = 0 if version is None else version.step
        self._tell(epoch=self._epoch, standby=None, warm=None, **_NOTHING_YET)
        # What the epoch before left is known; of many ranks it would be most of each report.
        self._tell(step=step, step_max=step, kept_max=step, held=(), parity=(), can_park=True)
        self._tell(kept_min=-1)
        self._effects.append(ForkRanks(wanted.formation))
        self._enter(Event.RUN)

    def _stop(self) -> None:
        self._tell(can_park=False)
        if self._phase in _AT_REST:
            if self._wanted.epoch > self._epoch or self._phase is Phase.IDLE:
                # Nothing runs: promise that nothing of this epoch ever will.
                self._epoch = max(self._epoch, self._wanted.epoch)
                self._tell(epoch=self._epoch, **_NOTHING_YET)
                self._enter(Event.STOP)
        elif self._phase in (Phase.BROKEN, Phase.ABORTING, Phase.DONE):
            self._kill()
        elif self._phase not in (Phase.FINISHING, Phase.KILLING, Phase.EXITING):
            self._finish_captures()
            self._enter(Event.STOP)

    def _check_health(self, number: int) -> None:
        if self._phase in _AT_REST and number > self._report.health_check and not self._checking:
            self._checking = True
            self._effects.append(CheckHealth(number))

    def _kill(self) -> None:
        self._tell(can_park=False)
        self._effects.append(KillRanks(self._epoch))
        self._enter(Event.KILL)

    def _leave(self, code: int) -> None:
        outlives_job = self._watch and not code and self._wanted.epoch == self._epoch
        if outlives_job and self._phase in (Phase.FORKING, *_AT_WORK):
            return
        if self._phase in (Phase.IDLE, Phase.STOPPED, Phase.DONE):
            has_failed = outlives_job and self._report.failures
            self._effects.append(Exit(EXIT_FAILED if has_failed else code))
            self._enter(Event.LEAVE)
        elif self._phase not in (Phase.KILLING, Phase.EXITING):
            self._kill()

    def _finish_captures(self) -> None:
        dead = tuple(sorted({f.rank for f in self._report.failures}))
        self._effects.append(FinishCaptures(self._epoch, dead))

    def _update_peers(self, formation: Formation) -> None:
        # Also after the ranks have ended: their last snapshot may not be committed yet.
        if self._phase in (Phase.FORKING, *_AT_WORK, Phase.DONE) and formation != self._formation:
            self._formation = formation
            self._effects.append(UpdatePeers(formation))

    def _enter(self, event: Event) -> None:
        try:
            self._phase = TRANSITIONS[self._phase][event]
        except KeyError:
            raise LocalProtocolError(
                f"node: {event.value!r} can't happen while {self._phase.value}: a bug in ftrain"
            ) from None
        self._tell(state=_REPORTED.get(self._phase, self._report.state))
        self._urgent = True

    def _tell(self, **changes: object) -> None:
        """Change the report; changes that can't wait for the next tick also set ``_urgent``."""
        if any(getattr(self._report, name) != value for name, value in changes.items()):
            self._report = replace(self._report, **changes)  # type: ignore[arg-type]
            self._changed = True

    def _tell_now(self, **changes: object) -> None:
        self._tell(**changes)
        self._urgent = self._urgent or self._changed

    # ------------------------------------------------------------------ the engine's answers

    def ranks_forked(self, epoch: int) -> None:
        """Every local rank has a process."""
        if epoch == self._epoch and self._phase is Phase.FORKING:
            self._enter(Event.FORKED)
            self._pursue()

    def ranks_stepped(self, epoch: int, phases: Phases) -> None:
        """Every local rank completed its first step; ``phases`` says when what happened."""
        if epoch == self._epoch and self._phase in (Phase.FORKING, Phase.STARTING):
            self.ranks_forked(epoch)  # steps are proof enough
            self._tell(phases=phases, unreachable=())
            self._enter(Event.STEPPED)

    def rank_failed(self, epoch: int, failure: RankFailure) -> None:
        """A local rank died, hung or could not be forked; not one that ``KillRanks`` ended."""
        if epoch != self._epoch or self._phase in (*_AT_REST, Phase.KILLING, Phase.EXITING):
            return
        if failure.rank in {f.rank for f in self._report.failures} - self._waiting:
            return
        self._waiting.discard(failure.rank)
        self._tell_now(failures=(*self._report.failures, failure), can_park=False)
        if self._phase in (Phase.FORKING, *_AT_WORK):
            self._finish_captures()
            self._enter(Event.FAILED)
        elif self._phase is Phase.PARKED:
            self._lost = failure
            self._kill()
        elif self._phase is Phase.ABORTING:
            self._pursue()

    def rank_waits(self, epoch: int, failure: RankFailure) -> None:
        """A local rank has reported a failure, and waits at a step boundary."""
        if epoch != self._epoch or self._phase in (*_AT_REST, Phase.EXITING):
            return
        if all(f.rank != failure.rank for f in self._report.failures):
            self._waiting.add(failure.rank)
            self._tell_now(failures=(*self._report.failures, failure))

    def cannot_park(self, epoch: int, why: str = "a rank has left its training loop") -> None:
        """A local rank can't take part in a recovery in place."""
        if epoch == self._epoch:
            self._refuse_parking(why)
            self._pursue()

    def ranks_parked(self, epoch: int, earliest_step: int) -> None:
        """Every living rank has closed its generation, and can restore that step or a later one."""
        if epoch == self._epoch and self._phase in (*_AT_WORK, Phase.ABORTING):
            self._tell(earliest_step=earliest_step)
            self._finish_captures()
            self._enter(Event.STOP)

    def standby_changed(self, state: StandbyState) -> None:
        """The standby ranks are ready, or have failed."""
        if (state.epoch, state.first_rank) == self._standby:
            self._tell_now(standby=state)

    def warm_changed(self, state: WarmState | None) -> None:
        """The warm-up has ended.  None: its processes were killed, and it may be repeated."""
        if self._standby == _WARM_UP:
            self._standby = None if state is None else _WARM_UP
            self._tell_now(warm=state)

    def warm_failed(self, epoch: int, why: str) -> None:
        """A rank has found that a warm one may be wrong, and waits to be killed."""
        if epoch == self._epoch:
            self._tell_now(warm_failure=self._report.warm_failure or why)

    def captures_finished(
        self, epoch: int, held: Sequence[Held], parity: Sequence[HeldParity] = ()
    ) -> None:
        """No capture is pending that could still be finished."""
        if epoch != self._epoch or self._phase is not Phase.FINISHING:
            return
        self._tell_now(held=tuple(held), parity=tuple(parity))
        # Without an inventory, the snapshot manager has not answered.  A kill asks it again.
        self._tell(can_park=self._report.can_park and bool(held))
        self._enter(Event.PARKED if self._report.can_park else Event.CAPTURED)
        self._pursue()

    def ranks_gone(
        self, epoch: int, held: Sequence[Held], parity: Sequence[HeldParity] = ()
    ) -> None:
        """No process of any rank is left on this node; that is the final inventory."""
        if epoch != self._epoch or self._phase is not Phase.KILLING:
            return
        self._exiting = False
        self._tell_now(held=tuple(held), parity=tuple(parity), exiting_epoch=-1)
        self._enter(Event.GONE)
        self._pursue()

    def ranks_exiting(self) -> None:
        """The killed ranks can't write any more, so the next :meth:`held` is final."""
        self._exiting = self._phase is Phase.KILLING

    def exit_progressed(self) -> None:
        """Killed ranks have released more memory, or written more of a core file."""
        self._tell(exit_progress=self._report.exit_progress + 1)

    def ranks_sealed(self, epoch: int, step: int) -> None:
        """Every local rank is about to exit, and its last snapshot is of boundary ``step``."""
        if epoch == self._epoch and self._phase in (*_AT_WORK, Phase.DONE):
            self._tell(sealed_step=step)

    def ranks_done(self, epoch: int, stopped_at: int = -1) -> None:
        """Every local rank ended with code 0: by itself (-1), or at boundary ``stopped_at``."""
        if epoch == self._epoch and self._phase in (Phase.FORKING, *_AT_WORK):
            self.ranks_forked(epoch)  # an end is proof enough
            self._tell(stopped_at=stopped_at, can_park=False)
            self._enter(Event.ENDED)
            self._pursue()

    def holding(self, epoch: int, boundaries: Sequence[int]) -> None:
        """The ranks were told to hold, and then hold, or will hold, at these boundaries."""
        if epoch == self._epoch and self._phase in _AT_WORK and self._holding:
            self._tell_now(pausing=True, boundaries=tuple(boundaries))

    def ranks_saved(self, epoch: int) -> None:
        """Every local rank has completed the snapshot that a swap waits for."""
        if epoch == self._epoch and self._holding:
            self._tell_now(saved_for_move=True)

    def progress(
        self,
        step: int,
        step_max: int,
        kept_max: int,
        committed: VersionId | None,
        loss: float,
        step_s: float,
        kept_min: int = -1,
    ) -> None:
        """How far the ranks are: lowest and highest boundary reached, highest and lowest one whose
        version is to be kept, newest committed version."""
        self._tell(committed=committed)
        if self._phase not in _AT_REST:  # else they are of ranks that are gone
            self._tell(step=step, step_max=step_max, kept_max=kept_max, loss=loss, step_s=step_s)
            self._tell(kept_min=kept_min)

    def counted(self, step: int, step_s: float = 0.0, *, without_session: bool = False) -> None:
        """The optimizer steps of a script that runs no Session loop, else -1; their mean time."""
        if self._phase not in _AT_REST:
            self._tell(counted_step=step, counted_step_s=step_s, without_session=without_session)

    def learning(self, epoch: int, *, stopped: bool) -> None:
        """The loss scaler has begun or ceased to skip every update."""
        if epoch == self._epoch:
            self._tell_now(learning_stopped=stopped)

    def checked(self, check: RestartCheck) -> None:
        """The local ranks have compared the steps that they repeat."""
        self._tell_now(check=check)

    def recorded(self, first_step: int) -> None:
        """The newest update whose result the ended ranks have recorded for the restart check."""
        self._tell(recorded_update=first_step)

    def traffic(self, sent: int, received: int, *, waiting: bool = False) -> None:
        """Bytes that the ranks have exchanged with other replica groups, and whether they wait."""
        if self._phase not in _AT_REST:
            self._tell(fleet_bytes=(sent, received), awaits_fleet=waiting)

    def fleet_obstacle(self, obstacle: FleetObstacle) -> None:
        """What the ranks know to be wrong with their fleet."""
        if self._phase not in _AT_REST:
            self._tell(fleet_obstacle=obstacle)

    def cost(self, protection: ProtectionCost) -> None:
        """What protection has cost the ranks."""
        if self._phase not in _AT_REST:
            self._tell(protection=protection)

    def updated(self, updates: Updates) -> None:
        """The ranks' newest update."""
        if self._phase not in _AT_REST:
            self._tell(updates=updates)

    def stalled(self, stall: NodeStall | None, *, left_loop: bool) -> None:
        """Whether the ranks have ended no step for long, and whether all are past their loop."""
        if self._phase in _AT_WORK:
            self._tell(stall=stall, left_loop=left_loop)

    def cut_off(self, addresses: Sequence[str]) -> None:
        """Diagnosis has found the links to these snapshot managers' nodes cut."""
        self.probed(sorted({*self._report.unreachable, *addresses}))

    def transferring(self, transfers: tuple[Transfer, ...]) -> None:
        """The long transfers that are under way."""
        self._tell(transfers=transfers)

    def probed(self, unanswered: Sequence[str]) -> None:
        """These of :meth:`sources_to_probe` have not answered, and the others have."""
        trains = self._phase in (Phase.RUNNING, Phase.DONE)
        self._tell_now(unreachable=() if trains else tuple(unanswered))

    def warming(self, warming: bool) -> None:
        """Whether the fork server is still busy with its imports."""
        self._tell(warming=warming)

    def smp(self, address: str) -> None:
        """The snapshot manager's data address; empty while it is down."""
        self._tell_now(smp_address=address)

    def held(self, held: Sequence[Held], parity: Sequence[HeldParity] = ()) -> None:
        """What the snapshot manager holds, told while no rank runs."""
        if self._exiting or self._phase in (*_AT_REST, Phase.PARKED):
            self._tell_now(held=tuple(held), parity=tuple(parity))
        if self._exiting:
            self._promise_stop()

    def protected(self, version: VersionId, epoch: int) -> None:
        """Every node of ``epoch`` has its parity of a version."""
        self._tell(protected=version, protected_in=epoch)

    def memory_planned(self, memory: NodeMemory) -> None:
        """The snapshot manager has chosen its level of memory."""
        self._tell_now(memory=memory)
        if memory.level <= MemoryLevel.NO_PARITY:
            self._tell(protected=None)

    def withdrawn(self, version: VersionId) -> None:
        """A rank here found that it had captured ``version`` wrongly; its files are no good."""
        prepared = tuple(found for found in self._report.prepared if found != version)
        withdrawn = (*self._report.withdrawn, version)[-_WITHDRAWN_MAX:]
        self._tell_now(prepared=prepared, withdrawn=withdrawn)

    def health_checked(self, number: int, problem: str) -> None:
        """The health command has ended; ``problem`` is empty if it passed."""
        self._checking = False
        self._tell_now(health_check=number, unhealthy=problem)
        self._pursue()

    def hardware_read(self, findings: tuple[HardwareFinding, ...]) -> None:
        """What is wrong with the node's GPUs and ports has changed."""
        self._tell_now(hardware=findings)

    def identified(self, host_id: HostId, rack: str) -> None:
        """A reading of the GPUs has told more about this node's machine and rack."""
        self._tell_now(host_id=host_id, rack=rack)

    def abandon(self) -> None:
        """No coordinator is expected any more: stop the ranks, and obey no further directive."""
        self._abandoned = True
        self._wanted = Directive(self._epoch, Order.STOP)
        if self._phase is not Phase.EXITING:
            self._pursue()

    def signal(self, name: str) -> None:
        """This agent received a signal that asks for a graceful stop."""
        if name not in self._report.signals:
            self._tell_now(signals=(*self._report.signals, name))

    # ------------------------------------------------------------------ flushes

    def _ask_flush(self, directive: Directive) -> None:
        if directive.flush is None or self._phase is Phase.EXITING:
            return
        order = (directive.flush, directive.fence, directive.flush_attempt)
        report = self._report
        if order in ((report.flush, report.fence, report.flush_attempt), self._flushing):
            return  # answered, or being done
        self._flush_next = order
        self._flush_effect = FlushVersion(
            *order[:2], directive.task, directive.full_copies, directive.launch, directive.bucket
        )
        self._next_flush()

    def _next_flush(self) -> None:
        if self._flushing is None and self._flush_next is not None:
            self._flushing, self._flush_next = self._flush_next, None
            self._effects.append(self._flush_effect)

    @property
    def flush_superseded(self) -> bool:
        """Whether a newer order waits for the answer to the current one."""
        return self._flush_next is not None

    def flush_progressed(self) -> None:
        """More bytes of a checkpoint were written."""
        self._tell(flush_progress=self._report.flush_progress + 1)

    def flushed(self, version: VersionId) -> None:
        """The files of ``version`` are written and synced, under the fence that was asked for."""
        if self._flushing is not None:
            fence = self._flushing[1]
            earlier = self._report.prepared if fence == self._report.fence else ()
            prepared = (*(v for v in earlier if v != version), version)[-_PREPARED_KEPT:]
            self._answer_flush(self._flushing, prepared, "")

    def flush_refused(self, why: str, *, write_failed: bool = False) -> None:
        """Nothing was written: passed over, not there, or (``write_failed``) a full disk, …"""
        if self._flushing is not None:
            fence = self._flushing[1]
            earlier = self._report.prepared if fence == self._report.fence else ()
            self._answer_flush(self._flushing, earlier, why, write_failed=write_failed)

    def _answer_flush(
        self,
        order: tuple[VersionId, int, int],
        prepared: tuple[VersionId, ...],
        refused: str,
        *,
        write_failed: bool = False,
    ) -> None:
        self._flushing = None
        target, fence, attempt = order
        self._tell_now(
            flush=target,
            flush_attempt=attempt,
            fence=fence,
            prepared=prepared,
            refused=refused,
            write_failed=write_failed,
        )
        self._next_flush()
