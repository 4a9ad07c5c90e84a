"""What the membership machine keeps for the replay of a failed step, and its part in it.

The rules are in ``recovery/protocol/numerics.py``.  Their state is in the machine's persistent
state, so a decision, its skips and its quarantine are stored together or not at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from ftrain.comms.protocol.messages import FailureKind, NodePlace, NodeReport, RankFailure, Skip
from ftrain.recovery.protocol.membership.quarantine import Quarantine


class Action(StrEnum):
    """What was decided about a failed step."""

    REPLAY = "replay"
    SPARE = "spare"  # replay it with a spare in the place of the node it came from
    TRANSIENT = "transient"  # the replay was clean
    NODE = "node"  # it was clean on the spare: the node stays in quarantine
    SKIP = "skip"
    REWIND = "rewind"  # go back, and leave out the batches around the step
    STOP = "stop"
    LEARNING_STOPPED = "learning_stopped"  # only a report: the loss scaler skips every update
    LEARNING_RESUMED = "learning_resumed"


@dataclass(frozen=True, slots=True)
class FailedStep:
    """The earliest step that failed in a generation, from all ranks' reports."""

    epoch: int
    failure: RankFailure  # the most telling one, without its traceback
    node: int  # of that rank
    nodes: int  # in the generation
    origins: tuple[int, ...] = ()  # nodes on which the fault arose

    @property
    def step(self) -> int:
        """The failed step, counted from 0."""
        return self.failure.step

    @property
    def update_start(self) -> int:
        """The first step of the failed update."""
        return self.step if self.failure.update is None else self.failure.update.steps.step

    @property
    def origin(self) -> int:
        """The one node that may be at fault, or -1."""
        if self.nodes == 1:
            return self.node
        return self.origins[0] if len(self.origins) == 1 else -1


@dataclass(frozen=True, slots=True)
class Replay:
    """A step that failed and is being repeated."""

    failed: FailedStep
    replaced: int = -1  # the node that gave its place to a spare for this replay


@dataclass(frozen=True, slots=True)
class Rewind:
    """The steps that a rewind left out, and how often that range was widened."""

    skip: Skip
    update_steps: int = 1
    widenings: int = 0

    @property
    def end(self) -> int:
        """The first step after the range."""
        return self.skip.step + self.skip.count


@dataclass(frozen=True, slots=True)
class GoingBack:
    """Marks the history of generation ``epoch`` after ``step`` as unsound."""

    epoch: int
    step: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayState:
    """What must survive the coordinator.  Only ``skips`` and ``rewinds`` outlive the launch."""

    skips: tuple[Skip, ...] = ()  # all of the run's, in order
    rewinds: tuple[Rewind, ...] = ()  # likewise
    going_back: GoingBack | None = None  # the newest of this launch
    heard: FailedStep | None = None  # of the generation that is ending; not judged yet
    replay: Replay | None = None
    replayed: tuple[int, ...] = ()  # the step of each recent replay
    row: tuple[Skip, ...] = ()  # this launch's newest skips, with no trained step between them
    check_until: int = -1  # ranks check each step up to this one


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The data of a ``numerics`` event; docs/reference/numerics.md explains the fields."""

    action: Action
    failure: FailureKind
    step: int
    epoch: int
    rank: int
    node: int = -1
    cause: str = ""
    confirmed: bool = False
    skip: Skip | None = None
    samples_lost: int = 0
    withdrawn: tuple[Skip, ...] = ()


@dataclass(frozen=True, slots=True)
class Ruling:
    """The next state, and the decisions that lead to it, each with its message."""

    state: ReplayState
    decisions: tuple[tuple[Decision, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Nodes:
    """What the rules may know about the nodes, and do to them."""

    quarantine: Quarantine
    present: Sequence[NodeReport]
    members: Sequence[int]

    def set_aside(self, node: int, cause: str, trial_step: int = -1) -> str:
        """Give a member's place to a spare; returns why that can't be done, or ""."""
        return self.quarantine.set_aside(node, cause, self.present, self.members, trial_step)


class ReplayRules(Protocol):
    """Decides about steps that failed because of their numbers or their batch."""

    def hear(
        self,
        state: ReplayState,
        epoch: int,
        failures: Sequence[RankFailure],
        places: Sequence[NodePlace],
    ) -> ReplayState:
        """Note failures of generation ``epoch``.  If ``heard`` is then set, they are these rules'
        matter, and don't count towards ``launch.max_restarts``."""

    def progress(self, state: ReplayState, sound_step: int, nodes: Nodes) -> Ruling:
        """The current generation has completed ``sound_step`` steps, and all were sound."""

    def judge(self, state: ReplayState, nodes: Nodes) -> Ruling:
        """The generation's ranks are gone: decide about what was ``heard``."""
