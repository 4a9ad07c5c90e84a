"""Keeps the writes of one object a second apart, where the store demands that.

Other processes write the same objects, so a writer first looks at the object.  A version that it
sees for the first time may be new, unless its time, which is in whole seconds, says otherwise.
"""

from __future__ import annotations

import random
import threading
import time
from collections import OrderedDict
from collections.abc import Callable

GAP_S = 1.05
_JITTER_S = 0.2  # keeps two waiting processes apart
_ROUNDS = 3  # of waiting for an object that others keep writing
_REMEMBER_S = 5.0
_RANDOM = random.SystemRandom()  # a rank's own random numbers must not change

Look = Callable[[], tuple[str, float] | None]  # an object's tag and time; None if it is missing


class WriteSpacing:
    """When each object of one place may be written again; thread-safe."""

    def __init__(self) -> None:
        self.known = False  # the store is GCS or R2
        self.found = False  # it has refused a second write, in this process or in the owner's probe
        self._has_probed = False
        self._lock = threading.Lock()
        self._versions: OrderedDict[str, tuple[str | None, float]] = OrderedDict()

    @property
    def is_on(self) -> bool:
        """Whether writers have to wait."""
        return self.known or self.found

    def adopt(self, *, found: bool) -> None:
        """Take over what the owner's probe has found, unless this process has probed since."""
        self.found |= found and not self._has_probed

    def begin_probe(self) -> None:
        """Forget the limit, which may be that of a store from which the prefix was copied."""
        self.found = False
        self._has_probed = True

    def note(self, name: str, tag: str | None) -> None:
        """Record a write that is no newer than this moment; None: it left no new version."""
        now = time.monotonic()
        with self._lock:
            self._versions[name] = tag, now
            self._versions.move_to_end(name)
            while next(iter(self._versions.values()))[1] < now - _REMEMBER_S:
                self._versions.popitem(last=False)

    def wait(self, name: str, look: Look) -> None:
        """Return when ``name`` may be written; at once if the store has no limit."""
        for _ in range(_ROUNDS if self.is_on else 0):
            if (left_s := self._left_s(name, look)) <= 0:
                return
            _pause(left_s)

    def refused(self, name: str, look: Look) -> None:
        """Wait after HTTP status 429, which shows the limit if the object was just written."""
        if not self.is_on and self._left_s(name, look) > 0:
            self.found = True
        _pause(GAP_S)

    def _left_s(self, name: str, look: Look) -> float:
        there = look()
        with self._lock:
            tag, since_s = self._versions.get(name, (None, -_REMEMBER_S))
        left_s = since_s + GAP_S - time.monotonic()
        if there is None or (there[0] == tag and left_s > GAP_S - _REMEMBER_S):
            return left_s
        if time.time() > there[1] + 1 + GAP_S:
            return left_s
        self.note(name, there[0])
        return GAP_S


def _pause(least_s: float) -> None:
    time.sleep(least_s + _RANDOM.uniform(0, _JITTER_S))  # nothing signals the end of the second
