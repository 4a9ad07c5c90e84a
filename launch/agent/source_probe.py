"""Checks that a node reaches the snapshot managers that its restore needs.

The transfer itself can't tell: a cut link may also hold the ranks in ``init_process_group``, before
they ask for anything.  The coordinator decides what follows (``membership/protocol/cuts.py``).
"""

from __future__ import annotations

import asyncio

from ftrain.comms.channel import Identity, connect
from ftrain.comms.errors import FtrainError
from ftrain.comms.job import JobSpec
from ftrain.comms.membership.protocol.node import NodeMember

_EVERY_S = 1.0
_ANSWER_S = 3.0


async def probe_sources(job: JobSpec, machine: NodeMember) -> None:
    """Connect to each of :meth:`NodeMember.sources_to_probe` and report, until cancelled."""
    identity = Identity(job.run_id, "agent", machine.report.node, machine.report.incarnation)
    secret = bytes.fromhex(job.secret)

    async def answers(address: str) -> bool:
        try:
            channel = await connect(address, identity, secret, timeout_s=_ANSWER_S)
        except FtrainError:
            return False
        channel.close()
        return True

    while True:
        await asyncio.sleep(_EVERY_S)
        addresses = machine.sources_to_probe()
        answered = await asyncio.gather(*map(answers, addresses))
        machine.probed([one for one, ok in zip(addresses, answered, strict=True) if not ok])
