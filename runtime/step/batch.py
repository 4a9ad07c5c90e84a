"""What a step's global batch is made of when replica groups come and go.

A step takes one or more *rounds*.  In a round every group makes the same number of backward passes,
then all gradients are summed; whose sum holds is decided here, from what all groups know alike.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from ftrain.comms.errors import SessionError


class BatchPolicy(StrEnum):
    """What becomes of a step in which a replica group is lost."""

    RESCALE = "rescale"  # it is the average over the others
    DROP = "drop"  # it changes nothing, and its samples are assigned again
    CONSTANT = "constant"  # the others take over what the lost one had to do


class Outcome(StrEnum):
    """What the sum of a round is good for."""

    AVERAGE = "average"
    NOTHING = "nothing"
    MORE = "more"  # it is part of the step's, and another round follows


@dataclass(frozen=True, slots=True)
class Round:
    """One group's part in a round.

    Args:
        passes: backward passes, as many as all others make.
        idle: of these, the first ones whose gradients do not count.
        weight: what its gradients count in the sum.
    """

    passes: int
    idle: int
    weight: int


@dataclass(frozen=True, slots=True)
class Batch:
    """The rule for a whole run, equal in all groups.

    Args:
        accumulate: backward passes that make a step: of every group, or with ``CONSTANT`` of all
            together.
    """

    policy: BatchPolicy = BatchPolicy.RESCALE
    accumulate: int = 1

    @classmethod
    def of(cls, policy: str, accumulate: int) -> Batch:
        """What a script asks for; raises SessionError."""
        if policy not in tuple(BatchPolicy):
            known = ", ".join(f"'{one}'" for one in BatchPolicy)
            raise SessionError(f"Session(batch_policy={policy!r}): it is one of {known}")
        if not isinstance(accumulate, int) or accumulate < 1:
            raise SessionError(
                f"Session(accumulate={accumulate!r}): a step has one backward pass or more"
            )
        return cls(BatchPolicy(policy), accumulate)

    def round(self, done: int, groups: int, place: int | None) -> Round:
        """What a group does next.

        Args:
            done: passes of the step that are in the sums of rounds before.
            groups: that were in the sum before: everybody knows of the same ones.
            place: among these; None: it has come since, and what it does does not count yet.
        """
        if self.policy is not BatchPolicy.CONSTANT:
            counts = place is not None
            return Round(self.accumulate, 0 if counts else self.accumulate, int(counts))
        missing = self.accumulate - done
        passes = -(-missing // groups)
        surplus = passes * groups - missing  # less than one for each
        idle = passes if place is None else int(place >= groups - surplus)
        return Round(passes, idle, passes - idle)

    def outcome(self, weight: int, *, lost: bool) -> Outcome:
        """What to do with a sum.

        Args:
            weight: of all that is in it, rounds before included.
            lost: whether one that was in the sum before is not in this one.
        """
        if self.policy is BatchPolicy.CONSTANT and weight < self.accumulate:
            return Outcome.MORE
        if not weight or (self.policy is BatchPolicy.DROP and lost):
            return Outcome.NOTHING
        return Outcome.AVERAGE
