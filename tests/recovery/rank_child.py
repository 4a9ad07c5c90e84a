"""A stand-in for a rank: ``python rank_child.py PARENT BEHAVIOUR PAGE_FD``, with a page and a beat.

``train`` goes through steps of a few ms and commits the faults that are armed for it; the others
hang, or are slow, in one particular way after a first healthy moment.  ``train`` takes the further
arguments RUN_DIR NODE RANK EPOCH.  If the file ``held`` is in the run directory, it waits for the
injector as real ranks do, and if ``slow-restore`` is, it never leaves the second epoch's restore.
While ``await-fault`` is there, a restarted rank restores until a lasting fault is back in its page.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from types import SimpleNamespace

from ftrain.comms.host.process import die_with_parent
from ftrain.comms.monitoring.telemetry import Phase, TelemetryPage, Word
from ftrain.comms.protocol.phases import Where
from ftrain.recovery.injection.faults import (
    FaultKind,
    fix_fault_offset,
    poll_fault,
    poll_loader_fault,
)
from ftrain.recovery.injection.step_holds import HoldReader
from ftrain.recovery.observer import STACK_SIGNAL

BEAT_S = 0.02
SPIN = (
    "sh -c 'while kill -0 {}; do :; done' 2>/dev/null; true"  # in a grandchild, until the rank ends
)


def beat(page: TelemetryPage) -> None:
    while True:
        page[Word.GIL_BEAT] += 1
        time.sleep(BEAT_S)


def train(page: TelemetryPage) -> None:
    run_dir, (node, rank, epoch) = Path(sys.argv[4]), map(int, sys.argv[5:])
    held, first = (run_dir / "held").exists(), SimpleNamespace(restarts=0)
    context = SimpleNamespace(run_dir=run_dir, node=node, step_holds=held, formation=first)
    holds = HoldReader(context, rank)
    holds.load()
    page.set_phase(Phase.RESTORING, time.monotonic_ns())
    for _ in range(10**6 if epoch == 2 and (run_dir / "slow-restore").exists() else 50):
        poll_fault(page, 0, Phase.RESTORING)
        time.sleep(0.002)
    lasting = Word.BAD_NODE_UNTIL_NS, Word.SLOW_STEP_UNTIL_NS
    while epoch > 1 and (run_dir / "await-fault").exists() and not any(page[w] for w in lasting):
        time.sleep(0.002)
    fix_fault_offset(page)
    page[Word.STEP_MEDIAN_NS] = 6_000_000
    collectives = 0
    for step in range(1_000_000):
        page.set_phase(Phase.BOUNDARY, time.monotonic_ns())
        page[Word.STEP] = step
        page.record_boundary(step, collectives, time.monotonic_ns())
        holds.wait(page)
        poll_fault(page, step, Phase.BOUNDARY)
        poll_loader_fault(page, step)
        page.set_phase(Phase.STEP, time.monotonic_ns())
        skipping = poll_fault(page, step, Phase.STEP) is FaultKind.SKIP_COLLECTIVE
        collectives += 1 if skipping else 2
        page[Word.COLLECTIVES] = collectives
        time.sleep(0.004)
        page.set_phase(Phase.OPTIMIZER, time.monotonic_ns())
        poll_fault(page, step, Phase.OPTIMIZER)
        time.sleep(0.0005)
        page[Word.STEPS_DONE] += 1


def sleep_with_gil(page: TelemetryPage) -> None:
    ctypes.PyDLL(None).sleep(60)


def compile_with_gil(page: TelemetryPage) -> None:
    """In another thread, as in a GPU's backward."""
    command = SPIN.format(os.getpid()).encode()
    threading.Thread(target=ctypes.PyDLL(None).system, args=(command,)).start()


def sleep_beside_a_worker_with_gil(page: TelemetryPage) -> None:
    subprocess.Popen(SPIN.format(os.getpid()), shell=True)
    time.sleep(0.05)
    page[Word.STEP_BEGAN_NS] = time.monotonic_ns()
    sleep_with_gil(page)


def burn_with_gil(page: TelemetryPage) -> None:
    sum(range(10**11))  # one C call, which never lets the GIL go


def burn(page: TelemetryPage) -> None:
    while True:
        pass


def sleep(page: TelemetryPage) -> None:
    time.sleep(60)


def wait_in_collective(page: TelemetryPage) -> None:
    page[Word.WHERE] = Where.COLLECTIVE
    page[Word.COLLECTIVES] += 1
    time.sleep(60)


def pass_the_collective(page: TelemetryPage) -> None:
    page[Word.STEP] += 1
    time.sleep(60)


def write(page: TelemetryPage) -> None:
    with tempfile.TemporaryFile() as file:
        while True:
            file.write(bytes(1 << 20))
            file.flush()
            os.fsync(file.fileno())
            file.seek(0)


def main() -> None:
    die_with_parent(int(sys.argv[1]))
    faulthandler.register(STACK_SIGNAL, all_threads=True)
    page = TelemetryPage(int(sys.argv[3]))
    behaviour = globals()[sys.argv[2]]
    page[Word.PID] = os.getpid()
    if behaviour is not train:
        page[Word.STEP] = 10
        page[Word.STEPS_DONE] = 10
        page[Word.COLLECTIVES] = 20
        page.record_boundary(10, 20, time.monotonic_ns())
        page.set_phase(Phase.STEP, time.monotonic_ns())
    threading.Thread(target=beat, args=(page,), daemon=True).start()
    time.sleep(2 * BEAT_S)
    page[Word.SESSION_NS] = time.monotonic_ns()
    behaviour(page)


if __name__ == "__main__":
    main()
