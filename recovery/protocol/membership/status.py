"""Tells the user why the coordinator is in its phase, and what the job waits for."""

from __future__ import annotations

from collections.abc import Iterator

from ftrain.comms.protocol.messages import NodeState
from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.membership import phase_waits
from ftrain.recovery.protocol.membership.decisions import Awaited, Stay
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.roster import name_nodes
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.rules.links import Links
from ftrain.recovery.protocol.membership.rules.outages import Outages
from ftrain.recovery.protocol.membership.rules.pauses import Pauses
from ftrain.recovery.protocol.membership.rules.stalls import Stalls
from ftrain.recovery.protocol.membership.rules.stops import Stops
from ftrain.recovery.protocol.membership.transitions import Phase

# A transfer that advances reports more often than this.
_STALL_SHOWN_S = 3.0


class Status:
    """Keeps the phase's ``reason`` and the ``awaited`` nodes.  It only reads the rules."""

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        checkpoints: Checkpoints,
        stops: Stops,
        pauses: Pauses,
        links: Links,
        outages: Outages,
        stalls: Stalls,
    ) -> None:
        self.reason = ""
        self.awaited: Awaited | None = None
        self._journal = journal
        self._nodes = nodes
        self._checkpoints = checkpoints
        self._stops = stops
        self._pauses = pauses
        self._links = links
        self._outages = outages
        self._stalls = stalls

    def explain(self, phase: Phase, reason: str) -> None:
        """Announce ``reason`` if it is new."""
        if reason != self.reason:
            self.reason = reason
            data: dict[str, object] = {"phase": phase.value, "epoch": self._journal.hard.epoch}
            self._journal.say("phase", reason, data)

    def stay(self, phase: Phase, stay: Stay) -> None:
        """Record what a rule has said about staying in ``phase``."""
        self.awaited = stay.awaited or self.awaited
        if stay.reason:
            self.explain(phase, stay.reason)

    def waits(self, phase: Phase, tick_s: float, *, parking: bool) -> Iterator[Wait]:
        """Why the job neither trains nor ends at this moment."""
        awaited = self.awaited
        if awaited and phase in (Phase.RECOVERING, Phase.GATHERING, Phase.STOPPING):
            first_start = not self._journal.hard.formations and bool(self._nodes.roster.unheard())
            left_s = awaited.left_ticks * tick_s
            yield Wait("nodes", awaited.what, left_s, awaited.key, routine=first_start)
        if wait := self._phase_wait(phase, tick_s, parking=parking):
            yield wait
        if stall := self._stalls.wait():
            yield stall

    def _phase_wait(self, phase: Phase, tick_s: float, *, parking: bool) -> Wait | None:
        if phase in (Phase.STOPPING, Phase.GATHERING):
            return self._for_restart(phase, tick_s, parking=parking)
        if phase in (Phase.FORMING, Phase.STARTING):
            return self._for_start(phase, tick_s)
        if phase is Phase.PAUSING:
            return self._for_pause(tick_s)
        if phase is Phase.SAVING:
            save = self._for_save(tick_s, routine=False)
            return save or Wait("save", "the checkpoint directory to be read")
        return self._for_end(tick_s) if phase is Phase.RUNNING else None

    def _for_restart(self, phase: Phase, tick_s: float, *, parking: bool) -> Wait | None:
        ticks, key = self._stops.exit_timeout()
        if ranks := phase_waits.for_exit(self._nodes.roster, ticks * tick_s, key, parking=parking):
            return ranks
        if self.awaited is not None:
            return None
        return (
            self._for_save(tick_s, routine=False)
            or self._links.wait(phase, tick_s)
            or self._outages.wait()
            or Wait("restart", f"a retry: {self.reason}")
        )

    def _for_start(self, phase: Phase, tick_s: float) -> Wait:
        """A link that holds the start up, or else a long transfer, or else the script."""
        nodes = self._nodes
        hard = self._journal.hard
        behind = [report for report in nodes.member_reports() if not nodes.has_started(report)]
        current = [report for report in behind if report.epoch == hard.epoch]
        return (
            self._links.wait(phase, tick_s, after_s=_STALL_SHOWN_S)
            or (hard.formation and phase_waits.for_restore(current, hard.formation.restore))
            or phase_waits.for_start(behind, forming=phase is Phase.FORMING)
        )

    def _for_pause(self, tick_s: float) -> Wait:
        left_s = self._pauses.left_ticks() * tick_s
        key = self._pauses.clock().key
        if not self._journal.hard.leaving:
            return phase_waits.for_pause(self._not_done(), left_s, key=key)
        return phase_waits.for_pause(self._pauses.without_snapshot(), left_s, exits=False, key=key)

    def _for_end(self, tick_s: float) -> Wait | None:
        """The last checkpoint, or the nodes whose script still runs while others' has ended."""
        busy = self._not_done()
        if not busy:
            return self._for_save(tick_s, routine=True)
        if self._nodes.any_done():
            return Wait("end", f"the script to end on {name_nodes(busy)}", routine=True)
        return None

    def _for_save(self, tick_s: float, *, routine: bool) -> Wait | None:
        commit = self._checkpoints.commit
        writers = self._checkpoints.writers
        reports = self._nodes.roster.reports(writers)
        return phase_waits.for_save(commit, writers, tick_s, routine=routine, reports=reports)

    def _not_done(self) -> list[int]:
        return [r.node for r in self._nodes.member_reports() if r.state is not NodeState.DONE]
