"""The data position for a plain iterator, and for data that has its own cursor.

A *cursor* is a position that the data itself saves and loads through its ``state_dict``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.replay import RecordedIterator
from ftrain.runtime.state.data.resharding import Resharder, StatefulResharder
from ftrain.runtime.state.data.sampling import Stretch
from ftrain.runtime.state.data.workers import Workers


class IteratorPosition(DataPosition):
    """The position in a generator or another iterator, which does not restart with each epoch.

    After a ``break``, the next epoch continues with the iterator's next batch.  So the stretch (the
    batches since the world size or batch size last changed) can span several epochs.  If it began
    5 batches before the current epoch, ``stretch.since`` is -5.
    """

    def load(self, state: dict[str, Any]) -> None:
        """Goes to the saved position ``state``.

        Unlike the base class, it restores the saved stretch even at the start of an epoch, because
        the iterator does not start again there.
        """
        super().load(state)
        if not self.index and "dealt" in state:
            self.resharder.stretch = Stretch.of(state["dealt"])

    def load_from_peer(self, state: dict[str, Any]) -> None:
        """Takes over the epoch, batch index and stretch from another replica group's ``state``.

        This group keeps its own data: the next draw advances its own iterator to that position.
        """
        own_state = self.state()
        own_state["began"] = own_state.get("began") or self._parts.save()
        self._to_replay = own_state
        self.epoch = state["epoch"]
        self.index = state["index"]
        self.resharder.stretch = Stretch.of(state["dealt"])

    def next_epoch(self) -> None:
        """Increments the epoch and resets the batch index.  The iterator goes on where it is."""
        stretch = self.resharder.stretch
        self.resharder.stretch = replace(stretch, since=stretch.since - self.index)
        self.epoch += 1
        self.index = 0


class StatefulPosition(DataPosition):
    """The position in data that has its own cursor, such as a StatefulDataLoader over a stream."""

    def _new_resharder(self, workers: Sequence[Workers]) -> Resharder:
        return StatefulResharder(self.data, self._parts, workers, self._rank, self._world_size)

    def _new_iterator(self, saved: dict[str, Any]) -> Iterator[Any]:
        last_draw = (saved.get("recorded") or {}).get("last")
        # A resharded epoch needs no other rank's state.
        resharded = self.resharder.stretch.since > 0
        if not (last_draw and last_draw["after"]) or saved["place"] == self._place or resharded:
            return super()._new_iterator(saved)
        # This rank can't reproduce a batch of the rank that saved, so it only loads that cursor.
        self._parts.set_states(last_draw["after"])
        self._recorded = RecordedIterator(partial(iter, self.data), self._parts)
        self._recorded.start(self.index)
        return self._recorded
