"""The events of a step, and how they reach the observers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from ftrain.comms.errors import NumericsError
from ftrain.comms.protocol.phases import Phase

if TYPE_CHECKING:
    from ftrain.runtime.lifecycle import StepLifecycle


class StepObserver:
    """Lives for one generation, and overrides the events that it needs; they are listed in order.

    Events are called in the training thread.  An exception in one reaches the script.
    """

    def __init__(self, lifecycle: StepLifecycle) -> None:
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._generation, self._page = lifecycle.generation, lifecycle.generation.page

    def before_restore(self) -> None:
        """The generation is open, and the state is about to be restored."""

    def restored(self) -> None:
        """The state is restored, or the run is new.  The replica group has not joined yet."""

    def ready(self) -> None:
        """The state is final, and the optimizer hooks are installed."""

    def loop_started(self) -> None:
        """The script has entered its training loop."""

    def before_batch(self) -> None:
        """A batch is about to be drawn."""

    def after_batch(self) -> None:
        """Drawing has ended, with a batch or an exception."""

    def step_began(self, now_ns: int) -> None:
        """The step has its batch, and forward follows."""

    def optimizer_called(self, optimizer: Optimizer) -> None:
        """``optimizer.step()`` was called, in a step or not.  A closure has not run yet, and
        without one this follows :meth:`before_optimizer`."""

    def snapshot_wait(self) -> AbstractContextManager[object]:
        """The context in which the optimizer waits for the snapshot; for one observer only."""
        return nullcontext()

    def before_optimizer(self) -> None:
        """The snapshot is complete, and an optimizer of the current step is about to write."""

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        """``optimizer.step()`` has written."""

    def check_state(self) -> None:
        """A framework is about to save or evaluate the live state: raise if it is bad."""

    def body_ended(self) -> None:
        """The loop's body has ended.  The replica strategy may still decline to count it."""

    def repeats_update(self) -> bool:
        """True: the step is not counted, and the state is back at the start of its update."""
        return False

    def step_counted(self) -> None:
        """``run.step`` includes the step, which has no record yet."""

    def before_snapshot(self) -> None:
        """The state is that of the new step boundary."""

    def numerics_error(self, *, last: bool, stopping: bool) -> NumericsError | None:
        """Why training must roll back, if it must.  ``last``: no step follows this boundary.
        ``stopping``: that is because of a stop request, so other ranks may have left already."""
        return None

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """The snapshot has begun, if one is due.  The arguments are those of the boundary."""

    def before_finish(self) -> None:
        """The last step is done, and the last snapshot follows."""

    def defers_last_snapshot(self, take: Callable[[], None]) -> bool:
        """True: it can't be taken now, and this observer calls ``take`` once it can."""
        return False

    def phase_changed(self, phase: Phase) -> None:
        """At any time: the rank has entered ``phase``."""

    def discarding(self) -> None:
        """At any time, in any thread: later values are wrong, and only :meth:`close` follows."""

    def close(self) -> None:
        """The generation or the Session is closed."""


class Events:
    """For each event, the methods of the observers that override it, in the observers' order."""

    def __init__(self, observers: Sequence[StepObserver]) -> None:
        for event, default in vars(StepObserver).items():
            if not event.startswith("_"):
                handling = (o for o in observers if getattr(type(o), event) is not default)
                setattr(self, event, tuple(getattr(o, event) for o in handling))

    if TYPE_CHECKING:

        def __getattr__(self, event: str) -> tuple[Callable[..., Any], ...]: ...
