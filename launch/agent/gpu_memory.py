"""Waits until the driver has freed the GPU memory of a node's dead ranks.

Only the ranks' own memory counts, because other jobs and other local nodes may share the GPUs.
Memory that NVML lists under a rank's pid is certainly the rank's.  There are two weaker signs,
which delay a restart for a limited time and never cost a node its place:

* In a container, older drivers list the host's pids.  The ranks are then among the processes that
  appeared since their start, and as many of those have to go as there were ranks.
* A dead process may leave the list before its memory is free.  The GPU's unlisted memory then
  grows by what the process had.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from ftrain.comms.files.background import FileQueue
from ftrain.launch.agent.nvml import Nvml, Usage
from ftrain.launch.common.output.formatting import size_text

_POLL_S = 0.05
_NOTICE_S = 1.0  # a longer wait is shown
_SAMPLE_S = 10.0  # between two samples while the ranks train
_NO_ANSWER = "the NVIDIA driver does not answer"


@dataclass(frozen=True, slots=True)
class Footprint:
    """What is known of one generation's ranks on the GPUs."""

    foreign: frozenset[int] = frozenset()  # pids that were listed before the ranks started
    sample: Usage = field(default_factory=dict)  # the newest one while all ranks trained
    candidates: frozenset[int] = frozenset()  # the ranks' host pids are among these

    def sampled(self, usage: Usage, ranks: Collection[int]) -> Footprint:
        """A copy with a sample taken while all ``ranks`` were alive and had done a step."""
        if self.sample:
            return replace(self, sample=usage)
        new = _listed(usage) - self.foreign
        hidden = frozenset(pid for pid in new if not os.path.exists(f"/proc/{pid}"))
        translated = bool(new.intersection(ranks)) or len(hidden) < len(ranks)
        return replace(self, sample=usage, candidates=frozenset() if translated else hidden)

    def gpus(self, ranks: Collection[int]) -> set[int]:
        """The GPUs on which the sample lists the ``ranks``."""
        pids = self.candidates or set(ranks)
        return {gpu for gpu, one in self.sample.items() if pids & one.processes.keys()}

    def certain(self, usage: Usage, ranks: Collection[int]) -> dict[int, int]:
        """Bytes by GPU that are listed under the pids of the dead ``ranks``."""
        return _bytes_of(usage, set(ranks) - self.foreign)

    def likely(self, usage: Usage, ranks: Collection[int]) -> dict[int, int]:
        """Bytes by GPU that the weaker signs attribute to the dead ``ranks``."""
        gone = self.candidates - _listed(usage)
        held = _bytes_of(usage, self.candidates) if len(gone) < len(ranks) else {}
        for gpu, had in _bytes_of(self.sample, self.candidates or set(ranks)).items():
            if gpu in usage:
                grown = usage[gpu].unlisted_bytes - self.sample[gpu].unlisted_bytes
                if grown > had / 2:
                    held[gpu] = held.get(gpu, 0) + grown
        return held


def _listed(usage: Usage) -> frozenset[int]:
    return frozenset(pid for gpu in usage.values() for pid in gpu.processes)


def _bytes_of(usage: Usage, pids: Collection[int]) -> dict[int, int]:
    sums = {gpu: sum(one.processes.get(pid, 0) for pid in pids) for gpu, one in usage.items()}
    return {gpu: nbytes for gpu, nbytes in sums.items() if nbytes}


