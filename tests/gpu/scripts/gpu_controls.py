"""Controls for GPU tests and their job scripts.

They work on emulated and on real GPUs, unless a docstring says otherwise.
"""

import ctypes
import functools
import os
import threading
import time
from contextlib import contextmanager

import torch

EMULATED = "EMULATED_GPU_BUILD" in os.environ
# torch 2.14 has added a second backend. Since 2.16 both names mean that one.
NEWEST_NCCL = "nccl2" if torch.__version__ >= "2.14" else "nccl"
NCCL_BACKENDS = ["nccl"] if torch.__version__ >= "2.16" else sorted({"nccl", NEWEST_NCCL})
CYCLES_PER_S = 2e9  # about the clock of a data center GPU
POOL_STREAMS = 32  # torch hands out this many streams of each priority in turn

# CUDA's error codes, for fault()
UNCORRECTABLE_ECC = 214
ILLEGAL_ADDRESS = 700
DEVICE_ASSERT = 710


@functools.cache
def _driver():
    driver = ctypes.CDLL("libcuda.so.1")
    if EMULATED:
        driver.emulator_hold.restype = ctypes.c_void_p
        driver.emulator_synchronizations.restype = ctypes.c_uint64
    return driver


def _handle(stream=None):
    return ctypes.c_void_p((stream or torch.cuda.current_stream()).cuda_stream)


def busy(seconds):
    """Enqueue a kernel that takes about this long on the current stream."""
    torch.cuda._sleep(int(seconds * CYCLES_PER_S))


def fault(code=ILLEGAL_ADDRESS):
    """Enqueue a kernel that fails. After it has run, every CUDA call of this process fails.

    On a real GPU the error is always ``DEVICE_ASSERT``.
    """
    if EMULATED:
        _driver().emulator_fault(_handle(), code)
    else:
        torch._assert_async(torch.zeros((), device="cuda"))


def fail_network(*, own_card):
    """Give this process's communicators the error of a failed network card, or of a silent peer.

    Only the emulator can: mark the test ``emulated_only``.
    """
    _driver().emulator_fail_network(own_card)


def contexts():
    """The indices of the GPUs on which this process has a context."""
    found = []
    for device in range(torch.cuda.device_count()):
        flags, active = ctypes.c_uint(), ctypes.c_int()
        _driver().cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active))
        if active.value:
            found.append(device)
    return found


@contextmanager
def held(stream=None, at_most_s=2.0):
    """Hold back the work that is enqueued on a stream, by default the current one, in this block.

    The stream goes on after ``at_most_s`` in any case, so the block may wait for it. On a real GPU
    it always stands for that long.
    """
    if not EMULATED:
        with torch.cuda.stream(stream):
            busy(at_most_s)
        yield
        return
    with torch.cuda.stream(stream):  # the default stream's handle means the current device's
        gate = _driver().emulator_hold(_handle(), ctypes.c_double(at_most_s))
    try:
        yield
    finally:
        _driver().emulator_release(ctypes.c_void_p(gate))


@contextmanager
def slow_side_streams(seconds):
    """Make work start this much late on all streams but the current and the default one.

    On the emulator that holds for all that is enqueued in this block, counted from its launch or
    from the stream's last wait for an event. On a real GPU each stream sleeps once.
    """
    if not EMULATED:
        # The references don't import ftrain.
        from ftrain.checkpoint.capture.gpu_streams import copy_streams

        pool = [torch.cuda.Stream(priority=p) for p in (0, -1) for _ in range(POOL_STREAMS)]
        for stream in (*pool, *copy_streams(pool[0].device)):
            if stream != torch.cuda.current_stream():
                with torch.cuda.stream(stream):
                    busy(seconds)
        yield
        return
    _driver().emulator_delay_side_streams(_handle(), ctypes.c_double(seconds))
    try:
        yield
    finally:
        _driver().emulator_delay_side_streams(None, ctypes.c_double(0))


@contextmanager
def random_delays(seed, at_most_s=0.02):
    """Delay streams at random in this block, as EMULATED_GPU_DELAY_SEED does for a whole process.

    This does nothing on a real GPU, whose streams have their own timing.
    """
    if not EMULATED:
        yield
        return
    values = ctypes.byref(ctypes.c_uint64(seed)), ctypes.byref(ctypes.c_double(at_most_s))
    _driver().emulator_exchange_random_delays(*values)
    try:
        yield
    finally:
        _driver().emulator_exchange_random_delays(*values)


def waited_share(enqueue, nbytes, monkeypatch):
    """The share of a long copy's time after which the current stream's copy of one number is done.

    ``enqueue`` starts copies of ``nbytes`` to the host after the current stream's work, and returns
    a stream that waits for them. The number is ready just after they have begun.
    """
    rate = 1e8 if EMULATED else 5e10
    monkeypatch.setenv("EMULATED_GPU_COPY_BYTES_PER_S", str(rate))
    number, copy = torch.ones(1, device="cuda"), torch.zeros(1, pin_memory=True)
    began, arrived, ended = (torch.cuda.Event(enable_timing=True) for _ in range(3))
    with held():
        ended.record(enqueue())
        began.record()
        busy(0.1 * nbytes / rate)
        copy.copy_(number, non_blocking=True)
        arrived.record()
    torch.cuda.synchronize()
    assert copy.item() == 1
    return began.elapsed_time(arrived) / began.elapsed_time(ended)


def wait_for_fingerprints():
    """Before a fault: the restart check can't compare a step that the GPU has not finished."""
    for thread in threading.enumerate():
        if thread.name == "ftrain-sample":
            thread.join()


_step_events = []


def synchronizations_in_step():
    """:func:`synchronizations`, for one call in each step.

    It keeps the host within three steps of the GPU, by polling, which is not counted. The spike
    detector would wait if the host got more than four updates ahead.
    """
    _step_events.append(torch.cuda.current_stream().record_event())
    while len(_step_events) > 2 and not _step_events[-3].query():
        time.sleep(0.001)
    return synchronizations()


def synchronizations():
    """How many calls of this thread have blocked, or could have, until the GPU had caught up.

    They are stream, event and device synchronizations, copies to pageable memory, and cudaFree.
    Only the emulator counts them: mark the test ``emulated_only``.
    """
    return _driver().emulator_synchronizations()
