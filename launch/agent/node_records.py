"""The agent's side of the records that hosts pass to each other (launch/common/records/)."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from ftrain.comms.files.background import off_loop
from ftrain.launch.common.records.catalog import CHECKPOINTS, STATE, is_relayed
from ftrain.launch.common.records.files import FileCopy, RecordFiles
from ftrain.launch.common.records.relay import (
    PeerRecords,
    RecordsOffer,
    RecordsReply,
    begin_handoff,
    private_roots,
)

_FINISH_S = 3.0
_POLL_S = 0.05


class _Coordinator(Protocol):
    @property
    def connected(self) -> bool: ...
    def send(self, message: object) -> None: ...


class NodeRecords:
    """Answers the coordinator's offers.  Without any, it never looks at a file."""

    def __init__(self, run_dir: Path, checkpoints: Path, coordinator: _Coordinator) -> None:
        self._coordinator = coordinator
        self._files = RecordFiles(run_dir, checkpoints, self._is_wanted)
        self._offers: asyncio.Queue[RecordsOffer] = asyncio.Queue()
        self._connection = ""
        self._private: tuple[str, ...] = ()
        self._peer = PeerRecords()

    def receive(self, offer: RecordsOffer) -> None:
        """Queue an offer for :meth:`run`."""
        self._offers.put_nowait(offer)

    async def run(self) -> None:
        """Answer offers until cancelled."""
        while True:
            reply = await off_loop(self._answer, await self._offers.get())
            self._coordinator.send(reply)
            self._peer.has(reply.records)

    async def finish(self) -> None:
        """Wait briefly until the coordinator has fetched what the ranks have written last."""
        with suppress(OSError):  # which includes the timeout
            async with asyncio.timeout(_FINISH_S):
                while self._private and self._coordinator.connected:
                    unsent, _ = await off_loop(self._unsent)
                    await asyncio.sleep(_POLL_S)  # also lets the last reply leave
                    if not unsent:
                        return

    def _is_wanted(self, name: str) -> bool:
        return name.startswith(self._private) and is_relayed(name)

    def _answer(self, offer: RecordsOffer) -> RecordsReply:
        if offer.connection != self._connection:
            self._connection = offer.connection
            self._peer = PeerRecords()
            self._private = private_roots(self._files, offer.marker)
            if CHECKPOINTS in self._private:
                begin_handoff(self._files, offer.launch)
            return RecordsReply(offer.connection, self._private, has_more=bool(self._private))
        self._peer.has(offer.records)
        try:
            self._files.install(offer.records)
            return RecordsReply(offer.connection, self._private, *self._unsent())
        except OSError as error:
            return RecordsReply(offer.connection, self._private, problem=str(error))

    def _unsent(self) -> tuple[tuple[FileCopy, ...], bool]:
        return self._peer.lacks(filter(_is_written_by_nodes, self._files.scan().values()))


def _is_written_by_nodes(record: FileCopy) -> bool:
    """Other files come from the coordinator's host, so a copy here can only be outdated."""
    return not (record.name.startswith(STATE) or record.name.endswith((".ended", "/bucket.json")))
