"""Finds a rank that is idle outside a Session's steps while other ranks wait for it.

Work outside the steps may take any time, so only idleness is evidence of a hang there.  A rank is
*idle* if it uses almost no CPU time and does almost no I/O, as its agent measures
(``recovery/idleness.py``).  The agent reports idle, waiting and exited ranks as *quiet*.

The rule needs every rank of the job to be quiet, because an idle rank may be polling for what a
working rank writes.  Ranks that are all idle, or all waiting, are not restarted.  Any other wait
that lasts as long only gets a warning.  The exception is a cut link, which explains the wait of
ranks that were restarted behind it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from ftrain.comms.protocol.diagnosis_messages import QuietRank
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import PLACES, Phase
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.findings import (
    STACKS_MAX,
    Diagnosis,
    Syndrome,
    failures_of,
    name_ranks,
    nodes_of,
)
from ftrain.recovery.protocol.diagnosis.links import LinkFault

# Steps and restores have rules of their own, and in the other phases a rank waits for ftrain.
_SCRIPT_PHASES = (Phase.STARTING, Phase.UNTRACKED, Phase.DECLARED, Phase.SAVING, Phase.FINISHED)
_INTERVAL_S_MAX = 2.0  # between two measurements of idleness
_INTERVALS_MIN = 16  # the fewest measurements within a timeout
_INTERVALS_LATE = 2  # a rank may have been idle for this many intervals before one shows it


@dataclass(frozen=True, slots=True)
class LongWait:
    """A wait that the user should know of, although nothing proves a hang."""

    text: str
    stacks_of: tuple[int, ...]  # the ranks whose stacks to show, a waiting one first


def idle_interval_s(config: DetectionConfig) -> float:
    """Return the time between two measurements of whether a rank is idle."""
    return min(_INTERVAL_S_MAX, min(config.user_warn_s, config.user_stall_s) / _INTERVALS_MIN)


class IdleRules:
    """Judges the quiet ranks of one generation.  ``rules.py`` calls it after ``HangRules``.

    ``previous`` is the instance of the generation before, which tells whether a restart has helped.
    """

    def __init__(
        self,
        config: DetectionConfig,
        world_size: int,
        node_of: Mapping[int, int],
        previous: IdleRules | None,
    ) -> None:
        self._config = config
        self._world_size = world_size
        self._node_of = node_of
        self._mentioned_s = 0.0  # the length of the current wait when `long_wait` last reported it
        # The phase and the step at which this rule has restarted this generation, and the one
        # before.
        self._restarted_at: tuple[Phase, int] | None = None
        self._previous_restart = previous._restarted_at if previous else None
        # A wait that returns after a restart is intended, so idleness in its phase is only
        # reported.
        self._tolerated_phases: set[Phase] = previous._tolerated_phases if previous else set()

    def judge(self, ranks: Collection[QuietRank]) -> Diagnosis | None:
        """Return the verdict on idle ranks that block the others, if the quiet ``ranks`` show any.

        It is a warning from ``user_warn_s`` on, and a restart from ``user_stall_s`` on.
        """
        if len(ranks) < self._world_size or any(state.idle_allowed for state in ranks):
            return None
        # A rank that is busy restoring explains every wait, and its node's watchdog judges it.
        if any(s.phase is Phase.RESTORING and not (s.waiting_s or s.exited) for s in ranks):
            return None
        waiting, idle = split_waiting([state for state in ranks if not state.exited])
        if not waiting or not idle or not all(map(_may_be_hung, idle)):
            return None

        config = self._config
        first = idle[0]
        idle_s = min(*waiting.values(), *(state.idle_s for state in idle))
        idle_at_most_s = idle_s + _INTERVALS_LATE * idle_interval_s(config)
        if idle_at_most_s < min(config.user_warn_s, config.user_stall_s) or idle_s < config.hang_s:
            return None

        suspects = tuple(state.rank for state in idle)
        text = (
            f"{name_ranks(suspects, self._node_of)} {'have' if len(idle) > 1 else 'has'} been idle "
            f"{PLACES[first.phase]} for {idle_s:.1f} s, which blocks "
            f"{name_ranks(waiting, self._node_of)}"
        )
        place = first.phase, first.step
        restart = idle_at_most_s >= config.user_stall_s
        if place == self._previous_restart or first.phase in self._tolerated_phases:
            if restart:
                self._tolerated_phases.add(first.phase)
            text += (
                "; a restart did not help before, so none follows. Stop the job and look at the "
                "stacks, or wrap an intended wait in ftrain.allow_idle()"
            )
            restart = False
        elif restart:
            self._restarted_at = place
            text += " (detection.user_stall_s)"
        else:
            text += (
                f"; a restart follows at {config.user_stall_s:g} s (detection.user_stall_s). "
                "If this wait is intended, wrap it in ftrain.allow_idle()"
            )

        failures = failures_of(FailureKind.STALL, suspects, text, self._node_of)
        return Diagnosis(
            syndrome=Syndrome.NONCOMMUNICATION_HANG,
            text=text,
            ranks=suspects,
            nodes=nodes_of(suspects, self._node_of),
            step=first.step,
            evidence={
                "phase": first.phase.name.lower(),
                "waiting": sorted(waiting),
                "absent": list(suspects),
                "waited_s": round(idle_s, 3),
            },
            failures=failures if restart else (),
            stacks_of=(min(waiting), *suspects[:STACKS_MAX]),
        )

    def behind_cut_link(
        self, ranks: Collection[QuietRank], fault: LinkFault, was_link_named: bool
    ) -> Diagnosis | None:
        """Return the verdict on restarted ranks that all stand still while a link is cut.

        ``was_link_named`` says whether the verdict that restarted them named the link.  If not, no
        spare has been tried for one of its ends, so the ranks are ended again after only
        ``hang_s``.  Otherwise they get until ``user_stall_s`` for the link to return.
        """
        if len(ranks) < self._world_size or any(state.idle_allowed for state in ranks):
            return None
        config = self._config
        alive = sorted((state for state in ranks if not state.exited), key=lambda state: state.rank)
        waited_s = min((max(s.idle_s, s.waiting_s, s.blocked_s) for s in alive), default=0.0)
        due_s = min(config.user_warn_s, config.user_stall_s) if was_link_named else 0.0
        if not alive or waited_s < max(due_s, config.hang_s):
            return None

        restart = not was_link_named or waited_s >= config.user_stall_s
        text = f"{fault.name} is cut: the restarted ranks wait for it"
        if not restart:
            text += f"; a restart follows at {config.user_stall_s:g} s"
        if was_link_named:
            text += " (detection.user_stall_s)"
        suspects = tuple(sorted(r for r, node in self._node_of.items() if node in fault.nodes))
        failures = failures_of(FailureKind.STALL, suspects, text, self._node_of)
        return Diagnosis(
            syndrome=Syndrome.COMMUNICATION_HANG,
            text=text,
            location=fault.location,
            ranks=suspects,
            nodes=fault.nodes,
            links=fault.links,
            step=alive[0].step,
            evidence={
                "phase": alive[0].phase.name.lower(),
                "waiting": [state.rank for state in alive],
                "absent": [],
                "waited_s": round(waited_s, 3),
            },
            failures=failures if restart else (),
            stacks_of=suspects[:STACKS_MAX],
        )

    def long_wait(self, ranks: Collection[QuietRank]) -> Iterator[LongWait]:
        """Warn of a wait without a verdict: at ``user_stall_s``, and whenever it has doubled."""
        waiting = {state.rank: state.waiting_s for state in ranks if state.waiting_s}
        waited_s = max(waiting.values(), default=0.0)
        if any(state.idle_allowed for state in ranks):
            # Count the allowed wait as mentioned, since the waiting ranks see its end a little
            # later.
            self._mentioned_s = waited_s
        elif waited_s < self._mentioned_s:  # a new wait has begun
            self._mentioned_s = 0.0
        due_s = max(self._config.user_stall_s, self._config.hang_s, 2 * self._mentioned_s)
        if waited_s < due_s:
            return
        self._mentioned_s = waited_s
        others = [rank for rank in range(self._world_size) if rank not in waiting]
        # If all ranks wait, recovery/protocol/membership/rules/stalls.py reports the stall.
        if not others:
            return
        text = (
            f"{name_ranks(waiting, self._node_of)} {'have' if len(waiting) > 1 else 'has'} waited "
            f"{waited_s:.0f} s for {name_ranks(others, self._node_of)}, but nothing proves a hang, "
            "so the job continues"
        )
        yield LongWait(text, (*list(waiting)[:1], *others[:STACKS_MAX]))


def split_waiting(ranks: list[QuietRank]) -> tuple[dict[int, float], list[QuietRank]]:
    """Return the waiting ranks' waits in seconds, by rank, and the other ranks in order.

    A host that has enqueued a collective on a GPU blocks at some later call, where it may spin.  So
    a rank also waits if it stands still after a collective that another rank has not called.
    """
    waiting = {state.rank: state.waiting_s for state in ranks if state.waiting_s}
    others = sorted((state for state in ranks if not state.waiting_s), key=lambda state: state.rank)
    fewest = min((state.collectives for state in others), default=0)
    waiting |= {s.rank: max(s.idle_s, s.blocked_s) for s in others if s.collectives > fewest}
    return waiting, [state for state in others if state.rank not in waiting]


def _may_be_hung(state: QuietRank) -> bool:
    """Whether an idle rank is in a phase that this rule judges, and a restart could help it."""
    # A restart does not help a rank whose checkpoint's file system has stalled.
    waits_for_storage = state.phase is Phase.SAVING and state.waits_for_disk
    return state.phase in _SCRIPT_PHASES and not waits_for_storage
