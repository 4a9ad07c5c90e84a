"""Runs the user's health command on this node, with a timeout."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from ftrain.comms.environment import inherited_environment
from ftrain.comms.host.process import describe_exit
from ftrain.configs.schema import DetectionConfig
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.common.validation.health_command import health_arguments

_NODE_VARIABLE = "FTRAIN_NODE"
_READ_BYTES = 1 << 20  # more than a pipe holds
_OUTPUT_BYTES_MAX = 500  # its end is kept


class HealthCheck:
    """One run of the command, started at once.

    ``on_done`` is called once, from the event loop, with why the check failed or with "".
    """

    def __init__(
        self, config: DetectionConfig, node: int, reaper: Reaper, on_done: Callable[[str], None]
    ) -> None:
        self._reaper = reaper
        self._on_done = on_done
        self._loop = asyncio.get_running_loop()
        self._output = b""
        self._pipe = -1
        try:
            self._start(config, node)
        except OSError as error:
            why = error.strerror or error
            self._loop.call_soon(on_done, f"its health command could not be started: {why}")

    def _start(self, config: DetectionConfig, node: int) -> None:
        reading, writing = os.pipe()
        try:
            self._pid = self._reaper.start_program(
                health_arguments(config.health_command),
                self._ended,
                environment={**inherited_environment(), _NODE_VARIABLE: str(node)},
                output=writing,
            )
        except OSError:
            os.close(reading)
            raise
        finally:
            os.close(writing)
        self._pipe = reading
        os.set_blocking(reading, False)
        self._loop.add_reader(reading, self._read)
        limit_s = config.health_timeout_s
        self._timeout = self._loop.call_later(limit_s, self._timed_out, limit_s)

    def _read(self) -> None:
        try:
            data = os.read(self._pipe, _READ_BYTES)
        except BlockingIOError:
            return
        self._output = (self._output + data)[-_OUTPUT_BYTES_MAX:]
        if not data:
            self._loop.remove_reader(self._pipe)

    def _ended(self, status: int) -> None:
        self._finish(f"failed with {describe_exit(status)}" if status else "")

    def _timed_out(self, limit_s: float) -> None:
        self._reaper.kill(self._pid)  # not waited for: it may be stuck in a driver
        self._finish(f"did not finish within {limit_s:g} s")

    def _finish(self, problem: str) -> None:
        if self._pipe < 0:
            return
        self._read()
        self._timeout.cancel()
        self._loop.remove_reader(self._pipe)
        os.close(self._pipe)
        self._pipe = -1
        output = _one_line(self._output)
        said = f"{problem}: {output}" if output else problem
        self._on_done(f"its health command {said}" if problem else "")


def _one_line(output: bytes) -> str:
    """Decode ``output``, dropping line breaks and control characters that a terminal would obey."""
    text = "".join(c if c.isprintable() else " " for c in output.decode(errors="replace"))
    return " ".join(text.split())
