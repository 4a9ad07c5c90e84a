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
    """One group's part in a round: ``passes`` backward passes, as in all groups, of which the first
    ``idle`` don't count.  Its gradients have ``weight`` in the sum."""

    passes: int
    idle: int
    weight: int


@dataclass(frozen=True, slots=True)
class Batch:
    """A run's batch rule, equal in all groups.  A step has ``accumulate`` backward passes: in each
    group, or with ``CONSTANT`` in all together."""

    policy: BatchPolicy = BatchPolicy.RESCALE
    accumulate: int = 1

    @classmethod
    def of(cls, policy: str, accumulate: int) -> Batch:
        """Build the rule from a Session's arguments; raises SessionError if they are invalid."""
        if policy not in tuple(BatchPolicy):
            known = ", ".join(f"'{one}'" for one in BatchPolicy)
            raise SessionError(f"Session(batch_policy={policy!r}): it is one of {known}")
        if not isinstance(accumulate, int) or accumulate < 1:
            raise SessionError(
                f"Session(accumulate={accumulate!r}): a step has one backward pass or more"
            )
        return cls(BatchPolicy(policy), accumulate)

    def round(self, done: int, groups: int, place: int | None) -> Round:
        """Plan a group's next round, after ``done`` passes of the step were summed.

        ``groups`` were in the previous sum, as all agree.  ``place`` is this group's index among
        them, or None if it has joined since and does not count yet.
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
        """Decide what to do with a sum of total ``weight``, earlier rounds included.

        ``lost``: a group of the previous sum is missing from this one.
        """
        if self.policy is BatchPolicy.CONSTANT and weight < self.accumulate:
            return Outcome.MORE
        if not weight or (self.policy is BatchPolicy.DROP and lost):
            return Outcome.NOTHING
        return Outcome.AVERAGE
