"""The exporter's entry point and HTTP server.  The supervisor owns the listening socket."""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import sys
import threading
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from prometheus_client import CollectorRegistry, MetricsHandler

from ftrain.comms.host.process import ignore_stop_signals
from ftrain.launch.common.processes.heartbeat import answer_heartbeats
from ftrain.launch.exporter.collector import FleetSource, JobSource, RunCollector

CONNECTIONS_MAX = 32
_NICENESS = 10


class _Handler(MetricsHandler):
    timeout = 10.0

    def do_GET(self) -> None:
        if self.path.partition("?")[0] == "/metrics":
            if "X-Prometheus-Scrape-Timeout-Seconds" in self.headers:
                sys.stdout.write(f"scraped by {self.client_address[0]}\n")  # for the supervisor
                sys.stdout.flush()
            super().do_GET()
        else:
            self.send_error(HTTPStatus.NOT_FOUND, "The metrics are at /metrics")


class MetricsServer(ThreadingTCPServer):
    """A thread per connection.  At the limit the oldest is closed, so stalled clients can neither
    use up the threads nor lock out a scraper."""

    daemon_threads = True

    def __init__(self, listener: socket.socket, collector: RunCollector) -> None:
        registry = CollectorRegistry()
        registry.register(collector)
        handler = _Handler.factory(registry)
        super().__init__(listener.getsockname(), handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self._connections: list[socket.socket] = []

    def process_request(self, request: Any, client_address: Any) -> None:
        """Make room for the connection, and start its thread."""
        self._connections = [one for one in self._connections if one.fileno() >= 0] + [request]
        if len(self._connections) > CONNECTIONS_MAX:
            with suppress(OSError):
                self._connections.pop(0).shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Report errors, except those of a client that went away."""
        if not isinstance(error := sys.exception(), OSError):
            print(f"a scrape failed: {error!r}", file=sys.stderr, flush=True)


async def _answer_supervisor(fd: int) -> None:
    answer_heartbeats(fd)
    await asyncio.Event().wait()


def main() -> None:
    """Serve until the supervisor kills this process."""
    parser = argparse.ArgumentParser(prog="ftrain.launch.exporter.server")
    parser.add_argument("--job", type=Path, action="append", required=True)
    parser.add_argument("--fleet", type=Path)
    parser.add_argument("--since", type=float, required=True, help="Unix time of the launch")
    parser.add_argument("--listen-fd", type=int, required=True)
    parser.add_argument("--pulse-fd", type=int, required=True)
    options = parser.parse_args()
    ignore_stop_signals()
    os.nice(_NICENESS)
    jobs = [JobSource(path, options.since) for path in options.job]
    fleets = [FleetSource(options.fleet, options.since)] if options.fleet else []
    server = MetricsServer(socket.socket(fileno=options.listen_fd), RunCollector([*jobs, *fleets]))
    heartbeats = _answer_supervisor(options.pulse_fd)
    threading.Thread(target=asyncio.run, args=(heartbeats,), daemon=True).start()
    server.serve_forever()


if __name__ == "__main__":
    main()
