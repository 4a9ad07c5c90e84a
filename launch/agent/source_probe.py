"""Checks that a node reaches the snapshot managers that it needs, or that were cut off from it.

A restore's transfer can't tell: a cut link may also hold the ranks in ``init_process_group``,
before they ask for anything.  The coordinator decides what follows
(``recovery/protocol/membership/cuts.py``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ftrain.comms.errors import FtrainError
from ftrain.comms.job import JobSpec
from ftrain.comms.timers import aligned_delay_s
from ftrain.comms.transport.channel import Identity, connect
from ftrain.recovery.protocol.membership.node import NodeMember

_EVERY_S = 1.0
_ANSWER_S = 3.0


class SourceProbe:
    """Connects to each of :meth:`NodeMember.sources_to_probe`; ``pump`` sends the report.

    ``is_still_cut`` repeats diagnosis' measurement, since a cut link may let a handshake through.
    """

    def __init__(
        self,
        job: JobSpec,
        machine: NodeMember,
        pump: Callable[[], None],
        is_still_cut: Callable[[str], Awaitable[bool]],
    ) -> None:
        report = machine.report
        self._identity = Identity(job.run_id, "agent", report.node, report.incarnation)
        self._secret = bytes.fromhex(job.secret)
        self._machine = machine
        self._pump = pump
        self._is_still_cut = is_still_cut
        self._due = asyncio.Event()

    def probe_now(self) -> None:
        """Ranks are starting.  If a link rejects them, the coordinator must already know why."""
        self._due.set()

    async def run(self) -> None:
        """Probe until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(aligned_delay_s(_EVERY_S)):
                    await self._due.wait()
            self._due.clear()
            before = self._machine.report.unreachable
            addresses = self._machine.sources_to_probe()
            answered = await asyncio.gather(*map(self._answers, addresses))
            unanswered = [one for one, ok in zip(addresses, answered, strict=True) if not ok]
            # Diagnosis may have added an address meanwhile.
            added = {*self._machine.report.unreachable} - {*before}
            self._machine.probed(sorted({*unanswered, *added}))
            self._pump()

    async def _answers(self, address: str) -> bool:
        try:
            channel = await connect(address, self._identity, self._secret, timeout_s=_ANSWER_S)
        except FtrainError:
            return False
        channel.close()
        return not await self._is_still_cut(address)
