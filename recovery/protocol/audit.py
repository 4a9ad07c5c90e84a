"""Decides when a step is audited, and what its runs show.

Every rank has an :class:`Auditor`.  After each run of the step, all ranks give theirs the
elementwise maximum of their votes, so they decide alike.  Runs are compared on the whole job: a
third run has to equal one of the first two on every rank.  The run that counts is always the last.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

FIRST_RUNS_OUTVOTED_MAX = 3  # audits in a row; hardware does not prefer the first run
_NOBODY = -(1 << 62)
_VOTE = 3  # numbers that say where something differs


class Outcome(StrEnum):
    """How an audit ended."""

    EQUAL = "equal"
    CORRUPT = "corrupt"  # two of three runs agree
    NONDETERMINISTIC = "nondeterministic"  # no two do
    UNSAVED = "unsaved"  # the first run always differs, so the snapshot lacks something
    REFUSED = "refused"  # the job can't repeat a step

    @property
    def ends_audits(self) -> bool:
        """Whether the launch goes on without audits."""
        return self not in (Outcome.EQUAL, Outcome.CORRUPT)


@dataclass(frozen=True, slots=True)
class Run:
    """What one run of the step has computed on one rank."""

    state: Mapping[str, str]  # digests by name
    own: int  # checksum of the loss and the gradients before they were averaged


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The data of an ``audit`` event; docs/reference/numerics.md explains the fields."""

    outcome: Outcome
    step: int
    rank: int = 0  # that reports it
    node: int = -1
    cause: str = ""
    epoch: int = 0
    seconds: float = 0.0

    def __str__(self) -> str:
        where = f"{self.cause} on rank {self.rank}"
        blame = f"it counts against node {self.node}" if self.node >= 0 else "no node can be named"
        off = ". Audits are off for this launch"
        remedy = ": keep it in session.state, or begin its name with _ if training never reads it"
        texts = {
            Outcome.EQUAL: "both runs are equal",
            Outcome.CORRUPT: f"silent corruption: one of three runs has a different {where}. "
            f"Training continues from the two that agree, and {blame}",
            Outcome.NONDETERMINISTIC: f"all three runs differ, first in {where}, so the script is "
            f"not deterministic, or the hardware often fails{off}; `ftrain verify` finds the cause",
            Outcome.UNSAVED: f"in {FIRST_RUNS_OUTVOTED_MAX} audits in a row the first run "
            f"differed, now in {where}. The likely cause is no corruption, but a value that the "
            "step needs and no snapshot holds, so the audits have changed the training: keep it "
            f"in session.state{off}",
            Outcome.REFUSED: f"rank {self.rank} can't repeat a step, because {self.cause}"
            f"{remedy if 'variable' in self.cause else ''}{off}",
        }
        return f"audit of step {self.step}: {texts[self.outcome]}"


class Auditor:
    """One rank's part, in a generation that begins at boundary ``step``.

    That boundary itself is never audited, so a failure that an audit causes can't recur.
    """

    def __init__(self, every: int, step: int, rank: int, node: int) -> None:
        self.start: int | None = None  # the boundary from which the current update is audited
        self.runs: list[Run] = []
        self._every, self._rank, self._node = every, rank, node
        self._due: int | None = self._after(step)  # None: audits are off
        self._outvoted = 0  # first runs, in a row

    def at_boundary(self, step: int) -> None:
        """An update has ended at boundary ``step``, and the next one may be audited."""
        if self._due is not None and step >= self._due:
            self.start = step

    def postpone(self) -> None:
        """The update can't be repeated; the next one is tried."""
        self.start, self.runs = None, []

    def turn_off(self) -> None:
        """No further update is audited."""
        self.start, self.runs, self._due = None, [], None

    def vote(self, run: Run) -> list[int]:
        """Add a run.  For each earlier one: whether the state differs, and the rank's own part."""
        here, numbers = [-self._rank, -self._node, self._node], []
        for earlier in self.runs:
            for differs in (earlier.state != run.state, earlier.own != run.own):
                numbers += here if differs else [_NOBODY] * _VOTE
        self.runs.append(run)
        return numbers

    def decide(self, votes: Sequence[int]) -> Verdict | None:
        """Take the maximum of all ranks' votes; None: the update has to run again."""
        assert self.start is not None
        found = [votes[at : at + _VOTE] for at in range(0, len(votes), _VOTE)]
        states, owns = found[::2], found[1::2]
        differing = [number for number, state in enumerate(states) if state[0] != _NOBODY]
        if len(differing) == len(states) < 2:
            return None
        verdict, outvoted = Verdict(outcome=Outcome.EQUAL, step=self.start), 0
        if differing:
            wrong = differing[0]
            verdict = replace(verdict, rank=-states[wrong][0], cause=self._difference(wrong))
            outvoted = self._outvoted + 1 if wrong == 0 else 0
            if len(differing) == len(states):
                verdict = replace(verdict, outcome=Outcome.NONDETERMINISTIC)
            elif outvoted >= FIRST_RUNS_OUTVOTED_MAX:
                verdict = replace(verdict, outcome=Outcome.UNSAVED)
            else:  # averaging spreads a wrong gradient to the state of ranks that did no wrong
                _, first, last = owns[wrong] if owns[wrong][0] != _NOBODY else states[wrong]
                node = last if -first == last else -1
                verdict = replace(verdict, outcome=Outcome.CORRUPT, node=node)
        self._due, self._outvoted = self._after(self.start), outvoted
        self.postpone()
        if verdict.outcome.ends_audits:
            self.turn_off()
        return verdict

    def _after(self, step: int) -> int:
        return (step // self._every + 1) * self._every

    def _difference(self, number: int) -> str:
        first, last = self.runs[number].state, self.runs[-1].state
        return next((name for name in {**first, **last} if first.get(name) != last.get(name)), "")
