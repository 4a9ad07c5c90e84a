"""Tells the agent where a rank's main thread is, from the start of the script to its end."""

from __future__ import annotations

import _thread
import faulthandler
import time
from functools import partial
from types import FrameType

from ftrain.checkpoint.device import cuda_in_use
from ftrain.comms.environment import RankContext
from ftrain.comms.monitoring.telemetry import STACK_FILE_SIGNAL, TelemetryPage, Word
from ftrain.comms.protocol.phases import Where
from ftrain.recovery.protocol.diagnosis.idle_ranks import idle_interval_s
from ftrain.runtime.base.patching.catalog import DIAGNOSIS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.base.stop_signals import STOPS
from ftrain.runtime.step.monitor.collective_count import collectives_enqueued
from ftrain.runtime.step.monitor.frames import FRAMES_MAX, place_of, read_stack
from ftrain.runtime.step.monitor.unlisted_thread import UnlistedThread


@guarded(DIAGNOSIS)
def start_sampling(context: RankContext) -> None:
    """Sample the calling thread until the process ends, and write its stack on request."""
    config, fd = context.config.detection, context.telemetry_fd
    if fd < 0 or not (config.enabled and config.diagnosis):
        return
    faulthandler.register(STACK_FILE_SIGNAL, file=fd, all_threads=False)
    # The samples tell which ranks wait for others.
    if context.formation.world_size < 2:
        return
    interval_s = max(config.poll_s, idle_interval_s(config)) / 2
    UnlistedThread(partial(_run, TelemetryPage(fd), _thread.get_ident(), interval_s))


@guarded(DIAGNOSIS)
def _run(page: TelemetryPage, thread: int, interval_s: float) -> None:
    pause = _thread.allocate_lock()  # a script may replace time.sleep
    pause.acquire()
    while not pause.acquire(timeout=interval_s):
        STOPS.end_if_blocked()
        page[Word.MAIN_WHERE], page[Word.MAIN_STACK] = read_stack(thread, locate)
        page[Word.MAIN_COLLECTIVES] = max(0, collectives_enqueued(exact=False))
        page[Word.MAIN_USES_GPU] = cuda_in_use()
        page[Word.MAIN_SAMPLED_NS] = time.monotonic_ns()


def locate(frame: FrameType | None) -> tuple[Where, int]:
    """What the stack that ends in ``frame`` may be waiting for, and a hash of the stack.

    A wait in a pipeline schedule counts as one in a collective.
    """
    where = place_of(frame)
    stack: list[tuple[str, str, int]] = []
    while frame is not None and len(stack) < FRAMES_MAX:
        stack.append((frame.f_code.co_filename, frame.f_code.co_name, frame.f_lasti))
        frame = frame.f_back
    return Where.COLLECTIVE if where is Where.PIPELINE else where, hash(tuple(stack))
