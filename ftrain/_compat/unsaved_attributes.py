"""A simple check for unsaved attributes.  ftrain uses runtime/extensions/checks/unsaved/."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


class UnsavedAttributes:
    """Watches the public numeric attributes of ``objects``, less and less often."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self._objects = list(objects)
        self._first: dict[str, str] | None = None
        self._calls = 0

    def check(self) -> str:
        """Call it once per step.  Returns a warning the first time that something has changed."""
        self._calls += 1
        if self._calls & (self._calls - 1):  # not a power of two
            return ""
        now = {
            f"{type(one).__name__}.{name}": repr(value)
            for one in self._objects
            for name, value in getattr(one, "__dict__", {}).items()
            if type(value) in (int, float) and not name.startswith("_")
        }
        if self._first is None:
            self._first = now
        changed = [name for name, value in now.items() if self._first.get(name) != value]
        if not changed:
            return ""
        self._objects = []
        return (
            f"{', '.join(changed)} changed during training but is not saved, so a restart resets "
            "it: if it matters, give a callback state_dict() and load_state_dict(), and a "
            "LightningModule on_save_checkpoint() and on_load_checkpoint()"
        )
