"""Finds a variable that the script sets before its loop, changes in it, and does not save.

A restarted script sets such a variable again, perhaps from ``session.step``.  A process that rolls
back in place keeps its later value.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.frames import global_variables, script_frames, variables_by_scope
from ftrain.runtime.script.lazy_imports import is_unresolved
from ftrain.runtime.script.objects import packages_of
from ftrain.runtime.script.temporaries import temporaries
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.walker import Change, Reading, Walker

_Key = tuple[object, str]  # the scope, and the name
Attribute = tuple[object, str]
_BUDGET = Budget(items=1 << 15, nbytes=1 << 26, elements=256)  # of each variable
_SET_BY_SAVING = (
    "dtype",
    "architectures",
    "auto_map",
)  # save_pretrained() writes them to the config


class LoopVariables:
    """The variables of the script's functions that are on the stack, and of their modules."""

    def __init__(self) -> None:
        self._names: set[_Key] | None = None
        self._values: dict[_Key, Reading] = {}
        self._attributes: Sequence[Attribute] = ()
        self._unresolved: set[_Key] = set()  # lazy imports, which may be resolved in the loop

    def remember(self, saved: Iterable[object], attributes: Sequence[Attribute] = ()) -> None:
        """A loop begins; ``saved``: the objects that a restore writes to, but for ``attributes``.

        A name that first appears in a loop is set there before it is read, or a restart would fail.
        """
        self._attributes = attributes
        self._values = _read(saved, self._names, attributes, self._unresolved)
        self._names = set(self._values) if self._names is None else self._names

    def compare(self, saved: Iterable[object]) -> dict[str, Change]:
        """The variables that may be read again and are not known to be as they were, by name."""
        now = _read(saved, self._values.keys(), self._attributes, self._unresolved)
        changes = {key: self._values[key].compare(reading) for key, reading in now.items()}
        found = [key for key, change in changes.items() if change is not Change.SAME]
        if found and (frame := next(script_frames(), None)) is not None:
            scope, harmless = list(variables_by_scope(frame))[-1], temporaries(frame)
            found = [
                (where, name) for where, name in found if where != scope or name not in harmless
            ]
        return {key[1]: changes[key] for key in found}

    def changed(self, saved: Iterable[object]) -> list[str]:
        """The names of the variables that :meth:`compare` returns."""
        return list(self.compare(saved))


def _read(
    saved: Iterable[object],
    names: Container[_Key] | None,
    attributes: Iterable[Attribute],
    unresolved: set[_Key],
) -> dict[_Key, Reading]:
    """Read the script's variables, except the kept ones, which a restore sets.

    The globals in ``unresolved`` are not read either.  It adds the lazy imports that it meets.
    """
    found, skipped = dict[_Key, object](), {*map(id, saved), *KEPT.held()}
    for frame in script_frames():
        skipped.add(id(global_variables(frame)))
        for scope, variables in variables_by_scope(frame).items():
            for name, value in list(variables.items()):
                if is_unresolved(value):
                    unresolved.add((scope, name))
                elif name[:1] != "_" and (names is None or (scope, name) in names):
                    found[scope, name] = value
    found = {key: value for key, value in found.items() if key not in KEPT.names}
    for owner, name in attributes:
        found[id(owner), f"{type(owner).__name__}.{name}"] = vars(owner).get(name)
    configs = [id(one) for one in found.values() if "transformers" in packages_of(type(one))]
    ignored = KEPT.names | {(config, name) for config in configs for name in _SET_BY_SAVING}
    walker = Walker(skipped, _BUDGET, follows_code=True, kept=ignored | unresolved)
    readings = walker.of_each(found.values())
    unresolved |= walker.unresolved
    return dict(zip(found, readings, strict=True))
