"""The TCPStore in which the ranks of one generation rendezvous.

torch shares one store between restarts, so new ranks can read the keys of dead ones. Here each
generation has its own store, port and process. The fork server forks that process, because it has
already imported torch.  A watched job has no fork server, and runs this module instead.
"""

from __future__ import annotations

import os
import signal
import sys
from datetime import timedelta
from socket import socket as Socket
from typing import TYPE_CHECKING, NoReturn

from ftrain.comms.errors import FtrainError
from ftrain.comms.host.process import ignore_stop_signals
from ftrain.comms.transport.addresses import format_address, listen_tcp
from ftrain.comms.transport.local import LocalSocket
from ftrain.launch.worker.messages import StoreServed

if TYPE_CHECKING:
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

_TIMEOUT = timedelta(seconds=60)


def serve_store(socket: LocalSocket, bind: str) -> NoReturn:
    """Be a store's process from now on; says on ``socket`` where the store is, or why it is not."""
    try:
        store = make_store(bind)
    except FtrainError as error:
        socket.send(StoreServed(0, 0, str(error)))
        os._exit(1)
    except Exception as error:  # torch may not even be there: something hides a module of it
        problem = f"torch opens no store: {type(error).__name__}: {error}"
        socket.send(StoreServed(0, 0, f"{problem} (run `ftrain doctor` on the first rank's host)"))
        os._exit(1)
    socket.send(StoreServed(os.getpid(), int(store.port)))
    socket.close()
    while True:
        signal.pause()


def make_store(bind: str, port: int = 0) -> TCPStore:
    """A store listening on ``bind`` alone; torch by itself would listen on every interface.

    Raises UsageError when the address can't be listened on.
    """
    return _store_on(listen_tcp(format_address(bind, port)))


def _store_on(listener: Socket) -> TCPStore:
    try:
        from torch.distributed import TCPStore  # type: ignore[attr-defined]

        host, port = listener.getsockname()[:2]
        fd = listener.fileno()
        store = TCPStore(
            _reachable(host),
            port,
            is_master=True,
            timeout=_TIMEOUT,
            wait_for_workers=False,
            master_listen_fd=fd,
            use_libuv=True,
        )
    except BaseException:  # whatever torch raises: the descriptor is still ours
        listener.close()
        raise
    listener.detach()  # the store's from now on
    return store


def _reachable(host: str) -> str:
    """An address of this host for one that it listens on."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)


def main() -> NoReturn:
    """Serve on the listening socket whose descriptor is the only argument."""
    ignore_stop_signals()  # ranks may need the store while they handle one
    _store = _store_on(Socket(fileno=int(sys.argv[1])))
    while True:
        signal.pause()


if __name__ == "__main__":
    main()
