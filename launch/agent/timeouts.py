"""The agent's timeouts for requests to the snapshot manager and the fork server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ftrain.launch.agent.liveness import POLL_S, Liveness

_READY_S_MAX = 300.0  # torch may come from a cold network file system
_ENDS_MAX = 3  # of servers meanwhile: the next one would end in the same way


class Timeouts:
    """Named timeouts; beginning one again resets it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def __contains__(self, what: str) -> bool:
        return what in self._timers

    def begin(self, what: str, limit_s: float, otherwise: Callable[[], None]) -> None:
        """Wait for ``what``; after ``limit_s`` call ``otherwise``, which is to end it."""
        self.end(what)
        self._timers[what] = self._loop.call_later(limit_s, otherwise)

    def follow(
        self, what: str, pid: Callable[[], int], idle_s_max: float, otherwise: Callable[[], None]
    ) -> None:
        """Call ``otherwise`` if a process fails to answer; time counts only while it is idle."""
        liveness = Liveness(pid, idle_s_max)

        def poll() -> None:
            if liveness.expired():
                otherwise()
            else:
                self.begin(what, POLL_S, poll)

        self.begin(what, POLL_S, poll)

    def end(self, what: str) -> None:
        """Cancel the timeout for ``what``, if there is one."""
        timer = self._timers.pop(what, None)
        if timer is not None:
            timer.cancel()


class ForkServerTimeout:
    """Limits how long a request waits for the fork server to become ready.

    Args:
        give_up: told why; the wait is over then.
        kill: ends the server, which is caught in something.
        notify: receives the kind and text of each notice.
    """

    def __init__(
        self,
        give_up: Callable[[str], None],
        kill: Callable[[], None],
        notify: Callable[[str, str], None],
    ) -> None:
        self._give_up = give_up
        self._kill = kill
        self._notify = notify
        self._ends = 0
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    def begin(self) -> None:
        """Start or reset the timeout."""
        self.end()
        self._ends = 0
        self._timer = self._loop.call_later(_READY_S_MAX, self._late)

    def end(self) -> None:
        """Cancel the timeout."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def server_ended(self, how: str) -> None:
        """Count a server's exit, and give up after too many during one wait."""
        self._ends += 1
        if self._timer is not None and self._ends >= _ENDS_MAX:
            self.end()
            self._give_up(f"the fork server ended: {how}")

    def _late(self) -> None:
        self._timer = None
        why = f"the fork server was not ready in {_READY_S_MAX:g} s"
        self._notify("warning", f"{why}: it is being replaced")
        self._kill()
        self._give_up(why)
