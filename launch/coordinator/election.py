"""The leader election that the coordinators of a job, and those of a fleet, take part in."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable

from ftrain.comms.errors import FtrainError, LeadershipLostError, StoreUnreachableError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.store.base import CoordinatorStore, Leader, LeaderWatch, Term

_CAMPAIGN_TIMEOUT_S = 10.0
_RETRY_S = 0.2
_POLL_S = 0.2
_TERM_POLL_S = 0.05


class ElectionCandidate(ABC):
    """Coordinates whenever it wins the election, and tells this host's processes who leads.

    Args:
        address: where others find ``listener``.
        announce: called with each notice for the user.
        contested: whether other hosts have candidates too.
    """

    subject: str  # what is coordinated, for messages: "job" or "fleet"
    outage_effect: str  # what the user should expect while the store is down

    def __init__(
        self,
        store: CoordinatorStore,
        listener: socket.socket,
        address: str,
        announce: Callable[[Notice], None],
        *,
        contested: bool,
    ) -> None:
        self._store, self._announce = store, announce
        self._listener, self._address = listener, address
        self._contested = contested
        self._last_term = False  # a subclass sets it to make run() end with this term
        self._last_warning = ""
        self._writing = threading.Lock()
        self._written_term = 0

    @abstractmethod
    async def _serve(self, term: Term) -> None:
        """Coordinate; cancelled when the term is over."""

    @abstractmethod
    def _read_leader(self) -> Leader | None:
        """The newest leader that this host knows of; None: this launch has had none."""

    @abstractmethod
    def _write_leader(self, leader: Leader) -> None:
        """Tell this host's processes; may raise OSError."""

    def _not_elected(self) -> None:
        """Another process has led for a whole campaign.  Raise if there should be none."""
        return

    async def run(self) -> None:
        """Campaign and lead until cancelled.

        An error that waiting can't fix is raised only while the launch has had no leader.  Later
        it is a warning, because training goes on.
        """
        watch = outages = None
        if self._contested:
            watch = self._store.watch_leader(self._on_leader)
            outages = asyncio.create_task(self._report_outages(watch))
        try:
            while not self._last_term:
                try:
                    await self._lead(await self._campaign())
                except LeadershipLostError:
                    pass
                except FtrainError as error:
                    led = await off_loop(self._read_leader) is not None
                    if self._last_term or not (led or isinstance(error, StoreUnreachableError)):
                        raise
                    if watch is None or watch.trouble is None:
                        self._warn(f"the {self.subject} has no coordinator for now: {error}")
                    await asyncio.sleep(_RETRY_S)
        finally:
            if outages is not None:
                outages.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await outages

    async def _campaign(self) -> Term:
        """Wait for a term.  Meanwhile connections are closed, so that clients look again."""
        # An asyncio server would leave open a connection that it accepts just before its close().
        loop = asyncio.get_running_loop()
        self._listener.setblocking(False)
        loop.add_reader(self._listener, _refuse, self._listener)
        store = self._store
        try:
            while True:
                before = await off_loop(self._read_leader)
                if before is not None and before.address == self._address:
                    # It had this process's socket, so it no longer serves.
                    await asyncio.to_thread(store.revoke_lease, before.term, _CAMPAIGN_TIMEOUT_S)
                term = await asyncio.to_thread(store.campaign, self._address, _CAMPAIGN_TIMEOUT_S)
                if term is not None:
                    return term
                self._not_elected()
        finally:
            loop.remove_reader(self._listener)

    async def _lead(self, term: Term) -> None:
        serving = asyncio.create_task(self._serve(term))
        try:
            while not (term.lost.is_set() or serving.done()):
                await asyncio.sleep(_TERM_POLL_S)
        finally:
            serving.cancel()
            try:
                with contextlib.suppress(asyncio.CancelledError):
                    await serving
            finally:
                await asyncio.to_thread(term.resign)

    async def _took_office(self, term: Term) -> None:
        """For :meth:`_serve` to call once it has loaded the state."""
        await off_loop(self._on_leader, Leader(self._address, term.number))
        self._last_warning = ""

    def _on_leader(self, leader: Leader | None) -> None:
        """Record a newer leader, also from the watch thread.  An ended term stays recorded."""
        with self._writing:
            if leader is not None and leader.term > self._written_term:
                self._written_term = leader.term
                with contextlib.suppress(OSError):  # they find the next one
                    self._write_leader(leader)

    async def _report_outages(self, watch: LeaderWatch) -> None:
        troubled = False
        while True:
            await asyncio.sleep(_POLL_S)
            trouble = watch.trouble
            if trouble is not None and not troubled:
                self._warn(f"{self.outage_effect}: {trouble}")
            elif trouble is None and troubled:
                self._announce(Notice(self.subject, "etcd answers again", {}))
                self._last_warning = ""
            troubled = trouble is not None

    def _warn(self, text: str) -> None:
        if text != self._last_warning:
            self._announce(Notice("warning", text, {}))
        self._last_warning = text


def _refuse(listener: socket.socket) -> None:
    with contextlib.suppress(OSError):
        listener.accept()[0].close()