class GpuMemory:
    """Follows the GPU memory of one generation of ranks at a time, without blocking the loop."""

    def __init__(self, nvml: Nvml, timeout_s: float, notify: Callable[[str, str], None]) -> None:
        self._nvml = nvml
        self._timeout_s = timeout_s
        self._notify = notify
        self._thread = FileQueue("ftrain-nvml")
        self._footprint = Footprint()
        self.used: dict[int, bool] = {}  # by sampled GPU: whether it has ever had ranks on it
        self._sampling: asyncio.Task[None] | None = None
        self._first: Future[Usage] | None = self._submit()
        self._thread.submit(nvml.close)

    def follow(self, ranks: Collection[int], all_alive: Callable[[], bool]) -> None:
        """Sample the GPUs from now on: these ranks have done their first step."""
        if self._sampling is not None:
            self._sampling.cancel()

        async def sample() -> None:
            while True:
                usage = await asyncio.wrap_future(self._submit())
                if not all_alive():
                    return
                self._footprint = self._known().sampled(usage, ranks)
                found = self._footprint.gpus(ranks)
                self.used |= {gpu: gpu in found or self.used.get(gpu, False) for gpu in usage}
                await asyncio.sleep(_SAMPLE_S)

        self._sampling = asyncio.get_running_loop().create_task(sample())

    async def wait_until_free(
        self,
        ranks: Collection[int],
        killed_s: float,
        needed: Callable[[], bool],
        *,
        others_stay: bool = False,
        advanced_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Return once the memory of the dead ``ranks`` is free, or no longer ``needed``.

        ``killed_s``: when they were killed, and ``advanced_s``: when their exit last made progress,
        on the monotonic clock.  The coordinator quarantines the node ``timeout_s`` after the later
        one, and takes it back if this returns later.
        ``others_stay``: the node has surviving ranks, whose memory is not another job's.
        """
        if self._sampling is not None:
            self._sampling.cancel()
        if self._thread.delay_s > _SAMPLE_S:
            return  # the driver had stopped answering before
        began_s, shown, warned = time.monotonic(), False, False
        certain: dict[int, int] = {}
        what, query = _NO_ANSWER, self._submit()
        while needed():
            await asyncio.wait([asyncio.wrap_future(query)], timeout=_NOTICE_S)
            if query.done():
                usage, footprint = query.result(), self._known()
                certain = footprint.certain(usage, ranks)
                if not (held := certain or footprint.likely(usage, ranks)):
                    break
                what = ", ".join(f"GPU {g} holds {size_text(n)}" for g, n in held.items())
                await asyncio.sleep(_POLL_S)
                query = self._submit()
            now_s = time.monotonic()
            idle_s = now_s - max(killed_s, advanced_s())
            if not certain and idle_s > self._timeout_s / 2:
                doubt = "" if what is _NO_ANSWER else ", perhaps for another job"
                self._notify("warning", f"not waiting any longer for GPU memory: {what}{doubt}")
                shown = False
                break
            if not shown and now_s - began_s >= _NOTICE_S:
                shown = True
                self._notify("info", f"waiting for the old ranks' GPU memory to be freed: {what}")
            if not warned and idle_s > self._timeout_s:
                warned = True
                self._notify("warning", self._overdue(what))
        if shown and needed():
            self._notify("info", f"GPU memory is free after {time.monotonic() - began_s:.1f} s")
        foreign = self._known().foreign if others_stay else frozenset()
        self._footprint, self._first = Footprint(foreign), None if others_stay else query
        self._thread.submit(self._nvml.close)

    def _overdue(self, what: str) -> str:
        return (
            f"the old ranks' GPU memory is not free after {self._timeout_s:g} s ({what}), and no "
            "ranks start here until it is: check nvidia-smi, or raise detection.stop_timeout_s"
        )

    def _known(self) -> Footprint:
        """The footprint, with the answer to the query from before the ranks started."""
        if self._first is not None and self._first.done():
            self._footprint, self._first = Footprint(_listed(self._first.result())), None
        return self._footprint

    def _submit(self) -> Future[Usage]:
        future = Future[Usage]()
        future.set_running_or_notify_cancel()
        self._thread.submit(lambda: future.set_result(self._nvml.usage()))
        return future


def open_gpu_memory(timeout_s: float, notify: Callable[[str, str], None]) -> GpuMemory | None:
    """Create a :class:`GpuMemory`; None on a host without NVML."""
    try:
        return GpuMemory(Nvml(), timeout_s, notify)
    except OSError, ImportError:
        return None
