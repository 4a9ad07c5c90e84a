"""Decides whether rank failures point at a node or at the script.

A failure counts against a node (a **strike**) only if no other node had a fault of its own in that
epoch.  Moving the node's ranks to a spare is an experiment (a **trial**): if the failure comes back
without the node, it is the script's, and its symptom no longer counts against any node.  The user
hears of a node that has only run into the script's own error once that step succeeds without it.

Times are ticks.  ``row_epoch`` is the epoch of the first of the current consecutive failures, so
nothing has been trained since anything that happened in that epoch or later.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from ftrain.comms.protocol.error_classes import error_type, is_hardware_error, may_be_own_network
from ftrain.comms.protocol.messages import FailureKind, NodePlace, RankFailure
from ftrain.recovery.protocol.membership.roster import (
    GPU_KINDS,
    Trouble,
    is_consequence,
    ranks_to_nodes,
)

# Failures that are not the node's fault.
_SCRIPT_KINDS = (
    FailureKind.USAGE,
    FailureKind.UNSAVED,
    FailureKind.STARTED_OVER,
    FailureKind.NEW_START,
    FailureKind.RESTORE,
    FailureKind.LOSS,
    FailureKind.DESYNC,
    FailureKind.MEMORY,
    FailureKind.NO_MANAGER,
)
# Failures that the script raises itself, and that are more often its own than the node's.
OWN_ERROR_KINDS = (FailureKind.EXCEPTION, FailureKind.EXIT, FailureKind.CUDA_OOM)
_NUMBER = re.compile(r"0x[0-9a-f]+|\d+")
_SYMPTOM_CHARACTERS_MAX = 200


@dataclass(frozen=True, slots=True)
class NodeFault:
    """The first failure of a node's ranks that was not caused by another rank."""

    node: int
    node_rank: int
    symptom: str  # equal when the same thing happens again
    cause: str
    own_error: bool = False  # the script has raised it


@dataclass(frozen=True, slots=True)
class Strike:
    """A failure that counts against a node."""

    node: int
    epoch: int
    at: int


@dataclass(frozen=True, slots=True)
class Trial:
    """A node's replacement after ``epoch``, which tests whether it has caused ``fault``."""

    fault: NodeFault
    epoch: int
    at: int


@dataclass(frozen=True, slots=True)
class Blame:
    """The evidence so far."""

    strikes: tuple[Strike, ...] = ()
    trials: tuple[Trial, ...] = ()
    script_symptoms: tuple[tuple[str, int], ...] = ()  # and when each was last seen
    script_epoch: int = 0  # the last one in which a failure followed a rank to a spare
    hardware_errors: tuple[Strike, ...] = ()  # they count even if several nodes have failed

    def since(self, oldest: int, row_epoch: int) -> Blame:
        """A copy without the evidence before tick ``oldest``, unless nothing was trained since."""

        def counts(evidence: Strike | Trial) -> bool:
            return evidence.at > oldest or evidence.epoch >= row_epoch

        return replace(
            self,
            strikes=tuple(filter(counts, self.strikes)),
            trials=tuple(filter(counts, self.trials)),
            hardware_errors=tuple(filter(counts, self.hardware_errors)),
            script_symptoms=tuple(seen for seen in self.script_symptoms if seen[1] > oldest),
        )

    def count(self, node: int) -> int:
        """The node's strikes."""
        return sum(strike.node == node for strike in self.strikes)

    def with_strikes(self, *strikes: Strike) -> Blame:
        """A copy with ``strikes`` added."""
        return replace(self, strikes=(*self.strikes, *strikes))

    def with_trial(self, trial: Trial) -> Blame:
        """The node is being replaced, which uses up its strikes."""
        strikes = tuple(strike for strike in self.strikes if strike.node != trial.fault.node)
        return replace(self, strikes=strikes, trials=(*self.trials, trial))

    def refuted(self, faults: Sequence[NodeFault], row_epoch: int) -> tuple[Trial, ...]:
        """The trials whose failure has come back on another node.

        Any two of these show that: the same node rank, the same symptom, no progress in between.
        A GPU error that a script can cause needs only the symptom: it hits whichever rank gets the
        bad batch, or loses the race.
        """
        return tuple(
            trial
            for trial in self.trials
            if any(
                fault.node != trial.fault.node
                and (fault.node_rank == trial.fault.node_rank)
                + (fault.symptom == trial.fault.symptom) * _weight(fault.symptom)
                + (trial.epoch >= row_epoch)
                >= 2
                for fault in faults
            )
        )

    def without(self, trials: Sequence[Trial]) -> Blame:
        """A copy without ``trials``."""
        return replace(self, trials=tuple(trial for trial in self.trials if trial not in trials))

    def with_script_symptom(self, symptom: str, now: int) -> Blame:
        """The script has shown ``symptom`` just now."""
        seen = dict(self.script_symptoms) | {symptom: now}
        return replace(self, script_symptoms=tuple(seen.items()))

    def is_scripts(self, fault: NodeFault, row_epoch: int) -> bool:
        """Whether ``fault`` is known not to depend on the node."""
        return self.script_epoch >= row_epoch or fault.symptom in dict(self.script_symptoms)


def _weight(symptom: str) -> int:
    return 2 if symptom in GPU_KINDS.values() else 1


def symptom_of(failure: RankFailure) -> str:
    """A text that is equal when the same thing happens again."""
    # The wording of a faulty kernel's error depends on which library's call notices it.
    if failure.kind in GPU_KINDS.values() and not is_hardware_error(failure.cause):
        return failure.kind
    return f"{failure.kind}: {_NUMBER.sub('#', failure.cause)}"[:_SYMPTOM_CHARACTERS_MAX]


def lost_a_peer(failure: RankFailure) -> bool:
    """Whether the peer that a rank lost was one of ftrain's own connections, such as a donor."""
    return is_consequence(failure) and error_type(failure.cause) == "PeerLostError"


def may_be_a_nodes_fault(trouble: Trouble) -> bool:
    """Whether neither a lost node nor the kind of a failure explains ``trouble``."""
    return not (trouble.losses().nodes or any(f.kind in _SCRIPT_KINDS for f in trouble.failures))


def faults_of(trouble: Trouble, places: Sequence[NodePlace]) -> tuple[NodeFault, ...]:
    """One fault for each node that had one; none if something else explains the failures."""
    if not may_be_a_nodes_fault(trouble):
        return ()
    return _first_faults((one for one in trouble.failures if not is_consequence(one)), places)


def network_faults(trouble: Trouble, places: Sequence[NodePlace]) -> tuple[NodeFault, ...]:
    """If every rank only says that it lost a peer: the nodes whose network card may be the cause.

    The first report stops the other nodes' ranks, so a single such node was the first to fail.
    """
    if not may_be_a_nodes_fault(trouble) or not all(map(is_consequence, trouble.failures)):
        return ()
    return _first_faults((one for one in trouble.failures if may_be_own_network(one.cause)), places)


def _first_faults(
    failures: Iterable[RankFailure], places: Sequence[NodePlace]
) -> tuple[NodeFault, ...]:
    node_of = ranks_to_nodes(places)
    node_ranks = {place.node: number for number, place in enumerate(places)}
    faults: dict[int, NodeFault] = {}
    for failure in failures:
        if (node := node_of.get(failure.rank)) is not None:
            own_error = failure.kind in OWN_ERROR_KINDS
            fault = NodeFault(node, node_ranks[node], symptom_of(failure), failure.cause, own_error)
            faults.setdefault(node, fault)
    return tuple(faults.values())
