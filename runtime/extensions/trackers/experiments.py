"""Gives each experiment of a run its own history, and so its own ``${now}`` and tracker runs.

A script reads the history before its trainer shows which experiment it is.  So it begins with the
one that was used last, and is restarted if that was wrong.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

FILE = "experiments.json"  # in the first history's folder, once there is a second one


class Experiments(msgspec.Struct, frozen=True):
    """The histories of a run."""

    trainers: tuple[frozenset[int], ...] = ()  # the numbers of each history's trainers
    current: int = 0
    launch: str = ""  # that has made it the current one
    is_new: bool = False  # that launch has created it

    def with_trainer(
        self,
        number: int,
        launch: str,
        *,
        saved: Collection[int],
        passed: Collection[int],
        replaced: Collection[int],
    ) -> Experiments:
        """The histories once this trainer begins.  A launch changes the current one twice at most.

        Args:
            saved: the trainers that have records.
            passed: those that this process has called before.
            replaced: if it is new, those whose place it takes.
        """
        histories = self.trainers or (frozenset(saved),)
        current, has_changed = histories[self.current], self.launch == launch
        stays = number in current if number in saved else current.isdisjoint(replaced)
        if stays or (has_changed and self.is_new):
            joined = list(histories)
            joined[self.current] = current | {number}
            return replace(self, trainers=tuple(joined)) if self.trainers else self
        wanted = frozenset({number, *passed})
        fitting = [index for index, one in enumerate(histories) if wanted <= one]
        if fitting and number in saved and not has_changed:
            return Experiments(histories, fitting[-1], launch)
        return Experiments((*histories, wanted), len(histories), launch, is_new=True)


def decode(stored: bytes) -> Experiments:
    """The content of :data:`FILE`; that of a run with one experiment if it is damaged."""
    try:
        found = msgspec.json.decode(stored, type=Experiments)
    except msgspec.DecodeError:
        return Experiments()
    return found if 0 <= found.current < len(found.trainers) else Experiments()
