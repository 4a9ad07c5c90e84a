"""The coordinator's side of the records that hosts pass to each other (launch/common/records/)."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field

from ftrain.comms.files.background import off_loop
from ftrain.launch.common.records.files import FileCopy, RecordFiles
from ftrain.launch.common.records.relay import (
    PeerRecords,
    RecordsOffer,
    RecordsReply,
    leave_markers,
)

_EVERY_S = 1.0
_POLL_S = 0.005


@dataclass(slots=True)
class _Link:
    connection: str = field(default_factory=lambda: secrets.token_hex(8))
    peer: PeerRecords = field(default_factory=PeerRecords)
    private: tuple[str, ...] | None = None  # None: not known yet
    offered: tuple[FileCopy, ...] | None = None  # in the offer that has no reply yet
    has_more: bool = False
    begun_round: int = 0
    done_round: int = 0


class RecordRelay:
    """Keeps the records in ``files`` equal to those of each host with directories of its own.

    In a *round*, each node gets the coordinator's records, and sends its own.
    """

    def __init__(
        self,
        files: RecordFiles,
        launch: str,
        send: Callable[[int, object], None],
        warn: Callable[[str], None],
    ) -> None:
        self._files = files
        self._launch = launch
        self._send = send
        self._warn = warn
        self._marker = secrets.token_hex(8)
        self._links: dict[int, _Link] = {}
        self._replies: list[tuple[_Link, RecordsReply]] = []
        self._uninstalled: dict[str, FileCopy] = {}
        self._round = 1
        self._wake = asyncio.Event()
        self._troubled: set[str] = set()

    def connected(self, node: int) -> None:
        """A node's agent has a new connection."""
        self._links[node] = _Link()
        self._wake.set()

    def hear(self, node: int, reply: RecordsReply) -> None:
        """Take an agent's reply."""
        link = self._links.get(node)
        if link is None or link.connection != reply.connection:
            return
        if reply.problem:
            self._warn_once(f"node {node}", reply.problem)
        self._replies.append((link, reply))
        self._uninstalled |= {
            one.name: max(one, self._uninstalled.get(one.name, one)) for one in reply.records
        }
        self._wake.set()

    async def exchange(self, nodes: Callable[[], Collection[int]], timeout_s: float) -> list[int]:
        """Begin a round, and wait for ``nodes``; returns those that have not completed it."""
        self._round += 1
        wanted = self._round
        self._wake.set()

        def late() -> list[int]:
            return [node for node in nodes() if not self._has_done(node, wanted)]

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while late() or self._uninstalled:
                    await asyncio.sleep(_POLL_S)  # no event tells that `nodes` has changed
        return late()

    def _has_done(self, node: int, wanted: int) -> bool:
        link = self._links.get(node)
        return link is not None and (link.private == () or link.done_round >= wanted)

    async def run(self) -> None:
        """Do rounds until cancelled."""
        await off_loop(leave_markers, self._files, self._marker, self._launch)
        while True:
            try:
                async with asyncio.timeout(_EVERY_S):
                    await self._wake.wait()
            except TimeoutError:
                self._round += 1
            self._wake.clear()
            try:
                await self._take_replies()
                await self._offer()
            except OSError as error:
                self._warn_once("the coordinator", str(error))

    async def _take_replies(self) -> None:
        replies = list(self._replies)
        if records := list(self._uninstalled.values()):
            await off_loop(self._files.install, records)
        for record in records:
            if self._uninstalled[record.name] is record:
                del self._uninstalled[record.name]
        del self._replies[: len(replies)]
        for link, reply in replies:
            if not reply.problem:  # else the next round offers them again
                link.peer.has((*(link.offered or ()), *reply.records))
            if reply.problem or not (link.has_more or reply.has_more):
                link.done_round = link.begun_round
            link.private = reply.private
            link.offered = None

    async def _offer(self) -> None:
        current = self._round
        due = {
            node: link
            for node, link in self._links.items()
            if link.offered is None and not self._has_done(node, current)
        }
        needs_files = any(link.private for link in due.values())
        records = await off_loop(self._files.scan) if needs_files else {}
        for node, link in due.items():
            if self._links[node] is link:
                wanted = (
                    one for one in records.values() if one.name.startswith(link.private or ())
                )
                link.offered, link.has_more = link.peer.lacks(wanted)
                link.begun_round = current
                offer = RecordsOffer(link.connection, self._marker, self._launch, link.offered)
                self._send(node, offer)

    def _warn_once(self, who: str, problem: str) -> None:
        if who not in self._troubled:
            self._troubled.add(who)
            self._warn(
                f"{who} can't keep the run's records up to date ({problem}), so a restart may"
                " begin another tracker run: check that host's disk"
            )
