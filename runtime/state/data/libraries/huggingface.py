"""The ``IterableDataset`` of Hugging Face ``datasets``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ftrain.runtime.state.data.libraries.base import LibraryState, defined_in


def recognize(part: Any) -> LibraryState | None:
    """The state of ``part``, if it is a stream of this library."""
    ours = defined_in(part, "state_dict", "datasets") and hasattr(part, "_starting_state_dict")
    return _Stream(part) if ours else None


class _Stream(LibraryState):
    """A stream, whose next iterator begins from the last loaded state if its epoch matches.

    Before datasets 5.3 all later iterators do too.  Since 5.3 ``load_state_dict`` also sets the
    epoch, and refuses None.
    """

    rereads = True

    def __init__(self, part: Any) -> None:
        super().__init__(part)
        self._scripts_state = part._starting_state_dict
        self._iteration = part._state_dict  # each iterator replaces this object when it begins
        kinds = {type(one).__name__ for one in nested_iterables(part._ex_iterable)}
        self.has_cursor = "BufferShuffledExamplesIterable" not in kinds
        if self.has_cursor:
            self.slow = "torch's DataLoader can't reach the state of its workers; torchdata's "
            self.slow += "StatefulDataLoader continues at once"
        else:
            omitted = "the state_dict() of a datasets stream omits its shuffle buffer"
            self.slow = f"{omitted}; torchdata's StatefulDataLoader continues at once, without the "
            self.slow += "samples in the buffer"
            self.inexact = f"{omitted}: shuffle the files beforehand and leave out shuffle(), or "
            self.inexact += "pass the stream to torch's DataLoader, which is replayed exactly"

    def restart_in_worker(self, epoch: int, first_epoch: int) -> None:
        # The epoch is in shared memory, and the rank has set it.
        if epoch != first_epoch:
            self.part._starting_state_dict = None

    def _start(self) -> Any:
        self._iteration = self.part._state_dict
        return self.part._starting_state_dict

    def _cursor(self) -> Any:
        return (self.part if self.stand_in is None else self.stand_in).state_dict()

    def _load(self, state: Any) -> None:
        self._iteration = self.part._state_dict
        if self.stand_in is not None:
            self.stand_in.load_state_dict(state)
        elif state is None:
            self.part._starting_state_dict = None
        else:
            self.part.load_state_dict(state)

    def _settle(self) -> bool:
        begun = self.part._state_dict is not self._iteration
        # If the stream has kept the state that ftrain loaded, the script's own takes its place.
        if begun and self.part._starting_state_dict is not None:
            self.part._starting_state_dict = self._scripts_state
        return begun or self.stand_in is not None


def nested_iterables(iterable: Any) -> Iterator[Any]:
    """A stream's ``_ex_iterable``, and those that it reads."""
    yield iterable
    for inner in (getattr(iterable, "ex_iterable", None), *getattr(iterable, "ex_iterables", ())):
        if inner is not None:
            yield from nested_iterables(inner)
