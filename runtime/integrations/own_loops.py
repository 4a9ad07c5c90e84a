"""Notices a trainer subclass that trains outside its framework's loop, where no step is saved.

The evidence is an optimizer update that the inherited loop has not led to.  A subclass that also
calls that loop has a phase of its own before or after it, and only gets a warning.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from types import FunctionType
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.notices import notice
from ftrain.runtime.script.bytecode import code_in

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
                    if not any(_continues(one, methods[index:]) for one in _functions(own)):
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
        if function.__globals__.get("__name__", "").startswith("ftrain."):  # --attach's wrapper
            waiting.append(getattr(function, "__wrapped__", None))
        else:
            yield function
            waiting += _enclosed(function).values()


def _enclosed(function: FunctionType) -> dict[str, Any]:
    try:
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        return {name: cell.cell_contents for name, cell in cells}
    except ValueError:  # a variable that has no value yet
        return {}


def _continues(function: FunctionType, methods: Sequence[str]) -> bool:
    """Whether it may call the inherited ``methods[0]``, or one of the methods below that."""
    known = function.__globals__ | _enclosed(function)
    for code in code_in(function.__code__):
        if not set(methods[1:]).isdisjoint(code.co_names):
            return True
        # `model.train()` has the same name, so look at whose method it is.
        for owner, load in pairwise(dis.get_instructions(code)):
            if load.argval != methods[0] or not load.opname.startswith("LOAD_"):
                continue
            of_super = load.opname == "LOAD_SUPER_ATTR" or owner.opname == "CALL"
            name = str(owner.argval)
            of_class = name[:1].isupper() or inspect.isclass(known.get(name))
            if of_class or (of_super and "super" in code.co_names):
                return True
    return False
