"""The events of a step, how observers register for them, and how they reach the observers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any, TypeVar

from torch.optim import Optimizer

from ftrain.comms.errors import NumericsError
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.patching.catalog import SESSION, Feature
from ftrain.runtime.base.patching.switches import contained, guarded, is_on
from ftrain.runtime.step.observers.views import StepControl, StepView

_Factory = TypeVar("_Factory", bound="Callable[[Any], StepObserver | None]")
_registered: dict[int, tuple[Feature, Callable[[Any], StepObserver | None]]] = {}


class Order(IntEnum):
    """Observers get each event in this order.  Add up to 9 for the order within a group."""

    STATE = 10  # completes the restored state, or decides what is saved
    DIAGNOSIS = 20  # writes its evidence before the agent sees the step's progress
    PROGRESS = 30
    CHECKS = 40
    FAULTS = 50  # fire in the phase that was reported, after the checks have seen the step
    COSTS = 60  # sees the snapshots that the others take


def observer(order: int, feature: Feature = SESSION) -> Callable[[_Factory], _Factory]:
    """Register a class, or a function that returns an observer if the generation needs one.

    It is called with the lifecycle, as a ``StepView`` or a ``StepControl``.
    """

    def register(factory: _Factory) -> _Factory:
        assert order not in _registered, f"two observers have order {order}"
        _registered[order] = feature, factory
        return factory

    return register


def standard_observers(lifecycle: StepControl) -> list[StepObserver]:
    """The observers of the lifecycle's current generation, in their order."""
    observers = []
    for _, (feature, factory) in sorted(_registered.items()):
        if (made := guarded(feature)(factory)(lifecycle)) is not None:
            made.feature = feature
            observers.append(made)
    return observers


class StepObserver:
    """Lives for one generation, and overrides the events that it needs; they are listed in order.

    Events are called in the training thread.  An exception in one reaches the script, unless the
    observer's feature is optional and the error is its own: then only :meth:`close` follows.

    A step leaves the CPU caches cold, so even a call that returns at once costs microseconds.  An
    observer therefore mutes the events for which it has no use at present.
    """

    feature = SESSION
    _muted: frozenset[str] = frozenset()
    _events: Events | None = None

    def __init__(self, lifecycle: StepView) -> None:
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._generation, self._page = lifecycle.generation, lifecycle.generation.page

    def _mute(self, *events: str) -> None:
        """In the training thread: get none of these events from now on."""
        self._set_muted(self._muted.union(events))

    def _unmute(self, *events: str) -> None:
        """In the training thread: undo :meth:`_mute`."""
        self._set_muted(self._muted.difference(events))

    def _set_muted(self, muted: frozenset[str]) -> None:
        changed = muted ^ self._muted
        self._muted = muted
        if self._events is not None:
            for event in changed:
                self._events.update(event)

    def before_restore(self) -> None:
        """The generation is open, and the state is about to be restored."""

    def tensors_restored(self) -> None:
        """The registered objects have their values, and the rest of the state follows."""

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

    def snapshot_wait_began(self) -> None:
        """The optimizer is about to wait for the snapshot."""

    def snapshot_wait_ended(self) -> None:
        """The optimizer's wait for the snapshot is over, also after an error."""

    def before_optimizer(self) -> None:
        """The snapshot is complete, and an optimizer of the current step is about to write."""

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        """``optimizer.step()`` has written."""

    def after_scaler(self, scaler: Any) -> None:
        """``scaler.step()`` has stepped an optimizer, or skipped it."""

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

    def state_described(self) -> None:
        """The tensors were listed anew, for a snapshot or for a boundary that may get one."""

    def numerics_error(self, *, last: bool, stopping: bool) -> NumericsError | None:
        """Why training must roll back, if it must.  ``last``: no step follows this boundary.
        ``stopping``: that is because of a stop request, so other ranks may have left already."""
        return None

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """The snapshot has begun, if one is due.  The arguments are those of the boundary."""

    def before_finish(self) -> None:
        """The last step is done, and the last snapshot follows."""

    def defers_last_snapshot(self, take: Callable[[], None]) -> bool:
        """Return True to postpone the last snapshot, and call ``take`` once it can be taken."""
        return False

    def loop_left(self) -> None:
        """The rank has entered the phase FINISHED: also by a break or an exception, and again
        whenever it returns to that phase."""

    def phase_changed(self, phase: Phase) -> None:
        """At any time: the rank has entered ``phase``."""

    def objection(self, *, regroup: bool) -> str:
        """At any time, in any thread: why a rollback in this process would not be exact, or "".
        ``regroup``: it would get new process groups too."""
        return ""

    def before_parking(self) -> None:
        """At a boundary: the rank decides whether it rolls back in place here."""

    def discarding(self) -> None:
        """At any time, in any thread: later values are wrong, and only :meth:`close` follows."""

    def close(self) -> None:
        """The generation or the Session is closed, or the feature has failed."""


class Events:
    """For each event, the methods of the observers that override it, in the observers' order."""

    def __init__(self, observers: Sequence[StepObserver]) -> None:
        self._open = list(observers)
        self._handlers: dict[str, list[tuple[StepObserver, Callable[..., Any]]]] = {}
        for event, default in vars(StepObserver).items():
            if callable(default) and not event.startswith(("_", "close")):
                handling = (o for o in observers if getattr(type(o), event) is not default)
                self._handlers[event] = [
                    (one, guarded(one.feature)(getattr(one, event))) for one in handling
                ]
                self.update(event)
        for one in observers:
            one._events = self

    def update(self, event: str) -> None:
        """Pass ``event`` to the observers that have not muted it."""
        calls = (call for one, call in self._handlers[event] if event not in one._muted)
        setattr(self, event, tuple(calls))

    def close(self, *, only_failed: bool = False) -> None:
        """Close each observer once."""
        for one in [one for one in self._open if not (only_failed and is_on(one.feature))]:
            self._open.remove(one)
            one._events = None
            with contained(one.feature):
                one.close()

    if TYPE_CHECKING:

        def __getattr__(self, event: str) -> tuple[Callable[..., Any], ...]: ...
