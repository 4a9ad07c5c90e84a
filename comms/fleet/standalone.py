"""A fleet coordinator in a thread, for programs that use the collectives without the launcher."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ftrain.comms.errors import UsageError
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.server import TICK_S, FleetServer
from ftrain.comms.transport.addresses import format_address, listen_tcp
from ftrain.configs.schema import FleetConfig

_log = logging.getLogger("ftrain.fleet")


@contextmanager
def run_coordinator(
    run_id: str,
    secret: bytes,
    address: str = "127.0.0.1:0",
    *,
    ranks: int = 1,
    members_min: int = 1,
    encrypt: bool = True,
) -> Iterator[str]:
    """Coordinate a fleet from a thread during a ``with`` block, and yield the address for peers.

    Its state is only in memory, so the fleet ends with the block. It has the default timeouts of
    the ``fleet`` settings, and logs its messages to the logger ``ftrain.fleet``.

    Args:
        run_id, secret, ranks, encrypt: the same as every peer gives to :class:`Fleet`.
        address: the ``host:port`` to listen on; port 0 picks a free one.
        members_min: no operation begins with fewer members.

    Raises:
        UsageError: an argument is invalid, or it can't listen on ``address``.
    """
    has_credentials = run_id and isinstance(secret, bytes) and secret
    if not has_credentials or min(ranks, members_min) < 1:
        raise UsageError(
            "run_coordinator needs a run_id, a secret of bytes, and ranks and members_min above 0"
        )

    defaults = FleetConfig()
    limits = Limits(
        silence_ticks=round(defaults.silence_s / TICK_S),
        patient_ticks=round(defaults.idle_timeout_s / TICK_S),
    )
    server = FleetServer(
        FleetCoordinator(width=ranks, members_min=members_min, limits=limits),
        run_id,
        secret,
        save=lambda state: None,
        announce=lambda notice: _log.info("%s", notice.text),
        encrypt=encrypt,
    )

    # The socket listens before the thread starts, so peers can connect as soon as this yields.
    with listen_tcp(address) as listener:
        bound_address = format_address(*listener.getsockname()[:2])
        loop = asyncio.new_event_loop()
        task = loop.create_task(server.run(listener))
        thread = threading.Thread(target=_run_loop, args=(task,), name="ftrain-fleet", daemon=True)
        thread.start()
        try:
            yield bound_address
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
            loop.close()


def _run_loop(task: asyncio.Task[None]) -> None:
    """Run the server's event loop until ``task`` is cancelled, and then end its worker threads."""
    loop = task.get_loop()
    with suppress(asyncio.CancelledError):
        loop.run_until_complete(task)
    loop.run_until_complete(loop.shutdown_default_executor())
