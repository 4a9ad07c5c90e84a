"""Notices a trainer subclass that trains outside its framework's loop, where no step is saved.

The evidence is an optimizer update that the inherited loop has not led to.  A subclass that also
calls that loop has a phase of its own before or after it, and only gets a warning.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from types import FunctionType
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.notices import notice
from ftrain.runtime.script.functions import closure_of, may_call_inherited, module_of_function

# An object, and the methods through which its framework gets to the loop, outermost first.
Route = tuple[object, Sequence[str]]


class OwnLoopWatch:
    """Watches the updates of one training call, if a class outside ``package`` is on a route."""

    def __init__(self, package: str, routes: Iterable[Route]) -> None:
        self._overrides: list[str] = []
        self._replacements: list[str] = []  # those that don't seem to call the inherited method
        self._hook: RemovableHandle | None = None
        self._has_entered = False
        for owner, methods in routes:
            own = [one for one in type(owner).__mro__ if not _is_in(one, package)]
            for index, method in enumerate(methods):
                if kind := next((one for one in own if method in vars(one)), None):
                    self._overrides.append(name := f"{kind.__name__}.{method}()")
                    below = methods[index + 1 :]
                    if not any(may_call_inherited(one, method, below) for one in _functions(own)):
                        self._replacements.append(name)

    def watch(self) -> None:
        """The inherited loop is not running: it is yet to begin, or has ended."""
        if self._overrides and self._hook is None:
            self._hook = register_optimizer_step_pre_hook(self._before_update)

    def entered(self) -> None:
        """The inherited loop is running."""
        self._has_entered = True
        self.close()

    def close(self) -> None:
        """Stop watching."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def returned(self) -> None:
        """The training call has returned.  It may have changed weights without an optimizer."""
        if self._overrides and not self._has_entered:
            notice(
                f"{self._overrides[0]} has returned without running its framework's training "
                "loop, so ftrain has saved nothing for it"
            )

    def refusal(self) -> SessionError:
        """The error for a trainer that has bypassed the loop."""
        name = next(iter([*self._replacements, *self._overrides]), "the trainer")
        return SessionError(
            f"{name} has a training loop of its own, which ftrain.attach() and --attach can't save "
            "or resume: call the inherited method, use ftrain.Session in that loop, or launch "
            "without attaching the trainer"
        )

    def _before_update(self, *_: Any) -> None:
        if self._replacements and not self._has_entered:
            raise self.refusal()
        notice(
            f"{self._overrides[0]} makes optimizer steps outside its framework's training loop, or "
            "in a second run of it. They get no snapshots, so a restart repeats all of them"
        )


def _is_in(kind: type, package: str) -> bool:
    return kind is object or kind.__module__.startswith(f"{package}.")


def _functions(kinds: Iterable[type]) -> Iterator[FunctionType]:
    """The classes' methods, and the functions that their decorators hold."""
    waiting = [value for kind in kinds for value in vars(kind).values()]
    seen = set()
    while waiting:
        if not isinstance(function := waiting.pop(), FunctionType) or function in seen:
            continue
        seen.add(function)
        if module_of_function(function).startswith("ftrain."):  # --attach's wrapper
            waiting.append(getattr(function, "__wrapped__", None))
        else:
            yield function
            waiting += closure_of(function).values()
