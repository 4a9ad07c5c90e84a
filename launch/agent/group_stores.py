"""Opens the TCPStore of each generation when the coordinator asks for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from ftrain.comms.host.process import describe_exit
from ftrain.comms.protocol.messages import OpenStore, StoreOpened
from ftrain.launch.agent.fork_server_client import ForkServerClient
from ftrain.launch.agent.rank_spawner import RankSpawner
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.agent.timeouts import ForkServerTimeout
from ftrain.launch.worker.messages import StoreRequest, StoreServed

_ANSWER_S_MAX = 3.0  # a fork takes milliseconds
# A store that is taken for a stray, before it is known, is asked for again.  So often it is not:
# the server hangs.
_TRIES = 5
_AHEAD_S = 1.0  # after a formation: by then its ranks are forked


class GroupStores:
    """The current generation's TCPStore, and the next one, opened early to speed up recovery.

    Args:
        server: forks the stores' processes.
        bind: host that stores listen on.
        opened: told of the store that was ordered, or why there is none.
        lost: the store that was told is gone, and how it ended.
        notify: receives the kind and text of each notice.
        opens_ahead: False: a store is opened only when it is ordered.
    """

    def __init__(
        self,
        server: ForkServerClient | RankSpawner,
        reaper: Reaper,
        bind: str,
        opened: Callable[[StoreOpened], None],
        lost: Callable[[str], None],
        notify: Callable[[str, str], None],
        *,
        opens_ahead: bool = True,
    ) -> None:
        self._opens_ahead = opens_ahead
        self._server = server
        self._reaper = reaper
        self._bind = bind
        self._opened = opened
        self._lost = lost
        self._notify = notify
        self._wanted = 0  # epoch that waits for its store
        self._ready_timeout = ForkServerTimeout(self._give_up, server.kill, notify)
        self._told: StoreOpened | None = None
        self._present = 0  # process of the store that was told
        self._ahead: StoreServed | None = None
        self._late: asyncio.TimerHandle | None = None  # asked: when the server should have answered
        self._tries = 0
        self._loop = asyncio.get_running_loop()

    def order(self, message: OpenStore) -> None:
        """The coordinator wants a store, for a formation that begins when no rank is alive."""
        if self._told is not None and self._told.epoch == message.epoch:
            self._opened(self._told)  # it did not hear
            return
        if self._wanted != message.epoch:
            self._wanted = message.epoch
            self._ready_timeout.begin()
            self._server.interrupt_late_imports()
        self._go_on()

    def served(self, message: StoreServed) -> None:
        """Take the fork server's answer to a store request."""
        self._hear()
        if message.problem:
            self._give_up(message.problem)
            return
        self._reaper.watch(message.pid, partial(self._ended, message.pid))
        if self._ahead is not None:  # asked for twice
            self._reaper.kill(self._ahead.pid)
        self._ahead = message
        self._loop.call_soon(self._go_on)  # behind the notice that it ended, if it did already

    def server_ready(self) -> None:
        """There is a fork server, which knows of nothing that was asked of another one."""
        self._hear()
        self._go_on()

    def server_down(self, how: str) -> None:
        """Note that the fork server has ended; another one follows."""
        self._ready_timeout.server_ended(how)

    def close(self) -> None:
        """Stop waiting for a store."""
        self._ready_timeout.end()
        self._hear()

    def _give_up(self, why: str) -> None:
        self._ready_timeout.end()
        if self._wanted:
            self._opened(StoreOpened(self._wanted, 0, why))
        self._wanted = 0

    def _go_on(self) -> None:
        if self._wanted and self._ahead is not None:
            gone, self._present = self._present, self._ahead.pid
            self._reaper.kill(gone)  # that of ranks which are gone
            self._told = StoreOpened(self._wanted, self._ahead.port)
            self._wanted, self._ahead = 0, None
            self._ready_timeout.end()
            self._opened(self._told)
            self._loop.call_later(_AHEAD_S, self._ask)
        elif self._wanted:
            self._ask()

    def _ask(self) -> None:
        is_due = self._wanted or self._opens_ahead
        if is_due and self._ahead is None and self._late is None and self._server.ready:
            self._late = self._loop.call_later(_ANSWER_S_MAX, self._ask_again)
            self._server.post(StoreRequest(self._bind))

    def _ask_again(self) -> None:
        self._late, self._tries = None, self._tries + 1
        if self._tries < _TRIES:
            self._ask()
        else:
            self._notify("warning", "the fork server opens no store: it is being replaced")
            self._server.kill()

    def _hear(self) -> None:
        self._tries = 0
        if self._late is not None:
            self._late.cancel()
            self._late = None

    def _ended(self, pid: int, status: int) -> None:
        if self._ahead is not None and self._ahead.pid == pid:
            self._ahead = None
            self._loop.call_later(_AHEAD_S, self._ask)
        elif pid == self._present:
            self._present, self._told = 0, None
            self._lost(describe_exit(status))
