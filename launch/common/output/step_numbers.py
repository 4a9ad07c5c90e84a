"""Turns stored steps into those that a user knows: each run and each trainer counts from 0.

The stored steps of a run directory count on across its runs and trainers.  The protocols and the
checkpoints know only those, so the launcher converts a message where it is logged or shown.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_NUMBER = r"\d+\b(?![.,]\d|/)"
# The forms in which ftrain names a step.  An option such as `--step 5` keeps the stored number.
_MENTION = re.compile(
    r"(?<![\w/.-])"
    rf"(?:[Ss]tep (?:before )?{_NUMBER}|[Ss]teps {_NUMBER} to {_NUMBER}"
    rf"|last equal after {_NUMBER} steps, and differed after {_NUMBER}"
    rf"|(?:other \d+ replicas|each other) after {_NUMBER} steps)"
)
# A trainer's last checkpoint may be published when the next trainer has begun at the same step.
_PUBLISHED = " is checkpointed"


def names_step(text: str) -> bool:
    """Whether ``text`` has anything that :meth:`StepNumbers.convert` takes for a step."""
    return _MENTION.search(text) is not None


class StepNumbers:
    """Knows the offset of each stored step.

    Args:
        starts: the first step and the offset of each run or trainer, oldest first.
    """

    def __init__(self, starts: Iterable[tuple[int, int]] = ()) -> None:
        self._starts = list(starts)
        self._current: int | None = None  # the offset with which the ranks train
        self._finished: tuple[int, int] | None = None  # the step and offset of a restored result

    @property
    def has_several(self) -> bool:
        """Whether the directory has several runs or trainers."""
        return len(self._starts) > 1

    def train_with(self, offset: int) -> None:
        """The ranks have opened a run or trainer that has steps left."""
        if self._current not in (None, offset):
            self._starts.append((self._current, self._current))
        self._current = offset
        self._finished = None

    def restore_finished(self, step: int, offset: int) -> None:
        """The ranks have restored a finished one, whose offset holds for ``step`` alone."""
        self._finished = (step, offset)

    def own(self, step: int, *, completed: bool = False) -> int:
        """What its run or trainer calls the stored ``step``.

        The last step of one is also step 0 of the next.  It is taken for the latter only while the
        ranks train that one, and not if it was ``completed``.
        """
        if self._finished is not None and step == self._finished[0] and not completed:
            return step - self._finished[1]
        if self._current is not None and step >= self._current + completed:
            return step - self._current
        return step - next((offset for first, offset in self._starts[::-1] if first < step), 0)

    def convert(self, text: str, quoted: Iterable[str] = ()) -> str:
        """``text`` with own steps in place of stored ones.

        Args:
            quoted: the user's texts, and those that have own steps already.  They are left as they
                are, as is everything after the first line.
        """
        if not (self._starts or self._current or self._finished):
            return text
        line, newline, rest = text.partition("\n")
        parts = (one.partition("\n")[0] for one in quoted)
        kept = [found.span() for one in parts for found in re.finditer(re.escape(one), line)]

        def own(mention: re.Match[str]) -> str:
            if any(start <= mention.start() and mention.end() <= end for start, end in kept):
                return mention[0]
            completed = line.startswith(_PUBLISHED, mention.end())
            return re.sub(
                r"\d+", lambda n: str(self.own(int(n[0]), completed=completed)), mention[0]
            )

        return _MENTION.sub(own, line) + newline + rest
