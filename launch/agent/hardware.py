"""Reads a node's GPUs and InfiniBand ports in the background.

Only the agent's first report waits for a reading, and only briefly.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from ftrain.comms.environment import inherited_environment
from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import HardwareFinding
from ftrain.launch.common.cluster.hardware import INFINIBAND, GpuReader, read_ports
from ftrain.recovery.protocol.hardware import GpuState, PortState, gpus_of_job
from ftrain.recovery.protocol.membership.node import Phase

_EVERY_S = 10.0
_IDLE_EVERY_S = 60.0  # each reading opens the GPUs, which is in the way of a reset
_NO_ANSWER_S = 30.0
_FINDINGS_MAX = 32  # in a report
_IDLE = (Phase.IDLE, Phase.STOPPED)
# A phase that begins with a reading: before ranks start, at their first step, and after a failure.
_READ_AT = (*_IDLE, Phase.FORKING, Phase.RUNNING, Phase.FINISHING, Phase.PARKED)


class Source[State: (GpuState, PortState)]:
    """Devices of one kind, with a thread of their own so that a hanging query delays no other."""

    def __init__(
        self,
        name: str,
        read: Callable[[], dict[str, State]],
        close: Callable[[], None] = lambda: None,
    ) -> None:
        self._name, self._close = name, close
        self._read: Callable[[], dict[str, State]] = read
        self._thread = FileQueue("ftrain-hardware")
        self._queued = self._idle = False
        self.first: dict[str, State] = {}  # the first reading of each device
        self.newest: dict[str, State] = {}
        self.events: dict[HardwareFinding, None] = {}  # in order

    def request(self, done: Callable[[], None], *, idle: bool) -> None:
        """Read, and call ``done`` in the event loop.  ``idle``: close the devices afterwards."""
        loop, self._idle = asyncio.get_running_loop(), idle

        def read() -> None:
            self._queued = False
            devices = self._read()
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._take, devices, done)
            if self._idle:
                self._close()

        if not self._queued:  # at most one waits behind a reading that hangs
            self._queued = True
            self._thread.submit(read)

    def findings(self) -> Iterator[HardwareFinding]:
        """The conditions and events, and whether a reading hangs."""
        for name, state in self.newest.items():
            yield from state.conditions(name, self.first[name])
        yield from self.events
        if self._thread.delay_s > _NO_ANSWER_S:
            yield HardwareFinding("no_answer", self._name, "does not answer")

    def _take(self, devices: dict[str, State], done: Callable[[], None]) -> None:
        for name, state in devices.items():
            self.events |= dict.fromkeys(state.events(name, self.newest.get(name, state)))
            self.first.setdefault(name, state)
        self.newest |= devices
        done()


class HardwareMonitor:
    """Reads around each start and failure of the ranks, when they stall, and periodically.

    Args:
        ranks: how many the node runs, or 1 if they share a GPU.
        observed: for the GPUs that were sampled during training, whether ranks used them.
        report: gets the findings after each reading.
    """

    def __init__(
        self,
        gpus: Source[GpuState] | None,
        ports: Source[PortState] | None,
        ranks: int,
        observed: Mapping[int, bool],
        report: Callable[[tuple[HardwareFinding, ...]], None],
    ) -> None:
        self._gpus, self._ranks, self._observed, self._report = gpus, ranks, observed, report
        self._sources = [source for source in (gpus, ports) if source is not None]
        self._visible = inherited_environment().get("CUDA_VISIBLE_DEVICES")
        self._phase: Phase | None = None
        self._stalled, self._due_s = False, 0.0
        self._gpus_read = asyncio.Event()

    async def await_gpus(self, timeout_s: float) -> None:
        """Wait for the first reading of the GPUs, if the host has any."""
        if self._gpus is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._gpus_read.wait(), timeout_s)

    @property
    def gpu_uuids(self) -> tuple[str, ...]:
        """The UUIDs of the job's GPUs, from the first reading, since a lost GPU has none."""
        first = self._gpus.first if self._gpus is not None else {}
        return tuple(filter(None, (first[name].uuid for name in sorted(self._used_gpus()))))

    @property
    def nvlink_domain(self) -> str:
        """The NVLink domain of the job's GPUs; "" if it has no other host."""
        readings = (self._gpus.newest, self._gpus.first) if self._gpus is not None else ()
        used = sorted(self._used_gpus())
        domains = (reading[name].nvlink_domain for reading in readings for name in used)
        return next(filter(None, domains), "")

    def follow(self, phase: Phase, stalled: bool) -> None:
        """Take the node's state, and start a reading if one is due."""
        now_s, idle = time.monotonic(), phase in _IDLE
        entered, began_to_stall = phase is not self._phase, stalled and not self._stalled
        self._phase, self._stalled = phase, stalled
        if not ((entered and phase in _READ_AT) or began_to_stall or now_s >= self._due_s):
            return
        for source in self._sources:
            if entered and phase is Phase.RUNNING:  # the incident is over
                source.events.clear()
            source.request(self._on_gpus if source is self._gpus else self._publish, idle=idle)
        self._due_s = now_s + (_IDLE_EVERY_S if idle else _EVERY_S)
        self._publish()

    def _on_gpus(self) -> None:
        self._publish()
        self._gpus_read.set()

    def _used_gpus(self) -> set[str]:
        gpus = self._gpus.first if self._gpus is not None else {}
        return gpus_of_job(gpus, self._visible, self._ranks, self._observed)

    def _publish(self) -> None:
        gpus = self._gpus.first if self._gpus is not None else {}
        unused = gpus.keys() - self._used_gpus()
        found = (f for source in self._sources for f in source.findings() if f.device not in unused)
        self._report(tuple(sorted(found, key=lambda one: not one.needs_reset)[:_FINDINGS_MAX]))


def open_sources(
    warn: Callable[[str], None],
) -> tuple[Source[GpuState] | None, Source[PortState] | None]:
    """This host's GPUs and ports; None for what it lacks."""
    ports = Source("the InfiniBand driver", read_ports) if INFINIBAND.is_dir() else None
    try:
        reader = GpuReader()
    except OSError:
        return None, ports
    except ImportError as error:
        warn(f"its GPUs' memory and health can't be read ({error}): pip install nvidia-ml-py")
        return None, ports
    return Source("the NVIDIA driver", reader.read, reader.close), ports
