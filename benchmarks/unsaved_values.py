"""What the check for unsaved values costs a rank in the first steps.  Later steps do not call it.

It runs a training script in this process, by default the LLaMA example, and adds up the CPU time
that the training thread spends in the check.
"""

from __future__ import annotations

import argparse
import contextlib
import runpy
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from common import ROOT, Record, print_table, write_results

from ftrain.runtime.extensions.checks.unsaved.check import UPDATES, UnsavedObserver
from ftrain.runtime.extensions.checks.unsaved.set_up import FoundValuesObserver

LLAMA = [str(ROOT / "examples/llama/train.py"), "--steps=6", "--seq=16", "--batch-size=2"]


def measure(command: list[str]) -> Record:
    """Run the script and its arguments, in an empty folder."""
    step_began, spent_ms = UnsavedObserver.step_began, []

    def timed(observer: UnsavedObserver, now_ns: int) -> None:
        began_s = time.thread_time()
        step_began(observer, now_ns)
        spent_ms.append(1e3 * (time.thread_time() - began_s))

    loop_started, set_up_ms = FoundValuesObserver.loop_started, []

    def timed_start(observer: FoundValuesObserver) -> None:
        began_s = time.thread_time()
        loop_started(observer)
        set_up_ms.append(1e3 * (time.thread_time() - began_s))

    script = str(Path(command[0]).absolute())
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        mock.patch.object(sys, "argv", [script, *command[1:]]),
        mock.patch.object(UnsavedObserver, "step_began", timed),
        mock.patch.object(FoundValuesObserver, "loop_started", timed_start),
    ):
        runpy.run_path(script, run_name="__main__")
    if len(spent_ms) <= UPDATES:
        raise SystemExit(f"the script has to take more than {UPDATES} steps")
    return {
        "script": Path(script).name,
        "once_ms": sum(set_up_ms) + sum(spent_ms),
        "longest_step_ms": max(spent_ms),
    }


def main() -> None:
    """Measure and print; store the default script's result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", nargs=argparse.REMAINDER, help="a script and its arguments")
    command = parser.parse_args().command
    result = measure(command or LLAMA)
    print_table("Cost of the check for unsaved values", ("figure", "value"), list(result.items()))
    if not command:
        write_results("unsaved_values", result)


if __name__ == "__main__":
    main()
