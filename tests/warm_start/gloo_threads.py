"""Keeps a script that runs without ftrain's launcher from aborting at its exit.

A gloo thread releases a collective's tensors after the caller's wait has ended, and may need the
GIL for that. If Python is finalizing by then, it ends the thread, which aborts the process.
``destroy_process_group()`` joins these threads only if no model or device mesh holds the group.
"""

import os
import sys
import time

_TIMEOUT_S = 30


def _states():
    """Each gloo thread's state and its counts of context switches."""
    found = []
    for thread in os.listdir("/proc/self/task"):
        try:
            with open(f"/proc/self/task/{thread}/status", "rb") as file:
                lines = file.read().splitlines()
        except OSError:  # it has ended
            continue
        if b"pt_gloo_runloop" in lines[0]:
            found += [line for line in lines if line.startswith(b"State:") or b"ctxt_sw" in line]
    return found


def wait_until_idle():
    """Return once all gloo threads have slept through a time in which the GIL was free."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    now = _states() if "torch.distributed" in sys.modules else []
    while now and time.monotonic() < deadline_s:
        time.sleep(0.001)
        before = now
        now = _states()
        if now == before and all(b"sleeping" in line for line in now if b"State:" in line):
            return
