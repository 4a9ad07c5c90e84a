"""The interface through which the data position saves one object of a streaming library."""

from __future__ import annotations

from typing import Any


class LibraryState:
    """Saves and loads ``part``, in place of its own ``state_dict`` and ``load_state_dict``.

    A library's ``state_dict`` describes the running or the finished iteration, and what is loaded
    may apply to later epochs too.  Here a state always means "what the next iterator yields", and
    a loaded one applies to that iterator only.
    """

    has_cursor = False  # whether state() follows the iteration; otherwise the epoch is replayed
    collective = False  # each new iterator waits for one on every other rank of the node
    rereads = False  # it has a state_dict, but a plain iterator still begins at the epoch's start
    stand_in: Any = None  # what the loader reads in its place, for the rest of a resized epoch
    # For warnings; each is a reason with its remedy.
    slow = ""  # why a restart replays the epoch
    inexact = ""  # why no cursor around this object is exact
    unrepeatable = ""  # why not even a replay is exact

    def __init__(self, part: Any) -> None:
        self.part = part
        self._undrawn: tuple[Any] | None = None  # the state of an iterator that has not begun
        self._loaded = False

    def start(self) -> Any:
        """The state from which a new iterator would begin."""
        if self._undrawn is None or not self._loaded:  # asking may overwrite what was loaded
            self._undrawn, self._loaded = (self._start(),), False
        return self._undrawn[0]

    def state(self) -> Any:
        """The state from which a new iterator would continue the running one."""
        return self._cursor() if self._undrawn is None else self._undrawn[0]

    def load(self, state: Any) -> None:
        """Have the next iterator begin from what :meth:`start` or :meth:`state` returned."""
        self._undrawn, self._loaded = (state,), True
        self._load(state)

    def after_draw(self) -> None:
        """The loop has drawn a batch."""
        if self._undrawn is not None and self._settle():
            self._undrawn = None

    def seed(self, seed: int, epoch: int) -> None:
        """Seed what the library would seed from the clock; called before each epoch."""

    def start_in_worker(self, worker: int) -> None:
        """Called once in a new worker process, on its copy of the object."""

    def restart_in_worker(self, epoch: int, first_epoch: int) -> None:
        """In place of ``set_epoch`` in a persistent worker that was started in ``first_epoch``."""

    def _start(self) -> Any:
        return None

    def _cursor(self) -> Any:
        return None

    def _load(self, state: Any) -> None:
        """Apply the state; an object without any has nothing to do."""

    def _settle(self) -> bool:
        """Keep a loaded state from later iterators; False if no iterator has read it yet."""
        return True


def defined_in(part: Any, method: str, package: str) -> bool:
    """Whether ``part`` has this method from ``package``, and no subclass has replaced it."""
    module = getattr(getattr(type(part), method, None), "__module__", None)
    return isinstance(module, str) and module.startswith(f"{package}.")
