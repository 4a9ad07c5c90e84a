"""Holds the metrics port and keeps the exporter running.  Its failures never end the launch."""

from __future__ import annotations

import asyncio
import select
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from functools import partial
from pathlib import Path

from ftrain.comms.errors import UsageError
from ftrain.comms.transport.addresses import bound_address, format_address, listen_tcp
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.processes.heartbeat import HeartbeatMonitor
from ftrain.launch.supervisor.processes import ProcessSupervisor, Service, wait_until
from ftrain.recovery.protocol.membership.records import EXIT_FORCED

_STOPPED_S, _SILENT_TIMES = 5.0, 12  # the exporter's HeartbeatMonitor
_SCRAPED = "scraped by "  # the exporter prints it for each scrape by Prometheus
_RUN_INFO = "ftrain_run_info{"  # the exporter prints each series that begins with it
_INTERVAL_S_MIN = 5.0  # also assumed after the first scrape
_LAST_SCRAPE_S = 65.0  # Prometheus's default interval is a minute
_LAST_SCRAPE_HURRIED_S = 6.0  # a scheduler may be about to kill the launch, or to start it again


def metrics_listener(config: FtrainConfig) -> AbstractContextManager[socket.socket | None]:
    """The listening socket; None if metrics are off or a fleet's supervisor serves them.

    Raises :class:`UsageError` if the address can't be used.
    """
    metrics = config.metrics
    if not metrics.port or config.fleet.directory:
        return nullcontext()
    try:
        return listen_tcp(format_address(metrics.bind, metrics.port))
    except UsageError as error:
        keys = f"metrics.port={metrics.port}, metrics.bind={metrics.bind}"
        raise UsageError(f"{keys}: {error}") from None


def start_exporter(
    processes: ProcessSupervisor,
    listener: socket.socket | None,
    job_paths: Sequence[Path],
    fleet_directory: str = "",
) -> Exporter:
    """Export these jobs' metrics, if there is a listener.  Call it before they start."""
    sources = [f"--job={path}" for path in job_paths]
    sources += [f"--fleet={fleet_directory}"] if fleet_directory else []
    return Exporter(processes, listener, sources)


class Exporter:
    """The supervisor's side of the exporter process; ``sources`` are its arguments."""

    def __init__(
        self, processes: ProcessSupervisor, listener: socket.socket | None, sources: Sequence[str]
    ) -> None:
        self._processes, self._listener = processes, listener
        self._scrapers: dict[str, tuple[float, float]] = {}  # by host: last scrape, interval
        self._runs: set[str] = set()  # they tell alert rules whose exit code it is
        if listener is None:
            return
        self._service = Service(
            processes,
            "exporter",
            "ftrain.launch.exporter.server",
            pass_fds=[listener.fileno()],
            on_line=self._hear,
            heartbeat=partial(HeartbeatMonitor, _STOPPED_S, _SILENT_TIMES),
            optional=True,
        )
        arguments = [f"--since={time.time()}", f"--listen-fd={listener.fileno()}", *sources]
        processes.console.line(f"ftrain: metrics at http://{bound_address(listener)}/metrics")
        processes.spawn(self._run(listener, arguments))

    async def serve_exit_code(self, code: int) -> None:
        """Wait for Prometheus's next scrape, from which alert rules learn how the launch ended."""
        now_s = time.monotonic()
        due = {host: last_s + 2 * every_s for host, (last_s, every_s) in self._scrapers.items()}
        waiting = {host for host, due_s in due.items() if due_s > now_s}
        if self._listener is None or not waiting or code == EXIT_FORCED:
            return
        self._service.stop(signal.SIGKILL)
        await wait_until(lambda: not self._service.alive, _STOPPED_S)
        body = "".join(f"{line}\n" for line in ("# TYPE ftrain_run_info gauge", *self._runs))
        body += f"# TYPE ftrain_exit_code gauge\nftrain_exit_code {code}\n"
        response = f"HTTP/1.0 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\n\r\n{body}"

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
                request = await reader.readuntil(b"\r\n\r\n")
                if b"x-prometheus-scrape" in request.lower() and not _has_hung_up(writer):
                    waiting.discard(writer.get_extra_info("peername")[0])
                writer.write(response.encode())

        limit_s = _LAST_SCRAPE_S if code == 0 else _LAST_SCRAPE_HURRIED_S
        with closing(await asyncio.start_server(answer, sock=self._listener.dup())):
            await wait_until(lambda: not waiting, min(max(due.values()) - now_s, limit_s))

    def _hear(self, line: str) -> None:
        if line.startswith(_SCRAPED):
            host, now_s = line.removeprefix(_SCRAPED), time.monotonic()
            last_s, _ = self._scrapers.get(host, (now_s, 0.0))
            self._scrapers[host] = now_s, max(now_s - last_s, _INTERVAL_S_MIN)
        elif line.startswith(_RUN_INFO):
            self._runs.add(line)
        else:
            self._warn(line)

    def _warn(self, text: str) -> None:
        self._processes.console.line(f"ftrain: metrics: {text}", "warning")

    async def _run(self, listener: socket.socket, arguments: Sequence[str]) -> None:
        while child := await self._service.run(arguments):
            if crash_loop := self._service.schedule_restart():
                self._warn(f"{crash_loop}; training continues without metrics")
                self._scrapers.clear()
                with suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)  # refuse scrapes instead of queueing them
                return
            self._warn(f"the exporter ended ({child.ended}) and is restarted")


def _has_hung_up(writer: asyncio.StreamWriter) -> bool:
    """Whether the client has closed the connection, as Prometheus does when a scrape times out."""
    if writer.is_closing():
        return True
    poller = select.poll()
    poller.register(writer.get_extra_info("socket"), select.POLLRDHUP)
    return bool(poller.poll(0))
